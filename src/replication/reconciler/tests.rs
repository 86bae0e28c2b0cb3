use super::*;
use crate::cluster::lead::CUT_OFF_TIMEOUT_NS;
use crate::cluster::metadata::{self, Member};
use crate::config::Config;
use crate::ordered::VecSet;
use crate::state::acl::catalogue::Catalogue;
use crate::state::replication::catch_up::{Answer, Cause};
use crate::state::replication::{Acknowledgement, Refused, Role, Waits};
use crate::state::transaction::{KeyLocks, Mode, TransactionId};
use crate::store::entry::{Entry, Extras, Payload};

const MS: u64 = 1_000_000;

fn member(id: NodeId) -> Member {
    Member { incarnation: id * 10, ..metadata::samples::member(id) }
}

/// Node 1, which founded the cluster of nodes 1 and 2.
struct Fixture {
    state: State,
    reconciler: Reconciler,
    map: Metadata,
    now_ns: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let mut map = Metadata::default();
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        metadata::samples::admit(&mut map, member(2));
        let mut config = Config::default();
        config.set("save", "").unwrap();
        let state = State::new(config, 1, Catalogue::default());
        Fixture { state, reconciler: Reconciler::new(1, 10, Pace::default()), map, now_ns: MS }
    }

    fn apply(&mut self, change: Change) -> Vec<Action> {
        self.map.apply(change);
        self.reconciler.adopt(&self.state, Arc::new(self.map.clone()), self.now_ns)
    }

    /// Assigns a copy of a partition to node 2; returns the partition's epoch.
    fn begin_copy(&mut self, partition: u8) -> u64 {
        let epoch = self.map.partitions[usize::from(partition)].epoch;
        self.apply(Change::AddCopy { partition, epoch, node: 2 });
        epoch
    }

    /// Assigns a copy to node 2 that is finished only after a part has been acknowledged.
    fn begin_long_copy(&mut self, partition: u8) {
        let value = Payload::Shared(Arc::new(vec![b'x'; 8 * Pace::default().part()].into()));
        self.state.keyspace.enter(partition).dbs[0].insert(Entry::new(b"k", value, Extras::default()), 0);
        self.begin_copy(partition);
    }

    /// Finishes the copy of partition 3, and leaves that of partition 4 unfinished; returns their stream.
    fn finish_one_of_two(&mut self) -> Arc<ReplicationStream> {
        self.begin_copy(3);
        self.begin_long_copy(4);
        let stream = self.look().0.remove(0);
        let last = self
            .state
            .keyspace
            .enter(3)
            .replication
            .as_mut()
            .and_then(|replication| Some(replication.replica(2)?.last));
        stream.ack(last.expect("it has begun"));
        assert_eq!(self.look().1, []);
        stream
    }

    /// The partitions whose copies are reported as caught up now.
    fn reports(&mut self) -> Vec<u8> {
        match &self.look().1[..] {
            [Change::InSync { caught_up, .. }] => {
                caught_up.iter().map(|(partition, ..)| *partition).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Gives node 2 a copy of a partition that is in sync.
    fn copy(&mut self, partition: u8) {
        self.begin_copy(partition);
        let (streams, _) = self.look();
        streams.iter().for_each(|stream| stream.ack(2));
        let period = self.map.partitions[usize::from(partition)].period();
        let in_sync = Change::InSync { primary: 1, caught_up: vec![(partition, period, 2)] };
        self.reconciler.proposed(Reason::Care, &in_sync, None);
        self.apply(in_sync);
    }

    /// Gives node 2 its first copy, in the steps that a primary takes; returns the partition's epoch.
    fn copy_first(&mut self, partition: u8) -> u64 {
        let epoch = self.begin_copy(partition);
        let (streams, _) = self.look();
        streams[0].ack(streams[0].end());
        let (_, changes) = self.look();
        self.apply(changes[0].clone());
        assert!(self.reconciler.proposed(Reason::Care, &changes[0], Some(Outcome::Changed)).is_empty());
        epoch
    }

    fn look(&mut self) -> (Vec<Arc<ReplicationStream>>, Vec<Change>) {
        let mut streams = Vec::new();
        let mut changes = Vec::new();
        let mut actions = VecDeque::from(self.reconciler.look(&self.state, self.now_ns));
        while let Some(action) = actions.pop_front() {
            match action {
                Action::Query { node, queries } => {
                    let answers = Some(vec![Answer::Full(Cause::NoCopy); queries.len()].into());
                    actions.extend(self.reconciler.told_answers(
                        &self.state,
                        node,
                        &queries,
                        answers,
                        self.now_ns,
                    ));
                }
                Action::Send(stream) => streams.push(stream),
                Action::Propose(_, change) => changes.push(change),
                Action::AskPositions { .. } => panic!("nothing is promoted"),
            }
        }
        (streams, changes)
    }

    /// Writes an entry; returns what a reply waits for.
    fn write(&self, number: u8) -> Waits {
        let mut partition = self.state.keyspace.enter(number);
        let mut waits = Waits::default();
        let replication = partition.replication.as_mut().expect("it is a member");
        replication.effects().push(1);
        replication.commit(number);
        replication.add_waits(&mut waits, false);
        waits
    }

    /// Lets node 2 acknowledge all that it was sent, but refuse the entries of `partition`.
    fn refuse(&mut self, partition: u8, epoch: u64) -> Arc<ReplicationStream> {
        let stream = self.reconciler.stream(&self.state, 2, self.now_ns);
        stream
            .take_answer(stream.end(), &Acknowledgement::of(&self.state, vec![Refused { partition, epoch }]));
        stream
    }

    fn role(&self, number: u8) -> Option<Role> {
        self.state.keyspace.enter(number).replication.as_ref().map(|replication| replication.role)
    }
}

#[test]
fn a_copy_is_counted_once_it_has_arrived_and_handed_over_to() {
    let mut fixture = Fixture::new();
    let epoch = fixture.begin_copy(3);
    assert_eq!(fixture.role(3), Some(Role::Primary));
    let (streams, changes) = fixture.look();
    assert_eq!((streams.len(), changes.len()), (1, 0));
    streams[0].ack(streams[0].end());
    let (_, changes) = fixture.look();
    let period = fixture.map.partitions[3].period();
    let in_sync = Change::InSync { primary: 1, caught_up: vec![(3, period, 2)] };
    assert_eq!(changes, std::slice::from_ref(&in_sync));
    // No other change is proposed while that one is pending.
    assert!(fixture.look().1.is_empty());
    fixture.apply(in_sync.clone());
    let outcome = Some(Outcome::Changed);
    assert!(fixture.reconciler.proposed(Reason::Care, &in_sync, outcome).is_empty());
    fixture.apply(Change::HandOver { partition: 3, epoch, to: Some(2) });
    let (_, changes) = fixture.look();
    assert_eq!(changes, [Change::Several(vec![Change::HandedOver { partition: 3, period, to: 2 }])]);
    assert_eq!(fixture.role(3), Some(Role::Demoting));
    fixture.apply(changes[0].clone());
    assert_eq!(fixture.role(3), Some(Role::Replica));
}

#[test]
fn a_finished_copy_is_reported_with_the_next_unless_that_takes_long_or_the_node_stops() {
    let mut fixture = Fixture::new();
    let stream = fixture.finish_one_of_two();
    stream.ack(stream.end());
    assert_eq!(fixture.reports(), [3]);

    let mut fixture = Fixture::new();
    fixture.finish_one_of_two();
    fixture.now_ns += 199 * MS;
    assert!(fixture.reports().is_empty());
    fixture.now_ns += MS;
    assert_eq!(fixture.reports(), [3]);

    let mut fixture = Fixture::new();
    fixture.finish_one_of_two();
    fixture.reconciler.hand_over_all(&fixture.map);
    assert_eq!(fixture.reports(), [3]);
}

#[test]
fn a_finished_copy_that_has_to_be_made_again_is_not_reported() {
    let mut fixture = Fixture::new();
    fixture.finish_one_of_two();
    let epoch = fixture.map.partitions[3].epoch;
    fixture.apply(Change::DropCopy { partition: 3, epoch, node: 2 });
    fixture.begin_copy(3);
    fixture.now_ns += 1000 * MS;
    assert_eq!((fixture.reports(), fixture.reports()), (vec![], vec![]));
}

/// If all copies were synced at once, changes that clients wait for would queue behind megabytes of them.
#[test]
fn copies_are_synced_one_after_the_other() {
    let mut fixture = Fixture::new();
    [3, 4].into_iter().for_each(|number| fixture.begin_long_copy(number));
    let ends = |fixture: &Fixture| {
        [3, 4].map(|number| {
            let mut partition = fixture.state.keyspace.enter(number);
            partition
                .replication
                .as_mut()
                .and_then(|replication| replication.replica(2))
                .filter(|replica| replica.last > 0)
                .map(|replica| !replica.is_syncing())
        })
    };
    let (streams, _) = fixture.look();
    assert_eq!(ends(&fixture), [Some(false), None]);
    fixture.look();
    assert_eq!(ends(&fixture), [Some(false), None]);
    streams[0].ack(streams[0].end());
    fixture.look();
    assert_eq!(ends(&fixture), [Some(true), Some(false)]);
}

#[test]
fn replica_without_progress_is_cut_off() {
    let mut fixture = Fixture::new();
    fixture.begin_copy(3);
    let (streams, _) = fixture.look();
    fixture.now_ns += ACK_TIMEOUT_NS + MS;
    let (_, changes) = fixture.look();
    let cut = Change::Cut { primary: 1, incarnation: 10, replica: 2 };
    assert_eq!(changes, std::slice::from_ref(&cut));
    assert!(streams[0].is_broken() && !streams[0].is_over());
    drop(fixture.reconciler.proposed(Reason::Care, &cut, Some(Outcome::Changed)));
    assert!(fixture.look().1.is_empty());
    fixture.apply(cut);
    assert!(streams[0].is_over());
}

/// Under overload, an acknowledgement waits behind the backlog of its link. That must not cut off a copy that is catching up.
#[test]
fn a_replica_that_sends_other_things_gets_more_time() {
    for (is_heard_until_s, expected_s) in [(100, 7), (3, 5)] {
        let mut fixture = Fixture::new();
        fixture.begin_copy(3);
        let (streams, _) = fixture.look();
        let broken_after_s = (1..100).find(|second| {
            fixture.now_ns += 1000 * MS;
            if *second <= is_heard_until_s {
                streams[0].note_traffic();
            }
            fixture.look();
            streams[0].is_broken()
        });
        assert_eq!(broken_after_s, Some(expected_s));
    }
}

/// A slow command at either end must not cost the replica its copies.
#[test]
fn a_busy_node_is_waited_for_until_it_seems_to_hang() {
    for is_own in [true, false] {
        let mut fixture = Fixture::new();
        fixture.begin_copy(3);
        let (streams, _) = fixture.look();
        if is_own {
            fixture.state.cluster.beat(0, fixture.now_ns);
        }
        let broken_after_s = (1..100).find(|_| {
            fixture.now_ns += 1000 * MS;
            if !is_own {
                fixture.state.cluster.busy.note(2, fixture.now_ns);
            }
            fixture.look();
            streams[0].is_broken()
        });
        assert_eq!(broken_after_s, Some(62));
    }
}

/// An overloaded primary needs many slow turns to send a record and to read its answer.
#[test]
fn a_replica_gets_more_time_while_its_primary_lags() {
    for (beat_ms, expected_ms) in [(100, 1600), (300, 4800)] {
        let mut fixture = Fixture::new();
        fixture.begin_copy(3);
        let (streams, _) = fixture.look();
        fixture.state.cluster.beat(0, fixture.now_ns);
        let broken_after_ms = (1..100).map(|nth| nth * beat_ms).find(|_| {
            fixture.now_ns += beat_ms * MS;
            fixture.state.cluster.beat(0, fixture.now_ns);
            fixture.look();
            streams[0].is_broken()
        });
        assert_eq!(broken_after_ms, Some(expected_ms));
    }
}

/// The new map may arrive before the answer that a replica is cut off. The replica's next copy must still be cut off or
/// replaced, without a further change of the map.
#[test]
fn replica_is_cut_off_again_after_a_late_answer() {
    let mut fixture = Fixture::new();
    let cut = Change::Cut { primary: 1, incarnation: 10, replica: 2 };
    fixture.begin_copy(3);
    for _ in 0..2 {
        let (streams, _) = fixture.look();
        streams[0].break_off();
        assert_eq!(fixture.look().1, std::slice::from_ref(&cut));
        fixture.apply(cut.clone());
        fixture.begin_copy(3);
        drop(fixture.reconciler.proposed(Reason::Care, &cut, Some(Outcome::Changed)));
    }
}

/// An entry that does not fit must not cut the replica off from the other partitions of its primary.
#[test]
fn a_refused_entry_is_not_confirmed_and_costs_only_its_own_copy() {
    let mut fixture = Fixture::new();
    [3, 4].into_iter().for_each(|partition| fixture.copy(partition));
    let epoch = fixture.map.partitions[3].epoch;
    let refused = fixture.write(3);
    let other = fixture.write(4);
    let stream = fixture.refuse(3, epoch);
    // Hint holders are of no use to a copy that lacks an entry.
    stream.keep(stream.end());
    fixture.now_ns += 10 * ACK_TIMEOUT_NS;
    let drop = Change::Several(vec![Change::DropCopy { partition: 3, epoch, node: 2 }]);
    assert_eq!(fixture.look().1, std::slice::from_ref(&drop));
    fixture.reconciler.proposed(Reason::Care, &drop, Some(Outcome::Changed));
    fixture.now_ns += 10 * ACK_TIMEOUT_NS;
    fixture.look();
    assert!(
        refused.is_pending() && !stream.is_broken(),
        "only the map tells that this node is still the primary"
    );
    fixture.apply(drop);
    fixture.look();
    assert!(!refused.is_pending() && !other.is_pending() && !stream.is_broken() && !stream.is_over());
    assert_eq!(fixture.map.partitions[4].in_sync, [1, 2]);
}

#[test]
fn an_entry_that_is_refused_as_its_primary_is_deposed_is_never_confirmed() {
    let mut fixture = Fixture::new();
    let epoch = fixture.copy_first(3);
    let mut waits = fixture.write(3);
    fixture.refuse(3, epoch);
    fixture.apply(Change::Down(1));
    fixture.look();
    assert_eq!(waits.poll(&mut Context::from_waker(std::task::Waker::noop())), Poll::Ready(false));
}

#[test]
fn stopping_node_hands_over_copied_partitions() {
    let mut fixture = Fixture::new();
    let drain = Change::Drain { node: 1, drain: true };
    // What only this node has is copied first.
    assert_eq!(fixture.reconciler.hand_over_all(&fixture.map), Some(Change::Several(vec![drain.clone()])));
    let epoch = fixture.begin_copy(3);
    let period = fixture.map.partitions[3].period();
    fixture.apply(Change::InSync { primary: 1, caught_up: vec![(3, period, 2)] });
    let hand_over = Change::HandOver { partition: 3, epoch, to: Some(2) };
    assert_eq!(fixture.reconciler.hand_over_all(&fixture.map), Some(Change::Several(vec![drain, hand_over])));
    fixture.apply(Change::Drain { node: 2, drain: true });
    assert_eq!(fixture.reconciler.hand_over_all(&fixture.map), None);
}

/// A node that is taken out and readmitted during a pause may lose one of two partitions. The replicas of the other
/// must not be cut off with it, or every write there would fail.
#[test]
fn losing_a_partition_leaves_the_others_served() {
    let mut fixture = Fixture::new();
    [3, 4].into_iter().for_each(|partition| fixture.copy(partition));
    let period = fixture.map.partitions[3].period();
    fixture.map.apply(Change::HandOver { partition: 3, epoch: period.epoch, to: Some(2) });
    fixture.apply(Change::HandedOver { partition: 3, period, to: 2 });
    assert_eq!((fixture.role(3), fixture.role(4)), (Some(Role::Replica), Some(Role::Promoting)));
    let epoch = fixture.map.partitions[4].epoch;
    let asked = fixture.reconciler.look(&fixture.state, fixture.now_ns);
    let [Action::AskPositions { node: 2, questions }] = &asked[..] else { panic!("it is asked") };
    // The epoch's first entry, and the one that stands for the changes before the copy.
    assert_eq!(questions[..], [Question { partition: 4, epoch, last: EntryId { epoch, sequence: 2 } }]);
    let alike =
        [Position { last: Some(EntryId { epoch, sequence: 2 }), further: vec![], recall: Recall::All }];
    let actions =
        fixture.reconciler.told_positions(&fixture.state, 2, questions, Some(&alike), fixture.now_ns);
    assert!(matches!(&actions[..], [Action::Send(stream)] if !stream.is_over()));
    assert_eq!(fixture.role(4), Some(Role::Primary));
}

/// After a cut of 30 s, hint holders may still run. A successor must not serve without what they have acknowledged.
#[test]
fn hint_holders_that_may_run_are_waited_for() {
    let hint_holders = VecSet::from([1, 2, 3]);
    let promotion = Promotion::new(2, EntryId { epoch: 1, sequence: 0 }, 0, hint_holders);
    assert!(
        promotion.awaits_hint_holders(2, CUT_OFF_TIMEOUT_NS - 1)
            && !promotion.awaits_hint_holders(2, CUT_OFF_TIMEOUT_NS)
    );
}

/// Hint holders whose processes have certainly ended have nothing left to tell.
#[test]
fn hint_holders_that_can_never_answer_are_not_waited_for() {
    let mut promotion = Promotion::new(2, EntryId { epoch: 1, sequence: 0 }, 0, VecSet::from([1, 2, 3]));
    promotion.gone.insert(3);
    assert!(promotion.awaits_hint_holders(2, 0), "the first may only be cut off");
    promotion.gone.insert(1);
    assert!(!promotion.awaits_hint_holders(2, 0));
}

/// Freeing a large partition takes seconds, in which the member's thread would renew no lease.
#[test]
fn given_up_partitions_are_freed_on_another_thread() {
    let mut fixture = Fixture::new();
    fixture.copy(3);
    let extras = Extras { expires_at: None, client_flags: 0, cas: 0 };
    fixture.state.keyspace.enter(3).dbs[0].insert(Entry::new(b"k", Payload::Inline(b"v"), extras), 0);
    let period = fixture.map.partitions[3].period();
    fixture.apply(Change::HandOver { partition: 3, epoch: period.epoch, to: Some(2) });
    fixture.apply(Change::HandedOver { partition: 3, period, to: 2 });
    fixture.apply(Change::Copies(1));
    assert_eq!(fixture.state.lazyfree.pending(), 0);
    let epoch = fixture.map.partitions[3].epoch;
    fixture.apply(Change::DropCopy { partition: 3, epoch, node: 1 });
    assert_eq!((fixture.role(3), fixture.state.lazyfree.pending()), (Some(Role::None), 1));
    assert!(fixture.state.keyspace.is_empty());
}

/// If the thread that renews leases waited for the script, the node would lose all its partitions.
#[test]
fn losing_a_partition_does_not_wait_for_scripts_in_others() {
    let mut fixture = Fixture::new();
    [3, 4].into_iter().for_each(|partition| fixture.copy(partition));
    let period = fixture.map.partitions[3].period();
    fixture.map.apply(Change::HandOver { partition: 3, epoch: period.epoch, to: Some(2) });
    fixture.map.apply(Change::HandedOver { partition: 3, period, to: 2 });
    let script = fixture.state.keyspace.enter(4);
    let map = Arc::new(fixture.map.clone());
    drop(fixture.reconciler.adopt(&fixture.state, Arc::clone(&map), fixture.now_ns));
    assert!(fixture.reconciler.look(&fixture.state, fixture.now_ns).is_empty());
    assert_eq!(script.replication.as_ref().map(|replication| replication.role), Some(Role::Primary));
    drop(script);
    let asked = fixture.reconciler.look(&fixture.state, fixture.now_ns);
    assert!(matches!(&asked[..], [Action::AskPositions { node: 2, questions }] if questions.len() == 1));
    assert_eq!(fixture.role(4), Some(Role::Promoting));
}

/// A long script leaves its partitions for a moment to let other requests run. If one were handed over then, the
/// script's later writes would be acknowledged and lost.
#[test]
fn partitions_of_a_paused_script_are_not_handed_over() {
    let mut fixture = Fixture::new();
    let epoch = fixture.copy_first(3);
    fixture.state.keyspace.enter(3).is_paused = true;
    fixture.apply(Change::HandOver { partition: 3, epoch, to: Some(2) });
    assert!(fixture.look().1.is_empty());
    assert_eq!(fixture.role(3), Some(Role::Primary));
    fixture.state.keyspace.enter(3).is_paused = false;
    let period = fixture.map.partitions[3].period();
    assert_eq!(fixture.look().1, [Change::Several(vec![Change::HandedOver { partition: 3, period, to: 2 }])]);
    assert_eq!(fixture.role(3), Some(Role::Demoting));
}

/// A distributed transaction whose partition stops being served can neither continue nor be undone, and all requests
/// would wait until its reservation runs out.
#[test]
fn a_partition_is_handed_over_between_transactions() {
    let mut fixture = Fixture::new();
    let epoch = fixture.copy_first(3);
    let period = fixture.map.partitions[3].period();
    let id = TransactionId { node: 2, number: 7 };
    fixture.state.keyspace.enter(3).ledger_mut().lock(id, 1, KeyLocks::on(b"k", Mode::Write), fixture.now_ns);
    fixture.apply(Change::HandOver { partition: 3, epoch, to: Some(2) });
    assert!(fixture.look().1.is_empty());
    let is_closing = |fixture: &Fixture| {
        fixture.state.keyspace.enter(3).replication.as_ref().is_some_and(|replication| replication.is_closing)
    };
    assert_eq!((fixture.role(3), is_closing(&fixture)), (Some(Role::Primary), true));
    assert!(fixture.state.keyspace.enter(3).release(id));
    assert_eq!(fixture.look().1, [Change::Several(vec![Change::HandedOver { partition: 3, period, to: 2 }])]);
    assert_eq!(fixture.role(3), Some(Role::Demoting));
    fixture.apply(Change::HandOver { partition: 3, epoch, to: None });
    assert_eq!((fixture.role(3), is_closing(&fixture)), (Some(Role::Primary), false));
}

/// A node that catches up after the keys are first sent must not take over without them.
#[test]
fn keys_without_replicas_are_sent_again_if_another_node_is_to_take_over() {
    let mut node = Fixture::new();
    metadata::samples::admit(&mut node.map, member(3));
    let cache = metadata::Setting::Directive("cache".into());
    node.apply(Change::Set(vec![(cache, Some(b"pages db=0 replicated=no".to_vec()))]));
    let epoch = node.copy_first(3);
    node.state.keyspace.enter(3).dbs[0]
        .insert(Entry::new(b"only here", Payload::Int(1), Extras::default()), 0);
    node.apply(Change::HandOver { partition: 3, epoch, to: Some(2) });
    // An open transaction keeps the partition served.
    node.state.keyspace.enter(3).ledger_mut().lock(
        TransactionId { node: 2, number: 7 },
        1,
        KeyLocks::WHOLE,
        0,
    );
    node.look();
    assert!(!node.state.keyspace.enter(3).has_keys_to_move());

    node.apply(Change::AddCopy { partition: 3, epoch, node: 3 });
    let stream = node.look().0.remove(0);
    stream.ack(stream.end());
    let in_sync = node.look().1.remove(0);
    node.apply(in_sync.clone());
    node.reconciler.proposed(Reason::Care, &in_sync, Some(Outcome::Changed));
    node.apply(Change::HandOver { partition: 3, epoch, to: Some(3) });
    node.look();
    assert!(
        stream.unacked(3).iter().any(|(_, entry)| entry.effects.windows(9).any(|key| key == b"only here"))
    );
}

/// Two successive primaries each write an entry with the same number, and each dies when only one replica has it. A
/// next primary that compared only numbers would leave the replicas different for good.
#[test]
fn entries_of_one_number_may_differ() {
    let mut fixture = Fixture::new();
    let epoch = 5;
    // Adopt the first epoch to get a live copy. A process that starts in a later epoch has none.
    fixture.reconciler.adopt(&fixture.state, Arc::new(fixture.map.clone()), fixture.now_ns);
    fixture.map.partitions[3].epoch = epoch;
    fixture.map.apply(Change::AddCopy { partition: 3, epoch, node: 2 });
    let period = fixture.map.partitions[3].period();
    fixture.apply(Change::InSync { primary: 1, caught_up: vec![(3, period, 2)] });
    if let Some(replication) = &mut fixture.state.keyspace.enter(3).replication {
        replication.sequence = 12;
        replication.made_in = 3;
    }
    assert_eq!(fixture.role(3), Some(Role::Promoting));
    let told =
        [Position { last: Some(EntryId { epoch: 4, sequence: 12 }), further: vec![], recall: Recall::All }];
    let asked = [Question { partition: 3, epoch, last: EntryId { epoch: 3, sequence: 12 } }];
    let actions = fixture.reconciler.told_positions(&fixture.state, 2, &asked, Some(&told), fixture.now_ns);
    let [Action::Send(stream)] = &actions[..] else { panic!("a stream begins") };
    fixture.look();
    assert_eq!(stream.end(), 4, "all there is, is sent, and the first entry of the epoch");
}

#[test]
fn a_hint_holder_tells_much_in_parts() {
    let mut fixture = Fixture::new();
    fixture.apply(Change::Keeper { node: 1, keeps: true });
    let epoch = fixture.map.partitions[3].epoch;
    let entry = |sequence| LogEntry { id: EntryId { epoch, sequence }, effects: vec![0; 200 << 10] };
    fixture.state.hints.add((2, 7), (1..=5).map(|sequence| (3, entry(sequence))).collect(), 0);
    let mut last = EntryId { epoch, sequence: 0 };
    for (end, is_part) in [(2, true), (4, true), (5, false)] {
        let told =
            positions(&fixture.state, &[Question { partition: 3, epoch, last }]).expect("it knows its role");
        last = told[0].further.last().expect("there are more").id;
        assert_eq!((last.sequence, told[0].recall == Recall::Part), (end, is_part));
    }
}

/// Sending the whole partition at once would hold up the thread that renews leases.
#[test]
fn a_replica_is_filled_little_by_little_before_its_partition_is_served() {
    let mut fixture = Fixture::new();
    fixture.copy(3);
    for key in 0..40u8 {
        let value = Payload::Shared(Arc::new(vec![b'x'; 200_000].into()));
        let extras = Extras { expires_at: None, client_flags: 0, cas: 0 };
        fixture.state.keyspace.enter(3).dbs[0].insert(Entry::new(&[key], value, extras), 0);
    }
    let assignment = fixture.map.partitions[3].clone();
    if let Some(replication) = &mut fixture.state.keyspace.enter(3).replication {
        replication.role = Role::Promoting;
        replication.sequence = 12;
        replication.replicas.clear();
    }
    let last = EntryId { epoch: 0, sequence: 12 };
    fixture
        .reconciler
        .promoting
        .insert(3, Promotion::new(assignment.epoch, last, fixture.now_ns, VecSet::new()));
    let asked = [Question { partition: 3, epoch: assignment.epoch, last }];
    let told =
        [Position { last: Some(EntryId { epoch: 0, sequence: 11 }), further: vec![], recall: Recall::All }];
    drop(fixture.reconciler.told_positions(&fixture.state, 2, &asked, Some(&told), fixture.now_ns));
    let stream = fixture.reconciler.stream(&fixture.state, 2, fixture.now_ns);
    fixture.look();
    let mut turns = 0;
    while fixture.role(3) == Some(Role::Promoting) {
        assert!(stream.unsent_bytes() < 3 << 20);
        assert!(stream.frame_after(stream.end() - 1).is_some());
        drop(fixture.reconciler.look(&fixture.state, fixture.now_ns));
        turns += 1;
    }
    assert_eq!((fixture.role(3), turns), (Some(Role::Primary), 3));
    let mut waits = Waits::default();
    if let Some(replication) = &fixture.state.keyspace.enter(3).replication {
        replication.add_waits(&mut waits, false);
    }
    assert!(!waits.is_empty(), "answers wait for the last part");
}

/// During a primary's pause, one of its replicas may take its place. Its request to cut off a replica is then granted,
/// as it affects no partition. That is no permission to acknowledge writes which the replica lacks.
#[test]
fn a_replica_is_done_without_only_once_the_map_says_so() {
    let mut fixture = Fixture::new();
    fixture.begin_copy(3);
    let (streams, _) = fixture.look();
    streams[0].break_off();
    let (_, cuts) = fixture.look();
    drop(fixture.reconciler.proposed(Reason::Care, &cuts[0], Some(Outcome::Unchanged)));
    assert!(!streams[0].is_over(), "it is not known yet why nothing changed");
}

/// A primary may have to sync a copy again after it has reported it as caught up, and before it learns that the copy
/// counts as in sync. Writes that only the primary has must not be acknowledged meanwhile.
#[test]
fn replies_wait_for_a_reported_replica_during_its_resync() {
    let mut fixture = Fixture::new();
    fixture.begin_copy(3);
    let (streams, _) = fixture.look();
    streams[0].ack(streams[0].end());
    let (_, changes) = fixture.look();
    assert!(matches!(changes[..], [Change::InSync { .. }]));
    // The loss of another partition ends all streams.
    fixture.map.partitions[4].in_sync = vec![2];
    fixture.map.partitions[4].epoch += 1;
    fixture.apply(Change::Keeper { node: 1, keeps: true });
    assert_eq!(fixture.role(3), Some(Role::Promoting));
    drop(fixture.look());
    let mut waits = Waits::default();
    if let Some(replication) = &fixture.state.keyspace.enter(3).replication {
        replication.add_waits(&mut waits, false);
    }
    assert!(!waits.is_empty());
}

/// A primary without replicas must not leave its changed partition at the last entry of its predecessor. At the next
/// failover, a hint holder could otherwise add the predecessor's following entry, which nobody has acknowledged.
#[test]
fn what_an_earlier_primary_left_with_a_hint_holder_does_not_follow_changes_without_replicas() {
    let mut fixture = Fixture::new();
    fixture.apply(Change::Keeper { node: 1, keeps: true });
    let epoch = fixture.map.partitions[3].epoch;
    let left = LogEntry { id: EntryId { epoch: epoch - 1, sequence: 1 }, effects: vec![1] };
    fixture.state.hints.add((2, 7), vec![(3, left)], 0);
    let follows = |last| fixture.state.hints.recall(3, epoch + 1, last).len();
    assert_eq!(follows(EntryId { epoch: epoch - 1, sequence: 0 }), 1);
    let last =
        fixture.state.keyspace.enter(3).replication.as_ref().map(|replication| replication.last_entry());
    assert_eq!((fixture.role(3), last.map(follows)), (Some(Role::Primary), Some(0)));
}

/// A client is answered because hint holders, this primary among them, have an entry that the replica lacks. If this
/// node forgot the entry on losing another partition, a later primary would start without it.
#[test]
fn what_a_replica_lacks_is_kept_when_another_partition_is_lost() {
    let mut fixture = Fixture::new();
    [3, 4].into_iter().for_each(|partition| fixture.copy(partition));
    let written = fixture.state.keyspace.enter(3).replication.as_mut().map(|replication| {
        replication.effects().push(1);
        replication.commit(3);
        replication.last_entry()
    });
    let written = written.expect("it is a member");
    let period = fixture.map.partitions[4].period();
    fixture.map.apply(Change::HandOver { partition: 4, epoch: period.epoch, to: Some(2) });
    fixture.apply(Change::HandedOver { partition: 4, period, to: 2 });
    let before = EntryId { sequence: written.sequence - 1, ..written };
    let kept = fixture.state.hints.recall(3, written.epoch + 1, before);
    assert_eq!(kept.iter().map(|entry| entry.id).collect::<Vec<_>>(), [written]);
}

/// This also holds for a partition with only a tombstone, or a late write could bring its key back.
#[test]
fn a_move_includes_tombstones() {
    let mut node = Fixture::new();
    let cache = metadata::Setting::Directive("cache".into());
    node.apply(Change::Set(vec![(cache, Some(b"pages db=0 replicated=no".to_vec()))]));
    let epoch = node.copy_first(3);
    let tombstone = crate::store::db::Tombstone { until_ms: 1 << 50, run: 0 };
    node.state.keyspace.enter(3).dbs[0].put_remains(tombstone.entry(b"deleted"), 0);
    node.apply(Change::HandOver { partition: 3, epoch, to: Some(2) });
    node.look();
    let sent = node.reconciler.stream(&node.state, 2, node.now_ns).unacked(3);
    assert!(sent.iter().any(|(_, entry)| entry.effects.windows(7).any(|key| key == b"deleted")));
}

/// If a catch-up ended after the report of the hand-over, its last part would arrive under the next map. The node would
/// then count as deposed, and lose all its streams.
#[test]
fn no_catch_up_goes_on_during_a_hand_over() {
    let mut node = Fixture::new();
    metadata::samples::admit(&mut node.map, member(3));
    let epoch = node.copy_first(3);
    node.apply(Change::AddCopy { partition: 3, epoch, node: 3 });
    node.apply(Change::HandOver { partition: 3, epoch, to: Some(2) });
    let handed_over = node.look().1.remove(0);
    let stream = node.reconciler.stream(&node.state, 3, node.now_ns);
    node.apply(handed_over);
    assert_eq!((node.role(3), stream.end(), stream.is_lost()), (Some(Role::Replica), 0, false));
}
