//! `/metrics`: this node's figures in the text format of Prometheus.
//!
//! Most come from INFO, by the tables in `metrics/names.rs`. Those of requests, commands and the cluster are read from the
//! node's state, so they are there even while no worker answers.
//!
//! Invariant: no label holds a key or a client's name. Commands, error codes, databases, caches, members, followers and
//! upstream servers are bounded.

mod names;

use super::info;
use super::session::{Failure, Session, bytes, text};
use crate::cluster::metadata::{Assignment, Metadata, PARTITIONS};
use crate::cluster::node_loss;
use crate::cluster::probation::{self, Cause};
use crate::command::cluster::health::Health;
use crate::engine::table;
use crate::ordered::{CollectTree, VecMap};
use crate::state::cluster::gateways::Profile;
use crate::state::cluster::syncs::{self, Syncs};
use crate::state::keyspace::evict::Scope;
use crate::state::keyspace::partition::SLOTS_PER_PARTITION;
use crate::state::replication::catch_up;
use crate::state::stats::errors::{OUTAGES, REFUSALS};
use crate::state::stats::histogram::Latencies;
use crate::state::stats::requests::{BOUNDS_US, RequestTotals, Service};
use crate::state::stats::{CommandStats, Counter};
use crate::state::{State, unix_ms};
use axum::Extension;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use names::Metric;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, MetricEncoder, NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long a scrape waits for INFO, which a script or a pause may hold up.
const INFO_TIMEOUT: Duration = Duration::from_secs(3);

/// The upper bounds of the buckets of a command's durations, in ns.
const BOUNDS_NS: [u64; 18] = [
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
];

/// GET /metrics
pub(super) async fn scrape(Extension(session): Extension<Session>) -> Result<impl IntoResponse, Failure> {
    session.require(&info::REQUEST)?;
    let (state, mut scrape) = (session.state(), Scrape::default());
    let info = match tokio::time::timeout(INFO_TIMEOUT, session.run(&info::REQUEST)).await {
        Ok(Ok(reply)) => Some(text(bytes(&reply))),
        Ok(Err(failure)) if failure.status != StatusCode::SERVICE_UNAVAILABLE => return Err(failure),
        _ => None,
    };
    scrape.add(names::UP, &[], u8::from(info.is_some()).into());
    scrape.add(names::READY, &[], u8::from(state.readiness().is_ok()).into());
    if let Some(info) = &info {
        scrape.add_info(info, state.keyspace.databases());
    }
    scrape.add_node(state);
    scrape.add_requests(state);
    scrape.add_commands(state);
    if state.cluster.is_on() {
        scrape.add_cluster(state);
    }
    let (mut registry, mut body) = (Registry::default(), String::new());
    registry.register_collector(Box::new(scrape));
    prometheus_text::encode(&mut body, &registry).expect("a string takes all text");
    Ok(([(header::CONTENT_TYPE, prometheus_text::CONTENT_TYPE)], body))
}

/// The samples of each metric.
#[derive(Debug, Default)]
struct Scrape(VecMap<Metric, Vec<Sample>>);

