//! Finds the member that an administrator means by `host:port`, if the map has it under another address.
//!
//! People name a node as their `join` line or CLUSTER NODES does, while the map mostly has IP addresses.

use crate::cluster::metadata::{Member, Metadata, NodeId, Standing};
use crate::engine::client::job::Resolved;
use crate::engine::error::CmdError;
use crate::state::State;
use crate::state::cluster::announced::{Addresses, Approach};

/// A `host:port` that may be a member's.
pub(super) struct Address {
    host: String,
    port: u16,
}

impl Address {
    pub(super) fn parse(text: &[u8]) -> Option<Address> {
        let (host, port) = str::from_utf8(text).ok()?.rsplit_once(':')?;
        Some(Address { host: host.trim_matches(['[', ']']).into(), port: port.parse().ok()? })
    }

    /// The names whose addresses [`Address::member`] needs.
    pub(super) fn hosts_to_look_up(&self, state: &State, map: &Metadata) -> Vec<String> {
        let mut hosts = Vec::from_iter(self.with_same_port(map).map(|member| member.host.clone()));
        if hosts.is_empty() || map.members.values().any(|member| self.is_announced(state, map, member)) {
            return Vec::new();
        }
        hosts.push(self.host.clone());
        hosts
    }

    /// The member at this address. Of several at the same place, one that is up is preferred, or with `is_gone` one that is down.
    pub(super) fn member(
        &self,
        state: &State,
        map: &Metadata,
        resolved: &Resolved,
        is_gone: bool,
    ) -> Result<NodeId, CmdError> {
        let found: Vec<&Member> = match resolved.get(&self.host) {
            None => map.members.values().filter(|member| self.is_announced(state, map, member)).collect(),
            Some(wanted) if wanted.is_empty() => {
                return Err(
                    self.unknown(": the host name does not resolve, so give an id from CLUSTER STATUS")
                );
            }
            Some(wanted) => {
                let ips = |member: &Member| resolved.get(&member.host).into_iter().flatten();
                self.with_same_port(map).filter(|member| ips(member).any(|ip| wanted.contains(ip))).collect()
            }
        };
        let likely = found.iter().min_by_key(|member| (member.standing == Standing::Down) != is_gone);
        let likely = likely.ok_or_else(|| self.unknown(""))?;
        // The name of a service stands for all its nodes.
        if found.iter().any(|other| (&other.host, other.port) != (&likely.host, likely.port)) {
            return Err(self.unknown(": several nodes have this address, so give an id from CLUSTER STATUS"));
        }
        Ok(likely.id)
    }

    /// Whether clients are told to reach `member` here.
    fn is_announced(&self, state: &State, map: &Metadata, member: &Member) -> bool {
        Approach::all_to(0).into_iter().any(|approach| {
            let addresses = Addresses { state, map, approach };
            let mut hosts =
                addresses.hostname(member.id).into_iter().chain([addresses.ip(member.id, &member.host)]);
            addresses.of(member).1 == self.port && hosts.any(|host| host.eq_ignore_ascii_case(&self.host))
        })
    }

    fn with_same_port<'m>(&self, map: &'m Metadata) -> impl Iterator<Item = &'m Member> {
        map.members.values().filter(|member| [member.port, member.client_port(true)].contains(&self.port))
    }

    fn unknown(&self, why: &str) -> CmdError {
        let rest = format!(":{}{why}", self.port);
        CmdError::quoting(&[b"ERR Unknown node ", self.host.as_bytes(), rest.as_bytes()])
    }
}
