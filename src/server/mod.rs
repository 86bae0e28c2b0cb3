//! Accepts clients and other nodes, and assigns them to workers.

pub(crate) mod cache_ports;
pub(crate) mod free_port;
pub(crate) mod jobs;
pub(crate) mod links;
pub(crate) mod listen;
pub(crate) mod listeners;
mod state_server;
pub(crate) mod stopping;
#[cfg_attr(not(feature = "tls"), path = "tls/absent.rs")]
pub(crate) mod tls;
pub(crate) mod unix;
