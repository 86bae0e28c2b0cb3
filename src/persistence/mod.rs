//! Data on disk: snapshots in RDB files, and the append-only [`log`].
//!
//! [`snapshot`] fixes one cut through a node's partitions and encodes what they held then, while clients go on. It is
//! saved, or sent to a client ([`export`]), by a thread of its own ([`session`]). The node at which that was asked for
//! has all nodes cut at the same instant ([`coordinator`]). [`load`] reads a file on all cores, which a node does when it
//! [starts](start); it may save one when it [stops](stop). A member of a cluster keeps its data by its log, so its
//! snapshots are backups. It starts from one only if it has no newer log.

pub(crate) mod aside;
mod complete;
mod coordinator;
pub(crate) mod export;
pub(crate) mod file;
pub(crate) mod following;
pub(crate) mod foreign;
pub(crate) mod jobs;
mod kept;
pub(crate) mod load;
mod lock;
pub mod log;
pub(crate) mod origin;
pub(crate) mod outline;
mod own;
mod reload;
pub(crate) mod session;
pub(crate) mod settings;
pub mod simulated;
pub(crate) mod snapshot;
pub(crate) mod snapshot_lock;
pub(crate) mod spool;
pub(crate) mod start;
pub(crate) mod stop;

/// Runs `work`, which may block, on another thread.
async fn unblocked<R: Send + 'static>(
    work: impl FnOnce() -> Result<R, String> + Send + 'static,
) -> Result<R, String> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| Err(panic.to_string()))
}
