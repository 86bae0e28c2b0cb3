//! Lets only a few tasks at a time work on the same thing, in the order in which they have asked.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A queue for each of a few things.
#[derive(Default)]
pub(crate) struct Turns<T>(Mutex<Vec<(T, Arc<Semaphore>)>>);

impl<T: PartialEq> Turns<T> {
    /// Waits until fewer than `at_once` tasks have a turn at `thing`. The turn lasts until the result is dropped.
    pub(crate) async fn take(&self, thing: T, at_once: usize) -> OwnedSemaphorePermit {
        let queue = {
            let mut all = self.0.lock();
            all.retain(|(other, queue)| *other == thing || Arc::strong_count(queue) > 1);
            match all.iter().find(|(other, _)| *other == thing) {
                Some((_, queue)) => Arc::clone(queue),
                None => Arc::clone(&all.push_mut((thing, Arc::new(Semaphore::new(at_once)))).1),
            }
        };
        queue.acquire_owned().await.expect("no queue is ever closed")
    }
}
