//! What the nodes know of cluster-aware clients: who has asked for the slots, and where it has connections.
//!
//! Such a client adds up what all primaries reply to KEYS and the like, so each must answer for its own share. It does not
//! say what it is, and most of its connections never ask for the slots. So the nodes pool their evidence by [`Identity`].
//! A share would hide keys from a plain client, while the whole only repeats them. So a connection that has shown nothing itself counts only if it
//! was opened just after an asking or a restart, and no plain client may have opened it. Each asking accounts for one such connection at each node.
//!
//! Times are the cluster's Unix time. Reports may be lost or repeated.
//!
//! A second port for cluster-aware clients would need no guess, but firewalls and containers would not pass it through.

#[cfg(test)]
mod tests;

use crate::cluster::metadata::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a client counts without further evidence. Many connect to a node only when they first need it.
const GRACE_MS: i64 = 10_000;
/// How long it is remembered after that, as its first requests may come much later.
const MEMORY_MS: i64 = 3_600_000;
/// How long a node's tally counts.
const TALLY_MS: i64 = 3_000;
const MAX_IDENTITIES: usize = 4096;
/// So many requests show whether a connection is chosen by slot.
const TELLING_REQUESTS: u32 = 16;
/// So many do if all are for this node's slots.
const FLAWLESS_REQUESTS: u32 = 6;
/// Beside an older plain client, connections count for so long after the first asking.
const START_MS: i64 = 2_000;
/// The connections that a client without a library name needs at each node. Redisson opens 24.
const NAMELESS_POOL: u32 = 8;

/// What the connections of one client have in common at all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// Of its address, its user, and its library's name and version.
    pub(crate) hash: u64,
    pub(crate) is_named: bool,
}

impl Identity {
    /// With how many connections it counts as present at a node.
    fn pool(self) -> u32 {
        if self.is_named { 1 } else { NAMELESS_POOL }
    }
}

/// What one connection has shown.
#[derive(Clone, Copy)]
pub(crate) struct Evidence {
    pub(crate) identity: Identity,
    pub(crate) created_ms: i64,
    pub(crate) has_asked: bool,
    /// See [`AwareClients::take_expected`].
    pub(crate) is_expected: bool,
    /// Its sampled requests, and those of them that were for other nodes' slots.
    pub(crate) sampled: u32,
    pub(crate) foreign: u32,
}

impl Evidence {
    /// A plain client misses at least half of the time. One with an outdated map misses too, but less often.
    pub(crate) fn is_plain(&self) -> bool {
        self.foreign * 3 > self.sampled
    }

    fn routes_by_slot(&self) -> bool {
        let needed = if self.foreign == 0 { FLAWLESS_REQUESTS } else { TELLING_REQUESTS };
        self.sampled >= needed && !self.is_plain()
    }

    fn is_within(&self, period: &Period) -> bool {
        self.has_asked || self.created_ms >= period.since_ms
    }
}

/// The time during which an identity has a cluster-aware client.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Period {
    since_ms: i64,
    until_ms: i64,
    /// When it has last asked for the slots, and the [`fingerprint`] of the primaries that it was shown.
    asked: (i64, u64),
}

impl Period {
    /// Joins periods that overlap, and otherwise keeps the later one.
    fn merge(&mut self, other: Period) {
        if other.since_ms > self.until_ms {
            *self = other;
        } else if other.until_ms >= self.since_ms {
            self.since_ms = self.since_ms.min(other.since_ms);
            self.until_ms = self.until_ms.max(other.until_ms);
            self.asked = self.asked.max(other.asked);
        }
    }
}

/// The connections of an identity at one node.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Tally {
    /// How many are within its period, and do not look plain.
    open: u32,
    any_routes_by_slot: bool,
    /// When the youngest plain one was opened.
    plain_ms: Option<i64>,
}

/// What one node tells the others of an identity.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Report {
    identity: Identity,
    period: Period,
    tally: Option<Tally>,
}

