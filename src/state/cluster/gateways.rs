//! The gateways that have reached this member, and the leases that it has granted them (`membership/sponsoring.rs`).
//!
//! Gateways accept no connections. So a member asks them over the control links that they have opened.

use super::Cluster;
use crate::cluster::gateways::{LEASE_NS, Listing};
use crate::cluster::link::Sender;
use crate::cluster::metadata::NodeId;
use crate::ordered::{ColdSort, VecMap};
use crate::state::sync::event_count::EventCount;
use crate::state::sync::mailbox::Mailbox;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The kind of frame that carries a [`Question`].
pub(crate) const QUESTION: u8 = 0x33;
/// A gateway counts as running for so long after a sign of life, in ns.
const PRESENT_NS: u64 = 5_000_000_000;
/// How long the results of a process that no map names are kept after its last link, in ns. Nothing else tells a dead one from one
/// that will return. It is a lease: the process relies on them for half as long, so no delay of a message matters.
pub(crate) const FORGET_NS: u64 = 60_000_000_000;

/// What a member asks a gateway. Add variants only at the end.
#[derive(Serialize, Deserialize)]
pub(crate) enum Question {
    /// There is a new map to ask for.
    News,
    /// Answered as [`Ask::IsRunning`](crate::state::transaction::Ask::IsRunning) for the transaction with this number.
    IsRunning(u64),
    /// Answered as that of another member: see `broadcast/survey.rs`.
    Survey(Vec<u8>),
    /// Any answer shows that it runs.
    Probe,
}

/// What a gateway tells of itself, for administrators.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Profile {
    /// Its machine's address, and its port for RESP if it has one.
    pub(crate) address: String,
    pub(crate) zone: String,
    pub(crate) version: String,
    pub(crate) clients: usize,
    pub(crate) requests_per_s: u64,
    pub(crate) used_bytes: usize,
}

/// The versions of the maps whose users, and whose other settings, a gateway has applied.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) users: u64,
    pub(crate) settings: u64,
}

/// What a gateway does that those of earlier releases do not.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Abilities {
    #[prost(bool, tag = "1")]
    obeys_pauses: bool,
}

impl Abilities {
    /// Those of this release.
    pub(crate) const OWN: Abilities = Abilities { obeys_pauses: true };
}

struct Known {
    link: Sender,
    heard_ns: u64,
    profile: Option<Profile>,
    /// No lease that this member has granted it lasts longer.
    leased_until_ns: u64,
    applied: Applied,
    abilities: Abilities,
}

impl Known {
    fn is_present(&self, now_ns: u64) -> bool {
        self.link.closed().is_none() && now_ns.saturating_sub(self.heard_ns) < PRESENT_NS
    }
}

/// Whether a gateway runs, as far as a member can tell without asking.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Linked,
    /// Its link has ended or is silent, or has yet to be opened. It may come back.
    Away,
    Forgotten,
}

/// The gateways of a member.
#[derive(Default)]
pub(crate) struct Gateways {
    known: Mutex<VecMap<NodeId, Known>>,
    /// Grows whenever one has applied further settings.
    pub(crate) progress: EventCount,
    /// Grows with each request for a lease.
    asked: EventCount,
    /// Requests to the leader, on their way to the membership thread. Gateways send their own here too.
    pub(crate) listings: Mailbox<Listing>,
}

impl Cluster {
    /// The length of the lease that this member can grant a gateway now, in ns, or why it can grant none.
    pub fn lease_for_gateway(&self) -> Result<u64, &'static str> {
        match self.lease_left_ms() {
            // A founder may have yet to share its password.
            _ if !self.is_settled() => Err("the member that was asked is starting"),
            0 => Err("the member that was asked has no lease itself"),
            left_ms => Ok(self.stretched_ns(LEASE_NS).min(left_ms * 1_000_000)),
        }
    }
}

impl Gateways {
    fn with_heard(&self, link: &Sender, now_ns: u64, change: impl FnOnce(&mut Known)) {
        let new = || Known {
            link: link.clone(),
            heard_ns: now_ns,
            profile: None,
            leased_until_ns: 0,
            applied: Applied::default(),
            abilities: Abilities::default(),
        };
        let mut all = self.known.lock();
        let known = all.entry(link.peer().node).or_insert_with(new);
        if !known.link.is_same(link) && link.closed().is_none() {
            known.link = link.clone();
        }
        known.heard_ns = now_ns;
        change(known);
    }

