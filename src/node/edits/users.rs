//! Keeps users the cluster's while members come and go: it gets those that only one node has, and loses those that came from files
//! once no member's files have them.
//!
//! The default user is left out. A new node must not lock all clients out, nor must the loss of one let everybody in.

use crate::broadcast::settings;
use crate::cluster::declared::{Item, Origin, Record, fingerprint};
use crate::cluster::key::Family;
use crate::cluster::metadata::{Metadata, Setting, Settings};
use crate::command::server::acl;
use crate::ordered::CollectTree;
use crate::state::State;
use crate::state::acl::DEFAULT;
use crate::worker::Worker;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Makes the changes that are due; false if that must be tried again.
pub(super) async fn reconcile(worker: &Rc<Worker>) -> bool {
    let (state, cluster) = (&*worker.state, &worker.state.cluster);
    let applied = cluster.map();
    cluster.settled(applied.version).await;
    let map = cluster.map();
    if !map.members.contains_key(&cluster.me()) {
        return true;
    }
    if !cluster.has_lease() {
        return false;
    }
    let (mut shared, mut deleted, mut origins) =
        (unshared(state, &map), Settings::new(), new_origins(state, &map));
    // The node may have yet to delete a user of which the latest map has no trace.
    shared.retain(|(user, _)| !applied.settings.contains_key(user));
    // If all nodes did this, a slow one could delete a user that has just been made anew.
    if cluster.serving_nodes().into_iter().min() == Some(cluster.me()) {
        deleted = abandoned(state, &map);
        origins.extend(void_origins(&map));
    }
    let changes = shared.iter().chain(&deleted).chain(&origins);
    let asked = Vec::from_iter(changes.map(|change| cluster.propose_settings(vec![change.clone()])));
    if !asked.is_empty() && !settings::agreed(worker, asked).await {
        return false;
    }
    for change in shared.into_iter().chain(deleted) {
        match change {
            (Setting::User(name), Some(_)) => {
                tracing::info!("only this node had {}: the whole cluster has it now", Item::User(name));
            }
            (Setting::User(name), None) => {
                tracing::warn!("{} is deleted, as no member's files have it any more", Item::User(name));
            }
            _ => {}
        }
    }
    true
}

/// This node's users of which the cluster has never heard. It remembers those that it has deleted, so an old file brings none back.
pub(super) fn unshared(state: &State, map: &Metadata) -> Settings {
    let _alone = state.cluster.open.users.lock();
    let mut users = state.acl.users();
    users.retain(|user| {
        let setting = Setting::User(user.name.to_vec());
        *user.name != *DEFAULT
            && !map.settings.contains_key(&setting)
            && !state.cluster.open.contains(&setting)
    });
    users.iter().map(|user| acl::setting_of(user)).collect()
}

/// The origins of the users that this node's files are the first to have.
fn new_origins(state: &State, map: &Metadata) -> Settings {
    let unknown = Vec::from_iter(agreed(map).filter(|(name, _)| Origin::of(map, name).is_none()));
    if unknown.is_empty() {
        return Settings::new();
    }
    // Others go by the record, which may lag behind the files.
    let own = Record::of(map, state.cluster.me()).unwrap_or_default();
    let (saved, all) = (state.declared.get().saved, records(map));
    let origin = |(name, rules): (&[u8], &[u8])| {
        let item = Item::User(name.to_vec());
        let has_it = |record: &Record| record.fingerprints.contains_key(&item);
        // One outdated file may have another user of that name.
        let is_same = *own.fingerprints.get(&item)? == fingerprint(rules)
            || all.as_ref().is_some_and(|all| all.iter().all(has_it));
        if saved.contains(&item) {
            Some(Origin::Command.entry(name))
        } else {
            is_same.then(|| Origin::File.entry(name))
        }
    };
    unknown.into_iter().filter_map(origin).collect()
}

/// The deletions of the users that came from files which no member has any more.
fn abandoned(state: &State, map: &Metadata) -> Settings {
    let Some(records) = records(map) else { return Settings::new() };
    // A member that has lost a line decides by itself when that counts.
    let items = records.iter().flat_map(|record| record.fingerprints.keys().chain(record.refused.keys()));
    let kept: BTreeSet<_> = items.filter(|item| matches!(item, Item::User(_))).collect_tree();
    let default = state.acl.default_user();
    // Nobody might be left who can make users.
    if kept.is_empty() && !(default.is_free() && default.rules().enabled) {
        return Settings::new();
    }
    agreed(map)
        .filter(|(name, _)| {
            !kept.contains(&Item::User(name.to_vec())) && Origin::of(map, name) == Some(Origin::File)
        })
        .map(|(name, _)| (Setting::User(name.to_vec()), None))
        .collect()
}

/// The entries that remove the origins of deleted users.
fn void_origins(map: &Metadata) -> Settings {
    let used: BTreeSet<_> = agreed(map).map(|(name, _)| Origin::key(name).setting()).collect_tree();
    map.keys_of(Family::Origin).map(|key| key.entry(None)).filter(|(key, _)| !used.contains(key)).collect()
}

/// The names and the rules of the cluster's users.
fn agreed(map: &Metadata) -> impl Iterator<Item = (&[u8], &[u8])> {
    crate::cluster::search::besides_search(&map.settings).filter_map(|entry| match entry {
        (Setting::User(name), Some(rules)) if name != DEFAULT => Some((&name[..], &rules[..])),
        _ => None,
    })
}

/// The records of all members, once each has one.
fn records(map: &Metadata) -> Option<Vec<Record>> {
    map.members.keys().map(|node| Record::of(map, *node)).collect()
}
