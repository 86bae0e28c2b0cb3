//! Notices: the pub/sub messages and keyspace events that a write causes, kept until all subscribers' nodes have them.
//!
//! A notice is part of its write's entry, and is sent once the replicas have that entry. Every copy keeps it until the
//! primary says that it has arrived, and a new primary sends the remaining ones again. Receivers identify a notice by
//! its entry, and drop duplicates.
//!
//! Notices go to the hub, whose partition keeps in the same way what the hub passes on (`../pubsub/hub.rs`).
//!
//! The reply to a write waits for its notices and invalidations, so whatever a client does next comes after them.

use super::recent::EntryId;
use super::{Replication, Role, Waits, effect};
use crate::cluster::metadata::NodeId;
use crate::cluster::numbered::Numbered;
use crate::state::State;
use crate::state::pubsub::hub::{Dispatch, Passage};
use crate::state::pubsub::notice::{
    Addresses, Cause, Item, Message, Notice, Parcel, Route, bytes_of, decode_items, encode_items, use_of,
};
use crate::state::pubsub::outbox::{Arrivals, Outbox, Targets};
use crate::state::pubsub::tracking::Tracker;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// How often a recorded notice is copied in memory, in addition to once per replica: into the effect, the log and a
/// link.
const EXTRA_COPIES: usize = 3;

/// The notices of a partition that has had any lately.
#[derive(Default)]
pub(super) struct Notices {
    /// The notice of the command that holds the partition's lock.
    draft: Option<Draft>,
    /// The trackers for which the current command has caused invalidations.
    invalidated: Vec<Arc<Tracker>>,
    /// Its invalidations that have to wait for the replicas, each with its outbox.
    invalidations: Vec<(Arc<Outbox>, Item)>,
    /// The latest notices and invalidations that were sent. Replies to writes wait for their arrival.
    arrivals: Arrivals,
    /// The recorded notices that may not have arrived, the oldest first.
    kept: VecDeque<Kept>,
    /// At the primary: the last entry whose notice has arrived, until the replicas have been told so.
    arrived: Option<EntryId>,
    /// This node's id. Its local outbox has the node id 0, so effects for replicas use this id instead.
    me: NodeId,
    /// Invariant: set if there is a notice.
    uplink: Option<Arc<Outbox>>,
}

/// A notice whose command has not ended.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) notice: Notice,
    pub(crate) targets: Targets,
    /// See [`Targets::addresses`].
    knows_processes: bool,
    era: u64,
}

/// What an entry has for subscribers, while it may not have arrived.
struct Kept {
    entry: EntryId,
    cargo: Cargo,
    /// At the primary, once the notice is queued: the acknowledgements that it waits for, and its deliveries.
    sent: Option<(Waits, Arrivals)>,
}

enum Cargo {
    /// The notice of the entry's write, for the hub, and its nodes with their processes at the time. A replica of 0.4.0 needs those
    /// even if the parcel names none.
    Notice(Arc<Parcel>, Addresses),
    /// What this node has passed on as the hub.
    Dispatches { all: Vec<Dispatch>, is_recorded: bool },
}

/// Follows a [`Recorded`]. If the notice is empty, it stands for these dispatches of the hub.
#[derive(prost::Message)]
struct RecordedFields {
    #[prost(bytes = "vec", tag = "1")]
    items: Vec<u8>,
    /// The nodes of each item.
    #[prost(message, repeated, tag = "2")]
    addresses: Vec<Addresses>,
    /// The era of any other notice.
    #[prost(uint64, tag = "3")]
    era: u64,
}

/// The effect that tells a replica of notices. It is ignored when the log is loaded.
#[derive(Serialize, Deserialize)]
struct Recorded<I> {
    /// The notices up to this entry need no longer be kept.
    arrived: Option<EntryId>,
    /// A new notice to keep, with its target nodes and their processes.
    notice: Option<(I, Vec<(NodeId, u64)>)>,
}

impl Kept {
    /// The dispatches that only this node knows, and that may yet be lost with it.
    fn unrecorded(&self) -> &[Dispatch] {
        match &self.cargo {
            Cargo::Dispatches { all, is_recorded: false } if !self.has_arrived() => all,
            _ => &[],
        }
    }

    /// Whether a stream that the notice waits for is lost. The outboxes then skip it, as its write may be lost too.
    fn is_lost(&self) -> bool {
        self.sent.as_ref().is_some_and(|(waits, _)| waits.is_lost())
    }

