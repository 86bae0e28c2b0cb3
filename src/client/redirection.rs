//! Finds the node of a slot in a Redis Cluster: by the map, and by MOVED and ASK. Pure.
//!
//! Callers number the nodes as they like, and send the requests.

use super::Address;
use super::topology::Shard;
use crate::state::keyspace::partition::SLOTS;

/// The request that must precede one that follows ASK.
pub(crate) const ASKING: &[u8] = b"ASKING";

/// A node's answer that a request is for another node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Redirection {
    pub(crate) to: Address,
    /// True for ASK, which holds for one request. False for MOVED: the slot has a new owner.
    pub(crate) is_ask: bool,
}

impl Redirection {
    /// Reads the `error` with which `teller` has answered a request for `slot`. One that names another slot is no
    /// redirection: a script may return any error.
    pub(crate) fn parse(error: &[u8], slot: u16, teller: &Address) -> Option<Redirection> {
        let words: Vec<&str> = std::str::from_utf8(error).ok()?.split(' ').collect();
        let [code @ ("MOVED" | "ASK"), named, address] = words[..] else { return None };
        let to = Address::parse(address)?.told_by(teller);
        (named.parse() == Ok(slot)).then_some(Redirection { to, is_ask: code == "ASK" })
    }

    /// Whether the text of an error begins as a redirection does.
    pub(crate) fn is_like(error: &[u8]) -> bool {
        error.starts_with(b"MOVED ") || error.starts_with(b"ASK ")
    }
}

/// The node that serves each slot, as far as is known. At first that is node 0.
pub(crate) struct Owners(Vec<u16>);

impl Owners {
    pub(crate) fn new() -> Owners {
        Owners(vec![0; SLOTS.into()])
    }

    #[inline]
    pub(crate) fn of(&self, slot: u16) -> usize {
        self.0[usize::from(slot)].into()
    }

    /// Notes that `slot` has moved to `node`.
    pub(crate) fn moved(&mut self, slot: u16, node: usize) {
        self.0[usize::from(slot)] = node as u16;
    }

    /// Takes over a map: shards, each with the node of its primary.
    pub(crate) fn learn<'s>(&mut self, shards: impl IntoIterator<Item = (usize, &'s Shard)>) {
        for (place, (node, shard)) in shards.into_iter().enumerate() {
            // A slot that nobody serves is asked of any node that has others, which says so.
            if place == 0 {
                self.0.fill(node as u16);
            }
            shard.each_slot().for_each(|slot| self.0[slot] = node as u16);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_redirections_of_the_own_slot_are_followed() {
        let address = |host: &str, port| Address { host: host.into(), port };
        let parse = |error: &str| Redirection::parse(error.as_bytes(), 7, &address("teller", 1));
        assert_eq!(parse("MOVED 7 other:2"), Some(Redirection { to: address("other", 2), is_ask: false }));
        assert_eq!(parse("ASK 7 :2"), Some(Redirection { to: address("teller", 2), is_ask: true }));
        for error in ["MOVED 8 other:2", "MOVED 7", "ERR 7 other:2"] {
            assert_eq!(parse(error), None, "{error}");
        }
    }
}
