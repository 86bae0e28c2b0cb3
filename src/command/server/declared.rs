//! Splits the shared settings into [`Item`]s, and notes which of them this node's files declare: at the start, and whenever a
//! command reads or writes a file. What such a command has seen is no edit at the next start.

use crate::cluster::declared::{Item, Record, Values, fingerprint};
use crate::cluster::metadata::{Metadata, Setting};
use crate::config::table::Id;
use crate::config::{Config, acl_file, id, persistence};
use crate::ordered::CollectTree;
use crate::state::State;
use crate::state::acl::DEFAULT;
use std::collections::BTreeSet;

/// Notes what the files declare. A snapshot or the cluster must not have changed any setting yet.
pub(crate) fn note_start(state: &State) {
    note_users(state, state.config.defines_default_user());
    note_directives(state, |_| false);
}

/// Notes that the files have the present users. Unless they `define_default`, they give that user only a password.
pub(super) fn note_users(state: &State, define_default: bool) {
    let (users, password) = (own_users(state), state.config.text(id::REQUIREPASS));
    // An ACL file that does not mention the default user leaves it as it is without any file.
    let is_touched = *state.acl.default_user().rules() != super::acl::untouched_default(state);
    let is_named = |item: &&Item| match item {
        Item::User(name) => define_default && is_touched || name != DEFAULT,
        _ => !define_default && !password.is_empty(),
    };
    state.declared.update(|declared| {
        declared.values.retain(|item, _| directive_of(item).is_some());
        declared.named.retain(|item| directive_of(item).is_some());
        declared.named.extend(users.keys().filter(is_named).cloned());
        declared.values.extend(users);
        declared.password = password.to_string();
    });
}

/// [`note_users`] after a command has written them to a file.
pub(super) fn note_saved_users(state: &State, define_default: bool) {
    let users = own_users(state).into_keys();
    state
        .declared
        .update(|declared| declared.saved.extend(users.filter(|user| !declared.named.contains(user))));
    note_users(state, define_default);
}

/// Notes that CONFIG REWRITE has written the present directives, and perhaps `user_lines` for all users.
pub(super) fn note_rewrite(state: &State, user_lines: bool) {
    let config = &state.config;
    note_directives(state, |id| config.overrides_file(id));
    let define_default = user_lines || state.declared.get().named.contains(&Item::User(DEFAULT.to_vec()));
    if acl_file::path(config).is_none() && (define_default || !config.overrides_file(id::REQUIREPASS)) {
        note_saved_users(state, define_default);
    }
}

/// Notes that the files have the present directives. What was declared by one that `is_overridden` stays as it was.
fn note_directives(state: &State, is_overridden: impl Fn(Id) -> bool) {
    let (config, defaults) = (&state.config, Config::default());
    let is_named = |id: Id| config.is_named(id) || config.print(id) != defaults.print(id);
    state.declared.update(|declared| {
        let named_before = declared.named.clone();
        declared.named.retain(|item| directive_of(item).is_none_or(&is_overridden));
        declared.values.retain(|item, _| directive_of(item).is_none() || declared.named.contains(item));
        for (item, value) in own_directives(config) {
            // CONFIG REWRITE keeps a line that has its default again.
            if named_before.contains(&item) || directive_of(&item).is_some_and(is_named) {
                declared.named.insert(item.clone());
            }
            declared.values.entry(item).or_insert(value);
        }
    });
}

