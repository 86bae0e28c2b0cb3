//! Applies to the cluster what the operator has edited in this node's files since its last start.
//!
//! The node first takes the cluster's settings like any member, and then changes them as a client would (`edits/apply.rs`). Its
//! record in the metadata (`cluster/declared.rs`) is renewed only after that, so a crash in between loses no edit. What may come
//! from a broken file waits for the other members (`edits/hold.rs`).

mod apply;
mod hold;
mod users;

use crate::broadcast::settings;
use crate::cache::host::Host;
use crate::cluster::declared::{Item, Reason, Record, Refusal, fingerprint};
use crate::cluster::metadata::Setting;
use crate::command::cluster::files;
use crate::command::server::declared::{edits, in_effect, is_agreed, is_per_node};
use crate::config::{id, to_bytes};
use crate::ordered::CollectTree;
use crate::state::State;
use crate::worker::Worker;
use apply::{Applier, is_of_upstream};
use hold::Comparison;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The delay before a refused edit is tried again doubles between these, as an attempt may make all requests wait.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The edits that are not in effect yet.
type Pending = BTreeMap<Item, Refusal>;

/// Applies the edits, and then keeps this node's record up to date, for ever.
pub(super) async fn run(worker: Rc<Worker>, host: Arc<Host>) {
    let (state, cluster) = (&*worker.state, &worker.state.cluster);
    let is_returning = state.declared.is_applying();
    // A user that a new node brings must not log in before the others know it.
    if cluster.is_on() && !users::unshared(state, &cluster.map()).is_empty() {
        state.declared.set_applying(true);
    }
    cluster.settled(1).await;
    // Most starts have no edits, and their clients need not wait for a leader.
    if edits(state).is_empty() && users::unshared(state, &cluster.map()).is_empty() {
        state.declared.set_applying(false);
    }
    await_present_settings(state).await;
    // An edit may remove a password, which ends only sessions that are still provisional.
    state.check_sessions();
    let mut pending = match Record::of(&cluster.map(), cluster.me()) {
        Some(record) => since(state, record),
        None if is_returning => {
            warn_of_differences(state);
            Pending::new()
        }
        // Where a founder differs from its files, a command has changed it.
        None if state.declared.get().has_founded => Pending::new(),
        None => brought(state),
    };
    drop_superseded(state, &mut pending);
    // A new cache may need one of the new databases.
    raise_databases(&worker).await;
    attempt(&worker, &host, &mut pending, true).await;
    let (mut delay, mut due) = (RETRY_DELAYS.0, Instant::now() + RETRY_DELAYS.0);
    loop {
        let (version, revision) = (cluster.map().version, state.declared.revision.get());
        cluster.settled(version).await;
        drop_superseded(state, &mut pending);
        let retries = has_failure(&pending) && Instant::now() >= due;
        attempt(&worker, &host, &mut pending, retries).await;
        if retries {
            delay = RETRY_DELAYS.1.min(2 * delay);
            due = Instant::now() + delay;
        }
        let is_current = publish(&worker, &pending).await
            && raise_databases(&worker).await
            && users::reconcile(&worker).await;
        restore_password(state);
        state.declared.note_disagreeing(files::disagreeing(state, &cluster.map()));
        state.declared.set_applying(false);
        tokio::select! {
            () = cluster.newer(version) => {}
            () = state.declared.revision.wait_for(|now| now != revision) => {}
            () = sleep_until(due), if has_failure(&pending) => {}
            () = sleep(RETRY_DELAYS.0), if !is_current => {}
        }
    }
}

/// Waits until this node has the cluster's present settings, and not just those from its disk.
async fn await_present_settings(state: &State) {
    let cluster = &state.cluster;
    loop {
        let map = cluster.map();
        if cluster.has_lease() && cluster.is_known_to(&map) {
            return cluster.settled(map.version).await;
        }
        sleep(LEASE_POLL_INTERVAL).await;
    }
}

