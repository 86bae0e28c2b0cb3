//! The servers that databases stand in front of, in INFO: the section `upstream`, and the fields that describe their data.

use super::{human, line};
use crate::config::cache::MAX_CACHES;
use crate::config::upstream::Mode;
use crate::engine::table::command::Cx;
use crate::state::upstream::description::Description;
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
            let ejected = upstream.ejected();
            for (address, stats) in stats {
                let is_ejected = ejected.contains(&address);
                servers.entry((address, Arc::as_ptr(upstream))).or_insert((db, stats, is_ejected));
            }
        }
        before = upstream;
    }
    for (at, ((address, _), (db, stats, is_ejected))) in servers.into_iter().enumerate() {
        let state = if stats.is_failing.load(Relaxed) {
            "failing"
        } else if is_ejected {
            "ejected"
        } else {
            "ok"
        };
        let [answered, failed, connects] =
            [&stats.answered, &stats.failed, &stats.connects].map(|count| count.load(Relaxed));
        let latency_ms = stats.latency_us.load(Relaxed) as f64 / 1000.0;
        let figures =
            format!("answered={answered},failed={failed},connects={connects},latency_ms={latency_ms:.3}");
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

/// The `text` of INFO, with what the `servers` of proxy mode say in place of the fields that describe this node's data.
pub(super) fn with_fields_of(servers: &Description, text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for own in text.split_inclusive(|byte| *byte == b'\n') {
        let name = own
            .split(|byte| *byte == b':')
            .next()
            .and_then(|name| str::from_utf8(name).ok())
            .unwrap_or_default();
        let (plain, is_human) = name.strip_suffix("_human").map_or((name, false), |plain| (plain, true));
        let number = |n: u64| if is_human { human(n as usize) } else { n.to_string() };
        let theirs = match plain {
            // Clients use the commands of the newest version that they are told.
            "valkey_version"
                if servers.version("redis_version").is_some() && servers.version(name).is_none() =>
            {
                continue;
            }
            "redis_version" | "valkey_version" => servers.version(name).map(String::from),
            "aof_enabled" => {
                servers.sum(name).map(|logging| u8::from(logging == servers.0.len() as u64).to_string())
            }
            "used_memory" | "used_memory_peak" | "expired_keys" | "evicted_keys" => {
                servers.sum(plain).map(number)
            }
            "maxmemory" => servers.maxmemory().map(number),
            "maxmemory_policy" => Some(servers.policy(name).into()),
            _ => None,
        };
        match theirs {
            Some(value) => line(&mut out, name, value),
            None => out.extend_from_slice(own),
        }
    }
    out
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
