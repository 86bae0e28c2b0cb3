use super::*;
use crate::metadata::{self, Member, PARTITIONS};
use shoal_base::ordered::VecSet;

fn cluster(nodes: u64, copies: usize) -> Metadata {
    let mut metadata = Metadata::default();
    metadata.apply(Change::Found { cluster: 1, member: member(1, ""), copies });
    for id in 2..=nodes {
        metadata::samples::admit(&mut metadata, member(id, ""));
    }
    metadata
}

fn member(id: NodeId, zone: &str) -> Member {
    Member { zone: zone.into(), ..metadata::samples::member(id) }
}

/// Applies plans, and completes their copies and hand-overs, until nothing is left to do.
fn settle(metadata: &mut Metadata) -> usize {
    for round in 0..2000 {
        let changes = plan(metadata, &VecSet::new());
        for change in &changes {
            assert_eq!(metadata.apply(change.clone()), Outcome::Changed, "{change:?}");
        }
        let before = metadata.version;
        finish(metadata, |_| true);
        if changes.is_empty() && metadata.version == before {
            return round;
        }
    }
    panic!("plans do not come to an end");
}

fn assert_even(metadata: &Metadata, nodes: &[NodeId]) {
    let copies = metadata.copies.min(nodes.len());
    for assignment in &metadata.partitions {
        assert_eq!(assignment.in_sync.len(), copies, "{assignment:?}");
        assert!(assignment.joining.is_empty() && assignment.hand_over.is_none(), "{assignment:?}");
        assert!(assignment.in_sync.iter().all(|node| nodes.contains(node)), "{assignment:?}");
    }
    let spread = |counts: &dyn Fn(&Assignment, NodeId) -> bool| {
        let load: Vec<usize> = nodes
            .iter()
            .map(|node| metadata.partitions.iter().filter(|assignment| counts(assignment, *node)).count())
            .collect();
        (load.iter().max().copied().unwrap_or(0) - load.iter().min().copied().unwrap_or(0), load)
    };
    let (copies, load) = spread(&|assignment, node| assignment.involves(node));
    assert!(copies <= 2, "copies: {load:?}");
    let (primaries, load) = spread(&|assignment, node| assignment.primary() == Some(node));
    assert!(primaries <= 4 + PARTITIONS / 32, "primaries: {load:?}");
}

#[test]
fn partitions_spread_over_those_who_join() {
    for (nodes, copies) in [(1, 2), (2, 1), (2, 2), (3, 2), (3, 3), (5, 2), (7, 3)] {
        let mut metadata = cluster(nodes, copies);
        settle(&mut metadata);
        assert_even(&metadata, &(1..=nodes).collect::<Vec<_>>());
        metadata::samples::admit(&mut metadata, member(nodes + 1, ""));
        settle(&mut metadata);
        assert_even(&metadata, &(1..=nodes + 1).collect::<Vec<_>>());
    }
}

#[test]
fn the_outlook_follows_progress_and_new_goals() {
    let (mut metadata, mut outlook) = (cluster(2, 1), Outlook::default());
    let begin = |metadata: &mut Metadata| {
        plan(metadata, &VecSet::new()).into_iter().for_each(|change| _ = metadata.apply(change));
    };
    let worked_out_at = |outlook: &Outlook| outlook.last.as_ref().map(|(_, at_ns)| *at_ns);
    begin(&mut metadata);
    assert_eq!(outlook.left(&metadata, 1).copies, 128);
    finish(&mut metadata, |_| true);
    begin(&mut metadata);
    assert_eq!((outlook.left(&metadata, 2).copies, worked_out_at(&outlook)), (120, Some(1)));
    metadata.apply(Change::Drain { node: 1, drain: true });
    assert_eq!(outlook.left(&metadata, 3).copies, 248);
    outlook.left(&metadata, 3 + Outlook::LIFE_NS);
    assert_eq!(worked_out_at(&outlook), Some(3 + Outlook::LIFE_NS));
    settle(&mut metadata);
    assert_eq!(outlook.left(&metadata, 4 + Outlook::LIFE_NS), Movement::default());
}

