//! Which node the sentinels name to a client as its master. Clients take a different answer for a failover, so the choice
//! follows from the map and the client's address alone.
//!
//! A new client gets a node on its own machine, or else one by rendezvous hashing. That alone would move clients to every
//! node that joins or returns. So each node lists its [recent clients](RecentClients) with their masters in the map, and
//! a listed client keeps its master until that is down or drained. Only the node itself writes its list. Where lists
//! differ, the entry that has seen the most moves counts.
//!
//! Invariant: the hash and the layout of an entry never change, as nodes of different versions must agree.

mod recent;
#[cfg(test)]
mod tests;

pub(crate) use recent::RecentClients;

use super::announced;
use crate::cluster::key::Key;
use crate::cluster::metadata::{Member, Metadata, NodeId};
use crate::cluster::probation;
use crate::config::id;
use crate::ordered::VecSet;
use crate::state::clients::{ClientShared, client_flag};
use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const ORIGIN_BYTES: usize = 17;
/// An entry of a list is an origin, its number of moves and its master. A list is sorted by origin.
const ENTRY_BYTES: usize = ORIGIN_BYTES + size_of::<u32>() + size_of::<NodeId>();

/// What all nodes see alike of a client: its address as one of IPv6, and a byte that is 1 if it uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin([u8; ORIGIN_BYTES]);

impl Origin {
    /// The origin of a `client` of the node `me`.
    pub(crate) fn of(client: &ClientShared, map: &Metadata, me: NodeId) -> Origin {
        let own_ip = map.members.get(&me).and_then(|member| member.host.parse().ok());
        Origin::new(ip_for_others(&client.addr, own_ip), client.has_flag(client_flag::TLS))
    }

    fn new(ip: IpAddr, by_tls: bool) -> Origin {
        let ip = match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let mut bytes = [u8::from(by_tls); ORIGIN_BYTES];
        bytes[..ORIGIN_BYTES - 1].copy_from_slice(&ip.octets());
        Origin(bytes)
    }

    /// Its hash, which is the same at all nodes.
    fn hashed(self, seed: u64) -> u64 {
        xxh3_64_with_seed(&self.0, seed)
    }

    fn by_tls(self) -> bool {
        self.0[ORIGIN_BYTES - 1] == 1
    }
}

/// The address under which other nodes see the client at `addr`. Over loopback or a Unix socket, that is this node's own.
fn ip_for_others(addr: &str, own_ip: Option<IpAddr>) -> IpAddr {
    let ip =
        addr.parse::<SocketAddr>().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |addr| addr.ip().to_canonical());
    match own_ip {
        Some(own_ip) if ip.is_loopback() && !own_ip.is_loopback() => own_ip,
        _ => ip,
    }
}

/// A client's master according to a list. Of two pins, the greater one is the later.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Pin {
    moves: u32,
    master: NodeId,
}

/// The clients that a node has listed in the map.
#[derive(Clone, Copy)]
pub(crate) struct List<'a>(&'a [[u8; ENTRY_BYTES]]);

impl<'a> List<'a> {
    pub(crate) fn of(map: &'a Metadata, node: NodeId) -> List<'a> {
        List(map.value(Key::SentinelClients(node)).unwrap_or_default().as_chunks::<ENTRY_BYTES>().0)
    }

    pub(crate) fn origins(self) -> Vec<Origin> {
        self.0.iter().filter_map(|entry| entry.first_chunk::<ORIGIN_BYTES>().copied().map(Origin)).collect()
    }

    /// The master that it has for `origin`.
    pub(crate) fn master(self, origin: Origin) -> Option<NodeId> {
        self.pin(origin).map(|pin| pin.master)
    }

    fn pin(self, origin: Origin) -> Option<Pin> {
        let at = self.0.binary_search_by(|entry| entry[..ORIGIN_BYTES].cmp(&origin.0[..])).ok()?;
        let rest = &self.0[at][ORIGIN_BYTES..];
        Some(Pin {
            moves: u32::from_le_bytes(*rest.first_chunk::<4>()?),
            master: NodeId::from_le_bytes(*rest.last_chunk::<8>()?),
        })
    }
}

/// A node that is up.
struct Candidate<'a> {
    member: &'a Member,
    /// The addresses of its machine, as far as the map has them.
    ips: Vec<IpAddr>,
    takes_partitions: bool,
    is_on_probation: bool,
}

