//! Each acknowledged job is delivered once or still queued.
//!
//! As in Redis, a job is gone if it was on its way to a consumer when that vanished. So a wait that ends by a hang-up, or by the
//! kill or pause of its own node, excuses one job of its queues. That job must have been pushed by then, and must not have
//! left its queue before the wait began. An orderly stop excuses nothing.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{Anomaly, History, Kind};
use crate::histories::nodes::Fault;

/// How long the last request of a vanished consumer may still travel between the nodes.
pub const IN_FLIGHT_US: u64 = 100_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Queue {
    List(u8),
    /// The source of BLMOVE.
    Moved,
    Sorted,
    Stream,
}

#[derive(Debug)]
pub struct Job {
    pub queue: Queue,
    pub sent_us: u64,
    pub is_acknowledged: bool,
}

#[derive(Debug)]
pub struct Delivery {
    pub job: u64,
    pub at_us: u64,
}

/// A blocking request that has ended with neither a job nor a timeout.
#[derive(Debug)]
pub struct BrokenWait {
    pub node: usize,
    pub queues: &'static [Queue],
    pub sent_us: u64,
    pub ended_us: u64,
    pub has_hung_up: bool,
}

impl BrokenWait {
    /// When its consumer vanished; `None` if it should have got any job that was taken for it.
    fn vanished_us(&self, history: &History) -> Option<u64> {
        let incident = history.incidents.iter().rfind(|it| it.began_us <= self.ended_us);
        if self.has_hung_up {
            // A paused node finds the request, the hang-up and later jobs all at once.
            let pause = incident.filter(|it| it.fault == Fault::Pause);
            return Some(pause.map_or(self.ended_us, |it| it.ended_us.max(self.ended_us)));
        }
        let incident = incident?;
        let is_abrupt =
            incident.fault.is_absence() || matches!(incident.fault, Fault::Kill | Fault::Wipe | Fault::Hang);
        let was_hit = incident.node == self.node && self.sent_us <= incident.struck_us;
        (is_abrupt && was_hit).then_some(incident.struck_us)
    }
}

pub fn check(history: &History) -> Vec<Anomaly> {
    let mut found = Vec::new();
    let delivered = history.deliveries.iter().map(|delivery| &delivery.job);
    let accounted = tally(delivered.chain(&history.queued));
    let stored = tally(history.kept.iter().chain(&history.queued));
    for (number, count) in accounted.iter().chain(&stored) {
        let job = history.jobs.get(number);
        if *count > usize::from(job.is_some()) {
            found.push(Kind::JobDoubled.of(format!("job {number}, {count} times: {job:?}")));
        }
    }
    let mut excused = HashMap::new();
    for (number, job) in history.jobs.iter().filter(|(_, job)| job.is_acknowledged) {
        if job.queue == Queue::Moved && !stored.contains_key(number) {
            found.push(Kind::JobLost.of(format!("job {number}, in neither list: {job:?}")));
        } else if !accounted.contains_key(number)
            && !excuse(history, *number, &mut excused, &mut HashSet::new())
        {
            found.push(Kind::JobLost.of(format!("job {number}: {job:?}")));
        }
    }
    found
}

fn tally<'h>(jobs: impl Iterator<Item = &'h u64>) -> BTreeMap<u64, usize> {
    let mut counts = BTreeMap::new();
    for job in jobs {
        *counts.entry(*job).or_default() += 1;
    }
    counts
}

/// Finds a broken wait that may have taken a job. `excused` has the job of each wait that is used up; such a job gives way if
/// another wait fits it (bipartite matching).
fn excuse(
    history: &History,
    number: u64,
    excused: &mut HashMap<usize, u64>,
    tried: &mut HashSet<usize>,
) -> bool {
    let job = &history.jobs[&number];
    // Jobs leave a queue in their order, so this one had left when a later one was delivered.
    let is_later =
        |other: u64| other > number && history.jobs.get(&other).is_some_and(|it| it.queue == job.queue);
    let left_us = history.deliveries.iter().filter(|it| is_later(it.job)).map(|it| it.at_us).min();
    for (index, wait) in history.broken_waits.iter().enumerate() {
        let fits = wait.queues.contains(&job.queue)
            && left_us.is_none_or(|left_us| wait.sent_us <= left_us)
            && wait.vanished_us(history).is_some_and(|at_us| job.sent_us <= at_us + IN_FLIGHT_US);
        if !fits || !tried.insert(index) {
            continue;
        }
        if excused.get(&index).copied().is_none_or(|other| excuse(history, other, excused, tried)) {
            excused.insert(index, number);
            return true;
        }
    }
    false
}