#[test]
fn lost_copies_are_made_anew() {
    let mut metadata = cluster(4, 2);
    settle(&mut metadata);
    metadata.apply(Change::Down(2));
    settle(&mut metadata);
    assert_even(&metadata, &[1, 3, 4]);
    let incarnation = metadata.members[&2].incarnation;
    metadata.apply(Change::Up { node: 2, incarnation });
    settle(&mut metadata);
    assert_even(&metadata, &[1, 2, 3, 4]);
}

#[test]
fn a_drained_node_ends_empty() {
    let mut metadata = cluster(3, 2);
    settle(&mut metadata);
    metadata.apply(Change::Drain { node: 1, drain: true });
    settle(&mut metadata);
    assert_even(&metadata, &[2, 3]);
    metadata.apply(Change::Down(1));
    assert_eq!(metadata.apply(Change::Leave(1)), Outcome::Changed);
}

#[test]
fn copies_stand_in_different_zones_where_they_can() {
    let mut metadata = cluster(1, 2);
    metadata::samples::admit(&mut metadata, member(1, "a"));
    for (id, zone) in [(2, "a"), (3, "b"), (4, "b")] {
        metadata::samples::admit(&mut metadata, member(id, zone));
    }
    settle(&mut metadata);
    let zone = |node: &NodeId| metadata.members[node].zone.clone();
    let shared = metadata.partitions.iter().filter(|a| zone(&a.in_sync[0]) == zone(&a.in_sync[1])).count();
    assert_eq!(shared, 0);
}

#[test]
fn lost_partitions_restart_only_after_a_timeout() {
    let mut metadata = cluster(2, 1);
    settle(&mut metadata);
    metadata.apply(Change::Down(2));
    assert_eq!(plan(&metadata, &VecSet::new()), []);
    for change in plan(&metadata, &VecSet::from([2])) {
        metadata.apply(change);
    }
    assert!(metadata.partitions.iter().all(|assignment| assignment.in_sync == [1]));
}

#[test]
fn a_witness_is_given_nothing() {
    let mut metadata = cluster(2, 2);
    metadata::samples::admit(&mut metadata, Member { witness: true, ..member(3, "") });
    settle(&mut metadata);
    assert!(metadata.partitions.iter().all(|assignment| !assignment.involves(3)));
    assert_even(&metadata, &[1, 2]);
}

#[test]
fn pinned_partitions_move_to_their_node_and_stay() {
    for copies in 1..=3 {
        let mut metadata = cluster(3, copies);
        settle(&mut metadata);
        let partitions: Vec<u8> = (10..60).collect();
        let pin = Change::Pin { partitions: partitions.clone(), node: Some(2) };
        let forecast = forecast(&metadata, pin.clone()).expect("can be done");
        assert_eq!(metadata.apply(pin.clone()), Outcome::Changed);
        settle(&mut metadata);
        assert_eq!(forecast.partitions, metadata.partitions, "a forecast comes true");
        let is_there = |metadata: &Metadata| partitions.iter().all(|p| metadata.primary(*p) == Some(2));
        assert!(is_there(&metadata));
        // The other partitions are spread around it.
        assert_even(&metadata, &[1, 2, 3]);
        assert_eq!(metadata.apply(pin), Outcome::Unchanged);
        // A new node takes none of the pinned partitions; a drained node gives them away, and gets them back
        // afterwards.
        metadata::samples::admit(&mut metadata, member(4, ""));
        settle(&mut metadata);
        assert!(is_there(&metadata));
        metadata.apply(Change::Drain { node: 2, drain: true });
        settle(&mut metadata);
        assert_even(&metadata, &[1, 3, 4]);
        metadata.apply(Change::Drain { node: 2, drain: false });
        settle(&mut metadata);
        assert!(is_there(&metadata));
        metadata.apply(Change::Pin { partitions: (0..=255).collect(), node: None });
        settle(&mut metadata);
        assert_even(&metadata, &[1, 2, 3, 4]);
    }
}

