//! Requests of other nodes that wait for keys from upstream (`state/warm.rs`). One proxy client runs the requests of all
//! connections, so the fetches of each are kept here while it has requests in the backlog.

use super::{Peer, Tried};
use crate::cluster::link::Frame;
use crate::routing::header::{Kind, RequestHeader};
use crate::upstream::warm::fetch_ahead;
use crate::worker::codec::Protocol;

impl Peer {
    /// Has `handle` try a request with the fetches of its connection, `asker`.
    #[inline]
    pub(super) fn with_fetches(&mut self, asker: u64, handle: impl FnOnce(&mut Peer) -> Tried) -> Tried {
        if !self.fetches.is_empty() {
            if let Some(fetches) = self.fetches.get_mut(&asker)
                && !fetches.have_ended()
            {
                return Tried::Waits(Some(fetches.ticket()));
            }
            self.client.request.fetches = self.fetches.remove(&asker).unwrap_or_default();
        }
        let tried = handle(self);
        if !self.client.request.fetches.is_empty() {
            let fetches = std::mem::take(&mut self.client.request.fetches);
            if tried != Tried::Done || self.backlog.has(asker) {
                self.fetches.insert(asker, fetches);
            }
        }
        tried
    }

    /// Starts the fetches of a request of `asker`, if an earlier one waits for its own.
    pub(super) fn fetch_ahead(&mut self, asker: u64, frame: &Frame) {
        if let Some(fetches) = self.fetches.get_mut(&asker)
            && let Some((header, bytes)) = RequestHeader::read(&frame.payload)
            && header.user.is_empty()
        {
            let protocol = if header.kind == Kind::Memcached { Protocol::Memcache } else { Protocol::Resp };
            fetch_ahead(&self.worker.state, header.db as usize, protocol, bytes, fetches);
        }
    }
}
