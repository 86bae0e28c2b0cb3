//! A member's side of gateways (`gateway.rs`): grants them leases, and tells them the map and the members' figures.
//!
//! Any member does this, so the leader's load does not grow with the number of gateways. A gateway's lease ends no later than the
//! member's own. So once a member is down, no gateway goes by a map that only this member has vouched for.

pub(super) mod updates;

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::gateways::is_gateway;
use crate::cluster::link::Sender;
use crate::cluster::metadata::NodeId;
use crate::cluster::numbered::Numbered;
use crate::ordered::VecSet;
use crate::state::clients::monitors::Watchers;
use crate::state::cluster::gateways::{Abilities, Applied, Question};
use crate::state::cluster::key_counts::Counts;
use crate::state::import::Progress;
use crate::worker::tasks::spawn_local;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use updates::{Known, Updates};

/// For how long encoded figures are handed out, in ns.
const FIGURES_LIFE_NS: u64 = 100_000_000;
/// How often gateways that have gone are looked for.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How often leases that were not renewed are looked for, and how long their gateways then have for a sign of life. Added to a gateway's
/// lease, they make a member's: within that, a gateway that hangs is found.
const LAPSE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// A gateway's request for a lease. Add fields only at the end: what follows the known ones is ignored.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Wanted {
    pub(super) known: Known,
    pub(super) applied: Applied,
    pub(super) wants_figures: bool,
    pub(super) abilities: Numbered<Abilities>,
}

/// The answer to [`Wanted`].
#[derive(Serialize, Deserialize)]
pub(super) struct Sponsorship {
    /// The length of the lease in ns, counted from the request, or why there is none.
    pub(super) lease_ns: Result<u64, String>,
    /// The version of the member's map. The lease holds only with the users of this map, or a later one.
    pub(super) version: u64,
    /// An encoded [`Update`](updates::Update); empty if the gateway has this map.
    pub(super) update: ByteBuf,
    /// The cluster's time, as Unix time in ns.
    pub(super) time_ns: Option<i64>,
    pub(super) leader: Option<NodeId>,
    pub(super) busy: Vec<NodeId>,
    /// Encoded [`Figures`]; empty unless they are wanted.
    pub(super) figures: ByteBuf,
    pub(super) watchers: Numbered<Watchers>,
}

/// What members tell each other directly. A gateway gets it from its sponsor, or each member would have to tell each gateway.
#[derive(Serialize, Deserialize)]
pub(super) struct Figures {
    /// The latest report of each member: see `broadcast/load.rs`.
    pub(super) loads: Vec<(NodeId, ByteBuf)>,
    pub(super) key_counts: Counts,
    pub(super) voters: Vec<NodeId>,
    pub(super) gateways: usize,
    pub(super) import: Option<Progress>,
}

/// What a member has encoded for gateways, as most of them ask for the same.
#[derive(Default)]
pub(super) struct Encoded {
    updates: Updates,
    /// With the time until which they are handed out.
    figures: (Vec<u8>, u64),
}

impl Membership {
    /// Answers a gateway's request for a lease.
    pub(super) fn sponsor(&self, link: &Sender, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let (cluster, now_ns) = (&self.state.cluster, self.now_ns());
        let wanted: Wanted = decode(payload)?;
        if cluster.is_gateway() || !is_gateway(link.peer().node) || !cluster.is_known_to(&cluster.map()) {
            return Err("that node is no member of a cluster yet".into());
        }
        // A gateway serves by the first map that it gets.
        let is_new = !wanted.known.has_history_of(&Known::of(&cluster.map()));
        if is_new && self.state.unannounced_restrictions(&cluster.map()).is_some() {
            return Err("the member that was asked is starting".into());
        }
        let lease_ns = self.lease_for_gateway().map_err(String::from);
        let length_ns = lease_ns.as_ref().copied().unwrap_or(0);
        cluster.gateways.note_lease(link, wanted.applied, wanted.abilities.0, length_ns, now_ns);
        // Whoever changes the users after this waits for the lease above.
        let map = cluster.map();
        let update = self.encoded.borrow_mut().updates.since(&wanted.known, &map)?;
        encode(&Sponsorship {
            lease_ns,
            version: map.version,
            update: ByteBuf::from(update),
            time_ns: cluster.clocks.base_ns().map(|base_ns| base_ns.saturating_add_unsigned(now_ns)),
            leader: cluster.leader(),
            busy: map.members.keys().copied().filter(|node| cluster.is_busy(*node, now_ns)).collect(),
            figures: ByteBuf::from(if wanted.wants_figures { self.figures()? } else { Vec::new() }),
            watchers: Numbered(self.state.monitors.watchers()),
        })
    }

