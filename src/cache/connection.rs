//! The program's side of a connection to its own node. The node serves it like any other, but over a pipe in memory.

use super::Error;
use super::host::Host;
use super::request::Request;
use crate::connection::pipe::{self, ProgramEnd};
use crate::engine::client::Client;
use crate::engine::keys::tracking::Tracked;
use crate::server::listen::Arrival;
use crate::state::clients::{ClientShared, EMBEDDED_ADDR, Unblock};
use crate::state::pubsub::tracking::Tracker;
use crate::state::unix_ms;
use shoal_protocol::resp::{FrameScanner, Reply};
use std::future::poll_fn;
use std::sync::Arc;

pub(crate) struct Connection {
    pub db: usize,
    /// Whether it reads for the near cache.
    pub is_tracked: bool,
    pipe: ProgramEnd,
    client: Arc<ClientShared>,
    input: Vec<u8>,
    /// Where the next reply begins in `input`.
    start: usize,
    scanner: FrameScanner,
}

impl Connection {
    /// Opens a connection to the database `db`, whose reads are recorded for `tracker`.
    pub(crate) fn open(host: &Host, db: usize, tracker: Option<&Arc<Tracker>>) -> Connection {
        let shared = host.state.clients.add(EMBEDDED_ADDR.into(), EMBEDDED_ADDR.into(), unix_ms());
        let mut client = Client::embedded(&host.state, shared);
        client.select(db);
        client.tracking = tracker.map(|tracker| Tracked { tracker: Arc::clone(tracker), caching: false });
        Connection::of(host, client)
    }

    /// Opens a connection for a `client` that is already registered.
    pub(crate) fn of(host: &Host, client: Client) -> Connection {
        let ((theirs, pipe), shared) = (pipe::pair(), Arc::clone(&client.shared));
        let (db, is_tracked, scanner) = (client.db, client.tracking.is_some(), FrameScanner::new());
        if !host.jobs.welcome(Arrival::embedded(theirs, client)) {
            host.state.clients.remove(shared.id);
        }
        Connection { db, is_tracked, pipe, client: shared, input: Vec::new(), start: 0, scanner }
    }

    /// Runs one request on a connection of its own; `None` if the node closes that before it replies.
    pub(crate) async fn call_once(host: &Host, db: usize, request: Request) -> Result<Option<Reply>, Error> {
        let mut connection = Connection::open(host, db, None);
        connection.send(&[request]);
        connection.receive(host).await
    }

    pub(crate) fn send(&self, requests: &[Request]) {
        let mut bytes = Vec::new();
        requests.iter().for_each(|request| request.write(&mut bytes));
        self.pipe.send(bytes);
    }

    /// The next reply or push; `None` if the node has closed the connection. Nothing is lost if it is cancelled.
    pub(crate) async fn receive(&mut self, host: &Host) -> Result<Option<Reply>, Error> {
        loop {
            let rest = &self.input[self.start..];
            let Ok(len) = self.scanner.scan(rest) else { return Ok(None) };
            if let Some(len) = len {
                let reply = Reply::decode(&rest[..len]).ok().flatten().map(|(reply, _)| reply);
                self.start += len;
                if self.start == self.input.len() {
                    (self.input, self.start) = (Vec::new(), 0);
                }
                return Ok(reply);
            }
            self.input.drain(..std::mem::take(&mut self.start));
            let received = poll_fn(|task| self.pipe.poll_receive(task, &mut self.input));
            if host.unless_stopped(received).await?.is_err() {
                return if host.state.is_stopping() { Err(Error::Stopped) } else { Ok(None) };
            }
        }
    }

    /// Ends the wait of its request, if that is blocked, as a timeout would.
    pub(super) fn unblock(&self) {
        self.client.unblock(Unblock::TimeUp, true);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed() || self.pipe.is_closed()
    }

    /// Whether the last request may have run, once the node has closed the connection.
    pub(super) fn may_have_run(&self) -> bool {
        !self.pipe.has_unread_requests()
    }
}
