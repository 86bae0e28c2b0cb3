//! The peer's blocked clients that wait in this node's queues (`transaction/participant/guests.rs`). They are removed when their link ends.
//!
//! Invariant: a message about a guest begins before any request that follows it on the link. So a guest that has been served here is
//! gone for good, and the next request of its client does not inherit its place.

use super::Peer;
use crate::cluster::link::{Frame, Sender};
use crate::engine::run::blocking::Vain;
use crate::routing::network;
use crate::state::transaction::{Ask, WaitId, encode};
use crate::transaction::begin_now;
use crate::transaction::participant::guests;
use crate::transport::data::NOT_UNDERSTOOD;
use std::cell::RefCell;
use std::rc::Rc;

/// Handles a message about a guest.
pub(crate) fn take(peer: &RefCell<Peer>, sender: &Sender, Frame { id, payload, .. }: Frame) {
    let worker = Rc::clone(&peer.borrow().worker);
    match postcard::from_bytes(&payload) {
        Ok(Ask::Queue(asked)) if sender.closed().is_none() => {
            peer.borrow_mut().guests.insert(asked.id);
            let (net, sender) = (network::of(&worker), sender.clone());
            let respond = Box::new(move |answer| sender.reply(id, &encode(&answer)));
            begin_now(&Rc::clone(&net), Box::pin(async move { guests::queue(&net, asked, respond).await }));
        }
        Ok(Ask::Leave(guest)) => {
            peer.borrow_mut().guests.remove(&guest);
            guests::leave(&worker, guest);
        }
        _ => sender.refuse(id, NOT_UNDERSTOOD),
    }
}

impl Peer {
    /// Takes the guest of the connection `client` out of its queues if the attempt that has just run ends its wait. The report
    /// says so, which saves the peer a message.
    #[inline(never)]
    pub(super) fn dismiss_if_served(&mut self, client: u64) {
        let has_failed =
            self.out.contiguous().is_some_and(|answer| Vain::is(answer) || answer.starts_with(b"-"));
        let numbered = |number| WaitId { node: self.node, client, number };
        if !has_failed
            && let Some(&guest) = self.guests.range(numbered(0)..=numbered(u64::MAX)).next_back()
            && guests::takes_once(&self.worker, guest)
        {
            self.guests.remove(&guest);
            // If the answer is lost, the peer goes on waiting, and must not rely on an open question.
            guests::expel(&self.worker, guest);
            self.client.report.note_left(self.worker.state.cluster.me(), guest);
        }
    }
}
