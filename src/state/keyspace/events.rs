//! Keyspace events: what happens to keys is published on the channels that `notify-keyspace-events` enables.

use crate::config::{id, notify};
use crate::state::keyspace::partition::Partition;
use crate::state::pubsub::notice::{Cause, Message};
use crate::state::pubsub::outbox::Targets;
use crate::state::{State, pubsub, transaction};
use crate::text::number::parse_i64;

impl State {
    /// Whether keyspace events of this `class` (of `config::notify`) are enabled.
    #[inline]
    pub(crate) fn notifies(&self, class: i64) -> bool {
        self.config.int(id::NOTIFY_KEYSPACE_EVENTS) & class != 0
    }

    /// Publishes a keyspace event, if its `class` is enabled. In a cluster it leaves with the next entry of `partition`.
    #[inline]
    pub(crate) fn notify(
        &self,
        partition: Option<&mut Partition>,
        class: i64,
        event: &str,
        db: usize,
        key: &[u8],
    ) {
        if self.notifies(class) {
            self.publish_event(partition, class, event, (db, key), 0);
        }
    }

    /// Publishes the `events` that a transaction has held back in `partition`.
    pub(crate) fn notify_all(&self, partition: &mut Partition, events: &[transaction::Event]) {
        let mut commands = 0;
        for event in events {
            commands += u64::from(event.is_boundary());
            if self.notifies(event.class) {
                self.publish_event(
                    Some(partition),
                    event.class,
                    &event.name,
                    (event.db, &event.key),
                    commands,
                );
            }
        }
    }

    #[cold]
    fn publish_event(
        &self,
        partition: Option<&mut Partition>,
        class: i64,
        event: &str,
        (db, key): (usize, &[u8]),
        commands: u64,
    ) {
        if SILENT.get() || record(class, event, db, key) || !self.are_events_heard() {
            return;
        }
        let mut replication = partition.and_then(|partition| partition.replication.as_mut());
        self.each_message(class, event, db, key, |channel, text| match &mut replication {
            _ if !self.cluster.is_on() => _ = self.pubsub.publish(pubsub::Kind::Channel, &channel, text),
            Some(replication) => replication.add_message(self, message(db, key, channel, text), commands),
            None => self.send_at_once(message(db, key, channel, text)),
        });
    }

    /// The nodes that would be sent any of these `events`.
    pub(crate) fn targets_of(&self, events: &[transaction::Event]) -> Targets {
        let mut targets = Targets::default();
        for transaction::Event { class, name, db, key } in
            events.iter().filter(|event| !event.is_boundary() && self.are_events_heard())
        {
            self.each_message(*class, name, *db, key, |channel, text| {
                self.find_targets(&message(*db, key, channel, text), &mut targets);
            });
        }
        targets
    }

    /// Calls `publish` with the channel and the text of each message for an event.
    fn each_message(
        &self,
        class: i64,
        event: &str,
        db: usize,
        key: &[u8],
        mut publish: impl FnMut(Vec<u8>, &[u8]),
    ) {
        if class == notify::FIELD_CHANNELS {
            return super::field_events::publish(self, event, db, key, publish);
        }
        let wanted = self.config.int(id::NOTIFY_KEYSPACE_EVENTS);
        if wanted & notify::KEYSPACE != 0 {
            publish([format!("__keyspace@{db}__:").as_bytes(), key].concat(), event.as_bytes());
        }
        if wanted & notify::KEYEVENT != 0 {
            publish(format!("__keyevent@{db}__:{event}").into_bytes(), key);
        }
    }
}

fn message(db: usize, key: &[u8], channel: Vec<u8>, text: &[u8]) -> Message {
    let cause = Cause::Event(transaction::fingerprint(db, key));
    Message { kind: pubsub::Kind::Channel, channel, text: text.to_vec(), cause }
}

/// The key of an event, if its `channel` is for all keys, so that its `text` names the key.
pub(crate) fn key_in_text<'t>(channel: &[u8], text: &'t [u8]) -> Option<&'t [u8]> {
    if channel.starts_with(b"__keyevent@") {
        return Some(text);
    }
    if !channel.starts_with(b"__subkeyevent@") {
        return None;
    }
    let colon = memchr::memchr(b':', text)?;
    let len = usize::try_from(parse_i64(&text[..colon])?).ok()?;
    text[colon + 1..].get(..len)
}

thread_local! {
    /// Whether this thread applies changes that another node has already published.
    static SILENT: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    /// The recorded events, while events are recorded instead of published.
    static RECORD: std::cell::RefCell<Option<Vec<transaction::Event>>> = const { std::cell::RefCell::new(None) };
}

/// Records an event if recording is on; returns whether it is.
fn record(class: i64, event: &str, db: usize, key: &[u8]) -> bool {
    RECORD.with_borrow_mut(|record| {
        let Some(events) = record else { return false };
        events.push(transaction::Event { class, name: event.to_string(), db, key: key.to_vec() });
        true
    })
}

/// Whether this thread applies changes that another node has already published.
#[inline]
pub(crate) fn is_silent() -> bool {
    SILENT.get()
}

/// Whether events are recorded.
#[inline]
pub(crate) fn is_recording() -> bool {
    RECORD.with_borrow(Option::is_some)
}

/// Runs `work`, and records its keyspace events instead of publishing them.
pub(crate) fn recording<R>(work: impl FnOnce() -> R) -> (R, Vec<transaction::Event>) {
    // The thread goes on after a panic, and must then publish again.
    struct Recording;
    impl Drop for Recording {
        fn drop(&mut self) {
            RECORD.take();
        }
    }
    RECORD.set(Some(Vec::new()));
    let _recording = Recording;
    let result = work();
    (result, RECORD.take().unwrap_or_default())
}

/// Runs `work`, whose events are not recorded even if those around it are.
pub(crate) fn unrecorded(work: impl FnOnce()) {
    let record = RECORD.take();
    work();
    RECORD.set(record);
}

/// Runs `work` without publishing keyspace events.
pub(crate) fn silently<R>(work: impl FnOnce() -> R) -> R {
    // As above.
    struct Silence(bool);
    impl Drop for Silence {
        fn drop(&mut self) {
            SILENT.set(self.0);
        }
    }
    let _silence = Silence(SILENT.replace(true));
    work()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::catch_unwind;

    #[test]
    fn the_key_is_found_in_events_on_channels_for_all_keys() {
        let key = Some(b"a:|b".as_slice());
        assert_eq!(key_in_text(b"__keyevent@0__:hset", b"a:|b"), key);
        assert_eq!(key_in_text(b"__subkeyevent@0__:hset", b"4:a:|b|1:f"), key);
        assert_eq!(key_in_text(b"__keyspace@0__:k", b"hset"), None);
    }

    /// A panic in a task must not keep its worker from publishing later events.
    #[test]
    fn events_are_published_again_after_a_panic() {
        catch_unwind(|| recording(|| panic!("in a command"))).expect_err("it panics");
        catch_unwind(|| silently(|| panic!("in a command"))).expect_err("it panics");
        assert!(!is_recording() && !SILENT.get());
    }
}
