//! Slows a member's timers while its cluster is calm, and wakes them as soon as it is not. `membership/calm.rs` decides that.

use shoal_base::process::until_due;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a member's periodic work may rest: zero unless the cluster is calm.
#[derive(Clone, Default)]
pub struct Calm(watch::Sender<Duration>);

impl Calm {
    pub(crate) fn rest(&self) -> Duration {
        *self.0.borrow()
    }

    pub fn is_on(&self) -> bool {
        !self.rest().is_zero()
    }

    /// Changes the rest. Only a shorter one wakes the tasks that sleep.
    pub fn set_rest(&self, rest: Duration) {
        self.0.send_if_modified(|old| std::mem::replace(old, rest) > rest);
    }

    /// Sleeps for the `delay` that follows from the present rest, or until rests are shortened.
    pub async fn sleep(&self, delay: impl FnOnce(Duration) -> Duration) {
        let mut shortened = self.0.subscribe();
        let _ = timeout(delay(self.rest()), shortened.changed()).await;
    }

    /// Sleeps until work with this `usual` interval is due.
    pub async fn tick(&self, usual: Duration) {
        self.sleep(|rest| until_due(usual.max(rest))).await;
    }
}
