//! Replaces the group's state without a quorum, for the survivors of a lost majority.
//!
//! One survivor installs a snapshot as if a leader of a much later term had sent it. In it, that survivor is the only voter
//! and the others are learners. So it is elected at once, and sends them the snapshot as any leader would. Nothing has to
//! happen on several nodes together, and a crash leaves either the old state or the new one.

use super::Consensus;
use super::wire::encode;
use crate::metadata::{Metadata, NodeId};
use openraft::{
    BasicNode, CommittedLeaderId, LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, Vote,
};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::CollectTree;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// How many terms and entries are skipped: the lost members may have got further than any survivor knows.
const LEAP: u64 = 1 << 20;

/// How far a member's log has come.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// The log with the greatest last entry has all that any of the others knows to be committed.
    pub last: Option<LogId<NodeId>>,
    term: u64,
}

impl Consensus {
    /// How far this member's log has come.
    pub fn progress(&self) -> Progress {
        let log = &self.inner.log;
        Progress { last: log.last(), term: log.vote().map_or(0, |vote| vote.leader_id().term) }
    }

    /// Whether the members that `count` are a quorum of the voters.
    pub fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let group = self.inner.raft.metrics().borrow().membership_config.clone();
        let has_most =
            |all: &BTreeSet<NodeId>| 2 * all.iter().filter(|node| counts(**node)).count() > all.len();
        let configs = group.membership().get_joint_config();
        !configs.is_empty() && configs.iter().all(has_most)
    }

    /// The metadata after all entries of this member's log. The last ones may be committed without it knowing.
    pub fn latest_metadata(&self) -> io::Result<Metadata> {
        self.inner.log.replay()
    }

    /// Makes `map` the metadata, and its members the group. `all` is the progress of each of them.
    pub async fn force(&self, map: &Metadata, all: &[Progress]) -> io::Result<()> {
        let (me, raft) = (self.me(), &self.inner.raft);
        let term = all.iter().map(|it| it.term).max().unwrap_or(0) + LEAP;
        let index = all.iter().filter_map(|it| Some(it.last?.index)).max().unwrap_or(0) + LEAP;
        // No node has the identifier 0, so none takes itself for the leader of that term.
        let (vote, last) =
            (Vote::new_committed(term, 0), Some(LogId::new(CommittedLeaderId::new(term, 0), index)));
        let nodes: BTreeMap<NodeId, BasicNode> = map
            .members
            .values()
            .map(|member| (member.id, BasicNode::new(member.cluster_address())))
            .collect_tree();
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: StoredMembership::new(
                last,
                Membership::new(vec![[me].into_iter().collect_tree()], nodes),
            ),
            snapshot_id: format!("forced-{term}-{index}"),
        };
        let snapshot = Snapshot { meta, snapshot: Box::new(encode(map)?) };
        let explain = |fatal| io::Error::other(self.inner.log.explain(&fatal));
        if raft.install_full_snapshot(vote, snapshot).await.map_err(explain)?.vote != vote {
            return Err(io::Error::other("another node has recovered the cluster meanwhile"));
        }
        raft.trigger().elect().await.map_err(explain)
    }
}
