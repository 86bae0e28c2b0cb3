//! Runs the requests that other nodes have forwarded.
//!
//! The commands, the queues of blocked clients, the records of answers and the refusal of late requests are the real ones.
//! This file stands in for `server/peer.rs`, and differs from it in that:
//!
//! - It never notices the end of a link: what came over it may still run, and its guests stay in their queues.
//! - It does not bar a client's later requests behind an answer that is too long for a record.
//! - It gets changes that `run::sendable` would have held back (see `routing.rs`).

use crate::data::{self, RESERVED};
use crate::network::{self, Answer, ConnId, Heard, Known};
use crate::planted::{self, Fault};
use crate::routing::Request;
use crate::world::World;
use crate::{checks, faults};
use shoal::engine::client::Client;
use shoal::engine::context::Flow;
use shoal::engine::place::forwarded::{Form, Target};
use shoal::routing::dedup::{Forgotten, recall};
use shoal::state::pubsub::tracking::Author;
use shoal::state::replication::completions::Attempt;
use shoal_protocol::resp::{Output, OwnedArgs};
use std::collections::VecDeque;
use std::rc::Rc;

/// The requests of one connection that have not run yet. They run in order.
#[derive(Default)]
pub struct Backlog {
    queue: VecDeque<(u64, Request, Known)>,
    /// Whether the request before them was refused.
    is_refused: bool,
}

/// The result of running a request.
pub enum Ran {
    /// With the proxy client, which knows what the reply waits for.
    Answered(Vec<u8>, Box<Client>),
    Refused,
    /// It is refused, and must become a distributed transaction.
    Strayed,
    /// The request is sent again, and may have run.
    Forgotten,
}

/// Replies to a request of another node.
pub fn serve(w: &mut World, at: usize, conn: ConnId, id: u64, request: Request, known: Known) {
    let connection = request.connection;
    let known = Known { horizon: Some(w.nodes[at].state.cluster.horizon()), ..known };
    let queue = &mut backlog(w, at, conn, connection).queue;
    queue.push_back((id, request, known));
    if queue.len() == 1 {
        work_off(w, at, conn, connection);
    }
}

fn backlog(w: &mut World, at: usize, conn: ConnId, connection: u64) -> &mut Backlog {
    w.nodes[at].data.backlogs.entry((conn, connection)).or_default()
}

fn work_off(w: &mut World, at: usize, conn: ConnId, connection: u64) {
    while let Some((id, request, known)) = backlog(w, at, conn, connection).queue.front().cloned() {
        let is_behind_refused = known.follows && backlog(w, at, conn, connection).is_refused;
        let version = if w.errs(Fault::RunsLate, 100) { u64::MAX } else { known.version };
        let ran = if is_behind_refused {
            Some(Ran::Refused)
        } else {
            run(w, at, &request, Known { version, ..known }, true)
        };
        let Some(ran) = ran else {
            return w.on_node(at, RESERVED, move |w| work_off(w, at, conn, connection));
        };
        let backlog = backlog(w, at, conn, connection);
        backlog.queue.pop_front();
        backlog.is_refused = matches!(ran, Ran::Refused | Ran::Strayed);
        if matches!(ran, Ran::Answered(..)) {
            checks::after_serving_late(w, at, known);
        }
        let is_blocked = request.is_attempt();
        finish(w, at, ran, move |w, heard| match heard {
            Heard::Answer(_) if faults::lose_answer(w, conn, at, is_blocked) => {}
            Heard::Answer(answer) => network::reply(w, conn, id, Some(answer)),
            Heard::Refused | Heard::NotSent => network::reply(w, conn, id, None),
            Heard::Unknown => network::break_off(w, conn),
        });
    }
}

/// Runs a request unless it has run before; `None` if it has to wait for a distributed transaction. It is recorded only if it
/// comes `over_link`, as no other answer can get lost.
pub fn run(w: &mut World, at: usize, request: &Request, known: Known, over_link: bool) -> Option<Ran> {
    planted::turn_records_over(w, at, known);
    let mut client = Box::new(Client::for_peer(&w.nodes[at].state));
    client.request.horizon = known.horizon;
    client.author = Author { node: if over_link { request.node } else { 0 }, client: request.connection };
    let peer = client.peer_mut().expect("it acts for peers");
    (peer.known, peer.attempt) = (known.version, known.attempt);
    if let Target::Partitions(cover) = request.target {
        peer.cover = Some(cover);
    }
    let is_flush = matches!(request.target, Target::Partitions(_));
    let forgets = w.errs(Fault::RunsTwice, 100) || is_flush && w.errs(Fault::FlushesTwice, 100);
    let mut out = Output::default();
    let recalled =
        if forgets { Ok(None) } else { recall(&w.nodes[at].state, &mut client, &mut out, known.again) };
    if !over_link || request.is_attempt() && w.errs(Fault::ForgetsServedPops, 100) {
        *attempt_of(&mut client) = Attempt::default();
    }
    let (flow, reply) = match recalled {
        Ok(Some(flow)) => (flow, out.take_bytes()),
        Ok(None) => call_all(w, at, &mut client, request),
        Err(Forgotten) => return Some(Ran::Forgotten),
    };
    match flow {
        Flow::Reserved => None,
        Flow::Next if client.peer_mut().is_some_and(|peer| peer.strayed.is_some()) => Some(Ran::Strayed),
        Flow::Next if client.is_refused() => Some(Ran::Refused),
        Flow::Next => Some(Ran::Answered(reply, client)),
        other => panic!("{other:?}, though nobody else is in a partition"),
    }
}

fn attempt_of(client: &mut Client) -> &mut Attempt {
    &mut client.peer_mut().expect("it acts for peers").attempt
}

fn call_all(w: &mut World, at: usize, client: &mut Client, request: &Request) -> (Flow, Vec<u8>) {
    if request.form != Form::Transaction {
        return data::call(w, at, client, &request.commands[0]);
    }
    // Only EXEC is an attempt.
    let attempt = std::mem::take(attempt_of(client));
    for command in [OwnedArgs::from_iter(["MULTI"])].iter().chain(request.commands.iter()) {
        assert_eq!(data::call(w, at, client, command).0, Flow::Next);
    }
    *attempt_of(client) = attempt;
    client.watching.elsewhere.clone_from(&request.watched);
    planted::miss_watched_changes(w, at, &mut client.watching);
    data::call(w, at, client, &OwnedArgs::from_iter(["EXEC"]))
}

/// Tells the answer to a request that has just run, once that may leave.
pub fn finish(w: &mut World, at: usize, ran: Ran, then: impl FnOnce(&mut World, Heard) + 'static) {
    let answer = |reply| Heard::Answer(Answer::Reply(Rc::new(reply)));
    let has_lease = move |w: &World| w.nodes[at].state.cluster.has_lease();
    match ran {
        Ran::Refused => then(w, Heard::Refused),
        Ran::Strayed => then(w, Heard::Answer(Answer::Strayed)),
        Ran::Forgotten => then(w, Heard::Answer(Answer::Forgotten)),
        Ran::Answered(..) if !has_lease(w) => then(w, Heard::Unknown),
        Ran::Answered(reply, client) => data::confirm(w, at, client.conditions.waits, move |w, arrived| {
            then(w, if arrived { answer(reply) } else { Heard::Unknown });
        }),
    }
}
