//! Replication: keeps the copies of each partition in step with its primary.
//!
//! A command leaves its effects in a stream per node (`state/replication.rs`). The [`sender`] writes that stream to a link,
//! the [`receiver`] reads it, and the [`follower`] applies it. The [`reconciler`] gives partitions the roles that the map
//! assigns, and decides which replicas to cut off, fill or hand over to.

pub(crate) mod eviction;
pub mod follower;
pub(crate) mod read_leases;
pub(crate) mod receiver;
pub mod reconciler;
pub(crate) mod sender;
pub(crate) mod staging;
pub(crate) mod wait;
pub(crate) mod wait_logged;