/// Names what a member cannot apply, as it has no record of its earlier files by which to tell an edit from a command.
fn warn_of_differences(state: &State) {
    let (wanted, present) = (state.declared.get().values, in_effect(state, &state.cluster.map()));
    let items: BTreeSet<_> = wanted.keys().chain(present.keys()).collect_tree();
    let differing = Vec::from_iter(items.into_iter().filter(|item| wanted.get(item) != present.get(item)));
    if !differing.is_empty() {
        tracing::warn!(
            "edits of this node's files count from now on. The cluster keeps its values where they differ already, unless you use \
             CONFIG SET or ACL: {}",
            files::listed(&differing)
        );
    }
}

/// The edits of a member that had this `record`: the earlier ones, and what has changed since.
fn since(state: &State, record: Record) -> Pending {
    let (map, wanted, edits) = (state.cluster.map(), state.declared.get(), edits(state));
    let (present, now) = (in_effect(state, &map), wanted.fingerprints());
    let (changed, mut pending) = (record.edits(&now), record.refused);
    // An earlier edit of the upstream that is void must not take the new ones with it.
    let earlier: Pending = changed.iter().filter_map(|item| pending.remove_entry(item)).collect_tree();
    drop_superseded(state, &mut pending);
    for item in changed.into_iter().filter(|item| !is_per_node(&map, item)) {
        let former = match earlier.get(&item) {
            Some(Refusal { why: Reason::Held | Reason::Overtaken, former, .. }) => *former,
            _ => record.fingerprints.get(&item).copied(),
        };
        // The broken file has changed nothing, so the repaired one must not undo what commands have set.
        if former == now.get(&item).copied() {
            continue;
        }
        // Usually the first node to restart has applied it for all.
        let is_done = wanted.values.get(&item) == present.get(&item) && is_agreed(&map, &item);
        let why = if edits.contains(&item) && !is_done { Reason::Unanswered } else { Reason::Overtaken };
        let replaces = present.get(&item).map(|value| fingerprint(value));
        pending.insert(item, Refusal { why, replaces, former });
    }
    pending
}

/// The users for which a new member has other rules than its cluster. Its files may be outdated, or the first of a new generation.
fn brought(state: &State) -> Pending {
    let (map, wanted) = (state.cluster.map(), state.declared.get());
    let present = in_effect(state, &map);
    let is_brought = |item: &&Item| {
        matches!(item, Item::User(_) | Item::Password) && wanted.values.get(item) != present.get(item)
    };
    let waiting = |item: &Item| {
        let replaces = present.get(item).map(|value| fingerprint(value));
        (item.clone(), Refusal { why: Reason::Brought, replaces, former: None })
    };
    wanted.named.iter().filter(is_brought).map(waiting).collect_tree()
}

fn has_failure(pending: &Pending) -> bool {
    pending.values().any(|refusal| refusal.why.is_failure())
}

/// Tries to apply the `pending` edits, logs the outcomes, and leaves the rest pending. Unless it `retries`, it
/// acts only if an edit has no more to wait for.
async fn attempt(worker: &Rc<Worker>, host: &Host, pending: &mut Pending, retries: bool) {
    if pending.is_empty() {
        return;
    }
    let (state, map) = (&*worker.state, worker.state.cluster.map());
    let (wanted, present, files) =
        (state.declared.get(), in_effect(state, &map), Comparison::of(state, &map));
    let open = pending.iter().filter(|(item, refusal)| match refusal.why {
        Reason::Overtaken => false,
        Reason::Brought => files.is_brought_by_all(item),
        _ => true,
    });
    let edits = Vec::from_iter(open.map(|(item, _)| item.clone()));
    let applier = Applier { worker, host, wanted: &wanted, present: &present };
    let held = applier.with_dependents(&edits, files.held(&edits, pending, &wanted.values, &present));
    let free = Vec::from_iter(edits.iter().filter(|item| !held.contains(item)).cloned());
    if !retries && free.iter().all(|item| pending[item].why.is_failure()) {
        return;
    }
    let mut failures = applier.apply(&free).await;
    failures.extend(held.into_iter().map(|item| (item, Reason::Held)));
    for item in edits {
        let how = if wanted.named.contains(&item) { "has changed in" } else { "is gone from" };
        let earlier = pending.remove(&item).expect("the edits are pending");
        let Some(why) = failures.remove(&item) else {
            tracing::info!("{item} {how} this node's files: that now applies to the whole cluster");
            continue;
        };
        if earlier.why != why || why == Reason::Unanswered {
            tracing::warn!("{item} {how} this node's files, but that is not in effect yet: {}", why.text());
            if why == Reason::Held && files.may_be_cut(&item) {
                tracing::warn!(
                    "a file may end within {item}: if its last line is complete, end it with a newline"
                );
            }
        }
        pending.insert(item, Refusal { why, ..earlier });
    }
}

