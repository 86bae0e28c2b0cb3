//! Decides from the lookups of a host name whether its server has moved. Pure.
//!
//! Many name servers answer with a few of a name's addresses in turn. A move ends blocked requests and loses messages, so it
//! takes several lookups that lack an address to which a connection is open.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use crate::ordered::ColdSort;

/// An address is gone after so many equal answers without it.
const STEADY_LOOKUPS: usize = 3;
/// If the answers vary, or it has come back before, it takes so many.
const ROTATING_LOOKUPS: usize = 60;

#[derive(Default)]
pub(crate) struct Addresses {
    used: BTreeMap<IpAddr, Used>,
    /// The last answer, and how often it has come in a row.
    answer: Vec<IpAddr>,
    repeats: usize,
}

#[derive(Default)]
struct Used {
    connections: Weak<IpAddr>,
    /// Lookups in a row without it.
    absences: usize,
    has_returned: bool,
}

impl Addresses {
    /// Counts an `address` as in use until the result is dropped.
    pub(crate) fn hold(&mut self, address: IpAddr) -> Arc<IpAddr> {
        let used = self.used.entry(address).or_default();
        let held = used.connections.upgrade().unwrap_or_else(|| Arc::new(address));
        used.connections = Arc::downgrade(&held);
        held
    }

    /// Notes the `answer` to a lookup; true if the server has moved.
    pub(super) fn note_lookup(&mut self, mut answer: Vec<IpAddr>) -> bool {
        answer.cold_sort();
        self.repeats = if answer == self.answer { self.repeats + 1 } else { 1 };
        self.answer = answer;
        self.used.retain(|_, used| used.connections.strong_count() > 0);
        let before = self.used.len();
        self.used.retain(|address, used| {
            if self.answer.contains(address) {
                used.has_returned |= std::mem::take(&mut used.absences) > 0;
            } else {
                used.absences += 1;
            }
            let is_steady = self.repeats >= STEADY_LOOKUPS && !used.has_returned;
            used.absences < if is_steady { STEADY_LOOKUPS } else { ROTATING_LOOKUPS }
        });
        self.used.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `answers` that count as moves, while a connection to host `a` is open and one to `b` is closed.
    fn moves(answers: &str) -> Vec<usize> {
        let (mut addresses, ip) = (Addresses::default(), |host| IpAddr::from([127, 0, 0, host]));
        let _open = addresses.hold(ip(b'a'));
        drop(addresses.hold(ip(b'b')));
        let moved =
            answers.split_whitespace().map(|hosts| addresses.note_lookup(hosts.bytes().map(ip).collect()));
        moved.enumerate().filter_map(|(at, has_moved)| has_moved.then_some(at)).collect()
    }

    #[test]
    fn a_server_has_moved_once_an_address_in_use_stays_away() {
        assert_eq!(moves("a ab bc cb bc bc bc bc"), [4]);
        assert_eq!(moves(&"b c ".repeat(100)), [ROTATING_LOOKUPS - 1]);
        for harmless in ["a b ", "a b c d e f ", "a b a b b b b ", "ab a a a a "] {
            assert!(moves(&harmless.repeat(100)).is_empty(), "{harmless}");
        }
    }
}
