//! Where clients are to reach a member, as far as its address for other nodes does not tell: the addresses and the name that
//! it announces for them, `sentinel-port`, `cluster-client-port`, and the ports of named caches.
//!
//! Each node keeps the directives that these follow from among the shared settings (`broadcast/announced.rs`), under
//! [`Key::Announced`]. So nodes that do not know them ignore them.

use crate::cluster::key::Key;
use crate::cluster::metadata::{Member, Metadata, NodeId, Setting};
use crate::config::table::Id;
use crate::config::{Config, id};
use crate::state::State;
use crate::state::clients::{ClientShared, client_flag};
use std::net::SocketAddr;

/// The directives that each node tells the others, unless they have their defaults.
pub(crate) const TOLD: [Id; 8] = [
    id::SENTINEL_PORT,
    id::CLUSTER_CLIENT_PORT,
    id::CACHE_PORT_OFFSET,
    id::CLUSTER_ANNOUNCE_CLIENT_IPV4,
    id::CLUSTER_ANNOUNCE_CLIENT_IPV6,
    id::CLUSTER_ANNOUNCE_CLIENT_PORT,
    id::CLUSTER_ANNOUNCE_CLIENT_TLS_PORT,
    id::CLUSTER_ANNOUNCE_HOSTNAME,
];

/// The shared setting by which `node` tells its value of `directive`.
pub(crate) fn setting(directive: Id, node: NodeId) -> Setting {
    Key::Announced { directive: directive.name(), node }.setting()
}

/// The value of `directive` that `node` has told.
pub(crate) fn told(map: &Metadata, directive: Id, node: NodeId) -> Option<&str> {
    std::str::from_utf8(map.value(Key::Announced { directive: directive.name(), node })?).ok()
}

/// The value of `directive` that this node has to tell.
pub(crate) fn own(config: &Config, directive: Id) -> Option<String> {
    Some(config.print(directive)).filter(|value| value != directive.row().default)
}

/// How a client has connected. It is sent to other nodes in the same way.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Approach {
    pub(crate) by_tls: bool,
    pub(crate) by_ipv6: bool,
    /// The database of the cache by whose port it has come, or 0. At any other port, it would be in another database.
    pub(crate) first_db: usize,
}

impl Approach {
    pub(crate) fn of(client: &ClientShared) -> Approach {
        Approach {
            by_tls: client.has_flag(client_flag::TLS),
            by_ipv6: client.laddr.parse().is_ok_and(|local: SocketAddr| local.ip().to_canonical().is_ipv6()),
            first_db: client.first_db(),
        }
    }

    /// All ways to connect to `first_db`.
    pub(crate) fn all_to(first_db: usize) -> [Approach; 4] {
        [(false, false), (false, true), (true, false), (true, true)].map(|(by_tls, by_ipv6)| Approach {
            by_tls,
            by_ipv6,
            first_db,
        })
    }
}

/// What clients are told to connect to: `cluster-preferred-endpoint-type` of the node that they ask.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Preferred {
    Ip,
    Hostname,
    /// The host that they have connected to, with another port.
    Unknown,
}

impl Preferred {
    pub(crate) fn of(config: &Config) -> Preferred {
        match config.choice(id::CLUSTER_PREFERRED_ENDPOINT_TYPE) {
            "ip" => Preferred::Ip,
            "hostname" => Preferred::Hostname,
            _ => Preferred::Unknown,
        }
    }

    /// The host in replies of Redis Cluster, which have a mark for no host. Valkey gives `?` for a missing name, which would
    /// fail all clients while the nodes get their names one by one.
    pub(crate) fn endpoint<'a>(self, ip: &'a str, hostname: Option<&'a str>) -> &'a str {
        match self {
            Preferred::Ip => ip,
            Preferred::Hostname => hostname.unwrap_or(ip),
            Preferred::Unknown => "",
        }
    }

    /// The host in other replies, such as those of Sentinel, whose clients know no such mark.
    pub(crate) fn host(self, ip: String, hostname: Option<String>) -> String {
        hostname.filter(|_| self == Preferred::Hostname).unwrap_or(ip)
    }
}

/// The addresses of the nodes for clients of one [`Approach`].
pub(crate) struct Addresses<'a> {
    pub(crate) state: &'a State,
    pub(crate) map: &'a Metadata,
    pub(crate) approach: Approach,
}

