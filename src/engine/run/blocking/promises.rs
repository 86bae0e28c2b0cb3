//! First come, first served, although a guest (`state/clients/guests.rs`) needs a round trip to take its element.
//!
//! A key wakes as many guests as it has elements for, and these elements are *promised* to them. Blocking requests
//! further back in the queue see only the remaining elements, and take them after the guests. Other requests wait (`behind.rs`).
//!
//! An element is not popped before its guest's node asks for it, so it is still in its place if the client has gone.
//!
//! A request on several partitions looks at all its keys before it takes from one. That gives it only *loose* promises, which order
//! the guests and hold up nobody else. Otherwise two such requests could wait for each other.

use super::behind;
use crate::engine::client::{Client, Waiting};
use crate::engine::table::command::{Command, Cx, Group, flag};
use crate::engine::table::{self, spec};
use crate::state::State;
use crate::state::clients::guests::{Guest, Standing};
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, Portion, Taker};
use crate::state::sync::ticket::{Hold, Ticket};
use crate::state::transaction::fingerprint;
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use crate::store::partial::Extent;
use crate::store::types::list::End;
use crate::store::types::stream::StreamId;
use crate::store::value::Object;
use shoal_protocol::resp::Args;
use std::sync::Arc;

/// What requests compete for at one key: a kind of value and, for a stream, the entries of one group.
type Pool<'a> = (Group, &'a [u8]);

/// What the waiters at the front of a queue are going to take, from the first that has a promise on.
#[derive(Default)]
pub(crate) struct Promised(Vec<Share>);

struct Share {
    kind: Group,
    group: Box<[u8]>,
    count: usize,
    /// Whether a prompt guest is among those who take it.
    is_awaited: bool,
}

impl Promised {
    /// What is promised in the queue of `key`, in front of the waiter that `is_own`.
    pub(crate) fn before(
        partition: &Partition,
        db: usize,
        key: &[u8],
        is_own: impl Fn(&Waiter) -> bool,
    ) -> Promised {
        Promised::among(partition.waiters(db, key).take_while(|waiter| !is_own(waiter)))
    }

    /// [`Promised::before`] without the loose promises.
    pub(crate) fn firmly_before(
        partition: &Partition,
        db: usize,
        key: &[u8],
        is_own: impl Fn(&Waiter) -> bool,
    ) -> Promised {
        if !partition.promises.exist() {
            return Promised::default();
        }
        let before = partition.waiters(db, key).take_while(|waiter| !is_own(waiter));
        Promised::among(before.filter(|waiter| waiter.guest.as_ref().is_none_or(Guest::has_firm_promise)))
    }

    fn among<'w>(waiters: impl Iterator<Item = &'w Arc<Waiter>>) -> Promised {
        let mut promised = Promised::default();
        waiters.for_each(|waiter| promised.add(waiter));
        promised
    }

    /// Whether `entry` is a list or a sorted set whose elements are all promised.
    pub(super) fn has_all(&self, entry: Option<&Entry>) -> bool {
        self.0.iter().any(|share| match (share.kind, entry.map(Entry::value)) {
            (Group::List, Some(ValueRef::Object(object @ Object::List(_))))
            | (Group::SortedSet, Some(ValueRef::Object(object @ Object::ZSet(_)))) => {
                object.len() <= share.count
            }
            _ => false,
        })
    }

    /// Adds the next waiter of the queue.
    pub(super) fn add(&mut self, waiter: &Waiter) {
        let guest = match &waiter.guest {
            Some(guest) if guest.standing() == Standing::Promised => Some(guest),
            // A client of this node is served once the guests in front of it have been.
            None if !self.0.is_empty() => None,
            _ => return,
        };
        let Some((pool, count)) = demand(table::by_number(waiter.row).command, waiter.request.as_args())
        else {
            return;
        };
        let is_awaited = guest.is_some_and(|guest| guest.bell.is_prompt);
        match self.0.iter_mut().find(|share| (share.kind, &*share.group) == pool) {
            _ if waiter.is_over() => {}
            Some(share) => {
                share.count = share.count.saturating_add(count);
                share.is_awaited |= is_awaited;
            }
            None if guest.is_some() => {
                self.0.push(Share { kind: pool.0, group: pool.1.into(), count, is_awaited })
            }
            None => {}
        }
    }

    /// Whether too little of `entry` is left for a further request.
    pub(crate) fn exhausts(&self, entry: Option<&Entry>, command: &Command, args: Args) -> bool {
        self.share(command, args).is_some_and(|share| match entry.map(Entry::value) {
            Some(ValueRef::Object(Object::Stream(stream))) => {
                stream.groups().get(&*share.group).is_some_and(|group| {
                    let mut unread = group
                        .last_id
                        .next()
                        .into_iter()
                        .flat_map(|start| stream.range(start, stream.last_id));
                    share.count == usize::MAX || unread.nth(share.count).is_none()
                })
            }
            Some(ValueRef::Object(object)) => {
                object.len().saturating_sub(share.count) < (command.inspect.least_elements)(args)
            }
            // A key has one lock.
            _ => share.kind == Group::String,
        })
    }

    /// Whether a further request competes for what is promised.
    pub(super) fn concerns(&self, command: &Command, args: Args) -> bool {
        self.share(command, args).is_some()
    }

    /// Whether a further request has to let a guest take its part first.
    pub(super) fn delays(&self, command: &Command, args: Args) -> bool {
        self.share(command, args).is_some_and(|share| share.is_awaited)
    }

    fn share(&self, command: &Command, args: Args) -> Option<&Share> {
        if self.0.is_empty() {
            return None;
        }
        let (pool, _) = demand(command, args)?;
        self.0.iter().find(|share| (share.kind, &*share.group) == pool)
    }
}

