use super::samples::{admit, member};
use super::*;
use shoal_base::ordered::VecSet;

fn two() -> Metadata {
    let mut metadata = Metadata::default();
    let founded = Change::Found { cluster: 7, member: member(1), copies: 2 };
    assert_eq!(metadata.apply(founded), Outcome::Changed);
    assert_eq!(admit(&mut metadata, member(2)), Outcome::Changed);
    metadata
}

/// Two nodes that both hold partition 0, with the first as its primary.
fn copied() -> Metadata {
    let mut metadata = two();
    assert_eq!(metadata.apply(Change::AddCopy { partition: 0, epoch: 1, node: 2 }), Outcome::Changed);
    let caught_up = vec![(0, metadata.partitions[0].period(), 2)];
    assert_eq!(metadata.apply(Change::InSync { primary: 1, caught_up }), Outcome::Changed);
    metadata
}

#[test]
fn a_founder_holds_all_and_a_second_founding_is_refused() {
    let mut metadata = two();
    assert!(metadata.partitions.iter().all(|a| a.in_sync == [1] && a.epoch == 1));
    let again = Change::Found { cluster: 8, member: member(3), copies: 1 };
    assert_eq!(metadata.apply(again), Outcome::Refused(Refusal::Founded));
    assert_eq!(metadata.version, 2);
}

#[test]
fn a_silent_primary_is_followed_by_who_is_in_sync() {
    let mut metadata = copied();
    assert_eq!(metadata.apply(Change::Down(1)), Outcome::Changed);
    assert_eq!((metadata.primary(0), metadata.partitions[0].epoch), (Some(2), 2));
    // Node 1 has the only copy of the other partitions: they wait for it.
    assert_eq!((metadata.primary(1), metadata.partitions[1].epoch), (Some(1), 1));
    assert_eq!(metadata.apply(Change::Up { node: 1, incarnation: 100 }), Outcome::Changed);
    assert!(metadata.serves(1));
    // Its copy is still complete, until the new primary goes on without it.
    assert_eq!(metadata.partitions[0].in_sync, [2, 1]);
    metadata.apply(Change::Cut { primary: 2, incarnation: 200, replica: 1 });
    assert_eq!(metadata.partitions[0].in_sync, [2]);
}

/// One of two nodes dies while the other is paused, and the paused one is found silent first. The dead one must not
/// keep the only claim to the data, which would be given up after a while.
#[test]
fn first_returning_node_has_the_data() {
    for order in [[1, 2], [2, 1]] {
        let mut metadata = copied();
        for node in order {
            metadata.apply(Change::Down(node));
        }
        assert!(metadata.is_unserved(0));
        let mut other = metadata.clone();
        metadata.apply(Change::Up { node: 1, incarnation: 100 });
        assert_eq!(metadata.primary(0), Some(1));
        other.apply(Change::Up { node: 2, incarnation: 200 });
        assert_eq!(other.primary(0), Some(2));
    }
}

#[test]
fn first_data_node_gets_the_partitions_of_a_founding_witness() {
    let mut metadata = Metadata::default();
    let witness = Member { witness: true, ..member(1) };
    metadata.apply(Change::Found { cluster: 7, member: witness.clone(), copies: 2 });
    admit(&mut metadata, member(2));
    let metadata = crate::plan::completed(metadata);
    assert!((0..=u8::MAX).all(|partition| metadata.primary(partition) == Some(2)));
    // A node that restarts as a witness has nothing any more, either.
    let mut metadata = two();
    admit(&mut metadata, Member { incarnation: 101, ..witness });
    assert_eq!(crate::plan::completed(metadata).primary(0), Some(2));
}

#[test]
fn a_joining_copy_is_never_promoted() {
    let mut metadata = two();
    metadata.apply(Change::AddCopy { partition: 3, epoch: 1, node: 2 });
    metadata.apply(Change::Down(1));
    assert_eq!(metadata.primary(3), Some(1));
}

/// Otherwise no node would ever serve the partition again.
#[test]
fn a_copy_that_is_known_to_be_whole_when_its_primary_is_gone_takes_over() {
    let mut metadata = two();
    admit(&mut metadata, member(3));
    for node in [2, 3] {
        metadata.apply(Change::AddCopy { partition: 3, epoch: 1, node });
    }
    metadata.apply(Change::Down(3));
    metadata.apply(Change::Down(1));
    let period = metadata.partitions[3].period();
    let caught_up = vec![(3, period, 3), (3, period, 2)];
    assert_eq!(metadata.apply(Change::InSync { primary: 1, caught_up }), Outcome::Changed);
    assert_eq!((&*metadata.partitions[3].in_sync, metadata.partitions[3].epoch), (&[2, 1][..], 2));
}

