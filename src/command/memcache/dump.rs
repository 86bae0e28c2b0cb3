//! Requests that visit every item: `lru_crawler metadump` and `mgdump`, `stats cachedump` and `sizes`.
//!
//! They process a few hundred items at a time; in between, other requests run and the output is sent. An item that is present during
//! the whole scan is visited at least once, and only once unless a region moves keys. In a cluster, a listing asks the primary of each
//! partition in turn, even if that is this node (`engine/memcache/page.rs`). `stats sizes` counts only the items that this node serves.

use super::stats::Form;
use super::{Progress, forward, is_full, meta};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::text;
use crate::engine::memcache::page::{Lines, Page, Position};
use crate::engine::place::is_misrouted;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::PARTITIONS;
use crate::store::entry::{Entry, ValueRef};
use crate::store::table::Keyed;
use shoal_protocol::memcache::{DumpFormat, Fault, write};
use shoal_protocol::resp::Output;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// Number of items visited before a partition is released.
const LOOKS: usize = 256;
/// Number of such steps before other requests get their turn.
const STEPS: usize = 32;
/// A page for another node ends once it is so long.
const PAGE_BYTES: usize = 128 << 10;
/// Sizes are rounded up to multiples of this number of bytes.
const SIZE_STEP: usize = 32;

/// The progress of a scan.
pub(crate) struct Walk {
    position: Position,
    /// How often keys had moved between partitions when it last began anew.
    moves: u64,
    /// Number of items per size.
    sizes: BTreeMap<usize, u64>,
}

/// Why a scan has stopped.
#[derive(PartialEq, Eq)]
enum Stop {
    Done,
    /// Others have to run first.
    Paused,
    /// This node does not serve the next partition.
    Unserved,
}

fn is_done(position: Position) -> bool {
    position.partition >= PARTITIONS || position.left == 0
}

/// Visits the next strings of the connection's database. `visit` returns whether its item counts.
fn go_on(
    context: &mut RequestContext,
    position: &mut Position,
    mut visit: impl FnMut(&mut Output, &Entry) -> bool,
) -> Stop {
    let (state, db, now_ms) = (context.state, context.client.db, context.clock.unix_ms);
    for _ in 0..STEPS {
        if is_done(*position) {
            return Stop::Done;
        }
        if is_full(context) || (context.client.is_peer() && context.out.len() > PAGE_BYTES) {
            return Stop::Paused;
        }
        let Some(guard) = state.keyspace.try_enter(position.partition as u8) else { return Stop::Paused };
        if !guard.is_led() || guard.is_misfiled() {
            return Stop::Unserved;
        }
        position.cursor = crate::engine::scan::in_table(state, position.cursor, |at| {
            guard.dbs[db].scan(at, LOOKS, |entry| {
                let is_item = !entry.is_expired(now_ms) && !matches!(entry.value(), ValueRef::Object(_));
                position.left -= usize::from(position.left > 0 && is_item && visit(context.out, entry));
            })
        });
        if position.cursor == 0 {
            position.partition += 1;
        }
    }
    Stop::Paused
}

/// The scan in progress, or a new one for at most `limit` items.
fn walk<'p>(context: &RequestContext, progress: &'p mut Progress, limit: usize) -> &'p mut Walk {
    if !matches!(progress, Progress::Walk(_)) {
        let (position, moves) = (
            Position { left: limit, ..Position::default() },
            context.state.keyspace.moves(context.client.db),
        );
        *progress = Progress::Walk(Walk { position, moves, sizes: BTreeMap::new() });
    }
    match progress {
        Progress::Walk(walk) => walk,
        _ => unreachable!("it was just made one"),
    }
}

/// Writes the `lines` of the next items of this node.
fn list_here(context: &mut RequestContext, position: &mut Position, lines: Lines) -> Stop {
    let (recorder, now_ms) = (Recorder::of(context.state, context.client.db), context.clock.unix_ms);
    go_on(context, position, |out, entry| {
        match lines {
            Lines::Metadump => write::metadump(out, entry.key(), &meta::info(entry, recorder, now_ms)),
            Lines::Mgdump => write::mgdump(out, entry.key()),
            // The classic commands cannot name such a key, and it could look like the end of the list.
            Lines::Cachedump if entry.key().iter().any(|byte| *byte == b' ' || byte.is_ascii_control()) => {
                return false;
            }
            Lines::Cachedump => {
                let len = text(entry).map_or(0, |mut text| text.len());
                let expires_at_s = entry.expires_at().map_or(0, |at_ms| at_ms / 1000);
                out.raw(b"ITEM ");
                out.raw(entry.key());
                out.raw(format!(" [{len} b; {expires_at_s} s]\r\n").as_bytes());
            }
        }
        true
    })
}

