//! Moves a connection to another worker (`state/cluster/gathering.rs`).
//!
//! A connection looks for its place when it has something to do, so idle ones cost nothing.
//!
//! Invariant: it moves only while none of its requests is unanswered, as the new worker's links could overtake the old one's.

use super::socket::Stream;
use super::{Batches, Connection, pipe};
use crate::engine::client::Client;
use crate::engine::client::screening::Screening;
use crate::memory::Upload;
use crate::state::cluster::gathering::{Affinity, Doubt};
use crate::state::{State, unix_ms};
use crate::worker::codec::{Codec, Protocol, Turn};
use shoal_protocol::resp::Output;
use std::mem::{replace, take};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// For how long a connection stays apart after a slow command, as it will probably send another.
const APART_MS: i64 = 1000;

/// Where a connection belongs.
#[derive(Clone, Copy, Default)]
pub(super) struct Whereabouts {
    /// `None` for one that never moves.
    affinity: Option<Affinity>,
    /// The number of hosts under which it is in its place. `None` if it has to look before its next request.
    settled_under: Option<u16>,
    apart_until_ms: i64,
    /// Whether it is what remains of a connection that has moved.
    pub(super) has_left: bool,
}

/// A connection on its way to another worker.
pub(crate) struct Traveller {
    pub(crate) to: usize,
    /// This comes before `stream`, as others may use the descriptor of a listed client.
    listing: Listing,
    stream: Stream,
    client: Client,
    codec: Codec,
    input: Vec<u8>,
    upload: Upload,
    output: Output,
    next: Option<Turn>,
    whereabouts: Whereabouts,
}

/// Takes a client off the list if it never arrives, because its node stops.
struct Listing(Option<(Arc<State>, u64)>);

impl Drop for Listing {
    fn drop(&mut self) {
        if let Some((state, client)) = &self.0 {
            state.clients.remove(*client);
        }
    }
}

impl Traveller {
    pub(crate) fn arrive(mut self, batches: &Batches) -> Connection {
        self.listing.0 = None;
        // If this fails, the socket works on, but the old worker may go on watching it.
        if self.stream.adopt().is_err() {
            self.client.shared.figures.fd.store(self.stream.fd().try_into().unwrap_or(0), Ordering::Relaxed);
        }

        let mut connection =
            Connection::new(Rc::clone(&batches.worker), self.stream, self.codec.protocol(), self.client);

        connection.confirmed = self.output.mark();
        (connection.codec, connection.input, connection.output) = (self.codec, self.input, self.output);
        (connection.next, connection.whereabouts) = (self.next, self.whereabouts);
        connection.has_begun = true;
        connection.upload = self.upload;
        if connection.next.is_some() {
            connection.try_enter(&batches.admission, &[], connection.input.len());
        }
        connection
    }
}

impl Connection {
    /// Lets it move.
    pub(crate) fn with_affinity(mut self, affinity: Affinity) -> Connection {
        self.whereabouts.affinity = Some(affinity);
        self
    }

    /// The worker that it has to move to before it takes new input or mail.
    #[inline]
    pub(super) fn destination(&mut self) -> Option<usize> {
        let hosts = self.worker.state.cluster.gathering.hosts();
        if self.whereabouts.settled_under == Some(hosts as u16) { None } else { self.look_for_place(hosts) }
    }

    #[cold]
    fn look_for_place(&mut self, hosts: usize) -> Option<usize> {
        if !self.is_at_rest() {
            return None;
        }
        // A doubtful command may be queued.
        let is_queueing = self.client.multi.is_some() && self.client.screening != Screening::AtHost;
        if !is_queueing {
            self.end_doubt();
        }
        self.take_place(hosts, is_queueing || unix_ms() < self.whereabouts.apart_until_ms)
    }

    /// The worker that it has to move to, if its next request has been turned away.
    pub(super) fn refuge(&mut self) -> Option<usize> {
        (self.client.screening == Screening::TurnedAway && self.is_at_rest())
            .then(|| self.take_place(self.worker.state.cluster.gathering.hosts(), true))?
    }

    fn is_at_rest(&self) -> bool {
        self.is_settled() && !self.waits()
    }

    /// Prepares it for its worker, and returns that unless it is this one.
    fn take_place(&mut self, hosts: usize, is_apart: bool) -> Option<usize> {
        let affinity = self.whereabouts.affinity.filter(|_| self.session.is_none());
        self.client.screening = match self.client.screening {
            _ if affinity.is_none() || hosts == 0 => Screening::Off,
            _ if !is_apart => Screening::AtHost,
            apart @ Screening::Apart(_) => apart,
            _ => Screening::Apart(None),
        };
        self.whereabouts.settled_under =
            (!matches!(self.client.screening, Screening::Apart(_))).then_some(hosts as u16);
        Some(self.worker.state.cluster.gathering.worker_of(affinity?, hosts, is_apart))
            .filter(|to| *to != self.worker.index)
    }

    /// Draws the lesson from the doubtful requests that have been answered.
    pub(super) fn end_doubt(&mut self) {
        if let Screening::Apart(doubt) = &mut self.client.screening {
            match doubt.take() {
                Some(Doubt::Unusual(slot)) => self.worker.state.cluster.gathering.habits.note_use(slot),
                Some(Doubt::Slow) => {
                    self.whereabouts.apart_until_ms =
                        self.client.shared.active_ms.load(Ordering::Relaxed) + APART_MS
                }
                None => {}
            }
        }
    }

    /// Takes all that the worker `to` needs to go on.
    pub(super) fn leave_for(&mut self, to: usize) -> Box<Traveller> {
        debug_assert!(self.is_at_rest() && self.flight.is_none(), "nothing is unanswered");
        self.return_credit();
        self.has_gone_on();
        let state = &self.worker.state;
        let stand_in = Client::new(Arc::clone(&self.client.shared), Arc::clone(&self.client.user));
        Box::new(Traveller {
            to,
            listing: Listing(Some((Arc::clone(state), self.client.shared.id))),
            stream: replace(&mut self.stream, Stream::Pipe(pipe::pair().0)),
            client: replace(&mut self.client, stand_in),
            codec: replace(&mut self.codec, Codec::new(Protocol::Resp)),
            input: take(&mut self.input),
            upload: replace(&mut self.upload, Upload::of(0)),
            output: take(&mut self.output),
            next: self.next.take(),
            whereabouts: replace(
                &mut self.whereabouts,
                Whereabouts { has_left: true, ..Whereabouts::default() },
            ),
        })
    }
}
