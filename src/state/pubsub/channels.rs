//! Which channels a node's clients listen to, in a form that is small enough to tell every other node.
//!
//! Channels are known by the partitions that their names hash to, and a pattern stands for all of them. So a node may be sent a
//! message that nobody there wants, but never lacks one.
//!
//! A node whose clients keep subscribing wants all channels. They often take a channel for one job, and start that job without
//! waiting for the reply to SUBSCRIBE: its result could overtake the news of the subscription.

use super::Kind;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet, partition_of};
use parking_lot::Mutex;

/// For how many calls of [`Channels::age`] a subscription counts as new.
const NEW_FOR: u8 = 5;

/// Counts subscriptions by the partitions of their channels.
#[derive(Default)]
pub(super) struct Channels(Mutex<Counts>);

struct Counts {
    by_partition: [u32; PARTITIONS],
    patterns: u32,
    /// For how much longer the latest subscription is new.
    new_for: u8,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts { by_partition: [0; PARTITIONS], patterns: 0, new_for: 0 }
    }
}

impl Counts {
    fn of(&mut self, kind: Kind, name: &[u8]) -> &mut u32 {
        if kind == Kind::Pattern {
            &mut self.patterns
        } else {
            &mut self.by_partition[usize::from(partition_of(name))]
        }
    }
}

impl Channels {
    /// Counts a subscription that begins.
    pub(super) fn add(&self, kind: Kind, name: &[u8]) {
        let mut counts = self.0.lock();
        *counts.of(kind, name) += 1;
        counts.new_for = NEW_FOR;
    }

    /// Counts a subscription that ends.
    pub(super) fn remove(&self, kind: Kind, name: &[u8]) {
        *self.0.lock().of(kind, name) -= 1;
    }

    /// The partitions of the channels whose messages this node wants.
    pub(super) fn wanted(&self) -> PartitionSet {
        let counts = self.0.lock();
        if counts.patterns > 0 || counts.new_for > 0 {
            return PartitionSet::ALL;
        }
        PartitionSet::ALL.iter().filter(|at| counts.by_partition[usize::from(*at)] > 0).collect()
    }

    /// Call this once a second. Returns whether the latest subscription has just stopped being new.
    pub(super) fn age(&self) -> bool {
        let new_for = &mut self.0.lock().new_for;
        std::mem::replace(new_for, new_for.saturating_sub(1)) == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_channels_with_subscribers_are_wanted_once_no_subscription_is_new() {
        let (channels, only) = (Channels::default(), PartitionSet::from_iter([partition_of(b"news")]));
        let settle = || assert_eq!((0..2 * NEW_FOR).filter(|_| channels.age()).count(), 1);
        [Kind::Channel, Kind::Shard].into_iter().for_each(|kind| channels.add(kind, b"news"));
        assert_eq!(channels.wanted(), PartitionSet::ALL);
        settle();
        assert_eq!(channels.wanted(), only);
        channels.add(Kind::Pattern, b"s*");
        settle();
        assert_eq!(channels.wanted(), PartitionSet::ALL);
        channels.remove(Kind::Pattern, b"s*");
        channels.remove(Kind::Channel, b"news");
        assert_eq!(channels.wanted(), only);
        channels.remove(Kind::Shard, b"news");
        assert!(channels.wanted().is_empty());
    }
}
