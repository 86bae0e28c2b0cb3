//! Clusters that grow and shrink between one and seven members, while their leaders choose the voters.

use super::*;
use crate::metadata::Member;
use shoal_base::ordered::{VecMap, VecSet};
use tokio::task::JoinSet;

/// A cluster whose members do what their processes do for the group.
struct Running {
    cluster: Cluster,
    members: VecMap<NodeId, Consensus>,
    tasks: JoinSet<()>,
    last: NodeId,
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    /// SIGTERM.
    Orderly,
    /// SIGKILL, as soon as the member is said to be drained.
    Killed,
}

impl Running {
    async fn of(size: usize) -> Running {
        let cluster = Cluster::new();
        // The founder's identifier is neither the least nor the greatest.
        let first = cluster.open(500).await.unwrap();
        first.initialise("500").await.unwrap();
        let mut running = Running { cluster, members: VecMap::new(), tasks: JoinSet::new(), last: 500 };
        // A witness has no partitions that would have to move before it is forgotten.
        let founder = Member { witness: true, ..member(500) };
        running.agree(Change::Found { cluster: CLUSTER, member: founder, copies: 2 }).await;
        running.add(first);
        running.grow(size).await;
        running
    }

    fn add(&mut self, node: Consensus) {
        self.members.insert(node.me(), node.clone());
        let net = self.cluster.net.clone();
        self.tasks.spawn(async move {
            while node.status().borrow().role != Role::Stopped {
                let leads = node.status().borrow().role == Role::Leader;
                if leads && node.confirm_quorum().await.is_ok() {
                    let _ = node.adjust_voters(|other| net.state.lock().nodes.contains_key(&other)).await;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
    }

    /// Repeats a request to the leader until it is done.
    async fn ask(&self, request: impl AsyncFn(&Consensus) -> Result<(), ProposeError>) {
        while request(&self.cluster.leader().await).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn agree(&self, change: Change) {
        self.ask(async |leader| {
            let outcome = leader.propose(change.clone()).await?;
            assert!(!matches!(outcome, Outcome::Refused(_)), "{change:?}: {outcome:?}");
            Ok(())
        })
        .await;
    }

    async fn grow(&mut self, size: usize) {
        while self.members.len() < size {
            self.last = 100 + (self.last + 387) % 1009;
            let id = self.last;
            let node = self.cluster.open(id).await.unwrap();
            self.add(node);
            self.ask(async |leader| leader.add_learner(id, "there").await).await;
            self.agree(Change::Admit { member: member(id), replaces: 0 }).await;
        }
        self.settle([1, 1, 3, 3, 5, 5, 5][size - 1]).await;
    }

    /// Waits until all members know that `count` of them vote.
    async fn settle(&self, count: usize) {
        let knows = |node: &Consensus| {
            let status = node.status().borrow().clone();
            let are_members = status.voters.iter().all(|voter| self.members.contains_key(voter));
            !status.is_joint && status.voters.len() == count && are_members
        };
        until("the voters are chosen", || self.members.values().all(knows).then_some(())).await;
    }

    /// Drains members, and waits until the others have a majority without them, as CLUSTER STATUS does.
    async fn drain(&self, nodes: &[NodeId]) {
        for node in nodes {
            self.agree(Change::Drain { node: *node, drain: true }).await;
        }
        let stays = |node: &NodeId| self.members.contains_key(node) && !nodes.contains(node);
        let knows = |node: &Consensus| {
            let Status { voters, is_joint, .. } = node.status().borrow().clone();
            !is_joint && 2 * voters.iter().filter(|voter| stays(voter)).count() > voters.len()
        };
        let staying = || self.members.values().filter(|node| stays(&node.me()));
        until("their votes are not needed", || staying().all(knows).then_some(())).await;
    }

    async fn stop(&mut self, id: NodeId, how: Stop) {
        let node = self.members.remove(&id).unwrap();
        if matches!(how, Stop::Orderly) {
            self.agree(Change::Down(id)).await;
            node.hand_over_vote().await;
        }
        self.cluster.kill(id).await;
        self.members.values().for_each(|other| other.note_gone(id));
    }

    async fn forget(&self, id: NodeId) {
        self.agree(Change::Several(vec![Change::Down(id), Change::Leave(id)])).await;
        self.ask(async |leader| leader.remove(id).await).await;
    }
}

/// The last vote of a shrinking cluster must not go to a member that is about to stop: unless it leads, it cannot hand
/// the vote over.
#[test]
fn members_leave_one_by_one_in_any_order() {
    run(async {
        for order in [[0, 0], [0, 1], [1, 0], [1, 1], [2, 0], [2, 1]] {
            let mut running = Running::of(3).await;
            for at in order {
                let id = *running.members.keys().nth(at).unwrap();
                running.stop(id, Stop::Orderly).await;
                running.forget(id).await;
            }
            running.settle(1).await;
            running.agree(Change::Copies(3)).await;
        }
    });
}

/// One cluster takes every size after every other one. The members that go are all drained first, then all stopped, and
/// only then forgotten.
#[test]
fn every_size_is_reached_from_every_other() {
    run(async {
        let (mut random, mut running) = (fastrand::Rng::with_seed(25), Running::of(1).await);
        for small in 1..7 {
            for large in small + 1..=7 {
                running.grow(large).await;
                let mut going: Vec<NodeId> = running.members.keys().copied().collect();
                random.shuffle(&mut going);
                going.truncate(large - small);
                let how = if random.bool() { Stop::Orderly } else { Stop::Killed };
                println!("from {large} to {small}: {going:?} are {how:?}");
                running.drain(&going).await;
                for id in &going {
                    running.stop(*id, how).await;
                }
                for id in going {
                    running.forget(id).await;
                }
                running.grow(small).await;
            }
        }
    });
}

/// A leader may die between forgetting a member and taking its vote. That vote must not be needed for ever.
#[test]
fn a_forgotten_member_loses_its_vote() {
    run(async {
        let mut running = Running::of(3).await;
        let id = running.last;
        running.stop(id, Stop::Killed).await;
        running.agree(Change::Several(vec![Change::Down(id), Change::Leave(id)])).await;
        running.settle(1).await;
    });
}

/// A leader that has given up its vote in its own log alone cannot be elected, and its log keeps it from electing the
/// other member.
#[test]
fn a_leader_that_dies_while_it_hands_over_the_only_vote_completes_that() {
    run(async {
        let (cluster, nodes) = Cluster::new().found(1).await;
        let other = cluster.open(2).await.unwrap();
        nodes[0].add_learner(2, "2").await.unwrap();
        // The joint configuration is committed; what follows stays with the leader.
        cluster.net.state.lock().last_index = nodes[0].inner.log.last().map(|last| last.index + 1);
        let mut status = nodes[0].status();
        tokio::select! {
            changed = nodes[0].set_voters(VecSet::from([2])) => panic!("{changed:?} by one alone"),
            _ = status.wait_for(|status| status.voters == VecSet::from([2])) => {}
        }
        cluster.kill(1).await;
        assert!(other.status().borrow().is_joint);
        cluster.net.state.lock().last_index = None;
        cluster.open(1).await.unwrap();
        other.status().wait_for(|status| !status.is_joint).await.unwrap();
        cluster.kill(1).await;
        cluster.agree(Change::Copies(3)).await;
    });
}
