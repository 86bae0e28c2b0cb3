//! Waits for other nodes before a connection's replies are sent: for their answers to forwarded requests, for
//! replicas, and for what all nodes must know.

use super::{Connection, MAX_IDLE_BUFFER_BYTES, note_too_much};
use crate::command::engine::client::{Conditions, Ending};
use crate::config::id;
use crate::server::codec::Turn;
use crate::server::stream::Stream;
use crate::server::{forward, remote_subscribers, settings};
use crate::state::clients::{ClientShared, client_flag};
use crate::state::limits;
use crate::state::{State, unix_ms};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::time::timeout_at;

impl Connection {
    /// Waits for other nodes, sends the output and continues according to how the turn ended.
    pub(super) async fn settle(&mut self) -> Turn {
        let was_in_time = self.client.conditions.lease.end(&self.worker.state.cluster);
        let mut until = Instant::now() + forward::REQUEST_TIMEOUT;
        if !self.client.forwarded.is_empty() && !self.fetch_answers(&mut until).await {
            return self.kill();
        }
        // Output limits also apply to other nodes' answers.
        if self.client.ending == Ending::Now || self.is_over_output_limit(unix_ms()) {
            return self.kill();
        }
        // Parts that this node answered in place of others were read later.
        let in_time = was_in_time && self.client.conditions.lease.end(&self.worker.state.cluster);
        let Conditions { mut waits, asked, interest, .. } = std::mem::take(&mut self.client.conditions);
        let agreed = asked.is_empty() || settings::agreed(&self.worker, asked).await;
        if let Some(version) = interest {
            remote_subscribers::told(&self.worker, version).await;
        }
        // A replica that does not keep up is cut off long before, unless a majority of voters is gone.
        let arriving = timeout_at(until.into(), poll_fn(|task| waits.poll(task)));
        let arrived = if agreed { arriving.await.ok() } else { None };
        if arrived != Some(true) || !in_time {
            if forward::closes_unknown(&self.worker) {
                return self.kill();
            }
            // Earlier replies stay: one of them may be half sent.
            self.output.truncate(self.confirmed);
            let error = if arrived.is_none() { forward::UNCONFIRMED } else { forward::UNKNOWN };
            self.output.raw(&self.codec.error(error));
            self.client.close();
        }
        let after = std::mem::replace(&mut self.after, Turn::Done);
        let flushed = self.send_on();
        self.account();
        match after {
            _ if self.client.ending == Ending::Now => Turn::Close,
            Turn::Done | Turn::Settle => flushed,
            Turn::Full if self.output.is_empty() => Turn::Again,
            _ if self.client.is_closing() => Turn::Close,
            after => after,
        }
    }

    /// Waits for the answers to forwarded requests and puts them in their places among the replies. Returns false
    /// if the client has gone meanwhile. `until` is the deadline, which a request that blocks puts off.
    async fn fetch_answers(&mut self, until: &mut Instant) -> bool {
        let parts = self.client.forwarded.iter().flat_map(|request| &request.parts);
        let tokens: Vec<u64> = parts.filter_map(|part| part.form.token()).collect();
        let mut distributed = self.client.forwarded.iter().filter_map(|request| request.distributed.as_ref());
        let may_wait = distributed.any(|distributed| distributed.may_wait());
        let shared = Arc::clone(&self.client.shared);
        let answered = forward::answer(&self.worker, &mut self.client, &mut self.output, until);
        if tokens.is_empty() && !may_wait {
            answered.await;
            return true;
        }
        let (worker, others) = (&self.worker, shared.figures.memory.load(Ordering::Relaxed));
        let others = others.saturating_sub(self.input.capacity());
        let may_go_on = |input: &Vec<u8>| {
            shared.figures.input.store(input.len(), Ordering::Relaxed);
            limits::account(&worker.state, worker.stats(), &shared, others + input.capacity());
            let limit = worker.state.config.size(id::CLIENT_QUERY_BUFFER_LIMIT);
            input.len() <= limit || {
                note_too_much(worker, &shared);
                false
            }
        };
        // A request that may block for long ends when its client disconnects.
        let is_there = {
            let _waits = WaitElsewhere::begin(&self.worker.state, &shared);
            tokio::select! {
                () = answered => true,
                () = until_closed(&mut self.stream, &mut self.input, may_go_on) => false,
                () = forward::pass_on_unblock(&self.worker, &shared, &tokens), if !may_wait => true,
            }
        };
        if !is_there {
            forward::cancel(&self.worker, &tokens);
        }
        is_there
    }
}

/// Marks a connection whose request may be blocked on a key of other nodes.
struct WaitElsewhere<'a> {
    state: &'a State,
    client: &'a ClientShared,
}

impl<'a> WaitElsewhere<'a> {
    fn begin(state: &'a State, client: &'a ClientShared) -> WaitElsewhere<'a> {
        client.set_flag(client_flag::WAITS_ELSEWHERE, true);
        state.clients.blocked.fetch_add(1, Ordering::Relaxed);
        WaitElsewhere { state, client }
    }
}

impl Drop for WaitElsewhere<'_> {
    fn drop(&mut self) {
        self.client.set_flag(client_flag::WAITS_ELSEWHERE, false);
        // An unblock that came too late must not affect the next blocked request.
        let _ = self.client.take_unblock();
        self.state.clients.blocked.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Reads more input until the client disconnects, or has sent more than `may_go_on` accepts.
async fn until_closed(stream: &mut Stream, input: &mut Vec<u8>, may_go_on: impl Fn(&Vec<u8>) -> bool) {
    while may_go_on(input) {
        input.reserve(MAX_IDLE_BUFFER_BYTES);
        let start = input.len();
        if poll_fn(|task| stream.poll_append(task, input)).await.is_err() || input.len() == start {
            return;
        }
    }
}
