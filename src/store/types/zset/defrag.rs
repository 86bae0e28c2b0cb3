//! Moves the allocations of a sorted set.

use super::tree::Entry;
use super::{Form, Large, ZSet};
use crate::defrag::{Mover, Position};
use crate::types::member::Member;

/// The work of finding a member in the tree, in the units of a [`Mover`].
const SEARCH_WORK: usize = 24;

impl ZSet {
    /// See [`Object::defragment`](crate::value::Object::defragment).
    pub(crate) fn defragment(&mut self, at: &mut Position, may_merge: bool, mover: &mut Mover) -> bool {
        let large = match &mut self.form {
            Form::Small(small) => {
                small.defragment(mover);
                return true;
            }
            Form::Large(large) => large,
        };
        mover.boxed(large);
        let Large { members, order, journal, .. } = &mut **large;
        let visit = |member: &mut Member<f64>, mover: &mut Mover| {
            let Some(moved) = member.moved(mover) else { return };
            mover.spend(SEARCH_WORK);
            // SAFETY: the table owns the copy next, and the tree's references to the original are replaced before that
            // is dropped.
            order.repoint(Entry { score: moved.head(), member: unsafe { moved.alias() } });
            *member = moved;
        };
        at.part(0, |cursor| members.defragment(cursor, may_merge && !journal.is_followed(), mover, visit))
            && at.part(1, |cursor| order.defragment(cursor, mover))
    }
}
