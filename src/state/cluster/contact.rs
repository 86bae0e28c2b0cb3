//! What a node observes of its contact with other members, for administrators: why it has no lease, which
//! nodes it cannot reach, and which nodes it asks to join the cluster.
//!
//! The map shows what the members agreed on, and stays the same if most of them are gone. This is what the
//! node itself has found out, which the members never agree on. Commands also use it: they send no client to a node
//! that is probably gone.

use crate::cluster::consensus::Voters;
use crate::cluster::link::LinkError;
use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::mem::{self, Discriminant};
use std::net::IpAddr;

/// A failure that has not recurred for this long is no longer reported, in ns.
const FAILURE_TIMEOUT_NS: u64 = 10_000_000_000;
/// How long a link refused for the same reason is not logged again, in ns.
const REPEAT_WARNING_NS: u64 = 30_000_000_000;

/// How many kinds of refused links are remembered. While there are more, they are not logged.
const MAX_REFUSED_LINKS: usize = 100;

/// A node's observations of its contact with others.
#[derive(Default)]
pub(crate) struct Contact(Mutex<Noticed>);

#[derive(Default)]
struct Noticed {
    refusal: String,
    failures: VecMap<NodeId, Failure>,
    /// Nodes to which a link leads through another one, and when that was last observed.
    relayed: VecMap<NodeId, u64>,
    voters: Voters,
    joining: Option<Joining>,
    /// From where links were refused, for which kind of reason, and when that was last logged.
    refused_links: HashMap<(IpAddr, Discriminant<LinkError>), u64>,
    /// The latest link that was refused for its version of the protocol: when, from where, and the error.
    incompatible: Option<(u64, IpAddr, String)>,
}

/// A node that could not be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// When it began, by the node's clock.
    pub(crate) since_ns: u64,
    /// When it was last observed.
    pub(super) seen_ns: u64,
    /// The error.
    pub(crate) why: String,
}

/// A node's attempt to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Joining {
    /// The node it asks.
    pub(crate) asks: String,
    /// When it began, by the node's clock.
    pub(crate) since_ns: u64,
    /// The latest result.
    pub(crate) why: String,
}

impl Contact {
    /// Records why a lease was refused.
    pub(crate) fn refused(&self, why: String) {
        self.0.lock().refusal = why;
    }

    /// Why the last refused lease was refused.
    pub(crate) fn refusal(&self) -> String {
        self.0.lock().refusal.clone()
    }

    /// Records that `node` was reached.
    pub(crate) fn reached(&self, node: NodeId) {
        self.0.lock().failures.remove(&node);
    }

    /// Records who votes, according to this node's log.
    pub(crate) fn note_voters(&self, voters: Voters) {
        self.0.lock().voters = voters;
    }

    /// Who votes, according to this node's log.
    pub(crate) fn voters(&self) -> Voters {
        self.0.lock().voters.clone()
    }

    /// Records that `node` could not be reached.
    pub(crate) fn failed(&self, node: NodeId, why: String, now_ns: u64) {
        let failures = &mut self.0.lock().failures;
        let since_ns = failures
            .get(&node)
            .filter(|known| now_ns - known.seen_ns < FAILURE_TIMEOUT_NS)
            .map_or(now_ns, |known| known.since_ns);
        failures.insert(node, Failure { since_ns, seen_ns: now_ns, why });
    }

    /// The nodes that cannot be reached.
    pub(crate) fn unreached(&self, now_ns: u64) -> VecMap<NodeId, Failure> {
        let mut failures = self.0.lock().failures.clone();
        failures.retain(|_, failure| now_ns.saturating_sub(failure.seen_ns) < FAILURE_TIMEOUT_NS);
        failures
    }

    /// Records that a link to `node` leads through another node. Returns whether that is new.
    pub(crate) fn note_relayed(&self, node: NodeId, now_ns: u64) -> bool {
        let before = self.0.lock().relayed.insert(node, now_ns);
        before.is_none_or(|seen_ns| now_ns.saturating_sub(seen_ns) >= FAILURE_TIMEOUT_NS)
    }

    /// Records that a link to `node` is direct. Returns whether that is new.
    pub(crate) fn note_direct(&self, node: NodeId) -> bool {
        self.0.lock().relayed.remove(&node).is_some()
    }

    /// The nodes that are reached only through others.
    pub(crate) fn relayed(&self, now_ns: u64) -> Vec<NodeId> {
        let relayed = &mut self.0.lock().relayed;
        relayed.retain(|_, seen_ns| now_ns.saturating_sub(*seen_ns) < FAILURE_TIMEOUT_NS);
        relayed.keys().copied().collect()
    }

