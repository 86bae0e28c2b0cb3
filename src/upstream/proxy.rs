//! Proxy mode: has the servers of a database answer a connection's requests.
//!
//! Each request becomes a [`Step`]. Most steps send what they need at once, so that a whole pipeline takes one round
//! trip. A step that needs several runs alone, between those before and after it.
//!
//! Invariant: every request gets one reply, at its place in the output.

mod bridge;
mod memcached;
mod redis;
mod session;

pub(crate) use session::Session;

use super::{Dialect, Effect, Exchange, Expect, Failure, Pool, Target, pool};
use crate::config::id;
use crate::config::upstream::{Kind, Mode};
use crate::engine::client::{Client, Ending};
use crate::engine::error::CmdError;
use crate::engine::place::upstream::{Form, Proxied, Request};
use crate::engine::record::{self, Cost, hot_keys};
use crate::worker::Worker;
use crate::worker::codec::MEMCACHED_ERROR;
use shoal_protocol::memcache::binary;
use shoal_protocol::resp::{Args, Mark, Output, Proto};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Instant;

/// Why a request has no reply of its servers.
struct Fault {
    /// The code of the error for RESP.
    code: &'static str,
    text: String,
}

/// The code for a write that may have run.
const UNKNOWN: &str = "UNKNOWN";

impl Fault {
    fn new(text: impl ToString) -> Fault {
        Fault { code: "ERR", text: text.to_string() }
    }

    /// The fault of a request that has this `effect`.
    fn of(failure: &Failure, effect: Effect) -> Fault {
        if failure.may_have_run && effect != Effect::Reads {
            Fault::unknown(failure)
        } else {
            Fault::new(failure)
        }
    }

    fn unknown(why: impl std::fmt::Display) -> Fault {
        Fault { code: UNKNOWN, text: format!("{why}; the command may have run") }
    }

    /// The fault for a `reply` that the request does not have.
    fn unexpected(reply: &[u8]) -> Fault {
        let line = reply.split(|byte| *byte == b'\r').next().unwrap_or_default();
        Fault::new(format!("the upstream server answers '{}'", crate::client::shown(line)))
    }
}

impl From<CmdError> for Fault {
    fn from(error: CmdError) -> Fault {
        Fault::new(error.to_string().trim_start_matches("ERR "))
    }
}

/// Writes a reply from those in an exchange.
type Finish<'a> = Box<dyn FnOnce(&Exchange, &mut Output) -> Result<(), Fault> + 'a>;

