//! How much memory a node uses, and what it does at `maxmemory`.

mod compression;
mod eviction;
mod many_clients;
mod resident;
mod room;
