//! A consumer group: its position in the stream, its consumers, and the entries that are not acknowledged
//! yet.
//!
//! Invariant: each consumer counts the ids in `pending` that name it. The indexes `by_consumer` and `by_time` are built
//! when they are first needed, and agree with `pending` from then on: a group that only reads and acknowledges needs none.

use super::StreamId;
use super::checkpoint::Recording;
use crate::defrag::Mover;
use crate::journal::Journal;
use crate::prefetch::{prefetch, prefetch_lines};
use crate::table::LookupStage;
use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

/// An entry that was delivered but not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    /// The consumer that received the entry; `None` if it has given the entry back.
    pub consumer: Option<Arc<[u8]>>,
    /// Time of the last delivery, as Unix time in ms. Without a consumer it is far below 0, and ascends in the order
    /// in which the entries were given back.
    pub delivered_ms: i64,
    /// Number of deliveries.
    pub deliveries: u64,
}

impl Pending {
    /// The time of the last delivery as clients and dumps have it: 0 without a consumer.
    pub fn shown_ms(&self) -> i64 {
        if self.consumer.is_some() { self.delivered_ms } else { 0 }
    }
}

/// A consumer of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// Time of the consumer's last request, as Unix time in ms.
    pub seen_ms: i64,
    /// Time of the last delivery to the consumer, as Unix time in ms; -1 for never.
    pub active_ms: i64,
    pending: usize,
}

impl Consumer {
    /// Number of entries this consumer has not acknowledged.
    pub fn pending_len(&self) -> usize {
        self.pending
    }
}

/// A consumer group.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The id of the last entry delivered to any consumer.
    pub last_id: StreamId,
    /// Number of entries delivered up to `last_id`, if known.
    pub entries_read: Option<u64>,
    pending: BTreeMap<StreamId, Pending>,
    consumers: BTreeMap<Arc<[u8]>, Consumer>,
    /// The pending entries of each consumer, for groups in which these have been asked for.
    by_consumer: OnceLock<BTreeMap<Arc<[u8]>, BTreeSet<StreamId>>>,
    /// The pending entries by time of delivery, for groups whose idle entries have been asked for or given back.
    by_time: OnceLock<BTreeSet<(i64, StreamId)>>,
    journal: Journal,
    pub(super) recording: Recording,
}

/// Pending entries that belong to no group yet.
#[derive(Default)]
pub struct LoosePending {
    entries: BTreeMap<StreamId, Pending>,
    /// How many of them each consumer has.
    counts: BTreeMap<Arc<[u8]>, usize>,
}

impl LoosePending {
    /// Adds an entry that is not pending yet.
    pub fn insert(&mut self, id: StreamId, consumer: Option<&[u8]>, delivered_ms: i64, deliveries: u64) {
        let known = |name| self.counts.get_key_value(name).map(|(name, _)| Arc::clone(name));
        let consumer = consumer.map(|name| known(name).unwrap_or_else(|| name.into()));
        if let Some(name) = &consumer {
            *self.counts.entry(Arc::clone(name)).or_default() += 1;
        }
        self.entries.insert(id, Pending { consumer, delivered_ms, deliveries });
    }

    pub fn get(&self, id: StreamId) -> Option<&Pending> {
        self.entries.get(&id)
    }

    pub fn remove(&mut self, id: StreamId) {
        let consumer = self.entries.remove(&id).and_then(|pending| pending.consumer);
        if let Some(count) = consumer.and_then(|name| self.counts.get_mut(&name)) {
            *count -= 1;
        }
    }
}

/// A part of a group as it was before a change; `None` if it did not exist.
pub(super) enum GroupChange {
    Pending(StreamId, Option<Pending>),
    Consumer(Arc<[u8]>, Option<Consumer>),
}

impl Group {
    /// A group that starts after `last_id`.
    pub fn new(last_id: StreamId, entries_read: Option<u64>) -> Group {
        Group { last_id, entries_read, ..Group::default() }
    }

    /// The entries that are not acknowledged, ordered by id.
    pub fn pending(&self) -> &BTreeMap<StreamId, Pending> {
        &self.pending
    }

