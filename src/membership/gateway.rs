//! What a gateway has instead of membership: it gets its map, its lease and the time from a member, its *sponsor*
//! (`sponsoring.rs`), and changes to another as soon as that is late.
//!
//! Forwarding needs only the map. The lease says that the users are current, and that caching clients hear of all changes.

pub(crate) mod choice;
mod counts;
mod finding;
mod reports;

use super::sponsoring::updates::{Known, Update};
use super::sponsoring::{Figures, Sponsorship, Wanted};
use super::{Failure, Membership, POLL_INTERVAL, decode, encode, kind, news};
use crate::broadcast::load;
use crate::cluster::consensus::Voters;
use crate::cluster::gateways::{self, Listing};
use crate::cluster::lead::BEHIND_TIMEOUT_NS;
use crate::cluster::lease;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::cluster::numbered::Numbered;
use crate::config::id;
use crate::state::State;
use crate::state::cluster::gateways::{Abilities, Applied};
use crate::state::cluster::nearby::Nearby;
use crate::state::cluster::protection;
use crate::state::stats::handover::Counts;
use crate::worker::tasks::{erased, spawn_local};
use choice::Choice;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// A lease is renewed after a third of its length, within these bounds. Leases are short while the members elect a leader, and
/// hundreds of gateways must not keep them from that.
const RENEWAL_DELAYS: (Duration, Duration) = (Duration::from_millis(40), Duration::from_millis(500));
/// Another member is asked too if the answer takes this much longer than two round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(50);
/// The pause once no member has granted a lease.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often the members' figures are fetched, in ns.
const FIGURES_NS: u64 = 1_000_000_000;
/// How long workers get to notice that there is no map, before the versions begin anew.
const START_OVER_DELAY: Duration = Duration::from_millis(50);
/// How long a gateway that stops waits for its transactions, and for a member to take its counts.
const CONCLUDE_TIMEOUT: Duration = Duration::from_millis(500);

/// What the tasks of a gateway share.
#[derive(Default)]
pub(super) struct Heard {
    /// When a member of its map has last answered, and last sent figures; 0 for never.
    answer_ns: Cell<u64>,
    figures_ns: Cell<u64>,
    /// When it has last got a new map.
    map_ns: Cell<u64>,
    /// The counts of requests that members have taken. Locked while more are on their way.
    counts: tokio::sync::Mutex<Counts>,
}

/// Makes this process the gateway `node`, which serves nothing until it has a map.
pub(crate) fn prepare(state: &State, node: NodeId) {
    state.clients.number_for(node);
    state.give_up_partitions();
    state.await_cluster(node);
}

/// Has a gateway go by a newer `map`.
pub(crate) fn adopt(state: &State, map: Metadata) {
    let (cluster, before) = (&state.cluster, state.cluster.map());
    if gateways::listed(&before).get(&cluster.me()) != gateways::listed(&map).get(&cluster.me()) {
        // Invalidations may have been dropped, and a busy worker may be slow to say so.
        cluster.end_lease_epoch();
    }
    cluster.protection.note_map(&map, cluster.me());
    // Members that are upgraded, or close their plain ports, begin to want TLS while this gateway runs.
    let has_marks = |map: &Metadata| map.members.keys().any(|node| protection::is_marked(map, *node));
    if has_marks(&before) != has_marks(&map) {
        state.follow_tls(has_marks(&map));
    }
    cluster.note_lease_time(lease::bound_ms(&map).max(state.config.int(id::CLUSTER_LEASE_TIME) as u64));
    let zone = state.config.text(id::AVAILABILITY_ZONE);
    if !zone.is_empty() {
        cluster.nearby.get_or_init(Nearby::default).follow(&map, &zone);
    }
    state.adopt_restrictions(&map);
    state.pause.adopt(&map.settings);
    cluster.publish(Arc::new(map));
    cluster.contact.joined();
}

impl Membership {
    /// Follows the cluster that `seeds` lead to, for ever.
    pub(super) async fn run_gateway(self: Rc<Self>, seeds: Vec<String>) {
        spawn_local(Rc::clone(&self).find_cluster(seeds));
        spawn_local(Rc::clone(&self).report_to_members());
        spawn_local(Rc::clone(&self).keep_handing_over());
        spawn_local(Rc::clone(&self).propose_settings());
        spawn_local(Rc::clone(&self).propose_for_admins());
        spawn_local(Rc::clone(&self).propose_listings());
        spawn_local(crate::transport::renewal::run(Arc::clone(&self.state)));
        self.keep_lease().await;
    }

