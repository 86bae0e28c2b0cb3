//! The messages of idempotent producers: while a stream remembers a message, it is not added a second time.

use super::StreamId;
use std::collections::{BTreeMap, VecDeque};

/// The name that its producer has given a message, and the id of the entry.
pub(crate) type Message = (Box<[u8]>, StreamId);

/// The messages that a stream remembers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producers {
    /// How long a message is remembered, in seconds.
    pub duration_s: u64,
    /// Maximum number of messages remembered for each producer.
    pub most: u64,
    /// Number of messages added.
    pub added: u64,
    /// Number of messages that were sent again.
    pub duplicates: u64,
    /// The messages of each producer, ordered by id.
    messages: BTreeMap<Box<[u8]>, VecDeque<Message>>,
    /// The time of the last search for producers without recent messages.
    swept_ms: u64,
}

/// How the remembered messages have changed, for undoing that.
pub(super) struct MessagesChange {
    /// The producers that were forgotten.
    forgotten: Vec<(Box<[u8]>, VecDeque<Message>)>,
    /// The message that was added after that.
    added: Option<Added>,
}

struct Added {
    producer: Box<[u8]>,
    is_new_producer: bool,
    /// Its index among the producer's messages, before the oldest of these were `dropped`.
    at: usize,
    dropped: Vec<Message>,
}

impl Default for Producers {
    fn default() -> Self {
        let messages = BTreeMap::new();
        Producers { duration_s: 100, most: 100, added: 0, duplicates: 0, messages, swept_ms: 0 }
    }
}

impl Producers {
    /// The longest time for which messages may be remembered, in seconds.
    pub const MAX_DURATION_S: u64 = 86_400;

    /// The entry of a message that is remembered at `now_ms`.
    pub fn find(&self, producer: &[u8], name: &[u8], now_ms: u64) -> Option<StreamId> {
        let mut recent = self.messages.get(producer)?.iter().rev();
        let (_, id) = recent.find(|(known, _)| **known == *name)?;
        Some(*id).filter(|id| id.ms >= self.oldest_ms(now_ms))
    }

    /// Remembers a message that has become the entry `id`.
    pub(crate) fn remember(&mut self, producer: &[u8], name: &[u8], id: StreamId) {
        self.insert(producer, name, id);
    }

    /// [`Producers::remember`], which returns what it has changed.
    pub(super) fn insert(&mut self, producer: &[u8], name: &[u8], id: StreamId) -> MessagesChange {
        let oldest_ms = self.oldest_ms(id.ms);
        let is_old = |message: &Message| message.1.ms < oldest_ms;
        let mut forgotten = Vec::new();
        if oldest_ms >= self.swept_ms {
            self.swept_ms = id.ms;
            forgotten.extend(self.messages.extract_if(.., |_, messages| messages.back().is_none_or(is_old)));
        }
        let is_new_producer = !self.messages.contains_key(producer);
        let messages = self.messages.entry(producer.into()).or_default();
        // XIDMPRECORD may name an earlier entry.
        let at = messages.partition_point(|(_, earlier)| *earlier <= id);
        messages.insert(at, (name.into(), id));
        let mut dropped = Vec::new();
        while messages.len() as u64 > self.most || messages.front().is_some_and(is_old) {
            dropped.extend(messages.pop_front());
        }
        MessagesChange {
            forgotten,
            added: Some(Added { producer: producer.into(), is_new_producer, at, dropped }),
        }
    }

    /// Forgets all messages. Returns what it has changed.
    pub(super) fn clear(&mut self) -> MessagesChange {
        MessagesChange { forgotten: std::mem::take(&mut self.messages).into_iter().collect(), added: None }
    }

    /// A copy of the settings and counters.
    pub(super) fn without_messages(&self) -> Producers {
        Producers { messages: BTreeMap::new(), ..*self }
    }

    /// Goes back to the `old` settings and counters, and undoes the `changes` since.
    pub(super) fn restore(&mut self, old: Producers, changes: Vec<MessagesChange>) {
        *self = Producers { messages: std::mem::take(&mut self.messages), ..old };
        for MessagesChange { forgotten, added } in changes.into_iter().rev() {
            if let Some(Added { producer, is_new_producer, at, dropped }) = added {
                if is_new_producer {
                    self.messages.remove(&producer);
                } else if let Some(messages) = self.messages.get_mut(&producer) {
                    dropped.into_iter().rev().for_each(|message| messages.push_front(message));
                    messages.remove(at);
                }
            }
            self.messages.extend(forgotten);
        }
    }

    /// The messages of each producer, some of which may be too old to count.
    pub(crate) fn messages(&self) -> &BTreeMap<Box<[u8]>, VecDeque<Message>> {
        &self.messages
    }

    /// The number of producers with messages that are remembered at `now_ms`, and of these messages.
    pub fn count(&self, now_ms: u64) -> (usize, usize) {
        let oldest_ms = self.oldest_ms(now_ms);
        let fresh =
            |messages: &VecDeque<Message>| messages.iter().filter(|(_, id)| id.ms >= oldest_ms).count();
        let counts = self.messages.values().map(fresh).filter(|count| *count > 0);
        counts.fold((0, 0), |(producers, all), count| (producers + 1, all + count))
    }

    /// [`Producers::allocated_bytes`] without visiting the producers, which are taken to have all the messages that they may.
    pub(crate) fn weight(&self) -> usize {
        let messages = (self.messages.len() as u64).saturating_mul(self.most).min(self.added) as usize;
        size_of::<Producers>() + self.messages.len() * 80 + messages * (size_of::<Message>() + 16)
    }

    /// Approximate allocated bytes.
    pub(crate) fn allocated_bytes(&self) -> usize {
        let of_message = |(name, _): &Message| size_of::<Message>() + name.len().max(16);
        let mut bytes = size_of::<Producers>();
        for (name, messages) in &self.messages {
            bytes += name.len() + 64 + messages.iter().map(of_message).sum::<usize>();
        }
        bytes
    }

    /// Messages added before this time are no longer remembered at `now_ms`.
    fn oldest_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.duration_s * 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_remembered_for_a_time_and_up_to_a_number() {
        let id = |ms| StreamId { ms, seq: 0 };
        let mut producers = Producers { duration_s: 1, most: 2, ..Producers::default() };
        producers.remember(b"p", b"a", id(5000));
        producers.remember(b"q", b"a", id(5001));
        assert_eq!(producers.find(b"p", b"a", 6000), Some(id(5000)));
        assert_eq!(producers.find(b"p", b"a", 6001), None);
        assert_eq!(
            (producers.count(6000), producers.count(6001), producers.count(7000)),
            ((2, 2), (1, 1), (0, 0))
        );
        [b"b", b"c"].into_iter().zip(5002..).for_each(|(name, ms)| producers.remember(b"p", name, id(ms)));
        assert_eq!(producers.find(b"p", b"a", 5003), None);
        assert_eq!(producers.find(b"p", b"b", 5003), Some(id(5002)));
        producers.remember(b"new", b"a", id(9000));
        assert_eq!(producers.messages().len(), 1, "who has been silent is forgotten");
    }
}