    fn has_arrived(&self) -> bool {
        self.sent.as_ref().is_some_and(|(_, arrivals)| arrivals.are_done()) && !self.is_lost()
    }
}

impl Notices {
    /// Drops the notices that have arrived.
    fn prune(&mut self) {
        while let Some(kept) = self.kept.pop_front_if(|kept| kept.has_arrived()) {
            self.arrived = Some(kept.entry);
        }
    }

    /// Queues the recorded notices that are not queued yet. They are sent once `waits` are over.
    fn send_kept(&mut self, mut waits: Waits) {
        let mut first_unsent =
            self.kept.iter().rposition(|kept| kept.sent.is_some()).map_or(0, |last| last + 1);
        if let Some(last) = self.kept.range(..first_unsent).next_back() {
            let were_skipped = last.is_lost() || self.kept[0].is_lost();
            if were_skipped && !waits.is_lost() {
                // The partition no longer uses the lost stream, so no promotion will send them again.
                first_unsent = 0;
            } else if let Some((earlier, _)) = &last.sent
                && !last.has_arrived()
            {
                // If the earlier notice is skipped, the new ones must be too. Otherwise receivers would take it for a
                // duplicate when it is sent again.
                waits.append(earlier.of_replicas());
            }
        }
        for kept in self.kept.range_mut(first_unsent..) {
            let mut arrivals = Arrivals::default();
            match &kept.cargo {
                Cargo::Notice(parcel, _) => {
                    arrivals = submit(self.uplink.as_ref(), Arc::clone(parcel), &waits);
                    self.arrivals.extend(&arrivals);
                }
                Cargo::Dispatches { all, .. } => all.iter().for_each(|one| one.send(&waits, &mut arrivals)),
            }
            kept.sent = Some((waits.of_replicas(), arrivals));
        }
    }

    fn write(&self, effects: &mut Vec<u8>, arrived: Option<EntryId>, kept: &Kept) {
        match &kept.cargo {
            Cargo::Notice(parcel, addresses) => {
                let nodes = addresses.iter().collect();
                let recorded = Recorded { arrived, notice: Some((&parcel.item, nodes)) };
                let fields = RecordedFields { era: parcel.route.era, ..RecordedFields::default() };
                effect::write_notices(effects, &(recorded, Numbered(fields)));
            }
            Cargo::Dispatches { all, .. } => self.write_dispatches(effects, arrived, kept.entry, all.iter()),
        }
    }

    fn write_dispatches<'d>(
        &self,
        effects: &mut Vec<u8>,
        arrived: Option<EntryId>,
        entry: EntryId,
        all: impl Iterator<Item = &'d Dispatch> + Clone,
    ) {
        // A replica of 0.4.0 takes nothing but a notice, which it will send to no node.
        let empty = Item::Notice(Notice { entry: Some((0, entry)), ..Notice::default() });
        let dispatches = RecordedFields {
            items: encode_items(&Vec::from_iter(all.clone().map(|one| (0, Arc::clone(&one.parcel)))), 0),
            addresses: all.map(|one| one.addresses(self.me)).collect(),
            era: 0,
        };
        let recorded = Recorded { arrived, notice: Some((empty, Vec::new())) };
        effect::write_notices(effects, &(recorded, Numbered(dispatches)));
    }
}

impl Replication {
    fn notices_of(&mut self, state: &State) -> &mut Notices {
        let notices = self.notices.get_or_insert_default();
        notices.me = state.cluster.me();
        notices.uplink.get_or_insert_with(|| Arc::clone(&state.audience.uplink));
        notices
    }

    /// The notice of the current command, which is begun if there is none.
    pub(crate) fn draft(&mut self, state: &State) -> &mut Draft {
        self.notices_of(state).draft.get_or_insert_with(|| {
            // A notice that waits holds others up. So all nodes with subscribers need it, or they would get different orders.
            let mut draft =
                Draft { knows_processes: state.follows_map(), era: state.era(), ..Draft::default() };
            state.add_listeners(&mut draft.targets);
            draft
        })
    }

    /// The notice of the current command, if it has one.
    #[inline]
    pub(crate) fn notice(&mut self) -> Option<&mut Notice> {
        self.notices.as_mut()?.draft.as_mut().map(|draft| &mut draft.notice)
    }

