//! Counts the requests whose clients were not told whether they have run, by cause.

use std::sync::atomic::{AtomicU64, Ordering};

/// Why the outcome of a request is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Its node went away, and it has no record in one partition, as it concerns several.
    Unrecorded,
    /// Its record has no answer, or may have been lost with all copies of the partition.
    Forgotten,
    /// It is a read without a record, and a later write of its pipeline may have changed its keys.
    Overtaken,
    /// No node served its keys again in time.
    Unserved,
    /// This node has run it, and could not confirm that.
    Unconfirmed,
    /// It is a distributed transaction whose decision could not be found out.
    Undecided,
}

/// The names of the causes, in their order.
const NAMES: [&str; 6] = ["unrecorded", "forgotten", "overtaken", "unserved", "unconfirmed", "undecided"];

/// A count for each cause.
#[derive(Default)]
pub(crate) struct Counts([AtomicU64; NAMES.len()]);

impl Counts {
    /// Counts one request.
    pub(crate) fn note(&self, cause: Cause) {
        self.0[cause as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn of(&self, cause: Cause) -> u64 {
        self.0[cause as usize].load(Ordering::Relaxed)
    }

    /// The counts as the value of a field of INFO.
    pub(crate) fn text(&self) -> String {
        let pair = |(name, count): (&&str, &AtomicU64)| format!("{name}={}", count.load(Ordering::Relaxed));
        NAMES.iter().zip(&self.0).map(pair).collect::<Vec<_>>().join(",")
    }
}
