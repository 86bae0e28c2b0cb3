//! What the metadata know of *gateways*: nodes that serve clients, but are no members.
//!
//! Hundreds may come and go, so most of them are in no map, and a gateway is known by its identifier alone. The exception is one with
//! subscribers or caching clients. Every member has to tell it of writes, and all must agree on when they stop. So it is *listed*.

use super::key::Key;
use super::metadata::{Change, Metadata, NodeId};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::VecMap;

/// The bits of an identifier that tell a gateway from a member.
const TAG_MASK: NodeId = !0 << 40;
/// Stands for all gateways. The identifier of each begins with these bits.
pub const ALL: NodeId = 0x6a7e3a << 40;
/// How many names the gateways share for their proposals.
const PROPOSERS: NodeId = 16;
/// How long the lease of a gateway lasts at most, in ns, if those of members have the usual length. It is shorter than theirs, so that
/// a silent gateway is off the list within one of them.
pub const LEASE_NS: u64 = 350_000_000;

#[inline]
pub fn is_gateway(node: NodeId) -> bool {
    node & TAG_MASK == ALL
}

/// The name of the gateway at `address`. A member on its machine may have the same port.
pub fn name_of(address: &str) -> String {
    format!("gateway@{address}")
}

/// The identifier for a process of a gateway.
pub fn new_gateway_id() -> NodeId {
    ALL | fastrand::u64(PROPOSERS..=!TAG_MASK)
}

/// The identifier for a new member.
pub fn new_member_id() -> NodeId {
    std::iter::repeat_with(|| fastrand::u64(1..))
        .find(|node| !is_gateway(*node))
        .expect("it goes on for ever")
}

/// The name under which `node` proposes a [`Change::Once`]. The metadata keep each name for good.
pub fn proposer(node: NodeId) -> NodeId {
    if is_gateway(node) { ALL | (node % PROPOSERS) } else { node }
}

/// Tells one listing of a gateway from its others. It is never 0.
pub type Token = u64;

/// The listed gateways.
pub fn listed(map: &Metadata) -> VecMap<NodeId, Token> {
    map.decoded(Key::ListedGateways).unwrap_or_default()
}

/// A request to change the list. It does no harm if it is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listing {
    Add(NodeId),
    Remove(NodeId, Token),
}

/// The change that grants these `requests`; `None` if they ask for nothing new. It must follow `map` without another change of the list
/// in between.
pub fn change(map: &Metadata, requests: &[Listing]) -> Option<Change> {
    let before = listed(map);
    let mut list = before.clone();
    for request in requests.iter().copied() {
        match request {
            Listing::Add(node) if is_gateway(node) => _ = list.entry(node).or_insert(map.version + 1),
            Listing::Remove(node, token) if list.get(&node) == Some(&token) => _ = list.remove(&node),
            Listing::Add(_) | Listing::Remove(..) => {}
        }
    }
    let value = postcard::to_vec(&list).ok().filter(|_| !list.is_empty());
    (list != before).then(|| Change::Set(vec![Key::ListedGateways.entry(value)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(map: &mut Metadata, requests: &[Listing]) -> bool {
        change(map, requests).map(|change| map.apply(change)).is_some()
    }

    #[test]
    fn a_late_request_does_not_touch_a_later_listing() {
        let (mut map, gateway) = (Metadata::default(), new_gateway_id());
        assert!(grant(&mut map, &[Listing::Add(gateway), Listing::Add(new_member_id())]));
        assert!(listed(&map).keys().eq([&gateway]));
        let first = listed(&map)[&gateway];
        assert!(!grant(&mut map, &[Listing::Add(gateway)]));
        assert!(grant(&mut map, &[Listing::Remove(gateway, first), Listing::Add(gateway)]));
        assert!(!grant(&mut map, &[Listing::Remove(gateway, first)]));
        let second = listed(&map)[&gateway];
        assert!(grant(&mut map, &[Listing::Remove(gateway, second)]));
        assert_eq!(map.value(Key::ListedGateways), None);
    }

    #[test]
    fn all_gateways_propose_under_a_few_names() {
        let names = shoal_base::ordered::VecSet::from_iter((0..1000).map(|_| proposer(new_gateway_id())));
        assert!(names.len() as u64 <= PROPOSERS);
        assert_eq!(proposer(7), 7);
    }
}
