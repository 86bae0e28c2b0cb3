//! Encodes a large value for DUMP in slices, between which the worker and the key's partition serve others.
//!
//! After each slice the request is called again, like one that has found its partition locked. The command runs after the
//! last, and answers with the value as it was at the first (`store/db/dumping.rs`).

use crate::engine::client::Client;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Located};
use crate::engine::table::Row;
use crate::engine::{Single, under_locks};
use crate::state::snapshots::DumpNotice;
use crate::store::db::Dumping;
use crate::store::rdb::Dump;
use parking_lot::Mutex;
use shoal_protocol::resp::Args;
use std::sync::Arc;

/// A dump that a request has begun.
pub(super) struct Begun {
    db: usize,
    key: Box<[u8]>,
    dumping: Arc<Mutex<Dumping>>,
    _notice: DumpNotice,
}

/// The dump of `key` that `client` has begun. Between its slices, the client may run an earlier transaction.
pub(crate) fn begun(client: &Client, key: &[u8]) -> Option<Arc<Mutex<Dumping>>> {
    let begun = client.request.progress.as_ref()?.dump.as_ref()?;
    let is_meant = begun.db == client.db && *begun.key == *key;
    is_meant.then(|| Arc::clone(&begun.dumping))
}

/// Runs the next slice of a request, or all of it.
#[inline(never)]
pub(in crate::engine) fn call(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    first: Option<Located>,
) -> Flow {
    let flow = under_locks(context, row, args, &Single(first), |context, keys| {
        if !slice(context, keys, &args[1]) {
            return Flow::Contended;
        }
        super::command(context, row, args, keys);
        Flow::Next
    });
    // It has been answered, or forwarded midway.
    if flow == Flow::Next {
        context.client.request.progress = None;
    }
    flow
}

/// Runs a slice if the value of `key` is large; returns whether the command can run.
fn slice(context: &mut RequestContext, keys: &mut Keys, key: &[u8]) -> bool {
    let begun = begun(context.client, key);
    let progress = &mut context.client.request.progress;
    if let Some(dumping) = &begun {
        context.stats.steps.add(1);
        let has_gone_on = keys.table_of(key).0.dump_some(dumping);
        let has_ended = dumping.lock().has_ended();
        // After FLUSHDB or SWAPDB, the request starts again.
        let has_lost_table = !has_gone_on && !has_ended;
        // A client that caches what it reads would never hear of the write that has completed its dump.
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
        progress.get_or_insert_default().dump = Some(Begun {
            db: context.client.db,
            key: key.into(),
            dumping,
            _notice: context.state.snapshots.announce_dump(),
        });
    }
    false
}
