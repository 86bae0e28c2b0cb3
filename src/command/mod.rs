//! The implementation of all commands.
//!
//! A command consists of a row in the `COMMANDS` of its family and a function in the same file. The row
//! determines the arity check, key extraction, locking, access control, the memory check and COMMAND DOCS.
//! The function receives the partitions entered for it (`engine::keys::Keys`), the arguments as slices of the read
//! buffer, and the reply writer. Functions are synchronous and never block; they do not know sockets or the
//! async runtime.

pub(crate) mod bloom;
pub(crate) mod cache;
pub mod cluster;
pub mod connection;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod item;
pub(crate) mod json;
pub mod keyspace;
pub mod list;
pub(crate) mod memcache;
pub(crate) mod pubsub;
pub mod script;
pub(crate) mod search;
pub mod server;
pub(crate) mod set;
pub(crate) mod sorted_set;
pub(crate) mod state_server;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod tag;
pub mod transaction;

pub(crate) use memcache::combined::COMMANDS as ITEM_COMMANDS;

/// The command families with their rows.
pub(crate) const FAMILIES: &[&[crate::engine::table::command::Command]] = &[
    server::acl::COMMANDS,
    keyspace::bigkeys::COMMANDS,
    string::bitfield::COMMANDS,
    string::bitmap::COMMANDS,
    bloom::COMMANDS,
    cache::COMMANDS,
    connection::client::COMMANDS,
    cluster::COMMANDS,
    server::config::COMMANDS,
    connection::COMMANDS,
    string::counter::COMMANDS,
    keyspace::database::COMMANDS,
    server::debug::COMMANDS,
    keyspace::dump::COMMANDS,
    keyspace::expire::COMMANDS,
    geo::COMMANDS,
    geo::search::COMMANDS,
    hash::COMMANDS,
    hash::expire::COMMANDS,
    hash::import::COMMANDS,
    server::hot_keys::COMMANDS,
    string::hyperloglog::COMMANDS,
    server::info::COMMANDS,
    server::introspect::COMMANDS,
    item::COMMANDS,
    item::lock::COMMANDS,
    item::peek::COMMANDS,
    item::restore::COMMANDS,
    json::array::COMMANDS,
    json::get::COMMANDS,
    json::inspect::COMMANDS,
    json::scalar::COMMANDS,
    json::set::COMMANDS,
    keyspace::COMMANDS,
    server::latency::COMMANDS,
    string::lcs::COMMANDS,
    list::COMMANDS,
    list::blocking::COMMANDS,
    list::moving::COMMANDS,
    keyspace::object::COMMANDS,
    pubsub::COMMANDS,
    server::memory::COMMANDS,
    server::modules::COMMANDS,
    server::persistence::COMMANDS,
    server::followers::COMMANDS,
    cluster::replication::COMMANDS,
    script::function::COMMANDS,
    script::COMMANDS,
    search::COMMANDS,
    cluster::sentinel::COMMANDS,
    server::COMMANDS,
    set::COMMANDS,
    set::algebra::COMMANDS,
    server::slowlog::COMMANDS,
    keyspace::sort::COMMANDS,
    sorted_set::COMMANDS,
    sorted_set::combine::COMMANDS,
    sorted_set::pop::COMMANDS,
    sorted_set::range::COMMANDS,
    state_server::COMMANDS,
    stream::COMMANDS,
    stream::claim::COMMANDS,
    stream::group::COMMANDS,
    stream::idempotent::COMMANDS,
    stream::info::COMMANDS,
    stream::read::COMMANDS,
    string::COMMANDS,
    tag::COMMANDS,
    transaction::COMMANDS,
];

pub use search::check_aggregation;
