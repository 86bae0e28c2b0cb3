//! What the clients of a node have met with, as counters. The dashboard's history is made of those of all members.

use crate::ordered::CollectTree;
use crate::state::State;
use crate::state::stats::requests::{BOUNDS_US, Service};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// What a wait beyond the last bound counts as.
const ENDLESS_US: u32 = 60_000_000;

/// Counts since the node's start or CONFIG RESETSTAT. Nodes exchange these.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Activity {
    /// Its `run_id`.
    pub(crate) run: String,
    pub(crate) uptime_ms: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) upstream_reads: u64,
    pub(crate) upstream_hits: u64,
    pub(crate) errors: u64,
    pub(crate) refused_writes: u64,
    /// Refused writes by their cache, and again by their reason, unless that is memory.
    pub(crate) refusals: BTreeMap<Cause, u64>,
    /// Numbers of requests, by the time in us within which they were answered.
    pub(crate) waits: BTreeMap<u32, u64>,
    /// Numbers of errors, by their code. These are sent at the end of the message.
    #[serde(skip)]
    pub(crate) error_codes: BTreeMap<Vec<u8>, u64>,
}

/// Why or where writes are refused.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Cause {
    Memory,
    Disk,
    Replicas,
    Cache(String),
}

impl Activity {
    /// That of this node.
    pub(crate) fn of(state: &State) -> Activity {
        let (stats, warm) = (&state.stats, state.warm.figures(&state.stats));
        Activity {
            run: state.run_id.clone(),
            uptime_ms: state.started.elapsed().as_millis() as u64,
            hits: stats.sum(|worker| &worker.hits),
            misses: stats.sum(|worker| &worker.misses),
            upstream_reads: warm.reads,
            upstream_hits: warm.hits,
            errors: stats.sum(|worker| &worker.errors),
            refused_writes: stats.sum(|worker| &worker.refused_writes),
            refusals: refusals(state),
            waits: waits(state),
            error_codes: state.errors.all().into_iter().collect_tree(),
        }
    }
}

fn refusals(state: &State) -> BTreeMap<Cause, u64> {
    let by_reason = state.errors.all().into_iter().filter_map(|(code, count)| match &*code {
        b"MISCONF" => Some((Cause::Disk, count)),
        b"NOREPLICAS" => Some((Cause::Replicas, count)),
        _ => None,
    });
    let by_cache = state.caches.all().into_iter().filter_map(|cache| {
        let count = state.stats.sum(|worker| &worker.cache(cache.db).refused_writes);
        (count > 0).then(|| (Cause::Cache(cache.name.clone()), count))
    });
    by_reason.chain(by_cache).collect_tree()
}

fn waits(state: &State) -> BTreeMap<u32, u64> {
    let totals = Service::ALL.map(|service| state.stats.requests(service));
    let bounds = BOUNDS_US.into_iter().map(|us| us as u32).chain([ENDLESS_US]);
    let counts = bounds.enumerate().map(|(at, us)| (us, totals.iter().map(|total| total.counts[at]).sum()));
    counts.filter(|(_, count)| *count > 0).collect_tree()
}

/// Completes "Writes are refused".
impl fmt::Display for Cause {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Cause::Memory => out.write_str("for lack of memory"),
            Cause::Disk => out.write_str("because of a disk"),
            Cause::Replicas => out.write_str("for lack of replicas"),
            Cause::Cache(name) => write!(out, "in the cache {name}"),
        }
    }
}
