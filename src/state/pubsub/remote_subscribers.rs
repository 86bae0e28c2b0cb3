//! Notifications between nodes: what other nodes want to hear from this one, and what this node wants to hear
//! from them.
//!
//! Subscribers and caching clients may be connected to any node, while a key changes on the node that serves
//! it. So each node tells the others what its clients are interested in ([`RemoteSubscribers::want`]), and
//! each of those keeps a [`RemoteSubscriber`] for it: a queue of notifications to send to that node, in
//! order. If no client anywhere is interested, an event costs a single check.
//!
//! A remote subscriber lives as long as its link. A node whose link to another ends knows that it may have
//! missed notifications.

use super::tracking::{Mode, Tracker, Tracking};
use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::state::keyspace::partition::{PartitionSet, partition_of};
use atomic_waker::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The maximum size of a remote subscriber's queue, in bytes. A node that falls further behind starts over,
/// knowing that it missed notifications.
const MAX_QUEUE_BYTES: usize = 32 << 20;

/// A node answers a SUBSCRIBE after this long even if another has not confirmed that it knows of it.
pub(crate) const INTEREST_TIMEOUT: Duration = Duration::from_secs(2);
/// So what a node has said of its channels counts only this long after the last sign of life from it, in ns.
const TRUSTED_NS: u64 = INTEREST_TIMEOUT.as_nanos() as u64 / 4 * 3;

/// The first message after this long without any goes to all nodes, in ns.
const QUIET_NS: u64 = 1_000_000_000;

/// What the clients of a node are interested in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interest {
    /// Keyspace events.
    pub events: bool,
    /// Messages published by scripts and transactions.
    pub messages: bool,
    /// Changes of keys with these prefixes (CLIENT TRACKING in broadcast mode).
    pub prefixes: Vec<Vec<u8>>,
}

/// A notification from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notification {
    /// A message, or a keyspace event, for the subscribers of a channel.
    Message {
        /// The channel.
        channel: Vec<u8>,
        /// The message.
        text: Vec<u8>,
        /// Whether it is a shard channel.
        is_shard: bool,
    },
    /// A key has changed that was read on behalf of the other node's clients.
    Changed {
        /// The key.
        key: Vec<u8>,
        /// The connection on the other node that changed it; 0 if none did.
        by: u64,
    },
    /// One command has changed keys with prefixes that the other node listens to.
    Broadcast(Vec<(Vec<u8>, u64)>),
    /// A database was flushed or swapped: any key that was read on behalf of the other node's clients may have changed.
    Replaced,
}

impl Notification {
    /// The approximate size in memory, in bytes.
    fn size(&self) -> usize {
        64 + match self {
            Notification::Message { channel, text, .. } => channel.len() + text.len(),
            Notification::Changed { key, .. } => key.len(),
            Notification::Broadcast(keys) => keys.iter().map(|(key, _)| key.len() + 32).sum(),
            Notification::Replaced => 0,
        }
    }
}

/// A node that receives notifications from this one.
pub struct RemoteSubscriber {
    /// The node's identifier.
    pub node: NodeId,
    queue: Mutex<Queue>,
    waker: AtomicWaker,
    /// Whether the subscriber fell behind, or its link is gone.
    is_closed: AtomicBool,
    /// When its link last brought anything.
    heard_ns: AtomicU64,
}

#[derive(Default)]
struct Queue {
    notifications: Vec<Notification>,
    size: usize,
}

impl RemoteSubscriber {
    /// Notes that all which its link has brought up to `now_ns` has been taken in.
    pub(crate) fn note_heard(&self, now_ns: u64) {
        self.heard_ns.store(now_ns, Ordering::Release);
    }

    /// Queues a notification.
    pub fn tell(&self, notification: Notification) {
        let mut queue = self.queue.lock();
        queue.size += notification.size();
        if queue.size > MAX_QUEUE_BYTES {
            self.is_closed.store(true, Ordering::Release);
            *queue = Queue::default();
        } else if !self.is_closed.load(Ordering::Acquire) {
            queue.notifications.push(notification);
        }
        drop(queue);
        self.waker.wake();
    }

    /// Takes the queued notifications; ready once there are any. Yields `None` if the subscriber is closed.
    pub fn poll(&self, task: &mut Context<'_>) -> Poll<Option<Vec<Notification>>> {
        self.waker.register(task.waker());
        if self.is_closed.load(Ordering::Acquire) {
            return Poll::Ready(None);
        }
        let mut queue = self.queue.lock();
        let Queue { notifications, .. } = std::mem::take(&mut *queue);
        if notifications.is_empty() { Poll::Pending } else { Poll::Ready(Some(notifications)) }
    }
}

