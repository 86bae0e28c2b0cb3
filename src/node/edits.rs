//! Applies to the cluster what the operator has edited in this node's files since its last start.
//!
//! The node first takes the cluster's settings like any member, and then changes them as a client would (`edits/apply.rs`). Its
//! record in the metadata (`cluster/declared.rs`) is renewed only after that, so a crash in between loses no edit.

mod apply;

use crate::broadcast::settings;
use crate::cache::host::Host;
use crate::cluster::declared::{Item, Reason, Record, Refusal, fingerprint};
use crate::cluster::metadata::Setting;
use crate::command::cluster::files;
use crate::command::server::declared::{edits, in_effect, is_agreed};
use crate::config::{id, to_bytes};
use crate::ordered::CollectTree;
use crate::state::State;
use crate::worker::Worker;
use apply::{Applier, is_of_upstream};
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
    cluster.settled(1).await;
    let is_returning = state.declared.is_applying();
    // Most starts have no edits, and their clients need not wait for a leader.
    if edits(state).is_empty() {
        state.declared.set_applying(false);
    }
    await_present_settings(state).await;
    let record = Record::of(&cluster.map(), cluster.me());
    if is_returning && record.is_none() {
        warn_of_differences(state);
    }
    let mut pending = record.map(|record| record.refused).unwrap_or_default();
    drop_superseded(state, &mut pending);
    // A new cache may need one of the new databases.
    raise_databases(&worker).await;
    attempt(&worker, &host, edits(state), &mut pending).await;
    let (mut delay, mut due) = (RETRY_DELAYS.0, Instant::now() + RETRY_DELAYS.0);
    loop {
        let (version, revision) = (cluster.map().version, state.declared.revision.get());
        cluster.settled(version).await;
        drop_superseded(state, &mut pending);
        if !pending.is_empty() && Instant::now() >= due {
            attempt(&worker, &host, BTreeSet::new(), &mut pending).await;
            delay = RETRY_DELAYS.1.min(2 * delay);
            due = Instant::now() + delay;
        }
        let is_current = publish(&worker, &pending).await && raise_databases(&worker).await;
        restore_password(state);
        state.declared.note_disagreeing(files::disagreeing(state, &cluster.map()));
        state.declared.set_applying(false);
        tokio::select! {
            () = cluster.newer(version) => {}
            () = state.declared.revision.wait_for(|now| now != revision) => {}
            () = sleep_until(due), if !pending.is_empty() => {}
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

/// Tries to apply new `edits` and those that are `pending`, logs the outcomes, and leaves the failed ones pending.
async fn attempt(worker: &Rc<Worker>, host: &Host, mut edits: BTreeSet<Item>, pending: &mut Pending) {
    let (state, map) = (&*worker.state, worker.state.cluster.map());
    let (wanted, present, earlier) = (state.declared.get(), in_effect(state, &map), std::mem::take(pending));
    // Usually the first node to restart has applied them for all.
    edits.retain(|item| wanted.values.get(item) != present.get(item) || !is_agreed(&map, item));
    edits.extend(earlier.keys().cloned());
    let edits = Vec::from_iter(edits);
    let mut failures = Applier { worker, host, wanted: &wanted, present: &present }.apply(&edits).await;
    for item in edits {
        let how = if wanted.named.contains(&item) { "has changed in" } else { "is gone from" };
        let Some(why) = failures.remove(&item) else {
            tracing::info!("{item} {how} this node's files: that now applies to the whole cluster");
            continue;
        };
        let earlier = earlier.get(&item);
        if earlier.is_none_or(|earlier| earlier.why != why) {
            tracing::warn!("{item} {how} this node's files, but that is not in effect yet: {}", why.text());
        }
        let replaces =
            earlier.map_or(present.get(&item).map(|value| fingerprint(value)), |earlier| earlier.replaces);
        pending.insert(item, Refusal { why, replaces });
    }
}

/// Drops the edits of items that a command or another node's files have changed since, or that the files no longer have.
fn drop_superseded(state: &State, pending: &mut Pending) {
    if pending.is_empty() {
        return;
    }
    let (present, wanted) = (in_effect(state, &state.cluster.map()), state.declared.get().values);
    let mut has_other_upstream = false;
    pending.retain(|item, refusal| {
        if present.get(item) == wanted.get(item) {
            // Without an answer from the cluster, this node alone may have the new value.
            return refusal.why == Reason::Unanswered;
        }
        let is_open = present.get(item).map(|value| fingerprint(value)) == refusal.replaces;
        has_other_upstream |= !is_open && is_of_upstream(item);
        is_open
    });
    pending.retain(|item, _| !(has_other_upstream && is_of_upstream(item)));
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
