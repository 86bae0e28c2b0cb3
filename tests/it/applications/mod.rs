//! What applications build on: named caches, tags, locks, job queues and messages.

mod caches;
mod item_locks;
mod jobs;
pub mod messages;
mod tags;
mod unsharded;
