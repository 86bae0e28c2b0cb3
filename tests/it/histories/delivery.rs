//! Records what passes between the connections of three nodes under faults: messages, invalidations and jobs.
//! `delivery/checker.rs` judges it by what one Redis does.
//!
//! `SHOAL_HISTORY_SEED` sets the choices of clients and faults, but not their timing.

mod caches;
mod checker;
mod jobs;
mod publishers;
mod stage;
mod subscribers;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use shoal_testkit::{Server, TempDir};

use super::nodes::{self, Fault, Node, await_whole};
use super::serializable::Stop;
use super::setting;
use crate::harness::slow_way::Speed;
use crate::messages::shapes::load_function;
use checker::{Anomaly, History, Incident, Kind, Outcome};
use stage::{NODES, Stage};

const EVENTS: [&str; 2] = ["--notify-keyspace-events", "E$"];
/// Maximum time for a message or an invalidation to arrive in a cluster that is whole.
const ARRIVES: Duration = Duration::from_secs(10);

#[test]
fn all_is_delivered_through_a_stop_and_a_kill() {
    run(vec![Fault::Stop, Fault::Kill], 0, None);
}

#[test]
fn all_is_delivered_under_faults() {
    run_long(None);
}

#[test]
fn all_is_delivered_between_distant_nodes_under_faults() {
    run_long(Some(Speed::new(Duration::from_millis(2))));
}

/// The clients and the checker ask for nothing that Redis does not do.
#[test]
fn one_redis_passes() {
    let Ok(redis) = Server::redis(&EVENTS) else { return shoal_testkit::missing("redis-server") };
    let stage = Stage::new([redis.resp_addr(); NODES]);
    let found = play(&stage, Rng::with_seed(setting("SHOAL_HISTORY_SEED", 1)), Vec::new);
    judge("Redis", &stage, &found, &[]);
}

fn run_long(speed: Option<Speed>) {
    run(
        vec![Fault::Stop, Fault::Kill, Fault::Pause, Fault::Hang],
        setting("SHOAL_HISTORY_SECONDS", 10),
        speed,
    );
}

/// Causes the faults that are `due`, and then random ones until so many `seconds` are over.
fn run(mut due: Vec<Fault>, seconds: u64, speed: Option<Speed>) {
    // Two such clusters would keep each other from renewing their leases on a small machine.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    let seed = setting("SHOAL_HISTORY_SEED", 1);
    let mut rng = Rng::with_seed(seed * 2 + u64::from(speed.is_some()));
    rng.shuffle(&mut due);
    let base = TempDir::new().expect("a directory");
    let directives = [EVENTS, ["--region-auto", "no"]].concat();
    let mut nodes = nodes::start(&base, setting("SHOAL_HISTORY_LEASE_MS", 1500), speed.as_ref(), &directives);
    let stage = Stage::new(std::array::from_fn(|node| nodes[node].place.addr));
    let mut faults = Vec::new();
    let found = play(&stage, rng.fork(), || {
        let mut stale = Vec::new();
        while !due.is_empty() || stage.now_us() < seconds * 1_000_000 {
            thread::sleep(Duration::from_millis(rng.u64(300..1000)));
            let fault = due
                .pop()
                .unwrap_or_else(|| if rng.u8(..8) == 0 { Fault::Hang } else { Fault::any(&mut rng) });
            let node = rng.usize(..NODES);
            *stage.victim() = Some(node);
            let began_us = stage.now_us();
            faults.push(format!("{} at {began_us}", fault.cause_at(node, &mut rng, &mut nodes)));
            let struck_us = nodes[node].signalled.take().map_or(began_us, |time| stage.us_at(time));
            let ended_us = stage.now_us();
            *stage.victim() = None;
            stage.history().incidents.push(Incident { fault, node, began_us, struck_us, ended_us });
            await_whole(&nodes, &faults);
            // The next fault may empty the caches, and so hide what this one has left in them.
            stale.extend(stale_values(&stage));
        }
        stale
    });
    judge(&format!("seed {seed}, {faults:?}"), &stage, &found, &nodes);
}

