//! The data of one partition: plain data structures without locks, clock or I/O.

// Items are public only for the crates above, so the rules for an API do not apply.
#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    clippy::new_without_default,
    clippy::result_unit_err,
    clippy::should_implement_trait
)]

pub mod attachment;
pub mod budget;
pub mod checksum;
pub mod compression;
pub mod db;
pub mod defrag;
pub mod diff;
pub mod digest;
pub mod entry;
pub mod extra;
pub mod hasher;
pub mod index;
pub mod journal;
pub mod long;
pub mod murmur;
pub mod partial;
pub mod prefetch;
pub mod prepared;
pub mod rdb;
pub mod table;
pub mod types;
pub mod undo;
pub mod value;
pub(crate) mod wheel;

pub use index::check::check_search;
