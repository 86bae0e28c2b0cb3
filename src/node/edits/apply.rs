//! Turns edits into changes of the cluster. Directives go through CONFIG SET, so they meet all its checks, and keys move if they
//! have to.

use crate::broadcast::settings;
use crate::cache::connection::Connection;
use crate::cache::host::Host;
use crate::cache::request::Request;
use crate::cluster::declared::{Item, Reason, Record, Values, fingerprint};
use crate::cluster::metadata::{Setting, Settings};
use crate::command::server::declared::{directive_of, in_effect, is_of_default_user};
use crate::command::server::shared_settings;
use crate::config::cache::Caches;
use crate::config::table::Id;
use crate::config::{id, to_bytes, upstream};
use crate::ordered::{CollectTree, VecMap, VecSet};
use crate::state::acl::DEFAULT;
use crate::state::acl::edit::Edit;
use crate::state::declared::Declaration;
use crate::text::error_code::ErrorCode;
use crate::worker::Worker;
use shoal_protocol::resp::Reply;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Edits that take effect together or not at all.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Group<'a> {
    Users,
    Copies,
    Directive(Id),
    Upstream,
    /// The caches of this database, before and after: one that is renamed must not just be removed.
    Cache(Option<&'a Vec<u8>>),
    /// Directives together with the caches that override them. Sessions that get `policy=noeviction` as the others get an evicting
    /// policy must not have that one in between.
    Overrides,
}

/// Whether an item is one of the `upstream` directives. With only some of their edits, keys would go to the wrong servers.
pub(super) fn is_of_upstream(item: &Item) -> bool {
    directive_of(item).is_some_and(|id| upstream::DIRECTIVES.contains(&id))
}

pub(super) struct Applier<'a> {
    pub(crate) worker: &'a Rc<Worker>,
    pub(crate) host: &'a Host,
    pub(crate) wanted: &'a Declaration,
    /// The values before the first edit.
    pub(crate) present: &'a Values,
}

