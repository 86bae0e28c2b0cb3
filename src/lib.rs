//! Shoal: a distributed in-memory cache that speaks RESP and the memcached protocol.
//!
//! A program can run a [`Node`] itself, alone or as a member of a cluster, and keep any serde type in its caches:
//!
//! ```
//! use shoal::cache::Options;
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Cart {
//!     items: Vec<String>,
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut config = shoal::config::Config::default();
//!     config.set("port", "0")?;
//!     config.set("memcached-port", "0")?;
//!     config.set("cache", "carts db=1 maxmemory=64mb ttl=20m sliding=yes")?;
//!     let node = shoal::Node::start(config)?;
//!
//!     let carts = node.cache("carts");
//!     carts.set_with("ada", &Cart { items: vec!["tea".into()] }, &Options::new().tag("shop:1")).await?;
//!     let cart: Option<Cart> = carts.get("ada").await?;
//!     assert_eq!(cart.unwrap().items, ["tea"]);
//!
//!     node.leave();
//!     Ok(())
//! }
//! ```
//!
//! A node is configured with the directives of `shoal.conf` ([`config::Config`]); with `port` and `join`, copies of the
//! program form a cluster. [`cache`] has the typed API. For all other commands, [`Node::connect`] gives a stream that
//! any Redis client library can use. `maxmemory` limits the keys and values of the node, with any allocator.
//!
//! The hidden modules are public for the `shoal` binary, the tests and the benchmarks; `ARCHITECTURE.md` describes them.

#[cfg(not(target_os = "linux"))]
compile_error!("Shoal runs on Linux only. On other systems, use a container: see the Dockerfile.");

mod admin;
mod broadcast;
pub mod cache;
mod client;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod command;
pub mod config;
mod connection;
#[doc(hidden)]
pub mod engine;
pub mod error;
mod export;
#[doc(hidden)]
pub mod import;
mod membership;
pub mod memory;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod persistence;
#[doc(hidden)]
pub mod process;
mod regions;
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
mod upstream;
#[doc(hidden)]
pub mod worker;

pub use node::{Node, Signals};
