//! A client's connection to a simulated node: runs a pipeline in batches.
//!
//! The real engine queues transactions, watches keys, blocks clients, and decides what is forwarded or distributed and
//! where a batch ends. This file stands in for `connection/` and `worker/run_resp.rs`, and differs from them in that:
//!
//! - A batch also ends before a request that would run here after one that was forwarded.
//! - There are no waves, so a pipeline may have pushes only if all its changes are pushes.
//! - There are no stages: a distributed request ends its batch.
//! - A read that cannot be confirmed is not sent again, but has an unknown outcome.
//! - A script always runs as a distributed transaction, even if one partition has all its keys.
//! - The engine does not split a flush, as it would look for partitions that the simulated map lacks.

use crate::data::{self, RESERVED, Said, Then};
use crate::routing::{self, Request};
use crate::world::World;
use crate::{blocking, distribute, planted};
use shoal::engine::client::{Client, Multi, Watching};
use shoal::engine::context::Flow;
use shoal::engine::place::distributed::{Distributed, RequestKind};
use shoal::engine::table;
use shoal::state::transaction::{Place, WatchedKey};
use shoal_protocol::resp::OwnedArgs;
use std::collections::VecDeque;

/// A pipeline in progress.
struct Connection {
    at: usize,
    id: u64,
    /// The node's horizon when the pipeline first had to wait for a distributed transaction.
    horizon: Option<Place>,
    multi: Option<Multi>,
    watching: Watching,
    input: VecDeque<OwnedArgs>,
    replies: Vec<Said>,
    then: Then<(Watching, Vec<Said>)>,
}

/// Runs a single command at node `at`.
pub fn execute(w: &mut World, at: usize, command: OwnedArgs, then: impl FnOnce(&mut World, Said) + 'static) {
    run(w, at, Watching::default(), [command].into(), |w, (_, mut replies)| then(w, replies.remove(0)));
}

/// Runs a pipeline of a client that is `watching` keys. Tells what it watches afterwards, and the outcome of each command.
pub fn run(
    w: &mut World,
    at: usize,
    watching: Watching,
    input: VecDeque<OwnedArgs>,
    then: impl FnOnce(&mut World, (Watching, Vec<Said>)) + 'static,
) {
    let (id, replies, then) = (w.nodes[at].state.clients.detached().id, Vec::new(), Box::new(then));
    run_batch(w, Connection { at, id, horizon: None, multi: None, watching, input, replies, then });
}

fn run_batch(w: &mut World, mut this: Connection) {
    let (at, first) = (this.at, this.replies.len());
    let mut client = Client::detached(&w.nodes[at].state);
    (client.multi, client.watching) = (this.multi.take(), std::mem::take(&mut this.watching));
    client.request.horizon = this.horizon;
    // What the client watched before each forwarded request.
    let mut watched = Vec::new();
    while let Some(command) = this.input.front().filter(|_| !client.pipeline.is_barred) {
        if command.as_args()[0].starts_with(b"FLUSH") {
            assert!(this.replies.is_empty(), "a flush comes first in its pipeline");
            let flush = Request::flush(w, this.id, command);
            this.input.pop_front();
            return routing::answer(w, at, vec![flush], move |w, replies| {
                go_on(w, Connection { replies, ..this })
            });
        }
        if command.as_args()[0].starts_with(b"EVAL") {
            assert!(this.replies.is_empty(), "a script comes first in its pipeline");
            let row = table::find(command.as_args()).expect("a command");
            let script = Distributed::single(row, command.as_args());
            this.input.pop_front();
            this.replies.push(Said::Nobody);
            return run_distributed(w, this, script);
        }
        let (asked, watching) = (client.pipeline.forwarded.len(), client.watching.elsewhere.clone());
        let (flow, reply) = data::call(w, at, &mut client, command);
        if flow == Flow::Reserved {
            this.horizon.get_or_insert_with(|| w.nodes[at].state.cluster.horizon());
        }
        if flow != Flow::Next {
            break;
        }
        if client.request.blocked.is_some() {
            assert!(this.replies.is_empty(), "a pop comes first in its pipeline");
            return data::wait(w, at, client, |w, said| {
                if let Some(said) = said {
                    this.input.pop_front();
                    this.replies.push(said);
                }
                go_on(w, this);
            });
        }
        this.input.pop_front();
        let forwarded = client.pipeline.forwarded.last().and_then(|request| request.parts.first());
        if let Some(part) = forwarded.filter(|part| part.form.token().is_some()) {
            assert!(this.replies.is_empty(), "a pop comes first in its pipeline");
            return blocking::run(w, at, part.requests[0].clone(), move |w, said| {
                go_on(w, Connection { replies: vec![said], ..this });
            });
        }
        // `Nobody` keeps the place of an answer from elsewhere.
        this.replies.push(if client.pipeline.forwarded.len() == asked {
            Said::Reply(reply)
        } else {
            watched.push(watching);
            Said::Nobody
        });
        if client.pipeline.forwarded.last().is_some_and(|request| request.distributed.is_some()) {
            break;
        }
    }
    (this.multi, this.watching) = (client.multi.take(), std::mem::take(&mut client.watching));
    if this.replies.len() == first {
        return w.on_node(at, RESERVED, |w| run_batch(w, this));
    }
    await_nodes(w, this, client, first, watched);
}