impl Applier<'_> {
    /// The `held` ones among the `edits`, and those that must not take effect without them.
    pub(super) fn with_dependents(&self, edits: &[Item], held: Vec<&Item>) -> BTreeSet<Item> {
        let mut held: BTreeSet<Item> = held.into_iter().cloned().collect_tree();
        for (group, mut items) in self.groups(edits) {
            items.retain(|item| group != Group::Users || is_of_default_user(item));
            if items.iter().any(|item| held.contains(item)) {
                held.extend(items.into_iter().cloned());
            }
        }
        held
    }

    fn groups<'e>(&self, edits: &'e [Item]) -> BTreeMap<Group<'_>, Vec<&'e Item>> {
        let mut groups: BTreeMap<Group, Vec<&Item>> = BTreeMap::new();
        for (group, item) in edits.iter().filter_map(|item| Some((self.group_of(item)?, item))) {
            groups.entry(group).or_default().push(item);
        }
        for item in edits {
            let Some(directive) = overridden_by(item).filter(|directive| edits.contains(directive)) else {
                continue;
            };
            for group in [item, &directive].into_iter().filter_map(|item| self.group_of(item)) {
                let items = groups.remove(&group).unwrap_or_default();
                groups.entry(Group::Overrides).or_default().extend(items);
            }
        }
        groups
    }

    /// Applies as many of the `edits` as possible, and returns the others with the reasons.
    pub(super) async fn apply(&self, edits: &[Item]) -> BTreeMap<Item, Reason> {
        let (mut groups, mut outcomes) = (self.groups(edits), Vec::new());
        if let Some(mut users) = groups.remove(&Group::Users) {
            if let Err(why) = self.check_default_user(&users) {
                // The users that are gone were probably in the same missing file.
                let waits = |item: &mut &Item| is_of_default_user(item) || !self.wanted.named.contains(item);
                outcomes.push((Err(Reason::Refused(why)), users.extract_if(.., waits).collect()));
            }
            outcomes.push((self.set_users(&users).await, users));
        }
        if let Some(copies) = groups.remove(&Group::Copies) {
            let request = Request::new("CLUSTER").arg("COPIES").arg(&self.wanted.values[copies[0]]);
            outcomes.push((self.call(request).await, copies));
        }
        // Some edits are valid only together, as when two caches swap their ports. But one that is refused must not hold up the rest.
        let all = Vec::from_iter(groups.values().flatten().copied());
        if groups.len() <= 1 || self.set_directives(&all).await.is_err() {
            for items in groups.into_values() {
                outcomes.push((self.set_directives(&items).await, items));
            }
        }
        let failed = outcomes.into_iter().filter_map(|(outcome, items)| Some((outcome.err()?, items)));
        failed
            .flat_map(|(why, items)| items.into_iter().map(move |item| (item.clone(), why.clone())))
            .collect()
    }

    /// `None` for a directive that only a later version shares.
    fn group_of(&self, item: &Item) -> Option<Group<'_>> {
        Some(match item {
            _ if is_of_upstream(item) => Group::Upstream,
            Item::User(_) | Item::Password => Group::Users,
            Item::Cache { name, .. } => {
                Group::Cache(self.wanted.values.get(&db_of(name)).or(self.present.get(&db_of(name))))
            }
            Item::Directive(name) => match Id::find(name)? {
                id::COPIES => Group::Copies,
                id => id.row().shared.then_some(Group::Directive(id))?,
            },
        })
    }

    /// Fails if the `edits` would take the default user's password or restrictions away by mistake. One node that is started without
    /// its file of secrets must not open all.
    fn check_default_user(&self, edits: &[&Item]) -> Result<(), String> {
        let (map, me) = (self.worker.state.cluster.map(), self.worker.state.cluster.me());
        let is_open = |values: &Values| values[&Item::Password] == b"nopass";
        let loosens = |item: &&Item| {
            is_of_default_user(item) && !(is_open(self.present) && self.wanted.named.contains(item))
        };
        if !is_open(&self.wanted.values) || !edits.iter().any(loosens) {
            return Ok(());
        }
        if !self.wanted.password.is_empty() {
            return Err("the default user would need no password despite requirepass: give it one in a `user default` line".into());
        }
        let own = fingerprint(&self.wanted.values[&Item::User(DEFAULT.to_vec())]);
        let differs = |theirs: Record| {
            theirs.fingerprints.iter().any(|(item, value)| is_of_default_user(item) && *value != own)
        };
        match map.members.keys().find(|node| **node != me && Record::of(&map, **node).is_none_or(differs)) {
            Some(node) => Err(format!(
                "the cluster keeps its users and passwords until node {} has started with an open default user, too",
                map.name(*node)
            )),
            None => Ok(()),
        }
    }

    async fn set_users(&self, edits: &[&Item]) -> Result<(), Reason> {
        let (state, values) = (&*self.worker.state, &self.wanted.values);
        let mut users = BTreeMap::new();
        for &item in edits {
            match item {
                Item::User(name) => drop(users.insert(name.clone(), (values.get(item).cloned(), None))),
                // As with CONFIG SET requirepass, the user keeps its rights.
                _ => drop(users.entry(DEFAULT.to_vec()).or_insert_with(|| {
                    let mut rules = (*state.acl.default_user().rules()).clone();
                    let words =
                        [&b"resetpass"[..]].into_iter().chain(values[item].split(|byte| *byte == b' '));
                    for rule in words.clone() {
                        rules.apply(state.acl.terms(false), rule).expect("these are rules of a user");
                    }
                    (Some(rules.describe()), Some(Edit::new(words, false)))
                })),
            }
        }
        self.propose(
            users.into_iter().map(|(name, (rules, edit))| (vec![(Setting::User(name), rules)], edit)),
        )
        .await
    }

    async fn set_directives(&self, edits: &[&Item]) -> Result<(), Reason> {
        let (state, wanted) = (&*self.worker.state, &self.wanted.values);
        let ids: VecSet<Id> = edits.iter().filter_map(|item| directive_of(item)).collect();
        let base = state.config.text(id::CACHE);
        let caches = Caches::parse(&edited_caches(in_effect(state, &state.cluster.map()), wanted, edits))?;
        // CONFIG SET would take it, and leave the keys behind.
        if let Some(old) = state
            .caches
            .all()
            .iter()
            .find(|old| caches.iter().any(|new| new.name == old.name && new.db != old.db))
        {
            let why = format!("cache '{}' has database {}, and cannot move to another", old.name, old.db);
            return Err(Reason::Refused(why));
        }
        let value = |id: Id| match id {
            id::CACHE => to_bytes(&caches.to_string()).to_vec(),
            _ => to_bytes(&String::from_utf8_lossy(&wanted[&Item::Directive(id.name().into())])).to_vec(),
        };
        let values = VecMap::from_iter(ids.iter().map(|id| (*id, value(*id))));
        state.check_unattended(
            &state.config.upstreams_with(&caches, |id| values.get(&id).map(Vec::as_slice))?,
        )?;
        let request = values.iter().fold(Request::new("CONFIG").arg("SET"), |request, (id, value)| {
            request.arg(id.name()).arg(value)
        });
        *state.declared.caches.lock() = values.get(&id::CACHE).map(|edited| (edited.clone(), base));
        let outcome = self.call(request).await;
        *state.declared.caches.lock() = None;
        outcome?;
        let map = state.cluster.map();
        state.cluster.settled(map.version).await;
        // CONFIG SET does not share a value that this node has already: from an unanswered attempt, or from its files, if the
        // cluster is older than the directive.
        let mut own = shared_settings::directives(state, ids.into_iter());
        own.retain(|(setting, value)| map.settings.get(setting) != Some(value));
        self.propose(own.into_iter().map(|one| (vec![one], None))).await
    }

    async fn propose(&self, changes: impl Iterator<Item = (Settings, Option<Edit>)>) -> Result<(), Reason> {
        // The member's thread combines them into changes of a size that the others take.
        let each = changes.map(|(settings, edit)| self.worker.state.cluster.propose(settings, edit));
        settings::agreed(self.worker, each.collect()).await.then_some(()).ok_or(Reason::Unanswered)
    }

    async fn call(&self, request: Request) -> Result<(), Reason> {
        match Connection::call_once(self.host, 0, request).await {
            Ok(Some(Reply::Error(error))) if ErrorCode::of(&error) == ErrorCode::Unknown => {
                Err(Reason::Unanswered)
            }
            Ok(Some(Reply::Error(error))) => {
                let error = String::from_utf8_lossy(&error);
                // Before the reason stands the name of a command that the operator has not typed.
                Err(Reason::Refused(error.split_once("') - ").map_or(&*error, |(_, why)| why).into()))
            }
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => Err(Reason::Unanswered),
        }
    }
}

