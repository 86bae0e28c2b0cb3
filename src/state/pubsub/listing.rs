//! Decides when a gateway is listed (`cluster/gateways.rs`). It asks for that itself while it has subscribers or caching clients.
//!
//! Replies to writes wait for listed gateways. So a member has one taken off the list once it has owed an answer for the length
//! of its lease. The gateway learns of that from the map, closes its subscribers and has its clients drop what they have cached.

use super::neighbour::Neighbour;
use crate::cluster::gateways::{LEASE_NS, Listing, Token};
use crate::ordered::VecMap;
use crate::state::State;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// For how long a gateway stays listed without need, in ns. Programs often subscribe for the length of one job.
const IDLE_NS: u64 = 60_000_000_000;
/// The pause before a gateway asks again, after a listing in which it has not reached all members, in ns. It doubles up to the limit.
const FIRST_BACKOFF_NS: u64 = 250_000_000;
const MAX_BACKOFF_NS: u64 = 30_000_000_000;
/// How long a gateway may take to open its first link to a member, in ns. This and [`LEASE_NS`] grow with the length of leases.
const FIRST_LINK_NS: u64 = 1_000_000_000;
/// The extra time for each byte that a gateway has yet to acknowledge, in ns.
const BYTE_NS: u64 = 20;
/// After a longer gap between two looks, the member has been busy itself, and may not have read the gateway's answers, in ns.
const MAX_GAP_NS: u64 = 250_000_000;

/// A gateway's wish to be listed.
#[derive(Default)]
pub(super) struct Wish {
    /// The count of [`Audience::wishes`](super::audience::Audience::wishes) at the last look.
    seen: u64,
    wanted_until_ns: u64,
    /// The token of the present listing, and whether all members were reached under it.
    present: Option<(Token, bool)>,
    backoff_ns: u64,
    not_before_ns: u64,
}

impl Wish {
    /// Asks the leader for whatever differs from the wish.
    pub(super) fn look(&mut self, state: &State, now_ns: u64) {
        let (cluster, audience) = (&state.cluster, &state.audience);
        let was_asked = std::mem::replace(&mut self.seen, audience.wishes.get()) != self.seen;
        if was_asked || state.has_listeners() {
            self.wanted_until_ns = now_ns + IDLE_NS;
        }
        let token = Some(audience.token.load(Ordering::Acquire)).filter(|token| *token != 0);
        self.follow(token, now_ns);
        if let Some((_, has_reached_all)) = &mut self.present {
            *has_reached_all |= !state.may_be_given_up();
        }
        let is_wanted = now_ns < self.wanted_until_ns && !state.is_leaving();
        match token {
            _ if !cluster.has_lease() => {}
            None if is_wanted && now_ns >= self.not_before_ns => {
                cluster.gateways.listings.send(Listing::Add(cluster.me()));
            }
            Some(token) if !state.is_up() || now_ns >= self.wanted_until_ns => {
                // From here on, new subscribers wait for the next listing.
                if audience.withdrawn.swap(token, Ordering::AcqRel) != token {
                    cluster.end_lease_epoch();
                }
                cluster.gateways.listings.send(Listing::Remove(cluster.me(), token));
            }
            _ => {}
        }
    }

    /// Notes the `token` in the map. A gateway that cannot reach some member would otherwise hold up all publishers again and again.
    fn follow(&mut self, token: Option<Token>, now_ns: u64) {
        if self.present.map(|(token, _)| token) == token {
            return;
        }
        if let Some((_, has_reached_all)) =
            std::mem::replace(&mut self.present, token.map(|token| (token, false)))
        {
            self.backoff_ns = if has_reached_all {
                0
            } else {
                (2 * self.backoff_ns).clamp(FIRST_BACKOFF_NS, MAX_BACKOFF_NS)
            };
            self.not_before_ns = now_ns + self.backoff_ns;
        }
    }
}

/// A member's watch over the listed gateways.
#[derive(Default)]
pub(super) struct Watch {
    /// For each gateway that owes a link or an answer: the last item that it has acknowledged, and since when.
    silent: VecMap<(u64, Token), (u64, u64)>,
    looked_ns: u64,
    lease_epoch: u64,
}

impl Watch {
    /// Asks the leader to take those of the `gateways` off the list that have been silent for too long.
    pub(super) fn look<'n>(
        &mut self,
        state: &State,
        gateways: impl Iterator<Item = &'n Arc<Neighbour>>,
        now_ns: u64,
    ) {
        let cluster = &state.cluster;
        let mut before = std::mem::take(&mut self.silent);
        let gap_ns = now_ns - std::mem::replace(&mut self.looked_ns, now_ns);
        let has_kept_lease =
            cluster.has_lease_since(std::mem::replace(&mut self.lease_epoch, cluster.lease_epoch()));
        if gap_ns > MAX_GAP_NS || !has_kept_lease {
            before.clear();
        }
        for node in gateways.filter(|node| node.link().is_none() || node.outbox.awaits_answer()) {
            let (name, done) = ((node.outbox.node, node.outbox.process()), node.outbox.done());
            let since_ns =
                before.get(&name).filter(|(last, _)| *last == done).map_or(now_ns, |(_, at_ns)| *at_ns);
            self.silent.insert(name, (done, since_ns));
            let usual_ns = if node.linked.get() == 0 { FIRST_LINK_NS } else { LEASE_NS };
            let limit_ns = cluster.stretched_ns(usual_ns) + BYTE_NS * node.outbox.first_bytes() as u64;
            // Only a lease that was granted during the silence shows that this member is not the one that is cut off.
            let lease_ns = cluster.lease_time().as_nanos() as u64;
            let is_in_touch =
                now_ns - since_ns + cluster.lease_left_ms() * 1_000_000 > lease_ns + lease_ns / 10;
            if now_ns - since_ns >= limit_ns && is_in_touch {
                cluster.gateways.listings.send(Listing::Remove(name.0, name.1));
            }
        }
    }
}

impl State {
    /// Whether any client of this node has to hear of messages or changes.
    pub(super) fn has_listeners(&self) -> bool {
        !self.pubsub.is_empty() || self.tracking.has_trackers()
    }

    /// Has a gateway listed without delay, as a client is about to subscribe or to cache. Returns whether it is not listed yet.
    pub(crate) fn want_listing(&self) -> bool {
        let is_missing = self.cluster.is_gateway() && !self.is_up();
        if is_missing {
            self.audience.wishes.increase();
        }
        is_missing
    }
}
