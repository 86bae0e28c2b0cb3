//! Simulates a whole cluster in one thread from a single seed: real connections, routing, commands, metadata, leases
//! and replication on a virtual clock and network, while nodes pause, crash, join and leave and the network
//! is partitioned. A third of the runs have gateways too. Each test has its own clients; one has an operator instead of faults.
//!
//! `SHOAL_SIM_SEEDS=n` runs n seeds, `SHOAL_SIM_SEED=s` only seed s, `SHOAL_SIM_TRACE=n` prints the last n
//! events before a failure, and `SHOAL_SIM_EVENTS=n` fails at the nth event, which shows what a slow seed is doing.
//! The properties that must hold are in `checks.rs`, and at the head of each kind of client's file.

#![cfg(target_os = "linux")]

mod aborts;
mod ambushes;
mod bulk;
mod catching_up;
mod checks;
mod clients;
mod clocks;
mod consensus;
mod disks;
mod expiry;
mod faults;
mod flapping;
mod flushes;
mod full;
mod gateways;
mod hints;
mod history;
mod hot;
mod kernel;
mod late;
mod leaving;
mod links;
mod lists;
mod local_reads;
mod messages;
mod network;
mod node;
mod operator;
mod orphans;
mod pipelines;
mod planted;
mod process;
mod refusals;
mod sessions;
mod snapshots;
mod sockets;
mod stories;
mod streams;
mod subscribing;
mod taps;
mod tracking;
mod transfers;
mod ways;
mod world;

/// The checker of strict serializability, which also judges real processes.
#[path = "../it/histories"]
mod histories {
    #[allow(dead_code, reason = "some outcomes occur only with real processes")]
    pub mod checker;
}

use ambushes::{Ambush, Plan};
use sessions::Workload;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use ways::Way;
use world::{Setting, Trace, World};

/// Maximum time in ms for a cluster to settle after the last fault.
const SETTLES_MS: u64 = 120_000;
/// How much longer it may take while a member is dead, as its copies and hints are given up only by the operator, who comes after ten minutes.
const GIVES_UP_MS: u64 = 600_000;
/// For so much of that time, clients keep their usual pace.
const BRISK_MS: u64 = 30_000;

/// The results of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Report {
    digest: u64,
    lines: u64,
    answered: u64,
    unanswered: u64,
    transactions: u64,
    sessions: sessions::Counts,
    catch_ups: catching_up::Counts,
    gateways: gateways::Counts,
    ways: BTreeSet<Way>,
    excused: u64,
    settled_ms: u64,
}

/// Runs one seed; panics if a property does not hold.
fn run(setting: Setting) -> Report {
    let trace = Rc::new(RefCell::new(Trace::default()));
    let seed = setting.seed;
    let told = setting.clone();
    let outcome = catch_unwind(AssertUnwindSafe(|| play(setting, Rc::clone(&trace))));
    match outcome {
        Ok(report) => report,
        Err(failure) => {
            eprintln!("{}", trace.borrow().tail());
            eprintln!(
                "{told:?}\nrun it again by SHOAL_SIM_HASH={} SHOAL_SIM_SEED={seed} cargo test --test sim",
                hash_seed()
            );
            std::panic::resume_unwind(failure)
        }
    }
}

/// The seed of the key hash, which is shared by all runs of a process: it determines the order of keys in
/// tables.
fn hash_seed() -> u64 {
    number("SHOAL_SIM_HASH").unwrap_or(1)
}

/// A world whose nodes have just started.
fn start(setting: Setting, trace: Rc<RefCell<Trace>>) -> World {
    shoal::internals::store::hasher::seed([hash_seed(); 4]);
    let mut w = World::new(setting, trace);
    node::found(&mut w);
    for _ in 1..w.setting.nodes {
        node::join(&mut w);
    }
    w
}

/// A settled world without any fault or delay.
fn start_calm(setting: Setting) -> World {
    let mut w = start(setting, Rc::default());
    w.trouble = false;
    w.net.is_steady = true;
    settle(&mut w, SETTLES_MS);
    w
}

/// [`start_calm`] with the gateways of the `setting`.
fn start_calm_with_gateways(setting: Setting) -> World {
    let mut w = start_calm(setting);
    gateways::begin(&mut w);
    settle(&mut w, SETTLES_MS);
    w
}

