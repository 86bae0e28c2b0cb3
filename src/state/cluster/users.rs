//! Whether a node knows its cluster's current users, and what becomes of the sessions that it has served while it did not.
//!
//! A change of users is acknowledged only once each member has applied it or is down (`broadcast/users.rs`). So a node with a lease
//! knows all acknowledged changes, once it has applied the map under which that lease began.
//!
//! Without a lease, its clients first wait. Then it goes by the users that it has, so that an operator can get in. Such sessions are
//! *provisional*: they reach no keys until the node is back, and are closed if their user has lost a password or right meanwhile.

use crate::cluster::metadata::Agreed;
use crate::config::features::Features;
use crate::state::State;
use crate::state::acl::User;
use crate::state::acl::rules::Rules;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::sync::event_count::EventCount;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// How often [`State::watch_users`] is called.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// How long clients wait for the current users. It is counted in ticks, so a pause of the process uses none of it.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// How well a node knows its cluster's users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Users {
    /// It has every change that was acknowledged.
    Current,
    /// It has no lease by design, as it loads its files under a borrowed map, or stops. Provisional sessions may reach keys.
    Recent,
    /// It expects a lease soon, and its clients wait.
    Awaited,
    /// It goes by the last users that it knew.
    Stale,
}

/// What [`Users`] follows from, besides the lease.
#[derive(Default)]
pub(crate) struct Knowledge {
    /// The version of the map whose users are applied.
    applied: AtomicU64,
    /// The version of the map under which the present lease began.
    leased_under: AtomicU64,
    /// Ticks in a row at which the users were awaited or stale.
    ticks: AtomicU32,
    /// Grows whenever [`Users`] may have changed.
    news: EventCount,
    /// Whether a session may have [`Assumptions`].
    has_assumptions: AtomicBool,
    /// The settings from this node's disk, until it has applied the users of a map.
    pub(crate) stored: Mutex<Option<Agreed>>,
}

impl Knowledge {
    pub(crate) fn note_applied(&self, version: u64) {
        // A lease usually follows the first map at once, so clients wait again.
        if self.applied.fetch_max(version, Ordering::AcqRel) == 0 && version > 0 {
            self.ticks.store(0, Ordering::Release);
        }
        self.news.increase();
    }

    pub(crate) fn applied_version(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Call this when the versions of the map begin anew.
    pub(super) fn start_over(&self) {
        self.applied.store(0, Ordering::Release);
    }

    /// Ready once the users of the map's `version` are applied.
    pub(crate) async fn applied(&self, version: u64) {
        self.news.wait_for(|_| self.applied.load(Ordering::Acquire) >= version).await;
    }

    /// Call this before a lease begins under the map's `version`.
    pub(super) fn begin_lease(&self, version: u64) {
        self.leased_under.store(version, Ordering::Release);
    }

    /// Has waiting clients look again.
    pub(crate) fn wake(&self) {
        self.news.increase();
    }
}

/// The users as which a provisional session has acted, with their rules at that time.
pub(crate) type Assumptions = Mutex<Vec<(Arc<User>, Arc<Rules>)>>;

impl State {
    /// Whether the users are [`Users::Current`] at `now_ns` of the cluster's clock.
    #[inline]
    pub(crate) fn has_current_users_at(&self, now_ns: u64) -> bool {
        let cluster = &self.cluster;
        let Knowledge { applied, leased_under, .. } = &cluster.users;
        !cluster.is_on()
            || cluster.has_lease_at(now_ns)
                && applied.load(Ordering::Acquire) >= leased_under.load(Ordering::Acquire)
    }

    pub(crate) fn users(&self) -> Users {
        let cluster = &self.cluster;
        let now_ns = cluster.now_ns();
        if self.has_current_users_at(now_ns) {
            return Users::Current;
        }
        if cluster.borrowed.is_valid(now_ns) || self.is_leaving() && cluster.is_settled() {
            return Users::Recent;
        }
        // New nodes that start together are each other's clients, and none gets a lease before they have met.
        let patience = if self.has_only_own_users() { PATIENCE / 2 } else { PATIENCE };
        if TICK * cluster.users.ticks.load(Ordering::Acquire) < patience {
            Users::Awaited
        } else {
            Users::Stale
        }
    }

    /// Whether this node has yet to join its cluster, and knows no users but those of its configuration.
    pub(crate) fn has_only_own_users(&self) -> bool {
        !self.cluster.knows_settings() && self.cluster.users.stored.lock().is_none()
    }

    /// Whether this is a gateway that has yet to reach its cluster. It can tell no right password from a wrong one.
    pub(crate) fn lacks_all_users(&self) -> bool {
        self.cluster.is_gateway() && self.has_only_own_users()
    }

