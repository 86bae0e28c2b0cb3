//! Whether a node serves clients at this moment. The answer takes no partition's lock, so it never waits for a command.

use super::clients::pause::Paused;
use super::snapshots::Condition;
use super::{State, unix_ms};
use std::fmt;

/// Why a node does not serve clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NotReady {
    Stopping,
    Loading,
    Joining,
    NoLease,
    Applying,
    Busy,
    Paused,
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NotReady::Stopping => "stopping: the node is shutting down",
            NotReady::Loading => "loading: the node is loading its data",
            NotReady::Joining => "joining: the node has not been let into its cluster yet",
            NotReady::NoLease => "no lease: the node cannot reach a leader with a majority of the voters",
            NotReady::Applying => "applying: the node is applying what has changed in its files",
            NotReady::Busy => "busy: a script has run for longer than busy-reply-threshold",
            NotReady::Paused => "paused: CLIENT PAUSE holds back all requests",
        })
    }
}

impl State {
    /// Whether the cluster or this node's files may have users that the node does not know yet.
    pub(crate) fn may_lack_users(&self) -> bool {
        self.cluster.is_learning() || self.declared.is_applying()
    }

    /// Whether the node serves clients, or why not.
    pub(crate) fn readiness(&self) -> Result<(), NotReady> {
        let (cluster, snapshots) = (&self.cluster, &self.snapshots);
        let saves_to_stop = snapshots.is(Condition::Held) && snapshots.status().saves_at_exit;
        Err(if self.is_stopping() || self.is_leaving() || saves_to_stop {
            NotReady::Stopping
        } else if snapshots.is_loading() {
            NotReady::Loading
        } else if cluster.is_on() && (cluster.is_learning() || cluster.contact.search().is_some()) {
            NotReady::Joining
        } else if cluster.is_on() && !cluster.has_lease() {
            NotReady::NoLease
        } else if self.declared.is_applying() {
            NotReady::Applying
        } else if self.scripts.is_busy() {
            NotReady::Busy
        } else if self.pause.at(unix_ms()).is_some_and(|(mode, _)| mode == Paused::All) {
            NotReady::Paused
        } else {
            return Ok(());
        })
    }
}
