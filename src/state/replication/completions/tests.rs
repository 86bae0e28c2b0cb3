use super::*;
use crate::state::cluster::awaited::Awaited;
use crate::state::cluster::awaited::tests::{Sender, YEAR_NS, gateway, known_at};

const SECOND: u64 = 1_000_000_000;
const UNDER_7: Option<u64> = Some(7);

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
    completions.add(late.number(0), Some(&long));
    for second in 0..1000 {
        let allotment = sender.awaited.begin(0, 100);
        (0..100).for_each(|nth| completions.add(allotment.number(nth), Some(b"+OK\r\n")));
        sender.awaited.end(&allotment, 0);
        completions.tidy(&sender.told(), second * SECOND);
    }
    assert!(completions.records.bytes.len() < long.len() + 20, "the others are gone");
    let mut find = |nth| completions.find(attempt(late.number(nth), 1), UNDER_7);
    assert_eq!((find(0), find(1)), (Found::Answer(long), Found::Nothing));
    sender.awaited.end(&late, 0);
    completions.tidy(&sender.told(), 1000 * SECOND);
    assert!(completions.records.bytes.capacity() <= 4 * SLACK_BYTES);
}

#[test]
fn a_request_whose_record_was_dropped_before_its_sender_was_known_does_not_run_again() {
    let allotment = Sender::new().awaited.begin(0, 2);
    let mut completions = in_sync();
    completions.add(allotment.number(0), Some(b"+OK\r\n"));
    for now_ns in [FORGET_NS, 2 * FORGET_NS] {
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
        let mut find = |request| completions.find(attempt(request, 1), UNDER_7);
        assert_eq!(find(allotment.number(0)), Found::Unknown);
        assert_eq!(find(allotment.number(1)), Found::Nothing);
        assert_eq!(find(!allotment.number(0)), Found::Nothing, "another process");
    }
}

#[test]
fn an_attempt_that_was_overtaken_never_runs() {
    let sender = Sender::new();
    let mut completions = in_sync();
    let allotment = sender.awaited.begin(0, 1);
    let request = allotment.number(0);
    assert!(!completions.is_late(attempt(request, 0)));
    assert_eq!(completions.find(attempt(request, 2), UNDER_7), Found::Nothing);
    assert_eq!(completions.find(attempt(request, 1), UNDER_7), Found::Nothing);
    assert_eq!([0, 1, 2].map(|before| completions.is_late(attempt(request, before))), [true, true, false]);
    sender.awaited.end(&allotment, 0);
    completions.tidy(&sender.told(), 0);
    assert!(completions.repeated.is_empty() && completions.is_late(attempt(request, 0)));
    assert!(!completions.is_late(attempt(sender.awaited.begin(0, 1).number(0), 0)));
}

#[test]
fn a_full_sync_brings_the_records_and_a_copy_without_them_claims_nothing() {
    let mut primary = in_sync();
    let mut replica = Completions::default();
    let mut effects = Vec::new();
    primary.add(8, Some(b":1\r\n"));
    primary.write_all(&mut effects);
    replica.restart(SECOND);
    assert_eq!(replica.find(attempt(10, 1), UNDER_7), Found::Unknown);
    let mut rest = &effects[..];
    while let Some((request, answer, len)) = first_completion(rest) {
        replica.add(request, answer);
        rest = &rest[len..];
    }
    replica.count_from(9);
    assert_eq!(replica.find(attempt(8, 1), UNDER_7), Found::Answer(b":1\r\n".to_vec()));
    assert_eq!(replica.find(attempt(10, 1), UNDER_7), Found::Nothing);
    assert_eq!(replica.find(attempt(10, 1), Some(6)), Found::Unknown);
}

/// Tidies as often as it takes to drop all that may be dropped.
fn pass_years(completions: &mut Completions, member: &Awaited, years: std::ops::Range<u64>) {
    for now_ns in years.map(|year| year * YEAR_NS) {
        completions.tidy(&known_at(member, now_ns), now_ns);
    }
}

#[test]
fn a_first_attempt_that_arrives_years_after_its_retry_does_not_run() {
    let (mut completions, member) = (in_sync(), Awaited::new(1));
    let (request, link) = (gateway(1 << 60).begin(0, 1).number(0), member.link(1 << 60));
    assert_eq!(completions.find(attempt(request, 1), UNDER_7), Found::Nothing);
    pass_years(&mut completions, &member, 1..5);
    assert!(completions.is_late(attempt(request, 0)));
    drop(link);
    pass_years(&mut completions, &member, 5..7);
    assert!(completions.is_empty());
}

#[test]
fn a_poll_rejects_the_vote_of_a_coordinator_that_has_yet_to_open_its_link() {
    let (mut completions, request) = (in_sync(), gateway(1 << 60).begin(0, 1).number(0));
    completions.reject_earlier_attempts(attempt(request, 1));
    for now_ns in [YEAR_NS, YEAR_NS + SECOND, YEAR_NS + FORGET_NS - 1] {
        completions.tidy(&Senders::default(), now_ns);
        assert!(completions.is_late(attempt(request, 0)));
    }
    completions.tidy(&Senders::default(), YEAR_NS + FORGET_NS);
    assert!(completions.is_empty());
}

#[test]
fn marks_of_dropped_records_end_although_foreign_records_keep_coming() {
    let mut completions = in_sync();
    for nth in 1..100 {
        completions.add(nth << 40, Some(&vec![0; FOREIGN_BYTES]));
        completions.tidy(&Senders::default(), nth * FORGET_NS / 4);
    }
    assert!((4..=8).contains(&completions.dropped.len()), "{} marks", completions.dropped.len());
}

#[test]
fn a_retry_that_arrives_years_after_it_was_sent_does_not_run_again() {
    let (mut completions, member) = (in_sync(), Awaited::new(1));
    let allotment = gateway(1 << 60).begin(0, 4);
    // A replica gets more records of a gateway than it keeps, before it has heard of it.
    for nth in 0..3 {
        completions.add(allotment.number(nth), Some(&vec![0; if nth < 2 { FOREIGN_BYTES } else { 1 }]));
        completions.tidy(&Senders::default(), 0);
    }
    completions.tidy(&Senders::default(), FORGET_NS - 1);
    let link = member.link(1 << 60);
    pass_years(&mut completions, &member, 1..5);
    let found = [0, 2, 3].map(|nth| completions.find(attempt(allotment.number(nth), 1), UNDER_7));
    assert_eq!(found, [Found::Unknown, Found::Answer(vec![0]), Found::Nothing]);
    assert_eq!(completions.find(attempt(allotment.number(3), 1), None), Found::Unknown);
    drop(link);
    pass_years(&mut completions, &member, 5..9);
    assert!(completions.is_empty());
}
