//! Decides when a request may run, so that the requests of a connection take effect in the order sent.
//!
//! A request runs in place only if all before it have taken effect, or will in the same partition. Otherwise it is *deferred*: it joins
//! the forwarded requests of its batch, even if this node serves it, and `routing/batch.rs` keeps their order. A batch travels in one of
//! three ways:
//!
//! | its forwarded requests | their order is kept by |
//! |---|---|
//! | use one partition | that partition's primary, which gets them all at once |
//! | only read | a [validation](super::forwarded::Validation). They are sent at once, and this node reads its own keys meanwhile |
//! | any others | one distributed transaction (`routing/combined.rs`), or else a round trip for each partition in turn |
//!
//! A connection that mostly reads ends its batch wherever reads and changes meet, if the nodes are near ([`Mix`]).
//!
//! Invariant: only reads run in place behind a forwarded request, and only in a batch that has nothing but reads. They are listed, so
//! that they can be repeated (`settle/unconfirmed.rs`).

use super::distributed::runs_script;
use super::forwarded::{Pipeline, may_read_twice};
use super::whole::shared;
use super::{is_spread, leased, redirect};
use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::run::script_run::is_unknown;
use crate::engine::table::command::{Command, Group, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{is_keyless, other_database};
use crate::engine::table::{Row, spec};
use crate::state::State;
use crate::state::keyspace::Held;
use shoal_protocol::resp::Args;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum requests that one batch forwards to several partitions. If they run one by one, their replies may wait for the last.
const MAX_DEFERRED: usize = 768;
/// The same after a PUBLISH. Subscribers' nodes hold its message for only a few seconds until it is released.
const MAX_DEFERRED_AFTER_MESSAGE: usize = 64;
/// After so many reads in a row, further ones get a batch of their own, which spares them the locks of a transaction.
const MAX_DEFERRED_READS: usize = 64;

/// Reads get batches of their own only if there are so many for each change.
const MIN_READS_PER_CHANGE: u64 = 3;
/// For how much delay a read is kept out of a transaction, where it takes a vote of its partition.
const DELAY_PER_READ_NS: u64 = 100_000;

/// How many of a connection's latest pipelined requests were reads, and how many were not.
#[derive(Clone, Copy, Default)]
pub(crate) struct Mix {
    reads: u8,
    changes: u8,
}

impl Mix {
    #[inline]
    fn add(&mut self, is_read: bool) {
        let count = if is_read { &mut self.reads } else { &mut self.changes };
        *count += 1;
        if *count == u8::MAX {
            *self = Mix { reads: self.reads / 2, changes: self.changes / 2 };
        }
    }

    pub(crate) fn has_only_reads(self) -> bool {
        self.reads > 0 && self.changes == 0
    }

    /// Whether two round trips for each change are a fair price for keeping the reads out of transactions.
    pub(crate) fn favours_reads(self, state: &State) -> bool {
        self.favours_reads_at(state.cluster.distance_ns.load(Relaxed))
    }

    fn favours_reads_at(self, distance_ns: u64) -> bool {
        let (reads, changes) = (u64::from(self.reads), u64::from(self.changes) + 1);
        reads >= MIN_READS_PER_CHANGE * changes
            && (1..=reads * DELAY_PER_READ_NS / changes).contains(&distance_ns)
    }
}

/// With which others a request, or each of several, may be on its way at once.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Grouping {
    /// With those for this partition, which is its only one.
    pub(crate) partition: Option<u8>,
    /// With other reads. It names its keys, and nobody would notice if it ran twice.
    pub(crate) is_read: bool,
}

impl Grouping {
    /// What holds for both.
    #[inline]
    pub(crate) fn and(self, other: Grouping) -> Grouping {
        Grouping {
            partition: self.partition.filter(|_| self.partition == other.partition),
            is_read: self.is_read && other.is_read,
        }
    }
}

/// What the input behind a request uses, as far as it has been looked at (`worker/prefetch.rs`). It is a guess, on which only costs
/// depend. [`Following::Nothing`] is certain.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum Following {
    /// There is no further input.
    Nothing,
    /// Requests without keys.
    Keyless,
    /// Keys of the partition that has their slots.
    In(u8),
    /// Keys of several partitions.
    Spread,
    #[default]
    Unknown,
}

impl Following {
    /// What follows the request before one with a key in `partition`, if it has a key.
    #[inline]
    pub(crate) fn with(self, partition: Option<u8>) -> Following {
        match (self, partition) {
            (Following::Nothing, None) => Following::Keyless,
            (_, None) => self,
            (Following::In(other), Some(own)) if other != own => Following::Spread,
            (Following::Spread, _) => self,
            (_, Some(own)) => Following::In(own),
        }
    }

