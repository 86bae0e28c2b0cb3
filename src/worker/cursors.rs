//! Frees the cursors of aggregations that nobody reads any more.

use crate::state::State;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(state: Arc<State>) {
    loop {
        state.cursors.any().await;
        tokio::time::sleep(INTERVAL).await;
        while state.cursors.free_idle() {
            tokio::task::yield_now().await;
        }
    }
}
