//! The servers that a database stands in front of: where their keys are, and each worker's connections to them.
//!
//! A worker has one [`Pool`] for each such database, and talks to it in an [`Exchange`]. Nothing here is shared between
//! threads but the settings, statistics and ejections (`state/upstream.rs`).

mod discovery;
mod exchange;
mod flags;
mod hash;
mod placement;
mod pool;
pub(crate) mod proxy;
mod readmission;
mod replicas;
mod slots;
mod upkeep;
pub(crate) mod warm;

pub(crate) use crate::client::pipeline::{Dialect, Expect, Failure};
pub(crate) use exchange::{Effect, Exchange, write_request};
pub(crate) use pool::{Pool, Target, pool};
