//! Sends a client the snapshot that it has asked for with SYNC, with which its connection ends, or with PSYNC.

use super::Connection;
use crate::persistence::export::Reply;
use crate::state::snapshots::Export;
use std::io::ErrorKind;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long the client may read nothing.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// A follower that has kept the nodes waiting for so long in all gets the rest of its snapshot from a spool.
const PATIENCE: Duration = Duration::from_secs(1);

impl Connection {
    pub(super) async fn export(&mut self, options: Export) {
        let addr = self.client.shared.addr.to_string();
        match self.send_snapshot(options).await {
            Ok(()) => tracing::info!("client {addr} has been sent a snapshot"),
            Err(why) => tracing::warn!("client {addr} cannot be sent a snapshot: {why}"),
        }
    }

    async fn send_snapshot(&mut self, options: Export) -> Result<(), String> {
        let earlier = self.output.take_bytes();
        self.send_all(&earlier).await?;
        if !options.is_all && self.client.greeting.as_ref().is_some_and(|greeting| greeting.port.is_some()) {
            return Err(self
                .refuse_follower("SYNC sends no changes: a replica must be allowed PSYNC".into())
                .await);
        }
        let mut reply = match Reply::begin(&self.worker, options).await {
            Ok(reply) => reply,
            Err(why) => {
                self.send_all(format!("-ERR {}\r\n", why.replace(['\r', '\n'], " ")).as_bytes()).await?;
                return Err(why);
            }
        };
        self.send_file(&mut reply).await
    }

    pub(super) async fn send_file(&mut self, reply: &mut Reply) -> Result<(), String> {
        let mut patience = PATIENCE;
        while let Some(bytes) = reply.next().await? {
            let mut rest = &bytes[..];
            // A node takes one snapshot at a time, so a slow link would keep it from saving its own.
            while !rest.is_empty() && reply.may_work_ahead() {
                let began = Instant::now();
                let sent = self.send_some(rest, patience).await?;
                patience = patience.saturating_sub(began.elapsed());
                rest = &rest[sent.unwrap_or(0)..];
                if patience.is_zero() {
                    reply.work_ahead().await?;
                }
            }
            self.send_all(rest).await?;
        }
        Ok(())
    }

    pub(super) async fn send_all(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            bytes = &bytes[self.send_some(bytes, UNREAD_TIMEOUT).await?.ok_or("it does not read")?..];
        }
        Ok(())
    }

    /// Writes what the socket takes of `bytes`; `None` if it has no room `within` that time.
    async fn send_some(&mut self, bytes: &[u8], within: Duration) -> Result<Option<usize>, String> {
        let Ok(ready) = timeout(within, self.stream.writable()).await else { return Ok(None) };
        match ready.and_then(|()| self.stream.try_write(bytes)) {
            Ok(sent) => {
                self.count_sent(sent);
                Ok(Some(sent))
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(Some(0)),
            Err(error) => Err(error.to_string()),
        }
    }

    pub(super) fn count_sent(&self, bytes: usize) {
        self.worker.stats().output_bytes.add(bytes as u64);
        self.worker.state.exports.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }
}
