//! Waits for other nodes before a connection's replies are sent: for their answers to forwarded requests, for
//! replicas, and for what all nodes must know. Also waits for the append-only log, and for upstream servers. The usual waits
//! come here only if they fail or last (`parking.rs`).

use super::early::{EarlyReplies, Socket};
use super::socket::Stream;
use super::{Connection, READ_ON_BYTES, abandoned};
use crate::broadcast::settings;
use crate::config::id;
use crate::engine::admit::cut_off;
use crate::engine::client::{Ending, ReplyMode};
use crate::engine::memcache::has_won;
use crate::engine::place::forwarded::{Forwarded, Target};
use crate::engine::place::upstream::Proxied;
use crate::engine::record;
use crate::engine::run::walk;
use crate::engine::settle::Conditions;
use crate::engine::settle::unconfirmed::{Answered, Revised};
use crate::engine::table::command::Merge;
use crate::memory::{self, Copies};
use crate::process::uptime_ns;
use crate::routing;
use crate::state::clients::ClientShared;
use crate::state::clients::client_flag;
use crate::state::cluster::unknown::Cause;
use crate::state::unix_ms;
use crate::upstream;
use crate::upstream::warm::fetch_ahead;
use crate::worker::Worker;
use crate::worker::codec::{Protocol, Turn};
use crate::worker::tasks::erased;
use crate::worker::{REQUEST_TIMEOUT, patience};
use shoal_protocol::resp::Proto;
use std::cell::RefCell;
use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::{Duration, Instant};
use tokio::io::ReadBuf;

/// The end of the reply to a change that ran just before the log failed.
const UNLOGGED: &str = "; the command may have run, but is not on disk\r\n";
/// The reply to changes among which is a deletion that only this process knows of.
const UNDELETED: &[u8] =
    b"-UNKNOWN upstream: the command has run, but a server has missed a deletion, which a crash would undo\r\n";
/// How often a client that is blocked at an upstream server counts as active; less than any `timeout`.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(500);

impl Connection {
    /// Waits for other nodes, sends the output and continues according to how the turn ended. A blocked client keeps this
    /// future, so all that it awaits is boxed.
    pub(super) async fn await_nodes(&mut self) -> Turn {
        self.was_parked = false;
        self.client.shared.figures.held.store(0, Ordering::Relaxed);
        self.client.stopwatch.has_waited = true;
        let blocks = self.client.pipeline.longest_wait().map(|timeout| (uptime_ns(), timeout));
        // Other clients must not wait for memory or admission as long as this one waits for a key.
        if blocks.is_some() {
            self.client.request.keep_memory_of(0);
            self.return_credit();
        }
        // Nor for as long as it waits for an upstream server, or for a node that is down.
        let is_served = |request: &Forwarded| request.is_served(&self.worker.state.cluster.local_map());
        if self.client.pipeline.proxied.is_some() || !self.client.pipeline.forwarded.iter().all(is_served) {
            self.return_credit();
        }
        if let Some(proxied) = self.client.pipeline.proxied.take() {
            Box::pin(self.await_upstream(&proxied)).await;
        }
        let held = Duration::from_millis(std::mem::take(&mut self.held_ms).into());
        let mut until = Instant::now() + (REQUEST_TIMEOUT - held);
        if self.flight.is_none() && self.worker.state.audience.beginnings.are_pending() {
            Box::pin(self.await_subscribers(until)).await;
        }
        let was_resp3 = self.client.shared.resp3.load(Ordering::Relaxed);
        // Reads that are outdated, or that this node cannot confirm, are forwarded in a further round.
        loop {
            if !self.may_block_elsewhere() {
                erased(self.confirm(None, &mut until)).await;
            } else if let Some(answered) = erased(self.fetch_blocking(&mut until)).await {
                erased(self.confirm(Some(answered), &mut until)).await;
            } else {
                self.kill();
            }
            if let Some((began_ns, timeout)) = blocks {
                self.client.stopwatch.restart_within(began_ns, timeout);
            }
            // Output limits also apply to other nodes' answers.
            if self.client.ending == Ending::Now || self.is_over_output_limit(unix_ms()) {
                return self.kill();
            }
            if self.client.pipeline.forwarded.is_empty() {
                break;
            }
        }
        // A distributed transaction has an output of its own, and may have run HELLO.
        if self.client.shared.resp3.load(Ordering::Relaxed) != was_resp3 {
            self.output.proto = if was_resp3 { Proto::Resp2 } else { Proto::Resp3 };
        }
        if self.client.conditions.messages.is_some() || self.client.tracking.is_some() {
            Box::pin(self.settle_messages()).await;
            if self.client.ending == Ending::Now {
                return Turn::Close;
            }
        }
        let after = std::mem::replace(&mut self.after, Turn::Done);
        let flushed = self.send_on();
        self.account();
        match after {
            _ if self.client.ending == Ending::Now => Turn::Close,
            Turn::Done | Turn::AwaitNodes => flushed,
            _ if self.client.is_closing() => Turn::Close,
            Turn::Full if self.output.is_empty() => Turn::Again,
            after => after,
        }
    }