    /// [`Following::Nothing`] for a request that `is_last` in its input.
    #[inline]
    pub(crate) fn unless_last(self, is_last: bool) -> Following {
        if is_last { Following::Nothing } else { self }
    }

    fn may_leave(self, partition: u8) -> bool {
        !matches!(self, Following::Nothing | Following::Keyless) && self != Following::In(partition)
    }
}

/// What the requests of a batch so far mean for those that follow.
#[derive(Default)]
pub(crate) struct Order {
    /// What the first `seen` forwarded requests have in common, and how many reads they end with.
    common: Grouping,
    seen: usize,
    last_reads: usize,
    /// Set once a request has run in place that takes effect only when the replicas have it. The value is the only partition of all such
    /// requests. It counts only while the connection waits for replicas.
    unconfirmed: Option<Option<u8>>,
    /// Whether a WATCH is among the forwarded requests.
    pub(super) has_watch: bool,
    /// Whether any of them is a script or a transaction that may publish.
    pub(super) may_publish: bool,
    /// Whether this node has yet to run a part of any of them.
    pub(crate) has_local_part: bool,
    /// A time before any of them is sent, and before any read that follows one has run in place.
    pub(crate) since_ns: u64,
    /// Whether they are reads that have to run again, and must not fail another validation.
    pub(crate) needs_locks: bool,
}

impl Pipeline {
    /// What all its forwarded requests have in common.
    #[inline]
    pub(crate) fn grouping(&mut self) -> Grouping {
        let order = &mut self.order;
        for request in &self.forwarded[order.seen..] {
            order.common =
                if order.seen == 0 { request.grouping } else { order.common.and(request.grouping) };
            order.last_reads = if request.grouping.is_read { order.last_reads + 1 } else { 0 };
            order.seen += 1;
        }
        order.common
    }
}

/// When a request may run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum When {
    /// At once, here or wherever its keys are.
    Now,
    /// In its turn among the forwarded requests.
    Deferred,
    /// Once all earlier requests are answered.
    Afterwards,
}

/// A request on keys, of either protocol. The methods are called only if they matter.
pub(crate) trait Keyed {
    /// Whether this node is the primary of its only partition, which has replicas.
    fn is_replicated_from_here(&self, state: &State) -> bool;

    /// Whether it would show a change that a replica lacks, if it were read now at the primary.
    fn sees_unconfirmed(&self, state: &State) -> bool;

    /// Whether any of its keys belongs to a region, or to an unsharded database.
    fn has_home(&self, state: &State, db: usize) -> bool;

    /// Whether it does the same in a transaction with others.
    fn is_combinable(&self, state: &State) -> bool;

    /// Whether its client is to be told of another node, which can only be done at once.
    fn is_redirected(&self, state: &State, client: &Client) -> bool;
}

/// Whether nothing comes before or after the present request of `client`, as for most.
#[inline(always)]
pub(crate) fn is_alone(client: &Client) -> bool {
    client.request.following == Following::Nothing
        && client.pipeline.forwarded.is_empty()
        && client.conditions.waits.is_empty()
}

/// When a `request` with this `grouping` may run.
#[inline]
pub(crate) fn when(context: &mut RequestContext, grouping: Grouping, request: &impl Keyed) -> When {
    let when = decide(context.state, context.client, grouping, request);
    if when != When::Afterwards {
        context.client.pipeline.mix.add(grouping.is_read);
    }
    when
}

#[inline(always)]
fn decide(state: &State, client: &mut Client, grouping: Grouping, request: &impl Keyed) -> When {
    client.pipeline.order.unconfirmed.take_if(|_| !client.conditions.waits.is_pending());
    let unconfirmed = client.pipeline.order.unconfirmed;
    if unconfirmed.is_some_and(|partition| partition.is_none() || partition != grouping.partition)
        || awaits_mover(client)
    {
        return When::Afterwards;
    }
    let is_first = client.pipeline.forwarded.is_empty();
    if !is_first && let Some(when) = behind_forwarded(state, client, grouping, request) {
        return if when == When::Deferred && request.is_redirected(state, client) {
            When::Afterwards
        } else {
            when
        };
    }
    let following = client.request.following;
    let is_late = if grouping.is_read {
        following != Following::Nothing && request.sees_unconfirmed(state)
    } else {
        !state.cluster.acknowledges_at_once(client.db)
    };
    // Whatever follows it in other partitions would have to wait for its replicas. Deferred, they share a round trip.
    let is_deferred = is_late
        && grouping
            .partition
            .is_some_and(|partition| unconfirmed.is_none() && following.may_leave(partition))
        && (!is_first || is_worth_deferring(state, client, request));
    // An earlier read that waits for replicas may have to be repeated, which it cannot be behind a change that has succeeded.
    let stays_here = || !is_deferred && grouping.partition.is_some_and(|number| state.cluster.leads(number));
    if !grouping.is_read && client.unconfirmed.has_reads() && !stays_here() {
        return When::Afterwards;
    }
    if is_deferred {
        return When::Deferred;
    }
    if is_late {
        note_unconfirmed(client, grouping.partition);
    }
    When::Now
}

