//! Whether something fits into memory together with the copies that this node makes of it, and at the nodes that it goes to.

use super::State;
use crate::cluster::metadata::NodeId;
use crate::memory::{self, ALWAYS_ALLOWED, Copies};
use crate::store::rdb::Room;

impl State {
    /// Whether `node` has room for `bytes` with these `copies`, as far as it has told.
    pub(crate) fn fits_at(&self, node: NodeId, copies: Copies, bytes: usize) -> bool {
        self.cluster.loads.room_of(node, self.cluster.now_ns()).is_none_or(|room| copies.of(bytes) <= room)
    }

    /// Whether any number of clients at `node` could get a reply of `bytes` at once. Those of ordered transactions cannot wait.
    pub(crate) fn fits_for_a_crowd(&self, node: NodeId, bytes: usize) -> bool {
        bytes <= memory::SMALL_REPLY_BYTES
            || (memory::fits(Copies::Crowd, bytes) && self.fits_at(node, Copies::Crowd, bytes))
    }

    /// How often a change is copied on its way to the replicas, the log and followers, with its effect.
    pub(crate) fn copies_of_a_change(&self) -> usize {
        let replicas =
            if self.cluster.is_on() { self.cluster.local_map().copies.saturating_sub(1) } else { 0 };
        let buffers = [self.writes_effects(), self.log.is_on(), self.exports.taps.is_on()];
        replicas + buffers.into_iter().filter(|is_used| *is_used).count()
    }

    /// Whether an answer of `bytes` can be recorded for retries. It is joined and kept, and travels like a change. The buffer with the
    /// `earlier` bytes of records may have to grow for it.
    pub(crate) fn has_room_for_record(&self, bytes: usize, earlier: usize) -> bool {
        memory::has_room(bytes * (3 + self.copies_of_a_change()) + earlier + earlier / 4)
    }

    /// The memory for decoding a value that is to be stored.
    pub(crate) fn room_for_payload(&self) -> Room {
        // The value is encoded again as an effect, which is copied to the log and to each replica.
        Room::with_copies(if self.writes_effects() { 1 + self.copies_of_a_change() } else { 0 })
    }

    /// Whether any other node could receive, store and log so many `bytes`, as far as they have told.
    pub(crate) fn fits_at_other_nodes(&self, bytes: usize) -> bool {
        bytes <= ALWAYS_ALLOWED / 4
            || bytes <= self.cluster.loads.least_room(self.cluster.now_ns(), false) / 3
    }

    /// Whether any other node could run a command that allocates so many `bytes`. It cannot tell that from the short entry, and
    /// so cannot refuse it.
    pub(crate) fn replays_at_other_nodes(&self, bytes: usize) -> bool {
        bytes <= ALWAYS_ALLOWED / 2
            || bytes <= self.cluster.loads.least_room(self.cluster.now_ns(), true) / 3 * 2
    }
}