impl Report {
    /// `identity` is shown these `primaries` now. Its connections count from `since_ms` on.
    pub(crate) fn of_asking(identity: Identity, primaries: &[NodeId], since_ms: i64, now_ms: i64) -> Report {
        let period =
            Period { since_ms, until_ms: now_ms + GRACE_MS, asked: (now_ms, fingerprint(primaries)) };
        Report { identity, period, tally: None }
    }
}

struct Known {
    /// When this process first heard of it.
    met_ms: i64,
    period: Period,
    /// How many of its recent askings have not yet been followed by a connection to this node.
    expected: u32,
    /// With the times of their arrival.
    tallies: BTreeMap<NodeId, (Tally, i64)>,
}

impl Known {
    /// Whether a `connection` counts although it has too little evidence of its own.
    fn vouches_for(&self, me: NodeId, connection: &Evidence) -> bool {
        let created_ms = connection.created_ms;
        // Only Redisson opens a whole pool before it needs one.
        let is_explained = connection.is_expected || connection.sampled > 0 || !connection.identity.is_named;
        let Period { since_ms, asked: (asked_ms, _), .. } = self.period;
        // This node has restarted, and a client that routes by slot elsewhere has no other connection here yet.
        let is_only = |(tally, at_ms): &(Tally, i64)| tally.open <= u32::from(created_ms <= *at_ms);
        let fills_gap = self.met_ms > asked_ms + TALLY_MS
            && self.nodes_where(|tally| tally.any_routes_by_slot) > 0
            && self.tallies.get(&me).is_none_or(is_only);
        match self.tallies.values().filter_map(|(tally, _)| tally.plain_ms).max() {
            None => (is_explained && created_ms <= asked_ms + GRACE_MS) || fills_gap,
            Some(plain_ms) => is_explained && plain_ms < since_ms && created_ms <= since_ms + START_MS,
        }
    }

    fn nodes_where(&self, holds: impl Fn(&Tally) -> bool) -> usize {
        self.tallies.values().filter(|(tally, _)| holds(tally)).count()
    }
}

/// The identities that have asked any node for the slots.
#[derive(Default)]
pub(crate) struct AwareClients(BTreeMap<Identity, Known>);

impl AwareClients {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes in a `report` of `node`, which may be this one.
    pub(crate) fn learn(&mut self, node: NodeId, report: Report, now_ms: i64) {
        let Report { identity, mut period, tally } = report;
        if self.0.len() >= MAX_IDENTITIES && !self.0.contains_key(&identity) {
            return;
        }
        // The other clock may be a little ahead.
        period.since_ms = period.since_ms.min(now_ms);
        let known = self.0.entry(identity).or_insert_with(|| Known {
            met_ms: now_ms,
            period,
            expected: 0,
            tallies: BTreeMap::new(),
        });
        match tally {
            Some(tally) => _ = known.tallies.insert(node, (tally, now_ms)),
            None if known.period.asked.0 < now_ms - GRACE_MS => known.expected = 1,
            None => known.expected = known.expected.saturating_add(1),
        }
        known.period.merge(period);
    }

    /// Whether a `connection` that is used for the first time is one that an asking has led this node to expect. A cluster-aware client
    /// keeps that connection, so a further one that begins by listing keys is more likely a plain client's.
    pub(crate) fn take_expected(&mut self, connection: &Evidence) -> bool {
        let Some(known) = self.0.get_mut(&connection.identity) else { return false };
        let is_expected = known.expected > 0 && connection.is_within(&known.period);
        known.expected -= u32::from(is_expected);
        is_expected
    }

    /// Counts a new `connection` of this node at once. If that completes its client's pool, returns what to tell the others.
    pub(crate) fn note_opened(&mut self, me: NodeId, connection: &Evidence, now_ms: i64) -> Option<Report> {
        let identity = connection.identity;
        let known = self.0.get_mut(&identity).filter(|known| now_ms < known.period.until_ms)?;
        let (tally, _) = known.tallies.entry(me).or_insert((Tally::default(), now_ms));
        tally.open += 1;
        (tally.open == identity.pool()).then_some(Report {
            identity,
            period: known.period,
            tally: Some(*tally),
        })
    }

