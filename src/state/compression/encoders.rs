//! The encoders of a database, one for each kind of string, and the choice among them.
//!
//! A string's encoder depends on its content alone. So it shrinks as much in the mixed order of a snapshot or a catch-up as it did
//! when it came among its own kind.

use crate::store::compression::{Encoder, grams};
use std::sync::Arc;

/// Each takes up to a third of a megabyte.
const MAX_ENCODERS: usize = 64;
/// How many grams of a string are looked up, and how many bytes lie between them at least.
const PROBES: usize = 128;
const MIN_STEP: usize = 8;

#[derive(Clone, Default)]
pub(super) struct Encoders {
    /// The one without a dictionary.
    plain: Arc<Encoder>,
    /// Oldest first.
    trained: Vec<Arc<Encoder>>,
}

impl Encoders {
    /// The one whose dictionary has most of `string`, and the newest of those.
    pub(super) fn choose(&self, string: &[u8]) -> &Encoder {
        if self.trained.len() < 2 {
            return self.trained.first().unwrap_or(&self.plain);
        }
        let step = string.len().div_ceil(PROBES).max(MIN_STEP);
        let (mut best, mut fewest) = (&self.plain, usize::MAX);
        for encoder in self.trained.iter().rev() {
            let misses = grams(string, step).filter(|gram| !encoder.knows(*gram)).take(fewest).count();
            if misses < fewest {
                (best, fewest) = (encoder, misses);
            }
        }
        best
    }

    /// These and a `new` one, which may replace the one with the fewest strings.
    pub(super) fn with(&self, new: Encoder) -> Encoders {
        let mut all = self.clone();
        if all.trained.len() == MAX_ENCODERS {
            // The newer ones may have had no time to get strings.
            let rarest = (0..MAX_ENCODERS / 2).min_by_key(|at| strings(&all.trained[*at]));
            all.trained.remove(rarest.unwrap_or(0));
        }
        all.trained.push(Arc::new(new));
        all
    }

    /// These without the older ones that no string uses.
    pub(super) fn in_use(&self) -> Encoders {
        let (mut all, newest) = (self.clone(), self.trained.last());
        all.trained.retain(|own| strings(own) > 0 || newest.is_some_and(|newest| Arc::ptr_eq(newest, own)));
        all
    }

    pub(super) fn are_trained(&self) -> bool {
        !self.trained.is_empty()
    }
}

/// How many strings `encoder` has compressed that still exist.
fn strings(encoder: &Encoder) -> usize {
    Arc::strong_count(encoder.dictionary()) - 1
}
