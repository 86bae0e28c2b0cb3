//! The channels and patterns that a connection has subscribed to.

use crate::state::pubsub::Kind;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A channel or a pattern.
pub(crate) type Topic = (Kind, Box<[u8]>);
/// The subscriptions that have begun (true) or ended since upstream servers were last told.
pub(crate) type Changes = Arc<Mutex<Vec<(Topic, bool)>>>;

/// The subscriptions of a connection. Sorted, so that leaving all of them is confirmed in an order that
/// clients can expect.
#[derive(Default)]
pub(crate) struct Subscriptions {
    channels: BTreeSet<Box<[u8]>>,
    patterns: BTreeSet<Box<[u8]>>,
    shards: BTreeSet<Box<[u8]>>,
    /// Set once the connection also subscribes at upstream servers.
    changes: Option<Changes>,
}

impl Subscriptions {
    fn of(&mut self, kind: Kind) -> &mut BTreeSet<Box<[u8]>> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shards,
        }
    }

    /// Begins to note changes, the first of which are the present subscriptions.
    pub(crate) fn relay(&mut self) -> Changes {
        let mut present = Vec::new();
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            present.extend(self.of(kind).iter().map(|name| ((kind, name.clone()), true)));
        }
        Arc::clone(self.changes.insert(Arc::new(Mutex::new(present))))
    }

    pub(crate) fn is_relayed(&self) -> bool {
        self.changes.is_some()
    }

    fn note(&self, kind: Kind, name: &[u8], begins: bool) {
        if let Some(changes) = &self.changes {
            changes.lock().push(((kind, name.into()), begins));
        }
    }

    /// Adds a name; false if it is there already.
    pub(crate) fn insert(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.note(kind, name, true);
        self.of(kind).insert(name.into())
    }

    /// Removes a name; false if it is not there.
    pub(crate) fn remove(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.note(kind, name, false);
        self.of(kind).remove(name)
    }

    /// Removes all names of a kind.
    pub(crate) fn take(&mut self, kind: Kind) -> Vec<Box<[u8]>> {
        std::mem::take(self.of(kind)).into_iter().inspect(|name| self.note(kind, name, false)).collect()
    }

    /// How many names of `kind` there are.
    pub(crate) fn len(&self, kind: Kind) -> usize {
        match kind {
            Kind::Channel => self.channels.len(),
            Kind::Pattern => self.patterns.len(),
            Kind::Shard => self.shards.len(),
        }
    }

    /// The count shown in confirmations, where channels and patterns are counted together.
    pub(crate) fn counted_with(&self, kind: Kind) -> usize {
        match kind {
            Kind::Shard => self.shards.len(),
            Kind::Channel | Kind::Pattern => self.channels.len() + self.patterns.len(),
        }
    }

    /// Whether there are no subscriptions.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty() && self.shards.is_empty()
    }
}
