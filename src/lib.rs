//! Shoal: a distributed in-memory cache that speaks RESP and the memcached protocol.
//!
//! A program can run a [`Node`] itself, alone or as a member of a cluster. It is configured with the directives of
//! `shoal.conf` ([`config::Config`]), and reached through a stream that any Redis client library can use:
//!
//! ```
//! use std::io::{Read, Write};
//!
//! let mut config = shoal::config::Config::default();
//! config.set("port", "0")?;
//! config.set("memcached-port", "0")?;
//! let node = shoal::Node::start(config)?;
//!
//! let mut stream = node.connect()?;
//! stream.write_all(b"INCR visits\r\n")?;
//! let mut reply = [0; 4];
//! stream.read_exact(&mut reply)?;
//! assert_eq!(&reply, b":1\r\n");
//!
//! node.leave();
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `maxmemory` limits the keys and values of the node, with any allocator. The hidden modules are public for the `shoal`
//! binary, the tests and the benchmarks; `ARCHITECTURE.md` describes them.

#[cfg(not(target_os = "linux"))]
compile_error!("Shoal runs on Linux only. On other systems, use a container: see the Dockerfile.");

mod broadcast;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod command;
pub mod config;
mod connection;
#[doc(hidden)]
pub mod engine;
pub mod error;
mod membership;
pub mod memory;
#[doc(hidden)]
pub mod node;
mod persistence;
#[doc(hidden)]
pub mod process;
#[doc(hidden)]
pub mod replication;
#[doc(hidden)]
pub mod routing;
#[doc(hidden)]
pub mod script;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod transaction;
mod transport;
#[doc(hidden)]
pub mod worker;

pub use node::{Node, Signals};