/// What the files have changed since this node's record was made. A node without one takes the cluster's settings.
pub(crate) fn edits(state: &State) -> BTreeSet<Item> {
    let (map, me, now) = (state.cluster.map(), state.cluster.me(), state.declared.get().fingerprints());
    let Some(record) = Record::of(&map, me) else { return BTreeSet::new() };
    let (mut edits, is_witness) = (record.edits(&now), state.config.flag(id::WITNESS));
    // To remove a line is only tidying up at a witness, which needs none, and for a password that the cluster did not have.
    let was_void = |item: &Item| {
        is_of_default_user(item)
            && record.fingerprints.get(item) != Some(&fingerprint(&own_users(state)[item]))
    };
    edits.retain(|item| now.contains_key(item) || !(is_witness || was_void(item)));
    edits.retain(|item| !is_per_node(&map, item));
    // A program that no longer declares a cache may open it instead, unless another one takes its place.
    if let Some(declared) = &state.config.declared_caches {
        let present = state.config.named_caches();
        let stays =
            |name: &str| present.iter().any(|cache| cache.name == name && declared.has_room_for(cache));
        edits.retain(|item| !matches!(item, Item::Cache { name, .. } if stays(name)));
    }
    edits
}

pub(crate) fn is_of_default_user(item: &Item) -> bool {
    *item == Item::Password || matches!(item, Item::User(name) if name == DEFAULT)
}

/// Whether the node is about to apply an edit of `directive`, so that the cluster's value is not worth a line in the log.
pub(super) fn is_edited(state: &State, directive: Id) -> bool {
    let holder =
        |item: &Item| if *item == Item::Password { Some(id::REQUIREPASS) } else { directive_of(item) };
    state.declared.is_applying() && edits(state).iter().any(|item| holder(item) == Some(directive))
}

/// The directive that holds an item; `None` for users, and for directives of a later version.
pub(crate) fn directive_of(item: &Item) -> Option<Id> {
    match item {
        Item::User(_) | Item::Password => None,
        Item::Directive(name) => Id::find(name),
        Item::Cache { .. } => Some(id::CACHE),
    }
}

/// The values that hold at this node.
pub(crate) fn in_effect(state: &State, map: &Metadata) -> Values {
    let mut values = own_users(state);
    values.extend(own_directives(&state.config));
    values.insert(Item::Directive(id::COPIES.name().into()), map.copies.to_string().into_bytes());
    values
}

/// Whether the cluster has agreed on an item. If not, each node goes by its own files.
pub(crate) fn is_agreed(map: &Metadata, item: &Item) -> bool {
    map.settings.contains_key(&match item {
        Item::User(name) => Setting::User(name.clone()),
        Item::Password => Setting::User(DEFAULT.to_vec()),
        Item::Directive(name) if name != id::COPIES.name() => Setting::Directive(name.clone()),
        Item::Directive(_) | Item::Cache { .. } => return true,
    })
}

/// Whether an item is a directive of persistence that no command has set yet, so that an edit concerns only its own node.
pub(crate) fn is_per_node(map: &Metadata, item: &Item) -> bool {
    directive_of(item).is_some_and(|id| persistence::DIRECTIVES.contains(&id)) && !is_agreed(map, item)
}

fn own_users(state: &State) -> Values {
    let users = state.acl.users().into_iter();
    let mut values: Values =
        users.map(|user| (Item::User(user.name.to_vec()), user.rules().describe())).collect();
    let default = state.acl.default_user().rules();
    let digests = default.passwords.iter().map(|digest| format!("#{digest}"));
    let rules = Vec::from_iter(digests.chain(default.no_password.then(|| "nopass".into())));
    values.insert(Item::Password, rules.join(" ").into_bytes());
    values
}

fn own_directives(config: &Config) -> Values {
    // `databases` is not edited like the others: it rises once all members can hold more.
    let is_item = |id: &Id| *id == id::COPIES || id.row().shared && ![id::CACHE, id::DATABASES].contains(id);
    let plain = Id::all()
        .filter(is_item)
        .map(|id| (Item::Directive(id.name().into()), config.print(id).into_bytes()));
    let mut values: Values = plain.collect_tree();
    for cache in config.named_caches().iter() {
        let item = |setting: &str| Item::Cache { name: cache.name.clone(), setting: setting.into() };
        values.extend(cache.written().map(|(setting, value)| (item(setting), value.into_bytes())));
    }
    values
}
