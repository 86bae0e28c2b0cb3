//! Limits a slice of long work without reading a clock: each piece of work says how long it usually takes.

pub(crate) const SLICE_NS: usize = 250_000;
/// A piece of work that cannot pause may exceed its slice, up to this.
const OVERDRAFT_NS: usize = 200_000_000;

/// The time of one slice.
pub struct Budget {
    spent_ns: usize,
    length_ns: usize,
}

impl Budget {
    pub fn slice() -> Budget {
        Budget::lasting(SLICE_NS)
    }

    pub(crate) fn lasting(length_ns: usize) -> Budget {
        Budget { spent_ns: 0, length_ns }
    }

    pub fn spent_ns(&self) -> usize {
        self.spent_ns
    }

    pub fn left_ns(&self) -> usize {
        self.length_ns.saturating_sub(self.spent_ns)
    }

    #[inline]
    pub fn spend(&mut self, cost_ns: usize) {
        self.spent_ns += cost_ns;
    }

    /// Spends `cost_ns` in advance; false if the work has to be given up instead.
    #[inline]
    pub fn allows(&mut self, cost_ns: usize) -> bool {
        self.spend(cost_ns);
        !self.is_overdrawn()
    }

    /// Runs `work` that may be cut short, on a budget that is overdrawn after `limit_ns`.
    pub(crate) fn capped<R>(&mut self, limit_ns: usize, work: impl FnOnce(&mut Budget) -> R) -> R {
        let start_ns = OVERDRAFT_NS - limit_ns;
        let mut part = Budget { spent_ns: start_ns, length_ns: OVERDRAFT_NS };
        let result = work(&mut part);
        self.spend(limit_ns.min(part.spent_ns - start_ns));
        result
    }

    /// Whether the work has to pause as soon as it can.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.spent_ns >= self.length_ns
    }

    #[inline]
    pub fn is_overdrawn(&self) -> bool {
        self.spent_ns > OVERDRAFT_NS
    }
}
