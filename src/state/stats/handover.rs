//! The counts of requests that a gateway hands over to a member, which adds them to its own.
//!
//! Prometheus and the dashboard only ask the members. Where all clients use gateways, they would otherwise see no request.

use super::errors::Errors;
use super::requests::Service;
use super::{Counter, Stats, WorkerStats};
use crate::config::cache::MAX_CACHES;
use crate::ordered::VecMap;
use serde::{Deserialize, Serialize};

/// Counters that belong together. Nodes exchange these: add variants, and counters within each, only at the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Group {
    Totals,
    Memcached,
    /// The waits of the [`Service`] with this number.
    Waits(usize),
    RefusedByCache,
    /// By the command's name, as its number differs between releases.
    Calls(String),
    Durations(String),
    /// The errors with this code. They are counted for all workers together.
    Errors(Vec<u8>),
}

/// Finds the number of a command by its name.
pub(crate) type Lookup = fn(&str) -> Option<usize>;

impl Group {
    /// Its counters among `stats`; none for what this release does not know.
    fn counters<'s>(&self, stats: &'s WorkerStats, lookup: Lookup) -> Vec<&'s Counter> {
        let command = |name| lookup(name).and_then(|id| stats.commands.get(id));
        match self {
            Group::Totals => vec![
                &stats.ran,
                &stats.hits,
                &stats.misses,
                &stats.errors,
                &stats.refused_writes,
                &stats.connections,
                &stats.rejected_connections,
                &stats.input_bytes,
                &stats.output_bytes,
            ],
            Group::Memcached => stats.memcache.all().iter().collect(),
            Group::Waits(service) => stats.requests.get(*service).map_or_else(Vec::new, |it| it.counters()),
            Group::RefusedByCache => (0..MAX_CACHES).map(|db| &stats.cache(db).refused_writes).collect(),
            Group::Calls(name) => {
                command(name).map_or_else(Vec::new, |it| vec![&it.calls, &it.nanos, &it.rejected, &it.failed])
            }
            Group::Durations(name) => command(name)
                .map_or_else(Vec::new, |it| it.latency.get_or_init(Box::default).counters().iter().collect()),
            Group::Errors(_) => Vec::new(),
        }
    }

    /// The groups that `stats` may have counted in.
    fn used_in<'n>(stats: &WorkerStats, names: impl Iterator<Item = &'n str>) -> Vec<Group> {
        let mut groups = vec![Group::Totals, Group::Memcached];
        groups.extend((0..Service::ALL.len()).map(Group::Waits));
        groups.extend(stats.caches.get().map(|_| Group::RefusedByCache));
        for (name, command) in names.zip(&stats.commands) {
            if command.calls.get() + command.rejected.get() + command.failed.get() > 0 {
                groups.push(Group::Calls(name.into()));
            }
            groups.extend(command.latency.get().map(|_| Group::Durations(name.into())));
        }
        groups
    }
}

/// The values of those counters that are not 0, by their group and their place in it.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Counts(VecMap<Group, VecMap<usize, u64>>);

impl Counts {
    /// All that this node has counted. `names` are those of the commands, in the order of their numbers.
    pub(crate) fn of(stats: &Stats, errors: &Errors, names: &[&str], lookup: Lookup) -> Counts {
        let mut counts = Counts::default();
        for worker in stats.workers() {
            for group in Group::used_in(worker, names.iter().copied()) {
                let values = group.counters(worker, lookup).into_iter().map(Counter::get).enumerate();
                counts.add(group, values);
            }
        }
        errors.all().into_iter().for_each(|(code, count)| counts.add(Group::Errors(code), [(0, count)]));
        counts
    }

    fn add(&mut self, group: Group, values: impl IntoIterator<Item = (usize, u64)>) {
        let mut values = values.into_iter().filter(|(_, value)| *value > 0).peekable();
        if values.peek().is_some() {
            let sums = self.0.entry(group).or_default();
            values.for_each(|(place, value)| *sums.entry(place).or_default() += value);
        }
    }

    /// What has been counted since `before`. Counters also fall: by a reset, or because a request will run again.
    pub(crate) fn since(&self, before: &Counts) -> Counts {
        let mut growth = Counts::default();
        for (group, values) in &self.0 {
            let earlier =
                |place: &usize| before.0.get(group).and_then(|old| old.get(place)).copied().unwrap_or(0);
            let grown = |(place, now): (&usize, &u64)| (*place, now.saturating_sub(earlier(place)));
            growth.add(group.clone(), values.iter().map(grown));
        }
        growth
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds them to a member's counters. Only one thread may do this.
    pub(crate) fn add_to(&self, stats: &Stats, errors: &Errors, lookup: Lookup) {
        for (group, values) in &self.0 {
            if let Group::Errors(code) = group {
                errors.add_of_gateway(code, values.values().sum());
            }
            let counters = group.counters(stats.of_gateways(), lookup);
            for (place, value) in values {
                counters.get(*place).inspect(|counter| counter.add(*value));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 2] = ["get", "novel"];

    #[test]
    fn a_member_counts_each_request_once_through_a_reset_and_between_releases() {
        let at_gateway: Lookup = |name| NAMES.iter().position(|known| *known == name);
        let at_member: Lookup = |name| (name == "get").then_some(2);
        let (gateway, member) = (Stats::new(2, 2), Stats::new(1, 3));
        let (errors, members_errors, mut told) = (Errors::default(), Errors::default(), Counts::default());
        let mut hand_over = || {
            let now = Counts::of(&gateway, &errors, &NAMES, at_gateway);
            let growth = now.since(&told);
            growth.add_to(&member, &members_errors, at_member);
            told = now;
            !growth.is_empty()
        };
        gateway.worker(0).note_calls(0, 3, 30);
        gateway.worker(1).note_calls(0, 4, 40);
        gateway.worker(1).note_calls(1, 1, 10);
        errors.count(b"OOM full", false);
        assert!(hand_over() && !hand_over());
        gateway.reset();
        assert!(!hand_over());
        gateway.worker(0).note_calls(0, 2, 20);
        errors.count(b"OOM full", false);
        assert!(hand_over());
        assert_eq!((member.sum(|it| &it.commands[2].calls), member.sum(|it| &it.commands[2].nanos)), (9, 90));
        assert_eq!((member.commands_processed(), members_errors.all()), (10, vec![(b"OOM".to_vec(), 2)]));
    }
}