/// A remote subscriber and its interests.
struct Open {
    subscriber: Arc<RemoteSubscriber>,
    events: bool,
    messages: bool,
    /// The partitions of the channels whose messages it may want.
    channels: PartitionSet,
    /// Tracks keys that the node's clients read here; created for the first of them.
    reader: Option<Arc<Tracker>>,
    /// Listens to changes of keys with certain prefixes.
    listener: Option<Arc<Tracker>>,
}

impl Open {
    /// The tracker for keys that the node's clients read, created if there is none yet.
    fn reader(&mut self, tracking: &Tracking) -> Arc<Tracker> {
        let begin = || {
            let reader = Tracker::of_node(&self.subscriber, Mode::All, Vec::new());
            tracking.start(&reader);
            reader
        };
        Arc::clone(self.reader.get_or_insert_with(begin))
    }

    fn trackers(&self) -> impl Iterator<Item = &Arc<Tracker>> {
        self.reader.iter().chain(&self.listener)
    }
}

/// Other nodes that subscribe to this one, and what this node has asked of others.
#[derive(Default)]
pub struct RemoteSubscribers {
    open: RwLock<Vec<Open>>,
    /// The number of subscribers that want events.
    for_events: AtomicUsize,
    wanted: Mutex<(Interest, PartitionSet)>,
    version: AtomicU64,
    /// The version of this node's interest that each node it listens to knows.
    told: Mutex<VecMap<NodeId, u64>>,
    waiters: Mutex<Vec<Waker>>,
    /// About when a client of this node has last published a message.
    published_ns: AtomicU64,
}

impl RemoteSubscribers {
    // Notifications that this node wants.

    /// Sets what the clients of this node are interested in; returns the version of this interest.
    pub fn want(&self, interest: Interest) -> u64 {
        let channels = if interest.messages { PartitionSet::ALL } else { PartitionSet::default() };
        self.want_with(|| (interest, channels))
    }

    /// [`RemoteSubscribers::want`] for what `find` returns, with the partitions of the channels. One caller at a time looks, so
    /// that an older finding never replaces a newer one.
    pub(crate) fn want_with(&self, find: impl FnOnce() -> (Interest, PartitionSet)) -> u64 {
        let mut wanted = self.wanted.lock();
        let found = find();
        if *wanted != found {
            *wanted = found;
            self.version.fetch_add(1, Ordering::AcqRel);
            drop(wanted);
            self.wake();
        }
        self.version.load(Ordering::Acquire)
    }

    /// What the clients of this node are interested in, and its version.
    pub fn wanted(&self) -> (Interest, u64) {
        let ((interest, _), version) = self.wanted_with_channels();
        (interest, version)
    }

    /// [`RemoteSubscribers::wanted`], with the partitions of the channels.
    pub(crate) fn wanted_with_channels(&self) -> ((Interest, PartitionSet), u64) {
        let wanted = self.wanted.lock();
        (wanted.clone(), self.version.load(Ordering::Acquire))
    }

    /// Ready once this node's interest is no longer that of version `seen`.
    pub fn poll_wanted(&self, seen: u64, task: &mut Context<'_>) -> Poll<()> {
        self.poll_until(task, || self.version.load(Ordering::Acquire) != seen)
    }

    /// Records that `node` knows this version of the interest; `None` if this node no longer listens to it.
    pub fn note_told(&self, node: NodeId, version: Option<u64>) {
        match version {
            Some(version) => self.told.lock().insert(node, version),
            None => self.told.lock().remove(&node),
        };
        self.wake();
    }

    /// Ready once all nodes that this one listens to, except those that `waits_for` excludes, know this
    /// version of the interest.
    pub fn poll_told(
        &self,
        version: u64,
        waits_for: impl Fn(NodeId) -> bool,
        task: &mut Context<'_>,
    ) -> Poll<()> {
        let knows = |(node, told): (&NodeId, &u64)| *told >= version || !waits_for(*node);
        self.poll_until(task, || self.told.lock().iter().all(knows))
    }

    fn poll_until(&self, task: &mut Context<'_>, is_so: impl Fn() -> bool) -> Poll<()> {
        if !is_so() {
            let mut waiters = self.waiters.lock();
            // Tasks also wait for other things, and are polled again for these.
            if !waiters.iter().any(|waiter| waiter.will_wake(task.waker())) {
                waiters.push(task.waker().clone());
            }
        }
        if is_so() { Poll::Ready(()) } else { Poll::Pending }
    }

