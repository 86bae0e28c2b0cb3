//! Records what passes between the connections of three nodes under faults: messages, invalidations and jobs.
//! `delivery/checker.rs` judges it by what one Redis does.

mod caches;
mod checker;
mod jobs;
mod publishers;
mod subscribers;

use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::Server;

use super::campaign::{self, Faults};
use super::driver::{self, Role, Workload};
use super::nodes::{Fault, Links, Setup, bridge};
use crate::applications::messages::shapes::load_function;
use crate::harness::cluster::Cluster;
use checker::{History, Kind, Outcome};

const EVENTS: [&str; 2] = ["--notify-keyspace-events", "E$"];
/// Maximum time for a message or an invalidation to arrive in a cluster that is whole.
const ARRIVES: Duration = Duration::from_secs(10);

type Run = driver::Run<Deliveries>;
type Stage = driver::Stage<Deliveries>;

#[derive(Clone)]
struct Deliveries;

impl Workload for Deliveries {
    type History = History;

    const ENOUGH: usize = 50;

    fn start(run: &Run) {
        load_function(&mut run.stage.observer());
        subscribers::start(run);
        caches::start(run);
        publishers::start(run);
        jobs::start(run);
    }

    fn progress(history: &History) -> Vec<(Option<usize>, usize)> {
        vec![
            (None, history.messages.values().filter(|it| it.outcome == Outcome::Done).count()),
            (None, history.subscriptions.iter().map(|it| it.received.len()).sum()),
            (None, history.reads_on_receipt.len()),
            (None, history.caches.iter().map(|it| it.steps.len()).sum()),
            (None, history.deliveries.len()),
        ]
    }

    /// The next fault may empty the caches, and so hide what the last one has left in them.
    fn before_fault(stage: &Stage, _: &Cluster) {
        report_stale_values(stage);
    }

    fn check(run: &Run, _: &Cluster) {
        let stage = &run.stage;
        stage.history().incidents = stage.timeline.incidents.lock().clone();
        publishers::read_effects(stage);
        jobs::read_remains(stage);
        report_stale_values(stage);
        wait_until(|| checker::messages::check(&stage.history()).iter().all(|it| it.kind != Kind::Missed));
        run.stop(Role::Listener);
        for anomaly in checker::check(&stage.history()) {
            stage.report(anomaly.kind, anomaly.details);
        }
    }
}

/// Reports the cached values that are outdated now, and for which no invalidation comes.
fn report_stale_values(stage: &Stage) {
    let counters = caches::read_counters(stage);
    let stale = || checker::caches::stale(&stage.history(), &counters);
    wait_until(|| stale().is_empty());
    for anomaly in stale() {
        stage.report(anomaly.kind, anomaly.details);
    }
}

/// Gives up in silence after [`ARRIVES`], as the checker then tells what is missing.
fn wait_until(holds: impl Fn() -> bool) {
    let until = Instant::now() + ARRIVES;
    while !holds() && Instant::now() < until {
        thread::sleep(Duration::from_millis(200));
    }
}

fn run(due: &[Fault], seconds: u64, links: Links) {
    run_in(due, seconds, Setup { links, ..Setup::DEFAULT });
}

fn run_in(due: &[Fault], seconds: u64, setup: Setup) {
    let directives = &[EVENTS, ["--region-auto", "no"]].concat();
    let variant = matches!(setup.links, Links::Distant).into();
    let faults = Faults::Drawn { due, more: &[Fault::COMMON, due].concat(), seconds };
    campaign::run(Deliveries, Setup { directives, variant, ..setup }, faults);
}

#[test]
fn all_is_delivered_through_a_stop_and_a_kill() {
    run(&[Fault::Stop, Fault::Kill], 0, Links::Direct);
}

/// The clients and the checker ask for nothing that Redis does not do.
#[test]
fn one_redis_passes() {
    let Ok(redis) = Server::redis(&EVENTS) else { return shoal_testkit::missing("redis-server") };
    let redis = Cluster { nodes: vec![redis] };
    let run = Run::start(Deliveries, &redis);
    run.await_progress(&redis);
    run.judge(&redis);
}

mod long {
    use super::*;

    const DUE: &[Fault] = &[Fault::Stop, Fault::Kill, Fault::Pause, Fault::Hang];

    #[test]
    fn all_is_delivered_under_faults() {
        run(DUE, campaign::seconds(), Links::Direct);
    }

    #[test]
    fn all_is_delivered_under_cuts_and_throttling() {
        let Some(network) = bridge() else { return };
        run(Fault::OF_SURROUNDINGS, campaign::seconds(), Links::Bridged(&network));
    }

    #[test]
    fn all_is_delivered_through_gateways_under_faults() {
        run_in(DUE, campaign::seconds(), Setup::GATEWAYS);
    }

    #[test]
    fn all_is_delivered_between_distant_nodes_under_faults() {
        run(DUE, campaign::seconds(), Links::Distant);
    }
}