    /// The ids of the entries that the consumer `name` has not acknowledged, from `start` on.
    pub fn pending_of(&self, name: &[u8], start: StreamId) -> impl Iterator<Item = &StreamId> + use<'_> {
        let has_any = self.consumers.get(name).is_some_and(|consumer| consumer.pending > 0);
        let ids = has_any.then(|| &self.by_consumer()[name]);
        ids.into_iter().flat_map(move |ids| ids.range(start..))
    }

    /// The ids of the pending entries of each consumer that has any, without leaving an index behind.
    pub(crate) fn pending_of_all(&self) -> BTreeMap<&Arc<[u8]>, Vec<StreamId>> {
        let mut ids: BTreeMap<_, Vec<StreamId>> = BTreeMap::new();
        for (id, pending) in &self.pending {
            pending.consumer.iter().for_each(|name| ids.entry(name).or_default().push(*id));
        }
        debug_assert!(
            self.consumers
                .iter()
                .all(|(name, consumer)| consumer.pending == ids.get(name).map_or(0, Vec::len)),
            "a consumer has miscounted its pending entries"
        );
        ids
    }

    fn by_consumer(&self) -> &BTreeMap<Arc<[u8]>, BTreeSet<StreamId>> {
        let indexed = |(name, ids): (_, Vec<StreamId>)| (Arc::clone(name), ids.into_iter().collect());
        self.by_consumer.get_or_init(|| self.pending_of_all().into_iter().map(indexed).collect())
    }

    /// Prefetches the data of one `step` on the way to the first consumer and to the newest pending entries.
    pub(super) fn approach(&self, step: LookupStage) {
        // A B-tree does not tell where its nodes are, but the loads of a walk overlap with those of the next walks.
        match step {
            LookupStage::Table | LookupStage::Segment => prefetch_lines(std::ptr::from_ref(self).cast(), 2),
            LookupStage::Place => {
                black_box((self.consumers.first_key_value(), self.pending.last_key_value()));
            }
            LookupStage::Item => {
                if let Some((name, consumer)) = self.consumers.first_key_value() {
                    prefetch(name.as_ptr());
                    prefetch(std::ptr::from_ref(consumer).cast());
                }
            }
        }
    }

    /// Number of pending entries without a consumer.
    pub fn released_len(&self) -> usize {
        self.pending.len() - self.consumers.values().map(|consumer| consumer.pending).sum::<usize>()
    }

    /// A copy in which no entry is pending.
    pub(crate) fn without_pending(&self) -> Group {
        let idle = |consumer: &Consumer| Consumer { pending: 0, ..*consumer };
        let consumers =
            self.consumers.iter().map(|(name, consumer)| (name.clone(), idle(consumer))).collect();
        Group { consumers, ..Group::new(self.last_id, self.entries_read) }
    }

    /// A copy in which only these `ids` are pending. Those without a consumer are given back in this order.
    pub(super) fn excerpt(&self, ids: &[StreamId]) -> Group {
        let mut excerpt = self.without_pending();
        for (id, pending) in ids.iter().filter_map(|id| self.pending.get_key_value(id)) {
            match &pending.consumer {
                Some(consumer) => excerpt.deliver(*id, consumer, pending.delivered_ms, pending.deliveries),
                None => excerpt.release(*id, pending.deliveries),
            }
        }
        excerpt
    }

    /// Gives a copy [without pending entries](Group::without_pending) those of its original.
    pub fn set_pending(&mut self, LoosePending { entries, counts }: LoosePending) {
        self.pending = entries;
        self.by_consumer = OnceLock::new();
        self.by_time = OnceLock::new();
        for (name, consumer) in &mut self.consumers {
            consumer.pending = counts.get(name).copied().unwrap_or(0);
        }
    }

    /// The inverse of [`Group::set_pending`].
    pub fn take_pending(&mut self) -> LoosePending {
        let counts = self.consumers.iter().map(|(name, consumer)| (Arc::clone(name), consumer.pending));
        let loose = LoosePending { counts: counts.collect(), entries: std::mem::take(&mut self.pending) };
        self.set_pending(LoosePending::default());
        loose
    }

    /// The journal of the pending entries.
    pub fn journal(&mut self) -> &mut Journal {
        &mut self.journal
    }

    /// Undoes the latest change that has not been undone yet.
    pub(super) fn undo(&mut self, change: GroupChange) {
        match change {
            GroupChange::Pending(id, Some(pending)) => self.insert(id, pending),
            GroupChange::Pending(id, None) => drop(self.remove(id)),
            GroupChange::Consumer(name, Some(consumer)) => _ = self.consumers.insert(name, consumer),
            GroupChange::Consumer(name, None) => _ = self.remove_consumer(&name),
        }
    }

    /// Saves the consumer `name` before it changes.
    #[inline]
    fn save_consumer(&mut self, name: &[u8]) {
        self.recording.save_in_group(|| match self.consumers.get_key_value(name) {
            Some((name, consumer)) => GroupChange::Consumer(Arc::clone(name), Some(consumer.clone())),
            None => GroupChange::Consumer(name.into(), None),
        });
    }

    /// The consumers by name.
    pub fn consumers(&self) -> &BTreeMap<Arc<[u8]>, Consumer> {
        &self.consumers
    }

    /// The consumer `name`, marked as seen at `now_ms`. Creates it if necessary and returns whether it did.
    pub fn consumer(&mut self, name: &[u8], now_ms: i64) -> (&mut Consumer, bool) {
        self.save_consumer(name);
        let new = !self.consumers.contains_key(name);
        if new {
            let consumer = Consumer { seen_ms: now_ms, active_ms: -1, pending: 0 };
            self.consumers.insert(name.into(), consumer);
        }
        let consumer = self.consumers.get_mut(name).expect("just made");
        consumer.seen_ms = now_ms;
        (consumer, new)
    }

    /// Records that `id` was delivered to `consumer`, which must exist, and removes it from its previous
    /// consumer.
    pub fn deliver(&mut self, id: StreamId, consumer: &[u8], delivered_ms: i64, deliveries: u64) {
        // Most entries are new, which is known without a search.
        if self.pending.last_key_value().is_some_and(|(last, _)| id <= *last) {
            self.forget(id);
        }
        self.save_consumer(consumer);
        let only = Bound::Included(consumer);
        if let Some((name, owner)) = self.consumers.range_mut::<[u8], _>((only, only)).next() {
            owner.pending += 1;
            let consumer = Some(Arc::clone(name));
            self.insert(id, Pending { consumer, delivered_ms, deliveries });
        }
    }

    /// Makes `id` pending without a consumer: whoever asks for idle entries may have it at once. It comes
    /// after those given back before, so that an entry that fails again and again does not keep them waiting.
    pub fn release(&mut self, id: StreamId, deliveries: u64) {
        self.forget(id);
        let last = self.by_time().range(..(i64::MIN / 2, StreamId::MIN)).next_back();
        let delivered_ms = last.map_or(i64::MIN, |(delivered_ms, _)| delivered_ms + 1);
        self.insert(id, Pending { consumer: None, delivered_ms, deliveries });
    }

    fn insert(&mut self, id: StreamId, mut pending: Pending) {
        debug_assert!(!self.pending.contains_key(&id), "the indexes and counts would keep the old entry");
        // Clients read the number as a signed one.
        pending.deliveries = pending.deliveries.min(i64::MAX as u64);
        if let Some(by_time) = self.by_time.get_mut() {
            by_time.insert((pending.delivered_ms, id));
        }
        if let (Some(by_consumer), Some(name)) = (self.by_consumer.get_mut(), &pending.consumer) {
            by_consumer.entry(Arc::clone(name)).or_default().insert(id);
        }
        self.journal.note(&id.name());
        self.recording.save_in_group(|| GroupChange::Pending(id, None));
        self.pending.insert(id, pending);
    }

    /// The pending entries by time of delivery, each with that time.
    pub fn by_time(&self) -> &BTreeSet<(i64, StreamId)> {
        let all = self.pending.iter().map(|(id, pending)| (pending.delivered_ms, *id));
        self.by_time.get_or_init(|| all.collect())
    }

    /// Records another delivery of a pending `id` to the same consumer.
    pub fn redeliver(&mut self, id: StreamId, now_ms: i64) {
        if let Some(mut pending) = self.remove(id) {
            pending.delivered_ms = now_ms;
            pending.deliveries += 1;
            self.insert(id, pending);
        }
    }

    /// Removes `id` from the pending entries; returns false if it was not pending.
    pub fn forget(&mut self, id: StreamId) -> bool {
        let Some(pending) = self.remove(id) else { return false };
        let Some(name) = pending.consumer else { return true };
        self.save_consumer(&name);
        if let Some(owner) = self.consumers.get_mut(&name) {
            owner.pending -= 1;
        }
        true
    }

    fn remove(&mut self, id: StreamId) -> Option<Pending> {
        let pending = self.pending.remove(&id)?;
        self.recording.save_in_group(|| GroupChange::Pending(id, Some(pending.clone())));
        self.journal.note(&id.name());
        if let Some(by_time) = self.by_time.get_mut() {
            by_time.remove(&(pending.delivered_ms, id));
        }
        if let (Some(by_consumer), Some(name)) = (self.by_consumer.get_mut(), &pending.consumer)
            && let Some(ids) = by_consumer.get_mut(name)
        {
            ids.remove(&id);
        }
        Some(pending)
    }

    /// Removes a consumer and its pending entries; returns how many were pending, or `None` if there is no
    /// such consumer.
    pub fn remove_consumer(&mut self, name: &[u8]) -> Option<usize> {
        let ids: Vec<StreamId> = self.pending_of(name, StreamId::MIN).copied().collect();
        ids.into_iter().for_each(|id| drop(self.remove(id)));
        if let Some(by_consumer) = self.by_consumer.get_mut() {
            by_consumer.remove(name);
        }
        self.save_consumer(name);
        self.consumers.remove(name).map(|consumer| consumer.pending)
    }

    /// [`Group::allocated_bytes`] without visiting the consumers, and without indexes that reads make.
    pub fn weight(&self) -> usize {
        size_of::<Group>() + self.consumers.len() * 112 + self.pending.len() * 72
    }

    /// Approximate allocated bytes. Takes time proportional to the number of consumers, not of pending
    /// entries.
    pub(crate) fn allocated_bytes(&self) -> usize {
        let consumers: usize = self.consumers.keys().map(|name| name.len() + 96).sum();
        let indexes = self.by_consumer.get().map_or(0, |_| 24) + self.by_time.get().map_or(0, |_| 32);
        consumers + self.pending.len() * (72 + indexes)
    }

    /// Offers the pending entries and the consumers; returns whether it is done.
    pub(super) fn defragment(&mut self, cursor: &mut u128, mover: &mut Mover) -> bool {
        mover.spend(1);
        let is_done = mover.map(&mut self.pending, cursor);
        if is_done {
            mover.small_map(&mut self.consumers);
        }
        is_done
    }
}
