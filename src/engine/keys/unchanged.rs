//! Tells for how long the keys of a read have been unchanged (`state/replication/stability.rs`).

use super::Keys;
use crate::engine::record::report::Unchanged;
use crate::process::uptime_ns;
use crate::state::transaction::Mode;

impl Keys<'_> {
    /// What is to be reported of a read that has just run. For one without keys, that is about the partitions which it covers.
    #[inline(never)]
    pub(in crate::engine) fn unchanged(&self) -> Unchanged {
        let (mut count, mut since_ns) = (0, 0);
        let mut add = |at: usize, hash: Option<u32>| {
            let partition = &self.held[at].1;
            // A read of whole partitions has not waited for ordered transactions, nor for blocked clients, whose elements count as popped.
            // It does not count such a partition, and so is incomplete.
            let is_behind =
                hash.is_none() && (partition.is_in_use(Mode::OrderedRead) || partition.promises.exist());
            count += usize::from(!is_behind);
            since_ns = partition.unchanged_since_ns(hash).unwrap_or(u64::MAX).max(since_ns);
        };
        if self.routed.is_empty() {
            (0..self.held.len()).filter(|at| self.covers(self.held[*at].0)).for_each(|at| add(at, None));
        } else {
            self.routed.iter().for_each(|key| add(key.held_at.into(), Some(key.hash)));
        }
        Unchanged { count, for_ns: uptime_ns().saturating_sub(since_ns) }
    }
}
