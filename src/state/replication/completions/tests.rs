use super::*;
use crate::state::cluster::awaited::tests::Sender;

const SECOND: u64 = 1_000_000_000;
const UNDER_7: Began = Began { version: Some(7), age_ns: 0 };

fn attempt(request: u64, before: u8) -> Attempt {
    Attempt { request, before, is_followed: false }
}

fn in_sync() -> Completions {
    let mut completions = Completions::default();
    completions.count_from(7);
    completions
}

#[test]
fn a_record_of_any_size_is_kept_for_as_long_as_its_sender_waits() {
    let sender = Sender::new();
    let mut completions = in_sync();
    let long = vec![b'x'; 1 << 20];
    let late = sender.awaited.begin(0, 2);
    completions.add(late.number(0, false), Some(&long));
    for second in 0..1000 {
        let ticket = sender.awaited.begin(0, 100);
        (0..100).for_each(|nth| completions.add(ticket.number(nth, false), Some(b"+OK\r\n")));
        sender.awaited.end(&ticket, 0);
        completions.tidy(&sender.told(), second * SECOND);
    }
    assert!(completions.records.bytes.len() < long.len() + 20, "the others are gone");
    let mut find = |nth| completions.find(attempt(late.number(nth, false), 1), UNDER_7, 1000 * SECOND);
    assert_eq!((find(0), find(1)), (Found::Answer(long), Found::Nothing));
    sender.awaited.end(&late, 0);
    completions.tidy(&sender.told(), 1000 * SECOND);
    assert!(completions.records.bytes.capacity() <= 4 * SLACK_BYTES);
}

#[test]
fn a_request_whose_record_was_dropped_before_its_sender_was_known_does_not_run_again() {
    let ticket = Sender::new().awaited.begin(0, 2);
    let mut completions = in_sync();
    completions.add(ticket.number(0, false), Some(b"+OK\r\n"));
    for now_ns in [FOREIGN_NS, 2 * FOREIGN_NS] {
        completions.tidy(&Senders::default(), now_ns);
    }
    let (mut effects, mut copy) = (Vec::new(), Completions::default());
    completions.write_all(&mut effects);
    let mut rest = &effects[..];
    while let Some((request, answer, len)) = first_completion(rest) {
        copy.add(request, answer);
        rest = &rest[len..];
    }
    for mut completions in [completions, copy] {
        // A retry that was delayed on its way seems young.
        let mut find =
            |request| completions.find(attempt(request, 1), Began { age_ns: 0, ..UNDER_7 }, 21 * SECOND);
        assert_eq!(find(ticket.number(0, false)), Found::Unknown);
        assert_eq!(find(ticket.number(1, false)), Found::Nothing);
        assert_eq!(find(!ticket.number(0, true)), Found::Nothing, "another process");
    }
}

#[test]
fn an_attempt_that_was_overtaken_never_runs() {
    let sender = Sender::new();
    let mut completions = in_sync();
    let ticket = sender.awaited.begin(0, 1);
    let request = ticket.number(0, false);
    assert!(!completions.is_late(attempt(request, 0)));
    assert_eq!(completions.find(attempt(request, 2), UNDER_7, 0), Found::Nothing);
    assert_eq!(completions.find(attempt(request, 1), UNDER_7, 0), Found::Nothing);
    assert_eq!([0, 1, 2].map(|before| completions.is_late(attempt(request, before))), [true, true, false]);
    sender.awaited.end(&ticket, 0);
    completions.tidy(&sender.told(), 0);
    assert!(completions.repeated.is_empty() && completions.is_late(attempt(request, 0)));
    assert!(!completions.is_late(attempt(sender.awaited.begin(0, 1).number(0, false), 0)));
}

#[test]
fn a_full_sync_brings_the_records_and_a_copy_without_them_claims_nothing() {
    let mut primary = in_sync();
    let mut replica = Completions::default();
    let mut effects = Vec::new();
    primary.add(8, Some(b":1\r\n"));
    primary.write_all(&mut effects);
    replica.restart(SECOND);
    assert_eq!(replica.find(attempt(10, 1), UNDER_7, SECOND), Found::Unknown);
    let mut rest = &effects[..];
    while let Some((request, answer, len)) = first_completion(rest) {
        replica.add(request, answer);
        rest = &rest[len..];
    }
    replica.count_from(9);
    assert_eq!(replica.find(attempt(8, 1), UNDER_7, SECOND), Found::Answer(b":1\r\n".to_vec()));
    assert_eq!(replica.find(attempt(10, 1), UNDER_7, SECOND), Found::Nothing);
    assert_eq!(replica.find(attempt(10, 1), Began { version: Some(6), age_ns: 0 }, SECOND), Found::Unknown);
}

#[test]
fn foreign_records_are_kept_for_a_time_of_which_nothing_is_claimed_later() {
    let senders = Sender::new().told();
    let mut completions = in_sync();
    let foreign = 1 << 60;
    let find = |completions: &mut Completions, request, sent_s: u64, now_s: u64| {
        completions.find(
            attempt(request, 1),
            Began { version: None, age_ns: (now_s - sent_s) * SECOND },
            now_s * SECOND,
        )
    };
    completions.add(foreign, Some(b"x"));
    completions.tidy(&senders, 20 * SECOND);
    assert_eq!(find(&mut completions, foreign, 19, 24), Found::Answer(b"x".to_vec()));
    completions.tidy(&senders, 30 * SECOND);
    assert_eq!(find(&mut completions, foreign, 19, 30), Found::Unknown);
    assert_eq!(find(&mut completions, foreign + 2, 23, 30), Found::Nothing);
    assert_eq!(find(&mut completions, foreign + 1, 3, 30), Found::Nothing, "no blocked request was served");
}
