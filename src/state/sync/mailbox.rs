//! A queue to a task, which waits for what is sent.

use atomic_waker::AtomicWaker;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;

/// A queue from any thread to one task.
pub struct Mailbox<T> {
    queue: Mutex<VecDeque<T>>,
    receiver: AtomicWaker,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Mailbox { queue: Mutex::default(), receiver: AtomicWaker::new() }
    }
}

impl<T> Mailbox<T> {
    /// Adds a message.
    pub fn send(&self, message: T) {
        self.queue.lock().push_back(message);
        self.receiver.wake();
    }

    /// Takes all messages once there are any.
    pub async fn receive(&self) -> VecDeque<T> {
        poll_fn(|task| {
            self.receiver.register(task.waker());
            let messages = std::mem::take(&mut *self.queue.lock());
            if messages.is_empty() { Poll::Pending } else { Poll::Ready(messages) }
        })
        .await
    }
}
