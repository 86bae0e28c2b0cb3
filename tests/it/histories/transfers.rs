//! Clients transfer money between accounts on all nodes, in scripts and transactions. The sum must never change.
//!
//! Every transfer also increments a counter of its client, which shows whether it has run once.

use fastrand::Rng;
use shoal_testkit::Value;

use super::campaign::{self, Faults};
use super::connection::Connection;
use super::driver::{Role, Run, Stage, Workload, count};
use super::nodes::{Fault, NODES, Setup};
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::text;

const CLIENTS: usize = 6;
const ACCOUNTS: usize = 24;
const START: i64 = 1000;

const DECLARED: &str =
    "redis.call('decrby', KEYS[1], 3) redis.call('incrby', KEYS[2], 3) return redis.call('incr', KEYS[3])";
const DROPS_REPLIES: &str =
    "redis.call('decrby', KEYS[1], 7) redis.call('incrby', to, 7) redis.call('incr', bookings)";
/// Loses money unless the script is isolated.
const READS_FIRST: &str = "redis.call('set', KEYS[1], redis.call('get', KEYS[1]) - 2) \
    local had = redis.call('get', to) redis.call('incr', bookings) redis.call('set', to, had + 2)";
/// Makes money unless what follows the failing command is undone.
const FAILS: &str = "redis.call('decrby', KEYS[1], 4) redis.call('incr', bookings) \
    local has = redis.call('incrby', to, 4) redis.call('lpush', to, 'x') has = redis.call('incrby', KEYS[1], 1000)";

#[derive(Clone)]
struct Transfers(&'static [Way]);

enum Way {
    Watch,
    Script,
    /// A script that declares only the account to take from.
    Undeclared(&'static str),
}

/// The transfers of one client.
#[derive(Default, Debug)]
struct Booked {
    done: usize,
    unknown: usize,
}

impl Workload for Transfers {
    type History = [Booked; CLIENTS];

    fn start(run: &Run<Self>) {
        for account in 0..ACCOUNTS {
            ask(&mut run.stage.observer(), &format!("SET account:{account} {START}"));
        }
        for client in 0..CLIENTS {
            run.spawn(Role::Worker, move |stage, rng| book(stage, client, rng));
        }
    }

    fn progress(history: &Self::History) -> Vec<(Option<usize>, usize)> {
        (0..CLIENTS).map(|client| (Some(client % NODES), history[client].done)).collect()
    }

    fn check(run: &Run<Self>, cluster: &Cluster) {
        for node in &cluster.nodes {
            let mut observer = node.connect();
            audit(&run.stage, |line| observer.line(line).ok()).expect("replies");
            for (client, booked) in run.stage.history().iter().enumerate() {
                let stored = count(&ask(&mut observer, &format!("GET bookings:{client}"))) as usize;
                let allowed = booked.done..=booked.done + booked.unknown;
                assert!(allowed.contains(&stored), "client {client} has {stored} bookings, not {allowed:?}");
            }
        }
    }
}

fn book(stage: &Stage<Transfers>, client: usize, rng: &mut Rng) -> Option<()> {
    let mut connection = stage.connect(client % NODES)?.accepting(|error| text(error).contains("WRONGTYPE"));
    let ways = stage.workload.0;
    while stage.runs(Role::Worker) {
        match ways.get(rng.usize(..=ways.len())).map(|way| transfer(&mut connection, way, client, rng)) {
            None => audit(stage, |line| connection.round_trip(line))?,
            Some(Some(reply)) => stage.history()[client].done += usize::from(reply != Value::NullArray),
            Some(None) => {
                stage.history()[client].unknown += 1;
                return None;
            }
        }
    }
    Some(())
}

fn transfer(connection: &mut Connection, way: &Way, client: usize, rng: &mut Rng) -> Option<Value> {
    let first = rng.usize(..ACCOUNTS);
    let [from, to] = [first, first + rng.usize(1..ACCOUNTS)].map(|at| format!("account:{}", at % ACCOUNTS));
    match way {
        Way::Script => connection.round_trip(&format!("EVAL \"{DECLARED}\" 3 {from} {to} bookings:{client}")),
        // Each text is new, so the script begins on one partition, and has changed it when it needs the others.
        Way::Undeclared(script) => connection.round_trip(&format!(
            "EVAL \"local to, bookings = '{to}', 'bookings:{client}' {script} return 1 -- {}\" 1 {from}",
            rng.u64(..)
        )),
        Way::Watch => {
            connection.round_trip(&format!("WATCH {from} {to}"))?;
            let less = count(&connection.round_trip(&format!("GET {from}"))?) - 5;
            let more = count(&connection.round_trip(&format!("GET {to}"))?) + 5;
            connection.round_trip("MULTI")?;
            connection.round_trip(&format!("SET {from} {less}"))?;
            connection.round_trip(&format!("SET {to} {more}"))?;
            connection.round_trip(&format!("INCR bookings:{client}"))?;
            connection.round_trip("EXEC")
        }
    }
}

/// Checks the sum of all accounts at one instant.
fn audit(stage: &Stage<Transfers>, mut ask: impl FnMut(&str) -> Option<Value>) -> Option<()> {
    ask("MULTI")?;
    for account in 0..ACCOUNTS {
        ask(&format!("GET account:{account}"))?;
    }
    let amounts = ask("EXEC")?;
    if amounts.items().iter().map(count).sum::<i64>() != START * ACCOUNTS as i64 {
        stage.report("wrong sum", format!("{amounts} at {}", stage.now_us()));
    }
    Some(())
}

#[test]
fn money_is_neither_made_nor_lost_when_a_node_dies() {
    campaign::run(Transfers(&[Way::Script, Way::Watch]), Setup::DEFAULT, Faults::Listed(&[(Fault::Lose, 2)]));
}

mod long {
    use super::*;

    #[test]
    fn transfers_between_undeclared_keys_keep_their_sum_while_nodes_are_paused_and_killed() {
        let ways = &[Way::Undeclared(DROPS_REPLIES), Way::Undeclared(READS_FIRST), Way::Undeclared(FAILS)];
        let faults = [(Fault::Hiccup, 1), (Fault::Freeze, 0), (Fault::Replace, 2)];
        campaign::run(Transfers(ways), Setup::DEFAULT, Faults::Listed(&faults));
    }
}