#[derive(Debug)]
struct Sample {
    labels: Vec<(&'static str, String)>,
    /// The value, or the sum of a histogram.
    value: f64,
    histogram: Option<Buckets>,
}

#[derive(Debug)]
struct Buckets {
    /// The upper bound of each in seconds, and its own count.
    bounded: Vec<(f64, u64)>,
    /// With those beyond the last bound.
    total: u64,
}

impl Scrape {
    fn add(&mut self, metric: Metric, labels: &[(&'static str, &str)], value: f64) {
        let labels = labels.iter().map(|(name, value)| (*name, value.to_string())).collect();
        self.0.entry(metric).or_default().push(Sample { labels, value, histogram: None });
    }

    fn add_histogram(&mut self, metric: Metric, label: (&'static str, &str), sum: f64, buckets: Buckets) {
        let labels = vec![(label.0, label.1.to_string())];
        self.0.entry(metric).or_default().push(Sample { labels, value: sum, histogram: Some(buckets) });
    }

    /// Adds the metrics of `table` for which `find` has a field.
    fn add_fields<'a>(
        &mut self,
        table: &[(&str, Metric)],
        labels: &[(&'static str, &str)],
        find: impl Fn(&str) -> Option<&'a str>,
    ) {
        for (field, metric) in table {
            let value = match find(field) {
                Some("ok" | "up" | "online") => 1.0,
                Some("err" | "down" | "failing" | "ejected" | "syncing" | "away") => 0.0,
                other => match other.and_then(|value| value.parse::<f64>().ok()) {
                    Some(value) => value,
                    None => continue,
                },
            };
            let is_in_ms = field.ends_with("_ms") || *field == "avg_ttl";
            self.add(*metric, labels, if is_in_ms { value / 1e3 } else { value });
        }
    }

    /// [`Scrape::add_fields`] for a value such as `keys=2,expires=0`.
    fn add_figures(&mut self, table: &[(&str, Metric)], labels: &[(&'static str, &str)], figures: &str) {
        self.add_fields(table, labels, |name| info::figure(figures, name));
    }

    fn add_info(&mut self, text: &str, databases: usize) {
        let fields: HashMap<&str, &str> = info::fields(text).collect();
        self.add_fields(names::OF_NODE, &[], |name| fields.get(name).copied());
        // Without a certificate INFO has 0, which an alert would take for one that has expired.
        let is_there =
            |name: &str| fields.get(&*name.replace("expires_in_seconds", "serial")) != Some(&"none");
        self.add_fields(names::OF_TLS, &[], |name| fields.get(name).copied().filter(|_| is_there(name)));
        let labels = names::INSTANCE_LABELS.map(|name| (name, fields.get(name).copied().unwrap_or_default()));
        self.add(names::INSTANCE, &labels, 1.0);
        // Followers behind one gateway may share an address, and a series must not come twice.
        let mut followers = BTreeMap::new();
        for (name, figures) in info::fields(text) {
            if let Some(cache) = name.strip_prefix("cache_") {
                self.add_figures(names::OF_CACHE, &[("cache", cache)], figures);
            } else if name.starts_with(info::FOLLOWER) {
                followers.extend(info::figure(figures, "addr").map(|address| (address, figures)));
            } else if info::is_database(name) {
                self.add_figures(names::OF_DATABASE, &[("db", name)], figures);
            } else if name.starts_with("upstream_server")
                && let (Some(server), Some(db)) =
                    (info::figure(figures, "address"), info::figure(figures, "db"))
            {
                self.add_figures(
                    names::OF_UPSTREAM,
                    &[("server", server), ("db", &format!("db{db}"))],
                    figures,
                );
            }
        }
        for (address, figures) in followers {
            self.add_figures(names::OF_FOLLOWER, &[("follower", address)], figures);
        }
        // A series that ends shows its last value for minutes; one that drops to 0 does not.
        let usual = (0..databases.min(16)).map(|db| format!("db{db}"));
        for db in usual.filter(|db| !fields.contains_key(db.as_str())) {
            self.add_figures(names::OF_DATABASE, &[("db", &db)], "keys=0,expires=0");
        }
    }

    fn add_node(&mut self, state: &State) {
        self.add(
            names::START_TIME,
            &[],
            (unix_ms() as f64 / 1e3 - state.started.elapsed().as_secs_f64()).round(),
        );
        self.add(names::SLOWLOG_LENGTH, &[], state.slow_commands.len() as f64);
        if Scope::Shared.limit(state) > 0 {
            let (used, max) = Scope::outside_quotas(state);
            self.add(names::OUTSIDE_QUOTAS_USED, &[], used as f64);
            self.add(names::OUTSIDE_QUOTAS_MAX, &[], max as f64);
        }
    }

    fn add_requests(&mut self, state: &State) {
        for service in Service::ALL {
            let RequestTotals { sum_us, counts } = state.stats.requests(service);
            let bounded = BOUNDS_US.iter().map(|bound| *bound as f64 / 1e6).zip(counts).collect();
            let (label, buckets) =
                (("protocol", service.name()), Buckets { bounded, total: counts.iter().sum() });
            self.add_histogram(names::REQUEST_DURATIONS, label, sum_us as f64 / 1e6, buckets);
        }
        self.add(names::REFUSED_WRITES, &[], state.stats.sum(|worker| &worker.refused_writes) as f64);
        // Prometheus sees no increase in the first sample of a series, so those that alerts read begin at 0.
        let mut errors: BTreeMap<String, u64> =
            REFUSALS.iter().chain(&OUTAGES).map(|code| (code.to_string(), 0)).collect_tree();
        // Codes that differ only in bytes which are not UTF-8 share a label.
        state
            .errors
            .all()
            .into_iter()
            .for_each(|(code, count)| *errors.entry(text(&code)).or_default() += count);
        errors.iter().for_each(|(code, count)| self.add(names::ERRORS, &[("err", code)], *count as f64));
    }

    fn add_commands(&mut self, state: &State) {
        let workers: Vec<_> = state.stats.workers().collect();
        for row in table::all() {
            let all = || workers.iter().map(|worker| &worker.commands[row.id]);
            let sum =
                |of: fn(&CommandStats) -> &Counter| all().map(|stats| of(stats).get()).sum::<u64>() as f64;
            let (calls, rejected, failed) =
                (sum(|stats| &stats.calls), sum(|stats| &stats.rejected), sum(|stats| &stats.failed));
            if calls + rejected + failed == 0.0 {
                continue;
            }
            let (labels, seconds) = ([("cmd", row.command.name)], sum(|stats| &stats.nanos) / 1e9);
            self.add(names::COMMANDS, &labels, calls);
            self.add(names::COMMANDS_DURATION, &labels, seconds);
            self.add(names::COMMANDS_REJECTED, &labels, rejected);
            self.add(names::COMMANDS_FAILED, &labels, failed);
            let mut latencies = Latencies::default();
            all().filter_map(|stats| stats.latency.get()).for_each(|histogram| latencies.add(histogram));
            if latencies.total() > 0 {
                let bounds = BOUNDS_NS.iter().map(|bound| *bound as f64 / 1e9);
                let bounded = bounds.zip(latencies.between(&BOUNDS_NS)).collect();
                let buckets = Buckets { bounded, total: latencies.total() };
                self.add_histogram(names::COMMAND_DURATIONS, labels[0], seconds, buckets);
            }
        }
    }

    fn add_cluster(&mut self, state: &State) {
        let (cluster, health) = (&state.cluster, Health::of(&state.cluster));
        let (map, me, doubted) = (&*health.map, cluster.me(), cluster.doubted());
        let count =
            |counts: &dyn Fn(&Assignment) -> bool| map.partitions.iter().filter(|a| counts(a)).count();
        let (unserved, slots) = (health.unserved(), usize::from(SLOTS_PER_PARTITION));
        let in_doubt = count(&|a| health.server(a).is_some_and(|node| doubted.contains(&node)));
        for (metric, value) in [
            (names::CLUSTER_STATE, usize::from(unserved == 0 && cluster.has_lease())),
            (names::SLOTS_OK, (PARTITIONS - unserved - in_doubt) * slots),
            (names::SLOTS_PFAIL, in_doubt * slots),
            (names::SLOTS_FAIL, unserved * slots),
            (names::KNOWN_NODES, map.members.len()),
            (names::NODES_UP, map.members.keys().filter(|node| health.is_up(**node)).count()),
            (names::VOTERS, health.voters.nodes.len()),
            (names::VOTERS_UP, health.voters.nodes.iter().filter(|node| health.is_up(**node)).count()),
            (names::LEADER, usize::from(health.leader == Some(me))),
            (names::GATEWAYS, cluster.gateway_count()),
            (names::IS_GATEWAY, usize::from(cluster.is_gateway())),
            (names::COPIES, map.copies),
            (names::PARTITIONS_SERVED, count(&|a| health.server(a) == Some(me))),
            (names::PARTITIONS_COPIED, count(&|a| a.replicas().contains(&me))),
            (names::PARTITIONS_AFTER_LOSS, node_loss::partitions_after(map, me)),
            (names::PARTITIONS_MOVING, map.moving()),
            (names::PARTITIONS_DEGRADED, health.degraded()),
            (names::PARTITIONS_UNSERVED, unserved),
            (names::PARTITIONS_BEGUN_EMPTY, cluster.begun_empty() as usize),
            (names::FAILOVERS, cluster.failovers() as usize),
        ] {
            self.add(metric, &[], value as f64);
        }
        self.add_probations(map);
        self.add_gateways(&cluster.gateways.profiles(cluster.now_ns()));
        self.add_syncs(&cluster.syncs.lock());
        self.add(names::OVERLOAD_WAITS, &[], cluster.busy.delayed.load(Relaxed) as f64);
        self.add(names::ABANDONED, &[], cluster.busy.abandoned.load(Relaxed) as f64);
        // A node that has come back without its disk has the address of its former identity.
        let mut lags: BTreeMap<String, u64> = BTreeMap::new();
        for (member, lag) in
            cluster.lags().iter().filter_map(|(node, lag)| Some((map.members.get(node)?, lag)))
        {
            *lags.entry(member.address()).or_default() += lag;
        }
        lags.iter().for_each(|(replica, lag)| {
            self.add(names::REPLICATION_LAG, &[("replica", replica)], *lag as f64)
        });
    }

    fn add_gateways(&mut self, all: &[Profile]) {
        // Gateways may share an address, and a series must not come twice.
        for alike in all.chunk_by(|one, next| one.address == next.address) {
            let clients: usize = alike.iter().map(|gateway| gateway.clients).sum();
            self.add(names::GATEWAY_CLIENTS, &[("gateway", &alike[0].address)], clients as f64);
        }
    }

    fn add_syncs(&mut self, figures: &Syncs) {
        for (metric, value) in [
            (names::CATCH_UPS, figures.catch_ups),
            (names::SYNC_BYTES, figures.bytes),
            (names::REPLICAS_CUT_OFF, figures.replicas_cut_off),
            (names::COMPARISONS, figures.comparisons),
            (names::HISTORY_BYTES, figures.history_bytes as u64),
            (names::KEPT_COPIES, figures.kept_copies as u64),
            (names::SYNC_COPIES_LEFT, figures.all_left().copies() as u64),
            (names::SYNC_KEYS_LEFT, figures.all_left().keys as u64),
        ] {
            self.add(metric, &[], value as f64);
        }
        for (cause, count) in catch_up::Cause::ALL.into_iter().zip(figures.full_syncs) {
            self.add(names::FULL_SYNCS, &[("cause", syncs::label(cause))], count as f64);
        }
    }

    fn add_probations(&mut self, map: &Metadata) {
        let (current, mut causes) = (probation::current(map), VecMap::new());
        // Members may share an address, and a series must not come twice.
        for member in map.members.values() {
            let cause: &mut Option<Cause> = causes.entry(member.address()).or_default();
            *cause = cause.or(current.get(&member.id).and_then(|record| record.cause));
        }
        for (address, cause) in &causes {
            let labels = [("member", address.as_str())];
            self.add(names::ON_PROBATION, &labels, u8::from(cause.is_some()).into());
            self.add(names::SLOW, &labels, u8::from(*cause == Some(Cause::Slow)).into());
        }
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (&(name, help), samples) in &self.0 {
            let (name, kind) = match name.strip_suffix("_total") {
                Some(name) => (name, MetricType::Counter),
                None if samples[0].histogram.is_some() => (name, MetricType::Histogram),
                None => (name, MetricType::Gauge),
            };
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for Sample { labels, value, histogram } in samples {
                let mut sample = family.encode_family(labels)?;
                match histogram {
                    Some(Buckets { bounded, total }) => {
                        sample.encode_histogram::<NoLabelSet>(*value, *total, bounded, None)?;
                    }
                    // Whole numbers are written without a fraction.
                    None if *value == *value as u64 as f64 => encode(&mut sample, kind, &(*value as u64))?,
                    None => encode(&mut sample, kind, value)?,
                }
            }
        }
        Ok(())
    }
}

fn encode(
    sample: &mut MetricEncoder,
    kind: MetricType,
    value: &(impl EncodeCounterValue + EncodeGaugeValue),
) -> fmt::Result {
    match kind {
        MetricType::Counter => sample.encode_counter::<NoLabelSet, _, u64>(value, None),
        _ => sample.encode_gauge(value),
    }
}
