//! The data of one partition: plain data structures without locks, clock or I/O.

pub(crate) mod attachment;
pub(crate) mod budget;
pub(crate) mod checksum;
pub(crate) mod compression;
pub mod db;
pub(crate) mod defrag;
pub mod digest;
pub mod entry;
pub(crate) mod extra;
pub mod hasher;
pub(crate) mod index;
pub(crate) mod journal;
pub mod long;
pub(crate) mod murmur;
pub mod partial;
pub mod prefetch;
pub(crate) mod prepared;
pub mod rdb;
pub mod table;
pub mod types;
pub(crate) mod undo;
pub mod value;
pub mod wheel;

#[doc(hidden)]
pub use index::check::check_search;