/// How a request gets its reply.
enum Step<'a> {
    /// It is the one with this number in the exchange.
    Relay(usize, Effect),
    /// It is written once the exchange is finished.
    Then(Finish<'a>),
    /// It is the result of this, which begins once all earlier requests have their replies.
    Alone(Pin<Box<dyn Future<Output = Result<Vec<u8>, Fault>> + 'a>>),
}

impl<'a> Step<'a> {
    fn then(finish: impl FnOnce(&Exchange, &mut Output) -> Result<(), Fault> + 'a) -> Step<'a> {
        Step::Then(Box::new(finish))
    }

    fn alone(work: impl Future<Output = Result<Vec<u8>, Fault>> + 'a) -> Step<'a> {
        Step::Alone(Box::pin(work))
    }
}

/// The reply with this `number`, to a request that has this `effect`.
#[inline]
fn reply(exchange: &Exchange, number: usize, effect: Effect) -> Result<&[u8], Fault> {
    exchange.reply(number).map_err(|failure| Fault::of(failure, effect))
}

/// Sends a `request` to all servers, and returns their replies.
async fn ask_all(
    pool: Rc<Pool>,
    dialect: Dialect,
    effect: Effect,
    request: &[u8],
) -> Result<Vec<Vec<u8>>, Fault> {
    let servers = pool.servers().await.map_err(Fault::new)?;
    let expect = if dialect == Dialect::Text { Expect::Line } else { Expect::Resp(1) };
    let mut exchange = Exchange::new(pool, dialect);
    for server in &servers {
        exchange.send(server, expect, effect, |out| out.extend_from_slice(request));
    }
    exchange.finish().await;
    Ok(parts(&exchange, 0..servers.len(), effect)?.into_iter().map(Vec::from).collect())
}

/// The replies with these `numbers`, which are to the parts of one request.
fn parts(exchange: &Exchange, numbers: std::ops::Range<usize>, effect: Effect) -> Result<Vec<&[u8]>, Fault> {
    let replies: Result<Vec<_>, _> = numbers.clone().map(|number| exchange.reply(number)).collect();
    replies.map_err(|failure| {
        let may_have_run =
            |number| exchange.reply(number).map_or_else(|failure| failure.may_have_run, |_| true);
        if effect != Effect::Reads && numbers.into_iter().any(may_have_run) {
            Fault::unknown(failure)
        } else {
            Fault::new(failure)
        }
    })
}

/// The places of `keys`, in groups with the same target, each in ascending order.
fn by_target<'k>(pool: &Pool, keys: impl Iterator<Item = &'k [u8]>) -> Vec<(Target, usize)> {
    let mut placed: Vec<(Target, usize)> = keys.enumerate().map(|(at, key)| (pool.place(key), at)).collect();
    placed.sort_unstable();
    placed
}

/// Has the servers answer the `proxied` requests of a `client`, and puts the replies into its output.
pub(crate) async fn answer(
    worker: &Worker,
    client: &mut Client,
    session: &Session,
    proxied: &Proxied,
    out: &mut Output,
) {
    let (end, proto, requests) = (out.mark(), out.proto, &proxied.requests);
    let inserts = (requests[0].mark != end).then(Vec::new);
    let mut writer = Writer { worker, client, proxied, out, inserts, written: 0, bytes: 0 };
    let mut steps = Vec::with_capacity(requests.len());
    let is_alike = |a: &Request, b: &Request| {
        a.db == b.db && a.proto == b.proto && matches!(a.form, Form::Binary) == matches!(b.form, Form::Binary)
    };
    for alike in requests.chunk_by(is_alike) {
        let mut began = Instant::now();
        let Some(pool) = pool(&worker.state, alike[0].db).filter(|pool| pool.settings().mode == Mode::Proxy)
        else {
            alike.iter().for_each(|_| writer.write(0, |_| Err(Fault::new("proxy mode has just ended"))));
            continue;
        };
        let dialect = dialect(pool.settings().kind, &alike[0]);
        let mut exchange = Exchange::new(pool, dialect);
        for request in alike {
            match plan(&mut exchange, session, request, proxied.args(request)) {
                Ok(Step::Alone(work)) => {
                    writer.finish(&mut exchange, &mut steps, began).await;
                    exchange.clear();
                    let reply = work.await;
                    let nanos = if proxied.may_block() { 0 } else { began.elapsed().as_nanos() as u64 };
                    writer.write(nanos, |out| reply.map(|reply| out.raw(&reply)));
                    began = Instant::now();
                }
                Ok(step) => steps.push(step),
                Err(fault) => steps.push(Step::then(|_, _| Err(fault))),
            }
        }
        writer.finish(&mut exchange, &mut steps, began).await;
    }
    let Writer { inserts, bytes, .. } = writer;
    if let Some(inserts) = inserts {
        out.splice(&inserts);
    }
    out.proto = proto;
    client.pipeline.answer_bytes = (bytes / requests.len()).max(client.pipeline.answer_bytes / 4).max(64);
}

/// What the servers are asked in for a `request`.
fn dialect(kind: Kind, request: &Request) -> Dialect {
    match (kind, &request.form) {
        (Kind::Memcached, Form::Binary) => Dialect::Binary,
        (Kind::Memcached, _) => Dialect::Text,
        _ if request.proto == Proto::Resp3 => Dialect::Resp3,
        _ => Dialect::Resp2,
    }
}

#[inline]
fn plan<'a>(
    exchange: &mut Exchange,
    session: &'a Session,
    request: &'a Request,
    args: Args<'a>,
) -> Result<Step<'a>, Fault> {
    let raw = args.get(0).unwrap_or_default();
    match (&request.form, exchange.pool().settings().kind == Kind::Memcached) {
        (Form::Command(row), false) => redis::command(exchange, row, args),
        (Form::Blocking(row), false) => session.block(exchange, row, args),
        (Form::Watch(row, adds), false) => Ok(session.watch(exchange, row, args, *adds)),
        (Form::Transaction(_, queue, false), false) => redis::transaction(exchange, queue),
        (Form::Transaction(_, queue, true), false) => Ok(session.transaction(exchange, queue)),
        (Form::Text, true) => memcached::text(exchange, raw),
        (Form::Binary, true) => memcached::binary(exchange, raw),
        (Form::Text, false) => bridge::text(exchange, raw),
        (Form::Binary, false) => bridge::binary(exchange, raw),
        (
            Form::Command(row) | Form::Blocking(row) | Form::Watch(row, _) | Form::Transaction(row, ..),
            true,
        ) => bridge::command(exchange, row, args, request.proto),
    }
}

