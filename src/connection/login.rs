//! A connection's waits for the users and settings of its node's cluster (`state/cluster/users.rs`).

use super::Connection;
use crate::engine::admit::users;
use crate::engine::client::{Caller, Login};
use crate::state::acl::User;
use crate::state::cluster::users::{PATIENCE, Users};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout_at;

/// How long after the start clients wait for shared settings other than users.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(1);

impl Connection {
    /// Has a new connection wait for what its node has yet to learn. That usually takes milliseconds.
    pub(super) async fn await_settings(&mut self) {
        let state = Arc::clone(&self.worker.state);
        if state.cluster.is_learning() {
            let _ = timeout_at((state.started + SETTINGS_TIMEOUT).into(), state.cluster.settled(1)).await;
        }
        // An embedded client needs no password, and one of them applies the files.
        if self.client.login == Login::Exempt || matches!(self.client.caller, Caller::Embedded) {
            return;
        }
        self.await_users().await;
        // The files may have a new password, too.
        if !state.has_only_own_users() {
            let _ = timeout_at((state.started + PATIENCE).into(), state.declared.applied()).await;
        }
        if !self.client.authenticated {
            let user = Arc::clone(&self.client.user);
            users::begin(&state, &mut self.client);
            users::log_in(&state, &mut self.client, user, User::is_open);
        }
    }

    pub(super) async fn await_users(&mut self) {
        let began = Instant::now();
        self.worker.state.await_users().await;
        if self.worker.state.users() == Users::Stale {
            self.held_ms = began.elapsed().min(PATIENCE).as_millis() as u16;
        }
    }
}
