//! Which node owns a key: the members of a cluster, the map of its partitions, and how both change.
//!
//! The decisions made here are pure functions: [`metadata`] is the state that all members agree on, with its
//! possible changes; [`plan`] says which changes a leader wants; [`lease`] limits how long a node may serve;
//! [`lead`] is how a leader treats its members. Only [`link`] and [`consensus`] use sockets, files and
//! clocks; `membership/` drives it all.

// Items are public only for the crates above, so the rules for an API do not apply.
#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    clippy::new_without_default,
    clippy::result_unit_err,
    clippy::should_implement_trait
)]

pub mod absence;
pub mod capacity;
pub mod consensus;
pub mod declared;
pub mod disks;
pub mod forgetting;
pub mod gateways;
pub mod hint_holders;
pub mod homes;
pub mod joining;
pub mod key;
pub mod lead;
pub mod lease;
pub mod link;
pub mod logged;
pub mod metadata;
pub mod node_loss;
pub mod numbered;
pub mod plan;
pub mod probation;
pub mod recovery;
pub mod regions;
pub mod returning;
pub mod search;
pub mod spreading;
pub mod stalls;
pub mod time;
pub mod unfinished;
pub mod zones;
