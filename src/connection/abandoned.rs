//! Drops the reads of a client that has timed out. It sends them again, so running them would double the load that made it wait.
//!
//! Writes are never dropped here, as many clients do not repeat them. Neither are the reads of a client that closes its sending
//! direction at once, as `nc -N` does.

use super::Connection;
use super::socket::Stream;
use crate::engine::place::forwarded::{Form, Part, Target};
use crate::engine::table::command::{Command, flag};
use crate::engine::table::{self, rename};
use crate::process::silence_before_end;
use crate::routing;
use crate::state::clients::{ClientShared, client_flag};
use crate::worker::Worker;
use crate::worker::codec::Protocol;
use shoal_protocol::resp::{Args, Limits, OwnedArgs, RequestParser};
use std::cell::RefCell;
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::sleep;

/// A client that hangs up sooner has not waited for its reply.
pub(super) const MIN_WAIT: Duration = Duration::from_millis(50);

/// Ready if `client` waits in silence and then hangs up. From then on, none of its requests begins. `poll_end` is [`Stream::poll_end`].
async fn times_out(
    worker: &Worker,
    client: &ClientShared,
    poll_end: impl Fn(&mut Context<'_>) -> Poll<bool>,
) {
    let is_silent = || poll_fn(|task| Poll::Ready(poll_end(task).is_pending()));
    // A worker that is far behind meets new clients only after they have hung up. If it ran their requests, it would stay behind.
    let has_waited_unseen = || silence_before_end(client.fd()) >= MIN_WAIT;
    let mut has_waited = !is_silent().await && has_waited_unseen();
    if !has_waited {
        sleep(MIN_WAIT).await;
        has_waited = (is_silent().await && !client.has_hung_up()) || has_waited_unseen();
    }
    if !(has_waited && poll_fn(&poll_end).await && client.has_hung_up()) {
        return pending().await;
    }
    client.set_flag(client_flag::GAVE_UP, true);
    client.wake();
    worker.state.cluster.busy.abandoned.fetch_add(1, Ordering::Relaxed);
}

/// Withdraws the forwarded read of `client` once that has timed out; never returns.
pub(super) async fn withdraw(worker: &Worker, client: &ClientShared, stream: &RefCell<&mut Stream>) {
    times_out(worker, client, |task| stream.borrow().poll_end(task)).await;
    routing::abandon(worker, client);
    pending().await
}

fn is_read(command: &Command) -> bool {
    command.flags.has(flag::READONLY) && !command.may_change()
}

fn asks_to_read(args: Args) -> bool {
    table::find(args).is_ok_and(|row| is_read(row.command))
}

impl Connection {
    /// Awaits the `turn` of its input. If that `only_reads` and its client times out, ends the connection instead, and returns `None`.
    pub(super) async fn unless_abandoned<T>(
        &mut self,
        only_reads: bool,
        turn: impl Future<Output = T>,
    ) -> Option<T> {
        let gives_up = times_out(&self.worker, &self.client.shared, |task| self.stream.poll_end(task));
        tokio::select! {
            biased;
            () = gives_up, if only_reads => {}
            done = turn => return Some(done),
        }
        self.kill();
        None
    }

    /// Whether its input is known to change nothing.
    pub(super) fn only_reads(&self) -> bool {
        if self.codec.protocol() == Protocol::Memcache {
            let mut lines = self.input.split_inclusive(|byte| *byte == b'\n');
            return lines.all(|line| line.starts_with(b"get ") || line.starts_with(b"gets "));
        }
        let (mut parser, mut rest) = (RequestParser::new(), &self.input[..]);
        while let Ok(Some(parsed)) = parser.parse(rest, &Limits::default()) {
            let args = parser.args(rest);
            let own = rename::resolve_for(&self.worker.state, &self.client.caller, args);
            if !own.is_ok_and(|own| asks_to_read(own.as_ref().map_or(args, OwnedArgs::as_args))) {
                return false;
            }
            rest = &rest[parsed.consumed..];
        }
        rest.is_empty()
    }

    /// Whether all that is unanswered is one forwarded request that only reads.
    pub(super) fn may_withdraw(&self) -> bool {
        let [request] = &*self.client.pipeline.forwarded else { return false };
        let only_reads = match (&request.distributed, &*request.parts) {
            (Some(distributed), []) => distributed.requests.iter().all(|(row, _)| is_read(row.command)),
            (
                _,
                [
                    part @ Part {
                        target: Target::Partition(_), form: Form::Single | Form::Transaction, ..
                    },
                ],
            ) => part.requests.iter().all(|args| asks_to_read(args.as_args())),
            _ => false,
        };
        only_reads && !request.is_silent && self.input.is_empty() && request.mark == self.output.mark()
    }

    /// Waits in the worker's line of slow requests.
    pub(super) async fn line_up(&mut self) {
        // Quick requests must not wait for these.
        self.return_credit();
        let worker = Rc::clone(&self.worker);
        let may_drop = worker.state.cluster.is_on() && self.only_reads();
        self.unless_abandoned(may_drop, worker.wait_in_line()).await;
    }
}
