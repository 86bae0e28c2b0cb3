//! Takes part in the transactions of coordinators that speak version 5 of the protocol, during a rolling upgrade.
//!
//! Such a coordinator reserves partitions for a limited time, runs the request on copies of their keys, and sends the
//! changes with the commit.

use super::copy::{copy_keys, touch_keys, wanted_of};
use super::{Participant, is_full, is_unchanged, led};
use crate::engine::call;
use crate::engine::client::Client;
use crate::engine::encoding;
use crate::state::keyspace::partition::Partition;
use crate::state::keyspace::{Guard, Held};
use crate::state::pubsub::tracking::Author;
use crate::state::replication::effect;
use crate::state::transaction::{Answer, PartitionChange, Replies, Requests, Reserve, TransactionId, Values};
use crate::state::unix_ms;
use shoal_protocol::resp::{Output, OwnedArgs, Proto};

/// Maximum bytes of keys and values sent for patterns.
const LISTED_BYTES: usize = 32 << 20;

impl<'w> Participant<'w> {
    pub(super) fn reserve(&mut self, wish: &Reserve) -> Option<Answer> {
        let Reserve { id, ref wanted, ref values, needs_memory, tracks, lasts_ns, .. } = *wish;
        let state = self.state();
        // The coordinator tracks reads of its own clients itself.
        let tracker = if tracks && id.node != state.cluster.me() {
            // That node must have subscribed before it can be told of invalidations. It is about to.
            match state.remote_subscribers.reader(id.node, &state.tracking) {
                None => return Some(Answer::Elsewhere),
                tracker => tracker,
            }
        } else {
            None
        };
        if !wanted.is_sorted_by(|a, b| a.partition < b.partition) {
            return Some(Answer::Refused);
        }
        if needs_memory && is_full(self.worker, 0) {
            return Some(Answer::NoMemory);
        }
        let mut held = self.enter(wanted.iter().map(|wanted| wanted.partition))?;
        // The transaction may be over by now. If it ends later, its release waits for the locks held here.
        if state.cluster.reserving.is_cancelled(id) {
            return Some(Answer::Refused);
        }
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        // A paused script may still write to its partitions.
        let is_taken = |partition: &Partition| {
            let is_closing = partition.replication.as_ref().is_some_and(|own| own.is_closing);
            partition.is_reserved() || partition.is_paused || is_closing
        };
        let now_ns = self.now_ns();
        for ((_, partition), wanted) in held.iter_mut().zip(wanted) {
            if wanted.is_held {
                let epoch = led(partition).map_or(0, |own| own.epoch);
                if !partition.ledger().is_some_and(|ledger| ledger.is_reserved_by(id, epoch, now_ns)) {
                    return Some(Answer::Refused);
                }
            } else if is_taken(partition) {
                return Some(Answer::Busy);
            }
        }
        // Reading may remove further keys that have expired.
        let unchanged = held.iter().zip(wanted).all(|((_, partition), wanted)| {
            let epoch = partition.replication.as_ref().map_or(0, |own| own.epoch);
            wanted.watched.iter().all(|watched| is_unchanged(partition, epoch, watched))
        });
        let began_ns = self.now_ns();
        let listed: Vec<Vec<Vec<u8>>> = held
            .iter()
            .zip(wanted)
            .map(|((_, partition), wanted)| wanted_of(partition, wanted, |_| true))
            .collect();
        let limits = encoding::limits(state);
        let mut copies = Vec::with_capacity(wanted.len());
        let mut bytes = 0;
        let brings = *values != Values::Nothing;
        for (((_, partition), keys), wanted) in held.iter().zip(&listed).zip(wanted).filter(|_| brings) {
            let copy = copy_keys(partition, wanted, keys, |_| true, values, &limits);
            bytes += copy.effects.len();
            copies.push(copy);
            if bytes > LISTED_BYTES && !wanted.patterns.is_empty() {
                return Some(Answer::TooMuch);
            }
        }
        for ((_, partition), wanted) in held.iter_mut().zip(wanted).filter(|_| brings) {
            if !wanted.reads.no_touch {
                touch_keys(state, partition, wanted, unix_ms());
            }
        }
        let by = self.author(id, 0);
        let mut replies = Replies::new();
        for (at, wanted) in wanted.iter().enumerate().filter(|(_, wanted)| !wanted.reads.all.is_empty()) {
            let (number, partition) = held.remove(at);
            let (mut partition, read) = self.run(number, partition, &wanted.reads, by);
            // Reading may have removed expired keys.
            self.tell(number, &mut partition, |_| {});
            held.insert(at, (number, partition));
            replies.push((number, read));
        }
        // Reading may have taken long.
        let now_ns = self.now_ns();
        let for_ns = lasts_ns.min(state.cluster.lease_left_ms() * 1_000_000) + (now_ns - began_ns);
        for (((_, partition), keys), wanted) in held.iter_mut().zip(&listed).zip(wanted) {
            let Some(own) = led(partition) else { return Some(Answer::Elsewhere) };
            own.add_waits(&mut self.waits, false);
            let epoch = own.epoch;
            partition.with_ledger(|ledger| {
                if wanted.is_held {
                    ledger.hold(id, epoch, now_ns, lasts_ns)
                } else {
                    ledger.reserve(id, epoch, now_ns, lasts_ns)
                }
            });
            if let Some(tracker) = &tracker {
                keys.iter().for_each(|key| state.tracking.remember(partition, key, tracker.reader()));
            }
        }
        Some(Answer::Reserved { copies, replies, unchanged, for_ns })
    }