    /// Has upstream servers answer the `proxied` requests. One that blocks ends when its client disconnects.
    async fn await_upstream(&mut self, proxied: &Proxied) {
        let (worker, session) = (&self.worker, self.session.get_or_insert_default());
        if !proxied.may_block() {
            return upstream::proxy::answer(worker, &mut self.client, session, proxied, &mut self.output)
                .await;
        }
        let shared = Arc::clone(&self.client.shared);
        // A blocked client is not idle, and a node that stops does not wait for it.
        let stays_active = async {
            while !shared.is_closed() {
                shared.active_ms.store(unix_ms(), Ordering::Relaxed);
                tokio::time::sleep(ACTIVE_INTERVAL).await;
                shared.set_flag(client_flag::FINISHES, false);
            }
        };
        let limit = worker.state.config.size(id::CLIENT_QUERY_BUFFER_LIMIT);
        let began = Instant::now();
        let is_gone = async {
            if until_closed(worker, &shared, &mut self.stream, &mut self.input, |input| input.len() <= limit)
                .await
            {
                // The client may still read, and only time tells whether the server has blocked the request.
                let grace = if self.input.is_empty() { abandoned::MIN_WAIT } else { walk::GRACE };
                tokio::time::sleep_until((began + grace).into()).await;
            }
        };
        let is_there = tokio::select! {
            () = upstream::proxy::answer(worker, &mut self.client, session, proxied, &mut self.output) => true,
            () = is_gone => false,
            () = stays_active => false,
        };
        if !is_there {
            self.kill();
        } else if !self.input.is_empty() && self.after == Turn::Done {
            self.after = Turn::Again;
        }
    }

