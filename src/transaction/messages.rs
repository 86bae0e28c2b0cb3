//! The messages and keyspace events of a distributed transaction.
//!
//! Its messages are a part of a vote, so they are sent once if it is committed, whoever dies. Each partition sends its
//! notice as it commits, and the subscribers' nodes hold them all until the coordinator's connection releases them
//! (`engine/settle/messages.rs`).
//!
//! Subscribers get the events in the order of the commands. For that, the release lists the *uses* of keys in that order,
//! and each event names its use. A use is a key and the number of earlier commands that may have changed its partition.
//! The coordinator and the partition both count these commands, so they agree on the uses without a message.

use super::attempt::{Abort, Attempt};
use crate::config::notify;
use crate::engine::client::Client;
use crate::engine::table::command::Command;
use crate::engine::table::spec;
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::{Partition, PartitionSet, Sharding};
use crate::state::pubsub::beginning::Period;
use crate::state::pubsub::notice::{Cause, Message, Parts, Publisher, ReleasedRequest, bytes_of, use_of};
use crate::state::pubsub::outbox::Targets;
use crate::state::transaction::{
    Announcement, Ballot, Event, Mode, PartitionChange, TransactionId, fingerprint,
};
use shoal_protocol::resp::Args;
use std::sync::Arc;

/// Maximum number of keys whose events are delivered in the order of the commands. Those of further keys come in any
/// order.
const MAX_ORDERED_KEYS: usize = 1 << 16;
/// Maximum number of copies that one node makes of a message in a vote.
const COPIES: usize = 10;

/// Whether each command of a transaction that may change a partition ends with a [boundary](Event::boundary) there.
pub(super) fn has_boundaries(state: &State) -> bool {
    state.are_events_heard()
}

/// What an attempt has for subscribers, at its coordinator.
#[derive(Default)]
pub(super) struct Messages {
    /// The uses of keys, for [`ReleasedRequest::keys`]; `None` if no events are heard.
    pub(crate) keys: Option<Vec<u64>>,
    /// The length of `keys` before the last command.
    keys_before_command: usize,
    /// How many [boundaries](Event::boundary) each partition has among its events, if they [have any](has_boundaries).
    pub(crate) boundaries: Option<VecMap<u8, u64>>,
    published: Vec<Message>,
    targets: Targets,
    /// Whether this node has known all subscriptions when the attempt began.
    knows_subscriptions: bool,
    /// Set before it first goes by the subscriptions.
    period: Option<Arc<Period>>,
    /// The announcement that is sent with the votes.
    pub(crate) announcement: Option<Box<Announcement>>,
}

impl Messages {
    pub(super) fn new(state: &State) -> Messages {
        Messages {
            period: state.notifies(notify::CHANNELS).then(|| state.audience.beginnings.period()),
            keys: state.are_events_heard().then(Vec::new),
            boundaries: has_boundaries(state).then(VecMap::new),
            knows_subscriptions: state.is_in_touch(),
            ..Messages::default()
        }
    }

    /// Notes that a `command` runs in database `db`.
    pub(super) fn note_command(&mut self, sharding: &Sharding, db: usize, command: &Command, args: Args) {
        self.keys_before_command = self.keys.as_ref().map_or(0, Vec::len);
        if self.keys.is_some() && command.may_change() {
            spec::visit(command, args, &mut |at, _| {
                if let Some(key) = args.get(at) {
                    self.note_use(sharding, db, key);
                }
            });
        }
    }

    fn note_use(&mut self, sharding: &Sharding, db: usize, key: &[u8]) {
        if let Some(keys) = self.keys.as_mut().filter(|keys| keys.len() < MAX_ORDERED_KEYS) {
            let boundaries =
                self.boundaries.as_ref().and_then(|all| all.get(&sharding.partition_of(db, key)));
            keys.push(use_of(fingerprint(db, key), boundaries.copied().unwrap_or(0)));
        }
    }

    /// Notes that the last command ends with a boundary in these `partitions`.
    pub(super) fn note_boundary(&mut self, partitions: PartitionSet) {
        if let Some(boundaries) = &mut self.boundaries {
            partitions.iter().for_each(|partition| *boundaries.entry(partition).or_default() += 1);
        }
    }

    /// Orders the keys of the last command, which has run on copies, by its actual `events`. LMOVE, for example, raises
    /// the event for its second key first.
    pub(super) fn note_events(&mut self, sharding: &Sharding, events: &[Event]) {
        if let Some(keys) = self.keys.as_mut().filter(|keys| keys.len() < MAX_ORDERED_KEYS) {
            keys.truncate(self.keys_before_command);
            events.iter().for_each(|event| self.note_use(sharding, event.db, &event.key));
        }
    }

    /// Puts `message` behind the events of the commands so far.
    pub(super) fn place(&self, message: &mut Message) {
        message.cause = Cause::Publish(self.keys.as_ref().map_or(usize::MAX, Vec::len));
    }

