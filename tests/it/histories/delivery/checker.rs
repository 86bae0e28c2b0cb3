//! Judges a history of messages, invalidations and jobs. It knows no socket and no clock.

pub mod caches;
pub mod jobs;
pub mod messages;
mod tests;

use std::collections::BTreeMap;

use crate::histories::nodes::Fault;
use messages::MessageId;

/// All that the clients have seen. Times count from the start of the run.
#[derive(Default, Debug)]
pub struct History {
    /// The faults, which do not overlap, in their order.
    pub incidents: Vec<Incident>,
    pub breaks: Vec<Break>,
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

#[derive(Debug)]
pub struct Incident {
    pub fault: Fault,
    pub node: usize,
    pub began_us: u64,
    /// When the process had got its signal.
    pub struck_us: u64,
    /// When the node ran again.
    pub ended_us: u64,
}

/// A connection that was closed, got an error, or got no reply.
#[derive(Debug)]
pub struct Break {
    /// Its own node, and with REDIRECT that of its partner.
    pub nodes: Vec<usize>,
    /// Whether it subscribed or tracked keys.
    pub is_listener: bool,
    pub at_us: u64,
    /// `None` if no reply came.
    pub error: Option<String>,
    /// Its last pipeline.
    pub sent: String,
}

impl Break {
    fn last_incident<'h>(&self, history: &'h History) -> Option<&'h Incident> {
        history.incidents.iter().rfind(|incident| incident.began_us <= self.at_us)
    }

    pub fn follows_own_fault(&self, history: &History) -> bool {
        self.last_incident(history).is_some_and(|it| {
            self.nodes.contains(&it.node) && !matches!(it.fault, Fault::Move | Fault::Drain)
        })
    }

    fn anomaly(&self, history: &History) -> Option<Anomaly> {
        let incident = self.last_incident(history);
        // Nobody can tell what a silent node has yet to send, so the others may close their listeners.
        let may_have_missed =
            self.is_listener && incident.is_some_and(|it| matches!(it.fault, Fault::Pause | Fault::Hang));
        let kind = match &self.error {
            None => Kind::Unanswered,
            Some(_) if self.follows_own_fault(history) || may_have_missed => return None,
            Some(_) if self.is_listener => Kind::BystanderClosed,
            Some(_) => Kind::BystanderFailed,
        };
        let Break { nodes, at_us, error, sent, .. } = self;
        Some(kind.of(format!("{error:?} at {at_us}, nodes {nodes:?}, after {incident:?}: {sent}")))
    }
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
    /// A request got no reply, and its connection stayed open.
    Unanswered,
    /// A subscriber or a caching client was closed or refused, although its node had no fault.
    BystanderClosed,
    /// Any other client was closed or got an error, although its node had no fault.
    BystanderFailed,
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
    let breaks = history.breaks.iter().filter_map(|broken| broken.anomaly(history));
    breaks.chain(messages::check(history)).chain(caches::check(history)).chain(jobs::check(history)).collect()
}
