//! Shoal: a distributed in-memory cache that speaks RESP and the memcached protocol.
//!
//! A program can run a [`Node`] itself, alone or as a member of a cluster, and keep any serde type in its caches:
//!
//! ```
//! use shoal::cache::Eviction;
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Cart {
//!     items: Vec<String>,
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let node = shoal::Node::builder().max_memory(64 << 20, Eviction::Adaptive).start().await?;
//!
//!     let carts: shoal::Cache<String, Cart> = node.open("carts").await?;
//!     carts.set("ada", &Cart { items: vec!["tea".into()] }).await?;
//!     assert_eq!(carts.get("ada").await?.unwrap().items, ["tea"]);
//!
//!     node.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! With [`Builder::listen`] and [`Builder::join`], copies of the program form a cluster. [`Cache`] has the usual methods, and
//! tags, versions, locks and events. For all other commands, [`Node::connect`] gives a stream that
//! any Redis client library can use. `maxmemory` limits the keys and values of the node, with any allocator.
//!
//! The hidden modules are public for the `shoal` binary, the tests and the benchmarks; `ARCHITECTURE.md` describes them.

// Lower layers have accessors that only these features use. The full build still reports what nothing uses.
#![cfg_attr(not(all(feature = "admin", feature = "tls")), expect(dead_code))]

#[cfg_attr(not(feature = "admin"), path = "admin/absent.rs")]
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
#[doc(hidden)]
pub mod local;
mod membership;
pub mod memory;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod ordered;
mod os;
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
#[cfg_attr(not(feature = "lua"), path = "script/absent.rs")]
pub mod script;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod text;
#[cfg_attr(not(feature = "tls"), path = "tls/absent.rs")]
mod tls;
#[doc(hidden)]
pub mod tools;
#[doc(hidden)]
pub mod transaction;
mod transport;
mod upstream;
#[doc(hidden)]
pub mod worker;

pub use cache::typed::Cache;
#[doc(inline)]
pub use node::{Builder, Node, Signals};
