//! Caches that are full to the brim, under each policy, while one node at a time is away. No key may be evicted, and all
//! copies must be there again once that node is back.

use crate::sockets::Said;
use crate::world::{MS, Setting, Trace, World};
use crate::{SETTLES_MS, checks, consensus, leaving, network, node, settle, sockets};
use shoal::config::Config;
use shoal::internals::persistence::simulated;
use shoal::internals::state::keyspace::partition::partition_of;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;

const POLICIES: [&str; 12] = [
    "noeviction",
    "allkeys-lru",
    "volatile-lru",
    "allkeys-lfu",
    "volatile-lfu",
    "allkeys-random",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lrm",
    "volatile-lrm",
    "allkeys-adaptive",
    "volatile-adaptive",
];
/// Three and four nodes get equal shares of these.
const PARTITIONS: usize = 36;
const KEYS_PER_PARTITION: usize = 4;
const ABSENCES: usize = 4;
const EVICT_DELAY_MS: u64 = 20_000;

/// The limit of each node's memory.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// 0 for none.
    bytes: usize,
    policy: &'static str,
    /// Whether it is the quota of a cache, and not `maxmemory`.
    is_quota: bool,
}

impl Memory {
    /// Puts it into the configuration of a node.
    pub fn limit(self, config: &mut Config) {
        let Memory { bytes, policy, is_quota } = self;
        let limit = if is_quota {
            ("cache", format!("pages db=0 maxmemory={bytes}"))
        } else {
            ("maxmemory", bytes.to_string())
        };
        let delay = ("cluster-evict-delay", (EVICT_DELAY_MS / 1000).to_string());
        // With a time limit, the real clock would decide what is evicted.
        let tenacity = ("maxmemory-eviction-tenacity", "100".into());
        for (name, value) in [limit, ("maxmemory-policy", policy.into()), delay, tenacity] {
            config.set(name, &value).expect("a directive");
        }
    }
}

/// Has a process evict as its housekeeping would.
pub fn evict_regularly(w: &mut World, at: usize) {
    evict_every(w, at, 100 * MS);
}

/// What the process asks of other nodes happens at once, if they can be reached.
fn evict_every(w: &mut World, at: usize, interval_ns: u64) {
    w.on_node(at, interval_ns, move |w| {
        let states: Vec<_> = w.nodes.iter().map(|node| Arc::clone(&node.state)).collect();
        let runs = |to: &usize| network::reaches(w, at, *to) && w.nodes[*to].paused_until <= w.now;
        simulated::evict(&states[at], |node| {
            Some(consensus::place(node)).filter(runs).map(|to| &*states[to])
        });
        evict_every(w, at, interval_ns);
    });
}

/// A settled cluster whose partitions have the same size.
fn filled(seed: u64, nodes: usize, memory: Memory, trace: Rc<RefCell<Trace>>) -> World {
    let setting =
        Setting { nodes, copies: 2, partitions: PARTITIONS, memory: Some(memory), ..Setting::of(seed) };
    let mut w = crate::start(setting, trace);
    settle(&mut w, SETTLES_MS);
    for partition in 0..PARTITIONS {
        let names = (100_000..).map(|nth| format!("page:{nth}"));
        for name in names
            .filter(|name| usize::from(partition_of(name.as_bytes())) == partition)
            .take(KEYS_PER_PARTITION)
        {
            let request = ["SET", &name, &"x".repeat(200), "EX", "100000"].into_iter().collect();
            let check = |_: &mut World, said| assert_eq!(said, Said::Reply(b"+OK\r\n".into()));
            w.on_node(0, 0, move |w| sockets::execute(w, 0, 0, request, check));
        }
    }
    w.run_ms(500);
    w
}

/// The memory that the fullest node of such a cluster uses.
fn needed_bytes(seed: u64, nodes: usize, policy: &'static str) -> usize {
    let unlimited = filled(seed, nodes, Memory { bytes: 0, policy, is_quota: false }, Rc::default());
    unlimited.nodes.iter().map(|node| simulated::memory(&node.state)).max().expect("there are nodes")
}

pub fn keys(w: &World) -> usize {
    let of = |(number, primary)| checks::contents(w, consensus::place(primary), number).1.len();
    w.group.last().numbered().map(|(number, a)| (number, a.in_sync[0])).map(of).sum()
}

/// Takes a node away for some seconds, in one of the ways that there are.
fn take_away(w: &mut World, at: usize) {
    let away = if w.chance(20) { w.between_ms(20, 400) } else { w.between_ms(1500, 6000) };
    match w.rng.u32(..4) {
        0 => w.nodes[at].paused_until = w.now + away,
        1 => {
            for other in (0..w.nodes.len()).filter(|other| *other != at) {
                network::cut(w, at, other, away);
                network::cut(w, other, at, away);
            }
        }
        2 => node::stop(w, at),
        _ => {
            w.nodes[at].is_leaving = true;
            w.on_node(at, 0, move |w| leaving::leave(w, at));
            w.run_while(|w| w.nodes[at].alive.then(|| "it does not stop".into()));
        }
    }
    w.run_ms(away / MS);
    node::restart(w, at);
}

