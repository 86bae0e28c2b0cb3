//! The ports of other members that are not a part of their addresses: `sentinel-port`, and those of named caches.
//!
//! Each node keeps the directives that they follow from among the shared settings (`broadcast/ports.rs`).

use crate::cluster::metadata::{Metadata, NodeId, Setting};
use crate::config::id;
use crate::config::table::Id;
use crate::state::State;

/// The directives that each node tells the others, unless they are 0.
pub(crate) const TOLD: [Id; 2] = [id::SENTINEL_PORT, id::CACHE_PORT_OFFSET];

/// The shared setting by which `node` tells its value of `directive`.
pub(crate) fn setting(directive: Id, node: NodeId) -> Setting {
    Setting::Directive(format!("{}@{node:016x}", directive.name()))
}

/// The value of `directive` that `node` has told.
pub(crate) fn told(map: &Metadata, directive: Id, node: NodeId) -> Option<u16> {
    std::str::from_utf8(map.settings.get(&setting(directive, node))?.as_ref()?).ok()?.parse().ok()
}

/// The port at which `node` has database `db` as database 0; `None` if that is its usual one, or there is none.
pub(crate) fn of_cache(state: &State, map: &Metadata, node: NodeId, db: usize) -> Option<u16> {
    let port = state.caches.all().iter().find(|cache| cache.db == db && db != 0 && cache.port != 0)?.port;
    if node == state.cluster.me() {
        return state.config.cache_port(port);
    }
    port.checked_add(told(map, id::CACHE_PORT_OFFSET, node).unwrap_or(0))
}
