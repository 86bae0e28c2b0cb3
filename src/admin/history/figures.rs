//! Turns the counters that the members have told into one point of the charts.

use crate::admin::session::text;
use crate::cluster::metadata::Member;
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::cluster::activity::{Activity, Cause};
use crate::state::cluster::load::Load;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many error codes a point keeps. Scripts can make up codes, and an hour has 1,800 points.
const MAX_ERROR_CODES: usize = 5;

/// The cluster during one interval. Counts are per second.
#[derive(Default, Serialize)]
pub(in crate::admin) struct Point {
    pub time_ms: i64,
    pub(super) hits: f32,
    pub(super) misses: f32,
    pub(super) upstream_reads: f32,
    pub(super) upstream_hits: f32,
    pub(super) errors: f32,
    /// The most frequent errors by their code, such as `WRONGTYPE`.
    #[serde(serialize_with = "as_object")]
    pub(super) error_codes: Box<[(String, f32)]>,
    /// Those of the errors that refuse a write.
    pub(super) refused: f32,
    /// How long clients have waited for replies; `None` without requests.
    pub(super) median_us: Option<u32>,
    pub(super) p99_us: Option<u32>,
    pub(super) longest_us: Option<u32>,
    pub(super) nodes: Vec<NodePoint>,
}

#[derive(Serialize)]
pub(super) struct NodePoint {
    #[serde(serialize_with = "as_text")]
    address: Arc<str>,
    requests: f32,
    bytes: usize,
}

fn as_text<S: serde::Serializer>(text: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text)
}

fn as_object<S: serde::Serializer>(rates: &[(String, f32)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(rates.iter().map(|(code, rate)| (code, rate)))
}

/// What a node has told.
pub(super) struct Reading {
    load: Load,
    activity: Activity,
}

/// The members by address, which is empty for a lone node. One that has been silent lately has no reading.
pub(super) type Readings = BTreeMap<Arc<str>, Option<Reading>>;

/// What has happened between two readings.
#[derive(Default)]
pub(super) struct Interval {
    pub point: Point,
    pub refusals: Vec<Cause>,
    pub restarted: Vec<Arc<str>>,
    /// Numbers of requests, by the time in us within which they were answered.
    waits: BTreeMap<u32, u64>,
    /// Errors per second, by their code.
    error_codes: BTreeMap<String, f32>,
}

pub(super) fn read(state: &State) -> Readings {
    let (cluster, map, mut all) = (&state.cluster, state.cluster.map(), Readings::new());
    for member in map.members.values() {
        let told = cluster.loads.activity_of(member.id, cluster.now_ns());
        // A dead member may have the address of one that has replaced it.
        let known = all.entry(member.address().into()).or_default();
        *known = told.map(|(load, activity)| Reading { load, activity }).or(known.take());
    }
    // The counts of a gateway are among those of the members.
    if !cluster.is_gateway() {
        let my_address = map.members.get(&cluster.me()).map(Member::address).unwrap_or_default();
        all.insert(my_address.into(), Some(Reading { load: Load::of(state), activity: Activity::of(state) }));
    }
    all
}

/// Replaces the `known` readings by `fresh` ones. That of a silent member stays, so its counts show once it is back.
pub(super) fn advance(known: &mut Readings, fresh: Readings, time_ms: i64) -> Interval {
    let mut step = Interval::default();
    known.retain(|address, _| fresh.contains_key(address));
    step.point.nodes.reserve_exact(fresh.len());
    for (address, now) in fresh {
        let Some(now) = now else { continue };
        // All points share one copy of the address.
        let (address, before) = known.remove_entry(&address).unwrap_or((address, None));
        step.add_node(&address, before.as_ref(), &now);
        known.insert(address, Some(now));
    }
    let [median_us, p99_us, longest_us] = [50, 99, 100].map(|percent| percentile(&step.waits, percent));
    let error_codes = most_frequent(std::mem::take(&mut step.error_codes));
    step.point = Point { time_ms, error_codes, median_us, p99_us, longest_us, ..step.point };
    step
}

impl Interval {
    fn add_node(&mut self, address: &Arc<str>, before: Option<&Reading>, now: &Reading) {
        match before.map(|before| &before.activity) {
            Some(before) if before.run == now.activity.run => self.add_growth(before, &now.activity),
            Some(_) => {
                self.restarted.push(Arc::clone(address));
                self.add_growth(&Activity::default(), &now.activity);
            }
            None => {}
        }
        let exact = || {
            let requests = now.load.requests.checked_sub(before?.load.requests)?;
            Some(requests as f32 / seconds(&before?.activity, &now.activity)?)
        };
        let requests = exact().unwrap_or(now.load.requests_per_s as f32).round();
        self.point.nodes.push(NodePoint {
            address: Arc::clone(address),
            requests,
            bytes: now.load.used_bytes,
        });
    }

    fn add_growth(&mut self, before: &Activity, now: &Activity) {
        let Some(seconds) = seconds(before, now) else { return };
        // CONFIG RESETSTAT lowers counters.
        let rate =
            |counter: fn(&Activity) -> u64| counter(now).saturating_sub(counter(before)) as f32 / seconds;
        self.point.hits += rate(|activity| activity.hits);
        self.point.misses += rate(|activity| activity.misses);
        self.point.upstream_reads += rate(|activity| activity.upstream_reads);
        self.point.upstream_hits += rate(|activity| activity.upstream_hits);
        self.point.errors += rate(|activity| activity.errors);
        self.point.refused += rate(|activity| activity.refused_writes);
        for (code, count) in growth(&before.error_codes, &now.error_codes) {
            *self.error_codes.entry(text(code)).or_default() += count as f32 / seconds;
        }
        let causes: Vec<Cause> =
            growth(&before.refusals, &now.refusals).map(|(cause, _)| cause.clone()).collect();
        // The count of OOM would not do: it lacks refused transactions, and includes replies that were too large.
        if now.refused_writes > before.refused_writes
            && causes.iter().all(|cause| matches!(cause, Cause::Cache(_)))
        {
            self.refusals.push(Cause::Memory);
        }
        self.refusals.extend(causes);
        for (bound_us, count) in growth(&before.waits, &now.waits) {
            *self.waits.entry(*bound_us).or_default() += count;
        }
    }
}

/// The time between two readings by the node's own clock, unless it has told nothing new.
fn seconds(before: &Activity, now: &Activity) -> Option<f32> {
    now.uptime_ms.checked_sub(before.uptime_ms).filter(|ms| *ms > 0).map(|ms| ms as f32 / 1e3)
}

/// The counts that have grown, and by how much.
fn growth<'a, K: Ord>(
    before: &BTreeMap<K, u64>,
    now: &'a BTreeMap<K, u64>,
) -> impl Iterator<Item = (&'a K, u64)> {
    let grown = now.iter().map(|(key, count)| (key, count.saturating_sub(*before.get(key).unwrap_or(&0))));
    grown.filter(|(_, count)| *count > 0)
}

