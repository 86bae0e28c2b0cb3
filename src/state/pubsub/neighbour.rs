//! Another member or a listed gateway, as pub/sub and client-side caching see it: what it is told, and what it tells.

use super::notice::{Item, Items, Publisher, Route, UNCACHED, UNTRACKED};
use super::outbox::Outbox;
use super::remote_subscribers::RemoteSubscribers;
use super::tracking::{self, Mode, NOBODY, Tracker};
use crate::cluster::gateways::is_gateway;
use crate::cluster::link::Sender;
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::keyspace::partition::{PartitionSet, partition_of};
use crate::state::sync::event_count::EventCount;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// In place of a lease epoch: none.
const NEVER: u64 = u64::MAX;

/// Another member, or a listed gateway.
pub(crate) struct Neighbour {
    pub(crate) outbox: Arc<Outbox>,
    pub(super) subscribers: RwLock<RemoteSubscribers>,
    /// The number of the last item about this node's subscriptions.
    pub(super) interest: AtomicU64,
    /// The lease epochs of the last probe, and of the last one that it has answered.
    probed: AtomicU64,
    echoed: AtomicU64,
    /// The numbers of the last barrier that it has been sent, of the last that it has passed, and of its own that awaits an answer; or 0.
    barrier_sent: AtomicU64,
    barrier_passed: AtomicU64,
    pub(super) barrier_owed: AtomicU64,
    /// Whether its present process knows of the hub, as those of 0.4.0 do not; `None` until it has sent anything.
    knows_hub: Mutex<Option<bool>>,
    /// The links with it, by [`Opener`]. A node that is down has only those that it has opened.
    links: Mutex<[Option<Sender>; 2]>,
    /// Counts the changes of `links`.
    pub(crate) linked: EventCount,
    /// Locked while its items are taken in, which may come by two links at once.
    inbox: Mutex<Inbox>,
    /// Tracks the keys that its clients have read here; made for the first of them.
    reader: RwLock<Option<Arc<Tracker>>>,
}

/// The node that has opened a link.
#[derive(Clone, Copy)]
pub(crate) enum Opener {
    This,
    Neighbour,
}

#[derive(Default)]
struct Inbox {
    /// The number of the last item of its present process.
    received: u64,
    /// Tracks the prefixes of its clients.
    listener: Option<Arc<Tracker>>,
    /// The connections of this node to which its clients redirect their invalidations.
    redirected: BTreeSet<u64>,
}

impl Neighbour {
    pub(super) fn new(node: NodeId) -> Neighbour {
        Neighbour {
            outbox: Arc::new(Outbox::new(node)),
            subscribers: RwLock::default(),
            interest: AtomicU64::new(0),
            probed: AtomicU64::new(NEVER),
            echoed: AtomicU64::new(NEVER),
            barrier_sent: AtomicU64::new(0),
            barrier_passed: AtomicU64::new(0),
            barrier_owed: AtomicU64::new(0),
            knows_hub: Mutex::default(),
            links: Mutex::default(),
            linked: EventCount::default(),
            inbox: Mutex::default(),
            reader: RwLock::default(),
        }
    }

    /// Whether it has answered a probe in this lease epoch. If not, it is sent one.
    pub(super) fn is_current(&self, state: &State) -> bool {
        let epoch = state.cluster.lease_epoch();
        let is_current = self.echoed.load(Ordering::Acquire) == epoch;
        if !is_current && self.probed.load(Ordering::Acquire) != epoch {
            self.probe(state);
        }
        is_current
    }

    /// Whether it is known to have subscribers or a wide coverage, or is not [current](Neighbour::is_current).
    pub(super) fn may_have_subscribers(&self, state: &State) -> bool {
        !self.is_current(state) || self.subscribers.read().hears_any()
    }

    /// Notes that it may have subscriptions that this node does not know, or the other way round.
    pub(super) fn doubt(&self) {
        self.echoed.store(NEVER, Ordering::Release);
        self.barrier_sent.store(0, Ordering::Release);
    }

    /// Whether it has passed the barrier with this `number`. If not, it is sent that as soon as it is [current](Neighbour::is_current).
    pub(super) fn has_passed(&self, state: &State, number: u64) -> bool {
        if !self.outbox.is_open() || !self.is_current(state) {
            return false;
        }
        let knows_barriers = self.knows_hub();
        if knows_barriers == Some(true) && self.barrier_sent.swap(number, Ordering::AcqRel) != number {
            self.outbox.tell(Item::Barrier(number));
        }
        knows_barriers == Some(false) || self.barrier_passed.load(Ordering::Acquire) == number
    }

    /// Answers its barrier with this `number`, unless it has sent another meanwhile.
    pub(crate) fn answer_barrier(&self, number: u64) {
        if self.barrier_owed.compare_exchange(number, 0, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            self.outbox.tell(Item::Passed(number));
        }
    }