/// Gives up the edits of items that a command or another node's files have changed since, or that the files no longer have.
fn drop_superseded(state: &State, pending: &mut Pending) {
    if pending.is_empty() {
        return;
    }
    let map = state.cluster.map();
    let (present, wanted, files) =
        (in_effect(state, &map), state.declared.get().values, Comparison::of(state, &map));
    let is_done = |item: &Item| present.get(item) == wanted.get(item);
    let has_other_value = |item: &Item, refusal: &Refusal| {
        !is_done(item) && present.get(item).map(|value| fingerprint(value)) != refusal.replaces
    };
    let has_other_upstream = pending.iter().any(|(item, refusal)| {
        is_of_upstream(item) && refusal.why != Reason::Overtaken && has_other_value(item, refusal)
    });
    pending.retain(|item, refusal| {
        let is_superseded = has_other_value(item, refusal) || has_other_upstream && is_of_upstream(item);
        let is_open = !is_superseded && !is_done(item);
        match refusal.why {
            // Without an answer from the cluster, this node alone may have the new value.
            Reason::Unanswered => !is_superseded,
            Reason::Refused(_) => is_open,
            Reason::Brought => is_open && !files.is_old_news(item),
            Reason::Held if is_open => true,
            Reason::Held | Reason::Overtaken => {
                refusal.why = Reason::Overtaken;
                let is_completed =
                    is_done(item) && refusal.replaces == refusal.former && !files.is_disputed(item);
                files.is_unconfirmed(item) && !is_completed && (files.is_gone(item) || !is_done(item))
            }
        }
    });
}

/// Shows the `requirepass` of the files once it holds. The node has cleared it while the cluster had another password.
fn restore_password(state: &State) {
    let (password, rules) = (state.declared.get().password, state.acl.default_user().rules());
    if state.config.text(id::REQUIREPASS).is_empty()
        && !rules.no_password
        && rules.admits(&to_bytes(&password))
    {
        state.config.show(id::REQUIREPASS, &password);
    }
}

/// Brings this node's record up to date; false if that must be tried again.
async fn publish(worker: &Rc<Worker>, pending: &Pending) -> bool {
    let (state, map, me) = (&*worker.state, worker.state.cluster.map(), worker.state.cluster.me());
    let record = Record {
        databases: state.keyspace.max_databases(),
        fingerprints: state.declared.get().fingerprints(),
        refused: pending.clone(),
    };
    !map.members.contains_key(&me)
        || Record::of(&map, me).as_ref() == Some(&record)
        || settings::agreed(worker, vec![state.cluster.propose_settings(record.settings(&map, me))]).await
}

/// Raises `databases` to what all members can hold; false if that must be tried again.
async fn raise_databases(worker: &Rc<Worker>) -> bool {
    let (cluster, keyspace) = (&worker.state.cluster, &worker.state.keyspace);
    let (map, own) = (cluster.map(), keyspace.max_databases());
    if own == keyspace.databases() {
        return true;
    }
    let others = map.members.keys().filter(|node| **node != cluster.me());
    let held = others.map(|node| Record::of(&map, *node).map_or(0, |theirs| theirs.databases));
    let common = held.fold(own, usize::min);
    cluster.settled(map.version).await;
    if common <= keyspace.databases() {
        return true;
    }
    let setting = (Setting::Directive(id::DATABASES.name().into()), Some(common.to_string().into_bytes()));
    settings::agreed(worker, vec![cluster.propose_settings(vec![setting])]).await
}
