//! The section `upstream` of INFO: the servers that databases stand in front of.

use super::line;
use crate::config::cache::MAX_CACHES;
use crate::config::upstream::Mode;
use crate::engine::table::command::Cx;
use crate::state::warm::switch::Lag;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Appends a line for each database that has servers, unless they are those of the one before, and for each server.
pub(super) fn upstream(cx: &mut Cx, text: &mut Vec<u8>) {
    let (mut before, mut servers) = (None, BTreeMap::new());
    for db in 0..cx.state.keyspace.databases().min(MAX_CACHES + 1) {
        let upstream = cx.state.upstreams.of(db);
        let is_new = |upstream: &&_| before.as_ref().is_none_or(|before| !Arc::ptr_eq(before, upstream));
        if let Some(upstream) = upstream.as_ref().filter(is_new) {
            let (settings, stats) = (&upstream.settings, upstream.all_stats());
            let mode = if settings.mode == Mode::Warm { "warm" } else { "proxy" };
            let summary = format!("kind={},mode={mode},servers={}", settings.kind.name(), stats.len());
            line(text, &format!("upstream_db{db}"), summary);
            for (address, stats) in stats {
                servers.entry((address, Arc::as_ptr(upstream))).or_insert((db, stats));
            }
        }
        before = upstream;
    }
    for (at, ((address, _), (db, stats))) in servers.into_iter().enumerate() {
        let state = if stats.is_failing.load(Relaxed) { "failing" } else { "ok" };
        let [answered, failed, connects] =
            [&stats.answered, &stats.failed, &stats.connects].map(|count| count.load(Relaxed));
        let figures = format!("answered={answered},failed={failed},connects={connects}");
        line(
            text,
            &format!("upstream_server{at}"),
            format!("address={address},db={db},state={state},{figures}"),
        );
    }
    if cx.state.upstreams.warm() != 0 {
        warm(cx, text);
    }
}

fn warm(cx: &mut Cx, text: &mut Vec<u8>) {
    let (state, mut pending, mut lag) = (cx.state, 0, Lag::None);
    let mut served = 0;
    cx.keys.look_at_each(|partition| {
        lag = lag.max(partition.lag(state, state.upstreams.warm()));
        (pending, served) = (pending + partition.pending_upstream(state), served + 1);
    });
    // The pending writes of a partition that this node is still taking over are not counted yet.
    let (cluster, map) = (&state.cluster, state.cluster.map());
    let own = (0..=u8::MAX).filter(|at| map.primary(*at) == Some(cluster.me())).count();
    let is_all = !cluster.is_on() || cluster.has_lease() && served >= own;
    let figures = state.warm.figures(&state.stats);
    line(text, "upstream_reads", figures.reads);
    line(text, "upstream_hits", figures.hits);
    line(text, "upstream_misses", figures.misses);
    line(text, "upstream_fetch_errors", figures.fetch_errors);
    line(text, "upstream_read_share", format_args!("{:.4}", figures.read_share));
    line(text, "upstream_read_share_recent", format_args!("{:.4}", figures.recent_read_share));
    line(text, "upstream_removals", figures.removals);
    line(text, "upstream_removals_pending", figures.removals_pending);
    line(text, "upstream_servers_abandoned", figures.servers_abandoned);
    line(text, "upstream_copies", figures.copies);
    line(text, "upstream_copies_unfit", figures.unfit);
    line(text, "upstream_writes_pending", pending);
    line(text, "upstream_in_sync", u8::from(lag == Lag::None && is_all));
}
