//! A caching client reads its own writes, and keeps no value that has changed. Values are counters, which only grow.

use std::collections::BTreeMap;

use super::{Anomaly, History, Kind};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Default,
    Broadcast,
    Redirect,
}

/// One connection of a caching client.
#[derive(Debug)]
pub struct Cache {
    pub node: usize,
    pub mode: Mode,
    pub steps: Vec<Step>,
}

/// The values in a cache, by their keys.
pub type Held = BTreeMap<u64, u64>;

#[derive(Clone, Copy, Debug)]
pub enum Step {
    Read {
        key: u64,
        value: u64,
    },
    /// The reply to its own write of this key has come, and so has all that was sent with that reply.
    Wrote(u64),
    Invalidated(u64),
    /// All keys were invalidated, or the connection has ended.
    Emptied,
}

impl Step {
    pub fn apply(self, held: &mut Held) {
        match self {
            Step::Read { key, value } => _ = held.insert(key, value),
            Step::Wrote(_) => {}
            Step::Invalidated(key) => _ = held.remove(&key),
            Step::Emptied => held.clear(),
        }
    }
}

pub fn check(history: &History) -> Vec<Anomaly> {
    let mut found = Vec::new();
    for (index, Cache { node, mode, steps }) in history.caches.iter().enumerate() {
        // Two connections have no order between them.
        if *mode == Mode::Redirect {
            continue;
        }
        let mut held = Held::new();
        for step in steps {
            step.apply(&mut held);
            if matches!(step, Step::Wrote(key) if held.contains_key(key)) {
                found.push(
                    Kind::OwnWriteUnseen.of(format!("cache {index}, {mode:?} at node {node}: {step:?}")),
                );
            }
        }
    }
    found
}

/// The values that are still held, although they are older than these `counters`.
pub fn stale(history: &History, counters: &BTreeMap<u64, u64>) -> Vec<Anomaly> {
    let mut found = Vec::new();
    for (index, Cache { node, mode, steps }) in history.caches.iter().enumerate() {
        let mut held = Held::new();
        for step in steps {
            step.apply(&mut held);
        }
        for (key, value) in held {
            if let Some(newer) = counters.get(&key).filter(|counter| **counter > value) {
                let details =
                    format!("cache {index}, {mode:?} at node {node}: key {key} is {newer}, not {value}");
                found.push(Kind::StaleValue.of(details));
            }
        }
    }
    found
}
