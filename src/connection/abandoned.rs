//! Drops the requests of a client that has timed out. It sends them again, so running them would double the load that made it wait.
//!
//! Some clients hang up at once and still expect their requests to run, as `nc -N` does, or ask for no replies. They lose nothing.
//! Only whole requests are dropped, and only with all that follow them.

use super::Connection;
use super::socket::Stream;
use crate::engine::client::ReplyMode;
use crate::engine::place::forwarded::{Form, Part, Target};
use crate::process::silence_before_end;
use crate::routing;
use crate::state::clients::{ClientShared, client_flag};
use crate::worker::Worker;
use crate::worker::codec::Codec;
use memchr::{memchr2_iter, memmem};
use shoal_protocol::memcache::binary;
use std::cell::RefCell;
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::sleep;

/// A client that hangs up sooner has not waited for its reply.
const MIN_WAIT: Duration = Duration::from_millis(50);

/// Ready if `client` waits in silence and then hangs up. From then on, none of its requests begins. `poll_end` is [`Stream::poll_end`].
async fn times_out(
    worker: &Worker,
    client: &ClientShared,
    poll_end: impl Fn(&mut Context<'_>) -> Poll<bool>,
    expects_replies: impl Fn() -> bool,
) {
    let is_silent = || poll_fn(|task| Poll::Ready(poll_end(task).is_pending()));
    // A worker that is far behind meets new clients only after they have hung up. If it ran their requests, it would stay behind.
    let has_waited_unseen = || silence_before_end(client.fd()) >= MIN_WAIT;
    let mut has_waited = !is_silent().await && has_waited_unseen();
    if !has_waited {
        sleep(MIN_WAIT).await;
        has_waited = (is_silent().await && !client.has_hung_up()) || has_waited_unseen();
    }
    if !(has_waited && poll_fn(&poll_end).await && client.has_hung_up() && expects_replies()) {
        return pending().await;
    }
    client.set_flag(client_flag::GAVE_UP, true);
    worker.state.cluster.busy.abandoned.fetch_add(1, Ordering::Relaxed);
}

/// Withdraws the forwarded request of `client` once that has timed out; never returns.
pub(super) async fn withdraw(worker: &Worker, client: &ClientShared, stream: &RefCell<&mut Stream>) {
    times_out(worker, client, |task| stream.borrow().poll_end(task), || true).await;
    routing::abandon(worker, client);
    pending().await
}

impl Connection {
    /// Awaits the `turn` of its input. Ends the connection instead, and returns `None`, if its client times out.
    pub(super) async fn unless_abandoned<T>(&mut self, turn: impl Future<Output = T>) -> Option<T> {
        let gives_up = times_out(
            &self.worker,
            &self.client.shared,
            |task| self.stream.poll_end(task),
            || self.expects_replies(),
        );
        tokio::select! {
            biased;
            () = gives_up, if self.worker.state.cluster.is_on() => {}
            done = turn => return Some(done),
        }
        self.kill();
        None
    }

    /// Whether its client waits for the replies to its input, as far as that shows without parsing it.
    fn expects_replies(&self) -> bool {
        let input = &self.input;
        let may_be_silent = match &self.codec {
            Codec::Resp(_) => memchr2_iter(b'p', b'P', input).any(|at| {
                input
                    .get(at.saturating_sub(2)..at + 3)
                    .is_some_and(|word| word.eq_ignore_ascii_case(b"reply"))
            }),
            Codec::Memcache(_) if input.first() == Some(&binary::MAGIC) => true,
            Codec::Memcache(_) => [" noreply", " q ", " q\r", " q\n"]
                .iter()
                .any(|word| memmem::find(input, word.as_bytes()).is_some()),
        };
        self.client.replies == ReplyMode::On && !may_be_silent
    }

    /// Whether all that is unanswered is one forwarded request, which runs whole or not at all.
    pub(super) fn may_withdraw(&self) -> bool {
        let [request] = &*self.client.pipeline.forwarded else { return false };
        let is_whole = matches!(
            *request.parts,
            [] | [Part { target: Target::Partition(_), form: Form::Single | Form::Transaction, .. }]
        );
        is_whole && !request.is_silent && self.input.is_empty() && request.mark == self.output.mark()
    }

    /// Waits in the worker's line of slow requests.
    pub(super) async fn line_up(&mut self) {
        // Quick requests must not wait for these.
        self.return_ticket();
        let worker = Rc::clone(&self.worker);
        self.unless_abandoned(worker.wait_in_line()).await;
    }
}
