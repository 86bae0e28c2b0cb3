//! Dissolves an automatic region when it is too large, too busy, idle, or used as a cache. The primary of its home decides.

use super::automatic::{are_clients_routed, is_rescanned};
use super::{dissolve_automatic, home, may_move, measure_once};
use crate::cluster::metadata::Metadata;
use crate::cluster::regions::{Region, Regions};
use crate::cluster::spreading::Spreading;
use crate::state::State;
use crate::state::keyspace::partition::{PartitionSet, Requests};
use crate::transaction::{Net, within};
use futures_util::future::select;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The time between two checks of this node's regions, unless its memory grows.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Measurements of their sizes are spaced by this multiple of their duration, up to ten intervals, so that they cost little.
const REST_FACTOR: u32 = 100;
/// Growing memory brings a check forward when it has grown by at least one part in this many of a region's limit.
const GROWTH_DIVISOR: u64 = 8;
/// Checks in a row that must find the load better spread before a region is dissolved.
const STRIKES: u32 = 5;
/// Single commands per second that never count as cache traffic.
const BASE_COMMANDS_PER_S: u64 = 1000;
/// Further single commands that are tolerated for each request that would be distributed without the region.
const COMMANDS_PER_ATOMIC: u64 = 32;
/// A busy database stays together if one in this many of its commands is rigid (`engine/place/used.rs`).
const COMMANDS_PER_RIGID: u64 = 4;
/// A region is dissolved after this time without requests.
const IDLE_NS: u64 = 24 * 3600 * 1_000_000_000;

/// Reasons for spreading a database.
pub(super) const BUSY: &str = "it would take more than half a core of one node";
pub(super) const FULL: &str = "its node or a replica would be short of memory";
pub(super) const ROUTED: &str = "clients at cluster-client-port look for keys by their slots";

/// Counters at one time, or their growth between two.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    ns: u64,
    requests: Requests,
    /// The commands of the whole node, those of scripts included, and how long its workers have not been idle.
    commands: u64,
    busy_ns: u64,
}

impl Load {
    async fn of(net: &Net, region: &Region) -> Load {
        let state = &*net.worker().state;
        let requests = net.worker().enter(region.home()).await.requests_for(region.db, &region.prefix);
        Load {
            ns: state.cluster.now_ns(),
            requests,
            commands: state.stats.own_commands(),
            busy_ns: state.stats.busy_ns(),
        }
    }

    fn since(self, before: Load) -> Load {
        Load {
            ns: self.ns - before.ns,
            requests: Requests {
                all: self.requests.all.saturating_sub(before.requests.all),
                atomic: self.requests.atomic.saturating_sub(before.requests.atomic),
                calls: self.requests.calls.saturating_sub(before.requests.calls),
            },
            commands: self.commands.saturating_sub(before.commands),
            busy_ns: self.busy_ns.saturating_sub(before.busy_ns),
        }
    }

    fn per_s(self) -> u64 {
        (self.requests.all as f64 * 1e9 / self.ns as f64).ceil() as u64
    }

    /// Whether the requests are mostly single commands.
    fn is_cache_traffic(self) -> bool {
        let Requests { all, atomic, .. } = self.requests;
        all.saturating_sub(atomic)
            > BASE_COMMANDS_PER_S * self.ns / 1_000_000_000 + COMMANDS_PER_ATOMIC * atomic
    }

    /// Whether the requests take half a core, judging by their share of the node's, and would gain from more nodes.
    fn is_too_busy(self) -> bool {
        let Requests { all, atomic, calls } = self.requests;
        let share = (all + calls) as f64 / self.commands.max(all + calls).max(1) as f64;
        self.busy_ns as f64 * share > self.ns as f64 / 2.0 && atomic * COMMANDS_PER_RIGID < all
    }
}

