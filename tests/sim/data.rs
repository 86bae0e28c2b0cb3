//! What a client's connection (`connection.rs`) and the requests of other nodes (`peer.rs`) have in common: commands run
//! in the real engine, and their replies wait for keys and for replicas.

use crate::network::ConnId;
use crate::planted::{self, Fault};
use crate::ways::Way;
use crate::world::{MS, World};
use crate::{checks, executor, peer, routing, streams};
use shoal::engine;
use shoal::engine::client::Client;
use shoal::engine::clock::Clock;
use shoal::engine::context::{Flow, Prefetched, RequestContext};
use shoal::engine::run::blocking;
use shoal::state::clients::Mail;
use shoal::state::keyspace::partition::partition_of;
use shoal::state::replication::Waits;
use shoal_protocol::resp::{Output, OwnedArgs};
use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

/// Delay before another try at locked keys.
pub const RESERVED: u64 = 5 * MS;

/// The outcome of a request for a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Said {
    Reply(Vec<u8>),
    /// The request may or may not have been executed.
    Unknown,
    /// The request was not executed.
    Nobody,
}

/// What happens once a result is there.
pub type Then<T> = Box<dyn FnOnce(&mut World, T)>;

/// The requests in progress in a process.
pub struct DataPlane {
    /// Replies that wait until the replicas have received the changes.
    unsettled: Vec<(Waits, Then<bool>)>,
    blocked: Vec<(Client, Then<Option<Said>>)>,
    pub asked: Vec<routing::Asked>,
    /// What other nodes have sent, by link and by the connection of their client.
    pub backlogs: BTreeMap<(ConnId, u64), peer::Backlog>,
    clock: Clock,
}

impl DataPlane {
    pub fn new() -> DataPlane {
        DataPlane {
            unsettled: Vec::new(),
            blocked: Vec::new(),
            asked: Vec::new(),
            backlogs: BTreeMap::new(),
            clock: Clock::new(),
        }
    }
}

/// The keys of a command: only keys contain a colon.
pub fn keys_of(command: &OwnedArgs) -> impl Iterator<Item = &[u8]> {
    command.as_args().iter().filter(|word| word.contains(&b':'))
}

/// The database of a command: the number before the colon of its first key, or 0.
fn db_of(command: &OwnedArgs) -> usize {
    let key = String::from_utf8_lossy(keys_of(command).next().unwrap_or_default());
    key.split(':').next().and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Has the engine of node `at` run, queue, forward or refuse a command of `client`. Returns what it has replied.
pub fn call(w: &mut World, at: usize, client: &mut Client, command: &OwnedArgs) -> (Flow, Vec<u8>) {
    let (node, mut out, asked) = (&mut w.nodes[at], Output::default(), client.pipeline.forwarded.len());
    client.db = db_of(command);
    let (state, clock) = (&*node.state, &mut node.data.clock);
    let mut context =
        RequestContext { state, stats: state.stats.worker(0), client, out: &mut out, clock, pause: None };
    let flow = engine::call(&mut context, command.as_args(), &Prefetched::default());
    match (flow == Flow::Reserved, &command.as_args()[0]) {
        (true, b"LRANGE") => _ = w.ways.insert(Way::ReadWaited),
        (true, b"RPUSH") => _ = w.ways.insert(Way::WriteWaited),
        _ => {}
    }
    let has_run = flow == Flow::Next
        && !client.is_refused()
        && client.multi.is_none()
        && client.pipeline.forwarded.len() == asked;
    if let Some(key) = keys_of(command).next().filter(|_| has_run) {
        let reads = !engine::table::find(command.as_args()).expect("a command").command.may_change();
        if reads && w.setting.reads_locally && !checks::leads(w, at, partition_of(key)) {
            w.ways.insert(Way::ReadLocally);
        } else {
            checks::after_serving(w, at, key);
        }
        let mut waits = std::mem::take(&mut client.conditions.waits);
        if w.errs(Fault::AcknowledgesEarly, 100) {
            waits = Waits::default();
        }
        client.conditions.waits = planted::trust_hint_holders(w, at, key, waits);
    }
    (flow, out.take_bytes())
}

/// Tells whether the replicas have received all that a reply `waits` for, once that is known.
pub fn confirm(w: &mut World, at: usize, waits: Waits, then: impl FnOnce(&mut World, bool) + 'static) {
    if waits.is_empty() { then(w, true) } else { w.nodes[at].data.unsettled.push((waits, Box::new(then))) }
}

/// Waits until the blocked request of `client` is served; `None` if it has to be sent to another node.
pub fn wait(w: &mut World, at: usize, client: Client, then: impl FnOnce(&mut World, Option<Said>) + 'static) {
    w.nodes[at].data.blocked.push((client, Box::new(then)));
}

/// Ends the waits of the blocked clients that have mail, as `worker/mail.rs` does.
fn open_mail(w: &mut World, at: usize) {
    let blocked = &mut w.nodes[at].data.blocked;
    let woken: Vec<_> = blocked.extract_if(.., |(client, _)| client.shared.has_mail()).collect();
    for (mut client, then) in woken {
        match client.shared.receive() {
            Some(Mail::Unblocked { reply, waits }) => {
                blocking::end(&w.nodes[at].state, &mut client);
                confirm(w, at, waits, |w, arrived| {
                    then(w, Some(if arrived { Said::Reply(reply) } else { Said::Unknown }));
                });
            }
            Some(Mail::AskAgain) if w.errs(Fault::SleepsThroughMoves, 100) => {}
            Some(Mail::AskAgain) => {
                blocking::ask_again(&w.nodes[at].state, &mut client);
                then(w, None);
            }
            _ => panic!("a blocked client gets no other mail"),
        }
    }
}

/// Continues everything that may be possible after an event on a node.
pub fn settle(w: &mut World, at: usize) {
    if !w.nodes[at].alive {
        return;
    }
    streams::apply_records(w, at);
    executor::run(w, at);
    open_mail(w, at);
    let mut task = Context::from_waker(Waker::noop());
    let mut ready = Vec::new();
    let unsettled = &mut w.nodes[at].data.unsettled;
    let mut next = 0;
    while next < unsettled.len() {
        match unsettled[next].0.poll(&mut task) {
            Poll::Ready(arrived) => ready.push((unsettled.remove(next).1, arrived)),
            Poll::Pending => next += 1,
        }
    }
    ready.into_iter().for_each(|(settled, arrived)| settled(w, arrived));
    if w.nodes[at].alive {
        streams::send_streams(w, at);
    }
}
