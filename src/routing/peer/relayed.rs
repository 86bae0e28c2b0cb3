//! Adds up the long answers to each pipeline of a peer. The peer keeps them all in memory until the last has arrived.
//! So before a pop removes an element, it has to know how many bytes precede its own reply (`reply::Delivery`).

use crate::process::uptime_ns;
use std::collections::BTreeMap;

/// Nothing tells this node that a pipeline has ended, so its sum is forgotten after so long.
const KEPT_NS: u64 = 2_000_000_000;
/// A sum up to this size is dropped when a request of another connection comes between those of its pipeline.
const KEPT_BYTES: usize = crate::memory::SMALL_REPLY_BYTES;

#[derive(Default)]
pub(super) struct Relayed {
    /// The peer's connection whose request is running, and its sum.
    client: u64,
    bytes: usize,
    /// The sums of other connections, each with the time when it was put here.
    others: BTreeMap<u64, (usize, u64)>,
    swept_ns: u64,
}

impl Relayed {
    /// Turns to a request of `client`, which `follows` others of its pipeline or begins one. Returns the bytes ahead of it.
    #[inline]
    pub(super) fn begin(&mut self, client: u64, follows: bool) -> usize {
        if client != self.client {
            self.bytes =
                if self.bytes > KEPT_BYTES || !self.others.is_empty() { self.exchange(client) } else { 0 };
            self.client = client;
        }
        if !follows {
            self.bytes = 0;
        }
        self.bytes
    }

    /// Counts the answer to that request.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Puts the present sum away, and takes that of `client`.
    #[cold]
    fn exchange(&mut self, client: u64) -> usize {
        let now_ns = uptime_ns();
        if self.bytes > KEPT_BYTES {
            self.others.insert(self.client, (self.bytes, now_ns));
        }
        let bytes = self.others.remove(&client).map_or(0, |(bytes, _)| bytes);
        if now_ns > self.swept_ns + KEPT_NS {
            self.swept_ns = now_ns;
            self.others.retain(|_, (_, since_ns)| now_ns < *since_ns + KEPT_NS);
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_outlasts_other_pipelines_but_not_its_own() {
        let mut relayed = Relayed::default();
        for (client, follows, megabytes) in
            [(1, false, 0), (1, true, 1), (2, false, 0), (1, true, 2), (2, false, 0)]
        {
            assert_eq!(relayed.begin(client, follows), megabytes << 20);
            relayed.add(1 << 20);
        }
    }
}
