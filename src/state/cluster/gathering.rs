//! Which worker serves a connection. A member uses only as many workers as its load needs.
//!
//! Each worker has links of its own, so the same requests take more messages the more workers they are spread over. Connections
//! therefore *gather* on a few *hosts*, and return to their *homes* when those get busy (`gathering/demand.rs`). A slow command would
//! hold up all clients of a host, so one that may be slow runs *apart* from the hosts (`gathering/habits.rs`).
//!
//! The hosts are the last workers, as the first has the node's chores, and the first clients.
//!
//! One outbox per peer would save the messages too, but would add a hand-over between threads to each request.

mod demand;
mod habits;

pub(crate) use demand::FULL_LOAD;
pub(crate) use habits::{Doubt, SLOW_NS};

use crate::config::features::Features;
use crate::config::id;
use crate::state::State;
use crossbeam::utils::CachePadded;
use demand::Demand;
use habits::Habits;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// So many clients have their homes at one or two workers anyway (`server/jobs.rs`).
pub(crate) const FEW_CLIENTS: usize = 8;

#[derive(Default)]
pub(crate) struct Gathering {
    workers: usize,
    /// 0 while all connections are at home. Invariant: at most half of the workers.
    hosts: AtomicUsize,
    /// Whether each worker is running requests of a client.
    is_running: Vec<CachePadded<AtomicBool>>,
    pub(crate) demand: CachePadded<Mutex<Demand>>,
    pub(crate) habits: Habits,
}

/// What decides a connection's worker.
#[derive(Clone, Copy)]
pub(crate) struct Affinity {
    pub(crate) home: u16,
    /// Counts the connections, and so spreads them evenly over the hosts.
    pub(crate) number: u16,
}

impl Gathering {
    pub(crate) fn new(workers: usize) -> Gathering {
        let is_running = (0..workers).map(|_| CachePadded::default()).collect();
        Gathering {
            workers,
            is_running,
            demand: Mutex::new(Demand::new(workers)).into(),
            ..Gathering::default()
        }
    }

    #[inline]
    pub(crate) fn hosts(&self) -> usize {
        self.hosts.load(Relaxed)
    }

    pub(crate) fn is_host(&self, worker: usize) -> bool {
        (self.workers - self.hosts()..self.workers).contains(&worker)
    }

    #[inline]
    pub(crate) fn note_running(&self, worker: usize, is_running: bool) {
        if let Some(flag) = self.is_running.get(worker) {
            flag.store(is_running, Relaxed);
        }
    }

    /// How many workers the connections are meant to use.
    pub(crate) fn workers_in_use(&self) -> usize {
        Some(self.hosts()).filter(|hosts| *hosts > 0).unwrap_or(self.workers)
    }

    /// The worker of a connection while there are so many `hosts`.
    pub(crate) fn worker_of(&self, affinity: Affinity, hosts: usize, is_apart: bool) -> usize {
        let (home, number, others) =
            (usize::from(affinity.home), usize::from(affinity.number), self.workers - hosts);
        if hosts == 0 {
            return home;
        }
        if !is_apart {
            return self.workers - 1 - number % hosts;
        }
        // A worker that is running may have a slow command. If all are, the connection is no worse off than without hosts.
        let first = if home < others { home } else { number };
        let mut all = (first..first + others).map(|worker| worker % others);
        all.find(|worker| !self.is_running[*worker].load(Relaxed)).unwrap_or(home)
    }
}

impl State {
    /// Sets the number of hosts by the present demand.
    pub(crate) fn choose_hosts(&self) {
        let gathering = &self.cluster.gathering;
        // A connection's session with upstream servers cannot move.
        let is_on = self.cluster.is_on()
            && self.config.flag(id::GATHER_CLIENTS)
            && !self.config.switches.on().any(Features::PROXY)
            && self.clients.len() > FEW_CLIENTS;
        let demand = gathering.demand.lock();
        let hosts = Some(demand.of_cluster(self.cluster.now_ns()))
            .filter(|hosts| is_on && *hosts <= gathering.workers / 2);
        gathering.hosts.store(hosts.unwrap_or(0), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_hosts_unless_they_are_apart() {
        let gathering = Gathering::new(4);
        let places = |hosts, is_apart| {
            [0, 1, 2, 3].map(|n| gathering.worker_of(Affinity { home: n, number: n }, hosts, is_apart))
        };
        assert_eq!([places(0, false), places(0, true)], [[0, 1, 2, 3]; 2]);
        assert_eq!([places(1, false), places(1, true)], [[3; 4], [0, 1, 2, 0]]);
        assert_eq!([places(2, false), places(2, true)], [[3, 2, 3, 2], [0, 1, 0, 1]]);
        gathering.note_running(0, true);
        assert_eq!(places(2, true), [1; 4]);
        gathering.note_running(1, true);
        assert_eq!(places(2, true), [0, 1, 2, 3]);
    }
}