    /// Adds those of the `messages` that may have subscribers. Fails on a node that has just started and does not know
    /// the subscriptions yet.
    pub(super) fn publish(&mut self, state: &State, mut messages: Vec<Message>) -> Result<(), Abort> {
        if messages.is_empty() {
            return Ok(());
        }
        if !self.knows_subscriptions {
            return Err(Abort::Unserved);
        }
        self.period.get_or_insert_with(|| state.audience.beginnings.period());
        messages.retain(|message| state.find_targets(message, &mut self.targets));
        self.published.append(&mut messages);
        Ok(())
    }

    /// Moves the messages into an announcement for the connection `client`.
    pub(super) fn announce(&mut self, state: &State, client: u64, is_held: bool) -> Box<Announcement> {
        let nodes = self.targets.iter().map(|outbox| outbox.node_or(state.cluster.me())).collect();
        Box::new(Announcement { client, is_held, nodes, messages: std::mem::take(&mut self.published) })
    }
}

impl Attempt {
    /// Prepares the announcement for the partitions, which are about to vote. `may_publish` holds their notices even
    /// without known messages, as a decider may still publish some.
    pub(super) fn announce(&mut self, may_publish: bool) {
        let state = &*self.origin.net.worker().state;
        let messages = &mut self.messages;
        let is_held = messages.keys.is_some() || !messages.published.is_empty() || may_publish;
        let is_needed = is_held || self.origin.caches;
        if !is_needed {
            return;
        }
        let mut announcement = messages.announce(state, self.origin.caller.client, is_held);
        let bytes = bytes_of(&announcement.messages);
        if !crate::memory::has_room(COPIES * bytes) || !state.fits_at_other_nodes(3 * bytes) {
            // The messages are too large for a vote, so they are sent with the release instead.
            messages.published = std::mem::take(&mut announcement.messages);
        }
        messages.announcement = Some(announcement);
    }

    /// After the commit: hands the messages and the held notices to the connection of `client`, which releases them to
    /// the subscribers.
    pub(super) fn release_messages(&mut self, client: &mut Client) {
        let Messages { keys, published, targets, announcement, .. } = std::mem::take(&mut self.messages);
        let is_held = announcement.is_some_and(|announcement| announcement.is_held);
        let holds = if is_held { vec![self.id.number] } else { Vec::new() };
        if holds.is_empty() && published.is_empty() {
            return;
        }
        let keys = keys.unwrap_or_default();
        client
            .conditions
            .messages
            .get_or_insert_default()
            .add_distributed(ReleasedRequest { holds, keys, messages: published }, &targets);
    }
}

/// An announcement at a partition that commits its transaction.
pub(super) struct Announcing {
    announcement: Box<Announcement>,
    /// The fingerprints of the written keys. The notice keeps its order among other notices about these.
    keys: Vec<u64>,
    parts: Parts,
}

impl Announcing {
    /// The `announcement` of a transaction that has these `locks`.
    pub(super) fn new(
        announcement: Box<Announcement>,
        locks: impl Iterator<Item = (Option<u64>, Mode)>,
    ) -> Announcing {
        let written = locks.filter(|(_, mode)| matches!(mode, Mode::Write | Mode::Ordered));
        let parts = Parts { count: 1, nodes: announcement.nodes.clone() };
        Announcing { announcement, keys: written.filter_map(|(key, _)| key).collect(), parts }
    }

    /// Makes this one of several notices, of which each voter of `ballot` sends one.
    pub(super) fn among(mut self, ballot: &Ballot) -> Announcing {
        self.parts.count = ballot.voters().iter().count();
        self
    }

    /// Makes this the notice of a decider. The other partitions send one only if their `changes` have events that are heard.
    pub(super) fn before(mut self, state: &State, changes: &[(u8, PartitionChange)]) -> Announcing {
        for (_, change) in changes {
            let targets = state.targets_of(&change.events);
            let nodes = Vec::from_iter(targets.iter().map(|outbox| outbox.node_or(state.cluster.me())));
            if !nodes.is_empty() {
                self.parts.count += 1;
                self.parts.nodes.retain(|node| nodes.contains(node));
            }
        }
        self
    }

    /// Completes the notice of `partition`, which has the events of transaction `id` and is about to send its entry.
    pub(super) fn tell(self, state: &State, id: TransactionId, partition: &mut Partition) {
        let Announcement { client, is_held, nodes, messages } = *self.announcement;
        let Some(replication) = &mut partition.replication else { return };
        for outbox in state.outboxes_of(&nodes).iter() {
            replication.draft(state).targets.add(outbox);
        }
        if let Some(notice) = replication.notice() {
            notice.publisher = Some(Publisher { node: id.node, client, generation: 0 });
            notice.hold = is_held.then_some(id.number);
            notice.keys.extend(self.keys);
            notice.messages.extend(messages);
            let is_one_of_several = self.parts.count > 1 && !self.parts.nodes.is_empty();
            notice.parts = is_one_of_several.then(|| Box::new(self.parts));
        }
    }
}
