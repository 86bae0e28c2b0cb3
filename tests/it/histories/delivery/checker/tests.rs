use super::caches::{Cache, Mode, Step};
use super::jobs::{BrokenWait, Delivery, IN_FLIGHT_US, Job, Queue};
use super::messages::{Message, Subscription, Topic};
use super::*;
use crate::applications::messages::shapes::Shape;

/// The kinds of the anomalies in a `history` after a `change`.
fn found(mut history: History, change: impl FnOnce(&mut History)) -> Vec<Kind> {
    change(&mut history);
    check(&history).iter().map(|anomaly| anomaly.kind).collect()
}

/// One publisher sends 0 and 1, and another sends 2, which writes the same key after 1.
fn heard(numbers: &[u64]) -> History {
    let mut history = History { writes: vec![vec![0], vec![1, 2]], ..History::default() };
    for (number, publisher, place) in [(0, 0, 0), (1, 0, 1), (2, 1, 0)] {
        let message = Message {
            node: 0,
            shape: Shape::Multi,
            publisher,
            place,
            has_write: true,
            sent_us: 10,
            outcome: Outcome::Done,
        };
        history.messages.insert((number, Topic::Channel), message);
    }
    history.subscriptions.push(Subscription {
        confirmed_us: [(Topic::Channel, 5)].into(),
        received: numbers.iter().map(|number| (*number, Topic::Channel)).collect(),
        ..Subscription::default()
    });
    history
}

fn message(history: &mut History, number: u64) -> &mut Message {
    history.messages.get_mut(&(number, Topic::Channel)).expect("it was sent")
}

fn incident(fault: Fault, node: usize) -> Incident {
    Incident { fault, node, began_us: 20, struck_us: 30, ended_us: 10 * IN_FLIGHT_US }
}

#[test]
fn messages_must_come_once_and_in_order() {
    assert_eq!(found(heard(&[0, 1, 2]), |_| ()), []);
    assert_eq!(found(heard(&[0, 1, 2, 1]), |_| ()), [Kind::HeardTwice]);
    assert_eq!(found(heard(&[0, 1, 2, 3]), |_| ()), [Kind::Phantom]);
    assert_eq!(found(heard(&[0, 2, 1]), |_| ()), [Kind::KeyOrder]);
    assert_eq!(found(heard(&[1, 0, 2]), |_| ()), [Kind::PublisherOrder]);
    assert_eq!(found(heard(&[1, 2, 0]), |it| it.writes[0].insert(0, 2)), [Kind::PublisherOrder]);
}

#[test]
fn a_request_from_before_the_subscription_keeps_its_order_too() {
    assert_eq!(found(heard(&[1, 0, 2]), |it| message(it, 0).sent_us = 4), [Kind::PublisherOrder]);
    let mut history = heard(&[0, 2, 1]);
    message(&mut history, 1).sent_us = 4;
    assert_eq!(found(history, |it| it.writes.push(vec![1])), [Kind::KeyOrder]);
}

#[test]
fn a_pipeline_loses_its_order_only_at_nodes_that_have_given_up_its_own() {
    let pause = |paused, subscribers| {
        found(heard(&[1, 0, 2]), |it| {
            it.incidents.push(incident(Fault::Pause, paused));
            it.subscriptions[0].node = subscribers;
        })
    };
    assert_eq!(pause(0, 1), []);
    assert_eq!([pause(0, 0), pause(2, 1)], [[Kind::PublisherOrder]; 2]);
}

#[test]
fn only_a_closed_subscriber_may_lack_messages_and_only_the_last() {
    assert_eq!(found(heard(&[0, 1]), |_| ()), [Kind::Missed]);
    assert_eq!(found(heard(&[0]), |it| it.subscriptions[0].is_closed = true), []);
    assert_eq!(found(heard(&[1]), |it| it.subscriptions[0].is_closed = true), [Kind::Gap]);
    assert_eq!(found(heard(&[1, 2]), |it| message(it, 0).sent_us = 4), []);
}

