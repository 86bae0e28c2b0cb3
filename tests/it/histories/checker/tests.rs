//! Histories with planted anomalies, each beside one that is just correct.

use super::{Element, End, Key, Kind, Operation, Outcome, Step, check};

fn done(sent_us: u64, answered_us: u64, steps: &[Step]) -> Operation {
    let (note, follows) = (String::new(), Vec::new());
    Operation { note, steps: steps.to_vec(), follows, sent_us, answered_us, outcome: Outcome::Done }
}

fn with(outcome: Outcome, steps: &[Step]) -> Operation {
    Operation { outcome, ..done(0, 1, steps) }
}

fn append(list: Key, element: Element) -> Step {
    Step::Append { list, element, len: None }
}

fn read(list: Key, seen: &[Element]) -> Step {
    Step::Read { list, seen: Some(seen.to_vec()) }
}

fn push(element: Element) -> Step {
    Step::Push { queue: 0, element }
}

fn pop(element: Element) -> Step {
    Step::Pop { queues: vec![0], keeps: false, got: Some(element) }
}

fn moved(element: Element) -> Step {
    Step::Pop { queues: vec![0], keeps: true, got: Some(element) }
}

fn unknown_pop(queues: &[Key], keeps: bool) -> Operation {
    with(Outcome::Unknown, &[Step::Pop { queues: queues.to_vec(), keeps, got: None }])
}

fn kinds(history: &[Operation], end: &End) -> Vec<Kind> {
    let mut kinds: Vec<Kind> = check(history, end).iter().map(|anomaly| anomaly.kind).collect();
    kinds.dedup();
    kinds
}

/// The kinds of anomalies if the lists 0, 1, ... end as `lists`.
fn found(history: &[Operation], lists: &[&[Element]]) -> Vec<Kind> {
    kinds(
        history,
        &End { lists: lists.iter().map(|list| list.to_vec()).enumerate().collect(), ..End::default() },
    )
}

#[test]
fn writes_take_effect_as_their_replies_say() {
    let both = [append(0, 1), append(1, 2)];
    let check = |outcome, lists| found(&[with(outcome, &both)], lists);
    assert_eq!(check(Outcome::Done, &[&[1], &[2]]), []);
    assert_eq!(check(Outcome::Done, &[&[1], &[]]), [Kind::Lost]);
    assert_eq!(check(Outcome::Done, &[&[1, 1], &[2]]), [Kind::Doubled]);
    assert_eq!(check(Outcome::Done, &[&[1, 3], &[2]]), [Kind::Invented]);
    assert_eq!(check(Outcome::Done, &[&[1, 2]]), [Kind::Invented]);
    assert_eq!(check(Outcome::Refused, &[]), []);
    assert_eq!(check(Outcome::Refused, &[&[1], &[2]]), [Kind::NotRefused]);
    assert_eq!(check(Outcome::Unknown, &[]), []);
    assert_eq!(check(Outcome::Unknown, &[&[1], &[2]]), []);
    assert_eq!(check(Outcome::Unknown, &[&[], &[2]]), [Kind::Torn]);
    assert_eq!(check(Outcome::Unknown, &[&[1], &[2, 2]]), [Kind::Doubled]);
    assert_eq!(check(Outcome::Failed, &[]), [Kind::Failed]);
}

#[test]
fn replies_agree_with_the_final_lists() {
    let check = |steps: &[Step]| found(&[done(0, 9, &[append(0, 1)]), done(0, 9, steps)], &[&[1, 2]]);
    assert_eq!(
        check(&[read(0, &[1]), Step::Append { list: 0, element: 2, len: Some(2) }, read(0, &[1, 2])]),
        []
    );
    assert_eq!(check(&[Step::Append { list: 0, element: 2, len: Some(1) }]), [Kind::Diverged]);
    assert_eq!(check(&[append(0, 2), read(0, &[2])]), [Kind::Diverged]);
    assert_eq!(check(&[append(0, 2), read(0, &[1])]), [Kind::Interleaved]);
    // A lost update: WATCH has missed the other write.
    assert_eq!(check(&[read(0, &[]), append(0, 2)])[0], Kind::Interleaved);
}

#[test]
fn real_time_orders_only_what_was_answered() {
    let stale = |write, read_us| found(&[write, done(read_us, 9, &[read(0, &[])])], &[&[1]]);
    assert_eq!(stale(done(0, 5, &[append(0, 1)]), 5), []);
    assert_eq!(stale(done(0, 5, &[append(0, 1)]), 6), [Kind::Cycle]);
    assert_eq!(stale(with(Outcome::Unknown, &[append(0, 1)]), 6), []);

    let (write, saw) = (with(Outcome::Unknown, &[append(0, 1)]), done(2, 3, &[read(0, &[1])]));
    assert_eq!(found(&[write, saw.clone(), done(4, 5, &[read(0, &[])])], &[&[1]]), [Kind::Cycle]);
    assert_eq!(found(&[saw, done(4, 5, &[append(0, 1)])], &[&[1]]), [Kind::Cycle]);
    assert_eq!(found(&[done(0, 1, &[append(0, 1)]), done(2, 3, &[append(0, 2)])], &[&[2, 1]]), [Kind::Cycle]);
}

