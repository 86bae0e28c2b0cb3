//! A stream taken apart and put together again, to be copied little by little: see [`journal`](crate::journal).

use super::checkpoint::Recording;
use super::node::Node;
use super::{Stream, StreamId};
use crate::types::listpack::{Listpack, Spliced};
use std::collections::VecDeque;

/// A node that belongs to no stream yet.
pub struct LooseNode(pub(super) Node);

impl LooseNode {
    /// The inverse of [`Stream::dump_node`]; `None` if the node is invalid.
    pub fn from_dump(first: StreamId, dump: &Listpack) -> Option<LooseNode> {
        let (node, last) = Node::from_dump(first, dump)?;
        last.map(|_| LooseNode(node))
    }

    pub fn bytes(&self) -> usize {
        self.0.listpack.byte_len()
    }
}

impl StreamId {
    /// The id as bytes that sort as it does.
    pub fn name(self) -> [u8; 16] {
        (u128::from(self.ms) << 64 | u128::from(self.seq)).to_be_bytes()
    }

    /// The inverse of [`StreamId::name`].
    pub fn from_name(name: &[u8]) -> Option<StreamId> {
        let both = u128::from_be_bytes(name.try_into().ok()?);
        Some(StreamId { ms: (both >> 64) as u64, seq: both as u64 })
    }
}

impl Stream {
    /// The stamp of the `nth` node, if there are so many.
    pub fn stamp(&mut self, nth: usize) -> Option<u64> {
        self.nodes.get_mut(nth).map(|node| node.stamp.number())
    }

    /// The `nth` node as it is dumped, with its first id.
    pub fn dump_node(&self, nth: usize) -> (StreamId, Listpack) {
        (self.nodes[nth].first, self.nodes[nth].to_dump())
    }

    /// The `nth` node as it is stored, with its first id.
    pub(crate) fn stored_node(&self, nth: usize) -> (StreamId, &Listpack) {
        (self.nodes[nth].first, &self.nodes[nth].listpack)
    }

    /// The `nth` node as it is dumped. Its source is the stored one.
    pub(crate) fn spliced_node(&self, nth: usize) -> Spliced {
        self.nodes[nth].with_trailers()
    }

    /// A copy without entries, in whose groups nothing is pending.
    pub fn hollow(&self) -> Stream {
        let groups =
            self.groups.iter().map(|(name, group)| (name.clone(), group.without_pending())).collect();
        Stream {
            nodes: VecDeque::new(),
            len: 0,
            groups,
            producers: self.producers.clone(),
            recording: Recording::default(),
            ..*self
        }
    }

    /// Gives a [hollow](Stream::hollow) stream the nodes of its original.
    pub fn set_nodes(&mut self, nodes: Vec<LooseNode>) {
        self.nodes = nodes.into_iter().map(|node| node.0).collect();
        self.len = self.nodes.iter().map(Node::len).sum();
    }
}
