//! Settings that all nodes of a cluster share: users, function libraries, search indexes, and the directives marked as
//! shared.
//!
//! The node where a setting is changed applies the change at once and has all members agree on the result
//! ([`agree`]). The client gets its reply when every node has applied it. Each node applies the settings of
//! the map ([`adopt`]) when they change, when it joins and when it comes back. A node's own configuration
//! applies to everything the map does not mention, and `node/edits.rs` shares what has changed in it.

use super::acl;
use crate::cluster::declared::Item;
use crate::cluster::key::Key;
use crate::cluster::metadata::{Agreed, Setting, Settings};
use crate::command::script::{self, function};
use crate::config::table::Id;
use crate::config::upstream::{self, without_secrets};
use crate::config::{self, Caller, Config, persistence};
use crate::engine::clock::Clock;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::Cx;
use crate::ordered::CollectTree;
use crate::state::State;
use crate::state::acl::User;
use crate::state::acl::edit::Edit;
use crate::state::cluster::sealed;
use crate::state::search::Definition;
use std::sync::atomic::Ordering;

/// The directives that belong to the data, and are stored with it. Keys cannot be filed without them.
pub(crate) const DATA_DIRECTIVES: [&str; 2] = ["sharded", "cache"];

/// Shares `settings` with all nodes of the cluster. A node that is alone logs those that belong to the data.
pub(crate) fn agree(cx: &mut Cx, mut settings: Settings) {
    if !cx.state.cluster.is_on() {
        settings.retain(|(setting, _)| match setting {
            Setting::User(_) => false,
            Setting::Library(_) => true,
            Setting::Directive(name) => DATA_DIRECTIVES.contains(&&**name),
        });
    }
    cx.client.conditions.share(cx.state, settings);
}

/// Shares a `user` after this `edit`.
pub(super) fn agree_on_edit(cx: &mut Cx, user: &User, edit: Edit) {
    if cx.state.cluster.is_on() {
        cx.client
            .conditions
            .asked
            .push(cx.state.cluster.propose_applied(vec![acl::setting_of(user)], Some(edit)));
    }
}

/// Makes the reply wait for the changes of other clients, and fail with them. A retry finds nothing to change while its first attempt
/// holds here, and must not report success for that.
pub(crate) fn await_open_changes(cx: &mut Cx) {
    if cx.client.conditions.asked.is_empty() && cx.state.cluster.has_open_change() {
        cx.client.conditions.asked.push(cx.state.cluster.propose_settings(Settings::new()));
    }
}

/// Must be called before a shared setting is changed: a node that has just started does not know the present
/// ones, and would overwrite them.
pub(crate) fn must_be_known(state: &State) -> Result<(), CmdError> {
    if state.cluster.is_learning() { Err(error::LEARNING) } else { Ok(()) }
}

/// [`must_be_known`] for a client, whose password may be outdated.
pub(crate) fn must_be_changeable(cx: &Cx) -> Result<(), CmdError> {
    must_be_known(cx.state)?;
    crate::engine::admit::users::may_change_cluster(cx.state, cx.client)
}

/// Must be called before a shared setting is read for a client.
pub(crate) fn must_be_readable(state: &State) -> Result<(), CmdError> {
    if state.cluster.knows_settings() { Ok(()) } else { Err(error::LEARNING) }
}

/// Shares this node's values of those `changed` directives that are shared.
pub(crate) fn agree_on_directives(cx: &mut Cx, changed: &config::ConfigChange) {
    let mut settings = directives(cx.state, changed.ids());
    settings.extend(cx.state.regions.take_ending(cx.client.shared.id));
    agree(cx, settings);
}

/// Whether any of these directives is shared.
pub(crate) fn are_shared(pairs: &[(&[u8], &[u8])]) -> bool {
    let named = pairs.iter().filter_map(|(name, _)| Id::find(&String::from_utf8_lossy(name)));
    named.into_iter().any(|id| id.row().shared)
}

/// This node's values of the shared directives among `ids`.
pub(crate) fn directives(state: &State, ids: impl Iterator<Item = Id>) -> Settings {
    let shared = ids.filter(|id| id.row().shared);
    let values = shared.flat_map(|id| state.config.get(&[id.name().as_bytes()]));
    sealed::seal(state, values)
}

/// What 0.1.0 has stored in the metadata in place of `value`, if directive `name` is the eviction policy. Policies are
/// otherwise shared in lower case, so upper case means that [`Key::ExactPolicy`] is current.
fn policy_stand_in(name: &str, value: &[u8]) -> Option<&'static str> {
    match value {
        _ if name != config::id::MAXMEMORY_POLICY.name() => None,
        b"allkeys-adaptive" | b"allkeys-lrm" => Some("ALLKEYS-LRU"),
        b"volatile-adaptive" | b"volatile-lrm" => Some("VOLATILE-LRU"),
        _ => None,
    }
}