    /// Records that a link from `from` was refused. Returns whether to log it: refused peers retry at once, and may
    /// be anybody.
    pub(crate) fn refused_link(&self, from: IpAddr, why: &LinkError, now_ns: u64) -> bool {
        let mut noticed = self.0.lock();
        if matches!(why, LinkError::Version { .. }) {
            noticed.incompatible = Some((now_ns, from, why.to_string()));
        }
        let links = &mut noticed.refused_links;
        links.retain(|_, logged_ns| now_ns.saturating_sub(*logged_ns) < REPEAT_WARNING_NS);
        let kind = (from, mem::discriminant(why));
        let is_news = links.len() < MAX_REFUSED_LINKS && !links.contains_key(&kind);
        if is_news {
            links.insert(kind, now_ns);
        }
        is_news
    }

    /// From where a node keeps connecting that has no version of the protocol in common with this one, and the error.
    pub(crate) fn incompatible(&self, now_ns: u64) -> Option<(IpAddr, String)> {
        let (seen_ns, from, why) = self.0.lock().incompatible.clone()?;
        (now_ns.saturating_sub(seen_ns) < FAILURE_TIMEOUT_NS).then_some((from, why))
    }

    /// Records which node this one asks to join, and the result. Returns whether the result is new.
    pub(crate) fn joining(&self, asks: &str, why: &str, now_ns: u64) -> bool {
        let joining = &mut self.0.lock().joining;
        let since_ns = joining.as_ref().map_or(now_ns, |joining| joining.since_ns);
        let is_news = joining.as_ref().is_none_or(|joining| joining.why != why);
        *joining = Some(Joining { asks: asks.to_string(), since_ns, why: why.to_string() });
        is_news
    }

    /// Records that this node has joined.
    pub(crate) fn joined(&self) {
        self.0.lock().joining = None;
    }

    /// This node's attempt to join a cluster, if it has not joined yet.
    pub(crate) fn search(&self) -> Option<Joining> {
        self.0.lock().joining.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn a_failure_lasts_while_it_is_met_again_and_no_longer() {
        let contact = Contact::default();
        contact.failed(2, "refused".into(), 1);
        contact.failed(2, "silent".into(), FAILURE_TIMEOUT_NS);
        let found = contact.unreached(FAILURE_TIMEOUT_NS + 1);
        assert_eq!((found[&2].since_ns, found[&2].why.as_str()), (1, "silent"));
        assert!(contact.unreached(2 * FAILURE_TIMEOUT_NS).is_empty());
        contact.failed(2, "refused".into(), 3 * FAILURE_TIMEOUT_NS);
        assert_eq!(contact.unreached(3 * FAILURE_TIMEOUT_NS)[&2].since_ns, 3 * FAILURE_TIMEOUT_NS);
        contact.reached(2);
        assert!(contact.unreached(3 * FAILURE_TIMEOUT_NS).is_empty());
    }

    #[test]
    fn a_refused_link_is_logged_once_in_a_while() {
        let (contact, from) = (Contact::default(), IpAddr::from([127, 0, 0, 1]));
        // The peer chooses its versions.
        let version = |theirs| LinkError::Version { ours: (2, 2), theirs: (theirs, theirs) };
        assert!(contact.refused_link(from, &version(3), 1));
        assert!(!contact.refused_link(from, &version(4), REPEAT_WARNING_NS));
        assert!(contact.refused_link(from, &LinkError::WrongSecret, REPEAT_WARNING_NS));
        assert!(contact.refused_link(from, &version(3), REPEAT_WARNING_NS + 1));
        let others = (0..2000).map(|other| IpAddr::from(Ipv4Addr::from_bits(other)));
        let logged = others.filter(|from| contact.refused_link(*from, &version(3), REPEAT_WARNING_NS + 1));
        assert_eq!(logged.count(), MAX_REFUSED_LINKS - 2);
    }

    #[test]
    fn a_search_says_the_same_once() {
        let contact = Contact::default();
        assert!(contact.joining("a:1", "refused", 5));
        assert!(!contact.joining("a:1", "refused", 6));
        assert!(contact.joining("b:1", "silent", 7));
        let asks = "b:1".to_string();
        assert_eq!(contact.search(), Some(Joining { asks, since_ns: 5, why: "silent".into() }));
        contact.joined();
        assert_eq!(contact.search(), None);
    }
}
