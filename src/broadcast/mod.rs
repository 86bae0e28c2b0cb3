//! What every node must learn of the others: shared settings, subscriptions, numbers of keys, and who has gone.
//!
//! Each module is a task on a worker, and acts on the data of the same name in `state/`.

pub(crate) mod import;
pub(crate) mod key_counts;
pub(crate) mod sentinel;
pub(crate) mod settings;
pub(crate) mod subscriptions;
