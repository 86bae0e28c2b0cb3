//! The passes over the nodes of a list or stream. A pass misses nodes that move to the front meanwhile.

use super::write_begin;
use crate::state::replication::effect::staged::write_node_head;
use crate::state::replication::effect::{bytes, encoded, number};
use crate::state::replication::staging::Shape;
use crate::store::diff::{KnownNodes, Piece};
use crate::store::journal::unique_number;
use crate::store::types::list::List;
use crate::store::types::stream::Stream;
use std::collections::HashSet;

/// The transfer of the nodes of a list or stream.
pub(crate) struct Nodes {
    pub(super) staged: u64,
    /// In a patch: what the replica has of the nodes that were compared.
    known: Option<KnownNodes>,
    /// The stamps of the nodes that the replica can put together.
    sent: HashSet<u64>,
    /// The index of the next node.
    at: usize,
}

impl Nodes {
    pub(super) fn begin(shape: Shape, out: &mut Vec<u8>) -> Nodes {
        Nodes { staged: write_begin(shape, out), known: None, sent: HashSet::new(), at: 0 }
    }

    pub(super) fn patching(known: KnownNodes) -> Nodes {
        Nodes { staged: unique_number(), known: Some(known), sent: HashSet::new(), at: 0 }
    }

    pub(super) fn begin_pass(&mut self) {
        self.at = 0;
    }

    /// Sends what the replica lacks of the next nodes, until `out` has about `size` bytes. Returns whether the pass is complete.
    pub(super) fn send_list(&mut self, list: &mut List, size: usize, out: &mut Vec<u8>) -> bool {
        while let Some((nth, stamp)) = self.next(|nth| list.stamp(nth), size, out) {
            let listpack = list.listpack(nth).expect("it has a stamp");
            let pieces = self.known.as_ref().map(|known| known.of_list(stamp, listpack.len()));
            let excerpt;
            let missing = match pieces.as_deref() {
                None | Some([Piece::New(_)]) => listpack,
                Some(pieces) if pieces.iter().all(|piece| piece.as_new().is_none()) => continue,
                Some(pieces) => {
                    excerpt = listpack.excerpt(pieces.iter().filter_map(Piece::as_new).cloned());
                    &excerpt
                }
            };
            write_node_head(out, self.staged, stamp);
            bytes(out, missing.as_bytes());
        }
        self.at >= list.node_count()
    }

    /// Like [`Nodes::send_list`].
    pub(super) fn send_stream(&mut self, stream: &mut Stream, size: usize, out: &mut Vec<u8>) -> bool {
        while let Some((nth, stamp)) = self.next(|nth| stream.stamp(nth), size, out) {
            let known = self.known.as_ref().and_then(|known| known.of_stream(stamp));
            if matches!(known, Some((_, true))) {
                continue;
            }
            write_node_head(out, self.staged, stamp);
            if let Some(deletions) = known.and_then(|_| stream.deletions(nth)) {
                // In place of a listpack, which is never empty.
                bytes(out, &[]);
                encoded(out, &deletions);
            } else {
                let (first, listpack) = stream.dump_node(nth);
                bytes(out, listpack.as_bytes());
                bytes(out, &first.name());
            }
        }
        self.at >= stream.node_count()
    }

    /// Writes how the replica puts the list together. A new piece is given by the stamp of its node, and its number of elements.
    pub(super) fn write_list(&self, list: &mut List, layout: &mut Vec<u8>) {
        let stamps = Vec::from_iter((0..).map_while(|nth| list.stamp(nth)));
        let Some(known) = &self.known else { return write_stamps(&stamps, layout) };
        let mut pieces = Vec::new();
        for (stamp, listpack) in stamps.into_iter().zip(list.listpacks()) {
            for piece in known.of_list(stamp, listpack.len()) {
                piece.map(|range| (stamp, range.len())).add_to(&mut pieces);
            }
        }
        encoded(layout, &pieces);
    }

    /// Writes how the replica puts the nodes of the stream together.
    pub(super) fn write_stream(&self, stream: &mut Stream, layout: &mut Vec<u8>) {
        let stamps = Vec::from_iter((0..).map_while(|nth| stream.stamp(nth)));
        let Some(known) = &self.known else { return write_stamps(&stamps, layout) };
        let theirs =
            |stamp: &u64| known.of_stream(*stamp).filter(|(_, is_same)| *is_same).map(|(nth, _)| nth);
        let are_neighbours =
            |one: &u64, next: &u64| theirs(one).is_some_and(|one| theirs(next) == Some(one + 1));
        let mut pieces = Vec::new();
        let mut nth = 0;
        for run in stamps.chunk_by(are_neighbours) {
            pieces.push(match theirs(&run[0]) {
                Some(_) => Piece::Kept(stream.ids_of_nodes(nth, nth + run.len() - 1)),
                None => Piece::New(run[0]),
            });
            nth += run.len();
        }
        encoded(layout, &pieces);
    }

    /// The index and the stamp of the next node that no pass has met; `None` if there is none, or `out` is full.
    fn next(
        &mut self,
        mut stamp: impl FnMut(usize) -> Option<u64>,
        size: usize,
        out: &[u8],
    ) -> Option<(usize, u64)> {
        while out.len() < size {
            let (nth, stamp) = (self.at, stamp(self.at)?);
            self.at += 1;
            if self.sent.insert(stamp) {
                return Some((nth, stamp));
            }
        }
        None
    }
}

fn write_stamps(stamps: &[u64], layout: &mut Vec<u8>) {
    number(layout, stamps.len() as u64);
    stamps.iter().for_each(|stamp| number(layout, *stamp));
}
