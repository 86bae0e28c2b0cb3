//! Waits for the memory budget of requests (`memory/account.rs`).

use super::Worker;
use crate::state::clients::limits;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How often a request asks for its memory.
const INTERVAL: Duration = Duration::from_millis(2);

impl Worker {
    /// Waits until a request `is_admitted` to the budget. It must hold no locks.
    pub(crate) async fn await_memory(&self, mut is_admitted: impl FnMut() -> bool) {
        let mut is_counted = false;
        while !is_admitted() {
            if !std::mem::replace(&mut is_counted, true) {
                self.state.clients.memory_waits.count.fetch_add(1, Relaxed);
            }
            limits::close_stalled(&self.state, self.stats());
            tokio::time::sleep(INTERVAL).await;
        }
    }
}
