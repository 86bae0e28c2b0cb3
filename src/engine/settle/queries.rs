//! The replies to PUBLISH and PUBSUB at a node that does not know all subscriptions, such as a gateway.
//!
//! Such a command runs as usual, but writes a marker in place of its reply. Before the messages of the batch leave, a member answers
//! all its queries at once, and the markers are replaced. So a pipeline takes one more round trip, however long it is.

use crate::state::pubsub::census::Query;
use serde_bytes::ByteBuf;
use shoal_protocol::resp::Output;

/// The queries whose markers are in the output, in order.
#[derive(Default)]
pub(crate) struct Queries {
    markers: Vec<Vec<u8>>,
    all: Vec<Query>,
}

impl Queries {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Writes the marker for a `query`. It is random, so no value can be taken for it.
    pub(crate) fn add(&mut self, query: Query, out: &mut Output) {
        out.raw(self.markers.push_mut(format!("+{:032x}\r\n", fastrand::u128(..)).into_bytes()));
        self.all.push(query);
    }

    pub(crate) fn append(&mut self, mut more: Queries) {
        self.markers.append(&mut more.markers);
        self.all.append(&mut more.all);
    }

    /// Takes the queries, to have them answered.
    pub(crate) fn take_for_member(&mut self) -> Vec<Query> {
        std::mem::take(&mut self.all)
    }

    /// Replaces the markers in `out` by their `replies`. Some may be missing, as a client may want no reply.
    pub(crate) fn replace(self, replies: &[ByteBuf], out: &mut Output) {
        let by_marker: hashbrown::HashMap<&[u8], &ByteBuf> =
            self.markers.iter().map(Vec::as_slice).zip(replies).collect();
        let (written, len) = (out.take_bytes(), self.markers.first().map_or(0, Vec::len));
        let mut done = 0;
        for at in memchr::memchr_iter(b'+', &written) {
            if let Some(reply) = written.get(at..at + len).and_then(|marker| by_marker.get(marker)) {
                out.raw(&written[done..at]);
                out.raw(reply);
                done = at + len;
            }
        }
        out.raw(&written[done..]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_replaced_wherever_they_stand() {
        let (mut queries, mut out) = (Queries::default(), Output::default());
        out.ok();
        queries.add(Query::Patterns, &mut out);
        queries.add(Query::Patterns, &mut Output::default());
        out.array(2);
        out.bulk(b"+");
        queries.add(Query::Patterns, &mut out);
        assert_eq!(queries.take_for_member().len(), 3);
        queries.replace(&[":1\r\n", ":2\r\n", ":3\r\n"].map(ByteBuf::from), &mut out);
        assert_eq!(out.take_bytes(), b"+OK\r\n:1\r\n*2\r\n$1\r\n+\r\n:3\r\n");
    }
}