fn most_frequent(error_codes: BTreeMap<String, f32>) -> Box<[(String, f32)]> {
    let mut rates = Vec::from_iter(error_codes);
    // The bits of positive floats have the same order as their values.
    rates.cold_sort_by_key(|(_, rate)| Reverse(rate.to_bits()));
    rates.truncate(MAX_ERROR_CODES);
    rates.into()
}

fn percentile(waits: &BTreeMap<u32, u64>, percent: u64) -> Option<u32> {
    let (wanted, mut seen) = ((waits.values().sum::<u64>() * percent).div_ceil(100), 0);
    waits.iter().find_map(|(bound_us, count)| {
        seen += count;
        (seen >= wanted).then_some(*bound_us)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that has had `count` requests, all errors, of which one in fifty was slow.
    fn told(run: &str, uptime_ms: u64, count: u64) -> Readings {
        let load = Load { used_bytes: 1, max_bytes: 0, clients: 0, requests: count, requests_per_s: 7 };
        let waits = [(10, count - count / 50), (900, count / 50)].into();
        let activity = Activity { run: run.into(), uptime_ms, errors: count, waits, ..Activity::default() };
        [("a:1".into(), Some(Reading { load, activity }))].into()
    }

    #[test]
    fn a_point_keeps_the_most_frequent_error_codes_of_all_nodes() {
        let readings = |seconds: u64| {
            let node = || {
                let mut reading = told("run", 1000 * seconds, 0).remove("a:1")??;
                let counts = (1..=7).map(|rate| (format!("E{rate}").into_bytes(), rate * seconds));
                reading.activity.error_codes.extend(counts);
                Some(reading)
            };
            Readings::from([("a:1".into(), node()), ("b:1".into(), node())])
        };
        let point = serde_json::json!(advance(&mut readings(1), readings(3), 0).point);
        let expected = serde_json::json!({ "E7": 14.0, "E6": 12.0, "E5": 10.0, "E4": 8.0, "E3": 6.0 });
        assert_eq!(point["error_codes"], expected);
    }

    #[test]
    fn rates_hold_through_silence_a_reset_and_a_restart() {
        let mut known = told("first", 1000, 500);
        let point = advance(&mut known, told("first", 3000, 700), 0).point;
        assert_eq!((point.errors, point.nodes[0].requests), (100.0, 100.0));
        assert_eq!((point.median_us, point.p99_us), (Some(10), Some(900)));
        assert_eq!(advance(&mut known, told("first", 3000, 700), 0).point.errors, 0.0);
        assert!(advance(&mut known, [("a:1".into(), None)].into(), 0).point.nodes.is_empty());
        assert_eq!(advance(&mut known, told("first", 13_000, 800), 0).point.errors, 10.0);
        let point = advance(&mut known, told("first", 15_000, 0), 0).point;
        assert_eq!((point.errors, point.p99_us), (0.0, None));
        let step = advance(&mut known, told("second", 1000, 50), 0);
        assert_eq!((step.restarted.len(), step.point.errors), (1, 50.0));
    }
}