#[test]
fn more_placed_on_a_node_than_its_share_leaves_the_rest_to_the_others() {
    for copies in 1..=2 {
        let mut metadata = cluster(3, copies);
        settle(&mut metadata);
        metadata.apply(Change::Pin { partitions: (0..200).collect(), node: Some(1) });
        settle(&mut metadata);
        let serves = |node| metadata.partitions.iter().filter(|a| a.primary() == Some(node)).count();
        assert_eq!(serves(1), 200);
        assert!(serves(2).abs_diff(serves(3)) <= 12, "{} {}", serves(2), serves(3));
        let has = |node| metadata.partitions.iter().filter(|a| a.involves(node)).count();
        assert!(has(2).abs_diff(has(3)) <= 2, "{} {}", has(2), has(3));
    }
}

#[test]
fn unavailable_partitions_do_not_block_other_copies() {
    let mut metadata = cluster(3, 2);
    settle(&mut metadata);
    metadata.apply(Change::Copies(3));
    // Node 3 is to send copies, and dies before it has sent any; node 2 comes back without its own.
    for change in plan(&metadata, &VecSet::new()) {
        metadata.apply(change);
    }
    let reborn = Member { incarnation: 77, ..member(2, "") };
    metadata::samples::admit(&mut metadata, reborn);
    for change in plan(&metadata, &VecSet::new()) {
        metadata.apply(change);
    }
    metadata.apply(Change::Down(3));
    settle(&mut metadata);
    let (unserved, served): (Vec<u8>, Vec<u8>) =
        (0..=u8::MAX).partition(|partition| metadata.is_unserved(*partition));
    assert!(unserved.len() > 50, "{}", unserved.len());
    for partition in served {
        assert_eq!(metadata.partitions[usize::from(partition)].in_sync.len(), 2, "{partition}");
    }
}

/// Scattered partitions would show clients a hundred ranges of slots, and take half as many hand-overs again as necessary.
#[test]
fn joining_node_takes_its_share_in_few_ranges() {
    let mut metadata = cluster(1, 2);
    for (nodes, ranges) in [(2, 2), (3, 4), (4, 12)] {
        metadata::samples::admit(&mut metadata, member(nodes, ""));
        let (mut copies, mut hand_overs) = (0, 0);
        let mut before = 0;
        while metadata.version != before {
            before = metadata.version;
            for change in plan(&metadata, &VecSet::new()) {
                copies += usize::from(matches!(change, Change::AddCopy { .. }));
                hand_overs += usize::from(matches!(change, Change::HandOver { .. }));
                metadata.apply(change);
            }
            finish(&mut metadata, |_| true);
        }
        let nodes = nodes as usize;
        assert!(copies <= 2 * PARTITIONS / nodes, "{copies} copies to {nodes}");
        assert!(hand_overs <= PARTITIONS / nodes * 3 / 2, "{hand_overs} hand-overs to {nodes}");
        let borders = metadata.partitions.windows(2).filter(|two| two[0].primary() != two[1].primary());
        assert!(borders.count() < ranges);
    }
}

/// If only some nodes have zones, a plan must not keep giving up the copies that it has just made.
#[test]
fn plans_end_however_long_each_copy_takes() {
    for seed in 0..24 {
        let zones = if seed % 2 == 0 { [""; 4] } else { ["", "a", "b", "c"] };
        let mut rng = fastrand::Rng::with_seed(seed);
        let (nodes, copies) = (rng.u64(2..=5), rng.usize(1..=3));
        let mut metadata = cluster(rng.u64(1..nodes), copies);
        settle(&mut metadata);
        for id in metadata.members.len() as u64 + 1..=nodes {
            metadata::samples::admit(&mut metadata, member(id, zones[rng.usize(..4)]));
        }
        let mut rounds = 0;
        loop {
            let changes = plan(&metadata, &VecSet::new());
            let is_over = changes.is_empty()
                && metadata.partitions.iter().all(|a| a.joining.is_empty() && a.hand_over.is_none());
            if is_over {
                break;
            }
            for change in changes {
                metadata.apply(change);
            }
            finish(&mut metadata, |_| rng.u8(..8) == 0);
            rounds += 1;
            assert!(rounds < 5000, "seed {seed}: no end with {nodes} nodes and {copies} copies");
        }
        if zones[1].is_empty() {
            assert_even(&metadata, &(1..=nodes).collect::<Vec<_>>());
        }
    }
}

