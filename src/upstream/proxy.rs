//! Proxy mode: has the servers of a database answer a connection's requests.
//!
//! Each request becomes a [`ReplySource`]. Most send what they need at once, so that a whole pipeline takes one round
//! trip. One that needs several runs alone, between those before and after it.
//!
//! Invariant: every request gets one reply, at its place in the output.

mod bridge;
mod foreign;
mod guard;
mod lookups;
mod memcached;
mod probe;
mod pubsub;
mod redis;
mod resp3;
mod scan;
mod session;
mod survey;

pub(super) use foreign::KnownCommands;
pub(crate) use session::Session;

use super::{Dialect, Effect, Exchange, Expect, Failure, Pool, Target, pool};
use crate::command::pubsub::{grant_for_subscribing, subscribe_to};
use crate::config::id;
use crate::config::upstream::{Kind, Mode};
use crate::engine::client::{Client, Ending};
use crate::engine::error::CmdError;
use crate::engine::place::upstream::{Form, Proxied, Request};
use crate::engine::record::{self, Cost, hot_keys, memcached_errors};
use crate::engine::table::{
    self,
    command::{Group, flag},
    facts::Fact,
};
use crate::worker::Worker;
use crate::worker::codec::MEMCACHED_ERROR;
use shoal_protocol::memcache::binary;
use shoal_protocol::resp::{Args, Mark, Output, Proto};
use std::pin::Pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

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
enum ReplySource<'a> {
    /// It is the one with this number in the exchange.
    Relay(usize, Effect),
    /// It is written once the exchange is finished.
    Then(Finish<'a>),
    /// It is the result of this, which begins once all earlier requests have their replies.
    Alone(Pin<Box<dyn Future<Output = Result<Vec<u8>, Fault>> + 'a>>),
    /// It changes the client's connection, once all earlier requests have their replies: see [`Writer::change_client`].
    OnClient,
}

impl<'a> ReplySource<'a> {
    fn then(finish: impl FnOnce(&Exchange, &mut Output) -> Result<(), Fault> + 'a) -> ReplySource<'a> {
        ReplySource::Then(Box::new(finish))
    }

    fn alone(work: impl Future<Output = Result<Vec<u8>, Fault>> + 'a) -> ReplySource<'a> {
        ReplySource::Alone(Box::pin(work))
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
    // An ejected server returns with what it has, so a write that leaves it out is not done. Clients load scripts again.
    let servers = if effect == Effect::Writes { pool.servers().await } else { pool.members().await };
    let servers = servers.map_err(Fault::new)?;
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
fn by_target<'k>(
    exchange: &Exchange,
    keys: impl Iterator<Item = &'k [u8]>,
    effect: Effect,
) -> Vec<(Target, usize)> {
    let mut placed: Vec<(Target, usize)> =
        keys.enumerate().map(|(at, key)| (exchange.place(key, effect), at)).collect();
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
    if proxied.requests.is_empty() && worker.state.upstreams.need_probe(client.db) {
        Box::pin(probe::run(&worker.state, client.db)).await;
    }
    if let Some(subject) = proxied.subject {
        Box::pin(survey::run(&worker.state, client.db, subject)).await;
        client.pipeline.is_described = true;
    }
    if client.subscriptions.is_relayed() || !client.subscriptions.is_empty() {
        Box::pin(session.relay(&worker.state, client).settle()).await;
    }
    if proxied.requests.is_empty() {
        return;
    }
    let (end, proto, requests) = (out.mark(), out.proto, &proxied.requests);
    let inserts = (requests[0].mark != end).then(Vec::new);
    let mut writer = Writer { worker, client, proxied, out, inserts, written: 0, bytes: 0 };
    let mut steps = Vec::with_capacity(requests.len());
    let is_alike = |a: &Request, b: &Request| {
        a.db == b.db
            && a.proto == b.proto
            && matches!(a.form, Form::Binary) == matches!(b.form, Form::Binary)
            && matches!(a.form, Form::Foreign) == matches!(b.form, Form::Foreign)
    };
    for alike in requests.chunk_by(is_alike) {
        let mut began = Instant::now();
        let Some(pool) = pool(&worker.state, alike[0].db).filter(|pool| pool.settings().mode == Mode::Proxy)
        else {
            alike
                .iter()
                .for_each(|_| writer.write(0, None, |_, _| Err(Fault::new("proxy mode has just ended"))));
            continue;
        };
        if pool.ejections.holds.get() != 0 {
            Box::pin(pool.ejections.holds.wait_for(|holds| holds == 0)).await;
            pool.eject();
        }
        let dialect = dialect(pool.settings().kind, &alike[0]);
        let mut exchange = Exchange::new(pool, dialect);
        // A module need not say that its command blocks.
        if matches!(alike[0].form, Form::Foreign) {
            exchange = session.exchange(&exchange, Duration::ZERO);
        }
        if exchange.pool().settings().reads_replicas && suit_replicas(writer.client, requests) {
            exchange.allow_replicas();
        }
        for (at, request) in alike.iter().enumerate() {
            if at > 0 && pubsub::must_wait(exchange.pool(), &request.form, &alike[at - 1].form) {
                writer.finish(&mut exchange, &mut steps, began).await;
                exchange.clear();
                began = Instant::now();
            }
            match plan(&mut exchange, session, request, proxied.args(request)) {
                Ok(ReplySource::Alone(work)) => {
                    writer.finish(&mut exchange, &mut steps, began).await;
                    exchange.clear();
                    let reply = work.await;
                    let nanos = if proxied.may_block() { 0 } else { began.elapsed().as_nanos() as u64 };
                    writer.write(nanos, Some(&exchange), |_, out| reply.map(|reply| out.raw(&reply)));
                    began = Instant::now();
                }
                Ok(ReplySource::OnClient) => {
                    writer.finish(&mut exchange, &mut steps, began).await;
                    Box::pin(writer.change_client(&exchange, session, request)).await;
                }
                Ok(step) => steps.push(step),
                Err(fault) => steps.push(ReplySource::then(|_, _| Err(fault))),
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

/// Whether replicas may answer the `requests`. Reads that come with a write, or after WATCH, must see the latest value.
fn suit_replicas(client: &Client, requests: &[Request]) -> bool {
    !client.watching.is_upstream
        && requests.iter().all(|request| {
            let Form::Command(row) = request.form else { return false };
            // A replica may lack a script.
            row.command.flags.has(flag::READONLY)
                && row.command.group != Group::Scripting
                && !row.is(Fact::ScansKey)
                && !row.is(Fact::NeedsPrimary)
        })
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
) -> Result<ReplySource<'a>, Fault> {
    let raw = args.get(0).unwrap_or_default();
    match (&request.form, exchange.pool().settings().kind == Kind::Memcached) {
        (Form::Command(row), false) => redis::command(exchange, row, args),
        (Form::Blocking(row), false) => session.block(exchange, row, args),
        (Form::Watch(row, adds), false) => Ok(session.watch(exchange, row, args, *adds)),
        (Form::Transaction(_, queue, false), false) => redis::transaction(exchange, queue),
        (Form::Transaction(_, queue, true), false) => Ok(session.transaction(exchange, queue)),
        (Form::Subscribe(..) | Form::QueuedForeign, _) => Ok(ReplySource::OnClient),
        (Form::Foreign, _) => foreign::command(exchange, args),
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
    async fn finish(&mut self, exchange: &mut Exchange, steps: &mut Vec<ReplySource<'_>>, began: Instant) {
        exchange.finish().await;
        let nanos = began.elapsed().as_nanos() as u64;
        for step in steps.drain(..) {
            self.write(nanos, Some(exchange), |_, out| match step {
                ReplySource::Relay(number, effect) => {
                    reply(exchange, number, effect).map(|reply| out.raw(reply))
                }
                ReplySource::Then(finish) => finish(exchange, out),
                ReplySource::Alone(_) | ReplySource::OnClient => unreachable!("it is not kept"),
            });
        }
    }

    /// Subscribes, or queues a foreign command, if the servers agree.
    async fn change_client(&mut self, exchange: &Exchange, session: &Session, request: &Request) {
        let (state, args, began) = (&self.worker.state, self.proxied.args(request), Instant::now());
        if let Form::Subscribe(_, kind) = request.form {
            let _memory = match grant_for_subscribing(state, kind, args.from(1)) {
                Ok(grant) => grant,
                Err(error) => return self.write(0, None, |_, _| Err(error.into())),
            };
            let agreed = session.relay(state, self.client).subscribe(request.db, kind, args.from(1)).await;
            return self.write(began.elapsed().as_nanos() as u64, None, |client, out| {
                agreed.map(|()| subscribe_to(state, client, kind, args.from(1), out))
            });
        }
        let keyed = foreign::with_keys(exchange, args).await;
        foreign::show(exchange.pool(), self.client, args);
        self.write(0, None, |client, out| {
            let multi = client.multi.as_mut().ok_or_else(|| Fault::new("the transaction has ended"))?;
            let keyed = keyed?;
            multi.bytes += keyed.memory();
            multi.queue.push((&*table::FOREIGN, keyed));
            out.simple("QUEUED");
            Ok(())
        });
    }

    /// Has `write` write the next reply, which has taken so many `nanos` and may be `from` servers, and counts it.
    #[inline]
    fn write(
        &mut self,
        nanos: u64,
        from: Option<&Exchange>,
        write: impl FnOnce(&mut Client, &mut Output) -> Result<(), Fault>,
    ) {
        let (request, start) = (&self.proxied.requests[self.written], self.out.mark());
        let (state, stats, args) = (&*self.worker.state, self.worker.stats(), self.proxied.args(request));
        self.out.proto = request.proto;
        if let (Form::Foreign, Some(exchange)) = (&request.form, from) {
            foreign::show(exchange.pool(), self.client, args);
        }
        // The items of a `get` may precede its error.
        let mut last_part = start;
        if let Err(Fault { code, text }) = write(self.client, self.out) {
            last_part = self.out.mark();
            if let (Form::QueuedForeign, Some(multi)) = (&request.form, &mut self.client.multi) {
                multi.aborted = true;
            }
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
        if from
            .is_some_and(|exchange| exchange.dialect() == Dialect::Resp3 && exchange.pool().lacks_resp3.get())
        {
            let reply = self.out.since(start).expect("replies of servers are copied").to_vec();
            self.out.truncate(start);
            resp3::write(self.out, &request.form, args, &reply);
        }
        let reply = self.out.since(start).expect("replies of servers are copied");
        if let Some(row) = request.form.row() {
            if let Some(text) = reply.strip_prefix(b"-") {
                stats.commands[row.id].failed.add(1);
                state.count_error_in(stats, request.db, text, true);
            } else {
                lookups::count(state, stats, request, args, reply);
            }
            stats.note_calls(row.id, 1, nanos);
            self.client.commands += 1;
            let cost = Cost { nanos, reply: reply.len() };
            record::served(state, stats, &self.client.shared, row, args, cost);
            hot_keys::count(state, &self.client.shared, row.command, args, cost);
        } else if matches!(request.form, Form::Text | Form::Binary) {
            if !memcached_errors::count(state, stats, request.db, self.out.since(last_part).unwrap_or(reply))
            {
                lookups::count(state, stats, request, args, reply);
            }
        } else if let Some(text) = reply.strip_prefix(b"-") {
            state.count_error_in(stats, request.db, text, true);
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