    async fn keep_lease(self: Rc<Self>) {
        let cluster = &self.state.cluster;
        let (mut asking, mut choice) = (JoinSet::new(), Choice::new(self.id(), &self.me.borrow().zone));
        let (mut next, mut seen, mut round_trip) = (Instant::now(), 0, Duration::ZERO);
        let mut had_lease = false;
        loop {
            let is_idle = !choice.awaits(cluster.sponsor.node());
            let answered = tokio::select! {
                biased;
                Some(Ok(answered)) = asking.join_next() => Some(answered),
                () = sleep_until(next) => None,
                () = cluster.sponsor.urgent.wait_for(|now| now != seen), if is_idle => None,
            };
            cluster.note_running();
            self.log_lease(&mut had_lease);
            let Some((node, asked_ns, answer)) = answered else {
                seen = cluster.sponsor.urgent.get();
                if let Some(node) = choice.next(&cluster.map(), cluster.sponsor.node()) {
                    asking.spawn_local(erased(Rc::clone(&self).request_grant(node)));
                }
                next = Instant::now() + HEDGE_DELAY + 2 * round_trip;
                continue;
            };
            let took = Duration::from_nanos(self.now_ns() - asked_ns);
            let granted = match answer {
                Ok(grant) => self.take_grant(grant, asked_ns).await,
                Err(why) => Err(why),
            };
            match granted {
                Ok(length) if choice.note_granted(node) => {
                    cluster.sponsor.set(node);
                    // One stall must not slow down the next change of sponsor.
                    round_trip = took.min(2 * round_trip + Duration::from_millis(10));
                    let delay = (length / 3).clamp(RENEWAL_DELAYS.0, RENEWAL_DELAYS.1);
                    next = Instant::now() + delay.saturating_sub(took);
                }
                Ok(_) => {}
                Err(why) => {
                    cluster.contact.refused(why.to_string());
                    if choice.note_failed(node) {
                        let has_tried_all = choice.has_tried_all(&cluster.map());
                        next = Instant::now() + if has_tried_all { RETRY_DELAY } else { Duration::ZERO };
                    }
                }
            }
        }
    }

    fn log_lease(&self, had_lease: &mut bool) {
        let cluster = &self.state.cluster;
        // A lease often lapses for a moment while the members elect a leader.
        let has_lease = cluster.unleased_ms().is_none_or(|ms| *had_lease && ms < lease::LEASE_MS);
        match (std::mem::replace(had_lease, has_lease), has_lease) {
            (false, true) => {
                tracing::info!("this gateway may serve the keys of cluster {:016x}", cluster.map().cluster)
            }
            (true, false) => {
                tracing::warn!("this gateway has no lease and serves no keys: {}", cluster.contact.refusal())
            }
            _ => {}
        }
    }

    /// Asks `node` for a lease. Returns it, the time of the request, and the answer.
    async fn request_grant(self: Rc<Self>, node: NodeId) -> (NodeId, u64, Result<Sponsorship, Failure>) {
        let (cluster, asked_ns) = (&self.state.cluster, self.now_ns());
        let wanted = Wanted {
            known: Known::of(&cluster.map()),
            applied: Applied { users: cluster.users.applied_version(), settings: cluster.settled_version() },
            wants_figures: asked_ns - self.heard.figures_ns.get() >= FIGURES_NS,
            abilities: Numbered(Abilities::OWN),
        };
        let asking = async { decode(&self.ask(node, kind::SPONSOR, &encode(&wanted)?).await?) };
        let answer: Result<Sponsorship, Failure> = asking.await;
        if answer.is_ok() {
            self.heard.answer_ns.set(self.now_ns());
            cluster.contact.reached(node);
        }
        (node, asked_ns, answer)
    }