    /// Prolongs the reservations of `id`.
    pub(super) fn hold(&mut self, id: TransactionId, partitions: &[u8], lasts_ns: u64) -> Option<Answer> {
        let mut held = self.enter(partitions.iter().copied())?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let now_ns = self.now_ns();
        let is_held = held.iter_mut().all(|(_, partition)| {
            let epoch = led(partition).map_or(0, |own| own.epoch);
            partition.with_ledger(|ledger| ledger.hold(id, epoch, now_ns, lasts_ns))
        });
        let for_ns = lasts_ns.min(self.state().cluster.lease_left_ms() * 1_000_000);
        Some(if is_held { Answer::Held(for_ns) } else { Answer::Refused })
    }

    /// Runs requests on a partition and returns it with the replies. Does not yet send anything to replicas.
    pub(super) fn run(
        &mut self,
        number: u8,
        partition: Guard<'w>,
        requests: &Requests,
        by: Author,
    ) -> (Guard<'w>, Vec<Vec<u8>>) {
        let worker = self.worker;
        let mut client = Client::proxy(&worker.state);
        client.db = requests.db.min(worker.state.keyspace.databases() - 1);
        (client.author, client.no_touch, client.imports) = (by, requests.no_touch, requests.imports);
        let mut out = Output::new(if requests.resp3 { Proto::Resp3 } else { Proto::Resp2 });
        let all: Vec<OwnedArgs> =
            requests.all.iter().map(|args| args.iter().map(Vec::as_slice).collect()).collect();
        let held = Held::from_iter([(number, partition)]);
        let (held, replies, ready) =
            worker.with_site(&mut client, &mut out, |context| call::run_each(context, held, &all));
        self.ready.extend(ready);
        let partition = held.into_iter().next().expect("as many are given back");
        (partition.1, replies)
    }

    pub(super) fn prepare(
        &mut self,
        id: TransactionId,
        decider: u8,
        changes: &[(u8, PartitionChange)],
    ) -> Option<Answer> {
        if !changes.is_sorted_by(|a, b| a.0 < b.0) {
            return Some(Answer::Refused);
        }
        let mut held = self.enter(changes.iter().map(|(number, _)| *number))?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let now_ns = self.now_ns();
        for ((number, partition), (_, change)) in held.iter_mut().zip(changes) {
            let Some(epoch) = led(partition).map(|own| own.epoch) else { return Some(Answer::Elsewhere) };
            let kept =
                partition.with_ledger(|ledger| ledger.prepare(id, epoch, now_ns, decider, change.clone()));
            if !kept {
                return Some(Answer::Refused);
            }
            self.tell(*number, partition, |out| effect::write_prepare(out, id, decider, change));
        }
        Some(Answer::Done)
    }
}
