mod formats;

use super::Mode::{Ordered, Read, Write};
use super::*;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::sync::ticket::Ticket;

const SECOND: u64 = 1_000_000_000;

fn id(number: u64) -> TransactionId {
    TransactionId { node: 1, number }
}

fn place(tick: u64) -> Place {
    Sequencer::default().propose(1, tick * 1000)
}

fn lock(key: u64, mode: Mode) -> Use {
    Use { partition: 0, key: Some(key), mode }
}

fn keys(all: &[(u64, Mode)]) -> KeyLocks {
    let mut locks = Locks::from_iter(all.iter().map(|&(key, mode)| lock(key, mode)));
    locks.0.remove(&0).unwrap()
}

impl KeyLocks {
    /// The lock on one `key` of database 0.
    pub(crate) fn on(key: &[u8], mode: Mode) -> KeyLocks {
        keys(&[(fingerprint(0, key), mode)])
    }
}

/// A ledger in which transactions 0, 1, ... hold one key each.
fn ledger_of(all: &[(u64, Mode)]) -> Ledger {
    let mut ledger = Ledger::default();
    for (number, key) in (0..).zip(all) {
        ledger.lock(id(number), 1, keys(&[*key]), 0);
    }
    ledger
}

fn voted(vote: Vote) -> Stage {
    Stage::Prepared(Box::new(Prepared { change: StoredChange::default(), terms: Terms::Vote(vote) }))
}

#[test]
fn only_readers_or_ordered_transactions_share_a_key() {
    for one in [Read, Write, Ordered] {
        let held = Locks::from_iter([lock(1, one), lock(2, one)]);
        let excludes = |wanted: Use| {
            let wanted = Locks::from_iter([wanted]);
            assert_eq!(held.excludes(&wanted), wanted.excludes(&held));
            held.excludes(&wanted)
        };
        for other in [Read, Write, Ordered] {
            let is_shared = matches!((one, other), (Read, Read) | (Ordered, Ordered));
            assert_eq!(excludes(lock(2, other)), !is_shared, "{one:?}, {other:?}");
            assert!(!excludes(lock(3, other)));
        }
        assert!(excludes(Use::whole(0)) && !excludes(Use::whole(1)));
    }
}

#[test]
fn locks_only_get_stronger() {
    let mut locks = Locks::from_iter([lock(1, Read), lock(2, Ordered)]);
    assert!(locks.allow(lock(1, Read)) && locks.allow(lock(2, Write)));
    assert!(!locks.allow(lock(1, Write)) && !locks.allow(lock(3, Read)) && !locks.allow(Use::whole(0)));
    assert_eq!([Read, Write, Read].map(|mode| locks.add(lock(1, mode))), [false, true, false]);
    assert!(locks.allow(lock(1, Write)));
    assert!(locks.add(Use::whole(0)) && !locks.add(lock(3, Write)));
    assert_eq!(Vec::from_iter(locks.iter()), [Use::whole(0)]);
}

#[test]
fn proposals_rise_above_the_horizon_whatever_the_clock_says() {
    let sequencer = Sequencer::default();
    let first = sequencer.propose(1, SECOND);
    assert!(sequencer.propose(1, 0) > first);
    assert!(sequencer.horizon(1) < first, "a proposal raises no horizon");
    let foreign = Sequencer::default().propose(2, 5 * SECOND);
    sequencer.raise(foreign);
    sequencer.raise(first);
    assert_eq!(sequencer.horizon(1), foreign);
    assert!(sequencer.propose(1, 0) > foreign);
}

#[test]
fn a_node_with_a_newer_map_needs_no_raising() {
    let sequencer = Sequencer::default();
    assert!(sequencer.horizon(2) > place(1_000_000));
    assert!(sequencer.propose(2, 0) > sequencer.horizon(2));
}

#[test]
fn rivals_are_the_other_holders_of_a_key() {
    let mut ledger = ledger_of(&[(7, Read), (7, Read), (8, Write), (9, Ordered)]);
    ledger.claims[3].stage = Stage::Unconfirmed;
    let rivals = |locks: &KeyLocks| Vec::from_iter(ledger.rivals(id(0), locks).map(|claim| claim.id));
    assert!(rivals(&keys(&[(7, Read), (9, Write)])).is_empty());
    assert_eq!(rivals(&keys(&[(7, Write)])), [id(1)]);
    assert_eq!(rivals(&keys(&[(8, Read)])), [id(2)]);
    assert_eq!(rivals(&KeyLocks::WHOLE), [id(1), id(2)]);
}

#[test]
fn turns_on_a_key_go_by_place_and_then_by_identifier() {
    let mut ledger = ledger_of(&[(7, Ordered), (7, Ordered), (7, Ordered), (8, Ordered)]);
    for (claim, tick) in ledger.claims.iter_mut().zip(1..) {
        claim.place = Some(place(tick));
    }
    assert_eq!([0, 3].map(|number| ledger.shared_keys(id(number)).next()), [Some(7), None]);
    let behind = |ledger: &mut Ledger| [0, 1, 2, 3].map(|number| ledger.predecessor(id(number)).is_some());
    assert_eq!(behind(&mut ledger), [false, true, true, false]);
    // Another node has proposed a higher place.
    assert!(ledger.put_at(id(0), place(3)));
    assert!(!ledger.put_at(id(0), place(3)));
    assert_eq!(behind(&mut ledger), [true, false, true, false]);
    ledger.claims[1].stage = Stage::Unconfirmed;
    assert_eq!(behind(&mut ledger), [false, false, true, false]);
}

