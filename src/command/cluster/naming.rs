//! Finds the member that an administrator means by `host:port`, if the map has it under another address.
//!
//! People name a node as their `join` line or CLUSTER NODES does, while the map mostly has IP addresses.

use crate::cluster::metadata::{Member, Metadata, NodeId, Standing};
use crate::engine::error::CmdError;
use crate::state::State;
use crate::state::cluster::announced::{Addresses, Approach};
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::time::{Instant, timeout_at};

/// For all lookups of one request together.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// The member at this address. Of several at the same place, one that is up is preferred, or with `is_gone` one that is down.
    pub(super) async fn member(
        &self,
        state: &State,
        map: &Metadata,
        is_gone: bool,
    ) -> Result<NodeId, CmdError> {
        let mut found =
            Vec::from_iter(map.members.values().filter(|member| self.is_announced(state, map, member)));
        if found.is_empty() {
            found = self.resolve(map).await?;
        }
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

    /// The members with this port whose hosts have an IP address in common with this one.
    async fn resolve<'m>(&self, map: &'m Metadata) -> Result<Vec<&'m Member>, CmdError> {
        let has_port = |member: &&Member| [member.port, member.client_port(true)].contains(&self.port);
        let candidates = Vec::from_iter(map.members.values().filter(has_port));
        if candidates.is_empty() {
            return Ok(candidates);
        }
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let wanted = ips(&self.host, deadline).await;
        if wanted.is_empty() {
            return Err(self.unknown(": the host name does not resolve, so give an id from CLUSTER STATUS"));
        }
        let mut found = Vec::new();
        for member in candidates {
            if ips(&member.host, deadline).await.iter().any(|ip| wanted.contains(ip)) {
                found.push(member);
            }
        }
        Ok(found)
    }

    fn unknown(&self, why: &str) -> CmdError {
        let rest = format!(":{}{why}", self.port);
        CmdError::quoting(&[b"ERR Unknown node ", self.host.as_bytes(), rest.as_bytes()])
    }
}

/// The addresses of `host`; none if the lookup fails.
async fn ips(host: &str, deadline: Instant) -> Vec<IpAddr> {
    let found = timeout_at(deadline, lookup_host((host, 0))).await;
    found.into_iter().flatten().flatten().map(|address| address.ip().to_canonical()).collect()
}
