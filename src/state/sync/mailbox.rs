//! Both ends of a channel, for shared state that exists before the task that receives from it.

use std::collections::VecDeque;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// A channel from any thread to one task.
pub(crate) struct Mailbox<T> {
    sender: UnboundedSender<T>,
    receiver: Mutex<UnboundedReceiver<T>>,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        let (sender, receiver) = unbounded_channel();
        Mailbox { sender, receiver: Mutex::new(receiver) }
    }
}

impl<T> Mailbox<T> {
    /// Adds a message.
    pub(crate) fn send(&self, message: T) {
        // This fails only without a receiver, which lives as long as the sender.
        let _ = self.sender.send(message);
    }

    /// Takes all messages that there are now.
    pub(crate) async fn drain(&self) -> Vec<T> {
        let mut receiver = self.receiver.lock().await;
        std::iter::from_fn(|| receiver.try_recv().ok()).collect()
    }

    /// Takes all messages once there are any.
    pub(crate) async fn receive(&self) -> VecDeque<T> {
        let mut messages = Vec::new();
        self.receiver.lock().await.recv_many(&mut messages, usize::MAX).await;
        messages.into()
    }
}
