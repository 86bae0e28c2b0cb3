//! Limits a slice of long work without reading a clock: each piece of work says how long it usually takes.

const SLICE_NS: usize = 250_000;
/// A piece of work that cannot pause may exceed its slice, up to this.
const OVERDRAFT_NS: usize = 200_000_000;

/// The time of one slice.
pub(crate) struct Budget {
    spent_ns: usize,
}

impl Budget {
    pub(crate) fn slice() -> Budget {
        Budget { spent_ns: 0 }
    }

    pub(crate) fn spent_ns(&self) -> usize {
        self.spent_ns
    }

    pub(crate) fn left_ns(&self) -> usize {
        SLICE_NS.saturating_sub(self.spent_ns)
    }

    #[inline]
    pub(crate) fn spend(&mut self, cost_ns: usize) {
        self.spent_ns += cost_ns;
    }

    /// Spends `cost_ns` in advance; false if the work has to be given up instead.
    #[inline]
    pub(crate) fn allows(&mut self, cost_ns: usize) -> bool {
        self.spend(cost_ns);
        !self.is_overdrawn()
    }

    /// Whether the work has to pause as soon as it can.
    #[inline]
    pub(crate) fn is_spent(&self) -> bool {
        self.spent_ns >= SLICE_NS
    }

    #[inline]
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.spent_ns > OVERDRAFT_NS
    }
}
