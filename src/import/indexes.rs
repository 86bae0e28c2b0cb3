//! Keeps track of the source's search indexes, and tells what the nodes must do to have the same.
//!
//! Each shard of a cluster has its own definitions. An index is kept as long as any shard has it.

use super::session::Session;
use crate::client::indexes::Described;
use crate::persistence::outline::Outline;
use crate::state::State;
use shoal_protocol::resp::{Args, OwnedArgs};
use std::collections::{BTreeMap, BTreeSet};

/// How many warnings are remembered, so that each is logged once.
const MAX_REMEMBERED: usize = 10_000;

#[derive(Default)]
pub(super) struct Indexes {
    by_shard: BTreeMap<Option<usize>, Outline>,
    /// Whether the nodes may have other definitions.
    is_due: bool,
    warned: BTreeSet<String>,
}

impl Indexes {
    /// Replaces all that `shard` has.
    pub(super) fn set(&mut self, shard: Option<usize>, outline: Outline) {
        self.is_due |= self.by_shard.get(&shard) != Some(&outline);
        self.by_shard.insert(shard, outline);
    }

    /// The same with what FT.INFO has said, or with nothing new if it could not be asked.
    pub(super) fn set_described(
        &mut self,
        session: &Session,
        shard: Option<usize>,
        all: Result<Described, String>,
    ) {
        let all = match all {
            Ok(all) => all,
            Err(why) => {
                return self
                    .warn(session, [format!("search indexes are left out, as they cannot be read: {why}")]);
            }
        };
        let mut outline = Outline::default();
        for (name, words) in all {
            self.warn(session, outline.define(0, &name, words));
            self.warn(session, ["indexes are copied by FT.INFO, so their aliases are left out".into()]);
        }
        self.set(shard, outline);
    }

    /// Follows a command of search in the stream of `shard`.
    pub(super) fn follow(&mut self, session: &Session, shard: Option<usize>, db: usize, args: Args) {
        let warning = self.by_shard.entry(shard).or_default().follow(db, args);
        self.warn(session, warning);
        self.is_due = true;
    }

    /// Notes a flush of `shard`. At Redis, that of any database drops all indexes. Shoal says by itself which it has dropped.
    pub(super) fn note_flush(&mut self, shard: Option<usize>, is_shoal: bool) {
        if !is_shoal {
            self.by_shard.remove(&shard);
        }
        self.is_due = true;
    }

    /// The requests that the nodes have yet to run, each with its database.
    pub(super) fn take_steps(&mut self, state: &State) -> Vec<(usize, OwnedArgs)> {
        if !std::mem::take(&mut self.is_due) {
            return Vec::new();
        }
        Outline::of(state).steps_to(&self.by_shard.values().flat_map(Outline::definitions).collect())
    }

    /// Logs those of the `warnings` that are new. INFO shows the first, unless it has another.
    pub(super) fn warn(&mut self, session: &Session, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            if self.warned.len() == MAX_REMEMBERED {
                self.warned.clear();
            }
            if self.warned.insert(warning.clone()) {
                tracing::warn!("import from {}: {warning}", session.source());
                session.progress.borrow_mut().warning.get_or_insert(warning);
            }
        }
    }
}
