//! Requests that run as distributed transactions, which the connection leaves to `transaction/`: those on keys of
//! several nodes, and scripts that may use any key.

use crate::engine::client::Watching;
use crate::engine::table::command::{Command, Group, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, Row};
use crate::state::scripts::Scripts;
use shoal_protocol::resp::{Args, OwnedArgs};

/// A request to run across nodes.
pub(crate) struct Distributed {
    /// The kind of request.
    pub(crate) kind: RequestKind,
    /// The requests of a transaction, or the only request.
    pub(crate) requests: Vec<(&'static Row, OwnedArgs)>,
    /// The connection's watches, if this is its EXEC.
    pub(crate) watching: Watching,
    /// How many of the requests the monitors have been shown already.
    pub(crate) shown: usize,
    /// Whether it is an attempt of a blocking request that has waited.
    pub(crate) has_waited: bool,
}

/// Kinds of [`Distributed`] requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestKind {
    /// A command or script.
    Single,
    /// EXEC.
    Transaction,
}

/// Whether a command runs a script or a function.
pub(crate) fn runs_script(command: &Command) -> bool {
    command.flags.has(flag::SCRIPT) && !command.keys.is_empty()
}

/// Whether a command changes its keys one by one, as MSET and DEL do.
pub(crate) fn is_bulk_write(command: &Command) -> bool {
    matches!(command.spread, Spread::Keys(..)) && command.may_change()
}

/// Whether a request is about its own connection or node. If it were forwarded in a transaction, it would
/// subscribe or name the proxy client, or return that client's id.
pub(crate) fn concerns_connection(command: &Command) -> bool {
    match command.group {
        Group::Connection | Group::Server | Group::Cluster => {
            let is_on_keys = !command.keys.is_empty() || table::is_whole(command);
            !is_on_keys && !command.is(Fact::Anywhere)
        }
        Group::PubSub => crate::engine::pubsub::answers_by_messages(command),
        _ => command.is(Fact::OfConnection),
    }
}

/// How many of these `commands` call scripts that have lately used undeclared keys.
pub(crate) fn count_strays(state: &crate::state::State, commands: &[(&'static Row, OwnedArgs)]) -> usize {
    let called = commands.iter().filter_map(|(row, args)| Distributed::called(row, args.as_args()));
    called.filter(|called| state.scripts.has_strayed(*called)).count()
}

impl Distributed {
    /// A command or script.
    pub(crate) fn single(row: &'static Row, args: Args) -> Distributed {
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
    pub(crate) fn transaction(queue: Vec<(&'static Row, OwnedArgs)>, watching: Watching) -> Distributed {
        Distributed { kind: RequestKind::Transaction, requests: queue, watching, shown: 0, has_waited: false }
    }

    /// Whether a command may change several keys at once, so that replicas must get all of its changes or
    /// none.
    pub(crate) fn changes_several(row: &Row) -> bool {
        runs_script(row.command) || row.command.spread == Spread::Together || is_bulk_write(row.command)
    }

    /// The fingerprint of the script that a request runs, if any.
    pub(crate) fn called(row: &Row, args: Args) -> Option<u64> {
        if runs_script(row.command) { args.get(1).map(Scripts::fingerprint) } else { None }
    }

    /// Whether it is one command that works key by key, or on all keys.
    pub(crate) fn is_bulk(&self) -> bool {
        let is_spread = |row: &Row| matches!(row.command.spread, Spread::Keys(..) | Spread::Partitions(_));
        self.kind == RequestKind::Single && self.requests.iter().all(|(row, _)| is_spread(row))
    }

    /// Whether it depends on watched keys.
    pub(crate) fn watches(&self) -> bool {
        self.watching.has_keys()
    }

    /// Whether it may block for long.
    pub(crate) fn may_wait(&self) -> bool {
        self.kind == RequestKind::Single
            && self.requests.iter().any(|(row, _)| row.command.flags.has(flag::BLOCKING))
    }

    /// Whether it makes no changes, so that it can run again if its outcome is unknown.
    pub(crate) fn changes_nothing(&self) -> bool {
        !self.requests.iter().any(|(row, _)| row.command.may_change())
    }
}
