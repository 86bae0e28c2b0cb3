//! Encodes a large value for DUMP in slices, between which the worker and the key's partition serve others.
//!
//! The command runs after the last slice, and answers with the value as it was at the first (`store/db/dumping.rs`).

use super::Ahead;
use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::keys::Keys;
use crate::store::db::Dumping;
use crate::store::rdb::Dump;
use parking_lot::Mutex;
use std::sync::Arc;

/// The dump that the request of `client` has begun.
pub(crate) fn begun(client: &Client) -> Option<Arc<Mutex<Dumping>>> {
    let Ahead::Dumping { dumping, .. } = client.request.progress.as_ref()?.ahead.as_ref()? else {
        return None;
    };
    Some(Arc::clone(dumping))
}

/// Runs a slice if the value of `key` is large; returns whether the command can run.
pub(super) fn slice(context: &mut RequestContext, keys: &mut Keys, key: &[u8]) -> bool {
    let begun = begun(context.client);
    let progress = &mut context.client.request.progress;
    if let Some(dumping) = &begun {
        context.stats.steps.add(1);
        let has_gone_on = keys.table_of(key).0.dump_some(dumping);
        let has_ended = dumping.lock().has_ended();
        // After FLUSHDB or SWAPDB, the request starts again.
        let has_lost_table = !has_gone_on && !has_ended;
        // A write to the key has finished the dump with the old value. A client that caches would get no invalidation
        // for that write, so it starts again.
        let is_stale = !has_gone_on && context.client.tracking.is_some();
        if has_lost_table || is_stale {
            *progress = None;
        }
        return has_ended;
    }
    let is_long = keys.peek(key).is_some_and(|entry| Dump::is_long(entry.value()));
    if !is_long {
        return true;
    }
    let (table, h) = keys.table_of(key);
    if let Some(dumping) = table.begin_dump(h, key) {
        progress.get_or_insert_default().ahead =
            Some(Ahead::Dumping { dumping, _notice: context.state.snapshots.announce_dump() });
    }
    false
}
