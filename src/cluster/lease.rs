//! Leases: how a leader allows members to serve, and when it may reassign their partitions.
//!
//! Members renew their leases continually. A lease counts from the moment at which the leader last proved its
//! leadership, so a leader that was deposed without knowing grants nothing that lasts longer than
//! a lease after that proof. A member that was granted nothing for that long, plus a margin for clocks
//! that run at different speeds, no longer serves, and other nodes may be promoted in its place. A new leader
//! does not know what its predecessor granted: it assumes that all members were granted a lease at the moment
//! of its election.
//!
//! A proof waits for no disk. Proofs and requests for leases are repeated without waiting for earlier answers, so a slow
//! network shortens a lease by only two round trips.
//!
//! The length of leases can change. The metadata hold a *bound* that no valid lease exceeds, whoever granted it, and
//! leaders wait for that long. A leader has the bound raised before it grants longer leases, and lowered only when it
//! has granted shorter ones for as long as the old bound.
//!
//! Times are in ns of the leader's own monotonic clock; clocks of different nodes are never compared.

use super::key::Key;
use super::metadata::{Change, Metadata, NodeId};
use shoal_base::ordered::VecMap;

/// How long a lease lasts, unless `cluster-lease-time` asks for more.
pub const LEASE_MS: u64 = 500;
/// More than clocks may drift apart in that time.
pub(super) const MARGIN_MS: u64 = 50;
const MS: u64 = 1_000_000;

/// No valid lease is longer than this many ms.
pub fn bound_ms(map: &Metadata) -> u64 {
    let bound_ms = map.number::<u32>(Key::LeaseBound);
    bound_ms.map_or(LEASE_MS, |bound_ms| LEASE_MS.max(bound_ms.into()))
}

/// The time that is to leases of `lease_ms` what `usual` is to those of [`LEASE_MS`].
pub fn stretch(usual: u64, lease_ms: u64) -> u64 {
    usual.saturating_mul(lease_ms) / LEASE_MS
}

/// How long a leader's leases are, in ms.
#[derive(Clone, Debug)]
struct Length {
    wanted_ms: u64,
    bound_ms: u64,
    /// The bound that this leader has proposed and not seen yet. Invariant: it proposes no other one meanwhile, so
    /// that none that it proposed earlier can take effect later.
    proposed_ms: Option<u64>,
    /// The length that it grants, and since when.
    granted_ms: u64,
    since_ns: u64,
}

impl Length {
    /// How long after a grant every lease has ended, in ns.
    fn over_ns(&self) -> u64 {
        stretch(LEASE_MS + MARGIN_MS, self.bound_ms) * MS
    }
}

/// The leases that a leader has granted.
#[derive(Clone, Debug)]
pub(crate) struct Leases {
    elected_ns: u64,
    confirmed_ns: u64,
    length: Length,
    heard_ns: VecMap<NodeId, u64>,
    /// The current process of each member, and when this leader first saw it.
    met: VecMap<NodeId, (u64, u64)>,
}

impl Leases {
    /// The leases of a leader that learned at `now_ns` of its election.
    pub(crate) fn new(now_ns: u64) -> Leases {
        let length = Length {
            wanted_ms: LEASE_MS,
            bound_ms: LEASE_MS,
            proposed_ms: None,
            granted_ms: LEASE_MS,
            since_ns: now_ns,
        };
        Leases { elected_ns: now_ns, confirmed_ns: 0, length, heard_ns: VecMap::new(), met: VecMap::new() }
    }

    /// Follows the bound in `map`, and grants leases as near to `wanted_ms` as that allows.
    pub(crate) fn follow(&mut self, map: &Metadata, wanted_ms: u64, now_ns: u64) {
        let length = &mut self.length;
        (length.wanted_ms, length.bound_ms) = (wanted_ms, bound_ms(map));
        length.proposed_ms = length.proposed_ms.filter(|proposed_ms| *proposed_ms != length.bound_ms);
        let granted_ms = wanted_ms.min(length.bound_ms).min(length.proposed_ms.unwrap_or(u64::MAX));
        if granted_ms != length.granted_ms {
            (length.granted_ms, length.since_ns) = (granted_ms, now_ns);
        }
    }

    /// The change of the bound to propose, if it is time for one.
    pub(crate) fn next_bound(&mut self, now_ns: u64) -> Option<Change> {
        let length = &mut self.length;
        let are_longer_over = now_ns.saturating_sub(length.since_ns) > length.over_ns();
        let is_due =
            length.wanted_ms > length.bound_ms || length.wanted_ms < length.bound_ms && are_longer_over;
        length.proposed_ms = length.proposed_ms.or(is_due.then_some(length.wanted_ms));
        debug_assert!(
            length.proposed_ms.is_none_or(|bound_ms| bound_ms >= length.granted_ms),
            "the bound would be below the leases that are granted"
        );
        let value = length.proposed_ms?.to_string().into_bytes();
        Some(Change::Set(vec![Key::LeaseBound.entry(Some(value))]))
    }

    /// The time that corresponds to `usual_ns` for leases as long as these are, or are about to be.
    pub(crate) fn stretched(&self, usual_ns: u64) -> u64 {
        stretch(usual_ns, self.length.bound_ms.max(self.length.wanted_ms))
    }

    /// Records that this node was the leader at some moment after `asked_ns`.
    pub(crate) fn confirm(&mut self, asked_ns: u64) {
        self.confirmed_ns = self.confirmed_ns.max(asked_ns);
    }

