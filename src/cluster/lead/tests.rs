use super::*;
use crate::lease::{LEASE_MS, MARGIN_MS};
use crate::metadata::{self, Outcome};
use crate::probation::Record;
use shoal_base::ordered::VecSet;

const MS: u64 = 1_000_000;
/// When a lease granted at 0 has certainly expired, in ms.
const OVER: u64 = LEASE_MS + MARGIN_MS;

fn member(id: NodeId) -> Member {
    Member { incarnation: id * 10, ..metadata::samples::member(id) }
}

/// A lease request by `node`, which knows `map`.
fn asker(map: &Metadata, node: NodeId) -> Asker {
    Asker { node, incarnation: node * 10, version: map.version, relies_on_keepers: false, is_too_far: false }
}

/// Lets the leader prove its leadership and check its members repeatedly between two times in ms; returns the
/// end in ns.
fn wait(map: &Metadata, leader: &mut Leader, from_ms: u64, to_ms: u64) -> u64 {
    for ms in (from_ms..to_ms).step_by(50) {
        leader.proved(leader.term, ms * MS, map, ms * MS);
        drop(leader.wants(map, ms * MS));
    }
    leader.proved(leader.term, to_ms * MS, map, to_ms * MS);
    to_ms * MS
}

fn cluster(size: u64) -> Metadata {
    let mut map = Metadata::default();
    map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
    for id in 2..=size {
        metadata::samples::admit(&mut map, member(id));
    }
    map
}

#[test]
fn silent_member_is_marked_down_and_up_again_once_heard() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    assert_eq!(leader.grant(&map, asker(&map, 2), MS), Err("not the leader"));
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1010 * MS);
    let other = Asker { incarnation: 21, ..asker(&map, 2) };
    assert_eq!(leader.grant(&map, other, 1020 * MS), Err("another process"));
    assert_eq!(leader.grant(&map, asker(&map, 3), 1020 * MS), Err("not a member"));
    assert_eq!(leader.grant(&map, asker(&map, 1), 1020 * MS), Ok((LEASE_MS - 20) * MS));
    let late = wait(&map, &mut leader, 1020, 1000 + OVER);
    leader.proved(1, late, &map, late);
    assert!(leader.grant(&map, asker(&map, 1), late).is_ok());
    let late = late + 50 * MS;
    assert_eq!(leader.wants(&map, late), [Change::Down(2)]);
    map.apply(Change::Down(2));
    assert!(!leader.wants(&map, late).contains(&Change::Up { node: 2, incarnation: 20 }));
    assert_eq!(leader.grant(&map, asker(&map, 2), late + MS), Err("down"));
    let counted = Change::Set(vec![Record { losses: 1, ..Record::default() }.setting(2)]);
    assert_eq!(leader.wants(&map, late + MS), [Change::Up { node: 2, incarnation: 20 }, counted]);
}

/// A silent node may be heard from again while the change that marks it down is pending. With a lease, it would serve
/// partitions that another node takes over.
#[test]
fn member_about_to_be_marked_down_gets_no_lease() {
    let (map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    let late = wait(&map, &mut leader, 1000, 1100 + OVER);
    leader.proved(1, late, &map, late);
    assert!(leader.wants(&map, late).contains(&Change::Down(2)));
    assert_eq!(leader.grant(&map, asker(&map, 2), late + MS), Err("about to be taken out"));
    // The outcome of the change is unknown: it is proposed again.
    assert!(leader.wants(&map, late + 50 * MS).contains(&Change::Down(2)));
}

/// A node that announces its stop has been heard from just before. If that marked it up again, it would be given copies
/// after it has exited.
#[test]
fn leaving_member_is_not_marked_up_again() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    assert!(leader.grant(&map, asker(&map, 2), 1001 * MS).is_ok());
    map.apply(Change::Down(2));
    assert!(leader.wants(&map, 1002 * MS).is_empty());
}