    /// Adds a `message` to the notice of the current command, if it may have subscribers. For a keyspace event,
    /// `commands` is the number of its transaction's commands that came before it in this partition.
    pub(crate) fn add_message(&mut self, state: &State, mut message: Message, commands: u64) {
        let mut targets = Targets::default();
        if state.find_targets(&message, &mut targets) {
            let draft = self.draft(state);
            draft.targets.extend(&targets);
            if let Cause::Event(key) = message.cause {
                draft.notice.keys.push(key);
                message.cause = Cause::Event(use_of(key, commands));
            }
            draft.notice.messages.push(message);
        }
    }

    /// Makes the reply to the current command wait until the invalidations of `tracker` have reached their node.
    pub(crate) fn note_invalidated(&mut self, tracker: &Arc<Tracker>) {
        let invalidated = &mut self.notices.get_or_insert_default().invalidated;
        if !invalidated.iter().any(|other| Arc::ptr_eq(other, tracker)) {
            invalidated.push(Arc::clone(tracker));
        }
    }

    /// Has an invalidation of the current command go into its `outbox`, and leave once the replicas have the write.
    pub(crate) fn add_invalidation(&mut self, outbox: Arc<Outbox>, item: Item) {
        self.notices.get_or_insert_default().invalidations.push((outbox, item));
    }

    /// Makes the notice of the current command a part of its effects, which are about to become the last entry.
    #[cold]
    pub(super) fn record_notice(&mut self, partition: u8) {
        let entry = self.last_entry();
        let replicas = self.replicas.len();
        let Some(notices) = &mut self.notices else { return };
        let fits = |draft: &Draft| {
            crate::memory::has_room(bytes_of(&draft.notice.messages) * (EXTRA_COPIES + replicas))
        };
        let Some(mut draft) = notices.draft.take_if(|draft| replicas > 0 && fits(draft)) else {
            return;
        };
        draft.notice.entry = Some((partition, entry));
        let addresses =
            draft.targets.iter().map(|outbox| (outbox.node_or(notices.me), outbox.process())).collect();
        let kept = Kept { entry, cargo: Cargo::Notice(seal(draft, notices.me), addresses), sent: None };
        notices.prune();
        let arrived = notices.arrived.take();
        notices.write(&mut self.effects, arrived, &kept);
        notices.kept.push_back(kept);
    }

    /// At the hub, between two commands: gives `all` these dispatches the next places in the order of messages, and sends them.
    pub(crate) fn pass_on(&mut self, state: &State, partition: u8, all: Vec<Dispatch>) -> Passage {
        debug_assert!(self.role == Role::Primary);
        let (mut entry, replicas) = (self.last_entry(), self.replicas.len());
        let next = EntryId { epoch: self.epoch, sequence: self.sequence + 1 };
        let mut effects = std::mem::take(&mut self.effects);
        let notices = self.notices_of(state);
        notices.prune();
        // What only one node wants needs no record, as no other can disagree with it. But a successor must not send later items
        // without it: that node would then take it for a duplicate.
        let pending = || notices.kept.iter().flat_map(Kept::unrecorded).chain(&all);
        let bytes = || pending().map(|one| one.parcel.bytes).sum::<usize>();
        let is_recorded = replicas > 0
            && all.iter().any(Dispatch::is_shared)
            && crate::memory::has_room(bytes() * (EXTRA_COPIES + 2 + replicas));
        if is_recorded {
            entry = next;
            notices.write_dispatches(&mut effects, notices.arrived, entry, pending());
            notices.arrived = None;
            for kept in &mut notices.kept {
                if let Cargo::Dispatches { is_recorded, .. } = &mut kept.cargo {
                    *is_recorded = true;
                }
            }
        }
        notices.kept.push_back(Kept { entry, cargo: Cargo::Dispatches { all, is_recorded }, sent: None });
        self.effects = effects;
        self.commit_with(partition, super::Haste::NowUnawaited);
        let sent = self.notices.as_ref().and_then(|notices| notices.kept.back()?.sent.as_ref());
        let (replicas, arrivals) = sent.expect("a primary sends what it keeps");
        Passage { replicas: replicas.of_replicas(), arrivals: arrivals.clone() }
    }

