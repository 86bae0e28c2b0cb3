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

// Lower layers have accessors that only these features use. The full build still reports what nothing uses.
#![cfg_attr(not(all(feature = "admin", feature = "tls")), expect(dead_code))]

#[cfg_attr(not(feature = "admin"), path = "admin/absent.rs")]
mod admin;
mod broadcast;
pub mod cache;
mod client;
mod command;
mod connection;
mod engine;
mod export;
mod import;
#[doc(hidden)]
pub mod internals;
mod local;
mod membership;
mod node;
mod persistence;
mod regions;
mod replication;
mod routing;
mod server;
mod state;
mod tools;
mod transaction;
mod transport;
mod upstream;
mod worker;

use shoal_base::{memory, ordered, os, process, text, tls};
use shoal_cluster as cluster;
use shoal_script as script;
use shoal_store as store;

#[doc(inline)]
pub use shoal_base::{config, error};

pub use cache::typed::Cache;
#[doc(inline)]
pub use node::{Builder, Node, Signals};
