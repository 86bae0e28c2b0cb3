//! Notices that this member's log has forked from the leader's.
//!
//! Raft assumes that no disk goes back in time. If most voters start from earlier disks, such as snapshots of their volumes, they
//! elect a leader that lacks entries which another member has committed. The library takes any index up to a member's commit index
//! as matching, so that member would skip the leader's entries, or panic. Here it refuses them before the library sees them.
//! Its owner then has it [forget its log](super::forget_log), and the leader sends it all anew.
//!
//! A fork shows in the identifiers of entries only if the two histories have different terms. So the first term that a process
//! asks for comes from the clock. That also lets the history that is at work prevail over one that returns later.

use super::Consensus;
use crate::metadata::{Metadata, NodeId};
use openraft::{LogId, Vote};
use std::io;
use std::time::SystemTime;

impl Consensus {
    /// Ready once a leader has sent what contradicts this member's committed entries.
    pub async fn forked(&self) {
        // The sender lives as long as `self`.
        let _ = self.inner.has_forked.subscribe().wait_for(|has_forked| *has_forked).await;
    }

    /// Fails if the leader of `vote` has these `entries` in place of committed ones, or if a leader has had such before.
    /// A `snapshot` is its metadata after the last of them.
    pub(super) fn check_history(
        &self,
        vote: &Vote<NodeId>,
        mut entries: impl Iterator<Item = LogId<NodeId>>,
        snapshot: Option<&Metadata>,
    ) -> io::Result<()> {
        // The metadata are read first, so they are not later than the committed entry.
        let own = self.inner.metadata.borrow().clone();
        let contradicts = |committed: LogId<NodeId>| {
            let goes_back = snapshot.is_some_and(|later| !may_follow(later, &own));
            entries.any(|entry| !share_a_log(entry, committed) || goes_back && entry > committed)
        };
        if self.inner.log.committed_before(vote).is_some_and(contradicts) {
            self.inner.has_forked.send_replace(true);
        }
        if *self.inner.has_forked.borrow() {
            return Err(io::Error::other("this node has committed entries that the leader lacks"));
        }
        Ok(())
    }
}

/// Whether one log can have both entries. It has one at each index, and their terms never fall.
fn share_a_log(one: LogId<NodeId>, other: LogId<NodeId>) -> bool {
    one.index.cmp(&other.index) == one.cmp(&other)
}

/// Whether changes can have made `later` of `earlier`.
fn may_follow(later: &Metadata, earlier: &Metadata) -> bool {
    let mut partitions = later.partitions.iter().zip(&earlier.partitions);
    later.version >= earlier.version && partitions.all(|(later, earlier)| later.epoch >= earlier.epoch)
}

/// A term above those that were reached on disks which are lost: the Unix time in ms. Elections are rarer than that.
pub(super) fn term_by_clock() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    #[test]
    fn entries_share_a_log_if_their_terms_rise_with_their_indexes() {
        let entry = |term, index| LogId::new(CommittedLeaderId::new(term, 1), index);
        for (term, index, shares) in [
            (3, 10, true),
            (3, 9, true),
            (2, 9, true),
            (4, 11, true),
            (4, 10, false),
            (2, 10, false),
            (4, 9, false),
            (2, 11, false),
        ] {
            assert_eq!(share_a_log(entry(term, index), entry(3, 10)), shares, "{term}, {index}");
        }
    }
}