#[test]
fn a_message_and_its_write_go_together() {
    let never_ran = |history: &mut History| {
        message(history, 2).outcome = Outcome::Unknown;
        history.writes[1].pop();
    };
    assert_eq!(found(heard(&[0, 1]), never_ran), []);
    assert_eq!(found(heard(&[0, 1, 2]), never_ran), [Kind::Phantom]);
    assert_eq!(found(heard(&[0, 1]), |it| message(it, 2).outcome = Outcome::Unknown), [Kind::Missed]);
    let all = || heard(&[0, 1, 2]);
    assert_eq!(found(all(), |it| it.writes[0].push(0)), [Kind::WrongEffect]);
    assert_eq!(found(all(), |it| it.writes[0].clear()), [Kind::WrongEffect, Kind::Phantom]);
    assert_eq!(found(all(), |it| message(it, 2).outcome = Outcome::Aborted), [Kind::WrongEffect]);
    assert_eq!(found(all(), |it| it.reads_on_receipt.push(((1, Topic::Channel), false))), [Kind::HeardEarly]);
}

#[test]
fn late_and_missing_invalidations_are_found() {
    let cache = |steps: &[Step]| History {
        caches: vec![Cache { node: 0, mode: Mode::Default, steps: steps.to_vec() }],
        ..History::default()
    };
    let read = Step::Read { key: 7, value: 1 };
    assert_eq!(found(cache(&[read, Step::Invalidated(7), Step::Wrote(7)]), |_| ()), []);
    assert_eq!(found(cache(&[read, Step::Wrote(7), Step::Invalidated(7)]), |_| ()), [Kind::OwnWriteUnseen]);
    let stale = |steps: &[Step], value| caches::stale(&cache(steps), &[(7, value)].into()).len();
    assert_eq!(stale(&[read], 1), 0);
    assert_eq!(stale(&[read, Step::Emptied], 2), 0);
    assert_eq!(stale(&[Step::Invalidated(7), read], 2), 1);
}

/// One job, which is nowhere.
fn pushed(queue: Queue, sent_us: u64) -> History {
    History { jobs: [(0, Job { queue, sent_us, is_acknowledged: true })].into(), ..History::default() }
}

#[test]
fn a_job_must_be_in_one_place() {
    let deliver = |history: &mut History| history.deliveries.push(Delivery { job: 0, at_us: 9 });
    let queued = || History { queued: vec![0], ..pushed(Queue::Sorted, 1) };
    assert_eq!(found(queued(), |_| ()), []);
    assert_eq!(found(queued(), deliver), [Kind::JobDoubled]);
    assert_eq!(found(pushed(Queue::Sorted, 1), deliver), []);
    assert_eq!(found(pushed(Queue::Sorted, 1), |_| ()), [Kind::JobLost]);
    assert_eq!(found(pushed(Queue::Moved, 1), deliver), [Kind::JobLost]);
    assert_eq!(found(History { kept: vec![0], ..pushed(Queue::Moved, 1) }, deliver), []);
}

#[test]
fn a_vanished_consumer_excuses_only_one_job_that_may_have_been_on_its_way() {
    let vanished = |fault, sent_us| History {
        incidents: vec![incident(fault, 0)],
        broken_waits: vec![BrokenWait {
            node: 0,
            queues: &[Queue::Sorted],
            sent_us: 10,
            ended_us: 5 * IN_FLIGHT_US,
            has_hung_up: false,
        }],
        ..pushed(Queue::Sorted, sent_us)
    };
    let lost = [Kind::JobLost];
    let killed = || vanished(Fault::Kill, 1);
    assert_eq!(found(killed(), |_| ()), []);
    assert_eq!(found(killed(), |it| it.incidents[0].node = 1), lost);
    assert_eq!(found(killed(), |it| it.broken_waits[0].queues = &[Queue::Stream]), lost);
    assert_eq!(found(vanished(Fault::Stop, 1), |_| ()), lost);
    assert_eq!(found(vanished(Fault::Pause, 2 * IN_FLIGHT_US), |_| ()), lost);

    let hang_up = |history: &mut History| history.broken_waits[0].has_hung_up = true;
    assert_eq!(found(vanished(Fault::Move, 5 * IN_FLIGHT_US), hang_up), []);
    assert_eq!(found(vanished(Fault::Move, 7 * IN_FLIGHT_US), hang_up), lost);

    let push_another = |history: &mut History| {
        history.jobs.insert(1, Job { queue: Queue::Sorted, sent_us: 2, is_acknowledged: true });
    };
    let overtaken = |at_us| History { deliveries: vec![Delivery { job: 1, at_us }], ..killed() };
    assert_eq!(found(killed(), push_another), lost);
    assert_eq!(found(overtaken(9), push_another), lost);
    assert_eq!(found(overtaken(11), push_another), []);
}