/// Goes on with a listing of at most `limit` items. [`Flow::Next`] means that only its last line is missing.
fn list(context: &mut RequestContext, lines: Lines, limit: usize, progress: &mut Progress) -> Flow {
    // An earlier listing may have been refused midway.
    let listed = context.client.request.listed.take().filter(|_| matches!(progress, Progress::Walk(_)));
    let (state, walk) = (context.state, walk(context, progress, limit));
    if let Some(next) = listed {
        walk.position = *next;
    }
    let moves = state.keyspace.moves(context.client.db);
    if std::mem::replace(&mut walk.moves, moves) != moves {
        // Keys may have moved into partitions that it has passed.
        (walk.position.partition, walk.position.cursor) = (0, 0);
    }
    if !state.cluster.is_on() {
        return if list_here(context, &mut walk.position, lines) == Stop::Done {
            Flow::Next
        } else {
            Flow::Contended
        };
    }
    if is_done(walk.position) {
        return Flow::Next;
    }
    forward::page(context, Page { lines, from: walk.position });
    Flow::Full
}

/// Answers another node's request for a `page`.
pub(super) fn page(context: &mut RequestContext, page: Page) -> Flow {
    let mut position = page.from;
    let is_served = context.state.cluster.has_lease() && !is_misrouted(context.state, context.client);
    let stop = if is_served { list_here(context, &mut position, page.lines) } else { Stop::Unserved };
    if stop != Stop::Done && position == page.from {
        if stop == Stop::Unserved {
            context.client.refuse();
        }
        return Flow::Contended;
    }
    context.out.raw(position.to_line().as_bytes());
    context.out.raw(write::END);
    Flow::Next
}

/// `lru_crawler metadump`, `lru_crawler mgdump`; of slab classes without items unless `has_items`.
pub(super) fn keys(
    context: &mut RequestContext,
    format: DumpFormat,
    has_items: bool,
    progress: &mut Progress,
) -> Flow {
    let (lines, pipelined, end) = match format {
        DumpFormat::Metadump => (Lines::Metadump, Fault::PipelinedMetadump, write::END),
        DumpFormat::Mgdump => (Lines::Mgdump, Fault::PipelinedMgdump, write::EN),
    };
    if !matches!(progress, Progress::Walk(_)) {
        if !context.state.active_expire.load(Ordering::Relaxed) {
            context.out.raw(Fault::CrawlerDisabled.line());
            return Flow::Next;
        }
        // Shoal could support this, but memcached rejects it, and users who test a tool with Shoal should
        // notice.
        if !context.out.is_empty() {
            context.out.raw(pipelined.line());
            return Flow::Next;
        }
        context.out.raw(write::OK);
    }
    let flow = list(context, lines, if has_items { usize::MAX } else { 0 }, progress);
    if flow == Flow::Next {
        context.out.raw(end);
    }
    flow
}

/// `stats cachedump`: lists up to `limit` items; 0 means all.
pub(super) fn items(context: &mut RequestContext, limit: usize, progress: &mut Progress) -> Flow {
    let flow = list(context, Lines::Cachedump, if limit == 0 { usize::MAX } else { limit }, progress);
    if flow == Flow::Next {
        context.out.raw(write::END);
    }
    flow
}

/// `stats sizes`: lists the number of items of each size.
pub(super) fn sizes(context: &mut RequestContext, form: Form, progress: &mut Progress) -> Flow {
    let Walk { position, sizes, .. } = walk(context, progress, usize::MAX);
    let stop = go_on(context, position, |_, entry| {
        *sizes.entry(entry.memory_bytes().next_multiple_of(SIZE_STEP)).or_default() += 1;
        true
    });
    if stop == Stop::Unserved {
        *position = position.next_partition();
    }
    if stop != Stop::Done {
        return Flow::Contended;
    }
    for (size, count) in &*sizes {
        form.stat(context.out, &size.to_string(), count.to_string());
    }
    form.end(context.out, write::END);
    Flow::Next
}
