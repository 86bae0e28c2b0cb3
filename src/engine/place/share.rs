//! Decides which listings and counts cover only this node's *share*: the partitions that it serves.
//!
//! A client that [is redirected](is_redirected) asks every primary, and adds up the replies. That finds all keys only if no
//! partition has changed its primary meanwhile, and if the client knows all primaries. So where that is in doubt, a request
//! covers all keys: to repeat a key is better than to hide it.

use super::redirect::is_redirected;
use crate::engine::client::Client;
use crate::engine::scan::{self, Stage};
use crate::engine::table::command::{Command, Spread};
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, Row};
use crate::state::State;
use crate::state::keyspace::partition::partition_of;
use crate::text::glob::slot_bytes;
use shoal_protocol::resp::Args;
use std::sync::atomic::Ordering::Relaxed;

/// Whether a client's request covers only this node.
pub(super) fn is_for_share(state: &State, client: &Client, row: &Row, args: Args) -> bool {
    let command = row.command;
    if !row.is(Fact::AskedOfEachNode) || !is_redirected(state, client) {
        return false;
    }
    if !table::is_whole(command) {
        return true;
    }
    !has_lost_primary(state)
        && !may_be_displaced(state, client.db, command, args)
        && (command.spread != Spread::Cursor || scans_share(state, client, &args[1]))
}

/// A primary that is out of contact is left out of the map that clients see, although it still has its partitions.
fn has_lost_primary(state: &State) -> bool {
    state.cluster.lost().iter().any(|node| state.cluster.local_map().serves(*node))
}

/// Whether a pattern names a slot of this node whose keys may lie elsewhere, in a region or an unsharded database. Some
/// clients send such a pattern to no other node.
fn may_be_displaced(state: &State, db: usize, command: &Command, args: Args) -> bool {
    let pattern = (command.inspect.key_pattern)(args);
    let is_here = |partition| state.cluster.leads(partition);
    pattern.and_then(slot_bytes).map(partition_of).is_some_and(is_here)
        && !table::needs::partitions(&state.keyspace.sharding(), db, pattern).all(is_here)
}

/// A scan covers the share as long as no primary changes. After a change, its cursor is outdated for the scan of all keys too,
/// so that begins anew.
fn scans_share(state: &State, client: &Client, cursor: &[u8]) -> bool {
    match scan::cursor(cursor) {
        // A partition may have gone to a node that the client has just scanned, or does not know yet.
        Ok(0) => {
            let placement = scan::placement(state);
            client.shared.placement.swap(placement, Relaxed) == placement
        }
        Ok(cursor) => [Stage::Share, Stage::ShareUpstream]
            .into_iter()
            .any(|stage| scan::stage_mark(state, client.db, stage) == cursor & !scan::POSITION),
        Err(_) => true,
    }
}
