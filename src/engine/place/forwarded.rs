//! Requests that other nodes answer, as the connection keeps them until `routing/` sends them.

use super::distributed::Distributed;
use super::order::{Grouping, Mix, Order};
use super::upstream::Proxied;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::config::notify;
pub(crate) use crate::engine::client::Requester;
use crate::engine::table::command::{Command, Merge};
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, spec};
use crate::memory;
use crate::state::State;
use crate::state::cluster::LocalMap;
use crate::state::keyspace::partition::{PartitionSet, Sharding};
use crate::state::regions::flushes::Flush;
use shoal_protocol::resp::{Args, Mark, OwnedArgs};
use smallvec::SmallVec;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

/// Maximum size of the answers that a connection waits for at once, estimated from earlier answers.
const MAX_ASKED_BYTES: usize = 16 << 20;

/// From this mean size on, the answers of a batch are [long](Pipeline::has_long_answers).
const LONG_ANSWER_BYTES: usize = 16 << 10;

/// Maximum number of request buffers that a thread keeps for reuse.
const MAX_SPARES: usize = 1024;
/// Maximum size of such a buffer.
const MAX_SPARE_BYTES: usize = 2 << 10;

thread_local! {
    /// Buffers of answered requests, for reuse by [`copy`].
    static SPARES: RefCell<Vec<OwnedArgs>> = const { RefCell::new(Vec::new()) };
}

/// Frees the memory that this thread keeps for further requests.
pub(crate) fn free_spares() {
    SPARES.take();
}

/// A copy of `args` to be forwarded: see [`OwnedArgs::assign`].
#[inline]
pub(crate) fn copy(args: Args, request_len: Option<usize>) -> OwnedArgs {
    let mut copy = SPARES.try_with(|spares| spares.borrow_mut().pop()).ok().flatten().unwrap_or_default();
    copy.assign(args, request_len);
    copy
}

/// Takes the memory of `answered` requests, and keeps it until [`free_spares`].
pub(crate) fn recycle(answered: &mut [Forwarded]) {
    SPARES.with_borrow_mut(|spares| {
        for part in answered.iter_mut().flat_map(|request| &mut *request.parts) {
            if let [only] = &mut *part.requests
                && only.memory() <= MAX_SPARE_BYTES
                && spares.len() < MAX_SPARES
            {
                spares.push(std::mem::take(only));
            }
        }
    });
}

/// The requests of a connection's batch that are answered elsewhere.
pub struct Pipeline {
    /// The requests for other nodes, in the order of their replies.
    pub(crate) forwarded: Vec<Forwarded>,
    /// The version of the map before the first of them was routed. Requests that are routed by different maps may take
    /// different ways to one key.
    pub(crate) routed_under: u64,
    /// The sharding before the first of them was routed.
    pub(crate) sharding: Sharding,
    /// What they mean for the requests that follow.
    pub(crate) order: Order,
    /// What its earlier batches have consisted of.
    pub(crate) mix: Mix,
    /// Whether requests after the last one must wait for its answer.
    pub(crate) ends_batch: bool,
    /// The requests for upstream servers, in proxy mode. Their replies follow those of the forwarded requests.
    pub(crate) proxied: Option<Box<Proxied>>,
    /// Whether the upstream servers have already been asked for the description that the next request needs.
    pub(crate) is_described: bool,
    /// The expected size of an answer in bytes, estimated from earlier batches.
    pub(crate) answer_bytes: usize,
    /// Whether the answers of the last batch were so long that recording them for retries costs more than a round trip.
    /// Changes then wait for the answers to earlier reads instead (`routing/stages.rs`).
    pub(crate) has_long_answers: bool,
}

impl Default for Pipeline {
    fn default() -> Pipeline {
        Pipeline {
            forwarded: Vec::new(),
            routed_under: 0,
            sharding: Sharding::default(),
            order: Order::default(),
            mix: Mix::default(),
            ends_batch: false,
            proxied: None,
            is_described: false,
            answer_bytes: 1 << 20,
            has_long_answers: false,
        }
    }
}

impl Pipeline {
    /// Takes the forwarded requests, to have them answered.
    #[inline]
    pub(crate) fn take(&mut self) -> Vec<Forwarded> {
        self.order = Order::default();
        std::mem::take(&mut self.forwarded)
    }

    /// Adds a request that has just been placed.
    #[inline]
    pub(crate) fn push(&mut self, request: Forwarded) -> &mut Forwarded {
        let request = self.forwarded.push_mut(request);
        if !self.sharding.is_first() {
            request.sharding = self.sharding.clone();
        }
        request
    }

    /// Updates the expected size of answers, after a batch whose `count` answers had `bytes` in total.
    pub(crate) fn note_sizes(&mut self, bytes: usize, count: usize) {
        let mean = bytes / count.max(1);
        // The estimate falls gradually, and faster after a large batch, which is the better sample.
        let earlier = if count < 16 { self.answer_bytes / 2 } else { self.answer_bytes / 8 };
        self.answer_bytes = mean.max(earlier).max(64);
        self.has_long_answers = mean >= LONG_ANSWER_BYTES;
    }

