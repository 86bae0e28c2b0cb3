//! The logical clock by which transactions on contended keys are put in order.
//!
//! Each participant proposes a place above its *horizon*, and the highest proposal is the transaction's place (Skeen's
//! atomic multicast). Before the transaction runs anywhere, the horizons of **all** primaries are raised to that place.
//! It takes effect at the moment when the last horizon gets there:
//!
//! - By then it has reached all its participants, as a later proposal would be higher.
//! - These moments have the order of the places, and precede whatever a client can have seen. So the order is strictly serializable.
//! - A transaction above a node's horizon has not taken effect, so other requests there need not wait for it.
//!
//! Raising only the participants would not do. An earlier transaction could still be on its way to a third node, where
//! a client that has seen the later one would miss it. But a node that does not answer is left out if no earlier
//! transaction concerns it, directly or through others.

use crossbeam::atomic::AtomicCell;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A place in the order of transactions. Those with the same place are ordered by their identifiers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    /// The version of the cluster map. A new primary has a newer map than any transaction that did not know of it, so
    /// its horizon is already above their places.
    pub(crate) version: u64,
    tick: u64,
}

impl Place {
    /// The highest possible place.
    pub(crate) const LAST: Place = Place { version: u64::MAX, tick: u64::MAX };

    /// The Unix time at which the transaction at this place runs, in all its partitions. If that is far ahead, `now_ms`
    /// is used instead: one fast clock raises all later places, and must not make keys expire.
    pub(crate) fn unix_ms(self, now_ms: i64) -> i64 {
        const MAX_LEAD_MS: i64 = 1000;
        let place_ms = (self.tick / 1000) as i64;
        if place_ms <= now_ms + MAX_LEAD_MS { place_ms } else { now_ms }
    }
}

/// A node's logical clock.
#[derive(Default)]
pub(crate) struct Sequencer {
    /// The highest place to which a coordinator has raised the horizon. It is written only under the lock of
    /// `proposed`. Plain requests read it without that lock.
    raised: AtomicCell<Place>,
    /// This node's latest proposal.
    proposed: Mutex<Place>,
}

impl Sequencer {
    /// The horizon of a node whose map has this `version`.
    pub(crate) fn horizon(&self, version: u64) -> Place {
        self.raised.load().max(Place { version, tick: 0 })
    }

    /// Raises the horizon to `place`.
    pub(crate) fn raise(&self, place: Place) {
        if self.raised.load() < place {
            let _proposed = self.proposed.lock();
            self.raised.store(self.raised.load().max(place));
        }
    }

    /// Proposes a place above the horizon and all earlier proposals. Following `unix_ns` keeps the proposals of
    /// different nodes close, which saves waiting, and gives the transaction [its time](Place::unix_ms).
    pub(crate) fn propose(&self, version: u64, unix_ns: u64) -> Place {
        let mut proposed = self.proposed.lock();
        let floor = self.horizon(version).max(*proposed);
        *proposed = Place { tick: (floor.tick + 1).max(unix_ns / 1000), ..floor };
        *proposed
    }
}