#[test]
fn a_request_clashes_only_with_locks_that_exclude_it() {
    let mut ledger = ledger_of(&[(7, Read), (8, Write), (9, Write)]);
    ledger.claims[2].is_slow = true;
    let clashes = |mode| [6, 7, 8, 9].map(|key| ledger.clash(Some(key), mode, Place::LAST));
    assert_eq!(clashes(Read), [Clash::None, Clash::None, Clash::Locked, Clash::Slow]);
    assert_eq!(clashes(Write), [Clash::None, Clash::Locked, Clash::Locked, Clash::Slow]);
    assert_eq!(ledger.clash(None, Write, Place::LAST), Clash::Slow);
}

#[test]
fn a_request_passes_ordered_transactions_above_its_horizon() {
    let mut ledger = ledger_of(&[(7, Ordered)]);
    let clashes = |ledger: &Ledger| [4, 5].map(|tick| ledger.clash(Some(7), Read, place(tick)));
    assert_eq!(clashes(&ledger), [Clash::None; 2]);
    ledger.claims[0].place = Some(place(5));
    assert_eq!(clashes(&ledger), [Clash::None, Clash::Ordered]);
    ledger.claims[0].stage = Stage::Running;
    assert_eq!(clashes(&ledger), [Clash::Locked; 2]);
    ledger.claims[0].stage = Stage::Unconfirmed;
    assert_eq!(clashes(&ledger), [Clash::Unconfirmed; 2]);
}

#[test]
fn a_waiting_request_keeps_transactions_away_until_it_drops_its_ticket() {
    let mut ledger = Ledger::default();
    let barred = |key, now_ns| {
        [Read, Write, Ordered].map(|mode| ledger.await_wanted(&keys(&[(key, mode)]), now_ns).is_some())
    };
    let [reader, writer] = [(); 2].map(|()| Ticket::uncalled());
    ledger.want(Some(7), Read, reader.hold());
    assert_eq!([barred(7, 0), barred(8, 0)], [[false, true, true], [false; 3]]);
    ledger.want(Some(7), Write, writer.hold());
    let mut behind = ledger.await_wanted(&keys(&[(7, Read)]), 0).expect("the writer waits");
    assert_eq!((barred(7, SECOND), behind.is_called()), ([true; 3], false));
    drop(writer);
    assert_eq!((barred(7, 0), behind.is_called()), ([false, true, true], true));
    ledger.want(None, Read, reader.hold());
    assert_eq!(barred(8, 0), [false, true, false]);
    ledger.want(None, Write, reader.hold());
    assert_eq!(barred(8, 0), [true; 3]);
    drop(reader);
    ledger.want_rest(0);
    assert_eq!([barred(8, 0), barred(8, SECOND)], [[false, true, false], [false; 3]]);
    ledger.tidy();
    assert!(ledger.is_empty());
}

#[test]
fn the_status_follows_a_transaction_to_its_commit() {
    let mut ledger = ledger_of(&[(7, Write)]);
    assert_eq!([ledger.status(id(0)), ledger.status(id(1))], [Status::Open, Status::Aborted]);
    let record = Record { results: vec![4], ..Record::default() };
    let ballot = Ballot { partitions: PartitionSet::ALL, decider: None, is_ordered: false };
    ledger.claims[0].stage = voted(Vote { ballot, share: None, results: vec![4], announcement: None });
    assert_eq!(ledger.status(id(0)), Status::Voted(record.clone()));
    assert!(ledger.remove(id(0)).is_some());
    ledger
        .decisions
        .insert(id(0), Decision { partitions: ballot.partitions, record: Some(record.clone()), since_ns: 0 });
    ledger.tidy();
    assert_eq!(ledger.status(id(0)), Status::Committed(record));
}

/// If two ordered readers ran against their order, a plain write could get between them. One that also changes another
/// key would then come both before and after the other.
#[test]
fn an_ordered_reader_is_overtaken_by_no_other_reader() {
    assert_eq!(Mode::OrderedRead.meets(Mode::OrderedRead), Mode::Ordered);
    assert!(Mode::OrderedRead.excludes(Mode::Read));
    assert!(!Mode::OrderedRead.contends(Mode::Read) && Mode::OrderedRead.contends(Mode::Ordered));
}

#[test]
fn undo_logs_and_votes_have_a_permit_for_their_size() {
    use crate::state::keyspace::partition::Partition;
    use crate::store::entry::{Entry, Extras, Payload};
    let (mut partition, large) = (Partition::new(1), vec![b'x'; 1 << 20]);
    let megabytes = |partition: &Partition, number| partition.claim(id(number)).unwrap().permit.bytes() >> 20;
    partition.ledger_mut().lock(id(0), 1, keys(&[(1, Write)]), 0);
    for (key, expected) in [(b"a", 1), (b"b", 2), (b"a", 2)] {
        partition.resume(0, id(0));
        let old = Entry::new(key, Payload::text(&large), Extras::default());
        partition.uncommitted.as_mut().unwrap().save(0, key, Some(old));
        partition.suspend();
        assert_eq!(megabytes(&partition, 0), expected);
    }
    partition.ledger_mut().follow_prepare(id(1), 0, StoredChange::new(large, &[], 0, &[]), 0);
    assert_eq!(megabytes(&partition, 1), 1);
}