fn is_worth_deferring(state: &State, client: &Client, request: &impl Keyed) -> bool {
    request.is_replicated_from_here(state)
        && !client.pipeline.mix.favours_reads(state)
        && !request.has_home(state, client.db)
        && request.is_combinable(state)
}

/// [`when`] for a request that follows forwarded ones; `None` for a read among reads.
#[inline]
fn behind_forwarded(
    state: &State,
    client: &mut Client,
    grouping: Grouping,
    request: &impl Keyed,
) -> Option<When> {
    let has_listed_reads = client.unconfirmed.has_reads();
    let limit = if client.has_steps() { MAX_DEFERRED_AFTER_MESSAGE } else { MAX_DEFERRED };
    let pipeline = &mut client.pipeline;
    let earlier = pipeline.grouping();
    let together = earlier.and(grouping);
    let order = &mut pipeline.order;
    // Partitions depend on the sharding. And EXEC has to find all watches, which come with the answer to WATCH.
    if !state.keyspace.is_sharded_as(&pipeline.sharding)
        || (has_listed_reads && !together.is_read)
        || (order.has_watch && !(grouping.is_read && together.partition.is_some()))
    {
        return Some(When::Afterwards);
    }
    if together.partition.is_some() && !has_listed_reads {
        return Some(When::Deferred);
    }
    if together.is_read {
        if order.since_ns == 0 {
            order.since_ns = state.cluster.now_ns();
        }
        return None;
    }
    let is_full = order.seen >= limit
        || (grouping.is_read && order.last_reads >= MAX_DEFERRED_READS)
        || (grouping.is_read != earlier.is_read && pipeline.mix.favours_reads(state));
    Some(if !is_full && request.is_combinable(state) { When::Deferred } else { When::Afterwards })
}

/// Notes a request that runs in place in this `partition`, or in several, and takes effect when the replicas have it.
#[inline]
pub(crate) fn note_unconfirmed(client: &mut Client, partition: Option<u8>) {
    let earlier = client.pipeline.order.unconfirmed.filter(|_| !client.conditions.waits.is_empty());
    client.pipeline.order.unconfirmed = Some(partition.filter(|_| earlier.is_none_or(|it| it == partition)));
}

/// When a command that locks no partition may run. It is never deferred.
pub(super) fn when_keyless(client: &Client, command: &Command) -> When {
    let pipeline = &client.pipeline;
    let waits = if is_inert(command) {
        // MULTI waits for a WATCH, as that is refused inside a transaction.
        pipeline.order.has_watch
    } else if is_keyless(command) && !runs_script(command) && shared(command).is_none() {
        // It may change how this node treats the requests that it has yet to run, as CLIENT PAUSE does.
        pipeline.order.has_local_part || pipeline.order.has_watch
    } else {
        has_unfinished(client)
    };
    if waits { When::Afterwards } else { When::Now }
}

/// Whether any earlier request of `client` may not have taken effect.
pub(crate) fn has_unfinished(client: &Client) -> bool {
    !client.pipeline.forwarded.is_empty()
        || client.unconfirmed.has_reads()
        || awaits_mover(client)
        || (client.pipeline.order.unconfirmed.is_some() && client.conditions.waits.is_pending())
}

/// Whether a blocked client has yet to move what `client` has pushed. The requests of other nodes cannot be held back.
#[inline]
fn awaits_mover(client: &Client) -> bool {
    client.conditions.waits.has_movers() && !client.is_peer()
}

/// Whether a command neither depends on the requests before it nor affects them, as PING and MULTI.
pub(super) fn is_inert(command: &Command) -> bool {
    command.is(Fact::Anywhere)
        || command.is(Fact::SetsRequester)
        || (command.group == Group::Transactions && command.keys.is_empty())
}

/// Whether a command uses only the keys that it names, and may run later as a forwarded request. One that `is_queued` in a
/// transaction never blocks.
fn is_plain(command: &Command, args: Args, is_queued: bool) -> bool {
    !command.flags.has(flag::SCRIPT)
        && (is_queued || !command.needs_attempts(args))
        && matches!(command.spread, Spread::Apart | Spread::Together | Spread::Keys(..))
        && !command.keys.is_empty()
        && !command.keys.iter().any(|spec| spec.is_open(args))
        && !(command.is(Fact::Watches) || command.is(Fact::Transfers) || command.is(Fact::Subscribes))
}

