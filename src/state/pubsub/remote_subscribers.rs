//! The subscriptions of another node's clients, as that node has told them. A message goes only where it is wanted, and
//! its receivers are counted without asking, which a script could not do.

use super::coverage::Coverage;
use super::notice::OVERHEAD_BYTES;
use super::{Kind, hears_events, in_database_zero};
use crate::memory::{self, Permit};
use crate::text::glob::Reading;
use hashbrown::HashMap;

/// The subscriptions at one node.
#[derive(Default)]
pub(crate) struct RemoteSubscribers {
    /// How many clients have each name, by [`Kind`].
    counts: [HashMap<Box<[u8]>, usize>; 3],
    readings: HashMap<Box<[u8]>, Reading>,
    /// How many names may receive keyspace events.
    for_events: usize,
    pub(super) coverage: Coverage,
    /// Set if there was no memory for the names. The node then gets all messages.
    has_overflowed: bool,
}

impl RemoteSubscribers {
    /// Whether all names and their counts are known.
    pub(super) fn is_exact(&self) -> bool {
        !self.has_overflowed
    }

    /// Notes that `count` clients have this subscription.
    pub(super) fn set(&mut self, kind: Kind, name: &[u8], count: usize) {
        if !self.is_exact() {
            return;
        }
        match self.counts[kind as usize].get_mut(name) {
            Some(_) if count == 0 => self.remove(kind, name),
            Some(known) => *known = count,
            None if count == 0 => {}
            None => self.insert(kind, name, count),
        }
    }

    fn insert(&mut self, kind: Kind, name: &[u8], count: usize) {
        let counts = &mut self.counts[kind as usize];
        let growth = memory::table_growth::<(Box<[u8]>, Reading)>(counts.len(), counts.capacity(), 1);
        let grant = Permit::of(2 * (growth + name.len()) + OVERHEAD_BYTES);
        if grant.is_none() || memory::is_critical() {
            tracing::warn!(
                "the process has no memory for the subscriptions of another node, which now gets all messages"
            );
            *self = RemoteSubscribers { has_overflowed: true, ..RemoteSubscribers::default() };
            return;
        }
        counts.insert(name.into(), count);
        if kind == Kind::Pattern {
            self.readings.insert(name.into(), Reading::of(name, false));
        }
        self.for_events += usize::from(hears_events(kind, name));
    }

    fn remove(&mut self, kind: Kind, name: &[u8]) {
        let counts = &mut self.counts[kind as usize];
        counts.remove(name);
        if kind == Kind::Pattern {
            self.readings.remove(name);
        }
        if counts.len() < counts.capacity() / 8 {
            counts.shrink_to_fit();
            self.readings.shrink_to_fit();
        }
        self.for_events -= usize::from(hears_events(kind, name));
    }

    /// The number of clients with this subscription.
    pub(super) fn listeners(&self, kind: Kind, name: &[u8]) -> usize {
        self.counts[kind as usize].get(name).copied().unwrap_or(0)
    }

    /// The channels, shard channels or patterns that have subscribers.
    pub(super) fn names(&self, kind: Kind) -> impl Iterator<Item = &[u8]> {
        self.counts[kind as usize].keys().map(|name| &**name)
    }

    /// How many clients get a message on `channel`. If that is unknown, it is one: programs stop publishing at 0.
    pub(super) fn receivers(&self, kind: Kind, channel: &[u8]) -> usize {
        if self.has_overflowed {
            return 1;
        }
        let mut receivers = self.listeners(kind, channel);
        if kind == Kind::Channel {
            let matching =
                self.readings.iter().filter(|(pattern, reading)| reading.matches(pattern, channel));
            receivers += matching.map(|(pattern, _)| self.listeners(Kind::Pattern, pattern)).sum::<usize>();
        }
        receivers
    }

    /// Whether the node is to get a message that is published on `channel`.
    pub(super) fn wants_message(&self, kind: Kind, channel: &[u8]) -> bool {
        self.coverage >= Coverage::Messages || self.receivers(kind, channel) > 0
    }

    /// Whether the node is to get a keyspace event on `channel`.
    pub(super) fn wants_event(&self, channel: &[u8]) -> bool {
        let is_heard = |channel: &[u8]| self.receivers(Kind::Channel, channel) > 0;
        // A client on the port of a cache knows its database as 0.
        let has_alias = || in_database_zero(channel).is_some_and(|(db, alias)| db != 0 && is_heard(&alias));
        self.coverage == Coverage::Events || (self.hears_events() && (is_heard(channel) || has_alias()))
    }

    /// Whether the node may want any keyspace event.
    pub(super) fn hears_events(&self) -> bool {
        self.has_overflowed || self.for_events > 0 || self.coverage == Coverage::Events
    }

    /// Whether there may be any subscription.
    pub(super) fn has_any(&self) -> bool {
        self.has_overflowed || self.counts.iter().any(|all| !all.is_empty())
    }

    /// Whether the node may want any message or event.
    pub(super) fn hears_any(&self) -> bool {
        self.coverage >= Coverage::Messages || self.has_any()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receivers_are_counted_by_name_and_by_pattern() {
        let mut node = RemoteSubscribers::default();
        node.set(Kind::Channel, b"news", 2);
        node.set(Kind::Pattern, b"n*", 3);
        node.set(Kind::Shard, b"news", 4);
        assert_eq!([Kind::Channel, Kind::Shard].map(|kind| node.receivers(kind, b"news")), [5, 4]);
        node.set(Kind::Pattern, b"n*", 0);
        assert_eq!(node.receivers(Kind::Channel, b"news"), 2);
        assert!(!node.wants_message(Kind::Channel, b"other"));
        node.coverage = Coverage::Messages;
        assert!(node.wants_message(Kind::Channel, b"other") && !node.hears_events());
        assert_eq!(node.receivers(Kind::Channel, b"other"), 0);
    }

    #[test]
    fn a_node_gets_only_the_events_that_it_may_hear() {
        let mut node = RemoteSubscribers::default();
        node.set(Kind::Channel, b"__keyevent@0__:expired", 1);
        assert!(node.wants_event(b"__keyevent@0__:expired") && node.wants_event(b"__keyevent@5__:expired"));
        assert!(!node.wants_event(b"__keyevent@0__:set"));
        node.set(Kind::Channel, b"__keyevent@0__:expired", 0);
        assert!(!node.hears_events() && !node.hears_any());
    }
}
