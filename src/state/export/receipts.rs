//! Counts the followers that have all writes up to some instant, for WAIT and for a node that stops.

use super::Phase;
use crate::state::State;
use std::collections::BTreeMap;

pub(crate) struct Receipts<'s> {
    state: &'s State,
    since_ns: u64,
    /// The offsets that the followers must acknowledge, by their feeds, as far as they are known.
    goals: BTreeMap<u64, u64>,
}

impl<'s> Receipts<'s> {
    /// The receipts for the writes that any client has been told of by now.
    pub(crate) fn ask(state: &'s State) -> Receipts<'s> {
        Receipts { state, since_ns: state.cluster.now_ns(), goals: BTreeMap::new() }
    }

    /// How many followers have confirmed them, and how many others are online and may soon.
    pub(crate) fn count(&mut self) -> (usize, usize) {
        let (mut confirmed, mut expected) = (0, 0);
        for feed in self.state.exports.connected() {
            if feed.status().as_of_ns < self.since_ns {
                feed.wanted_ns.raise(self.since_ns);
            } else {
                let ask = || feed.change(|status| status.ask_for_acknowledgement());
                self.goals.entry(feed.number).or_insert_with(ask);
            }
            let status = feed.status();
            if self.goals.get(&feed.number).is_some_and(|goal| status.acknowledged >= *goal) {
                confirmed += 1;
            } else if status.phase == Phase::Online {
                expected += 1;
            }
        }
        (confirmed, expected)
    }
}