/// A node may be dead before it is marked down. Copies that it is given meanwhile would be cut off again and again.
#[test]
fn silent_member_is_given_no_copies() {
    let (map, mut leader) = (cluster(3), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    for node in 1..=2 {
        assert!(leader.grant(&map, asker(&map, node), 1001 * MS).is_ok());
    }
    assert_eq!(leader.wants(&map, 1002 * MS), []);
    assert!(leader.grant(&map, asker(&map, 3), 1003 * MS).is_ok());
    assert!(leader.wants(&map, 1004 * MS).iter().any(|change| matches!(change, Change::AddCopy { .. })));
    let late = 1004 * MS + RECENT_NS;
    assert_eq!(leader.wants(&map, late), []);
}

/// Otherwise each restart without a disk would leave a member behind for an administrator to remove.
#[test]
fn replaced_member_at_the_same_address_is_removed() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    let mut look = |map: &Metadata, from_ms: u64, to_ms: u64| {
        let mut changes = Vec::new();
        leader.note_processes(VecSet::new(), VecSet::from([2]));
        for ms in (from_ms..to_ms).step_by(50) {
            leader.proved(1, ms * MS, map, ms * MS);
            for (node, member) in map.members.iter().filter(|(_, member)| member.standing != Standing::Down) {
                let asker = Asker { incarnation: member.incarnation, ..asker(map, *node) };
                assert!(leader.grant(map, asker, ms * MS).is_ok());
            }
            changes = leader.wants(map, ms * MS);
        }
        changes
    };
    map.apply(Change::Down(2));
    let lost_ms = LOST_TIMEOUT_NS / MS;
    // No other member has its address.
    assert!(!look(&map, 1000, 2000 + lost_ms).contains(&Change::Leave(2)));
    let reborn = Member { host: map.members[&2].host.clone(), ..member(3) };
    metadata::samples::admit(&mut map, reborn);
    let changes = look(&map, 2000 + lost_ms, 3000 + lost_ms);
    assert_eq!(changes, [Change::Leave(2)]);
    assert_eq!(map.apply(Change::Leave(2)), Outcome::Changed);
    assert!(!look(&map, 3000 + lost_ms, 3100 + lost_ms).contains(&Change::Leave(2)));
}

/// A node or the leader may die while the node joins or leaves. The node must not stay in the Raft group for ever.
#[test]
fn a_learner_that_is_no_member_is_removed_after_a_while() {
    let (map, mut leader) = (cluster(2), Leader::default());
    let learners = VecSet::from([2, 3]);
    assert_eq!(leader.stranger(&map, &learners, MS), None);
    assert_eq!(leader.stranger(&map, &learners, MS + STRANGER_TIMEOUT_NS), None);
    assert_eq!(leader.stranger(&map, &learners, 2 * MS + STRANGER_TIMEOUT_NS), Some(3));
    // Once it is gone, another attempt to join gets as much time.
    assert_eq!(leader.stranger(&map, &VecSet::from([2]), 3 * MS + STRANGER_TIMEOUT_NS), None);
    assert_eq!(leader.stranger(&map, &learners, 4 * MS + STRANGER_TIMEOUT_NS), None);
}

/// A member that the leader cannot reach may be alive, and have the only copy.
#[test]
fn the_last_copy_is_not_given_up_while_its_node_runs() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    map.apply(Change::Down(1));
    leader.lead(1);
    let lost_ms = LOST_TIMEOUT_NS / MS;
    let mut begins_anew = |running: &[NodeId], refusing: &[NodeId], from_ms: u64, to_ms: u64| {
        (from_ms..to_ms).step_by(50).any(|ms| {
            leader.proved(1, ms * MS, &map, ms * MS);
            assert!(leader.grant(&map, asker(&map, 2), ms * MS).is_ok());
            leader.note_processes(running.iter().copied().collect(), refusing.iter().copied().collect());
            let changes = leader.wants(&map, ms * MS);
            let restarts = changes.iter().any(|change| matches!(change, Change::Restart { .. }));
            changes.into_iter().for_each(|change| _ = map.apply(change));
            restarts
        })
    };
    assert!(!begins_anew(&[1, 2], &[], 1000, 2000 + lost_ms));
    // A network that is cut for a minute must not cost the data whose copies are all on the smaller side.
    let cut_off_ms = CUT_OFF_TIMEOUT_NS / MS;
    assert!(!begins_anew(&[2], &[], 2000 + lost_ms, cut_off_ms / 2));
    // Nor must a firewall that rejects connections for 30 s.
    assert!(!begins_anew(&[2], &[1], cut_off_ms / 2, 100 + cut_off_ms));
    assert!(begins_anew(&[2], &[], 100 + cut_off_ms, 2100 + cut_off_ms));
}

