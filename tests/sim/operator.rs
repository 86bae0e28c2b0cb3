//! The [model of an operator](shoal_testkit::operator) on a simulated cluster. A plan that fails is shortened.
//!
//! Steps that need the log's thread, a transaction over all partitions or a program are left to `tests/it/operator.rs`,
//! and full caches to `full.rs`.

use crate::sockets;
use crate::sockets::Said;
use crate::world::{Setting, Trace, World};
use crate::{consensus, faults, leaving, node, snapshots};
use shoal::internals::cluster::metadata::{Change, Standing};
use shoal::internals::ordered::VecSet;
use shoal::internals::persistence::simulated;
use shoal::internals::state::keyspace::partition::partition_of;
use shoal::internals::state::replication::Role;
use shoal_testkit::operator::{self, Action, Cache, Copies, Outcome, Plan, Request, Site};
use shoal_testkit::{Value, notation, value};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// The number of steps that are drawn for a plan.
const STEPS: usize = 20;
const PARTITIONS: usize = 12;
/// The partition of [`Cache::Unsharded`].
const UNSHARDED_PARTITION: u8 = 9;
const KEYS_PER_CACHE: usize = 24;
/// How long anything is waited for, in ms: less than any time after which a cluster gives up on a node.
const PATIENCE_MS: u64 = 25_000;

struct Simulated {
    w: World,
    /// The node at each machine that has one. A machine that loses its disk gets a new node.
    places: BTreeMap<usize, usize>,
}

impl Simulated {
    /// The place of a machine's node, with its clock and what it knows of the voters up to date.
    fn visit(&self, machine: usize) -> usize {
        let at = self.places[&machine];
        node::set_clock(&self.w, at);
        node::tell_voters(&self.w, at);
        at
    }
}