    fn lease_for_gateway(&self) -> Result<u64, &'static str> {
        if self.is_leaving.get() {
            return Err("the member that was asked is stopping");
        }
        self.state.cluster.lease_for_gateway()
    }

    fn figures(&self) -> Result<Vec<u8>, Failure> {
        let (state, now_ns) = (&self.state, self.now_ns());
        let (figures, until_ns) = &mut self.encoded.borrow_mut().figures;
        if now_ns >= *until_ns {
            let loads = state.cluster.loads.encoded(now_ns).into_iter();
            *figures = encode(&Figures {
                loads: loads.map(|(node, report)| (node, ByteBuf::from(report))).collect(),
                key_counts: state.key_counts.all(),
                voters: state.cluster.contact.voters().nodes.iter().copied().collect(),
                gateways: state.cluster.gateways.count(now_ns),
                import: state.import_progress().map(|(_, progress)| progress),
            })?;
            *until_ns = now_ns + FIGURES_LIFE_NS;
        }
        Ok(figures.clone())
    }

    /// Takes in what a gateway tells of itself.
    pub(super) fn note_gateway(&self, link: &Sender, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        if !is_gateway(link.peer().node) {
            return Err("only gateways report".into());
        }
        self.state.cluster.gateways.note_profile(link, decode(payload)?, self.now_ns());
        Ok(Vec::new())
    }

    /// Finds the gateways that hang, for ever. Their links stay open, and subscribers would wait for the notices that they hold.
    pub(super) async fn look_for_hung_gateways(self: Rc<Self>) {
        let (cluster, mut leased) = (&self.state.cluster, VecSet::new());
        loop {
            let present = cluster.gateways.leases(self.now_ns()).into_iter().map(|(node, _)| node).collect();
            let before = std::mem::replace(&mut leased, present);
            for node in before.into_iter().filter(|node| !leased.contains(node)) {
                spawn_local(Rc::clone(&self).look_after_lapse(node));
            }
            if leased.is_empty() {
                cluster.gateways.await_lease().await;
            } else {
                sleep(cluster.stretched(LAPSE_INTERVAL)).await;
            }
        }
    }

    /// Most gateways that let a lease end have only changed their sponsor. They may have lost the way to this member alone, so another
    /// one has to agree.
    async fn look_after_lapse(self: Rc<Self>, gateway: NodeId) {
        let (cluster, epoch) = (&self.state.cluster, self.state.cluster.lease_epoch());
        let agrees = async {
            let Some(other) = cluster.any_member() else { return Ok(true) };
            let answer =
                timeout(cluster.lease_time(), self.ask(other, kind::PROBE, &encode(&gateway)?)).await??;
            decode::<bool>(&answer)
        };
        let (is_silent, agrees) = tokio::join!(self.is_silent(gateway), agrees);
        if is_silent && agrees.unwrap_or(false) && cluster.has_lease_since(epoch) {
            self.state.note_gateway_hung(gateway);
        }
    }

    /// Whether `gateway` leaves a question unanswered, although its link is open.
    pub(super) async fn is_silent(&self, gateway: NodeId) -> bool {
        let cluster = &self.state.cluster;
        timeout(cluster.stretched(PROBE_TIMEOUT), cluster.gateways.ask(gateway, &Question::Probe))
            .await
            .is_err()
    }

    /// Tells gateways of each new map, and forgets those that have gone, for ever.
    pub(super) async fn look_after_gateways(self: Rc<Self>) {
        let cluster = &self.state.cluster;
        let mut seen = 0;
        loop {
            if timeout(UPKEEP_INTERVAL, cluster.newer(seen)).await.is_ok() {
                seen = cluster.version();
                cluster.gateways.tell_news(self.now_ns());
            }
            cluster.gateways.forget_silent(self.now_ns());
            if cluster.gateways.count(self.now_ns()) == 0 {
                self.encoded.take();
            } else {
                self.encoded.borrow_mut().updates.remember(&cluster.map());
            }
        }
    }
}