#[test]
fn keys_that_may_not_be_evicted_wait_for_the_operator() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    map.apply(Change::Down(1));
    leader.lead(1);
    leader.wait_for_absent(returning::NO_TIMEOUT_S);
    for ms in (1000..3 * CUT_OFF_TIMEOUT_NS / MS).step_by(100) {
        leader.proved(1, ms * MS, &map, ms * MS);
        assert!(leader.grant(&map, asker(&map, 2), ms * MS).is_ok());
        leader.wants(&map, ms * MS).into_iter().for_each(|change| _ = map.apply(change));
    }
    assert!(map.partitions.iter().all(|assignment| assignment.in_sync == [1]));
}

/// A leader that is paused for longer than a lease, and is not replaced, hears from no member, but must not mark them
/// down for that. Nor may a leader without a quorum propose it: the proposal would pass once the quorum is back.
#[test]
fn a_leader_that_was_paused_or_alone_blames_nobody() {
    let (map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    for ms in (1000..9000).step_by(50) {
        assert!(!leader.wants(&map, ms * MS).iter().any(|change| matches!(change, Change::Down(_))));
    }
    leader.proved(1, 9000 * MS, &map, 9000 * MS);
    assert!(!leader.wants(&map, 9000 * MS).iter().any(|change| matches!(change, Change::Down(_))));
    let late = wait(&map, &mut leader, 9000, 9000 + LEASE_MS);
    assert!(!leader.wants(&map, late).iter().any(|change| matches!(change, Change::Down(_))));
    let late = wait(&map, &mut leader, 9000 + LEASE_MS, 9100 + OVER);
    assert!(leader.wants(&map, late).contains(&Change::Down(2)));
}

/// A paused node is marked down, and up again when it is heard from. With a lease before it knows of these changes, it
/// would serve partitions that it no longer holds.
#[test]
fn returning_member_gets_no_lease_under_an_old_map() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    let before = asker(&map, 2);
    map.apply(Change::Down(2));
    assert_eq!(leader.grant(&map, before, 1001 * MS), Err("down"));
    map.apply(Change::Up { node: 2, incarnation: 20 });
    assert_eq!(leader.grant(&map, before, 1002 * MS), Err("it has not heard of what has changed"));
    assert!(leader.grant(&map, asker(&map, 2), 1003 * MS).is_ok());
    // Another leader assumes that the node may not know.
    let mut next = Leader::default();
    next.lead(2);
    next.proved(2, 1010 * MS, &map, 1010 * MS);
    assert_eq!(next.grant(&map, before, 1011 * MS), Err("it has not heard of what has changed"));
    assert!(next.grant(&map, asker(&map, 2), 1011 * MS).is_ok());
}

/// A leader may lose an election and win another between two checks. It must drop its old state, as another leader may
/// have granted leases in between.
#[test]
fn another_term_is_another_start() {
    let (map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    leader.lead(3);
    leader.proved(1, 5000 * MS, &map, 5000 * MS);
    assert!(leader.is_to_prove(5000 * MS));
    leader.proved(3, 5000 * MS, &map, 5000 * MS);
    let late = wait(&map, &mut leader, 5000, 5500);
    assert!(!leader.wants(&map, late).contains(&Change::Down(2)));
}

/// A node whose disk hangs keeps an old map. With a lease, its writes would wait for a replica that has been cut off,
/// and no other node would take over.
#[test]
fn member_that_stops_receiving_changes_gets_no_lease() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    let old = asker(&map, 2);
    let mut outcome = Ok(0);
    for ms in (1000..9000).step_by(50) {
        leader.proved(1, ms * MS, &map, ms * MS);
        outcome = leader.grant(&map, old, ms * MS);
        assert!(leader.grant(&map, asker(&map, 1), ms * MS).is_ok());
        drop(leader.wants(&map, ms * MS));
        if ms == 4000 {
            assert!(outcome.is_ok(), "{outcome:?}");
            map.apply(Change::Copies(3));
        }
    }
    assert_eq!(outcome, Err("it applies no changes of the map: a long command holds it up, or its disk"));
    assert!(leader.wants(&map, 9000 * MS).contains(&Change::Down(2)));
}

