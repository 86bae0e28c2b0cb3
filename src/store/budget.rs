//! Limits a slice of long work without reading a clock: each piece of work says how long it usually takes.

/// The time that is left for a slice.
pub(crate) struct Budget {
    left_ns: usize,
}

impl Budget {
    /// For a slice of a quarter of a millisecond.
    pub(crate) fn slice() -> Budget {
        Budget { left_ns: 250_000 }
    }

    pub(crate) fn left_ns(&self) -> usize {
        self.left_ns
    }

    #[inline]
    pub(crate) fn spend(&mut self, cost_ns: usize) {
        self.left_ns = self.left_ns.saturating_sub(cost_ns);
    }

    #[inline]
    pub(crate) fn is_spent(&self) -> bool {
        self.left_ns == 0
    }
}