    pub(crate) fn probe(&self, state: &State) {
        let epoch = state.cluster.lease_epoch();
        self.probed.store(epoch, Ordering::Release);
        self.outbox.tell(Item::Probe(epoch));
    }

    pub(crate) fn knows_hub(&self) -> Option<bool> {
        *self.knows_hub.lock()
    }

    /// The open link of this `opener`.
    fn link_of(&self, opener: Opener) -> Option<Sender> {
        self.links.lock()[opener as usize].clone().filter(|sender| sender.closed().is_none())
    }

    /// Any open link.
    pub(crate) fn link(&self) -> Option<Sender> {
        self.link_of(Opener::This).or_else(|| self.link_of(Opener::Neighbour))
    }

    /// Notes a sign of life on the link of `sender`. False if that is with a process which the map does not know yet, or no longer.
    pub(crate) fn attach(self: &Arc<Self>, state: &State, sender: &Sender, opener: Opener) -> bool {
        if !self.links.lock()[opener as usize].as_ref().is_some_and(|known| known.is_same(sender)) {
            let (map, peer) = (state.cluster.map(), sender.peer());
            let is_unknown = if is_gateway(peer.node) {
                peer.incarnation != self.outbox.process()
            } else {
                map.is_up(peer.node) && !map.runs(peer.node, peer.incarnation)
            };
            if sender.closed().is_some() || is_unknown {
                return false;
            }
            self.note_process(state, peer.incarnation);
            if let Some(replaced) = self.links.lock()[opener as usize].replace(sender.clone()) {
                replaced.close();
            }
            self.linked.increase();
        }
        if !self.outbox.is_open() {
            state.open_to(self);
        }
        true
    }

    /// Notes its present `process`, or 0 if it is no member any more, and forgets all about an earlier one.
    pub(super) fn note_process(&self, state: &State, process: u64) {
        if self.outbox.process() == process {
            return;
        }
        let mut inbox = self.inbox.lock();
        let former = self.outbox.process.swap(process, Ordering::AcqRel);
        if [0, process].contains(&former) {
            return;
        }
        self.outbox.note_restart(former);
        *self.knows_hub.lock() = None;
        self.doubt();
        self.barrier_owed.store(0, Ordering::Release);
        *self.subscribers.write() = RemoteSubscribers::default();
        let reader = self.reader.write().take();
        reader.iter().chain(&inbox.listener).for_each(|tracker| state.tracking.stop(tracker));
        self.end_contact(state, &inbox);
        *inbox = Inbox::default();
    }

    /// Stops waiting for it, as it is down and silent.
    pub(super) fn give_up(&self, state: &State) {
        self.end_contact(state, &self.inbox.lock());
    }

    fn end_contact(&self, state: &State, inbox: &Inbox) {
        let was_open = self.outbox.is_open();
        self.outbox.close();
        std::mem::take(&mut *self.links.lock()).iter().flatten().for_each(Sender::close);
        // A gateway has no keys, and may go on publishing.
        if is_gateway(self.outbox.node) {
            return;
        }
        state.release_orphans_of(self.outbox.node);
        self.invalidate(state, inbox);
        // It has not waited for a node that is down, and can no longer say what that has missed. And no successor sends the notices of
        // a partition without another copy, whose writes may come back from its disk.
        let (map, node) = (state.cluster.map(), self.outbox.node);
        let is_last_copy = |holders: &[NodeId]| {
            holders.contains(&node) && holders.iter().all(|other| *other == node || !map.is_up(*other))
        };
        if was_open
            && (!state.is_up() || map.partitions.iter().any(|assignment| is_last_copy(&assignment.in_sync)))
        {
            state.close_subscribers();
        }
    }

    /// Invalidates all that may have changed at this neighbour without a word.
    pub(crate) fn invalidate_all(&self, state: &State) {
        self.invalidate(state, &self.inbox.lock());
    }

    fn invalidate(&self, state: &State, inbox: &Inbox) {
        state.invalidate_keys_of(self.outbox.node);
        state.tracking.missed();
        for client in inbox.redirected.iter().filter_map(|id| state.clients.get(*id)) {
            tracking::push_invalidation(&client, true, None);
        }
    }

    /// The tracker for the keys that are read here for its clients; `None` if it could not be told of their changes.
    pub(crate) fn reader(&self, state: &State) -> Option<Arc<Tracker>> {
        if !self.outbox.is_open() {
            return None;
        }
        let known = self.reader.read().clone();
        let begin = || {
            let reader = Tracker::of_node(&self.outbox, Mode::All, Vec::new());
            state.tracking.start(&reader);
            reader
        };
        known.or_else(|| Some(Arc::clone(self.reader.write().get_or_insert_with(begin))))
    }

