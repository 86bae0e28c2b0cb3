//! Which requests wait for the earlier changes of their pipeline: the *signals*, which may tell another client to go ahead.
//!
//! A client that reads "job 7 is queued" looks for the job at once, and the next holder of a lock reads what the lock has guarded. Most
//! libraries release their locks by a script. With `pipeline-order all`, every change is a signal.

use super::{Commands, only_key};
use crate::engine::client::Client;
use crate::engine::memcache;
use crate::engine::place::distributed::{Distributed, runs_script};
use crate::engine::table::command::{Command, Group, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::state::{State, unix_ms};
use shoal_protocol::resp::Args;

/// A request counts as the last of its pipeline if at most so many bytes follow it. That allows for a PING, or a no-op of memcached.
const MAX_TRAILING_BYTES: usize = 24;

/// The kind of a change. A signal waits for earlier changes of other kinds, but not for those of its own.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// It is no signal.
    #[default]
    Plain,
    /// It waits for all changes, even those of this kind.
    Strict,
    /// The command with this id. Repeated calls count as bulk loading, so they do not wait for each other.
    Command(usize),
    /// The same for the script with this fingerprint.
    Script(u64),
    /// The same for memcached's deletions.
    Deletion,
}

/// Whether a command in database `db` is a signal. A script that declares no key is none, as it gets at its keys only as a
/// distributed transaction.
#[inline]
pub(crate) fn is_one(state: &State, db: usize, command: &Command, args: Args) -> bool {
    if runs_script(command) {
        return !command.flags.has(flag::READONLY) && spec::names_key(command, args);
    }
    command.flags.has(flag::SIGNAL)
        || releases(command, args)
        || (command.flags.has(flag::WRITE) && state.cluster.orders_all_writes(db))
}

/// Whether a request deletes something that may be a lock, as an expiry that has passed does too.
#[inline]
pub(super) fn releases(command: &Command, args: Args) -> bool {
    command.is(Fact::Releases)
        || command.inspect.expiry_of(args).is_some_and(|expiry| expiry.has_passed(unix_ms))
}

impl Kind {
    /// Whether a signal of this kind waits for a change of the `other`.
    pub(super) fn waits_for(self, other: Kind) -> bool {
        self != other || self == Kind::Strict
    }

    /// `None` if there is no signal among the `commands`.
    #[inline]
    pub(super) fn of_signal(state: &State, db: usize, commands: &Commands) -> Option<Kind> {
        let signals = commands.iter().filter(|(row, args)| {
            // A transaction that writes and publishes is a plain change to later pushes.
            is_one(state, db, row.command, *args)
                && (commands.len() == 1 || row.command.group != Group::PubSub)
        });
        // Prefer a push to a deletion, so that a transaction that replaces a list counts as a push.
        let &(row, args) = signals.min_by_key(|(row, _)| !row.command.flags.has(flag::SIGNAL))?;
        if state.cluster.orders_all_writes(db) || (commands.len() > 1 && only_key(db, commands).is_none()) {
            return Some(Kind::Strict);
        }
        Some(Distributed::called(row, args).map_or(Kind::Command(row.id), Kind::Script))
    }

    /// The same for the change of memcached that is in `raw`.
    pub(super) fn of_item(state: &State, db: usize, raw: &[u8]) -> Option<Kind> {
        if state.cluster.orders_all_writes(db) {
            return Some(Kind::Strict);
        }
        memcache::is_deletion(raw).then_some(Kind::Deletion)
    }

    /// The kind with which the present request of `client` waits, if that is a deletion. If each deletion waited for the one before, a
    /// clean-up would take a round trip for each key. So only the last does, which is where a lock is released.
    pub(super) fn of_release(self, client: &Client) -> Kind {
        if client.request.bytes_behind <= MAX_TRAILING_BYTES { Kind::Strict } else { self }
    }
}
