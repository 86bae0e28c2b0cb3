//! What two Shoal sites say to each other beyond the replication protocol of Redis. Sites of different versions meet, so
//! fields are only added.

use crate::state::State;
use crate::state::cluster::announced::{Addresses, Approach};
use serde::{Deserialize, Serialize};

/// `REPLCONF shoal-standby <plain | tls>` makes the client a standby. The reply is the [`Site`], as JSON.
pub(crate) const HELLO: &str = "shoal-standby";
/// The line that precedes FULLRESYNC begins with this, and goes on with the [`Offer`], as JSON.
pub(crate) const OFFER: &str = "+OFFER ";
/// A standby adds `shoal-time <its own time>` to some acknowledgements. The stream has `REPLCONF shoal-time <that time>`
/// after all writes that clients had been told of by then, which gives the lag without comparing clocks.
pub(crate) const TIME: &str = "shoal-time";
/// It has `REPLCONF shoal-stalled <that time>` instead while some partitions have been out of reach for a few seconds.
pub(crate) const STALLED: &str = "shoal-stalled";
/// `REPLCONF shoal-caches <sharded> <cache>` in the stream has the new values of these directives.
pub(crate) const CACHES: &str = "shoal-caches";
/// `REPLCONF shoal-index <db> <command of search ...>` changes an index or an alias. A flush in the stream drops none.
pub(crate) const INDEX: &str = "shoal-index";

/// A cluster, or a lone node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Site {
    /// That of the cluster, or of a lone node's process.
    pub(crate) id: String,
    pub(crate) is_cluster: bool,
    /// The hosts and ports of the cluster's nodes that serve.
    pub(crate) nodes: Vec<(String, u16)>,
}

/// What a snapshot holds, so that a standby can refuse that of a site which has lost its data.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// Changes whenever the site loses all copies of a partition.
    pub(crate) losses: u64,
    pub(crate) keys: u64,
}

impl Site {
    /// The site of this node, for a client of this `approach`.
    pub(crate) fn of(state: &State, approach: Approach) -> Site {
        if !state.cluster.is_on() {
            return Site { id: state.run_id.clone(), is_cluster: false, nodes: Vec::new() };
        }
        let map = state.cluster.map();
        let serving = map.members.values().filter(|member| map.serves(member.id));
        let addresses = Addresses { state, map: &map, approach };
        let nodes = serving.map(|member| addresses.of(member)).collect();
        Site { id: format!("{:016x}", map.cluster), is_cluster: true, nodes }
    }
}