    fn wake(&self) {
        std::mem::take(&mut *self.waiters.lock()).iter().for_each(Waker::wake_by_ref);
    }

    // Notifications that other nodes want.

    /// Adds `node` as a subscriber. It also takes over the keys tracked for that node: the link of an earlier
    /// subscriber may have ended without this node noticing.
    pub fn open(&self, node: NodeId, tracking: &Tracking) -> Arc<RemoteSubscriber> {
        let subscriber = Arc::new(RemoteSubscriber {
            node,
            queue: Mutex::default(),
            waker: AtomicWaker::new(),
            is_closed: AtomicBool::new(false),
            heard_ns: AtomicU64::new(0),
        });
        let mut open = Open {
            subscriber: Arc::clone(&subscriber),
            events: false,
            messages: false,
            channels: PartitionSet::ALL,
            reader: None,
            listener: None,
        };
        let mut all = self.open.write();
        if all.iter().any(|open| open.subscriber.node == node && open.reader.is_some()) {
            open.reader(tracking);
        }
        all.push(open);
        subscriber
    }

    /// Sets what a subscriber is interested in. Only the latest subscriber of a node is notified of keys:
    /// earlier ones are about to be closed.
    pub fn set(&self, subscriber: &Arc<RemoteSubscriber>, interest: &Interest, tracking: &Tracking) {
        let mut all = self.open.write();
        let Some(at) = all.iter().position(|open| Arc::ptr_eq(&open.subscriber, subscriber)) else { return };
        let is_last = all[at + 1..].iter().all(|later| later.subscriber.node != subscriber.node);
        let open = &mut all[at];
        self.count(open.events, interest.events);
        (open.events, open.messages) = (interest.events, interest.messages);
        let prefixes: Vec<Box<[u8]>> =
            interest.prefixes.iter().map(|prefix| prefix.as_slice().into()).collect();
        if open.listener.as_ref().map_or(&[][..], |listener| &listener.prefixes) == prefixes {
            return;
        }
        let fresh = (!prefixes.is_empty()).then(|| Tracker::of_node(subscriber, Mode::Broadcast, prefixes));
        let before = std::mem::replace(&mut open.listener, fresh);
        match &open.listener {
            Some(listener) if is_last => tracking.start(listener),
            Some(_) => {}
            None => before.iter().for_each(|listener| tracking.stop(listener)),
        }
    }

    /// Sets the partitions of the channels whose messages a subscriber may want.
    pub(crate) fn set_channels(&self, subscriber: &Arc<RemoteSubscriber>, channels: PartitionSet) {
        let mut all = self.open.write();
        all.iter_mut()
            .filter(|open| Arc::ptr_eq(&open.subscriber, subscriber))
            .for_each(|open| open.channels = channels);
    }

    /// Notes that a client publishes a message; returns whether none has for a while. A program may then have just subscribed
    /// at another node, without waiting for the reply, and the news of that be on its way.
    pub(crate) fn ends_quiet(&self, now_ns: u64) -> bool {
        let quiet_ns = now_ns.saturating_sub(self.published_ns.load(Ordering::Relaxed));
        // Workers seldom write what they share.
        if quiet_ns > QUIET_NS / 16 {
            self.published_ns.store(now_ns, Ordering::Relaxed);
        }
        quiet_ns > QUIET_NS
    }

    /// Whether it is certain that no client of `node` has been told that it listens to `channel`.
    pub(crate) fn is_unwanted(&self, node: NodeId, channel: &[u8], now_ns: u64) -> bool {
        let all = self.open.read();
        all.iter().rfind(|open| open.subscriber.node == node).is_some_and(|open| {
            let heard_ns = open.subscriber.heard_ns.load(Ordering::Acquire);
            now_ns.saturating_sub(heard_ns) < TRUSTED_NS
                && !open.subscriber.is_closed.load(Ordering::Acquire)
                && !open.channels.contains(partition_of(channel))
        })
    }

    /// Removes a subscriber. If its node has another one, that one takes over its keys and prefixes.
    pub fn close(&self, subscriber: &Arc<RemoteSubscriber>, tracking: &Tracking) {
        let mut all = self.open.write();
        let Some(at) = all.iter().position(|open| Arc::ptr_eq(&open.subscriber, subscriber)) else { return };
        let open = all.remove(at);
        self.count(open.events, false);
        subscriber.is_closed.store(true, Ordering::Release);
        if let Some(other) = all.iter_mut().rfind(|other| other.subscriber.node == subscriber.node) {
            if open.reader.is_some() {
                other.reader(tracking);
            }
            other.trackers().for_each(|tracker| tracking.start(tracker));
        }
        open.trackers().for_each(|tracker| tracking.stop(tracker));
    }

