//! Requests of other nodes that wait for keys from upstream (`state/warm.rs`). One proxy client runs the requests of all
//! connections, so the fetches of each are kept here while it has requests in the backlog.

use super::Peer;
use crate::cluster::link::{Frame, Sender};
use crate::engine::context::Prefetched;
use crate::routing::header::{Kind, RequestHeader};
use crate::transport::data::kind;
use crate::upstream::warm::fetch_ahead;
use crate::worker::codec::Protocol;
use std::cell::RefCell;
use std::rc::Rc;

impl Peer {
    /// [`Peer::handle`] with the fetches of the frame's connection, `asker`.
    #[inline]
    pub(super) fn try_handle(
        this: &Rc<RefCell<Peer>>,
        peer: &mut Peer,
        asker: u64,
        sender: &Sender,
        frame: &Frame,
        found: &Prefetched,
    ) -> bool {
        if !peer.fetches.is_empty() {
            if peer.fetches.get_mut(&asker).is_some_and(|fetches| !fetches.have_ended()) {
                peer.is_held_up = true;
                return false;
            }
            peer.client.request.fetches = peer.fetches.remove(&asker).unwrap_or_default();
        }
        let is_done = Peer::handle(this, peer, sender, frame, found);
        if !peer.client.request.fetches.is_empty() {
            let fetches = std::mem::take(&mut peer.client.request.fetches);
            if !is_done || peer.waiting.contains_key(&asker) {
                peer.fetches.insert(asker, fetches);
            }
        }
        is_done
    }

    /// Starts the fetches of a request of `asker`, if an earlier one waits for its own.
    pub(super) fn fetch_ahead(&mut self, asker: u64, frame: &Frame) {
        if let Some(fetches) = self.fetches.get_mut(&asker).filter(|_| frame.kind == kind::FORWARD)
            && let Some((header, bytes)) = RequestHeader::read(&frame.payload)
            && header.user.is_empty()
        {
            let protocol = if header.kind == Kind::Memcached { Protocol::Memcache } else { Protocol::Resp };
            fetch_ahead(&self.worker.state, header.db as usize, protocol, bytes, fetches);
        }
    }
}