/// The value of `cache` with the `edits` made to the present `values`. Other settings and other caches stay.
fn edited_caches(mut values: Values, wanted: &Values, edits: &[&Item]) -> String {
    for &edit in edits {
        let Item::Cache { name, .. } = edit else { continue };
        let db = db_of(name);
        let is_whole = !values.contains_key(&db) || !wanted.contains_key(&db);
        let is_replaced = |item: &Item| {
            item == edit || is_whole && matches!(item, Item::Cache { name: other, .. } if other == name)
        };
        values.retain(|item, _| !is_replaced(item));
        values.extend(
            wanted
                .iter()
                .filter(|(item, _)| is_replaced(item))
                .map(|(item, value)| (item.clone(), value.clone())),
        );
    }
    let (mut words, mut last) = (Vec::new(), None);
    for (item, value) in &values {
        let Item::Cache { name, setting } = item else { continue };
        if last.replace(name) != Some(name) {
            words.push(name.as_bytes().to_vec());
        }
        words.push([setting.as_bytes(), b"=", value].concat());
    }
    String::from_utf8_lossy(&words.join(&b' ')).into_owned()
}

/// The database of the cache with this `name`. Each cache has one, so this item also tells whether it exists.
fn db_of(name: &str) -> Item {
    Item::Cache { name: name.into(), setting: "db".into() }
}

/// The directive that holds for a cache without the setting `item`, if that is one.
fn overridden_by(item: &Item) -> Option<Item> {
    let Item::Cache { setting, .. } = item else { return None };
    Some(Item::Directive(if setting == "policy" { id::MAXMEMORY_POLICY.name() } else { setting }.into()))
}