/// How many copies, and how many primaries, each node has.
fn holdings(metadata: &Metadata) -> Vec<(usize, usize)> {
    let count = |is: &dyn Fn(&Assignment) -> bool| metadata.partitions.iter().filter(|a| is(a)).count();
    let of = |node: &NodeId| (count(&|a| a.involves(*node)), count(&|a| a.primary() == Some(*node)));
    metadata.members.keys().map(of).collect()
}

/// With equal shares, one small node would make the large ones evict keys for which they have room.
#[test]
fn partitions_are_placed_in_proportion_to_memory() {
    let cases: [(usize, &[u64], &[usize]); 5] = [
        (2, &[64, 64, 16], &[228, 228, 57]),
        (1, &[10, 30], &[64, 192]),
        (2, &[1000, 10, 30], &[256, 64, 192]),
        (3, &[40, 40, 20, 20, 8], &[240, 240, 120, 120, 48]),
        // A node that has not told counts as the largest.
        (2, &[0, 40, 20], &[205, 205, 103]),
    ];
    for (copies, limits, shares) in cases {
        for is_known_early in [false, true] {
            let mut metadata = cluster(limits.len() as u64, copies);
            if !is_known_early {
                settle(&mut metadata);
            }
            for (node, bytes) in (1..).zip(limits).filter(|(_, bytes)| **bytes > 0) {
                metadata.apply(Change::Set(vec![Capacity { bytes: *bytes, is_limit: true }.setting(node)]));
            }
            settle(&mut metadata);
            let holdings = holdings(&metadata);
            let is_near = |((held, _), share): (&(usize, usize), &usize)| held.abs_diff(*share) <= 2;
            assert!(holdings.iter().zip(shares).all(is_near), "{limits:?}: {holdings:?}");
            assert!(holdings.iter().all(|(_, served)| *served > 0), "{limits:?}: {holdings:?}");
        }
    }
}

#[test]
fn machines_of_different_sizes_matter_only_beside_a_limit() {
    let mut metadata = cluster(3, 2);
    let told = (1..=3).map(|node| Capacity { bytes: node << 30, is_limit: false }.setting(node));
    metadata.apply(Change::Set(told.collect()));
    settle(&mut metadata);
    assert_even(&metadata, &[1, 2, 3]);
}

#[test]
fn copies_go_where_there_is_room() {
    let mut metadata = cluster(3, 2);
    settle(&mut metadata);
    let short = |nodes: &[NodeId]| {
        let shortage = Shortage { size: 1, nodes: nodes.iter().map(|node| (*node, 0)).collect() };
        Change::Set((0..=u8::MAX).map(|partition| shortage.setting(partition)).collect())
    };
    metadata.apply(short(&[4]));
    (4..=5).for_each(|node| _ = metadata::samples::admit(&mut metadata, member(node, "")));
    settle(&mut metadata);
    assert_even(&metadata, &[1, 2, 3, 5]);
    metadata.apply(short(&[]));
    settle(&mut metadata);
    assert_even(&metadata, &[1, 2, 3, 4, 5]);
}

fn set_failing(metadata: &mut Metadata, node: NodeId, is_failing: bool) {
    metadata.apply(Change::Set(vec![disks::setting(node, is_failing)]));
}

#[test]
fn a_node_whose_disk_fails_hands_over_all_at_once_and_gets_its_share_back() {
    let mut metadata = cluster(3, 2);
    settle(&mut metadata);
    set_failing(&mut metadata, 1, true);
    plan(&metadata, &VecSet::new()).into_iter().for_each(|change| _ = metadata.apply(change));
    assert!(metadata.partitions.iter().all(|a| a.hand_over.or(a.primary()) != Some(1)));
    settle(&mut metadata);
    assert_even(&metadata, &[2, 3]);
    set_failing(&mut metadata, 1, false);
    settle(&mut metadata);
    assert_even(&metadata, &[1, 2, 3]);
}

