//! The end of a connection: its last replies are sent, and everything that refers to it is undone.

use super::{Connection, READ_ON_BYTES};
use crate::command::connection::tracking;
use crate::command::pubsub;
use crate::command::server::debug;
use crate::engine::client::Ending;
use crate::engine::run::{blocking, multi};
use crate::engine::settle::messages;
use crate::process::uptime_ns;
use crate::state::clients::{client_flag, limits};
use crate::worker::mail;
use std::future::poll_fn;
use std::io;
use std::num::NonZeroU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::ReadBuf;
use tokio::time::timeout;

/// How long a client may leave its last replies unread.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client that has been told to leave may go on sending.
const LAST_INPUT_TIMEOUT: Duration = Duration::from_secs(1);

impl Connection {
    /// Finds out whether all that has arrived has run, as its client reads no more or its node stops. Call this between turns.
    #[cold]
    pub(super) fn look_for_rest(&mut self) {
        let shared = &self.client.shared;
        let is_all_read = self.has_ended || !self.stream.has_unread();
        self.has_ended |= is_all_read && self.client.is_lost;
        if !shared.has_flag(client_flag::FINISHES) || shared.has_flag(client_flag::PROCEEDS) {
            return;
        }
        // A client that keeps sending must not keep the node from stopping.
        let read = shared.figures.net_in.load(Ordering::Relaxed);
        let latest = || NonZeroU64::MIN.saturating_add(read).saturating_add(self.stream.max_unread() as u64);
        let finish_at = self.finish_at.unwrap_or_else(latest);
        let is_finished = is_all_read || read >= finish_at.get() || self.waits();
        self.finish_at = (!is_finished).then_some(finish_at);
        if is_finished {
            shared.set_flag(client_flag::FINISHES, false);
        }
    }

    /// Sends the last replies of a connection that this node closes, as long as the client reads them.
    pub(super) async fn drain(&mut self) {
        if self.client.request.blocked.is_some() {
            Box::pin(self.end_wait()).await;
        }
        while self.client.ending != Ending::Now && !self.output.is_empty() {
            let Ok(Ok(())) = timeout(UNREAD_TIMEOUT, self.stream.writable()).await else { return };
            self.send_on();
        }
        if self.client.ending != Ending::Now && !self.input.is_empty() {
            let _ = timeout(LAST_INPUT_TIMEOUT, self.ignore_input()).await;
        }
    }

    /// Ends the sending direction and reads on until the client has closed the connection. If a socket closes
    /// while input arrives, the kernel resets the connection, and the client may lose the replies that say why.
    async fn ignore_input(&mut self) -> io::Result<()> {
        self.input = vec![0; READ_ON_BYTES];
        poll_fn(|task| self.stream.poll_shutdown(task)).await?;
        loop {
            let read = poll_fn(|task| {
                let mut buf = ReadBuf::new(&mut self.input);
                self.stream.poll_read(task, &mut buf).map_ok(|()| buf.filled().len())
            });
            if read.await? == 0 {
                return Ok(());
            }
        }
    }
}

/// Runs however the connection ends, even by a panic in a command, so that no shared state still refers to
/// it.
impl Drop for Connection {
    fn drop(&mut self) {
        if self.whereabouts.has_left {
            return;
        }
        self.end_doubt();
        // The longest waits are those that end without a reply. A paused request is still in the input.
        if self.is_paused {
            self.client.stopwatch.add_request();
        }
        self.count_answered(uptime_ns());
        while !blocking::cancel(&self.worker.state, &mut self.client) {
            // Another task is serving the request at this moment, which takes microseconds.
            mail::open(&self.worker.state, self.worker.stats(), &mut self.client, &mut self.output);
            std::thread::yield_now();
        }
        if let Some(unsent) = self.client.pipeline.take().first() {
            messages::skipped(&mut self.client, unsent, 0);
        }
        self.release_messages();
        self.return_credit();
        self.let_go();
        self.has_gone_on();
        self.worker.state.monitors.remove(&self.client.shared);
        self.worker.state.memcache.watchers.remove(&self.client.shared);
        debug::leave(&self.worker.state, &self.client);
        multi::leave(&self.worker.state, &mut self.client);
        tracking::stop(&self.worker.state, &mut self.client);
        pubsub::leave_all(&self.worker.state, &mut self.client);
        limits::account(&self.worker.state, self.worker.stats(), &self.client.shared, 0);
        self.worker.state.clients.remove(self.client.shared.id);
    }
}