/// Writes the replies to a connection's requests, one after the other.
struct Writer<'a> {
    worker: &'a Worker,
    client: &'a mut Client,
    proxied: &'a Proxied,
    out: &'a mut Output,
    /// The replies and their places, unless all belong at the end of the output.
    inserts: Option<Vec<(Mark, Vec<u8>)>>,
    /// How many replies there are, and their bytes.
    written: usize,
    bytes: usize,
}

impl Writer<'_> {
    /// Finishes an `exchange`, and writes the replies of the `steps` that have sent to it since it `began`.
    async fn finish(&mut self, exchange: &mut Exchange, steps: &mut Vec<Step<'_>>, began: Instant) {
        exchange.finish().await;
        let nanos = began.elapsed().as_nanos() as u64;
        for step in steps.drain(..) {
            self.write(nanos, |out| match step {
                Step::Relay(number, effect) => reply(exchange, number, effect).map(|reply| out.raw(reply)),
                Step::Then(finish) => finish(exchange, out),
                Step::Alone(_) => unreachable!("it is not kept"),
            });
        }
    }

    /// Has `write` write the next reply, which has taken so many `nanos`, and counts it.
    #[inline]
    fn write(&mut self, nanos: u64, write: impl FnOnce(&mut Output) -> Result<(), Fault>) {
        let (request, start) = (&self.proxied.requests[self.written], self.out.mark());
        let (state, stats, args) = (&*self.worker.state, self.worker.stats(), self.proxied.args(request));
        self.out.proto = request.proto;
        if let Err(Fault { code, text }) = write(self.out) {
            if code == UNKNOWN && state.config.choice(id::UNKNOWN_OUTCOME) == "close" {
                self.client.ending = Ending::Now;
            }
            match request.form {
                Form::Text => self.out.raw(&[MEMCACHED_ERROR, text.as_bytes(), b"\r\n"].concat()),
                Form::Binary => {
                    binary::write::failure(self.out, memcached::parse_binary(&args[0]).tag, &text)
                }
                _ => self.out.error(format!("{code} {text}")),
            }
        }
        let reply = self.out.since(start).expect("replies of servers are copied");
        if let Some(row) = request.form.row() {
            if let Some(text) = reply.strip_prefix(b"-") {
                stats.commands[row.id].failed.add(1);
                state.count_made_up(stats, text);
            }
            stats.note_calls(row.id, 1, nanos);
            self.client.commands += 1;
            let cost = Cost { nanos, reply: reply.len() };
            record::served(state, stats, &self.client.shared, row, args, cost);
            hot_keys::count(state, &self.client.shared, row.command, args, cost);
        }
        (self.written, self.bytes) = (self.written + 1, self.bytes + reply.len());
        if let Some(inserts) = self.inserts.as_mut().filter(|_| !request.is_silent) {
            inserts.push((request.mark, reply.to_vec()));
        }
        if request.is_silent || self.inserts.is_some() {
            self.out.truncate(start);
        }
    }
}
