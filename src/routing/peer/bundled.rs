//! The requests of a bundle (`cluster/link/bundle.rs`). They run like those of a pipeline: each is parsed once, a few ahead of
//! its turn, so that its entry is fetched meanwhile.

use super::{Peer, Tried};
use crate::cluster::link::{Bundle, Frame, Sender};
use crate::routing::header::{Kind, RequestHeader};
use crate::transport::data::{NOT_UNDERSTOOD, kind};
use crate::worker::codec::Protocol;
use crate::worker::prefetch::{Ahead, Input};
use arrayvec::ArrayVec;
use std::cell::RefCell;
use std::rc::Rc;

/// Maximum requests, and bytes of answers, per call of [`take`]. In between, the link checks that the peer reads its
/// answers.
const MAX_REQUESTS: usize = 64;
const MAX_ANSWERED_BYTES: usize = 64 << 10;

/// Runs the first requests of `bundle`, or queues them behind earlier ones of their connections.
#[cfg_attr(debug_assertions, inline(never))] // `make instructions` finds it by its name.
pub(crate) fn take(this: &Rc<RefCell<Peer>>, sender: &Sender, bundle: &mut Bundle) {
    let end = take_some(this, sender, bundle);
    bundle.pass(end);
}

/// Does the work of [`take`]. Returns the offset in the bundle at which the last request that it has taken ends.
fn take_some(this: &Rc<RefCell<Peer>>, sender: &Sender, bundle: &Bundle) -> usize {
    let (peer, bytes) = (&mut *this.borrow_mut(), bundle.bytes());
    let is_whole = || bundle.requests().take(MAX_REQUESTS).all(|(_, at)| at.len() > RequestHeader::OWN_LEN);
    let Some((shared, _)) = RequestHeader::read(bundle.head()).filter(|_| is_whole()) else {
        bundle.requests().for_each(|(id, _)| sender.refuse(id, NOT_UNDERSTOOD));
        return bytes.len();
    };
    let worker = Rc::clone(&peer.worker);
    let db = (shared.db as usize).min(worker.state.keyspace.max_databases() - 1);
    let protocol = if shared.kind == Kind::Memcached { Protocol::Memcache } else { Protocol::Resp };
    let mut ids = ArrayVec::<u64, MAX_REQUESTS>::new();
    let mut inputs = ArrayVec::<_, MAX_REQUESTS>::new();
    for (id, at) in bundle.requests().take(MAX_REQUESTS) {
        ids.push(id);
        inputs.push(Input { range: at.start + RequestHeader::OWN_LEN..at.end, protocol, db });
    }
    let mut ahead = Ahead::new(bytes, &inputs);
    peer.answered_bytes = 0;
    for (id, input) in ids.into_iter().zip(&inputs) {
        let (before, request) = (&bytes[..input.range.start], ahead.input());
        let header = shared.with_own(before.last_chunk().expect("the request was long enough"));
        let found = if shared.kind == Kind::Transaction { None } else { ahead.next(&worker.state, db, 0) };
        let run = |peer: &mut Peer| peer.run(this, sender, id, &header, request, found);
        if let Tried::Waits(ticket) = peer.try_in_order(header.client, run) {
            let mut payload = Vec::with_capacity(bundle.head().len() + request.len());
            header.write(&mut payload);
            payload.extend_from_slice(request);
            peer.queue(
                this,
                header.client,
                sender,
                Frame { kind: kind::FORWARD, id, payload: payload.into() },
                ticket,
            );
        }
        if peer.answered_bytes > MAX_ANSWERED_BYTES {
            return input.range.end;
        }
        ahead.pass_input();
    }
    inputs.last().map_or(bytes.len(), |last| last.range.end)
}
