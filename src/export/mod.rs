//! Makes the stream of commands for a *follower*: a Redis, a Valkey or a standby site that has sent PSYNC to this node.
//!
//! The follower's snapshot fixes a position in each partition. From there this node [pulls](pull) the entries that the
//! primaries have written for their replicas, reads their [changes](changes), turns them into [commands](script) that the
//! follower understands, and [merges](merge) the partitions into one [stream](stream). `connection/follower.rs` sends that.
//!
//! INFO and WAIT first let the feed collect all acknowledged writes, so that equal offsets mean that nothing is missing. A feed
//! also ends if transactions wait for each other in a cycle.
//!
//! Invariant: no client waits for any of this. A feed that falls behind or finds a gap ends, and its follower needs a full
//! sync.

mod changes;
mod indexes;
mod keys;
pub(crate) mod leaving;
mod limits;
mod merge;
mod order;
pub(crate) mod pull;
mod pump;
mod script;
mod settings;
mod stream;
mod whole;

use crate::persistence::export::Reply;
use crate::state::State;
use crate::state::export::{Dialect, Feed, Phase};
use crate::state::snapshots::Export;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use indexes::Indexes;
use settings::Settings;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Fails if this node cannot be followed by a server of this `dialect` now.
fn check_source(state: &State, dialect: Dialect) -> Result<(), String> {
    if state.import.is_following() {
        return Err("Shoal follows another server itself; send it REPLICAOF NO ONE first".into());
    }
    // The follower may well be one of those servers, and would lose the keys that only it has.
    if state.upstreams.is_proxied(0) || state.upstreams.is_on() && dialect != Dialect::Shoal {
        return Err("Shoal lacks the keys of its upstream servers; clear `upstream` first".into());
    }
    Ok(())
}

/// Has all nodes cut the snapshot for a new `feed`, and keeps that current until it ends.
pub(crate) async fn begin(worker: &Rc<Worker>, feed: &Arc<Feed>, options: Export) -> Result<Reply, String> {
    let state = &*worker.state;
    check_source(state, feed.dialect)?;
    feed.change(|status| {
        (status.as_of_ns, status.heard_ns) = (state.cluster.now_ns(), state.cluster.now_ns());
        // A follower that has not loaded its snapshot acknowledges offset 0, which must not satisfy WAIT.
        status.append_command(&["PING"]);
    });
    limits::check_all(state);
    let (listed, settings) = (Listed::new(worker, feed), Settings::now(state));
    let (mut reply, positions) = Reply::for_follower(worker, feed, options).await?;
    let indexes = Indexes::after_snapshot(feed, std::mem::take(&mut reply.indexes));
    state.exports.full_syncs.fetch_add(1, Relaxed);
    for cache in state.caches.all().iter().filter(|cache| !cache.replicated) {
        let (follower, name) = (feed.address(), &cache.name);
        tracing::warn!("follower {follower} gets no keys of cache '{name}', which has replicated=no");
    }
    spawn_local(async move {
        let why = pump::run(&listed.worker, &listed.feed, positions, settings, indexes).await;
        tracing::warn!("follower {} will need a full sync: {why}", listed.feed.address());
        listed.feed.end(&why);
    });
    Ok(reply)
}

/// Gives the feed `id` to the `client` of a follower like that of `new`, which has everything up to `offset`.
pub(crate) fn resume(
    state: &State,
    new: &Feed,
    client: u64,
    (id, offset): (&[u8], u64),
) -> Option<Arc<Feed>> {
    let feeds = state.exports.feeds.lock();
    let is_alike = |feed: &Feed| (feed.dialect, feed.has_modules) == (new.dialect, new.has_modules);
    let feed = feeds.iter().find(|feed| feed.id.as_bytes() == id && is_alike(feed))?;
    feed.change(|status| {
        // The follower's own replicas know the id, too.
        let is_free = matches!(status.phase, Phase::Away { .. }) || feed.address() == new.address();
        (is_free && status.ending.is_none() && (status.start..=status.end).contains(&offset)).then(|| {
            (status.phase, status.client, status.sent) = (Phase::Online, client, offset);
            status.acknowledged = status.acknowledged.min(offset);
            Arc::clone(feed)
        })
    })
}

/// A feed's place among those of its node. When it is dropped, all nodes stop keeping entries for the feed.
struct Listed {
    worker: Rc<Worker>,
    feed: Arc<Feed>,
}

impl Listed {
    fn new(worker: &Rc<Worker>, feed: &Arc<Feed>) -> Listed {
        let mut feeds = worker.state.exports.feeds.lock();
        let earlier = feeds.iter().filter(|other| other.address() == feed.address() && !other.is_connected());
        earlier.for_each(|earlier| earlier.end("it has asked for one"));
        feeds.push(Arc::clone(feed));
        Listed { worker: Rc::clone(worker), feed: Arc::clone(feed) }
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.feed.end("its feed was given up");
        self.worker.state.exports.feeds.lock().retain(|other| !Arc::ptr_eq(other, &self.feed));
        pull::close(&self.worker, self.feed.number);
    }
}
