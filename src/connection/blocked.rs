//! A connection whose request may block: it gets its pushes meanwhile, and what was taken for it before it closes.

use super::abandoned::MIN_WAIT;
use super::awaiting::until_closed;
use super::socket::Stream;
use super::{Connection, note_too_much};
use crate::config::id;
use crate::engine::client::{Client, Ending, Login};
use crate::engine::run::blocking;
use crate::engine::settle::unconfirmed::Answered;
use crate::routing;
use crate::state::clients::{ClientShared, client_flag, limits};
use crate::state::cluster::users::Users;
use crate::state::pubsub::coverage::Coverage;
use crate::state::unix_ms;
use crate::transaction::Task;
use crate::worker::codec::Turn;
use crate::worker::{Worker, mail};
use shoal_protocol::resp::Output;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::time::{Sleep, sleep_until};

/// How long a connection that is to close waits for the answer to an attempt, which may have taken something.
const LAST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

impl Connection {
    /// Whether a forwarded request may block on keys of other nodes.
    pub(super) fn may_block_elsewhere(&self) -> bool {
        let mut parts = self.client.pipeline.forwarded.iter().flat_map(|request| &request.parts);
        parts.any(|part| part.form.token().is_some())
    }

    /// [`Connection::fetch_answers`] for such a request, which puts off the deadline; `None` if the client has gone meanwhile.
    pub(super) async fn fetch_blocking(&mut self, until: &mut Instant) -> Option<Box<Answered>> {
        let Connection { worker, client, stream, input, output, flight, .. } = self;
        let was_in_time = client.conditions.lease.end(&worker.state.cluster);
        let shared = Arc::clone(&client.shared);
        // A new request is alone in its batch. A read that is sent again may have replies behind it, which must not leave yet.
        let is_alone = matches!(&*client.pipeline.forwarded, [only] if only.is_counted);
        let mut pushes = Pushes { held: Output::new(output.proto), gap_check: None };
        let others = shared.figures.memory.load(Ordering::Relaxed).saturating_sub(input.capacity());
        let may_go_on = |input: &Vec<u8>| {
            shared.figures.input.store(input.len(), Ordering::Relaxed);
            limits::account(
                &worker.state,
                worker.stats(),
                &shared,
                others + input.capacity() + shared.figures.output.load(Ordering::Relaxed),
            );
            let limit = worker.state.config.size(id::CLIENT_QUERY_BUFFER_LIMIT);
            input.len() <= limit || crate::state::import::is_importer(shared.id) || {
                note_too_much(worker, &shared);
                false
            }
        };
        let (mut ending, _waits) = (client.ending, WaitElsewhere::begin(&shared));
        let mut gate = (client.login != Login::Exempt).then_some(AttemptGate { wait: None });
        let mut departure = Departure { due: Instant::now() + MIN_WAIT, timer: None };
        let mut answered = {
            let mut answer = routing::answer_blocking(worker, client, flight.take(), until);
            let answered = poll_fn(|task| {
                let may_attempt = gate.as_mut().is_none_or(|gate| gate.is_open(worker, &shared, task));
                if may_attempt && let Poll::Ready(answered) = answer.as_mut().poll(task) {
                    return Poll::Ready(Some(answered));
                }
                if is_alone {
                    ending = ending.max(pass_pushes(worker, &shared, stream, (&mut pushes, output), task));
                }
                let is_over = ending != Ending::No || shared.is_closed() || {
                    let end = pin!(until_closed(worker, &shared, stream, input, may_go_on)).poll(task);
                    match end {
                        Poll::Ready(true) => departure.is_final(&shared, input, task),
                        Poll::Ready(false) => true,
                        Poll::Pending => false,
                    }
                };
                if is_over { Poll::Ready(None) } else { Poll::Pending }
            })
            .await;
            if let Some(answered) = answered {
                answered
            } else {
                // A client that has only closed its sending direction still reads, and so does one whose node stops.
                ending = ending.max(Ending::AfterReplies);
                shared.set_flag(client_flag::LEAVES, true);
                routing::abandon(worker, &shared);
                if ending == Ending::Now {
                    return None;
                }
                let last_attempt = Box::pin(tokio::time::timeout(LAST_ATTEMPT_TIMEOUT, answer));
                last_attempt.await.ok()?
            }
        };
        answered.has_lapsed |= !was_in_time;
        client.ending = client.ending.max(ending);
        if let (true, [request], [(mark, _)]) = (is_alone, &mut *answered.requests, &mut *answered.answers) {
            self.confirmed = output.mark();
            request.mark = self.confirmed;
            *mark = self.confirmed;
        }
        if !pushes.held.is_empty() {
            output.raw(&pushes.held.take_bytes());
            client.check_for_gap(&worker.state);
        }
        Some(answered)
    }

