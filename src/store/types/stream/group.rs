//! A consumer group: its position in the stream, its consumers, and the entries that are not acknowledged
//! yet.
//!
//! Invariant: an id is in `pending` if and only if it is in the `pending` set of the consumer it names, if it
//! names one, and in `by_time`, if that has been built.

use super::StreamId;
use crate::store::prefetch::{prefetch, prefetch_lines};
use crate::store::table::Step;
use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::ops::Bound;
use std::sync::Arc;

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
    pending: BTreeSet<StreamId>,
}

impl Consumer {
    /// The ids of the entries this consumer has not acknowledged.
    pub fn pending(&self) -> &BTreeSet<StreamId> {
        &self.pending
    }
}

/// A consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The id of the last entry delivered to any consumer.
    pub last_id: StreamId,
    /// Number of entries delivered up to `last_id`, if known.
    pub entries_read: Option<u64>,
    pending: BTreeMap<StreamId, Pending>,
    consumers: BTreeMap<Arc<[u8]>, Consumer>,
    /// The pending entries by time of delivery, for groups whose idle entries have been asked for or given back.
    by_time: Option<BTreeSet<(i64, StreamId)>>,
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

    /// Prefetches the data of one `step` on the way to the first consumer and to the newest pending entries.
    pub(super) fn approach(&self, step: Step) {
        // A B-tree does not tell where its nodes are, but the loads of a walk overlap with those of the next walks.
        match step {
            Step::Table | Step::Segment => prefetch_lines(std::ptr::from_ref(self).cast(), 2),
            Step::Place => {
                black_box((self.consumers.first_key_value(), self.pending.last_key_value()));
            }
            Step::Item => {
                if let Some((name, consumer)) = self.consumers.first_key_value() {
                    prefetch(name.as_ptr());
                    black_box(consumer.pending.last());
                }
            }
        }
    }

    /// Number of pending entries without a consumer.
    pub fn released_len(&self) -> usize {
        self.pending.len() - self.consumers.values().map(|consumer| consumer.pending.len()).sum::<usize>()
    }

    /// A copy in which no entry is pending.
    pub fn without_pending(&self) -> Group {
        let idle = |consumer: &Consumer| Consumer { pending: BTreeSet::new(), ..*consumer };
        let consumers =
            self.consumers.iter().map(|(name, consumer)| (name.clone(), idle(consumer))).collect();
        Group { pending: BTreeMap::new(), consumers, by_time: None, ..*self }
    }

    /// The consumers by name.
    pub fn consumers(&self) -> &BTreeMap<Arc<[u8]>, Consumer> {
        &self.consumers
    }

    /// The consumer `name`, marked as seen at `now_ms`. Creates it if necessary and returns whether it did.
    pub fn consumer(&mut self, name: &[u8], now_ms: i64) -> (&mut Consumer, bool) {
        let new = !self.consumers.contains_key(name);
        if new {
            let consumer = Consumer { seen_ms: now_ms, active_ms: -1, pending: BTreeSet::new() };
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
        let only = Bound::Included(consumer);
        if let Some((name, owner)) = self.consumers.range_mut::<[u8], _>((only, only)).next() {
            owner.pending.insert(id);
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
        // Clients read the number as a signed one.
        pending.deliveries = pending.deliveries.min(i64::MAX as u64);
        if let Some(by_time) = &mut self.by_time {
            by_time.insert((pending.delivered_ms, id));
        }
        self.pending.insert(id, pending);
    }

    /// The pending entries by time of delivery, each with that time.
    pub fn by_time(&mut self) -> &BTreeSet<(i64, StreamId)> {
        let all = self.pending.iter().map(|(id, pending)| (pending.delivered_ms, *id));
        self.by_time.get_or_insert_with(|| all.collect())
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
        if let Some(owner) = pending.consumer.and_then(|name| self.consumers.get_mut(&name)) {
            owner.pending.remove(&id);
        }
        true
    }

    fn remove(&mut self, id: StreamId) -> Option<Pending> {
        let pending = self.pending.remove(&id)?;
        if let Some(by_time) = &mut self.by_time {
            by_time.remove(&(pending.delivered_ms, id));
        }
        Some(pending)
    }

    /// Removes a consumer and its pending entries; returns how many were pending, or `None` if there is no
    /// such consumer.
    pub fn remove_consumer(&mut self, name: &[u8]) -> Option<usize> {
        let consumer = self.consumers.remove(name)?;
        for id in &consumer.pending {
            self.remove(*id);
        }
        Some(consumer.pending.len())
    }

    /// Approximate allocated bytes. Takes time proportional to the number of consumers, not of pending
    /// entries.
    pub fn allocated_bytes(&self) -> usize {
        let consumers = self.consumers.iter();
        // A pending id is stored in up to three collections.
        let by_time = self.by_time.as_ref().map_or(0, BTreeSet::len);
        let owned: usize =
            consumers.map(|(name, consumer)| name.len() + 96 + consumer.pending.len() * 24).sum();
        owned + self.pending.len() * 72 + by_time * 32
    }
}
