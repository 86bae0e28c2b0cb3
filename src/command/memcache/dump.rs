//! Requests that visit every item: `lru_crawler metadump` and `mgdump`, `stats cachedump` and `sizes`.
//!
//! They process a few hundred items at a time; in between, other requests run and the output is sent. An item
//! that is present during the whole scan is visited exactly once. In a cluster, each node lists only the
//! items it serves.

use super::stats::Form;
use super::{Progress, is_full, meta};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::text;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::PARTITIONS;
use crate::store::entry::{Entry, ValueRef};
use crate::store::table::Keyed;
use shoal_protocol::memcache::{DumpFormat, Fault, write};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// Number of items visited before a partition is released.
const LOOKS: usize = 256;
/// Number of such steps before other requests get their turn.
const STEPS: usize = 64;
/// Sizes are rounded up to multiples of this number of bytes.
const SIZE_STEP: usize = 32;

/// The progress of a scan.
#[derive(Default)]
pub struct Walk {
    partition: usize,
    cursor: u64,
    /// Number of items visited so far.
    count: usize,
    /// Number of items per size.
    sizes: BTreeMap<usize, u64>,
}

impl Walk {
    /// Visits the next strings of the connection's database. [`Flow::Next`] means that all have been visited.
    fn go_on(
        &mut self,
        context: &mut RequestContext,
        mut visit: impl FnMut(&mut RequestContext, &Entry),
    ) -> Flow {
        let (state, db, now_ms) = (context.state, context.client.db, context.clock.unix_ms);
        for _ in 0..STEPS {
            if self.partition == PARTITIONS {
                return Flow::Next;
            }
            if is_full(context) {
                return Flow::Full;
            }
            let Some(guard) = state.keyspace.try_enter(self.partition as u8) else { return Flow::Contended };
            if !guard.is_led() {
                (self.partition, self.cursor) = (self.partition + 1, 0);
                continue;
            }
            self.cursor = guard.dbs[db].scan(self.cursor, LOOKS, |entry| {
                if !entry.is_expired(now_ms) && !matches!(entry.value(), ValueRef::Object(_)) {
                    visit(context, entry);
                }
            });
            if self.cursor == 0 {
                self.partition += 1;
            }
        }
        Flow::Contended
    }
}

/// The scan in progress, or a new one.
fn walk(progress: &mut Progress) -> &mut Walk {
    if !matches!(progress, Progress::Walk(_)) {
        *progress = Progress::Walk(Walk::default());
    }
    match progress {
        Progress::Walk(walk) => walk,
        _ => unreachable!("it was just made one"),
    }
}

/// `lru_crawler metadump`, `lru_crawler mgdump`; of slab classes without items unless `has_items`.
pub(super) fn keys(
    context: &mut RequestContext,
    format: DumpFormat,
    has_items: bool,
    progress: &mut Progress,
) -> Flow {
    if !matches!(progress, Progress::Walk(_)) {
        if !context.state.active_expire.load(Ordering::Relaxed) {
            context.out.raw(Fault::CrawlerDisabled.line());
            return Flow::Next;
        }
        // Shoal could support this, but memcached rejects it, and users who test a tool with Shoal should
        // notice.
        if !context.out.is_empty() {
            let fault = match format {
                DumpFormat::Metadump => Fault::PipelinedMetadump,
                DumpFormat::Mgdump => Fault::PipelinedMgdump,
            };
            context.out.raw(fault.line());
            return Flow::Next;
        }
        context.out.raw(write::OK);
    }
    let (recorder, now_ms) = (Recorder::of(context.state, context.client.db), context.clock.unix_ms);
    let write = |context: &mut RequestContext, entry: &Entry| match format {
        DumpFormat::Metadump => {
            write::metadump(context.out, entry.key(), &meta::info(entry, recorder, now_ms))
        }
        DumpFormat::Mgdump => write::mgdump(context.out, entry.key()),
    };
    let flow = if has_items { walk(progress).go_on(context, write) } else { Flow::Next };
    if flow == Flow::Next {
        context.out.raw(match format {
            DumpFormat::Metadump => write::END,
            DumpFormat::Mgdump => write::EN,
        });
    }
    flow
}

/// `stats cachedump`: lists up to `limit` items; 0 means all. A key with blanks or control characters, which
/// the classic commands cannot name, is left out: it could look like the end of the list.
pub(super) fn items(context: &mut RequestContext, limit: usize, progress: &mut Progress) -> Flow {
    let limit = if limit == 0 { usize::MAX } else { limit };
    let walk = walk(progress);
    let mut count = walk.count;
    let flow = walk.go_on(context, |context, entry| {
        if entry.key().iter().any(|byte| *byte == b' ' || byte.is_ascii_control()) {
            return;
        }
        count += 1;
        if count > limit {
            return;
        }
        let len = text(entry).map_or(0, |mut text| text.len());
        let expires_at_s = entry.expires_at().map_or(0, |at_ms| at_ms / 1000);
        context.out.raw(b"ITEM ");
        context.out.raw(entry.key());
        context.out.raw(format!(" [{len} b; {expires_at_s} s]\r\n").as_bytes());
    });
    walk.count = count;
    if flow != Flow::Next && count < limit {
        return flow;
    }
    context.out.raw(write::END);
    Flow::Next
}

/// `stats sizes`: lists the number of items of each size.
pub(super) fn sizes(context: &mut RequestContext, form: Form, progress: &mut Progress) -> Flow {
    let walk = walk(progress);
    let mut sizes = std::mem::take(&mut walk.sizes);
    let flow = walk.go_on(context, |_, entry| {
        *sizes.entry(entry.memory_bytes().next_multiple_of(SIZE_STEP)).or_default() += 1;
    });
    if flow == Flow::Next {
        for (size, count) in &sizes {
            form.stat(context.out, &size.to_string(), count.to_string());
        }
        form.end(context.out, write::END);
    }
    walk.sizes = sizes;
    flow
}
