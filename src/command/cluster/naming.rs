//! Finds the member that an administrator means by `host:port`, if the map has it under another address.
//!
//! People name a node as their `join` line or CLUSTER NODES does, while the map mostly has IP addresses.

use crate::cluster::metadata::{Member, Metadata, NodeId, Standing};
use crate::engine::client::job::Resolved;
use crate::engine::error::CmdError;
use crate::state::State;
use crate::state::cluster::announced::{Addresses, Approach};
use crate::text::address::Address;

/// The names whose addresses [`member`] needs.
pub(super) fn hosts_to_look_up(address: &Address, state: &State, map: &Metadata) -> Vec<String> {
    let mut hosts = Vec::from_iter(with_same_port(address, map).map(|member| member.host.clone()));
    if hosts.is_empty() || map.members.values().any(|member| is_announced(address, state, map, member)) {
        return Vec::new();
    }
    hosts.push(address.host.clone());
    hosts
}

/// The member at `address`. Of several at the same place, one that is up is preferred, or with `is_gone` one that is down.
pub(super) fn member(
    address: &Address,
    state: &State,
    map: &Metadata,
    resolved: &Resolved,
    is_gone: bool,
) -> Result<NodeId, CmdError> {
    let found: Vec<&Member> = match resolved.get(&address.host) {
        None => map.members.values().filter(|member| is_announced(address, state, map, member)).collect(),
        Some(wanted) if wanted.is_empty() => {
            return Err(unknown(
                address,
                ": the host name does not resolve, so give an id from CLUSTER STATUS",
            ));
        }
        Some(wanted) => {
            let ips = |member: &Member| resolved.get(&member.host).into_iter().flatten();
            with_same_port(address, map).filter(|member| ips(member).any(|ip| wanted.contains(ip))).collect()
        }
    };
    let likely = found.iter().min_by_key(|member| (member.standing == Standing::Down) != is_gone);
    let likely = likely.ok_or_else(|| unknown(address, ""))?;
    // The name of a service stands for all its nodes.
    if found.iter().any(|other| (&other.host, other.port) != (&likely.host, likely.port)) {
        return Err(unknown(address, ": several nodes have this address, so give an id from CLUSTER STATUS"));
    }
    Ok(likely.id)
}

/// Whether clients are told to reach `member` at `address`.
fn is_announced(address: &Address, state: &State, map: &Metadata, member: &Member) -> bool {
    Approach::all_to(0).into_iter().any(|approach| {
        let addresses = Addresses { state, map, approach };
        let mut hosts =
            addresses.hostname(member.id).into_iter().chain([addresses.ip(member.id, &member.host)]);
        addresses.of(member).1 == address.port && hosts.any(|host| host.eq_ignore_ascii_case(&address.host))
    })
}

fn with_same_port<'m>(address: &Address, map: &'m Metadata) -> impl Iterator<Item = &'m Member> {
    map.members.values().filter(|member| [member.port, member.client_port(true)].contains(&address.port))
}

fn unknown(address: &Address, why: &str) -> CmdError {
    let rest = format!(":{}{why}", address.port);
    CmdError::quoting(&[b"ERR Unknown node ", address.host.as_bytes(), rest.as_bytes()])
}