    /// The timeout of the request that may block at another node or server, if any. It is always the last of its batch.
    pub(crate) fn longest_wait(&self) -> Option<Duration> {
        let (row, args) = if let Some(proxied) = self.proxied.as_ref().filter(|proxied| proxied.may_block()) {
            (proxied.requests[0].form.row()?, proxied.args(&proxied.requests[0]))
        } else {
            let part = self.forwarded.last()?.parts.iter().find(|part| part.form.token().is_some())?;
            (table::find(part.requests[0].as_args()).ok()?, part.requests[0].as_args())
        };
        row.command.inspect.longest_wait(args)
    }

    /// Whether the answers to this number of `requests` are expected to exceed [`MAX_ASKED_BYTES`], or may not fit.
    pub(crate) fn is_filled_by(&self, requests: usize) -> bool {
        // Short answers say nothing of the next ones, and not every batch can wait for its client (`routing/batch.rs`).
        requests * self.answer_bytes > MAX_ASKED_BYTES
            || memory::fills_window(requests * self.answer_bytes.max(memory::SMALL_REPLY_BYTES))
    }
}

/// A request that is being answered elsewhere.
pub struct Forwarded {
    /// The position of its reply in the output.
    pub(crate) mark: Mark,
    /// The requests to single nodes.
    pub(crate) parts: Parts,
    /// How to make one reply of the answers.
    pub(crate) merge: Merge,
    /// Whether the client wants no reply (CLIENT REPLY).
    pub(crate) is_silent: bool,
    /// Whether it counts as a request of the client once it is answered.
    pub(crate) is_counted: bool,
    /// Whether a replica near this gateway may answer it: see `routing/nearby.rs`.
    pub(crate) may_read_copy: bool,
    /// Set if it is a read whose answer counts only if its keys have been unchanged.
    pub(crate) validation: Option<Validation>,
    /// With which other requests it may be on its way.
    pub(crate) grouping: Grouping,
    /// Instead of parts: a request that runs here on keys that several nodes serve.
    pub(crate) distributed: Option<Box<Distributed>>,
    /// The sharding by which its parts have their targets, or an earlier one. Once that is outdated, they are not sent.
    pub(crate) sharding: Sharding,
    /// Set if it is memcached's `flush_all`, during which no key may move.
    pub(crate) flush: Option<Flush>,
    /// Who has sent it, with its user, database and protocol.
    pub(crate) caller: Requester,
}

/// Why a read has to show its keys as they were when its batch began: see `routing/pending/validation.rs`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validation {
    /// Other reads follow it, which may run before it.
    Followed,
    /// Its parts have to show one instant. It names so many keys, or covers so many partitions if it names none.
    Atomic(NonZeroU32),
}

/// Whether nobody would notice if a read of keys in database `db` ran twice. A miss may raise an event, and only the first reader of a stale
/// value is told to refill it.
pub(crate) fn may_read_twice(state: &State, db: usize) -> bool {
    !state.notifies(notify::KEY_MISS) && !state.caches.keeps_stale(db)
}

impl Validation {
    /// For a read of `count` keys or partitions. A single one needs none.
    pub(crate) fn of(count: usize) -> Option<Validation> {
        NonZeroU32::new(count as u32).filter(|count| count.get() > 1).map(Validation::Atomic)
    }
}

impl Forwarded {
    /// Whether it reads several keys, and needs a validation or locks to show them at one instant.
    #[inline]
    pub(crate) fn is_bulk_read(&self) -> bool {
        matches!(self.validation, Some(Validation::Atomic(_)))
    }

    /// Whether it is memcached's `flush_all` without a delay.
    #[inline]
    pub(crate) fn is_flush_at_once(&self) -> bool {
        self.flush.is_some() && self.parts.iter().any(|part| part.target.cover().is_some())
    }

    pub(crate) fn is_memcached(&self) -> bool {
        self.parts.first().is_some_and(|part| part.form == Form::Memcached)
    }

    /// Whether every partition that it may need has a node under `map`. A distributed request may need any partition.
    pub(crate) fn is_served(&self, map: &LocalMap) -> bool {
        map.is_all_served()
            || !self.parts.is_empty() && self.parts.iter().all(|part| part.target.is_served(map))
    }

    /// A request that is sent alone, answered and counted.
    #[inline]
    pub(crate) fn new(mark: Mark, parts: Parts, merge: Merge, caller: Requester) -> Forwarded {
        Forwarded {
            mark,
            parts,
            merge,
            is_silent: false,
            is_counted: true,
            may_read_copy: false,
            validation: None,
            grouping: Grouping::default(),
            distributed: None,
            sharding: Sharding::default(),
            flush: None,
            caller,
        }
    }
}