    /// Waits until the ticket of the next request is called, or the connection has something to send.
    pub(super) async fn await_ticket(&mut self) {
        let Connection { worker, client, stream, output, input, codec, .. } = self;
        // The requests behind it will need fetches too. A restricted user may lack the rights for them.
        if client.request.fetches.are_awaited() && client.is_free() {
            fetch_ahead(&worker.state, client.db, codec.protocol(), input, &mut client.request.fetches);
            client.request.ticket = Some(client.request.fetches.ticket());
        }
        // Others may be waiting for the memory of its earlier replies.
        let has_work = |task: &mut Context<'_>| {
            client.shared.has_mail()
                || client.shared.has_given_up()
                || (!output.is_empty() && stream.poll_write_ready(task).is_ready())
        };
        worker.wait_in_flight(&mut client.request, has_work).await;
    }

    /// Waits for the answers to forwarded requests, unless they have been `fetched`, and for all that the replies depend on. Then
    /// completes the output.
    async fn confirm(&mut self, fetched: Option<Box<Answered>>, until: &mut Instant) {
        let mut answered = Answered::default();
        if let Some(fetched) = fetched {
            answered = *fetched;
        } else {
            answered.has_lapsed = !self.client.conditions.lease.end(&self.worker.state.cluster);
            if !self.client.pipeline.forwarded.is_empty() {
                self.fetch_answers(&mut answered, until).await;
            }
        }
        if self.client.ending == Ending::Now {
            return;
        }
        let Conditions { mut waits, asked, messages, .. } = std::mem::take(&mut self.client.conditions);
        self.client.conditions.messages = messages;
        if !asked.is_empty() && !settings::agreed(&self.worker, asked).await {
            // Earlier replies stay: one of them may be half sent.
            self.output.truncate(self.confirmed);
            self.answer_unknown(routing::UNCONFIRMED, true);
            return;
        }
        // A replica that does not keep up is cut off long before, unless a majority of voters is gone.
        let arriving = noting_input(
            |task| self.stream.poll_read_ready(task).is_ready(),
            &mut self.client.stopwatch.queued_ns,
            poll_fn(|task| waits.poll(task)),
        );
        let is_alone = !self.worker.state.cluster.is_on();
        let arrived = if is_alone {
            Some(arriving.await)
        } else {
            patience::await_until(&self.worker.state.cluster, *until, arriving).await
        };
        if arrived == Some(true) && !answered.has_lapsed {
            if answered.cut.is_some() {
                return self.revise(answered, None, true);
            }
            self.client.unconfirmed.clear();
            return routing::insert(answered, &mut self.client, &mut self.output);
        }
        let may_ask = !routing::is_overdue(&self.worker, *until, true);
        if may_ask && arrived.is_none() {
            *until = Instant::now() + REQUEST_TIMEOUT;
        }
        let unlogged = self.worker.state.log.refusal().map(|refusal| format!("-{refusal}{UNLOGGED}"));
        let unknown = match arrived {
            None => routing::UNCONFIRMED,
            Some(false) if is_alone && waits.has_receipts() => UNDELETED,
            Some(_) => routing::UNKNOWN,
        };
        self.revise(answered, Some(unlogged.as_ref().map_or(unknown, String::as_bytes)), may_ask);
        cut_off::let_go(&self.worker.state, &mut self.client);
    }

    /// Replaces the replies that are outdated, or that could not be confirmed if there is an error `unknown`. Changes get that, and
    /// reads are forwarded if there is still time to ask.
    #[cold]
    fn revise(&mut self, answered: Answered, unknown: Option<&[u8]>, may_ask: bool) {
        let needs_locks = answered.cut.is_none_or(|cut| cut.needs_locks);
        let unconfirmed = std::mem::take(&mut self.client.unconfirmed);
        let revised = unconfirmed.revise(&self.worker.state, &self.output, answered, unknown.is_none());
        let are_confirmed = unknown.is_none();
        let unknown = unknown.unwrap_or(routing::UNKNOWN);
        let written = self.output.take_bytes();
        // No reply that is half sent may be cut off.
        let sent = revised.first().map_or(0, |(place, _)| place.start);
        self.output.raw(&written[..sent]);
        self.confirmed = self.output.mark();
        let mut done = sent;
        for (place, revised) in revised {
            self.output.raw(&written[done..place.start]);
            done = place.end;
            let is_last = match revised {
                Revised::Reply(reply) => {
                    self.output.raw(&reply);
                    false
                }
                // No other node can have changed what was read. And a second read of a stale item would leave nobody to refresh it.
                Revised::Again(_)
                    if !self.worker.state.cluster.is_on()
                        || (are_confirmed && has_won(&written[place.clone()])) =>
                {
                    self.output.raw(&written[place]);
                    false
                }
                Revised::Again(request) if may_ask => {
                    self.client.pipeline.forwarded.push(Forwarded { mark: self.output.mark(), ..*request });
                    self.client.pipeline.order.needs_locks = needs_locks;
                    false
                }
                Revised::Again(request) => {
                    let error = routing::unserved_error(&self.worker, &[]);
                    self.answer_error(&error, request.merge == Merge::MoreItems)
                }
                Revised::Unknown { is_partial } => self.answer_unknown(unknown, is_partial),
                Revised::Silent => {
                    // Other requests without a reply are blocked, and have not failed.
                    if self.codec.protocol() == Protocol::Memcache || self.client.replies == ReplyMode::Off {
                        self.count_error(unknown);
                    }
                    false
                }
            };
            if is_last {
                return;
            }
        }
        self.output.raw(&written[done..]);
    }

    /// [`Connection::answer_error`] for an unknown outcome, unless the connection is to be closed instead.
    fn answer_unknown(&mut self, error: &[u8], is_last: bool) -> bool {
        self.worker.state.cluster.unknown.note(Cause::Unconfirmed);
        if routing::closes_unknown(&self.worker) {
            self.count_error(error);
            self.kill();
            return true;
        }
        self.answer_error(error, is_last)
    }

    /// Writes an error in the connection's protocol. Closes the connection, and returns true, if no reply may follow.
    fn answer_error(&mut self, error: &[u8], is_last: bool) -> bool {
        self.count_error(error);
        let error = self.codec.error(error);
        self.output.raw(&error);
        // Clients may tell replies by their order alone, so none may follow one that is missing.
        let is_last = is_last || error.is_empty();
        if is_last {
            self.client.close();
        }
        is_last
    }

    fn count_error(&self, error: &[u8]) {
        record::if_error(&self.worker.state, self.worker.stats(), self.client.db, error);
    }

    /// Waits until the forwarded requests are `answered`. `until` is the deadline.
    async fn fetch_answers(&mut self, answered: &mut Answered, until: &mut Instant) {
        let mut parts = self.client.pipeline.forwarded.iter().flat_map(|request| &request.parts);
        let may_search = parts.any(|part| matches!(part.target, Target::Partitions(_)));
        let shared = Arc::clone(&self.client.shared);
        let may_withdraw = self.may_withdraw();
        let stream = RefCell::new(&mut self.stream);
        let arrived = self.input.len();
        let mut outlet = Socket {
            worker: &self.worker,
            shared: &shared,
            stream: &stream,
            input: &mut self.input,
            output: &self.output,
            entry: &mut self.entry,
            early: EarlyReplies::default(),
        };
        let mut queued_ns = None;
        let noting = async {
            let flight = self.flight.take();
            let answering = pin!(routing::answer(
                &self.worker,
                &mut self.client,
                flight,
                answered,
                until,
                Some(&mut outlet)
            ));
            noting_input(|task| stream.borrow().poll_read_ready(task).is_ready(), &mut queued_ns, answering)
                .await;
        };
        tokio::select! {
            biased;
            () = noting => {}
            () = abandoned::withdraw(&self.worker, &shared, &stream), if may_withdraw => {}
            () = routing::pass_on_hang_up(&self.worker, &shared), if may_search => {}
        }
        let early = outlet.early;
        if let Some(end) = early.end(&mut self.output, answered) {
            self.confirmed = end;
        }
        if self.input.len() > arrived && self.after == Turn::Done {
            self.after = Turn::Again;
        }
        self.client.stopwatch.queued_ns = self.client.stopwatch.queued_ns.or(queued_ns);
    }
}