fn expect(holds: bool, otherwise: &str) -> Outcome {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

impl Site for Simulated {
    fn patience_ms(&self) -> u64 {
        PATIENCE_MS
    }

    fn lease_ms(&self) -> u64 {
        shoal::internals::cluster::lease::LEASE_MS
    }

    fn can(&self, action: Action) -> bool {
        use Action::{BackUp, Cram, Fill, Region, Reshard, Rewrite};
        !matches!(action, BackUp | Cram | Fill | Region | Reshard | Rewrite)
    }

    fn keys(&self) -> Vec<(Cache, String)> {
        let of = |cache: Cache| {
            let is_used = move |name: &String| match partition_of(name.as_bytes()) {
                number if cache == Cache::Unsharded => number == UNSHARDED_PARTITION,
                number => usize::from(number) < PARTITIONS,
            };
            let names = (0..).map(move |nth| format!("{}:{nth}", cache as u8));
            names.filter(is_used).take(KEYS_PER_CACHE).map(move |name| (cache, name))
        };
        Cache::ALL.into_iter().flat_map(of).collect()
    }

    fn now_ms(&self) -> u64 {
        self.w.now / crate::world::MS
    }

    fn pause(&mut self, ms: u64) {
        self.w.run_ms(ms);
    }

    fn note(&mut self, line: &str) {
        self.w.note(|| format!("OPERATOR: {line}"));
    }

    fn start(&mut self, machine: usize, others: &[usize]) {
        if let Some(at) = self.places.get(&machine) {
            return node::restart(&mut self.w, *at);
        }
        self.places.insert(machine, self.w.nodes.len());
        if others.is_empty() { node::found(&mut self.w) } else { node::join_at(&mut self.w, machine) }
    }

    fn stop(&mut self, machine: usize) {
        let at = self.places[&machine];
        self.w.nodes[at].is_leaving = true;
        self.w.on_node(at, 0, move |w| leaving::leave(w, at));
    }

    fn exit(&mut self, machine: usize) -> Option<bool> {
        (!self.w.nodes[self.places[&machine]].alive).then_some(true)
    }

    fn kill(&mut self, machines: &[usize]) {
        machines.iter().for_each(|machine| node::stop(&mut self.w, self.places[machine]));
    }

    fn wipe(&mut self, machine: usize) {
        self.places.remove(&machine);
    }

    fn set_full(&mut self, _: usize, is_full: bool) {
        assert!(!is_full, "the step is skipped");
    }

    fn set_paused(&mut self, machine: usize, is_paused: bool) {
        let at = self.places[&machine];
        self.w.set_paused(at, is_paused);
    }

    fn shift_clock(&mut self, machine: usize, seconds: i64) {
        crate::clocks::set_error(&mut self.w, self.places[&machine], seconds * 1_000_000_000);
    }

    fn ready(&mut self, machine: usize) -> Outcome {
        let cluster = &self.w.nodes[self.visit(machine)].state.cluster;
        expect(cluster.has_lease() && cluster.map().is_founded(), "it has no lease")
    }

    fn safe(&mut self, machine: usize) -> Outcome {
        let at = self.visit(machine);
        // A real node doubts a member that it does not reach.
        let map = self.w.nodes[at].state.cluster.map();
        let is_known = |id| {
            let node = &self.w.nodes[consensus::place(id)];
            node.alive && node.incarnation == map.members[&id].incarnation
        };
        expect(map.serving_nodes().all(is_known), "a member has ended")?;
        simulated::safety(&self.w.nodes[at].state)
    }

    fn settled(&mut self, machine: usize) -> Outcome {
        let state = &self.w.nodes[self.visit(machine)].state;
        expect(
            state.cluster.map().members.len() < 2 || simulated::with_fewer_copies(state) == 0,
            "copies are missing",
        )?;
        let map = state.cluster.map();
        let changes = shoal::internals::cluster::plan::plan(&map, &VecSet::new());
        expect(changes.is_empty() && map.moving() == 0, &format!("to be changed: {changes:?}"))
    }

    fn copies(&mut self, machine: usize) -> Outcome<Copies> {
        let state = &self.w.nodes[self.visit(machine)].state;
        let has = |number: &u8| {
            let partition = state.keyspace.enter(*number);
            partition.replication.as_ref().is_some_and(|own| own.is_whole && own.role != Role::None)
        };
        let held = (0..PARTITIONS as u8).filter(has).count();
        Ok(Copies { partitions: PARTITIONS, held, with_fewer: simulated::with_fewer_copies(state) })
    }

    fn send(&mut self, machine: usize, requests: &[Request]) -> Vec<Value> {
        let (at, replies) = (self.places[&machine], Rc::new(RefCell::new(vec![None; requests.len()])));
        for (nth, &(db, ref line)) in requests.iter().enumerate() {
            let (request, replies) = (notation::words(line).expect("a request"), Rc::clone(&replies));
            let done = move |_: &mut World, said| {
                replies.borrow_mut()[nth] = Some(match said {
                    Said::Reply(reply) => value::decode(&reply).ok().flatten().expect("a reply").0,
                    other => Value::Error(format!("{other:?}").into_bytes()),
                });
            };
            self.w
                .on_node(at, 0, move |w| sockets::execute(w, at, db.into(), request.iter().collect(), done));
        }
        let deadline_ms = self.now_ms() + PATIENCE_MS;
        while replies.borrow().contains(&None) && self.now_ms() < deadline_ms {
            self.w.run_ms(1);
        }
        let replies = replies.borrow();
        if let ([(_, line)], [Some(reply)]) = (requests, &replies[..]) {
            self.w.note(|| format!("n{at} has answered {line} with {reply}"));
        }
        replies.iter().map(|reply| reply.clone().unwrap_or(Value::Error(b"no reply".into()))).collect()
    }

    fn save(&mut self, machine: usize) -> Outcome {
        snapshots::save(&mut self.w, self.places[&machine])
    }

    fn drain(&mut self, _: usize, machine: usize) -> Outcome {
        let at = self.places[&machine];
        let node = self.w.nodes[at].id;
        self.w.nodes[at].is_drained = true;
        let is_draining = self.w.group.last().is_draining(node);
        if !is_draining {
            faults::propose(&mut self.w, &Change::Drain { node, drain: true });
        }
        expect(is_draining, "it is not agreed")
    }

    fn drained(&mut self, via: usize, machine: usize) -> Outcome {
        let node = self.w.nodes[self.places[&machine]].id;
        expect(simulated::is_drained(&self.w.nodes[self.visit(via)].state, node), "it is draining")
    }

    fn forget(&mut self, _: usize, machine: usize) -> Outcome {
        let node = self.w.nodes[self.places[&machine]].id;
        let standing = self.w.group.last().members.get(&node).map(|member| member.standing);
        if standing == Some(Standing::Down) {
            faults::propose(&mut self.w, &Change::Leave(node));
        }
        expect(standing.is_none(), "it is a member")
    }
}

/// Plays a plan with the delays and clocks of `seed`.
fn play(seed: u64, plan: &Plan, trace: &Rc<RefCell<Trace>>) -> Outcome {
    shoal::internals::store::hasher::seed([crate::hash_seed(); 4]);
    let setting = Setting {
        copies: 2,
        partitions: PARTITIONS,
        keys: 0,
        has_disks: true,
        persistence: Some(plan.persistence),
        ..Setting::of(seed)
    };
    let mut site = Simulated { w: World::new(setting, Rc::clone(trace)), places: BTreeMap::new() };
    let outcome = catch_unwind(AssertUnwindSafe(|| operator::play(plan, &mut site)));
    outcome.unwrap_or_else(|_| Err("an assertion has failed".into()))
}

/// Plays the plan of a seed, or that in `SHOAL_OPERATOR_PLAN`, and describes a failure.
fn failure(seed: u64) -> Option<String> {
    let given = std::env::var("SHOAL_OPERATOR_PLAN").ok();
    let plan = given.map_or_else(|| Plan::draw(seed, STEPS), |plan| plan.parse().expect("a plan"));
    println!("seed {seed}");
    let why = play(seed, &plan, &Rc::default()).err()?;
    println!("shortening {plan}\n{why}");
    let plan = plan.shorten(|plan| play(seed, plan, &Rc::default()).is_err());
    let trace = Rc::default();
    let why = play(seed, &plan, &trace).expect_err("a seed always gives the same run");
    let failure = format!("SHOAL_SIM_SEED={seed} SHOAL_OPERATOR_PLAN='{plan}'\n{why}\n");
    println!("{}FAILED: {failure}", trace.borrow().tail());
    Some(failure)
}

#[test]
fn an_operator_loses_no_data() {
    let failures: String = crate::seeds(12).filter_map(failure).collect();
    assert!(failures.is_empty(), "{failures}");
}
