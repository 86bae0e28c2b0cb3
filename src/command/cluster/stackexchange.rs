//! Tells StackExchange.Redis, the client of .NET, from other clients.
//!
//! When it connects, it asks every server for CLUSTER NODES, CLUSTER SLOTS and SENTINEL MASTERS, and takes the server for
//! whatever answers, in spite of INFO. As a member of a cluster, a node would get the commands of one application on
//! several connections, in any order, and none on keys of several slots; as a sentinel it would get none at all. So
//! this client gets the errors of a standalone Redis.

use crate::engine::client::Client;
use crate::engine::parse::is;
use crate::state::clients::client_flag;
use shoal_protocol::resp::Args;

/// The start of its library's name; frameworks append their own.
const LIBRARY: &[u8] = b"SE.Redis";
/// A part of the name that it gives its connections by default. Older versions, and users without the right to CLIENT
/// SETINFO, name no library.
const DEFAULT_NAME: &[u8] = b"(SE.Redis-";

/// Whether `client` is a connection of StackExchange.Redis.
pub(super) fn is_behind(client: &Client) -> bool {
    let labels = client.shared.labels.lock();
    client.shared.has_flag(client_flag::STACKEXCHANGE)
        || labels.lib_name.starts_with(LIBRARY)
        || memchr::memmem::find(&labels.name, DEFAULT_NAME).is_some()
}

/// Notes which `sections` of INFO a client asks a sentinel for. This client tells a sentinel no name, but asks it about
/// replication, of which a sentinel has nothing to say.
pub(crate) fn note_sentinel_info(client: &Client, sections: Args) {
    if sections.len() == 1 && is(&sections[0], "replication") {
        client.shared.set_flag(client_flag::STACKEXCHANGE, true);
    }
}
