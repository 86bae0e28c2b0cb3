//! Which node owns a key: the members of a cluster, the map of its partitions, and how both change.
//!
//! The decisions made here are pure functions: [`metadata`] is the state that all members agree on, with its
//! possible changes; [`plan`] says which changes a leader wants; [`lease`] limits how long a node may serve;
//! [`lead`] is how a leader treats its members. Only [`link`] and [`consensus`] use sockets, files and
//! clocks; `membership/` drives it all.

pub(crate) mod absence;
pub(crate) mod capacity;
pub mod consensus;
pub(crate) mod declared;
pub(crate) mod disks;
pub(crate) mod forgetting;
pub(crate) mod gateways;
pub mod hint_holders;
pub(crate) mod homes;
pub mod joining;
pub(crate) mod key;
pub mod lead;
pub mod lease;
pub mod link;
pub(crate) mod logged;
pub mod metadata;
pub(crate) mod node_loss;
pub(crate) mod numbered;
pub mod plan;
pub mod probation;
pub(crate) mod recovery;
pub(crate) mod regions;
pub mod returning;
pub(crate) mod search;
pub(crate) mod stalls;
pub mod time;
pub(crate) mod unfinished;
pub(crate) mod zones;
