//! How full and how busy the other nodes are, as they last told.

use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::state::State;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// For how long figures are shown, in ns.
const LIFE_NS: u64 = 3_000_000_000;

/// The figures of a node. Nodes exchange these: add fields only at the end.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Load {
    pub used_bytes: usize,
    /// Its `maxmemory`.
    pub max_bytes: usize,
    pub clients: usize,
    /// The commands of its clients, in all and lately.
    pub requests: u64,
    pub requests_per_s: u64,
}

impl Load {
    /// The figures of this node.
    pub(crate) fn of(state: &State) -> Load {
        Load {
            used_bytes: state.used_memory(),
            max_bytes: state.config.size(id::MAXMEMORY),
            clients: state.clients.len(),
            requests: state.stats.commands_processed(),
            requests_per_s: state.rates.per_second().commands,
        }
    }
}

/// The figures of other nodes, and when they came.
#[derive(Default)]
pub(crate) struct Loads(Mutex<BTreeMap<NodeId, (Load, u64)>>);

impl Loads {
    /// Records what `node` has told.
    pub(crate) fn learn(&self, node: NodeId, load: Load, now_ns: u64) {
        let mut all = self.0.lock();
        all.retain(|_, (_, at_ns)| now_ns.saturating_sub(*at_ns) < LIFE_NS);
        all.insert(node, (load, now_ns));
    }

    /// The figures of `node`, if it has told them lately.
    pub(crate) fn of(&self, node: NodeId, now_ns: u64) -> Option<Load> {
        let (load, at_ns) = *self.0.lock().get(&node)?;
        (now_ns.saturating_sub(at_ns) < LIFE_NS).then_some(load)
    }
}
