//! Large requests of other nodes, and large answers to them.

use super::Peer;
use crate::cluster::link::{Frame, Payload, Sender};
use crate::replication::staging::{self, Prepared};
use crate::routing;
use crate::routing::header::{Kind, RequestHeader};
use crate::state::State;
use bytes::{Buf, Bytes};
use shoal_protocol::resp::{Output, RequestParser, Shareable};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

/// The payload of a request, and its prepared arguments, which last as long as the request may have to run.
struct Request {
    payload: Bytes,
    _staged: Vec<Prepared>,
}

impl AsRef<[u8]> for Request {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

/// Stages the large arguments of a request that its connection has sent alone, then runs it.
pub(crate) async fn take(peer: Rc<RefCell<Peer>>, sender: Sender, frame: Frame) {
    let worker = Rc::clone(&peer.borrow().worker);
    let mut staged = Vec::new();
    for (partition, bytes) in arguments(&worker.state, &frame.payload) {
        staged.push(staging::prepare(&worker, partition, bytes).await);
    }
    // Without a link, the peer is about to send the request again.
    if sender.closed().is_none() {
        let payload = Bytes::from_owner(Request { payload: frame.payload, _staged: staged });
        Peer::take(&peer, &sender, Frame { payload, ..frame });
        peer.borrow_mut().end_batch(&sender);
    }
}

/// The large arguments of a forwarded request, each with its partition.
fn arguments<'p>(state: &State, payload: &'p [u8]) -> Vec<(u8, &'p [u8])> {
    let Some((header, mut rest)) = RequestHeader::read(payload) else { return Vec::new() };
    let (sharding, db) = (state.keyspace.sharding(), header.db as usize);
    if header.kind == Kind::Memcached {
        return Vec::from_iter(staging::of_memcached(&sharding, db, rest));
    }
    let mut parser = RequestParser::new();
    let limits = routing::limits(state);
    let mut found = Vec::new();
    while let Ok(Some(parsed)) = parser.parse(rest, &limits) {
        for (partition, arg) in staging::of_request(&sharding, db, parser.args(rest)) {
            // The same bytes, without the borrow of the parser.
            let offset = arg.as_ptr().addr().wrapping_sub(rest.as_ptr().addr());
            found.extend(
                rest.get(offset..).and_then(|rest| rest.get(..arg.len())).map(|arg| (partition, arg)),
            );
        }
        rest = &rest[parsed.consumed..];
    }
    found
}

/// An answer that a link sends without a copy of the values that it shares with entries.
pub(super) struct Answer(pub(super) Output);

/// One of these values.
struct Value(Arc<dyn Shareable>);

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Payload for Answer {
    fn shared_chunk(&self) -> Option<Bytes> {
        let value = Value(Arc::clone(self.0.next_shared()?));
        Some(Bytes::from_owner(value).slice(self.0.shared_sent()..))
    }
}

impl Buf for Answer {
    fn remaining(&self) -> usize {
        self.0.len()
    }

    fn chunk(&self) -> &[u8] {
        self.0.chunks().find(|chunk| !chunk.is_empty()).unwrap_or_default()
    }

    fn advance(&mut self, count: usize) {
        self.0.advance(count);
    }
}
