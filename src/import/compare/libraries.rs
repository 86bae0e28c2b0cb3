//! Reads the function libraries of a server or cluster.

use crate::client::ClientError;
use crate::client::deployment::Deployment;
use shoal_protocol::resp::Reply;
use std::collections::{BTreeMap, BTreeSet};

/// For each name, the code that the primaries have. Each node of a Redis Cluster has its own.
pub(super) type Libraries = BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>;

/// The libraries of a `side`.
pub(super) async fn read(side: &mut Deployment) -> Result<Libraries, ClientError> {
    let mut all = Libraries::new();
    for address in side.primaries() {
        let libraries = match side.call(&address, &["FUNCTION", "LIST", "WITHCODE"]).await? {
            Reply::Array(libraries) => libraries,
            Reply::Error(text) => return Err(ClientError::Refused(text)),
            other => return Err(ClientError::unexpected("FUNCTION LIST", other)),
        };
        for library in libraries {
            let Some((name, code)) = field(&library, b"library_name").zip(field(&library, b"library_code"))
            else {
                return Err(ClientError::unexpected("FUNCTION LIST", library));
            };
            all.entry(name).or_default().insert(code);
        }
    }
    Ok(all)
}

fn field(library: &Reply, wanted: &[u8]) -> Option<Vec<u8>> {
    let Reply::Array(fields) = library else { return None };
    fields.chunks(2).find_map(|pair| match pair {
        [Reply::Bulk(name), Reply::Bulk(value)] if name == wanted => Some(value.clone()),
        _ => None,
    })
}
