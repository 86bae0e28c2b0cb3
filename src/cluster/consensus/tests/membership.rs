//! Who belongs to the group and who votes.

use super::*;
use shoal_base::ordered::VecSet;

/// Makes a membership change; repeats it if the outcome is unknown or another change is in progress.
async fn made<F: Future<Output = Result<(), ProposeError>>>(change: impl Fn() -> F) {
    let until = Instant::now() + Duration::from_secs(60);
    while let Err(error) = change().await {
        assert!(Instant::now() < until, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn a_learner_catches_up_by_a_snapshot_votes_and_is_removed() {
    run(async {
        let mut cluster = Cluster::new();
        cluster.config.snapshot_after = 10;
        let (cluster, mut nodes) = cluster.found(2).await;
        for number in 3..=60 {
            assert_eq!(nodes[0].propose(Change::Copies(number)).await, Ok(Outcome::Changed));
        }
        until("old entries are gone", || {
            nodes[0].inner.raft.metrics().borrow().purged.filter(|id| id.index > 20)
        })
        .await;
        nodes.push(cluster.open(3).await.unwrap());
        made(|| nodes[0].add_learner(3, "3")).await;
        copies(&nodes[2], 60).await;
        assert_eq!(nodes[2].status().borrow().role, Role::Learner);
        assert!(nodes[0].status().borrow().learners.contains(&3));
        let unknown = nodes[0].set_voters(VecSet::from([1, 9])).await;
        assert!(matches!(unknown, Err(ProposeError::Refused(_))), "{unknown:?}");
        let elsewhere = nodes[2].set_voters(VecSet::from([3])).await;
        assert!(matches!(elsewhere, Err(ProposeError::NotLeader { .. })), "{elsewhere:?}");
        made(|| nodes[0].set_voters(VecSet::from([1, 2, 3]))).await;
        made(|| nodes[0].add_learner(3, "elsewhere")).await;
        made(|| nodes[0].remove(2)).await;
        made(|| nodes[0].remove(2)).await;
        let mut status = nodes[2].status();
        status.wait_for(|status| status.voters == VecSet::from([1, 3])).await.unwrap();
        assert!(status.borrow().learners.is_empty());
        // The node restores a snapshot and later entries from the file.
        assert_eq!(nodes[0].propose(Change::Copies(61)).await, Ok(Outcome::Changed));
        assert_eq!(nodes[0].propose(Change::Copies(62)).await, Ok(Outcome::Changed));
        copies(&nodes[2], 62).await;
        drop(nodes);
        cluster.kill(3).await;
        let back = cluster.open(3).await.unwrap();
        assert!(back.metadata().borrow().copies >= 61);
        copies(&back, 62).await;
    });
}

/// A leader may die or time out halfway through a change of voters. Until the change is completed, no other
/// node can lead without the only old voter.
#[test]
fn a_change_of_the_voters_that_was_left_half_done_is_ended() {
    run(async {
        let (cluster, mut nodes) = Cluster::new().found(1).await;
        for id in 2..=3 {
            nodes.push(cluster.open(id).await.unwrap());
            nodes[0].add_learner(id, &id.to_string()).await.unwrap();
        }
        let mut status = nodes[0].status();
        cluster.net.isolate(&[1]);
        tokio::select! {
            changed = nodes[0].set_voters(VecSet::from([1, 2, 3])) => panic!("{changed:?} by one alone"),
            _ = status.wait_for(|status| status.is_joint) => {}
        }
        cluster.net.heal();
        made(|| nodes[0].settle_voters()).await;
        made(|| nodes[0].settle_voters()).await;
        for node in &nodes {
            let mut status = node.status();
            let is_done = |status: &Status| !status.is_joint && status.voters == VecSet::from([1, 2, 3]);
            status.wait_for(is_done).await.unwrap();
        }
        cluster.kill(1).await;
        cluster.agree(Change::Copies(3)).await;
    });
}

/// A leader that removes itself hands over leadership.
#[test]
fn a_leader_can_leave() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        nodes[0].set_voters(VecSet::from([2, 3])).await.unwrap();
        cluster.kill(1).await;
        let next = cluster.leader().await;
        // A new leader refuses this until it knows that the last change is committed.
        made(|| next.remove(1)).await;
        assert_eq!(next.propose(Change::Copies(3)).await, Ok(Outcome::Changed));
    });
}
