//! What replicas get of distributed transactions. All keys lie in the partition of `{t}`.

use super::*;
use crate::state::transaction::{
    self, Ballot, Call, Expect, KeyLocks, Mode, Prepared, Sequencer, Share, Stage, Status, StoredChange,
    Terms, TransactionId, Vote,
};

fn id(number: u64) -> TransactionId {
    TransactionId { node: 3, number }
}

fn number() -> u8 {
    partition_of(b"{t}")
}

fn words(line: &str) -> OwnedArgs {
    line.split(' ').map(str::as_bytes).collect()
}

/// Has transaction `id` lock the key of a command and change it in place, as a participant does.
fn run_in(state: &State, id: TransactionId, line: &str) {
    let owned = words(line);
    let args = owned.as_args();
    let row = table::find(args).expect("a command");
    let mut partition = state.keyspace.enter(number());
    partition.ledger_mut().lock(id, 1, KeyLocks::on(&args[1], Mode::Write), 0);
    partition.resume(number(), id);
    let mut context = RequestContext {
        state,
        stats: state.stats.worker(0),
        client: &mut peer(state, u64::MAX, None),
        out: &mut Output::new(Proto::Resp2),
        clock: &mut Clock::new(),
        pause: None,
    };
    let mut keys = context.keys(Held::inline([(number(), partition)]), Routed::new());
    let ran =
        keys.undoably(row.command, args, |keys| crate::engine::run::execute(&mut context, row, args, keys));
    assert!(matches!(ran, Ok(Ok(()))), "{line}");
    let (mut held, _) = keys.into_held_and_ready();
    assert!(held[0].1.set_effects_aside(), "{line}");
    held[0].1.suspend();
}

#[test]
fn undoing_a_transaction_leaves_the_other_changes_of_its_partition() {
    let stream = ReplicationStream::new(2, 1);
    let (primary, replica) = (node(Role::Primary, Some(&stream)), node(Role::Replica, None));
    let mut client = peer(&primary, u64::MAX, None);
    run(&primary, &mut client, "MSET {t}a 1 {t}b 1 {t}c 1");
    for (owner, line) in [(1, "INCR {t}a"), (2, "INCR {t}b"), (1, "DEL {t}c"), (2, "INCR {t}b")] {
        run_in(&primary, id(owner), line);
        run(&primary, &mut client, "INCR {t}plain");
    }
    run_in(&primary, id(1), "SET {t}new 1");

    let mut partition = primary.keyspace.enter(number());
    assert!(partition.release(id(1)) && partition.is_dirty());
    partition.resume(number(), id(2));
    partition.ledger_mut().remove(id(2));
    let effects = partition.keep_changes(&primary);
    partition.effect(|out| out.extend(effects));
    partition.tell_copies(number());
    assert!(!partition.is_dirty() && !partition.is_reserved());
    drop(partition);

    let reply = run(&primary, &mut client, "MGET {t}a {t}b {t}c {t}plain {t}new");
    assert_eq!(reply, b"*5\r\n$1\r\n1\r\n$1\r\n3\r\n$1\r\n1\r\n$1\r\n4\r\n$-1\r\n");
    apply(&replica, &stream);
    assert_eq!(contents(&primary), contents(&replica));
}

fn change() -> StoredChange {
    let mut effects = Vec::new();
    effect::write_command(&mut effects, 0, 1, [&b"SET"[..], b"{t}a", b"1"].into_iter());
    StoredChange::new(effects, &[], 0, &[])
}

/// A replica that has got a full sync of the `source`.
fn synced(source: &mut Partition) -> State {
    let copy = node(Role::Replica, None);
    let stream = ReplicationStream::new(2, 1);
    source.begin_full_sync(number(), &stream);
    while source.continue_catch_up(number(), 2, 200).is_some() {}
    follow(&copy, &mut Follower::new(&copy, 1), &stream);
    assert_eq!(copy.keyspace.enter(number()).ledger_effects(), source.ledger_effects());
    copy
}

/// Has a `copy` commit the `prepared` transactions, of which one has the [`change`], and forget the `decided` one.
fn assert_finishes(copy: &State, prepared: &[TransactionId], decided: TransactionId) {
    assert!(contents(copy).is_empty());
    let mut effects = Vec::new();
    prepared.iter().for_each(|id| effect::write_finish(&mut effects, *id, true));
    effect::write_forget(&mut effects, decided);
    let mut replayer = Replayer::new(copy);
    let partition = copy.keyspace.enter(number());
    assert_eq!(replayer.apply(copy, copy.stats.worker(0), number(), partition, &effects), Ok(()));
    assert!(copy.keyspace.enter(number()).ledger_mut().is_empty());
    assert_eq!(contents(copy).len(), 1, "only the prepared change is applied");
}

#[test]
fn a_full_sync_carries_votes_shares_and_decisions() {
    let source = node(Role::Primary, None);
    let mut partition = source.keyspace.enter(number());
    let ledger = partition.ledger_mut();
    let voted = |change, share: Option<Share>| {
        let ballot = Ballot { partitions: PartitionSet::ALL, decider: None, is_ordered: share.is_some() };
        let terms = Terms::Vote(Vote { ballot, share, results: vec![4], announcement: None });
        Stage::Prepared(Box::new(Prepared { change, terms }))
    };
    let calls =
        vec![Call { db: 0, args: words("INCR {t}b"), resp3: false, in_script: false, expect: Expect::Reply }];
    let share = Share { caller: transaction::Caller::default(), calls: calls.clone() };
    let place = Some(Sequencer::default().propose(1, 0));
    let record = transaction::Record { place, results: vec![4], ..Default::default() };
    ledger.lock(id(0), 1, KeyLocks::on(b"{t}a", Mode::Write), 0);
    ledger.lock(id(1), 1, KeyLocks::on(b"{t}b", Mode::Ordered), 0);
    ledger.lock(id(2), 1, KeyLocks::on(b"{t}c", Mode::Write), 0);
    ledger.claims[0].stage = voted(change(), None);
    ledger.claims[1].stage = voted(StoredChange::default(), Some(share));
    ledger.claims[1].place = place;
    ledger
        .decisions
        .insert(id(3), Decision { partitions: PartitionSet::ALL, record: Some(record.clone()), since_ns: 0 });

    let copy = synced(&mut partition);
    let mut copied = copy.keyspace.enter(number());
    let ledger = copied.ledger_mut();
    assert!(ledger.pins(0, b"{t}a") && !ledger.pins(0, b"{t}c"));
    assert_eq!(ledger.claims[1].vote().unwrap().share.as_ref().unwrap().calls, calls);
    assert_eq!(ledger.status(id(1)), Status::Voted(record.clone()));
    assert_eq!(ledger.status(id(2)), Status::Aborted, "it has not voted");
    assert_eq!(ledger.status(id(3)), Status::Committed(record));
    drop(copied);
    assert_finishes(&copy, &[id(0), id(1)], id(3));
}

#[test]
fn a_full_sync_carries_two_phase_commits() {
    let source = node(Role::Primary, None);
    let mut partition = source.keyspace.enter(number());
    let ledger = partition.ledger_mut();
    ledger.follow_prepare(id(0), 7, change(), 0);
    ledger.follow_partners(vec![7, number()]).unwrap();
    ledger
        .decisions
        .insert(id(1), Decision { partitions: PartitionSet::from_iter([1, 2]), record: None, since_ns: 0 });
    let copy = synced(&mut partition);
    assert!(copy.keyspace.enter(number()).is_locked_whole());
    assert_finishes(&copy, &[id(0)], id(1));
}
