//! The data of one partition: plain data structures without locks, clock or I/O.

pub(crate) mod attachment;
pub(crate) mod budget;
pub(crate) mod checksum;
pub(crate) mod compression;
pub(crate) mod db;
pub(crate) mod defrag;
pub(crate) mod digest;
pub mod entry;
pub(crate) mod extra;
pub mod hasher;
pub(crate) mod index;
pub(crate) mod journal;
pub(crate) mod long;
pub(crate) mod murmur;
pub(crate) mod partial;
pub(crate) mod prefetch;
pub(crate) mod prepared;
pub mod rdb;
pub mod table;
pub mod types;
pub(crate) mod undo;
pub mod value;
pub(crate) mod wheel;

pub use index::check::check_search;
