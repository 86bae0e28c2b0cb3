//! The table of a link's pending requests.
//!
//! Invariant: exactly one [`Reply`](super::Reply) owns a slot, and returns it once it has the answer or is dropped; an id is never
//! reused, so a late answer is ignored.

use super::{CallError, LinkError};
use bytes::Bytes;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Given the length of an answer that arrives, returns the error that takes its place if it is not to be kept.
pub type Veto = fn(usize) -> Option<CallError>;

/// Whether an answer of so many `bytes`, which has come in one piece, is worth asking its [`Veto`].
#[inline]
pub(super) fn may_be_vetoed(bytes: usize) -> bool {
    /// Shorter answers do not read the node's counts, which other workers write.
    const LONG_BYTES: usize = 16 << 10;
    shoal_base::memory::is_pressed() || (bytes > LONG_BYTES && shoal_base::memory::is_beyond_budget(bytes))
}

/// The requests whose answers have not been taken.
#[derive(Default)]
pub(super) struct Pending {
    slots: Vec<Slot>,
    free: Vec<u32>,
}

pub(super) struct Slot {
    /// The upper half of the ids of its requests.
    generation: u32,
    /// The position in the stream at which its request ends; the greatest number while parts of it are missing there.
    pub(crate) end: u64,
    pub(crate) veto: Option<Veto>,
    answer: Answer,
}

enum Answer {
    Free,
    Awaited(Option<Waker>),
    Here(Result<Bytes, CallError>),
}

impl Pending {
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Whether an answer has yet to come. This looks at every slot.
    pub(super) fn awaits_any(&self) -> bool {
        self.slots.iter().any(Slot::is_awaiting)
    }

    /// The id of the request that is added next. Never 0, which means that no answer is wanted.
    #[inline]
    pub(super) fn next_id(&self) -> u64 {
        let number = self.free.last().map_or(self.slots.len(), |number| *number as usize);
        let generation = self.slots.get(number).map_or(0, |slot| slot.generation);
        u64::from(generation) << 32 | (number as u64 + 1)
    }

    /// Adds the request with the [next `id`](Pending::next_id), and returns the number of its slot.
    #[inline]
    pub(super) fn add(&mut self, id: u64, end: u64, veto: Option<Veto>) -> u32 {
        debug_assert_eq!(id, self.next_id(), "the id names another slot, or an earlier request");
        let slot = Slot { generation: (id >> 32) as u32, end, veto, answer: Answer::Awaited(None) };
        match self.free.pop() {
            Some(number) => self.slots[number as usize] = slot,
            None => self.slots.push(slot),
        }
        id as u32 - 1
    }

    #[inline]
    pub(super) fn slot(&mut self, number: u32) -> &mut Slot {
        &mut self.slots[number as usize]
    }

    /// The slot that awaits the answer to `id`.
    #[inline]
    pub(super) fn awaiting(&mut self, id: u64) -> Option<&mut Slot> {
        let slot = self.slots.get_mut((id as u32).checked_sub(1)? as usize)?;
        (slot.generation == (id >> 32) as u32 && slot.is_awaiting()).then_some(slot)
    }

    /// Frees a slot, and returns its answer if that has come.
    #[inline]
    pub(super) fn remove(&mut self, number: u32) -> Option<Result<Bytes, CallError>> {
        self.free.push(number);
        let slot = self.slot(number);
        debug_assert!(!matches!(slot.answer, Answer::Free), "a slot is returned twice");
        slot.generation = slot.generation.wrapping_add(1);
        match std::mem::replace(&mut slot.answer, Answer::Free) {
            Answer::Here(answer) => Some(answer),
            Answer::Free | Answer::Awaited(_) => None,
        }
    }

    /// Fails all that await an answer, as the link has ended after so many bytes were `written`. Returns the tasks to wake.
    pub(super) fn fail_all(&mut self, why: &Arc<LinkError>, written: u64) -> Vec<Waker> {
        let fail = |slot: &mut Slot| {
            // An incomplete request counts as not sent: the peer waits for the rest of it.
            let error = if slot.end <= written { CallError::Unknown } else { CallError::NotSent };
            slot.complete(Err(error(Arc::clone(why))))
        };
        self.slots.iter_mut().filter(|slot| slot.is_awaiting()).filter_map(fail).collect()
    }
}

impl Slot {
    #[inline]
    fn is_awaiting(&self) -> bool {
        matches!(self.answer, Answer::Awaited(_))
    }

    /// Stores the `answer`, and returns the task to wake.
    #[inline]
    pub(super) fn complete(&mut self, answer: Result<Bytes, CallError>) -> Option<Waker> {
        debug_assert!(self.is_awaiting(), "a late answer must be ignored");
        match std::mem::replace(&mut self.answer, Answer::Here(answer)) {
            Answer::Awaited(waker) => waker,
            Answer::Free | Answer::Here(_) => None,
        }
    }

    /// Ready once the answer has come.
    #[inline]
    pub(super) fn poll(&mut self, task: &Context<'_>) -> Poll<()> {
        let Answer::Awaited(waker) = &mut self.answer else { return Poll::Ready(()) };
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(task.waker())) {
            *waker = Some(task.waker().clone());
        }
        Poll::Pending
    }
}
