//! Takes several locks at once, in turn with other requests that find theirs in use.
//!
//! Beside many busy workers, many locks are hardly ever free at the same time. So a request that finds one taken releases
//! the others, and queues. In its turn it closes all its locks to newcomers, waits until their holders have left, and
//! takes them. It holds none meanwhile, and whoever waits while holding a lock ignores that others are closed. So there is
//! no deadlock.
//!
//! Each lock has a queue of its own, so requests without a common lock have their turns at the same time. A request passes
//! the queues of its locks in ascending order, and stays at the front of each until its turn is over. So waiters form no cycle,
//! and a request for many locks keeps what it has gained.
//!
//! A turn blocks its thread and holds up the newcomers, so it is short. A holder that outlasts it is marked as slow, and
//! requests for its lock fail at once until it has left. A request that meets one slow holder after another gets a turn
//! four times as long each time.
//!
//! Slow requests for several locks could pass them from one to the next. So each is followed by a *rest*, in which those that have
//! waited leave the locks to requests that need only one.

use super::lock::{Guard, Lock, retry};
use super::worker::PerWorker;
use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

/// The length of a request's first turn.
const FIRST_TURN: Duration = Duration::from_micros(500);
/// The length of its longest turn. If that fails too, long turns are of no use, and it starts again with a short one.
const LONGEST_TURN: Duration = Duration::from_millis(128);
/// How many times to retry a taken lock at once: about a microsecond.
const SPINS: usize = 64;
/// How often a thread finds a lock closed before it queues for that lock alone.
const MAX_REFUSALS: u8 = 8;
/// The time between two rests is at least so many times that of a rest.
const WORK_PER_REST: u32 = 4;
/// The most setbacks that a thread remembers.
const MAX_SETBACKS: usize = 4096;
/// A request that has not been retried for this long has been given up.
const SETBACK_LIFETIME: Duration = Duration::from_secs(1);

/// Up to 256 locks, known by their indexes.
type Locks<T> = [CachePadded<Lock<T>>];
/// Locks that have been taken, with their indexes.
type Taken<'a, T> = SmallVec<(u8, Guard<'a, T>), 1>;

/// Why a request has failed to get its locks.
#[derive(Clone, Copy)]
struct Setback {
    /// The lock whose holder was slow.
    behind: u8,
    /// The length of the request's last turn.
    turn: Duration,
    tried_at: Instant,
}

thread_local! {
    /// The requests that this thread will retry, each known by the locks that it needs.
    static SETBACKS: RefCell<BTreeMap<Vec<u8>, Setback>> = const { RefCell::new(BTreeMap::new()) };
    /// For each lock, how often this thread has found it closed, modulo [`MAX_REFUSALS`].
    static REFUSALS: [Cell<u8>; 256] = const { [const { Cell::new(0) }; 256] };
}

/// Takes the locks of one set.
#[derive(Default)]
pub(crate) struct Queue {
    /// Only slow requests, and those that they have held up, use this.
    rest_ends: Mutex<Option<Instant>>,
    waits: PerWorker<AtomicU64>,
    retries: PerWorker<AtomicU64>,
}