/// What the checks of a region have found.
#[derive(Default)]
struct Seen {
    /// The counters at the start of the present interval, and the commands per second in the one before.
    load: Option<Load>,
    rate: u64,
    /// Intervals in a row whose load would be better spread.
    strikes: u32,
    /// When it last had requests, and when it was found to have these `bytes`.
    used_ns: u64,
    measured_ns: u64,
    bytes: u64,
    /// How large a whole database may be for the memory of its nodes.
    room: Option<u64>,
}

/// Checks the automatic regions that this node serves. Never returns.
pub(super) async fn run(net: Net) {
    let state = &*net.worker().state;
    let mut seen = BTreeMap::<(usize, Vec<u8>), Seen>::new();
    let (mut due_ns, mut measured_until_ns, mut alarms) = (0, 0, 0);
    loop {
        let map = state.cluster.map();
        let now_ns = state.cluster.now_ns();
        let table = Regions::of(&map);
        note_ending(state, &map, &table);
        let is_watched =
            |region: &&Region| region.is_automatic && !region.is_ending && state.cluster.leads(region.home());
        let watched: Vec<&Region> = table.iter().filter(is_watched).collect();
        seen.retain(|(db, prefix), _| {
            watched.iter().any(|region| region.db == *db && region.prefix == *prefix)
        });
        if watched.is_empty() {
            state.cluster.newer(map.version).await;
            continue;
        }
        let has_grown = std::mem::replace(&mut alarms, state.regions.growth.alarms.get()) != alarms;
        let measures = has_grown || seen.len() < watched.len() || now_ns >= measured_until_ns.max(due_ns);
        if measures || now_ns >= due_ns {
            let (used, mut allowed) = (crate::memory::counted(), u64::MAX);
            for region in watched {
                let seen = seen.entry((region.db, region.prefix.clone())).or_default();
                seen.note(Load::of(&net, region).await, region.prefix.is_empty());
                if measures {
                    measure(&net, region, seen, has_grown).await;
                }
                allowed = allowed.min(check(&net, region, seen).await);
            }
            if measures {
                state.regions.growth.set_ceiling(used.saturating_add(allowed as usize));
                let took = Duration::from_nanos(state.cluster.now_ns() - now_ns);
                measured_until_ns = now_ns + (took * REST_FACTOR).min(10 * CHECK_INTERVAL).as_nanos() as u64;
            }
            due_ns = now_ns + CHECK_INTERVAL.as_nanos() as u64;
        }
        let alarm = pin!(state.regions.growth.alarms.wait_for(|now| now != alarms));
        let new_map = pin!(state.cluster.newer(map.version));
        let news = select(new_map, alarm);
        within(&net, Duration::from_nanos(due_ns.saturating_sub(state.cluster.now_ns())), news).await;
    }
}

/// Keeps the regions that are being dissolved from coming back soon, and has eviction wait for the memory that they free.
fn note_ending(state: &State, map: &Metadata, table: &Regions) {
    let mut frees_memory = false;
    for region in table.iter().filter(|region| region.is_ending) {
        let whole = table.get(region.db, b"");
        // One that its database has absorbed is needed again when that is spread.
        if whole.is_none_or(|whole| whole == region) {
            state.regions.back_off(region.db, &region.prefix, state.cluster.now_ns());
        }
        frees_memory |= region.is_automatic
            && region.prefix.is_empty()
            && may_move(state, region.db).is_ok()
            && map.partitions[usize::from(region.home())].involves(state.cluster.me());
    }
    state.eviction.copies.is_spreading.store(frees_memory, Relaxed);
}

/// Finds out how large `region` is, and how large it may be. This node `has_grown` if its memory has raised the alarm.
async fn measure(net: &Net, region: &Region, seen: &mut Seen, has_grown: bool) {
    let Region { db, prefix, .. } = region;
    // A region that seems idle is still measured now and then: distributed transactions add keys, but are not counted as
    // requests.
    if has_grown || seen.used_ns >= seen.measured_ns || fastrand::u8(..16) == 0 {
        let usage = measure_once(net, PartitionSet::from_iter([region.home()]), *db, prefix, u64::MAX).await;
        seen.bytes = usage.map_or(seen.bytes, |usage| usage.bytes);
        seen.measured_ns = net.worker().state.cluster.now_ns();
    }
    if prefix.is_empty() {
        seen.room = home::max_database_bytes(net, *db).await.or(seen.room);
    }
}