    pub(crate) fn note_profile(&self, link: &Sender, profile: Profile, now_ns: u64) {
        self.with_heard(link, now_ns, |known| known.profile = Some(profile));
    }

    /// Records a lease of `length_ns`. Call this before reading the map that goes with it.
    pub(crate) fn note_lease(
        &self,
        link: &Sender,
        applied: Applied,
        abilities: Abilities,
        length_ns: u64,
        now_ns: u64,
    ) {
        let mut has_advanced = false;
        self.with_heard(link, now_ns, |known| {
            known.leased_until_ns = known.leased_until_ns.max(now_ns + length_ns);
            known.abilities = abilities;
            has_advanced = std::mem::replace(&mut known.applied, applied) != applied;
        });
        self.asked.increase();
        if has_advanced {
            self.progress.increase();
        }
    }

    /// Ready once any gateway next asks for a lease.
    pub(crate) async fn await_lease(&self) {
        let seen = self.asked.get();
        self.asked.wait_for(|asked| asked != seen).await;
    }

    /// The gateways that have a lease of this member, and when each ends.
    pub(crate) fn leases(&self, now_ns: u64) -> Vec<(NodeId, u64)> {
        let all = self.known.lock();
        let leases = all.iter().map(|(node, known)| (*node, known.leased_until_ns));
        leases.filter(|(_, until_ns)| now_ns < *until_ns).collect()
    }

    /// Whether all gateways that have a lease of this member obey the cluster's pause.
    pub(crate) fn all_obey_pauses(&self, now_ns: u64) -> bool {
        self.known
            .lock()
            .values()
            .all(|known| known.abilities.obeys_pauses || known.leased_until_ns <= now_ns)
    }

    pub(crate) fn applied_by(&self, node: NodeId) -> Applied {
        self.known.lock().get(&node).map(|known| known.applied).unwrap_or_default()
    }

    /// Drops the gateways that have been silent for too long.
    pub(crate) fn forget_silent(&self, now_ns: u64) {
        self.known.lock().retain(|_, known| now_ns.saturating_sub(known.heard_ns) < FORGET_NS);
    }

    /// `uptime_ns` is that of this member, which cannot have forgotten what it never knew.
    pub(crate) fn presence(&self, node: NodeId, now_ns: u64, uptime_ns: u64) -> Presence {
        match self.known.lock().get(&node) {
            Some(known) if known.is_present(now_ns) => Presence::Linked,
            None if uptime_ns > FORGET_NS => Presence::Forgotten,
            _ => Presence::Away,
        }
    }

    /// The running gateways.
    pub(crate) fn present(&self, now_ns: u64) -> Vec<(NodeId, Profile)> {
        let all = self.known.lock();
        let present = all.iter().filter(|(_, known)| known.is_present(now_ns));
        present.filter_map(|(node, known)| Some((*node, known.profile.clone()?))).collect()
    }

    /// What they tell of themselves, in the order of their addresses.
    pub(crate) fn profiles(&self, now_ns: u64) -> Vec<Profile> {
        let mut all = Vec::from_iter(self.present(now_ns).into_iter().map(|(_, profile)| profile));
        all.cold_sort_by_key(|profile| profile.address.clone());
        all
    }

    /// Their number.
    pub(crate) fn count(&self, now_ns: u64) -> usize {
        self.known.lock().values().filter(|known| known.is_present(now_ns) && known.profile.is_some()).count()
    }

    /// Whether any runs, or may come back.
    pub(crate) fn knows_any(&self) -> bool {
        !self.known.lock().is_empty()
    }

    /// Sends a `question` now. The result is its answer, or `None` if the link ends first.
    pub(crate) fn ask(
        &self,
        node: NodeId,
        question: &Question,
    ) -> impl Future<Output = Option<Bytes>> + use<> {
        let link = self.known.lock().get(&node).map(|known| known.link.clone());
        let payload = postcard::to_vec(question).unwrap_or_default();
        let reply = link.and_then(|link| link.try_request(QUESTION, &payload).ok());
        async { reply?.await.ok() }
    }

    /// Sends [`Question::News`] to the gateways that have a lease of this member.
    pub(crate) fn tell_news(&self, now_ns: u64) {
        let payload = postcard::to_vec(&Question::News).unwrap_or_default();
        for known in self.known.lock().values().filter(|known| now_ns < known.leased_until_ns) {
            // If this is lost, the gateway gets the map with its next lease.
            let _ = known.link.try_send(QUESTION, &payload);
        }
    }
}