/// Waits for all that the replies from `first` on depend on.
fn await_nodes(
    w: &mut World,
    mut this: Connection,
    mut client: Client,
    first: usize,
    watched: Vec<Vec<WatchedKey>>,
) {
    let (at, waits) = (this.at, std::mem::take(&mut client.conditions.waits));
    let distributed = client.pipeline.forwarded.last_mut().and_then(|request| request.distributed.take());
    let mut requests = Vec::new();
    for (request, watched) in client.pipeline.forwarded.drain(..).zip(watched) {
        for part in request.parts {
            let mut request = Request::new(this.id, part);
            request.watched.clone_from(&watched);
            requests.push(request);
        }
    }
    let watches = Vec::from_iter(requests.iter().map(Request::watches));
    routing::answer(w, at, requests, move |w, answers| {
        data::confirm(w, at, waits, move |w, arrived| {
            let mut answers = answers.into_iter().zip(watches).map(|(answer, watches)| match watches {
                Some(key) => note_seen(&mut this.watching, key, answer),
                None => answer,
            });
            for reply in &mut this.replies[first..] {
                match reply {
                    Said::Nobody => *reply = answers.next().unwrap_or(Said::Nobody),
                    _ if !arrived => *reply = Said::Unknown,
                    _ => {}
                }
            }
            match distributed {
                Some(request) => w.on_node(at, 0, |w| run_distributed(w, this, *request)),
                None => go_on(w, this),
            }
        });
    });
}

/// Remembers the `answer` to a forwarded WATCH of `key`, and returns the reply.
fn note_seen(watching: &mut Watching, key: Vec<u8>, answer: Said) -> Said {
    let Said::Reply(answer) = answer else { return answer };
    let seen = postcard::from_bytes(answer.strip_prefix(b"+").expect("no error")).expect("the key's state");
    watching.elsewhere.push(WatchedKey { db: 0, key, seen });
    Said::Reply(b"+OK\r\n".to_vec())
}

fn run_distributed(w: &mut World, mut this: Connection, mut request: Distributed) {
    let (at, last) = (this.at, this.replies.len() - 1);
    if request.kind == RequestKind::Watch {
        return distribute::watch(w, at, request.watching.elsewhere, move |w, watched| {
            if let Some(watched) = watched {
                this.watching.elsewhere.extend(watched);
                this.replies[last] = Said::Reply(b"+OK\r\n".to_vec());
            }
            go_on(w, this);
        });
    }
    planted::miss_watched_changes(w, at, &mut request.watching);
    distribute::coordinate(w, at, request, move |w, said| {
        this.replies[last] = said;
        go_on(w, this);
    });
}

fn go_on(w: &mut World, this: Connection) {
    if this.input.is_empty() {
        (this.then)(w, (this.watching, this.replies));
    } else {
        w.on_node(this.at, 0, |w| run_batch(w, this));
    }
}
