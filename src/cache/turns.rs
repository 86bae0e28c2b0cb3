//! Lets the tasks of this program take turns at a key, so that only one of them competes with other nodes for it.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// A queue for each key that tasks are busy with. A task can leave an outcome `T` to those that wait behind it.
pub(super) struct Turns<T>(Mutex<HashMap<Vec<u8>, Queue<T>>>);

struct Queue<T> {
    mutex: Arc<tokio::sync::Mutex<()>>,
    tasks: usize,
    /// How many tasks have ever come, which gives each a ticket.
    arrivals: u64,
    shared: Option<(T, Waiters)>,
}

pub(super) struct Waiters {
    last_ticket: u64,
}

/// A task's place in a queue, and at last its turn.
pub(super) struct Turn<'a, T> {
    turns: &'a Turns<T>,
    key: &'a [u8],
    guard: Option<tokio::sync::OwnedMutexGuard<()>>,
    ticket: u64,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Turns(Mutex::default())
    }
}

impl<T> Turns<T> {
    /// Waits until the earlier turns at `key` have ended.
    pub(super) async fn take<'a>(&'a self, key: &'a [u8]) -> Turn<'a, T> {
        let (mutex, ticket) = {
            let mut all = self.0.lock();
            let empty = || Queue { mutex: Arc::default(), tasks: 0, arrivals: 0, shared: None };
            let queue = all.entry(key.into()).or_insert_with(empty);
            queue.tasks += 1;
            queue.arrivals += 1;
            (Arc::clone(&queue.mutex), queue.arrivals)
        };
        let mut turn = Turn { turns: self, key, guard: None, ticket };
        turn.guard = Some(mutex.lock_owned().await);
        turn
    }
}

impl<T: Clone> Turn<'_, T> {
    /// Whether other tasks were there first.
    pub(super) fn has_waited(&self) -> bool {
        self.ticket > 1
    }

    /// The tasks that have come so far.
    pub(super) fn waiters(&self) -> Waiters {
        Waiters { last_ticket: self.turns.0.lock()[self.key].arrivals }
    }

    /// Leaves `outcome` to these `waiters`, but not to later ones.
    pub(super) fn share(&self, outcome: T, waiters: Waiters) {
        self.turns.0.lock().get_mut(self.key).expect("this task is counted").shared =
            Some((outcome, waiters));
    }

    /// What an earlier task has shared while this one waited.
    pub(super) fn shared(&self) -> Option<T> {
        let all = self.turns.0.lock();
        let (outcome, waiters) = all[self.key].shared.as_ref()?;
        (self.ticket <= waiters.last_ticket).then(|| outcome.clone())
    }
}

impl<T> Drop for Turn<'_, T> {
    fn drop(&mut self) {
        self.guard.take();
        let mut all = self.turns.0.lock();
        let Queue { tasks, .. } = all.get_mut(self.key).expect("this task is counted");
        *tasks -= 1;
        if *tasks == 0 {
            all.remove(self.key);
        }
    }
}
