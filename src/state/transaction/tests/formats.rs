//! The bytes that logs, snapshots and other releases rely on.

use super::*;
use shoal_protocol::resp::OwnedArgs;

const CALLER: Caller = Caller { client: 8, no_touch: true, imports: false, tracks: true };
const CALLER_BYTES: &[u8] = &[8, 1, 0, 1];
const CALL_BYTES: &[u8] = b"\x03\x02\x04INCR\x01k\x01\x00\x00";

fn call() -> Call {
    let args = OwnedArgs::from_iter([&b"INCR"[..], b"k"]);
    Call { db: 3, args, resp3: true, in_script: false, expect: Expect::Reply }
}

/// The numbers are those of libxxhash.
#[test]
fn fingerprints_keep_their_values() {
    assert_eq!([0, 5].map(|db| fingerprint(db, b"key")), [0xbbea_0d63_a051_65e3, 0xb2c5_6dbd_6018_f7a1]);
}

#[test]
fn a_vote_keeps_its_bytes() {
    let fields: &[&[u8]] = &[
        &[0, 3, 1, 0, 2, 1, 3, 2], // locks
        &[1, 1, 5],                // place
        &[6, 0, 0, 0, 1, 2, 1],    // ballot
        &[1],                      // share
        CALLER_BYTES,
        &[1],
        CALL_BYTES,
        b"\x01r", // results
    ];
    let terms = fields.concat();
    let stored = [&[7, 1, 4, 0, 9][..], &[0; 9], &[17, 1, 4, terms.len() as u8], &terms].concat();

    let mut primary = Ledger::default();
    let ballot = Ballot { partitions: PartitionSet::from_iter([1, 2]), decider: Some(2), is_ordered: true };
    let share = Some(Share { caller: CALLER, calls: vec![call()] });
    primary.lock(id(4), 1, keys(&[(1, Read), (2, Write), (3, Ordered)]), 0);
    primary.claims[0].place = Some(place(5));
    primary.claims[0].stage = voted(Vote { ballot, share, results: b"r".to_vec(), announcement: None });

    let mut replica = Ledger::default();
    replica.follow_prepare(id(4), 0, StoredChange::default(), 0);
    assert!(replica.follow_vote(id(5), &terms).is_none());
    assert!((0..terms.len()).all(|len| replica.follow_vote(id(4), &terms[..len]).is_none()));
    assert!(replica.follow_vote(id(4), &terms).is_some());
    for ledger in [primary, replica] {
        let mut written = Vec::new();
        ledger.claims[0].write(&mut written);
        assert_eq!(written, stored);
    }

    // Connection 8, held, for node 9, with one message after three keys.
    let announced = [&terms, &b"\x08\x01\x01\x09\x01\x00\x01c\x01t\x01\x03"[..]].concat();
    let (mut replica, mut written) = (Ledger::default(), Vec::new());
    replica.follow_prepare(id(4), 0, StoredChange::default(), 0);
    assert!(replica.follow_vote(id(4), &announced).is_some());
    let told = replica.claims[0].vote().unwrap().announcement.as_ref().unwrap();
    assert_eq!((told.client, &*told.nodes, &*told.messages[0].text), (8, &[9][..], &b"t"[..]));
    replica.claims[0].write(&mut written);
    assert!(written.ends_with(&announced));
}

#[test]
fn a_commit_keeps_its_bytes() {
    let fields: &[&[u8]] = &[
        &[1, 1, 5],                  // place
        b"\x01r",                    // results
        &[1, 200],                   // one change, and its partition
        b"\x01e\x01\x03\x01k\x08",   // its effects, keys and client
        b"\x01\x08\x03del\x03\x01k", // its events
        &[0; 5],                     // its requests
        &[1],                        // decided elsewhere
    ];
    let stored = fields.concat();
    let change = PartitionChange {
        effects: b"e".to_vec(),
        keys: vec![(3, b"k".to_vec())],
        client: 8,
        events: vec![Event { class: 4, name: "del".into(), db: 3, key: b"k".to_vec() }],
        requests: Requests::default(),
    };
    let record = Record {
        place: Some(place(5)),
        results: b"r".to_vec(),
        changes: vec![(200, change)],
        is_decided_elsewhere: true,
    };
    assert_eq!(postcard::from_bytes::<Record>(&stored).unwrap(), record);
    let decision =
        Decision { partitions: PartitionSet::from_iter([1, 200]), record: Some(record), since_ns: 0 };
    let mut written = Vec::new();
    decision.write(&mut written, id(4));
    let mut bits = [0; 32];
    bits[0] = 2;
    bits[25] = 1;
    assert_eq!(written, [&[18, 1, 4, 32][..], &bits, &[stored.len() as u8], &stored].concat());
}

/// The bytes are those that nodes of the previous release send and expect.
#[test]
fn messages_keep_their_encoding() {
    let release = Ask::Release { id: id(1), partitions: vec![9] };
    assert_eq!(postcard::to_vec(&release).unwrap(), [2, 1, 1, 1, 9]);
    assert_eq!(postcard::to_vec(&Ask::IsRunning(id(1))).unwrap(), [12, 1, 1]);
    assert_eq!(postcard::to_vec(&End::Release).unwrap(), [3]);
    let answers = [Answer::Busy, Answer::Done, Answer::Refused, Answer::Unsaved];
    assert_eq!(postcard::to_vec(&answers).unwrap(), [2, 5, 7, 17]);
    let wanted = Wanted { partition: 9, keys: vec![b"k".into()], ..Wanted::default() };
    let copy = Work::Copy { wanted, values: Values::Whole, dbs: vec![4] };
    assert_eq!(postcard::to_vec(&copy).unwrap(), [2, 9, 0, 1, 1, b'k', 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 4]);
}