    /// Grants `node` a lease: returns how many ns it lasts at most, counted from the member's request. `None`
    /// if this node may no longer be the leader.
    pub(crate) fn grant(&mut self, node: NodeId, now_ns: u64) -> Option<u64> {
        let until_ns =
            self.confirmed_ns.checked_add(self.length.granted_ms * MS).filter(|_| self.confirmed_ns > 0)?;
        let left = until_ns.checked_sub(now_ns)?;
        debug_assert!(left <= self.length.bound_ms * MS, "a lease would outlast what leaders wait for");
        self.heard_ns.insert(node, now_ns);
        Some(left)
    }

    /// Assumes that all members were granted a lease at `now_ns`: this node received no requests for a while,
    /// for reasons of its own.
    pub(crate) fn excuse(&mut self, now_ns: u64) {
        self.elected_ns = now_ns;
    }

    /// Records the process of a member: a new process has had no time to request a lease, and does not count
    /// as silent.
    pub(crate) fn meet(&mut self, node: NodeId, incarnation: u64, now_ns: u64) {
        let met = self.met.entry(node).or_insert((incarnation, now_ns));
        if met.0 != incarnation {
            *met = (incarnation, now_ns);
        }
    }

    /// Whether all leases granted to `node` have expired.
    pub(crate) fn is_over(&self, node: NodeId, now_ns: u64) -> bool {
        self.silent_ns(node, now_ns) > self.length.over_ns()
    }

    /// Whether `node` itself requested a lease within the last `within_ns`.
    pub(crate) fn heard_within(&self, node: NodeId, within_ns: u64, now_ns: u64) -> bool {
        self.heard_ns.get(&node).is_some_and(|heard_ns| now_ns.saturating_sub(*heard_ns) < within_ns)
    }

    /// How long ago `node` was last granted a lease.
    pub(crate) fn silent_ns(&self, node: NodeId, now_ns: u64) -> u64 {
        let heard_ns = self.heard_ns.get(&node).copied().unwrap_or(0);
        let met_ns = self.met.get(&node).map_or(0, |met| met.1);
        now_ns.saturating_sub(heard_ns.max(met_ns).max(self.elected_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> u64 {
        ms * MS
    }

    #[test]
    fn a_lease_reaches_no_further_than_the_proof_of_leading() {
        let mut leases = Leases::new(ms(1000));
        assert_eq!(leases.grant(1, ms(1001)), None);
        leases.confirm(ms(1100));
        assert_eq!(leases.grant(1, ms(1100)), Some(ms(LEASE_MS)));
        assert_eq!(leases.grant(1, ms(1300)), Some(ms(LEASE_MS - 200)));
        assert_eq!(leases.grant(1, ms(1101 + LEASE_MS)), None);
    }

    #[test]
    fn a_lease_is_over_only_after_silence() {
        let mut leases = Leases::new(ms(1000));
        assert!(!leases.is_over(2, ms(1000 + LEASE_MS + MARGIN_MS)));
        assert!(leases.is_over(2, ms(1001 + LEASE_MS + MARGIN_MS)));
        leases.confirm(ms(2000));
        leases.grant(2, ms(2000));
        assert!(!leases.is_over(2, ms(2500)));
    }

    /// The wanted length changes at random, changes of the bound are committed late or lost with their leader, and a
    /// deposed leader goes on granting.
    #[test]
    fn no_lease_counts_as_over_before_it_is() {
        let mut longest = 0;
        for seed in 0..20 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut map, mut pending) = (Metadata::default(), std::collections::VecDeque::new());
            let (mut leases, mut deposed) = (Leases::new(0), Leases::new(0));
            let (mut wanted_ms, mut asks, mut until_ns) = (LEASE_MS, true, 0);
            for now_ns in (1..4000).map(|step| ms(50 * step)) {
                match random.u32(..200) {
                    0..4 => wanted_ms = [LEASE_MS, 1000, 3000][random.usize(..3)],
                    4..10 => asks = !asks,
                    10..12 => {
                        pending.truncate(random.usize(..=pending.len()));
                        map.apply(Change::Several(pending.drain(..).collect()));
                        deposed = std::mem::replace(&mut leases, Leases::new(now_ns));
                    }
                    12..60 => {
                        map.apply(Change::Several(pending.pop_front().into_iter().collect()));
                    }
                    _ => {}
                }
                leases.confirm(now_ns);
                leases.follow(&map, wanted_ms, now_ns);
                if pending.len() < 3 {
                    pending.extend(leases.next_bound(now_ns));
                }
                for left in [&mut leases, &mut deposed]
                    .into_iter()
                    .filter(|_| asks)
                    .filter_map(|l| l.grant(1, now_ns))
                {
                    (until_ns, longest) = (until_ns.max(now_ns + left), longest.max(left));
                }
                assert!(!leases.is_over(1, now_ns) || now_ns > until_ns, "seed {seed} at {now_ns}");
            }
        }
        assert_eq!(longest, ms(3000));
    }

    #[test]
    fn the_bound_rises_at_once_and_falls_once_longer_leases_have_ended() {
        let (mut map, mut leases) = (Metadata::default(), Leases::new(0));
        let mut step = |wanted_ms, now_ms| {
            leases.confirm(ms(now_ms));
            leases.follow(&map, wanted_ms, ms(now_ms));
            if let Some(change) = leases.next_bound(ms(now_ms)) {
                map.apply(change);
            }
            (leases.grant(1, ms(now_ms)).unwrap() / MS, bound_ms(&map))
        };
        assert_eq!([step(2000, 10), step(2000, 20)], [(500, 2000), (2000, 2000)]);
        assert_eq!([step(600, 30), step(600, 2230), step(600, 2231)], [(600, 2000), (600, 2000), (600, 600)]);
    }
}
