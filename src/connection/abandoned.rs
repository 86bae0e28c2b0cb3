//! Drops the requests of a client that has timed out. It sends them again, so running them would double the load that made it wait.
//!
//! Some clients hang up at once and still expect their requests to run, as `nc -N` does, or ask for no replies. They lose nothing.
//! Only whole requests are dropped, and only with all that follow them.

use super::Connection;
use crate::engine::client::ReplyMode;
use crate::engine::place::forwarded::{Form, Part, Target};
use crate::state::clients::{ClientShared, client_flag};
use crate::worker::Worker;
use crate::{os, routing};
use memchr::memmem;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A client that hangs up sooner after its last request has not waited for the reply.
const MIN_WAIT: Duration = Duration::from_millis(50);
/// Requests are dropped only after they have waited for this long, and their clients are looked at this often.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Whether `client` has timed out. If so, none of its requests begins any more.
pub(super) fn check(worker: &Worker, client: &ClientShared) -> bool {
    if !client.has_given_up() && os::has_hung_up_unanswered(client.fd(), MIN_WAIT) {
        client.set_flag(client_flag::GAVE_UP, true);
        worker.state.cluster.busy.abandoned.fetch_add(1, Ordering::Relaxed);
    }
    client.has_given_up()
}

/// Withdraws the forwarded request of `client` once that has timed out; never returns.
pub(super) async fn withdraw(worker: &Worker, client: &ClientShared) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if check(worker, client) {
            routing::abandon(worker, client);
            return std::future::pending().await;
        }
    }
}

impl Connection {
    /// Whether its client waits for the replies to its input, as far as that shows without parsing it.
    pub(super) fn expects_replies(&self) -> bool {
        // This finds memcached's `noreply` and CLIENT REPLY.
        let mentions = |word: &str| memmem::find(&self.input, word.as_bytes()).is_some();
        self.client.replies == ReplyMode::On && !mentions("reply") && !mentions("REPLY")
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
        let cluster = &self.worker.state.cluster;
        let began_ns = cluster.now_ns();
        self.worker.wait_in_line().await;
        if cluster.is_on()
            && Duration::from_nanos(cluster.now_ns() - began_ns) >= CHECK_INTERVAL
            && self.expects_replies()
        {
            check(&self.worker, &self.client.shared);
        }
    }
}
