//! Shoal: a distributed in-memory cache that speaks RESP and the memcached protocol.
//!
//! A program that embeds a node needs only [`Node`], [`config`] and [`error`]. The other modules are public
//! for the `shoal` binary, the tests and the benchmarks. From the lowest layer to the highest, each uses only
//! those above it in this table:
//!
//! | layer | what it is |
//! |---|---|
//! | [`text`] | numbers as the wire spells them, glob patterns |
//! | [`cluster`] | which node owns a key |
//! | [`store`] | plain data: entries, tables, value types |
//! | [`script`] | Lua |
//! | [`state`] | a node's shared state: partitions, connections, counters |
//! | [`command`] | what each command means |
//! | [`worker`] | a worker thread: its buffers and its housekeeping |
//! | [`server`] | sockets and threads |
//!
//! Every layer above `text` may also use [`config`], [`error`], [`memory`] and [`process`].

pub mod cluster;
pub mod command;
pub mod config;
pub mod error;
pub mod memory;
pub mod process;
pub mod script;
pub mod server;
pub mod state;
pub mod store;
pub mod text;
#[doc(hidden)]
pub mod transaction;
pub mod worker;

pub use server::node::{Node, Signals};
