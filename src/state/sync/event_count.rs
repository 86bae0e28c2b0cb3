//! A number whose changes tasks can wait for: an "eventcount".

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// A number that tasks can wait for. A task that stops waiting leaves nothing behind.
#[derive(Default)]
pub(crate) struct EventCount {
    now: AtomicU64,
    changed: Notify,
}

impl EventCount {
    /// The current value.
    pub(crate) fn get(&self) -> u64 {
        self.now.load(Ordering::Acquire)
    }

    /// Sets the value.
    pub(crate) fn set(&self, now: u64) {
        self.now.store(now, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// Adds one.
    pub(crate) fn increase(&self) {
        self.now.fetch_add(1, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    /// Takes one off.
    pub(crate) fn decrease(&self) {
        self.now.fetch_sub(1, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    /// Raises the value to at least `least`.
    pub(crate) fn raise(&self, least: u64) {
        self.now.fetch_max(least, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    /// Ready once `is_awaited` accepts the value.
    pub(crate) async fn wait_for(&self, is_awaited: impl Fn(u64) -> bool) {
        loop {
            let mut changed = pin!(self.changed.notified());
            // From here on, no change is missed.
            changed.as_mut().enable();
            if is_awaited(self.get()) {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn waiting_task_is_woken_by_the_awaited_value() {
        let number = EventCount::default();
        let mut waits = pin!(number.wait_for(|now| now >= 3));
        let mut poll = || waits.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(poll(), Poll::Pending);
        number.increase();
        assert_eq!(poll(), Poll::Pending);
        number.raise(3);
        number.raise(2);
        assert_eq!((poll(), number.get()), (Poll::Ready(()), 3));
    }
}
