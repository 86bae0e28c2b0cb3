//! What the rules of a cache remember from one command of a transaction or script to the next.
//!
//! Such a *run* may write a key that it has deleted or found missing, as its tombstone then has the run's number. And it does
//! not see the lifetimes that the cache has given meanwhile. A distributed transaction has new [`Keys`] for each command, so
//! its partitions remember both.
//!
//! A DEL or EXPIRE of a missing key does not count as finding it missing, because a framework may begin to save a session
//! that way.

use super::Keys;
use crate::engine::table::command::{Command, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::state::keyspace::partition::Timed;
use crate::state::transaction::TransactionId;
use shoal_protocol::resp::Args;

/// A run on this node alone.
#[derive(Default)]
pub(super) struct Run {
    /// See [`Tombstone::run`](crate::store::db::Tombstone::run); `None` until it is needed.
    number: Option<i64>,
    /// The keys to which the cache has given lifetimes during the run; `None` for a single command.
    timed: Option<Timed>,
}

impl Keys<'_> {
    /// Notes that the next command in this cache is one of a run.
    #[inline(never)]
    pub(in crate::engine::keys) fn continue_run(&mut self, command: &Command, args: Args) {
        if self.rules().ttl_ms > 0 {
            self.rare().pending.run.timed.get_or_insert_default();
        }
        // The reply of a command that combines its keys does not tell which of them is missing.
        let tells_of_each = || spec::only_key(command.keys) > 0 || matches!(command.spread, Spread::Keys(..));
        let looks = command.flags.has(flag::READONLY) || command.is(Fact::LooksFirst);
        if self.rules().tombstone_ms > 0 && looks && tells_of_each() {
            for spec in command.keys {
                spec.visit(args, &mut |at| self.waive_tombstone(self.db, &args[at]));
            }
        }
    }

    /// Lets the run write `key` of database `db` in spite of a tombstone, as it knows that the key is missing.
    pub(in crate::engine) fn waive_tombstone(&mut self, db: usize, key: &[u8]) {
        let held = self.index_of(self.state.keyspace.partition_of(db, key));
        if let Some(at) = held.filter(|at| self.held[*at].1.dbs[db].remains().is_some()) {
            let run = self.run(at);
            self.held[at].1.dbs[db].waive_tombstone(key, run);
        }
    }

    /// Notes that the cache has given `key` a lifetime, in place of the `old` expiry.
    pub(super) fn note_timed(&mut self, key: &[u8], old: Option<i64>) {
        let db = self.db;
        if let Some(timed) = &mut self.rare().pending.run.timed {
            timed.note(db, key, old);
        }
    }

    /// Whether `key` must appear to have no lifetime, as the cache has given it one only during this run.
    #[inline]
    pub(crate) fn is_lifetime_hidden(&self, key: &[u8]) -> bool {
        self.has_default_lifetime(key) && {
            let own = self.rare.as_ref().and_then(|rare| rare.pending.run.timed.as_ref());
            let distributed = self.held_at(key).and_then(|(at, _)| self.held[at].1.uncommitted.as_ref());
            own.into_iter().chain(distributed.map(|run| &run.timed)).any(|timed| timed.contains(self.db, key))
        }
    }

    /// Makes a command on scratch copies a part of transaction `id`.
    pub(crate) fn run_in(&mut self, id: TransactionId) {
        self.rare().pending.run.number = Some(id.run());
    }

    /// The number of the transaction or script that holds partition `at`, or else of this request.
    pub(super) fn run(&mut self, at: usize) -> i64 {
        match self.held[at].1.uncommitted.as_ref().and_then(|uncommitted| uncommitted.owner) {
            Some(id) => id.run(),
            None => *self.rare().pending.run.number.get_or_insert_with(|| fastrand::i64(..)),
        }
    }
}