/// The parts of a request: nearly always one.
pub(crate) type Parts = SmallVec<Part, 1>;

/// The part of a request that goes to one node.
pub struct Part {
    /// The receiver.
    pub(crate) target: Target,
    /// The request, or the queued requests of a transaction.
    pub(crate) requests: SmallVec<OwnedArgs, 1>,
    /// The kind of request.
    pub(crate) form: Form,
    /// Whether it changes nothing, so that it may be sent again if it is unknown whether it ran.
    pub(crate) is_repeatable: bool,
    /// Whether its partitions keep records of it: then it may be sent again, too, and runs only once.
    pub(crate) is_recorded: bool,
    /// For [`Merge::Places`]: the positions of this part's keys in the whole request.
    pub(crate) places: Vec<usize>,
}

/// The kind of request in a [`Part`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Form {
    /// A command.
    Single,
    /// A command that may block. It is not sent itself, but as attempts (`routing/blocking.rs`). The token is always 0.
    Blocking(u64),
    /// A transaction.
    Transaction,
    /// A memcached request: the bytes as the client sent them.
    Memcached,
}

impl Form {
    /// The token of a request that may block.
    pub(crate) fn token(self) -> Option<u64> {
        if let Form::Blocking(token) = self { Some(token) } else { None }
    }
}

/// The receiver of a [`Part`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    /// The primary of this partition.
    Partition(u8),
    /// The primary of these partitions, for these partitions only: so each is counted or flushed exactly once
    /// even if it is moving.
    Partitions(PartitionSet),
    /// This node, whatever it serves.
    Node(NodeId),
}

impl Target {
    /// The partitions to which a request on the whole keyspace is restricted.
    #[inline]
    pub(crate) fn cover(self) -> Option<PartitionSet> {
        if let Target::Partitions(partitions) = self { Some(partitions) } else { None }
    }

    /// The partitions it names.
    pub(crate) fn partitions(self) -> Vec<u8> {
        match self {
            Target::Partition(partition) => vec![partition],
            Target::Partitions(partitions) => partitions.iter().collect(),
            Target::Node(_) => Vec::new(),
        }
    }

    /// Whether it has a node to answer it under `map`.
    pub(crate) fn is_served(self, map: &LocalMap) -> bool {
        match self {
            Target::Partition(partition) => map.has_server(partition),
            Target::Partitions(partitions) => partitions.iter().all(|partition| map.has_server(partition)),
            Target::Node(_) => true,
        }
    }
}

/// Groups partitions by their primary according to `map`; `None` for those without a primary.
pub(crate) fn by_primary(all: PartitionSet, map: &Metadata) -> BTreeMap<Option<NodeId>, PartitionSet> {
    let mut shares: BTreeMap<Option<NodeId>, PartitionSet> = BTreeMap::new();
    // A simulated map has fewer partitions.
    for partition in all.iter().take_while(|partition| usize::from(*partition) < map.partitions.len()) {
        shares.entry(map.primary(partition)).or_default().insert(partition);
    }
    shares
}

impl Part {
    /// See [`spec::own_and_common`].
    pub(crate) fn own_and_common(&self) -> (Args<'_>, Args<'_>) {
        let args = self.requests[0].as_args();
        spec::own_and_common(table::find(args).map_or(&[], |row| row.command.keys), args)
    }

    /// Whether it is an attempt of a request that waits if it finds nothing.
    pub(crate) fn is_attempt(&self) -> bool {
        self.form == Form::Single && crate::engine::run::blocking::asks_to_wait(self.requests[0].as_args())
    }

    /// A part with a single request.
    pub(crate) fn new(target: Target, command: &Command, args: Args) -> Part {
        Part::of_command(target, command, copy(args, None))
    }

    /// A part with a single `request` of `command`.
    #[inline]
    pub(super) fn of_command(target: Target, command: &Command, request: OwnedArgs) -> Part {
        let blocks = command.needs_attempts(request.as_args());
        Part {
            target,
            requests: SmallVec::from([request]),
            form: if blocks { Form::Blocking(0) } else { Form::Single },
            is_repeatable: !command.may_change() || command.is(Fact::Sliced),
            is_recorded: false,
            places: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_shared_out_and_sent_as_they_are() {
        let mut map = Metadata::default();
        for partition in [0, 63, 64, 255] {
            map.partitions[partition].in_sync = vec![1 + (partition as NodeId & 1)];
        }
        let mut all = PartitionSet::default();
        [0, 63, 64, 100, 255].into_iter().for_each(|partition| all.insert(partition));
        let shares = by_primary(all, &map);
        let of = |node| shares[&node].iter().collect::<Vec<u8>>();
        assert_eq!((of(None), of(Some(1)), of(Some(2))), (vec![100], vec![0, 64], vec![63, 255]));
        assert_eq!(PartitionSet::from_bytes(&all.to_bytes()), all);
    }
}