    /// Notes at once that a `connection` of this node looks plain, as its client's next request may be KEYS on another.
    pub(crate) fn note_plain(&mut self, me: NodeId, connection: &Evidence, now_ms: i64) {
        if let Some(known) = self.0.get_mut(&connection.identity) {
            let (tally, _) = known.tallies.entry(me).or_insert((Tally::default(), now_ms));
            tally.plain_ms = tally.plain_ms.max(Some(connection.created_ms));
        }
    }

    /// Counts this node's `connections`, prolongs and forgets identities, and returns what to tell the others.
    pub(crate) fn review(&mut self, me: NodeId, connections: &[Evidence], now_ms: i64) -> Vec<Report> {
        let memory_ms = if self.0.len() < MAX_IDENTITIES { MEMORY_MS } else { 0 };
        self.0.retain(|_, known| known.period.until_ms > now_ms - memory_ms);
        for known in self.0.values_mut() {
            known.tallies.retain(|node, (_, at_ms)| *node != me && *at_ms > now_ms - TALLY_MS);
        }
        for connection in connections {
            if connection.is_plain() {
                self.note_plain(me, connection, now_ms);
            } else if let Some(known) = self.0.get_mut(&connection.identity)
                && connection.is_within(&known.period)
            {
                let (tally, _) = known.tallies.entry(me).or_insert((Tally::default(), now_ms));
                tally.open += 1;
                tally.any_routes_by_slot |= connection.routes_by_slot();
            }
        }
        let mut reports = Vec::new();
        for (identity, known) in &mut self.0 {
            let is_current = now_ms < known.period.until_ms;
            let nodes = known.nodes_where(|tally| {
                tally.any_routes_by_slot || (is_current && tally.open >= identity.pool())
            });
            if nodes > 1 {
                known.period.until_ms = now_ms + GRACE_MS;
            }
            let tally = known.tallies.get(&me).map(|(tally, _)| *tally).unwrap_or_default();
            if is_current || tally.any_routes_by_slot {
                reports.push(Report { identity: *identity, period: known.period, tally: Some(tally) });
            }
        }
        reports
    }

    /// Whether a `connection` of the node `me` belongs to a client that asks each of these `primaries`.
    pub(crate) fn includes(
        &self,
        me: NodeId,
        connection: &Evidence,
        primaries: &[NodeId],
        now_ms: i64,
    ) -> bool {
        let Some(known) = self.0.get(&connection.identity) else { return false };
        if now_ms >= known.period.until_ms || !connection.is_within(&known.period) || connection.is_plain() {
            return false;
        }
        if !connection.has_asked && !connection.routes_by_slot() && !known.vouches_for(me, connection) {
            return false;
        }
        let (pool, (asked_ms, shown)) = (connection.identity.pool(), known.period.asked);
        let is_at = |node: &NodeId| known.tallies.get(node).is_some_and(|(tally, _)| tally.open >= pool);
        let (is_at_all, has_just_asked) = (primaries.iter().all(is_at), asked_ms > now_ms - GRACE_MS);
        if connection.identity.is_named {
            // No redirection tells a client of a new primary, whose share it would miss.
            let is_active = has_just_asked || known.nodes_where(|tally| tally.any_routes_by_slot) > 1;
            is_at_all || (is_active && shown == fingerprint(primaries))
        } else {
            // Redisson asks again every five seconds.
            is_at_all && has_just_asked
        }
    }
}

/// The ids of nodes are random, so their sum tells sets apart.
fn fingerprint(nodes: &[NodeId]) -> u64 {
    nodes.iter().copied().fold(0, u64::wrapping_add)
}
