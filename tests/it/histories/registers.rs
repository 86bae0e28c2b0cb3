//! Each key has one writer, which writes increasing numbers, and readers at all nodes, also at those that are cut off.
//!
//! The history of such a key is linearizable if no read returns less than what was acknowledged, or read by any client,
//! before it began, nor more than what was written before it ended.

use std::collections::BTreeMap;

use shoal_testkit::Value;

use super::campaign::{self, Faults};
use super::driver::{Role, Run, Stage, Workload, count};
use super::nodes::{Fault, Links, NODES, Setup, bridge};
use crate::harness::cluster::Cluster;

/// Keys of each writer.
const KEYS: usize = 40;

#[derive(Clone)]
struct Registers;

#[derive(Default, Debug)]
struct History {
    /// For each key, the last number that may have been written.
    asked: BTreeMap<usize, i64>,
    /// For each key, the greatest number that was acknowledged or read.
    known: BTreeMap<usize, i64>,
    writes: [usize; NODES],
    reads: [usize; NODES],
}

impl History {
    fn learn(&mut self, key: usize, number: i64) {
        let known = self.known.entry(key).or_default();
        *known = number.max(*known);
    }
}

impl Workload for Registers {
    type History = History;

    fn start(run: &Run<Self>) {
        for node in 0..NODES {
            run.spawn(Role::Worker, move |stage, rng| {
                let mut connection = stage.connect(node)?;
                while stage.runs(Role::Worker) {
                    let key = node * KEYS + rng.usize(..KEYS);
                    let number = stage.number() as i64;
                    stage.history().asked.insert(key, number);
                    connection.round_trip(&format!("SET register:{key} {number}"))?;
                    stage.history().learn(key, number);
                    stage.history().writes[node] += 1;
                }
                Some(())
            });
            run.spawn(Role::Worker, move |stage, rng| {
                let mut connection = stage.connect(node)?;
                while stage.runs(Role::Worker) {
                    read(stage, node, rng.usize(..NODES * KEYS), |line| connection.round_trip(line))?;
                }
                Some(())
            });
        }
    }

    fn progress(history: &History) -> Vec<(Option<usize>, usize)> {
        (0..NODES).map(Some).cycle().zip([history.writes, history.reads].concat()).collect()
    }

    fn check(run: &Run<Self>, cluster: &Cluster) {
        for (node, server) in cluster.nodes.iter().enumerate() {
            let mut client = server.connect();
            for key in 0..NODES * KEYS {
                read(&run.stage, node, key, |line| client.line(line).ok()).expect("a reply");
            }
        }
    }
}

fn read(
    stage: &Stage<Registers>,
    node: usize,
    key: usize,
    ask: impl FnOnce(&str) -> Option<Value>,
) -> Option<()> {
    let least = *stage.history().known.entry(key).or_default();
    let number = count(&ask(&format!("GET register:{key}"))?);
    let mut history = stage.history();
    let allowed = least..=*history.asked.entry(key).or_default();
    if !allowed.contains(&number) {
        stage.report("wrong read", format!("register:{key} at node {node}: {number}, not of {allowed:?}"));
    }
    history.learn(key, number);
    history.reads[node] += 1;
    Some(())
}

mod long {
    use super::*;

    #[test]
    fn a_cut_network_loses_nothing_and_shows_nothing_stale() {
        let Some(network) = bridge() else { return };
        // Each node has its turn, so the leader is among them.
        let cuts = [Fault::Isolate, Fault::CutOneWay, Fault::Reject];
        let mut faults = Vec::from_iter((0..NODES).flat_map(|node| cuts.map(|cut| (cut, node))));
        faults.push((Fault::Throttle, 0));
        campaign::run(
            Registers,
            Setup { links: Links::Bridged(&network), ..Setup::DEFAULT },
            Faults::Listed(&faults),
        );
    }
}