/// What the shared `value` of directive `name` stands for among these `settings`.
fn exact<'a>(settings: &'a Agreed, name: &str, value: &'a [u8]) -> &'a [u8] {
    let exact = Key::ExactPolicy.value_in(settings);
    exact
        .filter(|exact| policy_stand_in(name, exact).is_some_and(|own| own.as_bytes() == value))
        .unwrap_or(value)
}

/// The settings that this node gives a cluster that it founds; `None` while a script runs.
pub(crate) fn own(state: &State) -> Option<Settings> {
    let mut settings = function::libraries(state)?;
    settings.extend(state.search.now().iter().map(Definition::made));
    settings.extend(acl::settings_of_users(state));
    let declared = state.declared.get().values;
    let is_commanded = |id: Id| {
        declared.get(&Item::Directive(id.name().into())) != Some(&state.config.print(id).into_bytes())
    };
    settings.extend(directives(
        state,
        Id::all().filter(|id| !persistence::DIRECTIVES.contains(id) || is_commanded(*id)),
    ));
    settings.extend(state.import.settings(state.cluster.me()));
    let pause = state.pause.asked();
    settings.extend(pause.at(crate::state::unix_ms()).map(|_| pause.entry()));
    Some(settings)
}

/// Applies the cluster's values of some directives at once. Ignores those that are open, or that this node does not know or share.
/// Returns false if a client is changing directives, so that this must be tried again.
fn adopt_directives(state: &State, values: &[(&str, &[u8])]) -> bool {
    let (mut pairs, mut differences, mut alone) = (Vec::new(), Vec::new(), None);
    for &(name, value) in values {
        let Some(id) = Id::find(name).filter(|id| id.row().shared) else { continue };
        let own = state.config.print(id);
        if own.as_bytes() == value {
            continue;
        }
        alone = alone.or_else(|| state.cluster.open.directives.try_write());
        if alone.is_none() {
            return false;
        }
        if state.cluster.open.contains(&Setting::Directive(name.into())) {
            continue;
        }
        let (own, theirs) = (without_secrets(id, &own), without_secrets(id, &String::from_utf8_lossy(value)));
        pairs.push((name.as_bytes(), value));
        differences.push((id, name, own, theirs));
    }
    if pairs.is_empty() {
        return true;
    }
    let changed = state.config.change(&pairs, Caller { local: true, loading: false });
    // What follows may wait for the partitions of a transaction that has a CONFIG SET.
    drop(alone);
    let applied = changed.map_err(|error| error.to_string()).and_then(|mut change| {
        change.is_adopted = true;
        state.reconfigure(&change).map_err(|(_, why)| why)
    });
    for (id, name, own, theirs) in differences {
        match &applied {
            Ok(()) if super::declared::is_edited(state, id) => {}
            Ok(()) => tracing::info!("{name} is {theirs:?}, as in all of the cluster, and no longer {own:?}"),
            Err(why) => tracing::warn!("the cluster's {name} {theirs:?} cannot be this node's: {why}"),
        }
        if let Some(why) = state.config.check_caches().err().filter(|_| id == config::id::CACHE) {
            tracing::warn!("the cluster's caches do not fit this node: {why}");
        }
    }
    true
}

/// Applies the directives of persistence together, or the log could be off in between. Those that the `settings` lack are as in this
/// node's files, also after a command on which the cluster has not agreed. Returns false if this must be tried again.
fn adopt_persistence(state: &State, settings: &Agreed) -> bool {
    let declared = state.declared.get().values;
    let values = persistence::DIRECTIVES.into_iter().map(Id::name).filter_map(|name| {
        let agreed = settings.get(&Setting::Directive(name.into())).and_then(Option::as_ref);
        Some((name, &agreed.or(declared.get(&Item::Directive(name.into())))?[..]))
    });
    adopt_directives(state, &Vec::from_iter(values))
}

/// Lets clients use as many databases as the cluster has. This node may be able to hold more, but not fewer.
fn adopt_databases(state: &State, value: &[u8]) {
    let (own, theirs) = (state.keyspace.max_databases(), String::from_utf8_lossy(value));
    let Some(count) = theirs.parse().ok().filter(|count| (1..=own).contains(count)) else {
        return state.fail(format!(
            "cannot be a member of the cluster: databases is \"{own}\" at this node and {theirs:?} at the others, and cannot be \
             lowered. Start it with theirs"
        ));
    };
    if count == state.keyspace.databases() {
        return;
    }
    state.keyspace.limit_databases(count);
    if count == own || state.cluster.is_gateway() {
        return tracing::info!("databases is now {count} in all of the cluster");
    }
    tracing::info!("databases is {count} until all nodes have started with {own}");
    // They have selected their database before this node knew its cluster.
    let beyond = state.clients.all().into_iter().filter(|client| client.db.load(Ordering::Relaxed) >= count);
    beyond.for_each(|client| state.clients.kill(&client));
}

