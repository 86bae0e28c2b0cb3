//! Tests of the queue, on four locks.

use super::*;
use crate::state::sync::worker::run_beside;
use std::thread::{scope, yield_now};

fn locks() -> [CachePadded<Lock<()>>; 4] {
    [(); 4].map(|()| CachePadded::new(Lock::new(())))
}

#[test]
fn a_waiter_keeps_out_newcomers_but_not_a_holder_that_needs_more() {
    let (queue, locks) = (Queue::default(), locks());
    scope(|scope| {
        let held = locks[2].lock();
        let waiter = scope.spawn(|| queue.take_in_turn(&locks, &[0, 1, 2], Duration::from_secs(60)).ok());
        while !locks[..3].iter().all(|lock| lock.is_closed()) && !waiter.is_finished() {
            yield_now();
        }
        assert!(locks[0].try_lock().is_none());
        assert!(locks[0].overtake().is_some());
        assert!(locks[3].try_lock().is_some());
        drop(held);
        assert!(locks[2].try_lock().is_none(), "the last holder is a newcomer too");
        assert_eq!(waiter.join().unwrap().map(|taken| taken.len()), Some(3));
    });
    assert!(locks.iter().all(|lock| lock.try_lock().is_some()));
}

#[test]
fn a_slow_holder_is_waited_for_once() {
    let (queue, locks) = (Queue::default(), locks());
    let held = locks[2].lock();
    for _ in 0..10 {
        assert!(queue.take_all(&locks, 0..4).is_none());
        assert!(queue.take_all(&locks, 1..3).is_none());
        assert!(queue.take_all(&locks, [0, 1, 3].into_iter()).is_some());
    }
    assert_eq!((queue.waits(), queue.retries()), (1, 2));
    drop(held);
    assert!(queue.take_all(&locks, 0..4).is_some());
}

#[test]
fn turns_grow_with_each_slow_holder_until_the_request_succeeds() {
    let (queue, locks) = (Queue::default(), locks());
    let failed_turn_us = || {
        let _held = locks[1].lock();
        assert!(queue.take_all(&locks, 0..2).is_none());
        SETBACKS.with_borrow(|setbacks| setbacks[[0, 1].as_slice()].turn.as_micros())
    };
    let turns_us = [(); 6].map(|()| failed_turn_us());
    assert_eq!(turns_us, [500, 2000, 8000, 32_000, 128_000, 500]);
    assert!(queue.take_all(&locks, 0..2).is_some());
    assert_eq!(failed_turn_us(), 500);
}

#[test]
fn a_request_for_one_lock_queues_if_that_stays_closed() {
    let (queue, locks) = (Queue::default(), locks());
    locks[0].close();
    assert_eq!((1..=MAX_REFUSALS).find(|_| queue.take_one(&locks, 0).is_some()), Some(MAX_REFUSALS));
}

#[test]
fn a_rest_holds_only_requests_for_several_locks_that_have_waited() {
    let (queue, locks) = (Queue::default(), locks());
    let held = queue.take_all(&locks, 0..4);
    assert!(queue.take_all(&locks, 0..3).is_none());
    queue.rest(Duration::from_secs(3600));
    drop(held);
    assert!(queue.take_all(&locks, 0..3).is_none());
    assert!(queue.take_one(&locks, 1).is_some());
    assert!(queue.take_all(&locks, 0..2).is_some());
    // The next rest does not follow at once.
    *queue.rest_ends.lock() = Some(Instant::now());
    queue.rest(Duration::from_secs(3600));
    assert!(queue.take_all(&locks, 0..3).is_some());
}

#[test]
fn requests_without_a_common_lock_have_their_turns_at_once() {
    let queue = Queue::new(2);
    let locks = locks();
    scope(|scope| {
        let held = locks[1].lock();
        let waiter = scope.spawn(|| queue.take_in_turn(&locks, &[0, 1], Duration::from_secs(60)).is_ok());
        while !locks[1].is_closed() && !waiter.is_finished() {
            yield_now();
        }
        assert!(run_beside(held, 1, || queue.take_in_turn(&locks, &[2, 3], FIRST_TURN).is_ok()));
        assert!(waiter.join().unwrap());
    });
    assert_eq!(queue.waits(), 2);
}

#[test]
fn requests_that_overlap_in_a_cycle_all_get_their_locks() {
    const ROUNDS: usize = 200;
    let queue = &Queue::default();
    let locks = &[0usize; 4].map(|count| CachePadded::new(Lock::new(count)));
    let requests: [&[u8]; 5] = [&[0, 1], &[1, 2], &[2, 3], &[3, 0], &[3, 2, 1, 0]];
    scope(|scope| {
        for numbers in requests {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    let taken = queue.take_in_turn(locks, numbers, Duration::from_secs(60));
                    for (_, mut count) in taken.expect("no holder is slow") {
                        *count += 1;
                    }
                }
            });
        }
    });
    assert!(locks.iter().all(|lock| lock.try_lock().as_deref() == Some(&(3 * ROUNDS))));
}