/// Whether a command does the same in a transaction with other requests.
pub(crate) fn is_combinable(state: &State, row: &Row, args: Args, is_queued: bool) -> bool {
    let command = row.command;
    if runs_script(command) {
        // Monitors would be shown its commands after the requests behind it, and again for each attempt.
        return spec::names_key(command, args) && !is_unknown(state, command, args) && !state.monitors.any();
    }
    let is_on_keys = is_plain(command, args, is_queued)
        && !command.flags.any(flag::NO_MULTI | flag::PUBSUB)
        // `routing/overlaps.rs` knows only the rules of the client's database.
        && (other_database(command, args).is_none() || state.caches_with_rules() == 0);
    is_on_keys || publishes(command) || command.is(Fact::Anywhere)
}

/// Whether a command is PUBLISH.
fn publishes(command: &Command) -> bool {
    command.flags.has(flag::PUBSUB | flag::MAY_REPLICATE) && command.keys.is_empty()
}

/// A command or the commands of a transaction, with the partitions that they hold.
pub(super) struct Commands<'a, 'h> {
    pub(super) all: &'a [(&'static Row, Args<'a>)],
    pub(super) held: &'a Held<'h>,
    pub(super) are_queued: bool,
}

impl Commands<'_, '_> {
    /// Their grouping in database `db`.
    #[inline]
    pub(super) fn grouping(&self, state: &State, db: usize) -> Grouping {
        let (mut is_read, mut is_sendable) = (true, true);
        for (row, args) in self.all.iter().filter(|(row, _)| !row.command.is(Fact::Anywhere)) {
            let command = row.command;
            let is_plain =
                is_plain(command, *args, self.are_queued) && other_database(command, *args).is_none();
            is_read &= is_plain && command.flags.has(flag::READONLY) && !command.may_change();
            is_sendable &= is_plain || runs_script(command) || publishes(command);
        }
        let partition = if let [(only, _)] = **self.held { Some(only) } else { None };
        let is_bulk = || matches!(self.all, [(row, args)] if is_spread(row.command, *args));
        Grouping {
            partition: partition.filter(|_| is_sendable),
            is_read: is_read && (partition.is_some() || is_bulk()) && may_read_twice(state, db),
        }
    }

    fn any_key(&self, mut predicate: impl FnMut(&[u8]) -> bool) -> bool {
        let mut is_found = false;
        for (row, args) in self.all {
            spec::visit(row.command, *args, &mut |at, _| {
                is_found = is_found || args.get(at).is_some_and(&mut predicate);
            });
        }
        is_found
    }
}

impl Keyed for Commands<'_, '_> {
    fn is_replicated_from_here(&self, state: &State) -> bool {
        self.held[0].1.is_led() && state.cluster.is_any_copied(self.held)
    }

    #[inline]
    fn sees_unconfirmed(&self, state: &State) -> bool {
        // A read of several partitions checks that itself (`leased::may_tear`).
        let [(_, partition)] = &**self.held else { return false };
        partition.is_led() && self.any_key(|key| leased::is_unconfirmed(state, partition, key))
    }

    fn has_home(&self, state: &State, db: usize) -> bool {
        let sharding = state.keyspace.sharding();
        sharding.has_regions(db) && self.any_key(|key| sharding.home_of(db, key).is_some())
    }

    fn is_combinable(&self, state: &State) -> bool {
        self.all.iter().all(|(row, args)| is_combinable(state, row, *args, self.are_queued))
    }

    fn is_redirected(&self, state: &State, client: &Client) -> bool {
        redirect::is_redirected(state, client) && self.held.iter().any(|(_, partition)| !partition.is_led())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_kept_apart_only_if_they_are_many_and_the_nodes_are_near() {
        let one_in = |period: usize| {
            let mut mix = Mix::default();
            (0..1000).for_each(|nth| mix.add(nth % period != 0));
            mix
        };
        let distances = [0, 200_000, 2_000_000];
        assert_eq!(distances.map(|ns| one_in(2).favours_reads_at(ns)), [false; 3]);
        assert_eq!(distances.map(|ns| one_in(10).favours_reads_at(ns)), [false, true, false]);
        assert_eq!(distances.map(|ns| one_in(100).favours_reads_at(ns)), [false, true, true]);
    }

    #[test]
    fn the_input_behind_a_request_is_summed_up_from_its_end() {
        let of = |end: Following, partitions: &[Option<u8>]| {
            partitions.iter().rev().fold(end, |following, partition| following.with(*partition))
        };
        assert_eq!(of(Following::Nothing, &[None, None]), Following::Keyless);
        assert_eq!(of(Following::Unknown, &[None]), Following::Unknown);
        assert_eq!(of(Following::Unknown, &[Some(3), None, Some(3)]), Following::In(3));
        assert_eq!(of(Following::Nothing, &[Some(3), Some(3), Some(4), None]), Following::Spread);
    }
}
