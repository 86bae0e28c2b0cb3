//! What an import has done to the data so far. It outlives sessions, the importing node and restarts.

use crate::state::export::standby::Site;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What the nodes hold, in memory and in the files that they would start from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Data {
    /// What they had before the import.
    #[default]
    Old,
    /// Perhaps only a part of the source's keys.
    Partial,
    /// A whole full sync, as long as `Cluster::losses` stays at this.
    Whole { losses: u64 },
}

/// Tells a server's process and its data from later ones. The texts are empty if it refuses INFO.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) run_id: String,
    pub(crate) replication_id: String,
}

/// The part of the plan that the importer keeps up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) data: Data,
    /// The address that REPLICAOF had named when `servers` were followed.
    pub(crate) source: String,
    /// The primaries that have been followed, by their addresses.
    pub(crate) servers: BTreeMap<String, Identity>,
    /// The source, if that is Shoal.
    pub(crate) site: Option<Site>,
    /// For a standby: a Unix time in ms up to which it has had all writes, so that its lag outlasts restarts.
    pub(crate) current_ms: Option<i64>,
    /// Why the source is taken to have lost its data. It may have filled up again when a later session looks at it.
    pub(crate) distrust: Option<String>,
}
