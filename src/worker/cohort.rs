//! Connections that have input at the same time take each step together: all read, all run, all send.
//!
//! The kernel's work for one `recv` or `send` pushes the code and data of commands out of the processor's nearest
//! caches, and a request that comes alone waits for each memory access on the way to its entry. Together, the
//! requests run as fast as those of one pipeline, and their entries are prefetched at once. This is cohort
//! scheduling (Larus and Parkes, 2002), with the runtime's queue of tasks as its only queue.
//!
//! Invariant: connections run in the order in which they have read, and none waits for input of another.

use super::ahead::Expected;
use crate::state::State;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::Poll;

/// With this many bytes read and not yet run, further connections leave their input in the kernel.
const MAX_INPUT_BYTES: usize = 512 * 1024;
/// How many empty buffers are kept at most, and the size of the largest.
const MAX_SPARE: usize = 128;
const MAX_SPARE_BYTES: usize = 2048;

/// The connections of a worker that have read, and are about to run.
#[derive(Default)]
pub struct Cohort {
    /// The length of their input.
    bytes: Cell<usize>,
    /// Their keys.
    keys: RefCell<Expected>,
    /// Empty buffers for input and replies that wait. The allocator would hand out memory that is in no cache.
    spare: RefCell<Vec<Vec<u8>>>,
}

impl Cohort {
    /// Lets the other connections read before one runs `bytes` of input, with this database and `key` if it is a
    /// single request.
    pub async fn join(&self, state: &State, bytes: usize, key: Option<(usize, &[u8])>) {
        self.keys.borrow_mut().add(state, key);
        self.bytes.set(self.bytes.get() + bytes);
        queue_up().await;
        self.bytes.set(self.bytes.get() - bytes);
        self.keys.borrow_mut().begin_next(state);
    }

    /// A copy of `bytes`, for a connection to keep until its next step.
    #[inline]
    pub fn copy(&self, bytes: &[u8]) -> Vec<u8> {
        let mut buffer = self.spare.borrow_mut().pop().unwrap_or_default();
        buffer.reserve_exact(bytes.len());
        buffer.extend_from_slice(bytes);
        buffer
    }

    /// Takes a buffer that a connection no longer needs.
    #[inline]
    pub fn give_back(&self, mut buffer: Vec<u8>) {
        let mut spare = self.spare.borrow_mut();
        if spare.len() < MAX_SPARE && (1..=MAX_SPARE_BYTES).contains(&buffer.capacity()) {
            buffer.clear();
            spare.push(buffer);
        }
    }

    /// Whether no connection is about to run.
    pub fn is_empty(&self) -> bool {
        self.bytes.get() == 0
    }

    /// Whether no further connection may read.
    pub fn is_full(&self) -> bool {
        self.bytes.get() >= MAX_INPUT_BYTES
    }
}

/// Goes on after the tasks that are ready now. [`tokio::task::yield_now`] would ask the kernel for more of them.
pub async fn queue_up() {
    let mut is_queued = false;
    poll_fn(|task| {
        if std::mem::replace(&mut is_queued, true) {
            return Poll::Ready(());
        }
        task.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use std::rc::Rc;
    use tokio::runtime::{Builder, LocalOptions};

    /// All of this rests on the order in which tokio runs its tasks.
    #[test]
    fn all_read_before_any_runs_and_they_run_in_that_order() {
        let runtime = Builder::new_current_thread().build_local(LocalOptions::default()).unwrap();
        let state = State::new(Config::default(), 1, Default::default());
        let shared = Rc::new((state, Cohort::default(), RefCell::new(Vec::new())));
        let connection = |number: usize| {
            let shared = Rc::clone(&shared);
            tokio::task::spawn_local(async move {
                let (state, cohort, steps) = &*shared;
                steps.borrow_mut().push(("read", number, cohort.is_full()));
                // A database that does not exist may come from another node.
                cohort.join(state, MAX_INPUT_BYTES / 100 + 1, Some((number, b"key"))).await;
                steps.borrow_mut().push(("run", number, cohort.is_empty()));
            })
        };
        runtime.block_on(async {
            for task in (0..101).map(connection).collect::<Vec<_>>() {
                task.await.unwrap();
            }
        });
        let each = |step| (0..101).map(move |number| (step, number, number == 100));
        assert_eq!(*shared.2.borrow(), each("read").chain(each("run")).collect::<Vec<_>>());
    }

    #[test]
    fn few_and_only_small_buffers_are_kept() {
        let cohort = Cohort::default();
        cohort.give_back(cohort.copy(&[1; MAX_SPARE_BYTES + 1]));
        assert!(cohort.spare.borrow().is_empty());
        (0..2 * MAX_SPARE).for_each(|_| cohort.give_back(b"earlier".to_vec()));
        assert_eq!(cohort.spare.borrow().len(), MAX_SPARE);
        assert_eq!(cohort.copy(b"new"), b"new");
    }
}
