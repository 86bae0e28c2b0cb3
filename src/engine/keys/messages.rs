//! Gives the messages and keyspace events of a request to its partitions, which send them with its changes
//! (`state/replication/notices.rs`).

use super::Keys;
use crate::engine::table::command::Command;
use crate::engine::table::spec;
use crate::state::keyspace::partition::Partition;
use crate::state::pubsub::notice::{Message, Notice};
use crate::state::transaction::fingerprint;
use shoal_protocol::resp::Args;

impl Keys<'_> {
    /// Publishes an `event` of `key` in database `db`, if its `class` is enabled.
    #[inline]
    pub(super) fn notify(&mut self, class: i64, event: &str, db: usize, key: &[u8]) {
        if self.state.notifies(class) {
            self.notify_held(class, event, db, key);
        }
    }

    #[cold]
    fn notify_held(&mut self, class: i64, event: &str, db: usize, key: &[u8]) {
        // All events go into the notice of the first partition, which keeps them in order. But if there are replicas, a
        // failover may keep the changes of one partition and lose those of another, so each event stays with its key's
        // partition.
        let has_no_replicas =
            |at: usize| self.held[at].1.replication.as_ref().is_some_and(|own| own.replicas.is_empty());
        let at = self
            .index_of(self.state.keyspace.partition_of(db, key))
            .map(|at| if has_no_replicas(at) && has_no_replicas(0) { 0 } else { at });
        self.state.notify(at.map(|at| &mut *self.held[at].1), class, event, db, key);
    }

    /// Publishes a message of a script or transaction that will not be undone.
    pub(super) fn publish(&mut self, message: Message) {
        let state = self.state;
        if !state.cluster.is_on() {
            return state.send_at_once(message);
        }
        let led = self
            .held
            .iter_mut()
            .map(|(_, partition)| &mut **partition)
            .find(|partition| Partition::is_led(partition));
        match led.and_then(|partition| partition.replication.as_mut()) {
            Some(replication) => replication.add_message(state, message, 0),
            None => self.rare().messages.push(message),
        }
    }

    /// The notices of the held partitions.
    #[inline]
    pub(crate) fn notices(&mut self) -> impl Iterator<Item = &mut Notice> {
        self.held.iter_mut().filter_map(|(_, partition)| partition.replication.as_mut()?.notice())
    }

    /// Whether the request has messages for any node.
    #[inline]
    pub(crate) fn has_messages(&mut self) -> bool {
        self.notices().next().is_some() || self.rare.as_ref().is_some_and(|rare| !rare.messages.is_empty())
    }

    /// Marks the request's notices with their publisher and their `hold`, if any. Returns false if there are no
    /// notices.
    pub(crate) fn sign_notices(&mut self, hold: Option<u64>) -> bool {
        let publisher = self.state.publisher(self.author);
        let mut has_notices = false;
        for notice in self.notices() {
            notice.publisher = Some(publisher);
            notice.hold = hold;
            has_notices = true;
        }
        self.rare().has_notices = has_notices;
        has_notices
    }

    /// Takes the messages that no partition has.
    pub(crate) fn take_unrecorded(&mut self) -> Vec<Message> {
        self.rare.as_mut().map(|rare| std::mem::take(&mut rare.messages)).unwrap_or_default()
    }

    /// Has the request's messages keep their order with others on the keys of a `command` in database `db`.
    #[inline]
    pub(crate) fn order_messages_by(&mut self, db: usize, command: &Command, args: Args) {
        if let Some(notice) = self.notices().next() {
            add_fingerprints(&mut notice.keys, db, command, args);
        }
    }
}

/// Appends the fingerprints of the keys that a `command` names in database `db`.
pub(crate) fn add_fingerprints(all: &mut Vec<u64>, db: usize, command: &Command, args: Args) {
    spec::visit(command, args, &mut |at, _| all.extend(args.get(at).map(|key| fingerprint(db, key))));
}