#[test]
fn no_copy_is_given_up_unless_enough_nodes_can_write() {
    for failing in [&[1, 2][..], &[1, 2, 3]] {
        let mut metadata = cluster(3, 2);
        settle(&mut metadata);
        let before = metadata.clone();
        failing.iter().for_each(|node| set_failing(&mut metadata, *node, true));
        settle(&mut metadata);
        assert_eq!(Movement::between(&before, &metadata).drops, 0);
        if failing.len() == 3 {
            assert_eq!(metadata.partitions, before.partitions);
        } else {
            assert!(metadata.partitions.iter().all(|a| a.primary() == Some(3)));
        }
    }
}

#[test]
fn a_node_whose_disk_fails_takes_the_copies_that_no_other_node_can() {
    for copies in [1, 2] {
        let mut metadata = cluster(2, copies);
        settle(&mut metadata);
        set_failing(&mut metadata, 1, true);
        settle(&mut metadata);
        metadata.apply(Change::Drain { node: 2, drain: true });
        settle(&mut metadata);
        assert!(metadata.partitions.iter().all(|a| a.primary() == Some(1)));
    }
    let mut metadata = cluster(3, 2);
    set_failing(&mut metadata, 3, true);
    settle(&mut metadata);
    metadata.apply(Change::Down(2));
    settle(&mut metadata);
    assert!(metadata.partitions.iter().all(|a| a.in_sync == [1, 3]));
}

fn set_probation(metadata: &mut Metadata, node: NodeId, is_on: bool) {
    let record = probation::Record { cause: is_on.then_some(probation::Cause::Slow), ..Default::default() };
    metadata.apply(Change::Set(vec![record.setting(node)]));
}

#[test]
fn a_node_on_probation_keeps_its_copies_and_serves_only_what_no_other_node_has() {
    let served = |metadata: &Metadata| metadata.partitions.iter().filter(|a| a.primary() == Some(1)).count();
    for (size, copies) in [(2, 2), (3, 2), (3, 3), (5, 2)] {
        let mut metadata = cluster(size, copies);
        metadata.apply(Change::Pin { partitions: vec![7], node: Some(1) });
        settle(&mut metadata);
        let before = metadata.clone();
        set_probation(&mut metadata, 1, true);
        plan(&metadata, &VecSet::new()).into_iter().for_each(|change| _ = metadata.apply(change));
        assert!(metadata.partitions.iter().all(|a| a.hand_over.or(a.primary()) != Some(1)));
        settle(&mut metadata);
        assert_eq!(Movement::between(&before, &metadata).copies, 0);
        metadata.apply(Change::Down(2));
        assert!(metadata.partitions.iter().all(|a| metadata.is_served(a)));
        settle(&mut metadata);
        assert_eq!(served(&metadata), if size == 2 { 256 } else { 0 });
        set_probation(&mut metadata, 1, false);
        settle(&mut metadata);
        assert!(served(&metadata) >= 50 && metadata.primary(7) == Some(1));
    }
}

#[test]
fn a_node_on_probation_is_given_no_only_copies() {
    let mut metadata = cluster(3, 1);
    set_probation(&mut metadata, 3, true);
    settle(&mut metadata);
    assert!(metadata.partitions.iter().all(|a| !a.involves(3)));
}

#[test]
fn a_drain_with_one_copy_ends_beside_a_node_on_probation() {
    for is_under_way in [false, true] {
        let mut metadata = cluster(3, 1);
        settle(&mut metadata);
        metadata.apply(Change::Drain { node: 1, drain: true });
        if is_under_way {
            plan(&metadata, &VecSet::new()).into_iter().for_each(|change| _ = metadata.apply(change));
        }
        let held = |metadata: &Metadata| metadata.partitions.iter().filter(|a| a.involves(3)).count();
        let before = held(&metadata);
        set_probation(&mut metadata, 3, true);
        settle(&mut metadata);
        assert!(metadata.partitions.iter().all(|a| !a.involves(1)) && held(&metadata) <= before);
    }
}