/// How well a node suits a client. Earlier fields count first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// False if it lacks the client's kind of port, with or without TLS.
    has_port: bool,
    is_reached: bool,
    /// False for a witness and a drained node.
    takes_partitions: bool,
    is_pinned: bool,
    is_healthy: bool,
    /// Its port, if it is on the client's machine. The lowest wins, so a cluster on one machine is predictable.
    local_port: Option<Reverse<u16>>,
    hash: u64,
}

/// The masters of all clients under one map.
pub(crate) struct Masters<'a> {
    candidates: Vec<Candidate<'a>>,
    lists: Vec<List<'a>>,
}

impl<'a> Masters<'a> {
    pub(crate) fn under(map: &'a Metadata) -> Masters<'a> {
        let on_probation = probation::current(map);
        let mut candidates = Vec::new();
        for member in map.members.values().filter(|member| map.is_up(member.id)) {
            let hosts = [
                Some(member.host.as_str()),
                announced::told(map, id::CLUSTER_ANNOUNCE_CLIENT_IPV4, member.id),
                announced::told(map, id::CLUSTER_ANNOUNCE_CLIENT_IPV6, member.id),
            ];
            candidates.push(Candidate {
                member,
                ips: hosts.into_iter().filter_map(|host| host?.parse::<IpAddr>().ok()).collect(),
                takes_partitions: map.takes_partitions(member.id),
                is_on_probation: on_probation.contains_key(&member.id),
            });
        }
        Masters { candidates, lists: map.members.keys().map(|node| List::of(map, *node)).collect() }
    }

    /// The master of `origin`; `None` if no node is up.
    pub(crate) fn of(&self, origin: Origin) -> Option<NodeId> {
        self.avoiding(origin, &VecSet::new())
    }

    /// The master that `origin` will have once the `lost` nodes are marked down.
    pub(crate) fn avoiding(&self, origin: Origin, lost: &VecSet<NodeId>) -> Option<NodeId> {
        let pinned = self.pin(origin).map(|pin| pin.master);
        let by_tls = origin.by_tls();
        let best = self.candidates.iter().max_by_key(|candidate| {
            let member = candidate.member;
            let is_local = candidate.ips.iter().any(|ip| Origin::new(*ip, by_tls) == origin);
            Rank {
                has_port: if by_tls { member.tls_port != 0 } else { member.port != member.tls_port },
                is_reached: !lost.contains(&member.id),
                takes_partitions: candidate.takes_partitions,
                is_pinned: pinned == Some(member.id),
                is_healthy: !candidate.is_on_probation,
                local_port: is_local.then_some(Reverse(member.port)),
                hash: origin.hashed(member.id),
            }
        });
        best.map(|candidate| candidate.member.id)
    }

    /// The stored list that keeps these `origins` with their present masters; `None` if it is empty.
    pub(crate) fn list(&self, origins: &[Origin]) -> Option<Vec<u8>> {
        debug_assert!(origins.is_sorted());
        let mut list = Vec::with_capacity(origins.len() * ENTRY_BYTES);
        for origin in origins {
            let master = self.of(*origin)?;
            let moves =
                self.pin(*origin).map_or(0, |pin| pin.moves.saturating_add(u32::from(pin.master != master)));
            list.extend_from_slice(&origin.0);
            list.extend_from_slice(&moves.to_le_bytes());
            list.extend_from_slice(&master.to_le_bytes());
        }
        (!list.is_empty()).then_some(list)
    }

    fn pin(&self, origin: Origin) -> Option<Pin> {
        self.lists.iter().filter_map(|list| list.pin(origin)).max()
    }
}