/// Awaits `work`, and notes when input arrives meanwhile. Clients that share one connection go on sending during a failover.
fn noting_input<T>(
    has_input: impl Fn(&mut Context<'_>) -> bool,
    queued_ns: &mut Option<u64>,
    mut work: impl Future<Output = T> + Unpin,
) -> impl Future<Output = T> {
    poll_fn(move |task| {
        let outcome = Pin::new(&mut work).poll(task);
        if outcome.is_pending() && queued_ns.is_none() && has_input(task) {
            *queued_ns = Some(uptime_ns());
        }
        outcome
    })
}

/// Reads more input until the client disconnects, or has sent more than `may_go_on` accepts. Returns true in the first case.
pub(super) async fn until_closed(
    worker: &Worker,
    client: &ClientShared,
    stream: &mut Stream,
    input: &mut Vec<u8>,
    may_go_on: impl Fn(&Vec<u8>) -> bool,
) -> bool {
    while may_go_on(input) {
        // The input grows, and is parsed at once later.
        if input.len() > memory::SMALL_BYTES && !memory::fits(Copies::Message, input.len()) {
            break;
        }
        let start = input.len();
        let read = poll_fn(|task| {
            // Most blocked clients send nothing, so the input gets no room in advance.
            let mut room = [MaybeUninit::uninit(); READ_ON_BYTES];
            let mut buf = ReadBuf::uninit(&mut room);
            stream.poll_read(task, &mut buf).map_ok(|()| input.extend_from_slice(buf.filled()))
        });
        if read.await.is_err() || input.len() == start {
            return true;
        }
        client.figures.net_in.fetch_add((input.len() - start) as u64, Ordering::Relaxed);
        worker.stats().input_bytes.add((input.len() - start) as u64);
    }
    false
}