fn play(setting: Setting, trace: Rc<RefCell<Trace>>) -> Report {
    let (trouble_ms, has_random_faults) = (setting.trouble_ms, setting.ambushes == Plan::Random);
    let mut w = start(setting, Rc::clone(&trace));
    gateways::begin(&mut w);
    clients::begin(&mut w);
    // Some runs start with a settled cluster, others while it is still forming.
    if w.setting.tells_only_stories || !has_random_faults || w.chance(70) {
        let waited = settle(&mut w, SETTLES_MS);
        w.note(|| format!("settled after {waited} ms"));
    }
    if has_random_faults {
        faults::begin(&mut w);
    }
    transfers::begin(&mut w);
    catching_up::begin(&mut w);
    sessions::begin(&mut w);
    if let Plan::Once(ambush) = w.setting.ambushes {
        // The first burst makes the keys hot.
        w.ambushes.rest_until = w.now + hot::PERIOD;
        w.run_while(|w| (!w.ambushes.has_struck).then(|| format!("{ambush:?} still waits")));
    }
    w.run_ms(trouble_ms);
    if has_random_faults && !w.setting.tells_only_stories && w.chance(5) {
        faults::split(&mut w);
        w.run_ms(faults::SPLIT_MS);
    }
    faults::end(&mut w);
    let settled_ms = settle(&mut w, SETTLES_MS);
    w.clients.is_over = true;
    let mut waits = 0;
    while !clients::is_idle(&w) {
        w.run_ms(100);
        waits += 1;
        assert!(waits < 200, "calls are not answered");
    }
    transfers::end(&mut w);
    sessions::end(&mut w);
    // Every key must be writable, and every node must accept requests for every key.
    let unanswered = w.clients.unanswered;
    let living: Vec<usize> = (0..w.nodes.len()).filter(|at| w.nodes[*at].alive).collect();
    for key in 0..w.clients.keys.len() {
        let (at, call) =
            (living[w.rng.usize(..living.len())], history::Call::write(w.clients.keys[key].kind));
        clients::ask(&mut w, usize::MAX, at, key, call);
    }
    w.run_ms(1000);
    for at in living {
        for key in 0..w.clients.keys.len() {
            let call = history::Call::read(w.clients.keys[key].kind);
            clients::ask(&mut w, usize::MAX, at, key, call);
        }
    }
    w.run_ms(1000);
    assert!(
        clients::is_idle(&w) && w.clients.unanswered == unanswered,
        "not all is served: {:?}",
        clients::open(&w)
    );
    // A node may have started again meanwhile, and entries may be on their way.
    settle(&mut w, SETTLES_MS);
    checks::await_entries(&mut w);
    checks::copies_are_alike(&w);
    checks::histories(&w);
    transfers::check(&w);
    let trace = trace.borrow();
    Report {
        digest: trace.digest,
        lines: trace.lines,
        answered: w.clients.answered,
        unanswered: w.clients.unanswered,
        transactions: w.transfers.answered(),
        sessions: w.sessions.counts,
        catch_ups: w.catch_ups.counts,
        gateways: w.gateway_counts,
        ways: w.ways.clone(),
        excused: w.checks.excused.iter().filter(|excused| **excused).count() as u64,
        settled_ms,
    }
}