/// How much a request takes at most; `None` if it leaves all to others.
fn demand<'a>(command: &Command, args: Args<'a>) -> Option<(Pool<'a>, usize)> {
    let (group, count) = match command.inspect.part_used {
        _ if command.group == Group::Stream => (command.inspect.group_demand)(args)?,
        Some(part_used) => (&b""[..], part_used(args, 1).ends),
        None => (&b""[..], 1),
    };
    Some(((command.group, group), count))
}

/// What `waiter` takes of the `entry` that its key has now. Without one, that is all that a stream has ever had.
pub(super) fn portion(waiter: &Waiter, entry: Option<&Entry>) -> Portion {
    let (command, args) = (table::by_number(waiter.row).command, waiter.request.as_args());
    match (command.group, entry.map(Entry::value)) {
        (Group::Stream, Some(ValueRef::Object(Object::Stream(stream)))) => {
            let start = (command.inspect.last_read)(stream, &waiter.keys[0], args).next();
            let mut unread = start.into_iter().flat_map(|start| stream.range(start, stream.last_id));
            let first = unread.next().map_or(stream.last_id, |entry| entry.id);
            Portion::Entries { first, before: i128::from(stream.entries_added) - 1 - unread.count() as i128 }
        }
        (Group::Stream, _) => Portion::Entries { first: StreamId::MIN, before: 0 },
        (Group::List, _) => match command.inspect.part_used.map(|part_used| part_used(args, 1)) {
            Some(part) if part.ends == 1 && part.extent == Extent::Front => Portion::Element(End::Front),
            Some(part) if part.ends == 1 && part.extent == Extent::Back => Portion::Element(End::Back),
            _ => Portion::Other,
        },
        _ => Portion::Other,
    }
}

/// Wakes the guest of `waiter`, and keeps its key for it. Returns a hold that lasts as long as that, if it is new.
pub(crate) fn make(state: &State, partition: &Partition, waiter: &Waiter) -> Option<Hold> {
    let hold = waiter.guest.as_ref()?.promise(&state.cluster).filter(|_| !waiter.is_over())?;
    let (db, key) = (waiter.db, &*waiter.keys[0]);
    let taker = Taker {
        author: waiter.author,
        changes: table::by_number(waiter.row).command.may_change(),
        portion: portion(waiter, partition.dbs[db].find(hash(key), key)),
        since_ns: state.cluster.now_ns(),
    };
    partition.promises.add(db, key, hold.clone(), Some(taker));
    Some(hold)
}

/// How many of the `len` elements of the list at `key` count as popped: those promised to guests, and to this node's clients behind them.
#[inline]
pub(crate) fn count_elements(cx: &Cx, key: &[u8], len: usize) -> usize {
    let (db, held) = (cx.keys.db, cx.keys.held());
    let Some(partition) = behind::may_wait(held).then(|| partition_of(held, cx.state, db, key)).flatten()
    else {
        return 0;
    };
    if !partition
        .promises
        .with(Some(fingerprint(db, key)), |all| all.flat_map(|it| &it.taker).next().is_some())
    {
        return 0;
    }
    let is_due = |waiter: &&Arc<Waiter>| {
        waiter.guest.as_ref().is_none_or(Guest::has_firm_promise)
            && matches!(portion(waiter, None), Portion::Element(_))
    };
    partition.waiters(db, key).filter(|waiter| !waiter.is_over()).take(len).filter(is_due).count()
}

