//! Judges a history of messages, invalidations and jobs. It knows no socket and no clock.

pub mod caches;
pub mod jobs;
pub mod messages;
mod tests;

use std::collections::BTreeMap;

use crate::histories::connection::Incident;
use crate::histories::nodes::Fault;
use messages::MessageId;

/// All that the clients have seen. Times count from the start of the run.
#[derive(Default, Debug)]
pub struct History {
    /// The faults, which do not overlap, in their order.
    pub incidents: Vec<Incident>,
    pub messages: BTreeMap<MessageId, messages::Message>,
    pub subscriptions: Vec<messages::Subscription>,
    /// Whether a read that began after a message had arrived saw that message's write.
    pub reads_on_receipt: Vec<(MessageId, bool)>,
    /// For each key, the numbers of the publishers' requests that have written it, in their order.
    pub writes: Vec<Vec<u64>>,
    pub caches: Vec<caches::Cache>,
    /// By their numbers, which within a queue ascend in the order of the pushes.
    pub jobs: BTreeMap<u64, jobs::Job>,
    pub deliveries: Vec<jobs::Delivery>,
    pub broken_waits: Vec<jobs::BrokenWait>,
    /// The jobs that are in their queues at the end.
    pub queued: Vec<u64>,
    /// The jobs that are in the destination of BLMOVE at the end.
    pub kept: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done,
    /// By WATCH.
    Aborted,
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A write was acknowledged and is missing, or was aborted and is there, or is there twice.
    WrongEffect,
    /// A subscriber that was closed lacks a message, and has a later one of the same publisher.
    Gap,
    /// A subscriber lacks a message, and is still connected.
    Missed,
    HeardTwice,
    /// A message arrived that nobody sent, or whose write did not take effect.
    Phantom,
    PublisherOrder,
    KeyOrder,
    /// A message arrived before its write could be read.
    HeardEarly,
    /// A client still held a value when it had the reply to its own write.
    OwnWriteUnseen,
    StaleValue,
    JobLost,
    /// A job was delivered or queued more often than it was pushed.
    JobDoubled,
}

impl Kind {
    fn of(self, details: String) -> Anomaly {
        Anomaly { kind: self, details }
    }
}

pub struct Anomaly {
    pub kind: Kind,
    pub details: String,
}

/// All anomalies of a finished history, apart from [stale values](caches::stale).
pub fn check(history: &History) -> Vec<Anomaly> {
    messages::check(history).into_iter().chain(caches::check(history)).chain(jobs::check(history)).collect()
}