    /// Queues the unsent invalidations and notices. They wait in their outboxes until the last entry is safe.
    #[cold]
    pub(super) fn send_notices(&mut self) {
        let mut waits = Waits::default();
        self.add_unsafe_entries(&mut waits);
        let Some(notices) = &mut self.notices else { return };
        // An entry may be sent amid a command, before the one that has its changes.
        if self.changed.is_empty() {
            for (outbox, item) in notices.invalidations.drain(..) {
                notices.arrivals.add(&outbox, outbox.push(Parcel::new(item), waits.of_replicas()));
            }
        }
        for tracker in notices.invalidated.drain(..) {
            tracker.flush(&mut notices.arrivals);
        }
        if self.role == Role::Primary {
            notices.send_kept(waits.of_replicas());
        }
        if let Some(draft) = notices.draft.take() {
            notices.arrivals.extend(&submit(notices.uplink.as_ref(), seal(draft, notices.me), &waits));
        }
    }

    /// At a new primary: sends all notices that may not have arrived.
    pub(super) fn send_notices_again(&mut self) {
        if let Some(notices) = &mut self.notices {
            notices.kept.iter_mut().for_each(|kept| kept.sent = None);
            self.send_notices();
        }
    }

    /// Makes a reply wait for all notices and invalidations so far.
    #[inline]
    pub(crate) fn add_arrivals(&self, waits: &mut Waits) {
        if let Some(notices) = &self.notices {
            waits.add_arrivals(&notices.arrivals);
        }
    }

    /// Applies an [effect](Recorded) at a replica; `None` if it cannot be read.
    pub(crate) fn apply_notices(&mut self, state: &State, effect: &[u8]) -> Option<()> {
        let (Recorded::<Item> { arrived, notice }, Numbered::<RecordedFields>(fields)) =
            postcard::from_bytes(effect).ok()?;
        let notices = self.notices_of(state);
        notices.kept.drain(..notices.kept.partition_point(|kept| Some(kept.entry) <= arrived));
        let Some((item, nodes)) = notice else { return Some(()) };
        let Item::Notice(Notice { entry: Some((_, entry)), .. }) = item else { return None };
        let cargo = if fields.items.is_empty() {
            let addresses = Addresses::from_iter(nodes);
            let route = Route { era: fields.era, ..Route::new(Some(addresses.clone())) };
            Cargo::Notice(Parcel::routed(item, route), addresses)
        } else {
            let items = decode_items(&fields.items).ok()?.all.into_iter().zip(&fields.addresses);
            let all = items
                .map(|((_, item, route), to)| Dispatch::recorded(state, Parcel::routed(item, route), to));
            Cargo::Dispatches { all: all.collect(), is_recorded: true }
        };
        notices.kept.push_back(Kept { entry, cargo, sent: None });
        Some(())
    }

    /// Appends the effects that give another copy the notices that may not have arrived.
    pub(crate) fn write_notices(&self, effects: &mut Vec<u8>) {
        if let Some(notices) = &self.notices {
            notices.kept.iter().for_each(|kept| notices.write(effects, None, kept));
        }
    }

    /// Drops all notices. Call it when the partition's copy is replaced.
    pub(crate) fn forget_notices(&mut self) {
        self.notices = None;
    }

    /// Frees the notices that have arrived, here and at the replicas. Call it between two commands, a few times a second.
    pub(crate) fn tidy_notices(&mut self, partition: u8) {
        let Some(notices) = &mut self.notices else { return };
        if self.role == Role::Primary {
            notices.prune();
            if let Some(arrived) = notices.arrived.take()
                && !self.replicas.is_empty()
            {
                effect::write_notices(
                    &mut self.effects,
                    &Recorded::<Item> { arrived: Some(arrived), notice: None },
                );
            }
            self.commit_with(partition, super::Haste::NowUnawaited);
        }
        self.notices.take_if(|notices| {
            notices.kept.is_empty() && notices.invalidations.is_empty() && notices.arrivals.are_done()
        });
    }
}

/// Puts `parcel` into the `uplink`, to be sent once the replicas in `waits` have acknowledged.
fn submit(uplink: Option<&Arc<Outbox>>, parcel: Arc<Parcel>, waits: &Waits) -> Arrivals {
    let (uplink, mut arrivals) = (uplink.expect("there is a notice"), Arrivals::default());
    arrivals.add(uplink, uplink.submit(parcel, waits.of_replicas()));
    arrivals
}

/// Turns a finished notice of the node `me` into a parcel.
fn seal(Draft { mut notice, targets, knows_processes, era }: Draft, me: NodeId) -> Arc<Parcel> {
    notice.keys = super::sorted_unique(notice.keys);
    notice.messages.shrink_to_fit();
    Parcel::routed(Item::Notice(notice), Route { era, ..Route::new(targets.addresses(me, knows_processes)) })
}