/// Advances the time until the cluster has settled; returns how long that took in ms.
fn settle(w: &mut World, within_ms: u64) -> u64 {
    let (mut waited, mut calm, mut excused) = (0, 0, 0);
    loop {
        match checks::is_unsettled(w) {
            None => calm += 1,
            Some(why) => {
                calm = 0;
                let map = w.group.last();
                let mut dead = w.nodes.iter().filter(|node| !node.alive);
                // A caller with a shorter deadline tests that very deadline.
                if within_ms >= SETTLES_MS && dead.any(|node| map.members.contains_key(&node.id)) {
                    excused = GIVES_UP_MS.min(excused + 100);
                }
                assert!(waited < within_ms + excused, "it does not settle: {why}");
            }
        }
        // At their usual pace, clients would take minutes of processor time until the operator comes.
        // A request for an unserved partition keeps trying for ten seconds, so the pauses have to be longer than that.
        w.slowness = if (BRISK_MS..GIVES_UP_MS).contains(&excused) && calm == 0 { 1000 } else { 1 };
        if calm == 5 {
            return waited;
        }
        if waited % 5000 == 0 {
            faults::settle(w);
            if excused == GIVES_UP_MS {
                faults::forget_a_dead_member(w);
            }
        }
        w.run_ms(100);
        waited += 100;
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn promises_hold_under_all_faults() {
    run_seeds(Setting::of, 200);
}

#[test]
fn transactions_hold_under_all_faults() {
    run_seeds(Setting::with_accounts, 14);
}

#[test]
fn pipelines_watches_and_pops_are_strictly_serializable_under_all_faults() {
    run_seeds(
        |seed| Setting { has_disks: seed.is_multiple_of(4), ..Setting::with_workload(seed, Workload::Lists) },
        10,
    );
}

#[test]
fn commands_on_several_keys_are_atomic_under_all_faults() {
    run_seeds(|seed| Setting::with_workload(seed, Workload::Bulk), 20);
}

#[test]
fn requests_keep_their_order_and_their_user_under_all_faults() {
    run_seeds(|seed| Setting::with_workload(seed, Workload::Pipelines), 20);
}

#[test]
fn messages_invalidations_and_ttls_hold_under_all_faults() {
    run_seeds(|seed| Setting::with_workload(seed, Workload::Messages), 20);
}

/// Under faults, these clients accept errors and closed connections.
#[test]
fn without_faults_no_request_fails() {
    for seed in seeds(8) {
        for workload in [Workload::Pipelines, Workload::Messages, Workload::Bulk] {
            let mut w = start_calm_with_gateways(Setting::with_workload(seed, workload));
            sessions::begin(&mut w);
            w.run_ms(3000);
            w.clients.is_over = true;
            sessions::end(&mut w);
            let counts = w.sessions.counts;
            assert!(
                counts.covers(workload) && counts.unanswered + counts.closed_subscribers == 0,
                "seed {seed}: {counts:?}"
            );
        }
    }
}

#[test]
fn hot_keys_are_strictly_serializable_under_all_faults() {
    run_seeds(Setting::with_hot_keys, 10);
}

/// Further seeds go through the other moments and harms.
#[test]
fn each_party_may_die_at_each_step() {
    run_seeds(
        |seed| Setting::with_ambushes(seed, Plan::Once(Ambush::nth(seed.wrapping_sub(1)))),
        ambushes::DEATHS,
    );
}

#[test]
fn flushes_hold_under_all_faults() {
    run_seeds(
        |seed| Setting {
            has_disks: seed.is_multiple_of(4),
            ..Setting::with_workload(seed, Workload::Flushes)
        },
        10,
    );
}

#[test]
fn nothing_is_lost_with_disks_when_all_nodes_lose_power() {
    run_seeds(|seed| Setting { has_disks: true, ..Setting::of(seed) }, 30);
}

#[test]
fn transactions_are_whole_with_disks_when_all_nodes_lose_power() {
    run_seeds(|seed| Setting { has_disks: true, is_long: false, ..Setting::with_accounts(seed) }, 4);
}

/// `count` seeds, or those that the environment names.
fn seeds(count: u64) -> std::ops::Range<u64> {
    if let Some(seed) = number("SHOAL_SIM_SEED") {
        return seed..seed + 1;
    }
    let first = number("SHOAL_SIM_FIRST").unwrap_or(1);
    first..first + number("SHOAL_SIM_SEEDS").unwrap_or(count)
}

/// Whether the [`seeds`] include the usual `count`. Other seeds need not reach every case.
fn has_default_seeds(count: u64) -> bool {
    let seeds = seeds(count);
    seeds.start <= 1 && seeds.end > count
}

/// Runs the [`seeds`] on two threads, and returns the sum of their results.
fn run_seeds(setting: fn(u64) -> Setting, count: u64) -> Report {
    let (seeds, has_default_seeds) = (seeds(count), has_default_seeds(count));
    let (first, count) = (seeds.start, seeds.end - seeds.start);
    let next = AtomicU64::new(first);
    let total = std::sync::Mutex::new(Report::default());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }
                    let report = run(setting(seed));
                    let mut total = total.lock().expect("no other thread failed");
                    total.answered += report.answered;
                    total.unanswered += report.unanswered;
                    total.transactions += report.transactions;
                    total.sessions.add(report.sessions);
                    total.catch_ups.add(report.catch_ups);
                    total.gateways.add(report.gateways);
                    total.ways.extend(report.ways);
                    total.excused += report.excused;
                    total.settled_ms = total.settled_ms.max(report.settled_ms);
                }
            });
        }
    });
    let total = total.into_inner().expect("no thread failed");
    println!("{count} seeds from {first}: {total:?}");
    if has_default_seeds {
        let (counts, Setting { ambushes, workload, .. }) = (total.gateways, setting(first));
        let is_covered = counts.replies > 0
            && (ambushes != Plan::Random || counts.sponsor_changes > 0)
            && (workload != Some(Workload::Messages) || (counts.pushes > 0 && counts.removals > 0));
        assert!(is_covered, "too little was tested at gateways: {counts:?}");
    }
    if let Some(workload) = setting(first).workload.filter(|_| has_default_seeds) {
        assert!(total.sessions.covers(workload), "too little was tested: {:?}", total.sessions);
        let missing = Vec::from_iter(Way::due_in(workload).iter().filter(|way| !total.ways.contains(way)));
        assert!(missing.is_empty(), "too little was tested: no request was {missing:?}");
    }
    total
}

#[test]
fn one_seed_gives_one_run() {
    let with_workloads =
        [Workload::Lists, Workload::Bulk, Workload::Flushes, Workload::Pipelines, Workload::Messages]
            .map(|workload| Setting::with_workload(1, workload));
    for setting in (1..=3)
        .map(Setting::of)
        .chain([Setting::with_accounts(2), Setting::with_hot_keys(1)])
        .chain(with_workloads)
    {
        let seed = setting.seed;
        assert_eq!(run(setting.clone()), run(setting), "seed {seed}");
    }
}