impl Addresses<'_> {
    /// This node's own values count before the others know them, and while it is alone.
    fn text(&self, directive: Id, node: NodeId) -> Option<String> {
        if node == self.state.cluster.me() {
            return own(&self.state.config, directive);
        }
        told(self.map, directive, node).map(String::from)
    }

    /// The value that `node` has for a directive of [`TOLD`], unless it is 0.
    fn number(&self, directive: Id, node: NodeId) -> Option<u16> {
        self.text(directive, node)?.parse().ok()
    }

    pub(crate) fn hostname(&self, node: NodeId) -> Option<String> {
        self.text(id::CLUSTER_ANNOUNCE_HOSTNAME, node)
    }

    /// The address that `node` announces, or its `usual` one.
    pub(crate) fn ip(&self, node: NodeId, usual: &str) -> String {
        let directive = if self.approach.by_ipv6 {
            id::CLUSTER_ANNOUNCE_CLIENT_IPV6
        } else {
            id::CLUSTER_ANNOUNCE_CLIENT_IPV4
        };
        self.text(directive, node).unwrap_or_else(|| usual.into())
    }

    /// The port for the client and the TLS port, 0 for none, of a `node` that has these unless it announces others.
    pub(crate) fn ports(&self, node: NodeId, port: u16, tls_port: u16) -> (u16, u16) {
        if let Some(port) = self.cache_port(node) {
            return (port, if self.approach.by_tls { port } else { 0 });
        }
        let for_tls = self.number(id::CLUSTER_ANNOUNCE_CLIENT_TLS_PORT, node).filter(|_| tls_port != 0);
        // A node without a plain port names the other one to all clients.
        let is_tls = tls_port != 0 && (self.approach.by_tls || port == tls_port);
        let announced = if is_tls { for_tls } else { self.number(id::CLUSTER_ANNOUNCE_CLIENT_PORT, node) };
        (announced.unwrap_or(port), for_tls.unwrap_or(tls_port))
    }

    /// The port at which `node` has the client's database as database 0; `None` if that is its usual one, or there is none.
    fn cache_port(&self, node: NodeId) -> Option<u16> {
        let db = Some(self.approach.first_db).filter(|db| *db != 0)?;
        let port = self.state.caches.all().iter().find(|cache| cache.db == db && cache.port != 0)?.port;
        port.checked_add(self.number(id::CACHE_PORT_OFFSET, node).unwrap_or(0))
    }

    /// The `cluster-client-port` of `node`, if the client can use it.
    pub(crate) fn cluster_client_port(&self, node: NodeId) -> Option<u16> {
        let has_tls = match self.map.members.get(&node).filter(|_| node != self.state.cluster.me()) {
            Some(member) => member.tls_port != 0 && member.port == member.tls_port,
            None => self.state.config.is_only_tls(),
        };
        let is_usable = has_tls == self.approach.by_tls && self.approach.first_db == 0;
        self.number(id::CLUSTER_CLIENT_PORT, node).filter(|_| is_usable)
    }

    /// Whether cluster-aware clients are sent to these ports. All members that are up need one: a client would add the keys that
    /// one of them lists at its usual port to those of the others.
    pub(crate) fn has_cluster_client_ports(&self) -> bool {
        let (me, has_one) = (self.state.cluster.me(), |node| self.cluster_client_port(node).is_some());
        let is_member = self.map.members.contains_key(&me);
        has_one(me)
            && (!is_member || self.map.members.keys().all(|node| has_one(*node) || !self.map.is_up(*node)))
    }

    fn port(&self, member: &Member) -> u16 {
        self.ports(member.id, member.client_port(self.approach.by_tls), member.tls_port).0
    }

    /// The [host](Preferred::host) and the port of `member`.
    pub(crate) fn of(&self, member: &Member) -> (String, u16) {
        let (ip, hostname) = (self.ip(member.id, &member.host), self.hostname(member.id));
        (Preferred::of(&self.state.config).host(ip, hostname), self.port(member))
    }

    /// The [endpoint](Preferred::endpoint) and the port of `member`, for a redirection.
    pub(crate) fn redirection(&self, member: &Member) -> String {
        let (ip, hostname) = (self.ip(member.id, &member.host), self.hostname(member.id));
        let port = self.cluster_client_port(member.id).filter(|_| self.has_cluster_client_ports());
        format!(
            "{}:{}",
            Preferred::of(&self.state.config).endpoint(&ip, hostname.as_deref()),
            port.unwrap_or_else(|| self.port(member))
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_announced_directive_has_the_name_of_another_key() {
        for id in TOLD {
            let key = Key::Announced { directive: id.name(), node: 26 };
            assert_eq!(Key::of(&key.setting()), Some(key));
        }
    }
}