#[test]
fn concurrent_transactions_have_one_order() {
    let pair = |one: &[Step], other: &[Step], lists| found(&[done(0, 9, one), done(0, 9, other)], lists);
    let (one, other) = ([append(0, 1), append(1, 2)], [append(0, 3), append(1, 4)]);
    assert_eq!(pair(&one, &other, &[&[3, 1], &[4, 2]]), []);
    assert_eq!(pair(&one, &other, &[&[1, 3], &[4, 2]]), [Kind::Cycle]);
    // Half a transaction is seen.
    assert_eq!(pair(&one, &[read(0, &[1]), read(1, &[])], &[&[1], &[2]]), [Kind::Cycle]);
    // Write skew.
    let skewed = pair(&[read(0, &[]), append(1, 2)], &[read(1, &[]), append(0, 1)], &[&[1], &[2]]);
    assert_eq!(skewed, [Kind::Cycle]);
}

#[test]
fn a_read_does_not_see_a_later_write_of_its_pipeline() {
    let write = |follows| Operation { follows, ..done(0, 9, &[append(0, 1)]) };
    assert_eq!(found(&[done(0, 9, &[read(0, &[1])]), write(vec![])], &[&[1]]), []);
    assert_eq!(found(&[done(0, 9, &[read(0, &[1])]), write(vec![0])], &[&[1]]), [Kind::Cycle]);
}

#[test]
fn queues_hand_out_each_element_once_and_in_order() {
    let check = |pops: &[Operation], queued: &[Element], kept: &[Element]| {
        let history = [&[done(0, 1, &[push(1)]), done(2, 3, &[push(2)])], pops].concat();
        kinds(&history, &End { queued: queued.to_vec(), kept: kept.to_vec(), ..End::default() })
    };
    assert_eq!(check(&[done(4, 5, &[pop(1)])], &[2], &[]), []);
    assert_eq!(check(&[done(4, 5, &[pop(1)])], &[1, 2], &[]), [Kind::Doubled]);
    assert_eq!(check(&[done(4, 6, &[pop(2)]), done(5, 7, &[pop(1)])], &[], &[]), []);
    assert_eq!(check(&[done(4, 5, &[pop(2)]), done(6, 7, &[pop(1)])], &[], &[]), [Kind::Overtaken]);
    assert_eq!(check(&[done(4, 5, &[pop(2)])], &[1], &[]), [Kind::Overtaken]);
    assert_eq!(check(&[done(0, 1, &[pop(1)]), done(0, 1, &[pop(2)])], &[], &[]), [Kind::Cycle]);

    let unknown = |keeps| unknown_pop(&[0], keeps);
    assert_eq!(check(&[], &[2], &[]), [Kind::Lost]);
    assert_eq!(check(&[unknown(false)], &[2], &[]), []);
    assert_eq!(check(&[unknown(true)], &[2], &[]), [Kind::Lost]);
    assert_eq!(check(&[unknown(true)], &[2], &[1]), []);
    assert_eq!(check(&[done(4, 5, &[moved(1)])], &[1, 2], &[]), [Kind::Lost]);
}

/// A BLMOVE moves 1 and loses its answer. It is sent again, and moves and returns 2.
#[test]
fn a_move_does_not_run_twice() {
    let history = [done(0, 1, &[push(1), push(2)]), done(2, 3, &[moved(2)])];
    let end = End { kept: vec![1, 2], ..End::default() };
    let beside = |other| kinds(&[&history[..], &[other]].concat(), &end);
    assert_eq!(kinds(&history, &end), [Kind::Doubled]);
    assert_eq!(beside(unknown_pop(&[0], false)), [Kind::Doubled]);
    assert_eq!(beside(unknown_pop(&[0], true)), []);
    assert_eq!(beside(done(2, 3, &[moved(1)])), []);
}

#[test]
fn an_unknown_pop_excuses_one_element_of_its_own_queues() {
    let pushes = done(0, 1, &[push(1), Step::Push { queue: 1, element: 2 }]);
    let check =
        |one, other| found(&[pushes.clone(), unknown_pop(one, false), unknown_pop(other, false)], &[]);
    assert_eq!(check(&[0], &[1]), []);
    assert_eq!(check(&[0, 1], &[0]), []);
    assert_eq!(check(&[0], &[0]), [Kind::Lost]);
    assert_eq!(check(&[0, 1], &[2]), [Kind::Lost]);
}

#[test]
fn pushes_of_one_transaction_keep_their_order_and_concurrent_ones_have_none() {
    let check = |pushes: &[Operation], popped, left| {
        kinds(
            &[pushes, &[done(2, 3, &[pop(popped)])]].concat(),
            &End { queued: vec![left], ..End::default() },
        )
    };
    let together = [done(0, 1, &[push(1), push(2)])];
    assert_eq!(check(&together, 1, 2), []);
    assert_eq!(check(&together, 2, 1), [Kind::Overtaken]);
    assert_eq!(check(&[done(0, 1, &[push(1)]), done(0, 1, &[push(2)])], 2, 1), []);
}

#[test]
fn one_stale_read_in_a_long_history_is_shown_with_its_write() {
    let mut history: Vec<_> = (0..20_000).map(|n| done(2 * n, 2 * n + 1, &[append(0, n)])).collect();
    let end = End { lists: [(0, (0..20_000).collect())].into(), ..End::default() };
    assert_eq!(kinds(&history, &end), []);
    history.push(done(50_000, 50_001, &[read(0, &[0, 1])]));
    let found = check(&history, &end);
    let [cycle] = &found[..] else { panic!("{found:?}") };
    assert!(
        cycle.lines.len() <= 4 && cycle.lines.iter().any(|line| line.starts_with("#20000 ")),
        "{cycle:?}"
    );
}