impl Queue {
    /// For a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> Queue {
        Queue {
            rest_ends: Mutex::default(),
            waits: PerWorker::new(workers),
            retries: PerWorker::new(workers),
        }
    }

    /// How often a request has queued.
    pub(crate) fn waits(&self) -> u64 {
        self.waits.sum()
    }

    /// How often a request for several locks has had to start again: once for each slow holder that it has met.
    pub(crate) fn retries(&self) -> u64 {
        self.retries.sum()
    }

    /// Sets both counters to 0.
    pub(crate) fn reset_counts(&self) {
        self.waits.reset();
        self.retries.reset();
    }

    /// Begins a rest of this `length`, unless the last one is too recent. The caller still holds its locks.
    pub(crate) fn rest(&self, length: Duration) {
        let (mut ends, now) = (self.rest_ends.lock(), Instant::now());
        if ends.is_none_or(|last| now >= last + length * WORK_PER_REST) {
            *ends = Some(now + length);
        }
    }

    fn is_resting(&self) -> bool {
        self.rest_ends.lock().is_some_and(|end| Instant::now() < end)
    }

    /// Tries again for a single lock that was not available.
    pub(crate) fn take_one<'a, T>(&self, locks: &'a Locks<T>, number: u8) -> Option<Guard<'a, T>> {
        let lock = &locks[usize::from(number)];
        let guard = spin(lock);
        if guard.is_some() || !lock.is_closed() || lock.is_slow() {
            return guard;
        }
        // Turns that follow each other could keep the lock closed for ever.
        let is_due = REFUSALS.with(|refusals| {
            let count = &refusals[usize::from(number)];
            count.set((count.get() + 1) % MAX_REFUSALS);
            count.get() == 0
        });
        if !is_due {
            return None;
        }
        self.take_in_turn(locks, &[number], FIRST_TURN).ok()?.pop().map(|(_, guard)| guard)
    }

    /// Takes the locks with these `numbers` (without duplicates), or none.
    #[inline]
    pub(crate) fn take_all<'a, T>(
        &self,
        locks: &'a Locks<T>,
        mut numbers: impl Iterator<Item = u8>,
    ) -> Option<Taken<'a, T>> {
        let mut taken = Taken::with_capacity(numbers.size_hint().0);
        while let Some(number) = numbers.next() {
            let lock = &locks[usize::from(number)];
            let Some(guard) = lock.try_lock().or_else(|| spin(lock)) else {
                let released = taken.into_iter().map(|(number, _)| number);
                return self.take_contended(locks, released.chain([number]).chain(numbers).collect());
            };
            taken.push((number, guard));
        }
        if taken.len() > 1 && !SETBACKS.with_borrow(BTreeMap::is_empty) && !self.end_setback(&taken) {
            return None;
        }
        Some(taken)
    }

    #[cold]
    fn take_contended<'a, T>(&self, locks: &'a Locks<T>, numbers: Vec<u8>) -> Option<Taken<'a, T>> {
        if let [only] = numbers[..] {
            return Some(Taken::inline([(only, self.take_one(locks, only)?)]));
        }
        let (behind, turn) = match SETBACKS.with_borrow_mut(|setbacks| setbacks.remove(&numbers)) {
            Some(last) if locks[usize::from(last.behind)].is_slow() => (last.behind, last.turn),
            last => {
                let longer = last.map(|last| last.turn * 4);
                let turn = longer.filter(|turn| *turn <= LONGEST_TURN).unwrap_or(FIRST_TURN);
                let behind = match self.take_in_turn(locks, &numbers, turn) {
                    Ok(_) if last.is_some() && self.is_resting() => numbers[0],
                    Ok(taken) => return Some(taken),
                    Err(behind) => behind,
                };
                self.retries.add(1);
                (behind, turn)
            }
        };
        SETBACKS.with_borrow_mut(|setbacks| {
            if setbacks.len() == MAX_SETBACKS {
                setbacks.clear();
            }
            setbacks.insert(numbers, Setback { behind, turn, tried_at: Instant::now() });
        });
        None
    }

    /// Lets the next request for the locks that were `taken` begin with a short turn. False if this one has waited, and must rest first.
    #[cold]
    fn end_setback<T>(&self, taken: &Taken<'_, T>) -> bool {
        let numbers: Vec<u8> = taken.iter().map(|(number, _)| *number).collect();
        SETBACKS.with_borrow_mut(|setbacks| {
            if setbacks.contains_key(&numbers) && self.is_resting() {
                return false;
            }
            setbacks.remove(&numbers);
            // A request whose client has gone never succeeds.
            if let Some(first) = setbacks.first_entry()
                && first.get().tried_at.elapsed() > SETBACK_LIFETIME
            {
                first.remove();
            }
            true
        })
    }

    /// Waits for a turn of this `length`, and takes the locks in it. The error is a lock whose holder is slow.
    fn take_in_turn<'a, T>(
        &self,
        locks: &'a Locks<T>,
        numbers: &[u8],
        length: Duration,
    ) -> Result<Taken<'a, T>, u8> {
        let wanted = || numbers.iter().map(|number| (*number, &locks[usize::from(*number)]));
        // Only a longer turn may outlast a holder that is known to be slow.
        let check_holders = || match wanted().find(|(_, lock)| lock.is_slow()) {
            Some((number, _)) if length == FIRST_TURN => Err(number),
            _ => Ok(()),
        };
        check_holders()?;
        self.waits.add(1);
        let mut ascending = SmallVec::<u8, 32>::from(numbers);
        ascending.sort_unstable();
        debug_assert!(ascending.is_sorted_by(|one, next| one < next), "a request would wait for itself");
        let _turns: SmallVec<_, 32> =
            ascending.iter().map(|number| locks[usize::from(*number)].await_turn()).collect();
        check_holders()?;

        wanted().for_each(|(_, lock)| lock.close());
        let began = Instant::now();
        let outcome = retry(|_| {
            let is_over = began.elapsed() >= length;
            let outcome: Result<Taken<'a, T>, u8> = match wanted().find(|(_, lock)| lock.is_taken()) {
                Some((number, _)) => Err(number),
                None => wanted().map(|(number, lock)| Ok((number, lock.overtake().ok_or(number)?))).collect(),
            };
            (outcome.is_ok() || is_over).then_some(outcome)
        });
        if outcome.is_err() {
            wanted().for_each(|(_, lock)| lock.mark_slow());
        }
        wanted().for_each(|(_, lock)| lock.open());
        outcome
    }
}

#[cold]
fn spin<T>(lock: &Lock<T>) -> Option<Guard<'_, T>> {
    (0..SPINS).find_map(|_| {
        std::hint::spin_loop();
        lock.try_lock()
    })
}

#[cfg(test)]
mod tests;
