//! Members for the tests of this crate and of those above it.

use super::{Change, Member, Metadata, NodeId, Outcome, Standing};

pub fn member(id: NodeId) -> Member {
    Member {
        id,
        incarnation: id * 100,
        host: format!("node{id}"),
        port: 6379,
        tls_port: 0,
        memcached_port: 11211,
        cluster_port: 16379,
        zone: String::new(),
        witness: false,
        standing: Standing::Up,
    }
}

/// Admits a member, whatever process was known for it.
pub fn admit(metadata: &mut Metadata, member: Member) -> Outcome {
    let replaces = metadata.members.get(&member.id).map_or(0, |known| known.incarnation);
    metadata.apply(Change::Admit { member, replaces })
}
