//! The group over long distances and at low bandwidth.

use super::*;

/// Agrees on a change, loses the leader, and agrees on another one.
async fn fail_over(cluster: &Cluster, nodes: &[Consensus]) {
    assert_eq!(nodes[0].propose(Change::Copies(3)).await, Ok(Outcome::Changed));
    cluster.kill(1).await;
    nodes[1..].iter().for_each(|node| node.note_gone(1));
    loop {
        let next = cluster.leader().await;
        if next.confirm_quorum().await.is_ok() && next.propose(Change::Copies(4)).await.is_ok() {
            return copies(&nodes[1], 4).await;
        }
    }
}

/// An answer may take longer than the interval of heartbeats, 75 ms, which the library also uses as its timeout.
#[test]
fn a_leader_is_replaced_at_round_trips_of_200_ms() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        cluster.net.state.lock().delay = Duration::from_millis(100);
        fail_over(&cluster, &nodes).await;
    });
}

#[test]
fn with_longer_leases_a_leader_is_replaced_at_round_trips_of_500_ms() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        nodes.iter().for_each(|node| node.fit_timeouts(1500));
        cluster.net.state.lock().delay = Duration::from_millis(250);
        fail_over(&cluster, &nodes).await;
    });
}

/// An entry may take longer than the library waits. If it were sent again each time, nothing else would be agreed on.
#[test]
fn a_large_change_is_sent_once_however_long_that_takes() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        nodes.iter().for_each(|node| node.fit_timeouts(1500));
        let (size, term) = (400_000, nodes[0].status().borrow().term);
        cluster.net.state.lock().delay_per_byte = Duration::from_micros(6);
        let large = Change::Set(vec![(Setting::Library("large".into()), Some(vec![7; size]))]);
        let (large, small) = tokio::join!(nodes[0].propose(large), nodes[0].propose(Change::Copies(3)));
        assert!(
            matches!((&large, &small), (Ok(Outcome::Set(_)), Ok(Outcome::Changed))),
            "{large:?} {small:?}"
        );
        for node in &nodes {
            copies(node, 3).await;
        }
        assert!(cluster.net.state.lock().sent < 3 * size);
        assert_eq!(nodes[0].status().borrow().term, term);
    });
}

#[test]
fn a_snapshot_may_take_longer_than_a_proposal() {
    run(async {
        let mut cluster = Cluster::new();
        (cluster.config.snapshot_after, cluster.config.propose_ms) = (4, 1000);
        let (cluster, nodes) = cluster.found(1).await;
        let large = Change::Set(vec![(Setting::Library("large".into()), Some(vec![7; 400_000]))]);
        nodes[0].propose(large).await.unwrap();
        for number in 3..=20 {
            nodes[0].propose(Change::Copies(number)).await.unwrap();
        }
        until("old entries are gone", || {
            nodes[0].inner.raft.metrics().borrow().purged.filter(|id| id.index > 8)
        })
        .await;
        cluster.net.state.lock().delay_per_byte = Duration::from_micros(5);
        let learner = cluster.open(2).await.unwrap();
        nodes[0].add_learner(2, "2").await.unwrap();
        copies(&learner, 20).await;
    });
}
