//! Lets the tasks of this program take turns at a key, so that only one of them competes with other nodes for it.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// A queue for each key that tasks are busy with.
#[derive(Default)]
pub(super) struct Turns(Mutex<HashMap<Vec<u8>, Queue>>);

#[derive(Default)]
struct Queue {
    mutex: Arc<tokio::sync::Mutex<()>>,
    tasks: usize,
}

/// A task's place in a queue, and at last its turn.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    key: &'a [u8],
    guard: Option<tokio::sync::OwnedMutexGuard<()>>,
    /// Whether other tasks were there first.
    pub has_waited: bool,
}

impl Turns {
    /// Waits until the earlier turns at `key` have ended.
    pub(super) async fn take<'a>(&'a self, key: &'a [u8]) -> Turn<'a> {
        let (mutex, has_waited) = {
            let mut all = self.0.lock();
            let Queue { mutex, tasks } = all.entry(key.into()).or_default();
            *tasks += 1;
            (Arc::clone(mutex), *tasks > 1)
        };
        let mut turn = Turn { turns: self, key, guard: None, has_waited };
        turn.guard = Some(mutex.lock_owned().await);
        turn
    }
}

impl Drop for Turn<'_> {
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