    /// Ends the wait of a connection that is about to close. If it has been served at the last moment, it gets that reply.
    pub(super) async fn end_wait(&mut self) {
        while !blocking::cancel(&self.worker.state, &mut self.client) {
            mail::open(&self.worker.state, self.worker.stats(), &mut self.client, &mut self.output);
            tokio::task::yield_now().await;
        }
        if self.client.ending != Ending::Now && self.flush() == Turn::AwaitNodes {
            self.await_nodes().await;
        }
    }
}

/// Decides whether a request ends with its client's input. That client may have gone, or closed only its sending direction.
struct Departure {
    /// From when on the first attempt counts as held up, as by a failover.
    due: Instant,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Departure {
    /// True once the request has to wait for a key, as in Redis. An attempt that is held up is withdrawn too, so that it takes no
    /// job for nobody, unless the `input` has further requests.
    fn is_final(&mut self, client: &ClientShared, input: &[u8], task: &mut Context<'_>) -> bool {
        let due = self.due;
        let timer = || Box::pin(sleep_until(due.into()));
        !client.has_flag(client_flag::PROCEEDS)
            || input.is_empty() && self.timer.get_or_insert_with(timer).as_mut().poll(task).is_ready()
    }
}

/// Keeps a blocked client from making attempts while the users are awaited: it may have lost its rights while the node was paused.
struct AttemptGate<'a> {
    wait: Option<Task<'a, ()>>,
}

impl<'a> AttemptGate<'a> {
    /// If this returns false, the `task` is woken once it has changed.
    fn is_open(&mut self, worker: &'a Worker, client: &ClientShared, task: &mut Context<'_>) -> bool {
        // An attempt that has begun may hold locks, or have taken a job.
        let is_open = client.has_flag(client_flag::ATTEMPTS)
            || worker.state.users() != Users::Awaited
            || self
                .wait
                .get_or_insert_with(|| Box::pin(worker.state.await_users()))
                .as_mut()
                .poll(task)
                .is_ready();
        if is_open {
            self.wait = None;
        }
        is_open
    }
}

/// The pushes for a blocked client that may not be sent yet.
struct Pushes<'a> {
    held: Output,
    /// Ready with whether no message before them is missing, if that is in doubt.
    gap_check: Option<Task<'a, bool>>,
}

/// Sends what the socket takes of the pushes for a client; returns whether the connection has to close.
fn pass_pushes<'a>(
    worker: &'a Worker,
    shared: &'a Arc<ClientShared>,
    stream: &mut Stream,
    (Pushes { held: pushes, gap_check }, output): (&mut Pushes<'a>, &mut Output),
    task: &mut Context<'_>,
) -> Ending {
    let (state, stats, mut ending) = (&*worker.state, worker.stats(), Ending::No);
    if shared.has_mail() {
        // The connection's own client is with its request.
        let mut reader = Client::new(Arc::clone(shared), Arc::clone(state.acl.peer()));
        mail::open(state, stats, &mut reader, pushes);
        ending = reader.ending;
        if limits::overflows(state, shared, output.len() + pushes.len(), unix_ms()) {
            limits::note_overflow(stats, shared, output.len() + pushes.len());
            return Ending::Now;
        }
        if state.may_have_gap(shared) {
            *gap_check = Some(Box::pin(state.rules_out_gap(shared, Coverage::Subscriptions)));
        }
    }
    match gap_check.as_mut().map(|check| check.as_mut().poll(task)) {
        Some(Poll::Ready(true)) => *gap_check = None,
        Some(Poll::Ready(false)) => return Ending::Now,
        Some(Poll::Pending) | None => {}
    }
    // An invalidation must not overtake the reply whose value it concerns.
    if !pushes.is_empty() && gap_check.is_none() && !shared.has_flag(client_flag::ATTEMPTS) {
        output.raw(&pushes.take_bytes());
    }
    while !output.is_empty() && stream.poll_write_ready(task).is_ready() {
        match stream.try_write_output(output) {
            Ok(sent @ 1..) => {
                output.advance(sent);
                super::note_sent(worker, shared, sent);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // The client reads no more, but its requests still run.
            _ => output.advance(output.len()),
        }
    }
    shared.figures.output.store(output.len(), Ordering::Relaxed);
    ending
}

/// Marks a connection whose request may be blocked on a key of other nodes.
struct WaitElsewhere<'a>(&'a ClientShared);

impl WaitElsewhere<'_> {
    fn begin(client: &ClientShared) -> WaitElsewhere<'_> {
        // An unblock that came too late for the last request must not affect this one.
        let _ = client.take_unblock();
        client.set_flag(client_flag::WAITS_ELSEWHERE | client_flag::PROCEEDS, true);
        WaitElsewhere(client)
    }
}

impl Drop for WaitElsewhere<'_> {
    fn drop(&mut self) {
        self.0.set_flag(client_flag::WAITS_ELSEWHERE | client_flag::PROCEEDS, false);
    }
}