    /// Takes in the `items` of its `process`, apart from those whose numbers have come before.
    pub(crate) fn receive(self: &Arc<Self>, state: &State, process: u64, items: Items) {
        let mut inbox = self.inbox.lock();
        if process != self.outbox.process() {
            return;
        }
        state.audience.eras.note(items.era);
        if self.knows_hub.lock().replace(items.knows_hub).is_none() {
            state.audience.contacts.increase();
        }
        for (number, item, route) in items.all {
            if number > inbox.received {
                inbox.received = number;
                self.take_in(state, &mut inbox, item, &route);
            }
        }
    }

    fn take_in(self: &Arc<Self>, state: &State, inbox: &mut Inbox, item: Item, route: &Route) {
        let node = self.outbox.node;
        match item {
            Item::Begin { has_missed } => {
                self.doubt();
                *self.subscribers.write() = RemoteSubscribers::default();
                self.probe(state);
                if has_missed && !is_gateway(node) {
                    state.close_subscribers();
                    self.invalidate(state, inbox);
                }
            }
            Item::Subscribers(counts) => {
                let mut subscribers = self.subscribers.write();
                counts.iter().for_each(|(kind, name, count)| subscribers.set(*kind, name, *count));
                if route.coverage.is_some() {
                    subscribers.coverage = route.coverage();
                }
            }
            Item::Prefixes(prefixes) => self.track_prefixes(state, inbox, prefixes),
            Item::Probe(number) => state.echo(&self.outbox, number),
            Item::Echo(epoch) => {
                self.echoed.store(epoch, Ordering::Release);
                state.audience.contacts.increase();
            }
            Item::Barrier(number) => {
                self.barrier_owed.store(number, Ordering::Release);
                state.audience.contacts.increase();
            }
            Item::Passed(number) => {
                self.barrier_passed.store(number, Ordering::Release);
                state.audience.contacts.increase();
            }
            Item::MarkedDown => state.close_subscribers(),
            Item::Repeat => state.repeat_to(self),
            Item::Notice(_) | Item::Relayed(_) => state.deliver_once(&item, route),
            Item::Release(client, steps) => state.deliver_steps(
                Publisher { node, client, generation: self.outbox.generation_of(None) },
                &steps,
            ),
            Item::Changed(change) => {
                state.tracking.changed_there(&mut state.keyspace.enter(partition_of(&change.key)), &change)
            }
            Item::Broadcast(changes) => state.tracking.changed_elsewhere(&changes),
            // A gateway hears of a flush in no other way.
            Item::Replaced if state.cluster.is_gateway() => {
                state.tracking.flushed();
                state.invalidate_keys_of(node);
            }
            Item::Replaced => {
                // Without a partition that commits it, this node has told of a flush while old values could be read. The item
                // does not say whether it is of a flush or a swap.
                if !PartitionSet::ALL.iter().any(|partition| state.cluster.leads(partition)) {
                    state.tracking.missed();
                }
                state.invalidate_keys_of(node);
            }
            Item::Redirects(id) => {
                if inbox.redirected.len() > 2 * state.clients.len() {
                    inbox.redirected.retain(|id| state.clients.get(*id).is_some());
                }
                inbox.redirected.insert(id);
            }
            Item::Invalidate(UNCACHED, Some(keys)) => state.untrack_for(node, &keys),
            Item::Invalidate(UNTRACKED, Some(keys)) => {
                for key in &keys {
                    state.tracking.forget(&mut state.keyspace.enter(partition_of(key)), key, NOBODY);
                }
            }
            Item::Invalidate(id, keys) => match state.clients.get(id) {
                Some(client) => {
                    let keys = keys.as_ref().map(|keys| Vec::from_iter(keys.iter().map(Vec::as_slice)));
                    tracking::push_invalidation(&client, true, keys.as_deref());
                }
                None => _ = self.outbox.tell(Item::Gone(id)),
            },
            Item::Gone(id) => state.tracking.note_gone(id),
            Item::GatewayGone(gateway) => state.release_orphans_of(gateway),
        }
    }

    fn track_prefixes(&self, state: &State, inbox: &mut Inbox, mut prefixes: Vec<Vec<u8>>) {
        prefixes.sort_unstable();
        prefixes.dedup();
        let prefixes = Vec::from_iter(prefixes.into_iter().map(Vec::into_boxed_slice));
        let listener =
            (!prefixes.is_empty()).then(|| Tracker::of_node(&self.outbox, Mode::Broadcast, prefixes));
        if let Some(listener) = &listener {
            state.tracking.start(listener);
        }
        if let Some(before) = std::mem::replace(&mut inbox.listener, listener) {
            state.tracking.stop(&before);
        }
    }
}
