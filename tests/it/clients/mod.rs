//! The ways to reach a node: connections, the other protocols, embedding and `shoal local`.

mod arrived;
mod connections;
mod embedded;
mod local;
pub mod memcache;
mod memcache_admin;
mod memcache_details;
mod sentinel;
mod sigpipe;
mod state_server;
mod typed;