    /// Takes in the answer to a request at `asked_ns`. Returns the length of its lease.
    async fn take_grant(self: &Rc<Self>, grant: Sponsorship, asked_ns: u64) -> Result<Duration, Failure> {
        let cluster = &self.state.cluster;
        self.state.monitors.expect(&grant.watchers.0);
        if let Some(time_ns) = grant.time_ns {
            self.state.borrow_time(time_ns, asked_ns);
        }
        // A member with a lease is not behind for long, unless the cluster has started from earlier disks.
        let is_map_old =
            asked_ns.saturating_sub(self.heard.map_ns.get()) > cluster.stretched_ns(BEHIND_TIMEOUT_NS);
        if grant.lease_ns.is_ok() && grant.version < cluster.version() && is_map_old {
            self.start_over().await;
            return Err("the cluster has gone back to an earlier map".into());
        }
        if !grant.update.is_empty() {
            self.take_update(decode(&grant.update)?, grant.lease_ns.is_ok()).await?;
        }
        if !grant.figures.is_empty() {
            self.take_figures(decode(&grant.figures)?);
        }
        grant.busy.iter().for_each(|node| cluster.busy.note(*node, self.now_ns()));
        cluster.note_leader(grant.leader);
        let length_ns = grant.lease_ns?;
        if asked_ns + length_ns <= self.now_ns() {
            return Err("leases end before they arrive: see cluster-lease-time".into());
        }
        if cluster.users.applied_version() >= grant.version {
            cluster.extend_lease(asked_ns + length_ns);
        } else {
            spawn_local(Rc::clone(self).extend_once_applied(grant.version, asked_ns + length_ns));
        }
        Ok(Duration::from_nanos(length_ns))
    }

    async fn extend_once_applied(self: Rc<Self>, version: u64, until_ns: u64) {
        let cluster = &self.state.cluster;
        let left = Duration::from_nanos(until_ns.saturating_sub(self.now_ns()));
        if timeout(left, cluster.users.applied(version)).await.is_ok() {
            cluster.extend_lease(until_ns);
        }
    }

    /// Publishes the map of an `update`, which `is_vouched_for` if its member has a lease.
    async fn take_update(self: &Rc<Self>, update: Update, is_vouched_for: bool) -> Result<(), Failure> {
        let cluster = &self.state.cluster;
        if cluster.map().is_founded() && !update.name.has_history_of(&Known::of(&cluster.map())) {
            // A node that a recovery has expelled may still run.
            if !is_vouched_for {
                return Err("the member that was asked has the map of another cluster".into());
            }
            self.start_over().await;
        }
        let before = cluster.map();
        match update.applied_to(&before) {
            Some(map) => self.publish(&before, map),
            // Another answer has come in between.
            None => cluster.sponsor.urgent.increase(),
        }
        Ok(())
    }

    async fn start_over(&self) {
        self.state.cluster.start_over();
        sleep(START_OVER_DELAY).await;
    }

    fn publish(self: &Rc<Self>, before: &Metadata, map: Metadata) {
        let version = map.version;
        if map.settings != before.settings {
            let this = Rc::clone(self);
            spawn_local(async move {
                // Whoever has changed them waits until the sponsor knows that they are applied here.
                let cluster = &this.state.cluster;
                if timeout(cluster.lease_time(), cluster.settled(version)).await.is_ok() {
                    cluster.sponsor.urgent.increase();
                }
            });
        }
        news::tell(before, &map);
        super::hash_seed::adopt(&map);
        self.heard.map_ns.set(self.now_ns());
        adopt(&self.state, map);
    }

    fn take_figures(&self, figures: Figures) {
        let state = &self.state;
        self.heard.figures_ns.set(self.now_ns());
        figures.loads.iter().for_each(|(node, report)| load::learn(state, *node, report));
        state.key_counts.replace(figures.key_counts);
        state
            .cluster
            .contact
            .note_voters(Voters { nodes: figures.voters.into_iter().collect(), is_changing: false });
        state.cluster.sponsor.gateways.store(figures.gateways, Ordering::Relaxed);
        if let Some(progress) = figures.import {
            state.note_import_progress(progress);
        }
    }

    /// [`Membership::ask_leader`] for a gateway, which knows the leader only from its sponsor.
    pub(super) async fn ask_leader_of_sponsor(&self, kind: u8, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let cluster = &self.state.cluster;
        let leader = cluster.leader().ok_or("no leader is known")?;
        let replaced = async {
            while cluster.leader().is_none_or(|now| now == leader) {
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            answer = self.ask(leader, kind, payload) => answer,
            () = replaced => Err("another leads by now".into()),
        }
    }

    /// Ends what this gateway has begun at the members, once its clients have gone. They would otherwise wait to find it silent.
    pub(super) async fn withdraw(&self) {
        let cluster = &self.state.cluster;
        let concluded = async {
            while !cluster.coordinates_nothing() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::join!(
            timeout(CONCLUDE_TIMEOUT, concluded),
            timeout(CONCLUDE_TIMEOUT, self.hand_over_counts())
        );
        if let Some(token) = gateways::listed(&cluster.map()).get(&self.id())
            && let Err(why) = self.propose_listing(vec![Listing::Remove(self.id(), *token)]).await
        {
            tracing::debug!("the members are left to find out that this gateway has stopped: {why}");
        }
    }
}