#[test]
fn a_leader_that_resigned_starts_over() {
    let (map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    leader.resign();
    assert!(leader.is_to_prove(1001 * MS));
    leader.lead(1);
    leader.proved(1, 5000 * MS, &map, 5000 * MS);
    // Leases that its predecessor may have granted count from now.
    let late = wait(&map, &mut leader, 5000, 5500);
    assert!(!leader.wants(&map, late).contains(&Change::Down(2)));
}

#[test]
fn an_odd_number_votes_and_the_living_first() {
    let all = |_| true;
    let mut map = cluster(4);
    let set = |nodes: &[NodeId]| nodes.iter().copied().collect::<VecSet<_>>();
    assert_eq!(choose_voters(&map, &set(&[1]), &set(&[2, 3, 4]), all), Some(set(&[1, 2, 3])));
    assert_eq!(choose_voters(&map, &set(&[1, 2, 3]), &set(&[4]), all), None);
    map.apply(Change::Down(2));
    assert_eq!(choose_voters(&map, &set(&[1, 2, 3]), &set(&[4]), all), Some(set(&[1, 3, 4])));
    // A node that has not been heard from recently is not chosen, even if it is not marked down yet.
    assert_eq!(choose_voters(&map, &set(&[1, 2, 3]), &set(&[4]), |node| node != 4), None);
    // A node without a log cannot vote yet.
    assert_eq!(choose_voters(&map, &set(&[1, 2, 3]), &set(&[]), all), None);
    // In a cluster of five, a dead voter loses its vote, or the next death would stop the cluster.
    let mut map = cluster(5);
    map.apply(Change::Down(3));
    assert_eq!(choose_voters(&map, &set(&[1, 2, 3]), &set(&[4, 5]), all), Some(set(&[1, 2, 4])));
    map.apply(Change::Down(2));
    assert_eq!(choose_voters(&map, &set(&[1, 2, 4]), &set(&[3, 5]), all), Some(set(&[1, 4, 5])));
    assert_eq!(choose_voters(&map, &set(&[1, 2, 3, 4, 5]), &set(&[]), all), Some(set(&[1, 4, 5])));
    // Two voters are dead, but only a third one is marked down. New voters that include those two could not agree to the change.
    let mut map = cluster(5);
    map.apply(Change::Down(2));
    let all_five = set(&[1, 2, 3, 4, 5]);
    assert_eq!(choose_voters(&map, &all_five, &set(&[]), all), Some(set(&[1, 3, 4])));
    assert_eq!(choose_voters(&map, &all_five, &set(&[]), |node| ![3, 4].contains(&node)), None);
    // Of two members, the one that leaves passes its vote on.
    let mut map = cluster(2);
    assert_eq!(choose_voters(&map, &set(&[1]), &set(&[2]), all), None);
    map.apply(Change::Down(1));
    assert_eq!(choose_voters(&map, &set(&[1]), &set(&[2]), all), Some(set(&[2])));
}

/// A node that has just joined has requested no lease since the leader's election. That is no reason to mark it down.
#[test]
fn new_process_has_time_to_request_a_lease() {
    let (mut map, mut leader) = (cluster(2), Leader::default());
    leader.lead(1);
    leader.proved(1, 1000 * MS, &map, 1000 * MS);
    let late = wait(&map, &mut leader, 1000, 1600);
    leader.proved(1, late, &map, late);
    assert!(leader.grant(&map, asker(&map, 1), late).is_ok());
    let late = wait(&map, &mut leader, 1600, 1800);
    map.apply(Change::Down(2));
    leader.wants(&map, late);
    metadata::samples::admit(&mut map, member(3));
    metadata::samples::admit(&mut map, Member { incarnation: 21, ..member(2) });
    let changes = leader.wants(&map, late + MS);
    assert!(![2, 3].iter().any(|node| changes.contains(&Change::Down(*node))), "{changes:?}");
    // But not forever.
    let late = wait(&map, &mut leader, 1801, 2600);
    let changes = leader.wants(&map, late);
    assert!([2, 3].iter().all(|node| changes.contains(&Change::Down(*node))), "{changes:?}");
}

/// The requests of such a member arrive, but it hears the answers too late for a lease. It serves nothing, so others
/// must take over its keys.
#[test]
fn member_that_is_too_far_away_is_marked_down() {
    let (mut map, mut leader) = (cluster(3), Leader::default());
    leader.lead(1);
    let mut run = |map: &Metadata, far: &[NodeId], from_ms: u64, to_ms: u64| {
        let mut changes = Vec::new();
        for ms in (from_ms..to_ms).step_by(50) {
            leader.proved(1, ms * MS, map, ms * MS);
            for node in 1..=3 {
                let _ =
                    leader.grant(map, Asker { is_too_far: far.contains(&node), ..asker(map, node) }, ms * MS);
            }
            changes = leader.wants(map, ms * MS);
        }
        changes
    };
    assert!(!run(&map, &[], 1000, 2000).contains(&Change::Down(3)));
    // If most members are too far away, the leader is: it blames nobody.
    assert!(!run(&map, &[2, 3], 2000, 4000).iter().any(|change| matches!(change, Change::Down(_))));
    assert!(run(&map, &[3], 4000, 4100 + OVER).contains(&Change::Down(3)));
    map.apply(Change::Down(3));
    let is_up = |change: &Change| matches!(change, Change::Up { node: 3, .. });
    assert!(!run(&map, &[3], 6000, 8000).iter().any(is_up));
    assert!(run(&map, &[], 8000, 8100).iter().any(is_up));
}

#[test]
fn members_that_stay_have_a_majority_without_the_drained() {
    let set = |nodes: &[NodeId]| nodes.iter().copied().collect::<VecSet<_>>();
    let after = |size, drained: &[NodeId], voters: &[NodeId]| {
        let mut map = cluster(size);
        for node in drained {
            map.apply(Change::Drain { node: *node, drain: true });
        }
        choose_voters(&map, &set(voters), &(1..=size).collect(), |_| true)
    };
    // Any one of three may still fail while one is being drained.
    assert_eq!(after(3, &[1], &[1, 2, 3]), None);
    assert_eq!(after(3, &[1, 2], &[1, 2, 3]), Some(set(&[3])));
    assert_eq!(after(2, &[1], &[1]), Some(set(&[2])));
    assert_eq!(after(4, &[1], &[1, 2, 3]), Some(set(&[2, 3, 4])));
    assert_eq!(after(7, &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]), Some(set(&[1, 6, 7])));
    assert_eq!(after(3, &[], &[3]), Some(set(&[1, 2, 3])));
}

#[test]
fn the_leader_keeps_the_last_vote_when_the_third_member_is_forgotten() {
    let (mut map, voters) = (cluster(3), VecSet::from([1, 2, 3]));
    let chosen = |map: &Metadata| choose_voters_as(Some(2), map, &voters, &VecSet::new(), |_| true);
    map.apply(Change::Down(3));
    assert_eq!(chosen(&map), None);
    map.apply(Change::Leave(3));
    assert_eq!(chosen(&map), Some(VecSet::from([2])));
}

#[test]
fn a_missing_member_is_awaited_for_the_delay_and_while_it_loads() {
    let (mut map, mut leader) = (cluster(3), Leader::default());
    map.apply(Change::Down(2));
    for (delay_ms, loading, now_ms, is_awaited) in [
        (100, None, 0, true),
        (100, None, 99, true),
        (100, None, 100, false),
        (100, Some(2), 500, true),
        (0, Some(2), 500, false),
    ] {
        leader.delay_rebuilds(delay_ms * MS, loading.into_iter().collect());
        assert_eq!(leader.awaited(&map, now_ms * MS).contains(&2), is_awaited, "{now_ms} ms");
    }
}