    fn count(&self, before: bool, now: bool) {
        match (before, now) {
            (false, true) => self.for_events.fetch_add(1, Ordering::AcqRel),
            (true, false) => self.for_events.fetch_sub(1, Ordering::AcqRel),
            _ => 0,
        };
    }

    /// The tracker for keys read here on behalf of the clients of `node`, if that node is a subscriber. It is
    /// registered with `tracking` before it is returned: otherwise changes of keys remembered earlier would
    /// not be reported.
    pub fn reader(&self, node: NodeId, tracking: &Tracking) -> Option<Arc<Tracker>> {
        if let Some(open) = self.open.read().iter().rfind(|open| open.subscriber.node == node)
            && let Some(reader) = &open.reader
        {
            return Some(Arc::clone(reader));
        }
        let mut all = self.open.write();
        all.iter_mut().rfind(|open| open.subscriber.node == node).map(|open| open.reader(tracking))
    }

    /// Whether any node wants keyspace events.
    #[inline]
    pub fn want_events(&self) -> bool {
        self.for_events.load(Ordering::Relaxed) > 0
    }

    /// Sends an event to the nodes that want events.
    pub fn tell_event(&self, channel: &[u8], text: &[u8]) {
        self.tell(|open| open.events, channel, text, false);
    }

    /// Sends a message to the nodes that want messages.
    pub fn tell_message(&self, channel: &[u8], text: &[u8], is_shard: bool) {
        self.tell(|open| open.messages, channel, text, is_shard);
    }

    /// [`RemoteSubscribers::tell_message`] for the nodes that are `chosen`.
    pub(crate) fn tell_message_to(
        &self,
        chosen: impl Fn(NodeId) -> bool,
        channel: &[u8],
        text: &[u8],
        is_shard: bool,
    ) {
        self.tell(|open| open.messages && chosen(open.subscriber.node), channel, text, is_shard);
    }

