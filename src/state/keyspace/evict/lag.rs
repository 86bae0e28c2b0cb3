//! Decides when writes wait for eviction: once they have added more than a *band* to the excess. Pure.
//!
//! They do not wait for the excess to be gone. After a limit was lowered, that could take minutes.

/// The band is one part in this many of the limit.
const BAND_DIVISOR: usize = 50;
/// The minimum band, unless that is more than a quarter of the limit.
const MIN_BAND_BYTES: usize = 1 << 20;
/// After this long without a lag, the earlier excess is forgotten, and the next one becomes the baseline.
const FORGET_AFTER_MS: i64 = 1000;

/// The band of a scope with this `limit`, in bytes.
pub(super) fn band(limit: usize) -> usize {
    (limit / BAND_DIVISOR).max(MIN_BAND_BYTES.min(limit / 4))
}

/// The excess that was left by the latest evictions that ran out of time.
#[derive(Default)]
pub(super) struct Lag {
    limit: usize,
    /// The lowest excess of the present lag: the baseline to which the band is added.
    least_excess: usize,
    seen_ms: i64,
}

impl Lag {
    /// Notes that an eviction has left this `excess` over `limit`, and returns the excess beyond which writes wait.
    pub(super) fn ceiling(&mut self, limit: usize, excess: usize, now_ms: i64) -> usize {
        // Lowering the limit adds to the excess, but writes are not to blame for that.
        let lowered_by = self.limit.saturating_sub(limit);
        let is_new_lag = now_ms - self.seen_ms > FORGET_AFTER_MS;
        let allowed = if is_new_lag { excess } else { self.least_excess.saturating_add(lowered_by) };
        *self = Lag { limit, least_excess: excess.min(allowed), seen_ms: now_ms };
        self.least_excess + band(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_for_what_they_add_but_not_for_a_lowered_limit() {
        let mut lag = Lag::default();
        let steps = [
            (100, 0, false),
            (100, 2, false),
            (100, 3, true),
            (50, 50, false),
            (50, 20, false),
            (50, 22, true),
        ];
        for (limit_mb, excess_mb, waits) in steps {
            assert_eq!(
                lag.ceiling(limit_mb << 20, excess_mb << 20, 5000) < excess_mb << 20,
                waits,
                "{excess_mb} over {limit_mb}"
            );
        }
    }
}