fn play(seed: u64, trace: Rc<RefCell<Trace>>) {
    let (policy, round) = (POLICIES[seed as usize % POLICIES.len()], seed / POLICIES.len() as u64);
    let (nodes, is_quota) = (3 + usize::from(round % 4 >= 2), (seed + round) % 2 == 1);
    // With some free memory, a part of the missing copies is made.
    let percent = if seed.is_multiple_of(5) { 135 } else { 101 };
    let bytes = needed_bytes(seed, nodes, policy) * percent / 100;
    let mut w = filled(seed, nodes, Memory { bytes, policy, is_quota }, trace);
    w.note(|| format!("{:?}", w.setting.memory));
    for _ in 0..ABSENCES {
        assert_eq!(keys(&w), PARTITIONS * KEYS_PER_PARTITION, "keys are evicted");
        let at = w.rng.usize(..nodes);
        take_away(&mut w, at);
        // This is over before the delay, after which keys would be evicted for missing copies.
        settle(&mut w, EVICT_DELAY_MS / 2);
    }
    assert_eq!(keys(&w), PARTITIONS * KEYS_PER_PARTITION, "keys are evicted");
    checks::copies_are_alike(&w);

    // A node that stays away.
    let at = w.rng.usize(..nodes);
    node::stop(&mut w, at);
    w.run_ms(EVICT_DELAY_MS * 8 / 10);
    assert_eq!(keys(&w), PARTITIONS * KEYS_PER_PARTITION, "keys are evicted before the delay");
    if policy != "noeviction" || is_quota {
        settle(&mut w, EVICT_DELAY_MS);
    }
}

#[test]
fn full_caches_keep_their_keys_while_a_node_is_away() {
    for seed in crate::seeds(4 * POLICIES.len() as u64) {
        let trace = Rc::new(RefCell::new(Trace::default()));
        let outcome = catch_unwind(AssertUnwindSafe(|| play(seed, Rc::clone(&trace))));
        assert!(outcome.is_ok(), "{}SHOAL_SIM_SEED={seed}", trace.borrow().tail());
    }
}

/// Returns a paused node so long after its rebuild has begun. True if a copy that stands in for it was then whole, but not in sync.
fn return_during_rebuild(w: &mut World, after_ms: u64) -> bool {
    let at = w.rng.usize(..w.nodes.len());
    w.set_paused(at, true);
    let until = w.now + SETTLES_MS * MS;
    while w.group.last().partitions.iter().all(|assignment| assignment.joining.is_empty()) {
        assert!(w.now < until, "no rebuild begins");
        w.run_ms(1);
    }
    w.run_ms(after_ms);
    let is_whole =
        |number, node| checks::contents(w, consensus::place(node), number).1.len() == KEYS_PER_PARTITION;
    let has_whole_copy =
        w.group.last().numbered().any(|(number, a)| a.joining.iter().any(|node| is_whole(number, *node)));
    w.set_paused(at, false);
    // As under steady writes, each of which looks at the quota.
    (0..w.nodes.len()).for_each(|node| evict_every(w, node, MS));
    settle(w, EVICT_DELAY_MS / 2);
    w.run_ms(500);
    assert_eq!(keys(w), PARTITIONS * KEYS_PER_PARTITION, "keys are evicted");
    has_whole_copy
}

/// The return cancels the copies that stand in for the node. Those that are whole still take memory for a while.
#[test]
fn a_full_quota_keeps_its_keys_if_a_node_returns_during_the_rebuild() {
    const SEEDS: u64 = 4;
    let (policy, mut has_met_whole_copy) = ("allkeys-lru", false);
    for seed in crate::seeds(SEEDS) {
        let nodes = 3 + seed as usize % 2;
        let memory = Memory { bytes: needed_bytes(seed, nodes, policy) * 101 / 100, policy, is_quota: true };
        for after_ms in (0..300).step_by(20) {
            let trace = Rc::new(RefCell::new(Trace::default()));
            let mut w = filled(seed, nodes, memory, Rc::clone(&trace));
            let outcome = catch_unwind(AssertUnwindSafe(|| return_during_rebuild(&mut w, after_ms)));
            has_met_whole_copy |= outcome.unwrap_or_else(|_| {
                panic!("{}after {after_ms} ms, SHOAL_SIM_SEED={seed}", trace.borrow().tail())
            });
        }
    }
    assert!(
        has_met_whole_copy || !crate::has_default_seeds(SEEDS),
        "the node never returns while a new copy is whole"
    );
}