/// The names and rules of the users among `settings`. A deleted one has no rules.
fn users_in(settings: &Agreed) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
    crate::cluster::search::besides_search(settings).filter_map(|(setting, rules)| match setting {
        Setting::User(name) => Some((&name[..], rules.as_deref())),
        _ => None,
    })
}

/// Applies those of the settings that a starting member has `stored` which cannot wait for its cluster. Its own configuration may have
/// passwords that commands have replaced long ago, and may say nothing of its log. Its data may fit only compressed.
pub(crate) fn adopt_stored(state: &State, stored: Agreed) {
    adopt_persistence(state, &stored);
    state.pause.adopt(&stored);
    let mut former = Config::default();
    for name in [config::id::COMPRESSION, config::id::CACHE].map(Id::name) {
        if let Some(Some(value)) = stored.get(&Setting::Directive(name.into()))
            && let Err(why) = former.set(name, &String::from_utf8_lossy(value))
        {
            tracing::debug!("the stored {name} does not apply while loading: {why}");
        }
    }
    state.assume_compression(former.compressing());
    users_in(&stored).for_each(|(name, rules)| acl::adopt(state, name, rules));
    *state.cluster.users.stored.lock() = Some(stored);
}

/// Applies the users among the cluster's `settings`, which replace those `before`. No script delays this.
fn adopt_users(state: &State, before: Option<&Agreed>, settings: &Agreed) {
    let is_dropped = |(name, _): &(&[u8], _)| !settings.contains_key(&Setting::User(name.to_vec()));
    let had_password = !state.config.text(config::id::REQUIREPASS).is_empty();
    before
        .into_iter()
        .flat_map(users_in)
        .filter(is_dropped)
        .for_each(|(name, _)| acl::adopt(state, name, None));
    users_in(settings).for_each(|(name, rules)| acl::adopt(state, name, rules));
    let Some(stored) = state.cluster.users.stored.lock().take() else { return };
    let files = state.declared.get();
    // The disk may have had a change on which the cluster never agreed.
    for (name, _) in users_in(&stored).filter(is_dropped) {
        acl::adopt(state, name, files.values.get(&Item::User(name.to_vec())).map(Vec::as_slice));
    }
    // The stored users may have cleared `requirepass`, before the node could tell whether that is worth a warning.
    let default = state.acl.default_user().rules();
    let is_void = default.no_password || !default.admits(&config::to_bytes(&files.password));
    if !had_password && !files.password.is_empty() && is_void {
        acl::warn_of_void_password(state);
    }
}

/// Applies the cluster's `settings`, which replace those `before`, keeping later changes made here; false if a script or another change
/// is running, so that this must be tried again. The users are applied even then.
pub(crate) fn adopt(state: &State, before: Option<&Agreed>, settings: &Agreed) -> bool {
    adopt_users(state, before, settings);
    state.adopt_flushes(before, settings);
    state.search.adopt(settings);
    let settings = &*sealed::open(state, settings);
    state.adopt_import(settings);
    // A cluster that was founded before these directives existed has their defaults, whatever this node's file says.
    let is_shared = |id: Id| settings.contains_key(&Setting::Directive(id.name().into()));
    for id in [config::id::SHARDED, config::id::CACHE] {
        if is_shared(config::id::ACK)
            && !is_shared(id)
            && !adopt_directives(state, &[(id.name(), id.row().default.as_bytes())])
        {
            return false;
        }
    }
    // With only some of these, keys would go to the wrong servers.
    let of_upstream = upstream::DIRECTIVES
        .into_iter()
        .filter_map(|id| Some((id.name(), settings.get(&Setting::Directive(id.name().into()))?.as_deref()?)));
    if !adopt_directives(state, &of_upstream.collect::<Vec<_>>()) || !adopt_persistence(state, settings) {
        return false;
    }
    for (setting, value) in crate::cluster::search::besides_search(settings) {
        match (setting, value) {
            (Setting::Directive(name), Some(value)) if name == config::id::DATABASES.name() => {
                adopt_databases(state, value)
            }
            (Setting::Directive(name), Some(value)) => {
                if !adopt_directives(state, &[(name, exact(settings, name, value))]) {
                    return false;
                }
            }
            (Setting::User(_) | Setting::Directive(_) | Setting::Library(_), _) => {}
        }
    }
    // This ends what `adopt_stored` has assumed.
    state.assume_compression(0);
    let libraries =
        crate::cluster::search::besides_search(settings).filter_map(|(setting, code)| match setting {
            Setting::Library(name) => Some((&**name, code.as_deref()?)),
            _ => None,
        });
    function::adopt(state, &mut Clock::new(), libraries.collect_tree())
        && script::adopt_flush(state, before, settings)
}