/// Dissolves `region` if there is a reason. Returns by how many bytes this node may grow before it is measured again.
async fn check(net: &Net, region: &Region, seen: &Seen) -> u64 {
    let state = &*net.worker().state;
    let (Region { db, prefix, .. }, now_ns) = (region, state.cluster.now_ns());
    let max_bytes = state.region_max_bytes(*db);
    let room = seen.room.unwrap_or(max_bytes);
    let allowed = room.saturating_sub(seen.bytes).max(room / GROWTH_DIVISOR);
    let why = match *seen {
        _ if !state.makes_regions() => "automatic regions have been off",
        _ if prefix.is_empty() && are_clients_routed(&state.cluster.map()) => ROUTED,
        Seen { bytes, .. } if bytes > max_bytes => "it has grown beyond region-max-size",
        Seen { bytes, .. } if bytes > room => FULL,
        Seen { strikes: STRIKES.., .. } if prefix.is_empty() => BUSY,
        Seen { strikes: STRIKES.., .. } => "nearly all of its requests are single commands",
        Seen { used_ns, .. } if now_ns - used_ns > IDLE_NS => "it has not been used for a day",
        _ => return allowed,
    };
    // Scans hold up neither an explicit order, nor a database that may fill its node.
    let is_urgent = !state.makes_regions() || (prefix.is_empty() && seen.bytes > room);
    if is_urgent || !is_rescanned(net, *db).await {
        let busy_rate = if why == BUSY { seen.rate } else { 0 };
        // The next check tries again.
        let _ = dissolve_automatic(net, *db, prefix, Spreading { why: why.into(), busy_rate }).await;
    }
    allowed
}

impl Seen {
    /// Takes in the `load` of a region that `is_whole`, or has a prefix.
    fn note(&mut self, load: Load, is_whole: bool) {
        let Some(before) = self.load else {
            (self.load, self.used_ns) = (Some(load), load.ns);
            return;
        };
        let lately = load.since(before);
        if lately.requests.all > 0 {
            self.used_ns = load.ns;
        }
        // A check that memory has brought forward sees too short a time.
        if lately.ns >= CHECK_INTERVAL.as_nanos() as u64 * 9 / 10 {
            let is_better_spread = if is_whole { lately.is_too_busy() } else { lately.is_cache_traffic() };
            self.strikes = if is_better_spread { self.strikes + 1 } else { 0 };
            (self.load, self.rate) = (Some(load), lately.per_s());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_too_busy_by_its_share_of_the_node_unless_spreading_would_multiply_its_cost() {
        let is_too_busy = |all, atomic, commands, busy_ns| {
            Load { ns: 1000, requests: Requests { all, atomic, calls: 0 }, commands, busy_ns }.is_too_busy()
        };
        assert!(is_too_busy(100, 0, 100, 501) && !is_too_busy(100, 0, 100, 500));
        assert!(is_too_busy(100, 0, 400, 2100) && !is_too_busy(100, 0, 400, 1900));
        assert!(is_too_busy(100, 24, 100, 1000) && !is_too_busy(100, 25, 100, 1000));
        assert!(!is_too_busy(0, 0, 0, 1000));
    }

    #[test]
    fn the_commands_of_scripts_are_the_load_of_their_own_database() {
        let is_too_busy = |calls| {
            let requests = Requests { all: 100, atomic: 0, calls };
            Load { ns: 1000, requests, commands: 10_110, busy_ns: 1000 }.is_too_busy()
        };
        assert!(is_too_busy(10_000) && !is_too_busy(0));
    }
}
