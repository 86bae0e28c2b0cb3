//! Locks and signals between threads and tasks.

pub mod event_count;
pub mod lock;
pub mod mailbox;