    fn tell(&self, wants: impl Fn(&Open) -> bool, channel: &[u8], text: &[u8], is_shard: bool) {
        for open in self.open.read().iter().filter(|open| wants(open)) {
            let (channel, text) = (channel.to_vec(), text.to_vec());
            open.subscriber.tell(Notification::Message { channel, text, is_shard });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::keyspace::partition::Partition;
    use crate::state::pubsub::tracking::NOBODY;

    fn notifications(subscriber: &RemoteSubscriber) -> Vec<Notification> {
        let mut task = Context::from_waker(Waker::noop());
        match subscriber.poll(&mut task) {
            Poll::Ready(Some(notifications)) => notifications,
            _ => Vec::new(),
        }
    }

    #[test]
    fn a_subscriber_gets_only_what_it_asked_for() {
        let (subscribers, tracking) = (RemoteSubscribers::default(), Tracking::default());
        let subscriber = subscribers.open(7, &tracking);
        subscribers.tell_event(b"c", b"1");
        assert!(!subscribers.want_events() && notifications(&subscriber).is_empty());
        subscribers.set(&subscriber, &Interest { events: true, ..Interest::default() }, &tracking);
        assert!(subscribers.want_events());
        subscribers.tell_event(b"c", b"2");
        subscribers.tell_message(b"c", b"3", false);
        let (channel, text) = (b"c".to_vec(), b"2".to_vec());
        assert_eq!(notifications(&subscriber), [Notification::Message { channel, text, is_shard: false }]);
        subscribers.close(&subscriber, &tracking);
        assert!(!subscribers.want_events());
        subscribers.tell_event(b"c", b"4");
        assert!(notifications(&subscriber).is_empty());
    }

    #[test]
    fn a_node_is_spared_a_message_only_while_its_word_is_recent() {
        let (subscribers, tracking, now_ns) =
            (RemoteSubscribers::default(), Tracking::default(), 10 * TRUSTED_NS);
        let spared = |after_ns| {
            [b"news", b"jobs"].map(|channel| subscribers.is_unwanted(7, channel, now_ns + after_ns))
        };
        assert_eq!(spared(0), [false; 2]);
        let subscriber = subscribers.open(7, &tracking);
        subscriber.note_heard(now_ns);
        assert_eq!(spared(0), [false; 2], "it has named no channels yet");
        subscribers.set_channels(&subscriber, PartitionSet::from_iter([partition_of(b"news")]));
        assert_eq!([spared(TRUSTED_NS - 1), spared(TRUSTED_NS)], [[false, true], [false; 2]]);
        subscribers.open(7, &tracking);
        assert_eq!(spared(0), [false; 2]);
    }

    /// A second reader remembered a key before the first one had registered the tracker: a change in between
    /// was not reported.
    #[test]
    fn tracker_of_a_node_is_registered_before_use() {
        let (subscribers, tracking) = (RemoteSubscribers::default(), Tracking::default());
        let mut partition = Partition::new(1);
        assert!(subscribers.reader(7, &tracking).is_none());
        let subscriber = subscribers.open(7, &tracking);
        std::thread::scope(|scope| {
            let read = || subscribers.reader(7, &tracking).expect("it listens").reader();
            let readers =
                [scope.spawn(read), scope.spawn(read)].map(|reader| reader.join().expect("it ends"));
            readers.into_iter().for_each(|reader| tracking.remember(&mut partition, b"k", reader));
        });
        tracking.changed(&mut partition, b"k", NOBODY);
        assert_eq!(notifications(&subscriber), [Notification::Changed { key: b"k".to_vec(), by: 0 }]);
    }

    /// A node that had subscribed again was not notified of keys tracked before, until this node noticed the
    /// end of its former link.
    #[test]
    fn new_subscription_hears_of_keys_tracked_before() {
        let (subscribers, tracking) = (RemoteSubscribers::default(), Tracking::default());
        let mut partition = Partition::new(1);
        let interest = |prefix: &[u8]| Interest { prefixes: vec![prefix.to_vec()], ..Interest::default() };
        let former = subscribers.open(7, &tracking);
        subscribers.set(&former, &interest(b"k"), &tracking);
        let reader = subscribers.reader(7, &tracking).expect("it listens").reader();
        let mut change = || {
            tracking.remember(&mut partition, b"k", reader);
            tracking.changed(&mut partition, b"k", NOBODY);
            tracking.settle();
        };
        change();
        assert_eq!(notifications(&former).len(), 2);
        let subscriber = subscribers.open(7, &tracking);
        subscribers.set(&subscriber, &interest(b"k"), &tracking);
        // Requests over the former link may arrive late.
        subscribers.set(&former, &interest(b"x"), &tracking);
        change();
        assert_eq!((notifications(&former).len(), notifications(&subscriber).len()), (0, 2));
        let late = subscribers.open(7, &tracking);
        [former, late].iter().for_each(|ended| subscribers.close(ended, &tracking));
        change();
        assert_eq!(notifications(&subscriber).len(), 2);
    }

    #[test]
    fn tracked_keys_pass_to_the_nodes_other_subscriber() {
        let (subscribers, tracking) = (RemoteSubscribers::default(), Tracking::default());
        let mut partition = Partition::new(1);
        let [subscriber, late] = [(); 2].map(|()| subscribers.open(7, &tracking));
        let reader = subscribers.reader(7, &tracking).expect("it listens").reader();
        tracking.remember(&mut partition, b"k", reader);
        subscribers.close(&late, &tracking);
        tracking.changed(&mut partition, b"k", NOBODY);
        assert_eq!(notifications(&subscriber).len(), 1);
    }

    #[test]
    fn a_change_of_interest_is_waited_for_where_anybody_is_listened_to() {
        let subscribers = RemoteSubscribers::default();
        let mut task = Context::from_waker(Waker::noop());
        subscribers.note_told(3, Some(0));
        let version = subscribers.want(Interest { messages: true, ..Interest::default() });
        assert!(subscribers.poll_told(version, |_| true, &mut task).is_pending());
        subscribers.note_told(3, Some(version));
        assert!(subscribers.poll_told(version, |_| true, &mut task).is_ready());
        // Setting the same interest again does not change the version.
        assert_eq!(subscribers.want(Interest { messages: true, ..Interest::default() }), version);
        let version = subscribers.want(Interest::default());
        assert!(subscribers.poll_told(version, |_| true, &mut task).is_pending());
        // Nodes that are gone are not waited for.
        subscribers.note_told(3, None);
        assert!(subscribers.poll_told(version, |_| true, &mut task).is_ready());
    }

    #[test]
    fn a_subscriber_that_falls_behind_is_closed() {
        let (subscribers, tracking) = (RemoteSubscribers::default(), Tracking::default());
        let subscriber = subscribers.open(7, &tracking);
        let key = vec![b'k'; MAX_QUEUE_BYTES];
        subscriber.tell(Notification::Changed { key, by: 0 });
        let mut task = Context::from_waker(Waker::noop());
        assert_eq!(subscriber.poll(&mut task), Poll::Ready(None));
    }
}