#[test]
fn a_node_that_comes_back_empty_owns_nothing_that_others_have() {
    let mut metadata = copied();
    let reborn = Member { incarnation: 101, ..member(1) };
    assert_eq!(admit(&mut metadata, reborn), Outcome::Changed);
    assert_eq!((metadata.primary(0), metadata.partitions[0].replicas()), (Some(2), &[][..]));
    // Partitions that no other node held start over, empty, which the new epoch shows.
    assert_eq!((metadata.primary(1), metadata.partitions[1].epoch), (Some(1), 2));
    let stale = Change::Up { node: 1, incarnation: 100 };
    assert_eq!(metadata.apply(stale), Outcome::Refused(Refusal::OldIncarnation));
}

/// A node is started, killed and started again. The announcement of its first process may be agreed on after the second
/// is admitted, if the leader that has it is cut off. The second process must not count as replaced then.
#[test]
fn a_process_that_has_ended_replaces_none() {
    let mut metadata = copied();
    let admit =
        |incarnation, replaces| Change::Admit { member: Member { incarnation, ..member(1) }, replaces };
    assert_eq!(metadata.apply(admit(102, 100)), Outcome::Changed);
    assert_eq!(metadata.apply(admit(101, 100)), Outcome::Refused(Refusal::OldIncarnation));
    assert_eq!(metadata.apply(admit(102, 100)), Outcome::Unchanged);
    assert_eq!(metadata.members[&1].incarnation, 102);
    assert_eq!(metadata.apply(admit(103, 102)), Outcome::Changed);
    assert_eq!(metadata.apply(Change::Admit { member: member(3), replaces: 0 }), Outcome::Changed);
}

#[test]
fn changes_from_an_old_epoch_are_refused() {
    let mut metadata = copied();
    metadata.apply(Change::HandOver { partition: 0, epoch: 1, to: Some(2) });
    let over = Change::HandedOver { partition: 0, period: metadata.partitions[0].period(), to: 2 };
    assert_eq!(metadata.apply(over.clone()), Outcome::Changed);
    assert_eq!(metadata.partitions[0].in_sync, [2, 1]);
    assert_eq!(metadata.apply(over), Outcome::Refused(Refusal::OldEpoch));
    let drop = Change::DropCopy { partition: 0, epoch: 1, node: 1 };
    assert_eq!(metadata.apply(drop), Outcome::Refused(Refusal::OldEpoch));
}

#[test]
fn only_a_living_primary_may_go_on_without_a_replica() {
    let mut metadata = copied();
    let cut = Change::Cut { primary: 1, incarnation: 100, replica: 2 };
    let mut down = metadata.clone();
    down.apply(Change::Down(1));
    assert_eq!(down.apply(cut.clone()), Outcome::Refused(Refusal::WrongRole));
    assert_eq!(metadata.apply(cut.clone()), Outcome::Changed);
    assert_eq!(metadata.partitions[0].in_sync, [1]);
    assert_eq!(metadata.apply(cut), Outcome::Unchanged);
}

#[test]
fn a_member_with_the_last_copy_cannot_leave() {
    let mut metadata = copied();
    let mut other = metadata.clone();
    other.apply(Change::Down(1));
    assert_eq!(other.apply(Change::Leave(1)), Outcome::Refused(Refusal::LastCopy));
    // It may have come back since an administrator gave it up.
    assert_eq!(metadata.apply(Change::Leave(2)), Outcome::Refused(Refusal::Up));
    metadata.apply(Change::Down(2));
    assert_eq!(metadata.apply(Change::Leave(2)), Outcome::Changed);
    assert!(!metadata.partitions[0].involves(2));
}

/// After a pause, a primary may report a copy as complete that has been lost since, while an empty one has begun on the
/// same node in the same epoch. That one must not count as in sync, or the partition could end up empty.
#[test]
fn a_report_about_a_copy_that_was_given_up_is_refused() {
    let mut metadata = two();
    metadata.apply(Change::AddCopy { partition: 0, epoch: 1, node: 2 });
    let report = Change::InSync { primary: 1, caught_up: vec![(0, metadata.partitions[0].period(), 2)] };
    admit(&mut metadata, Member { incarnation: 201, ..member(2) });
    metadata.apply(Change::AddCopy { partition: 0, epoch: 1, node: 2 });
    assert_eq!(metadata.apply(report), Outcome::Unchanged);
    assert_eq!(
        (&metadata.partitions[0].in_sync[..], &metadata.partitions[0].joining[..]),
        (&[1][..], &[2][..])
    );
}