/// The `held` partition of `key`.
pub(super) fn partition_of<'h>(
    held: &'h Held<'_>,
    state: &State,
    db: usize,
    key: &[u8],
) -> Option<&'h Partition> {
    let number = if let [(only, _)] = &held[..] { *only } else { state.keyspace.partition_of(db, key) };
    held.iter().find(|(other, _)| *other == number).map(|(_, partition)| &**partition)
}

/// The `held` partition in which requests wait for `key`.
fn queue_of<'h>(held: &'h Held<'_>, state: &State, db: usize, key: &[u8]) -> Option<&'h Partition> {
    partition_of(held, state, db, key).filter(|partition| partition.is_awaited(db, key))
}

/// Whether a blocking request has to treat `key` as empty, as all that it has is promised to those in front.
pub(crate) fn is_promised(cx: &Cx, args: Args, key: &[u8]) -> bool {
    let db = cx.keys.db;
    let may_wait = cx.client.request.waiting != Waiting::Denied;
    may_wait
        && cx.state.cluster.is_on()
        // Its client has been given the element already.
        && !cx.keys.is_replaying()
        && queue_of(cx.keys.held(), cx.state, db, key).is_some_and(|partition| {
            let entry = partition.dbs[db].find(hash(key), key);
            let is_own = |waiter: &Waiter| waiter.author == cx.client.author;
            entry.is_some()
                && Promised::firmly_before(partition, db, key, is_own).exhausts(entry, cx.command, args)
        })
}

/// Call this before a request runs: it uses up the promises made to it. Returns a ticket if it must first wait for
/// blocked clients.
#[inline]
pub(crate) fn take_turn(
    state: &State,
    client: &mut Client,
    command: &Command,
    args: Args,
    held: &Held<'_>,
) -> Option<Ticket> {
    if command.flags.has(flag::BLOCKING)
        && let Some(peer) = client.peer_mut()
    {
        peer.may_have_guest = true;
        return redeem(state, client, command, args, held);
    }
    if behind::may_wait(held) { behind::of_command(state, client, command, args, held) } else { None }
}

#[inline(never)]
fn redeem(state: &State, client: &Client, command: &Command, args: Args, held: &Held<'_>) -> Option<Ticket> {
    let is_own = |it: &Waiter| it.author == client.author && it.standing() == Some(Standing::Promised);
    let db = client.db;
    let mut own = Vec::new();
    let mut ahead = None;
    spec::visit(command, args, &mut |at, _| {
        if let Some(partition) = queue_of(held, state, db, &args[at])
            && let Some(waiter) = partition.waiters(db, &args[at]).find(|waiter| is_own(waiter))
        {
            let mut promised = Promised::default();
            for other in partition.waiters(db, &args[at]).take_while(|other| !is_own(other)) {
                promised.add(other);
                if promised.delays(command, args) {
                    ahead = other.guest.as_ref();
                    break;
                }
            }
            own.extend(&waiter.guest);
        }
    });
    if own.is_empty() && behind::may_wait(held) {
        return behind::of_command(state, client, command, args, held);
    }
    if let Some(since_ns) = own.first().and_then(|guest| guest.promised_ns())
        && let Some(ticket) = behind::of_move(state, db, command, args, held, since_ns)
    {
        return Some(ticket);
    }
    if ahead.is_none() {
        own.into_iter().for_each(|guest| _ = guest.pass());
    }
    ahead.map(Guest::await_promise)
}

/// Puts a guest back to sleep after its attempt has found nothing at `key`. It keeps its place in the queue.
pub(super) fn wait_on(cx: &Cx, key: &[u8]) {
    let queue = queue_of(cx.keys.held(), cx.state, cx.keys.db, key).into_iter();
    let own = queue.flat_map(|it| it.waiters(cx.keys.db, key)).filter(|it| it.author == cx.client.author);
    own.flat_map(|waiter| &waiter.guest).for_each(|guest| guest.sleep());
}
