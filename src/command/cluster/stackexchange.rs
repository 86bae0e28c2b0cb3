//! Tells StackExchange.Redis, the client of .NET, from other clients.
//!
//! When it connects, it asks every server for CLUSTER NODES, CLUSTER SLOTS and SENTINEL MASTERS, and takes the server for
//! whatever answers, in spite of INFO. As a member of a cluster, a node would get the commands of one application on
//! several connections, in any order, and none on keys of several slots; as a sentinel it would get none at all. So
//! this client gets the errors of a standalone Redis.

use crate::engine::client::Client;

/// The start of its library's name; frameworks append their own.
const LIBRARY: &[u8] = b"SE.Redis";
/// A part of the name that it gives its connections by default. Older versions, and users without the right to CLIENT
/// SETINFO, name no library.
const DEFAULT_NAME: &[u8] = b"(SE.Redis-";

/// Whether `client` is a connection of StackExchange.Redis.
pub(super) fn is_behind(client: &Client) -> bool {
    let labels = client.shared.labels.lock();
    labels.lib_name.starts_with(LIBRARY) || memchr::memmem::find(&labels.name, DEFAULT_NAME).is_some()
}