/// The report of a hand-over may arrive after the primary has been told to keep the partition, and serves it again.
/// Accepting it would make two primaries.
#[test]
fn late_report_of_a_cancelled_hand_over_is_refused() {
    let mut metadata = copied();
    metadata.apply(Change::HandOver { partition: 0, epoch: 1, to: Some(2) });
    let over = Change::HandedOver { partition: 0, period: metadata.partitions[0].period(), to: 2 };
    metadata.apply(Change::HandOver { partition: 0, epoch: 1, to: None });
    assert_eq!(metadata.apply(over.clone()), Outcome::Refused(Refusal::WrongRole));
    metadata.apply(Change::DropCopy { partition: 0, epoch: 1, node: 2 });
    metadata.apply(Change::AddCopy { partition: 0, epoch: 1, node: 2 });
    let caught_up = vec![(0, metadata.partitions[0].period(), 2)];
    metadata.apply(Change::InSync { primary: 1, caught_up });
    metadata.apply(Change::HandOver { partition: 0, epoch: 1, to: Some(2) });
    assert_eq!(metadata.apply(over), Outcome::Refused(Refusal::WrongRole));
}

/// Random changes never break the invariants, and never promote a node that was not in sync.
#[test]
fn invariants_hold_whatever_is_asked() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut metadata = two();
        admit(&mut metadata, member(3));
        for _ in 0..300 {
            let (partition, node) = (rng.u8(..4), rng.u64(1..5));
            let epoch = metadata.partitions[usize::from(partition)].epoch - u64::from(rng.u8(..8) == 0);
            let period = Period { epoch, ..metadata.partitions[usize::from(partition)].period() };
            let before = metadata.clone();
            let change = match rng.u8(..12) {
                0 => Change::Down(node),
                1 => Change::Up { node, incarnation: node * 100 },
                2 => Change::Admit {
                    member: Member { incarnation: rng.u64(..3), ..member(node) },
                    replaces: rng.u64(..3),
                },
                3 => Change::AddCopy { partition, epoch, node },
                4 => Change::DropCopy { partition, epoch, node },
                5 => Change::InSync { primary: rng.u64(1..5), caught_up: vec![(partition, period, node)] },
                6 => Change::Cut { primary: rng.u64(1..5), incarnation: 100, replica: node },
                7 => Change::HandOver { partition, epoch, to: Some(node) },
                8 => Change::HandedOver { partition, period, to: node },
                9 => Change::Leave(node),
                10 => Change::Pin { partitions: vec![partition], node: rng.bool().then_some(node) },
                _ => Change::Drain { node, drain: rng.bool() },
            };
            let outcome = metadata.apply(change.clone());
            if outcome != Outcome::Changed {
                assert_eq!(before, metadata, "seed {seed}: {change:?} was {outcome:?} and changed something");
            }
            for (now, then) in metadata.partitions.iter().zip(&before.partitions) {
                check(&metadata, now, then, &change, seed);
            }
        }
    }
}

fn check(metadata: &Metadata, now: &Assignment, then: &Assignment, change: &Change, seed: u64) {
    let all: Vec<NodeId> = now.in_sync.iter().chain(&now.joining).copied().collect();
    let distinct: VecSet<NodeId> = all.iter().copied().collect();
    assert_eq!(all.len(), distinct.len(), "seed {seed}: {change:?} made {now:?}");
    assert!(all.iter().all(|node| metadata.members.contains_key(node)), "seed {seed}: {change:?}: {now:?}");
    assert!(!now.in_sync.is_empty(), "seed {seed}: {change:?} left nobody");
    assert!(now.epoch >= then.epoch);
    if now.primary() != then.primary() {
        assert!(now.epoch > then.epoch, "seed {seed}: {change:?}: {then:?} became {now:?}");
        let next = now.primary().expect("there is one");
        // A node reported as caught up takes over only from a primary that is down.
        let caught_up = match change {
            Change::InSync { primary, caught_up } if !metadata.serves(*primary) => &**caught_up,
            _ => &[],
        };
        let has_caught_up = then.joining.contains(&next) && caught_up.iter().any(|(.., node)| *node == next);
        assert!(
            then.in_sync.contains(&next) || has_caught_up,
            "seed {seed}: {change:?} promoted {next} of {then:?}"
        );
    }
}