/// Runs all clients during `faults`. Returns the anomalies that `faults` has found, and those of the whole history.
fn play(stage: &Stage, mut rng: Rng, faults: impl FnOnce() -> Vec<Anomaly>) -> Vec<Anomaly> {
    load_function(&mut stage.observer());
    jobs::prepare(stage);
    let mut found = thread::scope(|listeners| {
        let _stop = Stop(&stage.stop_listening);
        subscribers::start(listeners, stage, &mut rng);
        caches::start(listeners, stage, &mut rng);
        let mut found = thread::scope(|writers| {
            let _stop = Stop(&stage.stop_writing);
            publishers::start(writers, stage, &mut rng);
            jobs::start_producers(writers, stage, &mut rng);
            // Consumers stop first, while there are still jobs to end their waits.
            thread::scope(|consumers| {
                let _stop = Stop(&stage.stop_consuming);
                jobs::start_consumers(consumers, stage, &mut rng);
                let found = faults();
                await_progress(stage);
                found
            })
        });
        publishers::read_effects(stage);
        jobs::read_remains(stage);
        found.extend(stale_values(stage));
        wait_until(|| checker::messages::check(&stage.history()).iter().all(|it| it.kind != Kind::Missed));
        found
    });
    found.extend(checker::check(&stage.history()));
    found
}

/// Waits until each kind of client has done more work, so that no run passes by doing nothing.
fn await_progress(stage: &Stage) {
    let before = work_done(&stage.history());
    crate::harness::eventually_within(nodes::PATIENCE, "all kinds of clients go on", || {
        work_done(&stage.history()).iter().zip(before).all(|((_, now), (_, before))| *now > before + 50)
    });
}

fn work_done(history: &History) -> [(&'static str, usize); 5] {
    [
        ("messages", history.messages.values().filter(|it| it.outcome == Outcome::Done).count()),
        ("receipts", history.subscriptions.iter().map(|it| it.received.len()).sum()),
        ("reads on receipt", history.reads_on_receipt.len()),
        ("steps of caches", history.caches.iter().map(|it| it.steps.len()).sum()),
        ("jobs", history.deliveries.len()),
    ]
}

/// The cached values that are outdated now, and for which no invalidation comes.
fn stale_values(stage: &Stage) -> Vec<Anomaly> {
    let counters = caches::read_counters(stage);
    let stale = || checker::caches::stale(&stage.history(), &counters);
    wait_until(|| stale().is_empty());
    stale()
}

/// Gives up in silence after [`ARRIVES`], as the checker then tells what is missing.
fn wait_until(holds: impl Fn() -> bool) {
    let until = Instant::now() + ARRIVES;
    while !holds() && Instant::now() < until {
        thread::sleep(Duration::from_millis(200));
    }
}

/// Fails if anomalies were `found`. The whole history is then kept in a file.
fn judge(title: &str, stage: &Stage, found: &[Anomaly], nodes: &[Node]) {
    let history = stage.history();
    let closed = history.breaks.iter().filter(|it| it.is_listener && !it.follows_own_fault(&history)).count();
    println!(
        "{title}: {:?}; {closed} listeners were closed or refused at nodes without a fault",
        work_done(&history)
    );
    if found.is_empty() {
        return;
    }
    let mut kinds = BTreeMap::<Kind, Vec<&str>>::new();
    for anomaly in found {
        kinds.entry(anomaly.kind).or_default().push(&anomaly.details);
    }
    let name = format!("delivery-{}-{}.txt", std::process::id(), stage.addrs[0].port());
    let path = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let records = format!("{history:?}").replace("}, ", "},\n");
    let logs: String = nodes.iter().map(Node::all_logged).collect();
    std::fs::write(&path, format!("{title}\n{kinds:#?}\n{records}{logs}")).expect("a file");
    let firsts: Vec<_> =
        kinds.iter().map(|(kind, all)| format!("{} {kind:?}, such as {}", all.len(), all[0])).collect();
    panic!("{title}: anomalies, all in {}:\n{}", path.display(), firsts.join("\n"));
}
