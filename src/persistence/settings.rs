//! What a snapshot holds besides keys: who wrote it, the directives that say what its databases are, their indexes, and function
//! libraries. It holds no password, as backups and followers carry it off.

use super::snapshot::Aux;
use crate::command::server::shared_settings::DATA_DIRECTIVES as DIRECTIVES;
use crate::config::cache::{Cache, Caches};
use crate::config::table::Id;
use crate::config::upstream::without_secrets;
use crate::config::{Caller, Config, id, passwords};
use crate::script::REDIS_VERSION;
use crate::state::{State, search, unix_ms};

/// The name of the fields that hold a directive: the version, its name and its value, separated by spaces.
pub(crate) const DIRECTIVE_FIELD: &[u8] = b"shoal-directive";
/// The field that marks the backup of a cluster. It holds the number of nodes.
pub(super) const NODES_FIELD: &[u8] = b"shoal-nodes";
/// The field of a file that one node has held by itself. It holds the value of `cache-allowance`.
pub(super) const ALLOWANCE_FIELD: &[u8] = b"shoal-allowance";
/// The field that holds `maxmemory-policy`, by which a restore tells whether the keys were evictable.
pub(crate) const POLICY_FIELD: &[u8] = b"shoal-policy";
const VERSION: &str = "1";

/// The fields with which every file begins.
pub(super) fn fields(state: &State) -> Vec<Aux> {
    let field = |name: &[u8], value: String| (name.to_vec(), value.into_bytes());
    let mut fields = vec![
        field(b"redis-ver", REDIS_VERSION.0.into()),
        field(b"shoal-ver", env!("CARGO_PKG_VERSION").into()),
        field(POLICY_FIELD, state.config.print(id::MAXMEMORY_POLICY)),
        field(b"ctime", (unix_ms() / 1000).to_string()),
    ];
    let directives = DIRECTIVES.into_iter().filter_map(Id::find);
    let line =
        |id: Id| format!("{VERSION} {} {}", id.name(), passwords::hide(id.name(), &state.config.print(id)));
    fields.extend(directives.map(|id| field(DIRECTIVE_FIELD, line(id))));
    fields.extend(state.search.now().iter().map(|definition| (search::FIELD.to_vec(), definition.encode())));
    fields
}

/// The [`ALLOWANCE_FIELD`].
pub(super) fn allowance_field(state: &State) -> Aux {
    (ALLOWANCE_FIELD.to_vec(), state.config.print(id::CACHE_ALLOWANCE).into_bytes())
}

/// The field that says whether the keys of a backup come from one node or from several.
pub(super) fn origin_of_backup(state: &State) -> Aux {
    match state.cluster.map().serving_nodes().count() {
        0 | 1 => allowance_field(state),
        nodes => (NODES_FIELD.to_vec(), nodes.to_string().into_bytes()),
    }
}

/// The directive in a [`DIRECTIVE_FIELD`], and its value.
pub(crate) fn read(field: &[u8]) -> Result<(Id, String), String> {
    let field = String::from_utf8_lossy(field);
    let parts = field.strip_prefix(VERSION).and_then(|rest| rest.strip_prefix(' ')?.split_once(' '));
    let known = parts
        .filter(|(name, _)| DIRECTIVES.contains(name))
        .and_then(|(name, value)| Some((Id::find(name)?, value.to_string())));
    known.ok_or_else(|| format!("the directive {field:?} is too new"))
}

/// Applies the `value` that a file has for a directive, unless the node's own configuration decides it.
pub(super) fn apply(state: &State, id: Id, value: &str) -> Result<(), String> {
    set(state, id, value, state.config.is_named(id) || state.config.print(id) != Config::default().print(id))
}

/// Applies a value that a directive was given after the snapshot, unless the node's own configuration names it.
pub(super) fn apply_later(state: &State, name: &str, value: &str) -> Result<(), String> {
    let id = Id::find(name).ok_or_else(|| format!("the directive {name:?} is too new"))?;
    set(state, id, value, state.config.is_named(id))
}

fn set(state: &State, id: Id, value: &str, is_decided: bool) -> Result<(), String> {
    let declared =
        state.config.declared_caches.as_ref().filter(|_| id == id::CACHE && !state.cluster.is_on());
    let merged = declared.map(|declared| with_saved_caches(declared, value)).transpose()?;
    let (value, is_decided) = merged.as_deref().map_or((value, is_decided), |merged| (merged, false));
    let (name, own) = (id.name(), state.config.print(id));
    if own == value || passwords::hide(name, &own) == value {
        return Ok(());
    }
    let (own, saved) = (without_secrets(id, &own), without_secrets(id, value));
    // A member's partitions hold the keys that its cluster has filed there.
    let is_binding = id == id::SHARDED && state.cluster.is_on();
    if !is_binding && is_decided {
        tracing::info!("{name} stays {own:?}, although the snapshot was saved with {saved:?}");
        return Ok(());
    }
    let change =
        state.config.change(&[(name.as_bytes(), value.as_bytes())], Caller { local: true, loading: false });
    let refused = |why| format!("{name} cannot be {saved:?}, as it was when the file was saved: {why}");
    let mut change = change.map_err(|error| refused(error.to_string()))?;
    change.is_adopted = true;
    if let Err((_, why)) = state.reconfigure(&change) {
        state.config.roll_back(change);
        return Err(refused(why));
    }
    tracing::info!("{name} is {saved:?}, as it was when the snapshot was saved");
    if let Some(why) = state.config.check_caches().err().filter(|_| id == id::CACHE) {
        tracing::warn!("the saved caches do not fit this node: {why}");
    }
    Ok(())
}

/// The value of `cache` for the `declared` caches, and those of the `saved` ones that do not collide with them.
fn with_saved_caches(declared: &Caches, saved: &str) -> Result<String, String> {
    let saved = Caches::parse(saved)?;
    let all = declared.beside(&saved);
    for Cache { name, db, .. } in saved.iter() {
        if !all.iter().any(|cache| cache.name == *name && cache.db == *db) {
            tracing::warn!(
                "the saved cache '{name}' gives way to a `cache` directive; its keys stay in database {db}"
            );
        }
    }
    Ok(all.to_string())
}
