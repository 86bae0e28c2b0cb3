//! A worker's turn: while it has further connections to run, its links write nothing.
//!
//! A message between nodes costs as much as some thirty requests: a system call at each end, a wake-up, cold caches. So what
//! all the connections of a turn have for one peer leaves in one write, even if other tasks run in between, as scripts do.

use shoal_base::process::uptime_ns;
use std::cell::{Cell, RefCell};
use std::task::{Context, Waker};

/// For how long a turn goes on to further connections, in ns.
const MAX_NS: u64 = 1_000_000;

thread_local! {
    static IS_OPEN: Cell<bool> = const { Cell::new(false) };
    /// The tasks that wait for the end of the turn.
    static HELD: RefCell<Vec<Waker>> = const { RefCell::new(Vec::new()) };
}

/// The turn of this thread, which lasts until this is dropped. Whoever has it may wait only for tasks that are ready.
pub struct WorkerTurn {
    began_ns: u64,
}

impl WorkerTurn {
    pub fn begin() -> WorkerTurn {
        IS_OPEN.set(true);
        WorkerTurn { began_ns: uptime_ns() }
    }

    /// Whether other nodes have waited for long enough, so that it should end.
    pub fn is_long(&self) -> bool {
        uptime_ns() - self.began_ns > MAX_NS
    }

    /// Whether `task` has to keep what it has for other nodes. It is woken at the end of the turn then.
    pub fn holds(task: &Context<'_>) -> bool {
        if IS_OPEN.get() {
            HELD.with_borrow_mut(|held| {
                if !held.iter().any(|other| other.will_wake(task.waker())) {
                    held.push(task.waker().clone());
                }
            });
        }
        IS_OPEN.get()
    }
}

impl Drop for WorkerTurn {
    fn drop(&mut self) {
        IS_OPEN.set(false);
        HELD.with_borrow_mut(|held| held.drain(..).for_each(Waker::wake));
    }
}
