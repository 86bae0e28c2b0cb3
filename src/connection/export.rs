//! Sends a client the snapshot that it has asked for with SYNC. The connection ends with it.

use super::Connection;
use crate::persistence::export::Reply;
use crate::state::snapshots::Export;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::time::timeout;

/// How long the client may read nothing.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(60);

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
        let mut reply = match Reply::begin(&self.worker, options).await {
            Ok(reply) => reply,
            Err(why) => {
                self.send_all(format!("-ERR {}\r\n", why.replace(['\r', '\n'], " ")).as_bytes()).await?;
                return Err(why);
            }
        };
        while let Some(bytes) = reply.next().await? {
            self.send_all(&bytes).await?;
        }
        Ok(())
    }

    async fn send_all(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let ready =
                timeout(UNREAD_TIMEOUT, self.stream.writable()).await.map_err(|_| "it does not read")?;
            match ready.and_then(|()| self.stream.try_write(bytes)) {
                Ok(sent) => {
                    self.worker.stats().output_bytes.add(sent as u64);
                    bytes = &bytes[sent..];
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }
}
