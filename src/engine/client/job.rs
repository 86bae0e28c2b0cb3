//! Work that a command leaves to a task, while its connection is blocked.

use crate::state::State;
use shoal_protocol::resp::OwnedArgs;
use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A WAIT request, on which the connection is blocked.
pub(crate) struct WaitRequest {
    /// How many replicas must have the writes.
    pub(crate) wanted: usize,
    /// The deadline; `None` if it waits for ever.
    pub(crate) deadline: Option<Instant>,
}

/// Work on other nodes or servers, done in a separate task while the connection is blocked.
pub(crate) enum BackgroundJob {
    /// WAIT: counts replicas.
    Count(WaitRequest),
    /// WAITAOF: counts the replicas whose logs are synced. If the flag is set, it also waits for the logs of the
    /// primaries.
    CountLogged(WaitRequest, bool),
    /// MIGRATE: transfers keys to another server.
    Migrate(Migration),
    /// SAVE and the like: saves or loads a snapshot.
    Snapshot(crate::state::snapshots::Job),
    /// SYNC: sends the client a snapshot.
    Export,
    /// PSYNC: makes the client a follower, which may have the stream with this id up to this offset.
    Follow(Option<(Vec<u8>, u64)>),
    /// INFO and ROLE: waits until the feeds of followers have all writes so far.
    AwaitFeeds,
    /// CLUSTER EACH and the like: asks all nodes. The text is the address by which the client knows this one.
    Survey(Survey, String),
    /// CLUSTER FORGET and the like: looks up host names.
    Lookup(Lookup),
}

/// The host names that a command needs the addresses of.
pub(crate) struct Lookup {
    pub(crate) hosts: Vec<String>,
    pub(crate) resume: Resume,
}

/// The rest of a command, which answers its client.
type Resume = Box<dyn FnOnce(&State, &Resolved) + Send>;

/// The addresses of each host name; none if its lookup has failed.
pub(crate) type Resolved = HashMap<String, Vec<IpAddr>>;

/// What all nodes are asked for.
pub(crate) enum Survey {
    /// Their replies to a command.
    Command(OwnedArgs),
    /// Their part in HOTKEYS.
    HotKeys(crate::state::stats::hot_keys::HotKeysAction),
    /// The lines of MONITOR. For MONITOR EACH, each line names its node.
    Monitor { is_labelled: bool },
}

/// The parameters of a MIGRATE request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Migration {
    /// The host of the destination server.
    pub(crate) host: String,
    /// The port of the destination server, unchecked: connecting to an invalid one fails.
    pub(crate) port: String,
    /// The database on the destination server.
    pub(crate) db: i64,
    /// Maximum time to wait for each reply of the destination server.
    pub(crate) timeout: Duration,
    /// The keys to transfer.
    pub(crate) keys: Vec<Vec<u8>>,
    /// Whether to keep the keys on this server.
    pub(crate) copy: bool,
    /// Whether to replace existing keys on the destination server.
    pub(crate) replace: bool,
    /// The credentials for the destination server: a password, or a user name and a password; empty if there
    /// are none.
    pub(crate) login: Vec<Vec<u8>>,
}