/// Takes up to so many steps as the leader does; returns the nodes that were given copies.
fn lead(metadata: &mut Metadata, awaited: &[NodeId], steps: usize) -> VecSet<NodeId> {
    let mut receivers = VecSet::new();
    for _ in 0..steps {
        finish(metadata, |_| true);
        let changes = next_step(metadata, &VecSet::new(), &awaited.iter().copied().collect());
        if changes.is_empty() {
            break;
        }
        for change in changes {
            if let Change::AddCopy { node, .. } = change {
                receivers.insert(node);
            }
            metadata.apply(change);
        }
    }
    receivers
}

#[test]
fn a_node_that_returns_gets_its_own_partitions_back_however_far_their_rebuild_has_come() {
    for (nodes, copies) in [(3, 2), (5, 2), (5, 3)] {
        let before = completed(cluster(nodes, copies));
        for steps in [0, 1, 2, 1000] {
            let mut metadata = before.clone();
            metadata.apply(Change::Down(2));
            assert!(lead(&mut metadata, &[2], 1000).is_empty(), "it is waited for");
            assert_eq!(lead(&mut metadata, &[], steps).is_empty(), steps == 0);
            // After a whole rebuild, the remaining nodes may be balanced anew, which has to be undone.
            let has_moved = |(now, then): (&Assignment, &Assignment)| {
                now.in_sync.len() + now.joining.len() > copies
                    || then.in_sync.iter().any(|node| *node != 2 && !now.involves(*node))
            };
            let is_rebalanced = metadata.partitions.iter().zip(&before.partitions).any(has_moved);
            assert!(!is_rebalanced || nodes > 3 && steps > 1);
            metadata.apply(Change::Up { node: 2, incarnation: metadata.members[&2].incarnation });
            metadata.apply(Change::Several(next_step(&metadata, &VecSet::new(), &VecSet::new())));
            for (now, then) in metadata.partitions.iter().zip(&before.partitions) {
                assert_eq!(now.joining.contains(&2), then.involves(2), "{nodes} nodes, {steps} steps");
                assert!(is_rebalanced || now.joining.iter().all(|node| *node == 2), "a rebuild goes on");
            }
            assert!(
                lead(&mut metadata, &[], 1000).is_empty() || is_rebalanced,
                "{nodes} nodes, {steps} steps"
            );
            assert_even(&metadata, &Vec::from_iter(1..=nodes));
        }
    }
}

#[test]
fn a_return_takes_no_new_copy_in_whatever_order_its_steps_end() {
    let mut rebuilt = completed(cluster(3, 2));
    rebuilt.apply(Change::Down(2));
    lead(&mut rebuilt, &[], 1000);
    rebuilt.apply(Change::Up { node: 2, incarnation: rebuilt.members[&2].incarnation });
    rebuilt.apply(Change::Several(next_step(&rebuilt, &VecSet::new(), &VecSet::new())));
    for seed in 0..40 {
        let (mut metadata, mut random) = (rebuilt.clone(), fastrand::Rng::with_seed(seed));
        while metadata.moving() > 0 {
            let share = random.u8(1..);
            finish(&mut metadata, |_| random.u8(..) < share);
            for change in next_step(&metadata, &VecSet::new(), &VecSet::new()) {
                assert!(!matches!(change, Change::AddCopy { .. }), "seed {seed}: {change:?}");
                metadata.apply(change);
            }
        }
        assert_even(&metadata, &[1, 2, 3]);
    }
}

#[test]
fn a_last_copy_does_not_wait_for_the_node_that_stops_with_it() {
    let mut metadata = completed(cluster(2, 1));
    metadata.apply(Change::Drain { node: 2, drain: true });
    lead(&mut metadata, &[2], 1000);
    assert_even(&metadata, &[1]);
}

#[test]
fn a_drain_does_not_wait_for_a_missing_node() {
    let mut metadata = completed(cluster(4, 3));
    metadata::samples::admit(&mut metadata, member(5, ""));
    metadata.apply(Change::Down(2));
    metadata.apply(Change::Drain { node: 3, drain: true });
    lead(&mut metadata, &[2], 1000);
    assert!(metadata.partitions.iter().all(|assignment| !assignment.involves(3)));
}
