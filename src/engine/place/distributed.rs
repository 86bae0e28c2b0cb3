//! Requests that run as distributed transactions, which the connection leaves to `transaction/`: those on keys of
//! several nodes, and scripts that may use any key.

use crate::engine::client::Watching;
use crate::engine::table::Row;
use crate::engine::table::command::{Command, Spread, flag};
use crate::state::scripts::Scripts;
use crate::state::transaction::WatchedKey;
use shoal_protocol::resp::{Args, OwnedArgs};

/// A request to run across nodes.
pub struct Distributed {
    /// The kind of request.
    pub kind: RequestKind,
    /// The requests of a transaction, or the only request; empty for WATCH.
    pub requests: Vec<(&'static Row, OwnedArgs)>,
    /// The connection's watches, if this is its EXEC.
    pub watching: Watching,
    /// How many of the requests the monitors have been shown already.
    pub(crate) shown: usize,
    /// Whether it is an attempt of a blocking request that has waited.
    pub(crate) has_waited: bool,
}

/// Kinds of [`Distributed`] requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    /// A command or script.
    Single,
    /// EXEC.
    Transaction,
    /// WATCH of keys in the connection's database.
    Watch,
}

/// Whether a command runs a script or a function.
pub(crate) fn runs_script(command: &Command) -> bool {
    command.flags.has(flag::SCRIPT) && !command.keys.is_empty()
}

impl Distributed {
    /// A command or script.
    pub fn single(row: &'static Row, args: Args) -> Distributed {
        let requests = vec![(row, OwnedArgs::from(args))];
        Distributed {
            kind: RequestKind::Single,
            requests,
            watching: Watching::default(),
            shown: 0,
            has_waited: false,
        }
    }

    /// The queued commands of a transaction.
    pub fn transaction(queue: &[(&'static Row, OwnedArgs)], watching: Watching) -> Distributed {
        Distributed {
            kind: RequestKind::Transaction,
            requests: queue.to_vec(),
            watching,
            shown: 0,
            has_waited: false,
        }
    }

    /// WATCH.
    pub fn watch(args: Args) -> Distributed {
        let elsewhere = args.from(1).iter().map(WatchedKey::unseen).collect();
        let watching = Watching { elsewhere, ..Watching::default() };
        Distributed { kind: RequestKind::Watch, requests: Vec::new(), watching, shown: 0, has_waited: false }
    }

    /// Whether a command may change several keys at once, so that replicas must get all of its changes or
    /// none.
    pub fn changes_several(row: &Row) -> bool {
        runs_script(row.command) || row.command.spread == Spread::Together
    }

    /// The fingerprint of the script that a request runs, if any.
    pub(crate) fn called(row: &Row, args: Args) -> Option<u64> {
        args.get(1).filter(|_| runs_script(row.command)).map(Scripts::fingerprint)
    }

    /// Whether it is WATCH, or depends on watched keys.
    pub(crate) fn watches(&self) -> bool {
        self.watching.has_keys()
    }

    /// Whether it may block for long.
    pub fn may_wait(&self) -> bool {
        self.kind == RequestKind::Single
            && self.requests.iter().any(|(row, _)| row.command.flags.has(flag::BLOCKING))
    }

    /// Whether it makes no changes, so that it can run again if its outcome is unknown.
    pub fn changes_nothing(&self) -> bool {
        !self.requests.iter().any(|(row, _)| row.command.may_change())
    }
}
