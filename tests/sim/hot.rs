//! Clients that meet at a few hot lists, with transactions, scripts, moves, watches and plain commands. `lists.rs` checks their history.
//!
//! They work in bursts, all at the same time, so that few requests make much contention.

use crate::consensus::place;
use crate::histories::checker::{Key, Outcome, Step};
use crate::lists::{self, Request, name, new_element, perform};
use crate::network;
use crate::sessions::{self, Session};
use crate::world::{MS, World};
use shoal::internals::state::keyspace::partition::partition_of;

/// How many lists are in use at a time, and how many of these are hot.
const LISTS: usize = 24;
const HOT_LISTS: usize = 3;
/// After so many elements, new lists replace them all: reads stay short, and keys turn hot again and again.
const ELEMENTS: usize = 200;
/// How often a burst begins, and how long it lasts, in ns.
pub const PERIOD: u64 = 400 * MS;
const BURST: u64 = 120 * MS;
/// When in a period the requests of its burst have usually ended, in ns.
const LULL: u64 = 300 * MS;

pub fn begin(w: &mut World) {
    for round in [multi, multi, multi, script, script, shift, watched, audit, plain, plain, plain] {
        go_on(w, round);
    }
    await_lull(w);
}

/// Has a client begin its next `round` in this burst or the next.
fn go_on(w: &mut World, round: fn(&mut World, Session)) {
    let phase = w.now % PERIOD;
    w.after(if phase < BURST { 0 } else { PERIOD - phase }, move |w| {
        if w.trouble {
            sessions::go_on(w, 3, round);
        }
    });
}

fn first_list(w: &World) -> Key {
    w.lists.elements as usize / ELEMENTS * LISTS
}

/// A list that is hot in `percent` of the cases.
fn any_list(w: &mut World, percent: u32) -> Key {
    let range = if w.chance(percent) { 0..HOT_LISTS } else { HOT_LISTS..LISTS };
    first_list(w) + w.rng.usize(range)
}

fn append(w: &mut World, list: Key) -> Step {
    Step::Append { list, element: new_element(w), len: None }
}

fn read(list: Key) -> Step {
    Step::Read { list, seen: None }
}

/// Two or three steps. The first is mostly on a hot list, and each other one in `percent` of the cases.
fn any_steps(w: &mut World, percent: u32) -> Vec<Step> {
    let count = w.rng.usize(2..=3);
    let step = |percent| {
        let list = any_list(w, percent);
        if w.chance(75) { append(w, list) } else { read(list) }
    };
    [80, percent, percent].into_iter().take(count).map(step).collect()
}

fn multi(w: &mut World, session: Session) {
    let steps = any_steps(w, 60);
    perform(w, session, vec![Request::transaction(w, steps)], |w, _| go_on(w, multi));
}

/// A script is delegated if its hot keys are in one partition, and otherwise runs on a mirror.
fn script(w: &mut World, session: Session) {
    let steps = any_steps(w, 10);
    perform(w, session, vec![Request::script(w, steps)], |w, _| go_on(w, script));
}

/// Moves an element from a key of its own to a hot list, which is a command that cannot be split.
fn shift(w: &mut World, session: Session) {
    let (list, element) = (any_list(w, 100), new_element(w));
    let source = name(w, "source", element as usize);
    perform(
        w,
        session,
        vec![Request::other(format!("RPUSH {source} {element}"), None)],
        move |w, session| {
            if w.lists.history.last().is_none_or(|push| push.outcome != Outcome::Done) {
                return go_on(w, shift);
            }
            let line = format!("LMOVE {source} {} LEFT RIGHT", name(w, "list", list));
            let request = Request::other(line, Some(Step::Append { list, element, len: None }));
            perform(w, session, vec![request], |w, _| go_on(w, shift));
        },
    );
}

fn watched(w: &mut World, session: Session) {
    let list = any_list(w, 40);
    lists::watch(w, session, list, move |w, session, seen| {
        let Some(seen) = seen else { return go_on(w, watched) };
        let other = any_list(w, 80);
        let steps = vec![append(w, list), append(w, other)];
        perform(w, session, vec![Request::transaction(w, steps).after_watch(seen)], |w, _| go_on(w, watched));
    });
}

/// A transaction that only reads.
fn audit(w: &mut World, session: Session) {
    let steps = vec![read(any_list(w, 80)), read(any_list(w, 60))];
    perform(w, session, vec![Request::transaction(w, steps)], |w, _| go_on(w, audit));
}

fn plain(w: &mut World, session: Session) {
    let list = any_list(w, 85);
    let step = if w.chance(20) { append(w, list) } else { read(list) };
    perform(w, session, vec![Request::plain(w, step)], |w, _| go_on(w, plain));
}

fn await_lull(w: &mut World) {
    w.after(PERIOD - (w.now + PERIOD - LULL) % PERIOD, |w| {
        if w.trouble {
            overtake(w);
            await_lull(w);
        }
    });
}

/// Two transactions share a hot list, and the first is late at its other node. A client reads what the second has written at a third node,
/// and then the late node's list. If it has seen the second transaction and misses the first, the hot list must have them in that order.
fn overtake(w: &mut World) {
    let Some([(home, hot), (late, behind), (third, ahead)]) = lists_on_three_nodes(w) else { return };
    let partition = partition_of(name(w, "list", behind).as_bytes());
    let replica = w.group.last().partitions[usize::from(partition)].replicas().first().copied().map(place);
    // Or the first is in time there, but late at a replica that answers the read.
    let late = if let Some(replica) = replica.filter(|_| w.setting.reads_locally && w.rng.bool()) {
        network::hold(w, late, replica, partition, 0);
        w.after(70 * MS, network::release);
        replica
    } else {
        w.ambushes.late_proposal = Some((late, 70 * MS));
        late
    };
    for (delay, list) in [(0, behind), (5 * MS, ahead)] {
        let steps = vec![append(w, hot), append(w, list)];
        let request = Request::transaction(w, steps);
        w.after(delay, move |w| perform_at(w, home, request, |_| {}));
    }
    let [first, second] = [ahead, behind].map(|list| Request::plain(w, read(list)));
    w.after(40 * MS, move |w| {
        perform_at(w, third, first, move |w| w.after(MS, move |w| perform_at(w, late, second, |_| {})));
    });
}

/// A hot list and two others, each with its primary, all of which differ.
fn lists_on_three_nodes(w: &mut World) -> Option<[(usize, Key); 3]> {
    let mut found: Vec<(usize, Key)> = Vec::new();
    for _ in 0..LISTS {
        let list = any_list(w, if found.is_empty() { 100 } else { 0 });
        let at = place(w.group.last().primary(partition_of(name(w, "list", list).as_bytes()))?);
        if found.iter().all(|(other, _)| *other != at) {
            found.push((at, list));
        }
    }
    found.first_chunk().copied()
}

fn perform_at(w: &mut World, at: usize, request: Request, then: impl FnOnce(&mut World) + 'static) {
    if w.trouble && w.nodes[at].alive && !w.nodes[at].is_leaving {
        let session = sessions::connect_to(w, at);
        perform(w, session, vec![request], |w, _| then(w));
    }
}
