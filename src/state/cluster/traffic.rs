//! Adds up what this node's links have carried. Each link counts for itself, so workers share no counter.

use crate::cluster::link::{Sender, Traffic};

/// The counts of all links of one purpose.
#[derive(Default)]
pub(crate) struct Totals {
    open: Vec<Sender>,
    ended: Traffic,
}

impl Totals {
    pub(crate) fn add(&mut self, link: Sender) {
        for ended in self.open.extract_if(.., |link| link.closed().is_some()) {
            self.ended += ended.traffic();
        }
        self.open.push(link);
    }

    pub(crate) fn sum(&self) -> Traffic {
        let mut sum = self.ended;
        self.open.iter().for_each(|link| sum += link.traffic());
        sum
    }
}