/// A leader may die before it reports a change of a setting, which is then proposed again. That must not overwrite what
/// another client has set since.
#[test]
fn repeated_change_is_applied_once() {
    let mut metadata = Metadata::default();
    let user = Setting::User(b"ann".to_vec());
    let set = |value: &str| Change::Set(vec![(user.clone(), Some(value.as_bytes().to_vec()))]);
    let once = |number, value| Change::Once { node: 1, number, change: Box::new(set(value)) };
    assert_eq!(metadata.apply(once(7, "on")), Outcome::Set(1));
    assert_eq!(metadata.apply(set("off")), Outcome::Set(2));
    assert_eq!(metadata.apply(once(7, "on")), Outcome::Set(1));
    assert_eq!(*metadata.settings.get(&user).unwrap(), Some(b"off".to_vec()));
    assert_eq!(metadata.apply(once(8, "on")), Outcome::Set(3));
}

#[test]
fn settings_are_kept_until_they_are_set_anew() {
    let mut metadata = Metadata::default();
    let user = Setting::User(b"ann".to_vec());
    let library = Setting::Library("lib".into());
    let on = |value: &str| Some(value.as_bytes().to_vec());
    let both = vec![(user.clone(), on("on +@all")), (library.clone(), on("code"))];
    assert_eq!(metadata.apply(Change::Set(both.clone())), Outcome::Set(1));
    // Setting the same values again changes nothing.
    assert_eq!(metadata.apply(Change::Set(both)), Outcome::Set(1));
    assert_eq!(*metadata.settings.get(&user).unwrap(), on("on +@all"));
    // A removed user is remembered as such, since a node's own file may define it; a removed library is not.
    assert_eq!(
        metadata.apply(Change::Set(vec![(user.clone(), None), (library.clone(), None)])),
        Outcome::Set(2)
    );
    assert_eq!(metadata.settings.get(&user), Some(&None));
    assert_eq!(metadata.settings.get(&library), None);
}

#[test]
fn only_members_that_hold_data_are_given_something_by_hand() {
    let mut metadata = two();
    admit(&mut metadata, Member { witness: true, ..member(3) });
    let pin = |node| Change::Pin { partitions: vec![1, 2], node };
    assert_eq!(metadata.apply(pin(Some(9))), Outcome::Refused(Refusal::Unknown));
    assert_eq!(metadata.apply(pin(Some(3))), Outcome::Refused(Refusal::WrongRole));
    assert_eq!(metadata.apply(pin(Some(2))), Outcome::Changed);
    assert_eq!(metadata.apply(pin(Some(2))), Outcome::Unchanged);
    metadata.apply(Change::Down(2));
    assert_eq!(metadata.apply(Change::Leave(2)), Outcome::Changed);
    assert!(metadata.pins.is_empty());
    assert_eq!(metadata.apply(pin(None)), Outcome::Unchanged);
}

#[test]
fn draining_continues_after_a_short_silence() {
    let mut metadata = copied();
    metadata.apply(Change::Drain { node: 2, drain: true });
    metadata.apply(Change::Down(2));
    metadata.apply(Change::Up { node: 2, incarnation: 200 });
    assert!(metadata.is_draining(2));
    metadata.apply(Change::Down(2));
    assert_eq!(metadata.apply(Change::Drain { node: 2, drain: false }), Outcome::Changed);
    metadata.apply(Change::Up { node: 2, incarnation: 200 });
    assert!(metadata.takes_partitions(2));
    // A member that restarts is no longer drained.
    metadata.apply(Change::Drain { node: 2, drain: true });
    admit(&mut metadata, Member { incarnation: 201, ..member(2) });
    assert!(metadata.takes_partitions(2));
}

/// Otherwise one message from another node could end the process.
#[test]
fn changes_nested_without_end_are_refused() {
    let nest = |change| Change::Once { node: 0, number: 0, change: Box::new(Change::Several(vec![change])) };
    let real = nest(Change::Copies(3));
    assert_eq!(postcard::from_bytes(&postcard::to_vec(&real).unwrap()), Ok(real));
    let inner = postcard::to_vec(&Change::Copies(3)).unwrap();
    let mut outer = postcard::to_vec(&nest(Change::Copies(3))).unwrap();
    outer.truncate(outer.len() - inner.len());
    let deep = [outer.repeat(200_000), inner].concat();
    assert!(postcard::from_bytes::<Change>(&deep).is_err());
}