    /// Ready once `is_enough` accepts how well the users are known.
    pub(crate) async fn users_are(&self, is_enough: impl Fn(Users) -> bool) {
        self.cluster.users.news.wait_for(|_| is_enough(self.users())).await;
    }

    /// Ready once clients need not wait for the users.
    pub(crate) async fn await_users(&self) {
        self.users_are(|users| users != Users::Awaited).await;
    }

    /// Counts the time without current users, and confirms the provisional sessions after it.
    pub(crate) fn watch_users(&self) {
        let knowledge = &self.cluster.users;
        let users = self.users();
        match users {
            Users::Current | Users::Recent => knowledge.ticks.store(0, Ordering::Release),
            Users::Awaited => _ = knowledge.ticks.fetch_add(1, Ordering::AcqRel),
            Users::Stale => {}
        }
        if users == Users::Current {
            if self.config.switches.on().any(Features::NEW_GATEWAY) {
                self.config.switches.set(Features::NEW_GATEWAY, false);
            }
            self.check_sessions();
        } else {
            knowledge.wake();
        }
    }

    /// Notes that the provisional session of `client` acts as `user`. Call this before its login or rights are checked.
    pub(crate) fn assume(&self, client: &ClientShared, user: &Arc<User>) {
        let mut assumptions = client.assumptions.lock();
        let rules = user.rules();
        if !assumptions.iter().any(|(_, assumed)| Arc::ptr_eq(assumed, &rules)) {
            assumptions.push((Arc::clone(user), rules));
            self.cluster.users.has_assumptions.store(true, Ordering::Release);
        }
    }

    /// Makes the sessions of a running node provisional, as it is about to take the users of a cluster.
    pub(crate) fn doubt_sessions(&self) {
        for client in self.clients.all().iter().filter(|client| !client.has_flag(client_flag::EMBEDDED)) {
            let name = client.labels.lock().user.clone();
            if let Some(user) = self.acl.user(&name) {
                self.assume(client, &user);
            }
        }
    }

    /// [`State::check_session`] for all. Subscribers and monitors send nothing that would get them checked.
    pub(crate) fn check_sessions(&self) {
        if self.cluster.users.has_assumptions.swap(false, Ordering::AcqRel) {
            for client in self.clients.all() {
                self.check_session(&client);
            }
        }
    }

    /// Closes the session of `client` and drops its requests, if it has relied on a password or right that is gone.
    /// Returns whether it may go on.
    pub(crate) fn check_session(&self, client: &ClientShared) -> bool {
        // This is read first, so that the rules below are the current ones if it is true.
        let is_final = self.users() == Users::Current;
        let mut assumptions = client.assumptions.lock();
        if assumptions.iter().any(|(user, assumed)| user.is_gone() || !user.rules().includes(assumed)) {
            drop(assumptions);
            client.set_flag(client_flag::GAVE_UP, true);
            self.clients.kill(client);
            return false;
        }
        if is_final {
            *assumptions = Vec::new();
        } else if !assumptions.is_empty() {
            self.cluster.users.has_assumptions.store(true, Ordering::Release);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::metadata::Metadata;
    use crate::state::cluster::Cluster;

    /// A member without a lease.
    fn member() -> State {
        let mut state = State::new(Default::default(), 1, Default::default());
        state.cluster = Cluster::with_clock_by_hand();
        state.cluster.turn_on(1);
        state
    }

    #[test]
    fn a_new_lease_counts_once_the_users_of_its_map_are_applied() {
        let state = member();
        let mut map = Metadata::default();
        map.version = 7;
        state.cluster.publish(Arc::new(map));
        state.cluster.extend_lease(1);
        assert_eq!(state.users(), Users::Awaited);
        state.cluster.users.note_applied(7);
        assert_eq!(state.users(), Users::Current);

        // However long the process was paused, its clients wait.
        state.cluster.set_clock(u64::MAX / 2);
        for _ in 0..PATIENCE.as_millis() / TICK.as_millis() {
            assert_eq!(state.users(), Users::Awaited);
            state.watch_users();
        }
        assert_eq!(state.users(), Users::Stale);
    }

    #[test]
    fn a_provisional_session_ends_if_its_user_has_lost_something() {
        for (change, stays) in [
            (">new", true),
            ("nopass", true),
            ("resetpass >new", false),
            ("off", false),
            ("resetkeys", false),
        ] {
            let state = member();
            let set =
                |rules: &str| state.acl.set_user(b"app", rules.split(' ').map(str::as_bytes), false).unwrap();
            let client = state.clients.add(String::new(), String::new(), 0);
            state.assume(&client, &set("on >old ~*"));
            state.check_sessions();
            set(change);
            state.cluster.extend_lease(1);
            state.watch_users();
            assert_eq!(client.is_closed(), !stays, "{change}");
            // A confirmed session outlasts its password like any other.
            set("resetpass");
            assert_eq!(state.check_session(&client), stays, "{change}");
        }
    }
}
