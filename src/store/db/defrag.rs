//! Defragments a database: its entries, its indexes, and its remains.
//!
//! No value changes, so neither a snapshot nor the meter need to be told. Both refer to places in tables, though, and so
//! does the pruning of the wheel; segments are merged only when none of them does.

use super::Db;
use crate::defrag::{Mover, Position};
use crate::hasher::hash;
use crate::table::Keyed;

/// How far the visit of a database has come.
#[derive(Default)]
pub struct Visit {
    at: Position,
    /// The collection that was too large for the last step.
    open: Option<Open>,
    /// The number of a search index, and the position in it.
    search: (usize, Position),
    remains: Option<Box<Visit>>,
}

struct Open {
    /// The hash of its key.
    h: u32,
    at: Position,
    /// Whether its key has been counted as a hit.
    is_hit: bool,
}

impl Db {
    /// Takes a step of the `visit`; returns whether that is done.
    pub fn defragment(&mut self, visit: &mut Visit, mover: &mut Mover) -> bool {
        self.take_back();
        let Visit { at, open, search, remains } = visit;
        self.finish_open(open, mover);
        // The last entry of the table may be left open.
        open.is_none()
            && at.part(0, |cursor| self.defragment_entries(cursor, open, mover))
            && open.is_none()
            && at.part(1, |cursor| self.wheel.defragment(cursor, mover))
            && at.part(2, |cursor| self.index.as_mut().is_none_or(|index| index.defragment(cursor, mover)))
            && self.search.as_mut().is_none_or(|indexes| indexes.defragment(search, mover))
            && self.remains.as_mut().is_none_or(|db| db.defragment(remains.get_or_insert_default(), mover))
    }

    fn defragment_entries(&mut self, cursor: &mut u128, open: &mut Option<Open>, mover: &mut Mover) -> bool {
        let is_encoding = self.is_encoding();
        self.table.defragment(cursor, !is_encoding && self.pruning.is_none(), mover, |entry, mover| {
            let (hits, mut at) = (mover.moves.hits, Position::default());
            entry.defragment(mover);
            let is_done =
                entry.object_mut().is_none_or(|object| object.defragment(&mut at, !is_encoding, mover));
            let is_hit = mover.moves.hits > hits;
            mover.moves.key_hits += u64::from(is_hit);
            mover.moves.key_misses += u64::from(is_done && !is_hit);
            if !is_done {
                debug_assert!(mover.is_spent(), "no other entry is visited in this step");
                *open = Some(Open { h: hash(entry.key()), at, is_hit });
            }
        })
    }

    /// Goes on with the collection that is `open`, if there is one.
    fn finish_open(&mut self, open: &mut Option<Open>, mover: &mut Mover) {
        let Some(Open { h, mut at, is_hit }) = open.take() else { return };
        let (hits, may_merge) = (mover.moves.hits, !self.is_encoding());
        let same = self.table.alike_mut(h).iter_mut().filter(|entry| hash(entry.key()) == h);
        let object = same.filter_map(|entry| entry.object_mut()).max_by_key(|object| object.len());
        let is_done = object.is_none_or(|object| object.defragment(&mut at, may_merge, mover));
        let is_new_hit = !is_hit && mover.moves.hits > hits;
        let is_hit = is_hit || is_new_hit;
        mover.moves.key_hits += u64::from(is_new_hit);
        mover.moves.key_misses += u64::from(is_done && !is_hit);
        *open = (!is_done).then_some(Open { h, at, is_hit });
    }
}
