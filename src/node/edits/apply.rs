//! Turns edits into changes of the cluster. Directives go through CONFIG SET, so they meet all its checks, and keys move if they
//! have to.

use crate::broadcast::settings;
use crate::cache::connection::Connection;
use crate::cache::host::Host;
use crate::cache::request::Request;
use crate::cluster::declared::{Item, Values};
use crate::cluster::metadata::{Setting, Settings};
use crate::command::server::declared::{directive_of, in_effect};
use crate::command::server::shared_settings;
use crate::config::table::Id;
use crate::config::{id, to_bytes, upstream};
use crate::state::acl::DEFAULT;
use crate::state::declared::Declaration;
use crate::worker::Worker;
use shoal_protocol::resp::Reply;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

/// Why an edit is not in effect.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Failure {
    Refused(String),
    Unanswered,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Failure::Refused(why) => why,
            Failure::Unanswered => "the cluster has not answered",
        })
    }
}

/// Edits that take effect together or not at all.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Group<'a> {
    Users,
    Copies,
    Directive(Id),
    /// With only some of these, keys would go to the wrong servers.
    Upstream,
    Cache(&'a str),
}

impl Group<'_> {
    /// `None` for a directive of a later version.
    fn of(item: &Item) -> Option<Group<'_>> {
        Some(match item {
            Item::User(_) | Item::Password => Group::Users,
            Item::Cache { name, .. } => Group::Cache(name),
            Item::Directive(name) => match Id::find(name)? {
                id::COPIES => Group::Copies,
                id if upstream::DIRECTIVES.contains(&id) => Group::Upstream,
                id => id.row().shared.then_some(Group::Directive(id))?,
            },
        })
    }
}

pub(super) struct Applier<'a> {
    pub worker: &'a Rc<Worker>,
    pub host: &'a Host,
    pub wanted: &'a Declaration,
}

impl Applier<'_> {
    /// Applies as many of the `edits` as possible, and returns the others.
    pub(super) async fn apply(&self, edits: &[Item]) -> BTreeMap<Item, Failure> {
        let mut groups: BTreeMap<Group, Vec<&Item>> = BTreeMap::new();
        for (group, item) in edits.iter().filter_map(|item| Some((Group::of(item)?, item))) {
            groups.entry(group).or_default().push(item);
        }
        let mut outcomes = Vec::new();
        if let Some(users) = groups.remove(&Group::Users) {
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

    async fn set_users(&self, edits: &[&Item]) -> Result<(), Failure> {
        let (state, values) = (&*self.worker.state, &self.wanted.values);
        let mut users = BTreeMap::new();
        for &item in edits {
            match item {
                Item::User(name) => drop(users.insert(name.clone(), values.get(item).cloned())),
                // As with CONFIG SET requirepass, the user keeps its rights.
                _ => drop(users.entry(DEFAULT.to_vec()).or_insert_with(|| {
                    let mut rules = (*state.acl.default_user().rules()).clone();
                    for rule in
                        [&b"resetpass"[..]].into_iter().chain(values[item].split(|byte| *byte == b' '))
                    {
                        rules.apply(state.acl.terms(false), rule).expect("these are rules of a user");
                    }
                    Some(rules.describe())
                })),
            }
        }
        self.propose(users.into_iter().map(|(name, rules)| (Setting::User(name), rules)).collect()).await?;
        // The node has cleared it while the cluster had another password.
        if state.acl.default_user().rules().admits(&to_bytes(&self.wanted.password))
            && edits.contains(&&Item::Password)
        {
            state.config.show(id::REQUIREPASS, &self.wanted.password);
        }
        Ok(())
    }

    async fn set_directives(&self, edits: &[&Item]) -> Result<(), Failure> {
        let (state, wanted) = (&*self.worker.state, &self.wanted.values);
        let ids: BTreeSet<Id> = edits.iter().filter_map(|item| directive_of(item)).collect();
        let request = ids.iter().fold(Request::new("CONFIG").arg("SET"), |request, &id| {
            let value = match id {
                id::CACHE => edited_caches(in_effect(state, &state.cluster.map()), wanted, edits),
                _ => wanted[&Item::Directive(id.name().into())].clone(),
            };
            request.arg(id.name()).arg(to_bytes(&String::from_utf8_lossy(&value)))
        });
        self.call(request).await?;
        // CONFIG SET does not share a value that this node has already: from an unanswered attempt, or from its files, if the
        // cluster is older than the directive.
        let (map, mut own) = (state.cluster.map(), shared_settings::directives(state, ids.into_iter()));
        own.retain(|(setting, value)| map.settings.get(setting) != Some(value));
        self.propose(own).await
    }

    async fn propose(&self, settings: Settings) -> Result<(), Failure> {
        // The member's thread combines them into changes of a size that the others take.
        let each = settings.into_iter().map(|one| self.worker.state.cluster.propose_settings(vec![one]));
        settings::agreed(self.worker, each.collect()).await.then_some(()).ok_or(Failure::Unanswered)
    }

    async fn call(&self, request: Request) -> Result<(), Failure> {
        let mut connection = Connection::open(self.host, 0, None);
        connection.send(&[request]);
        match connection.receive(self.host).await {
            Ok(Some(Reply::Error(error))) if error.starts_with(b"UNKNOWN") => Err(Failure::Unanswered),
            Ok(Some(Reply::Error(error))) => {
                let error = String::from_utf8_lossy(&error);
                // Before the reason stands the name of a command that the operator has not typed.
                Err(Failure::Refused(error.split_once("') - ").map_or(&*error, |(_, why)| why).into()))
            }
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => Err(Failure::Unanswered),
        }
    }
}

/// The value of `cache` with the `edits` made to the present `values`. Other settings and other caches stay.
fn edited_caches(mut values: Values, wanted: &Values, edits: &[&Item]) -> Vec<u8> {
    for &edit in edits {
        let Item::Cache { name, .. } = edit else { continue };
        // Each cache has a database, so this setting tells whether it exists.
        let db = Item::Cache { name: name.clone(), setting: "db".into() };
        let is_whole = !values.contains_key(&db) || !wanted.contains_key(&db);
        let is_replaced = |item: &Item| item == edit || is_whole && Group::of(item) == Group::of(edit);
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
    words.join(&b' ')
}
