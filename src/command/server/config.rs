//! CONFIG: reads and changes the configuration at runtime.

use super::shared_settings;
use crate::cluster::capacity::Capacity;
use crate::command::cache::concerned;
use crate::config::Config;
use crate::config::cache::{Caches, is_setting};
use crate::config::table::{Id, concerns_data};
use crate::config::upstream::{has_password, without_secrets};
use crate::config::{Caller, ConfigChange, SetError, acl_file, id, persistence, to_bytes};
use crate::engine::admit::users;
use crate::engine::client::Waiting;
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::place::upstream::description;
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::{Fact, InProxy};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::inspect::Redefinition;
use crate::error::Error;
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::clients::limits;
use crate::state::upstream::description::{Description, Subject};
use shoal_protocol::resp::Args;

const ADMIN: Flags = flags([flag::ADMIN, flag::NOSCRIPT, flag::LOADING, flag::STALE]);

const fn sub(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Server, run).flags(ADMIN)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("config", -2, Group::Server, super::container)
    .fact(Fact::RunsOnEach)
    .doc("2.0.0", "", "A container for server configuration commands.")
    .subcommands(&[
        sub("config|get", -3, get)
            .in_proxy(InProxy::Depends(get_in_proxy))
            .complexity("O(N)")
            .history(&[("7.0.0", "Added the ability to pass multiple pattern parameters in one call.")])
            .doc(
                "2.0.0",
                "parameter [parameter ...]",
                "Returns the effective values of configuration parameters.",
            ),
        sub("config|help", 2, help).flags(flags([flag::LOADING, flag::STALE])).doc(
            "5.0.0",
            "",
            "Returns helpful text about the different subcommands.",
        ),
        sub("config|resetstat", 2, resetstat)
            .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
            .doc("2.0.0", "", "Resets the server's statistics."),
        sub("config|rewrite", 2, rewrite)
            .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
            .doc("2.8.0", "", "Persists the effective configuration to file."),
        sub("config|set", -4, set)
            .inspect(&OF_SET)
            .in_proxy(InProxy::Depends(set_in_proxy))
            .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
            .complexity("O(N)")
            .history(&[("7.0.0", "Added the ability to set multiple parameters in one call.")])
            .doc(
                "2.0.0",
                "parameter value [parameter value ...]",
                "Sets configuration parameters in-flight.",
            ),
    ])];

/// CONFIG GET parameter [parameter ...]
fn get(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let patterns: Vec<&[u8]> = args.from(2).iter().collect();
    let mut found = cx.state.config.get(&patterns);
    if !users::may_read_secrets(cx.state, cx.client) {
        found.retain(|(name, value)| {
            value.is_empty() || Id::find(name).is_none_or(|id| without_secrets(id, value) == *value)
        });
    }
    // At a gateway, the default's rules would say that the nodes keep their data, whether they do or not.
    if cx.state.config.ignores_save(cx.state.cluster.is_on()) {
        let rules = found.iter_mut().filter(|(name, _)| name.eq_ignore_ascii_case(id::SAVE.name()));
        rules.for_each(|(_, value)| value.clear());
    }
    cx.client.pipeline.is_described = false;
    if let Some(servers) = description(cx.state, cx.client, Subject::Directives) {
        let shown = |(name, own): (String, String)| {
            let value =
                if concerns_data(&name) { value_at(&servers, &name.to_ascii_lowercase())? } else { own };
            Some((name, value))
        };
        found = found.into_iter().filter_map(shown).collect();
    }
    found.cold_sort();
    cx.out.map(found.len());
    for (name, mut value) in found {
        // The directive says how many this node can hold.
        if name.eq_ignore_ascii_case(id::DATABASES.name()) {
            value = cx.state.keyspace.databases().to_string();
        }
        cx.out.bulk(name.as_bytes());
        cx.out.bulk(&to_bytes(&value));
    }
    Ok(())
}

fn get_in_proxy(state: &State, args: Args) -> InProxy {
    let found = state.config.get(&Vec::from_iter(args.from(2)));
    if found.iter().any(|(name, _)| concerns_data(name)) {
        InProxy::Describes(Subject::Directives)
    } else {
        InProxy::Answered
    }
}

/// The value that the `servers` of proxy mode have for a directive; `None` if they differ, or do not tell.
fn value_at(servers: &Description, name: &str) -> Option<String> {
    match Id::find(name)? {
        id::MAXMEMORY => servers.maxmemory().map(|bytes| bytes.to_string()),
        id::MAXMEMORY_POLICY => Some(servers.policy(name).into()),
        _ => servers.common(name).map(String::from),
    }
}

/// Session stores turn events on for themselves. Any other setting of the servers is left to their operator.
fn set_in_proxy(_: &State, args: Args) -> InProxy {
    let names = || args.iter().skip(2).step_by(2);
    // Whoever changes the mode prepares this node for the data.
    let changes_mode =
        [id::UPSTREAM, id::UPSTREAM_MODE].into_iter().any(|id| given_value(args, id).is_some());
    if changes_mode || !names().any(|name| str::from_utf8(name).is_ok_and(concerns_data)) {
        InProxy::Answered
    } else if names().all(|name| parse::is(name, id::NOTIFY_KEYSPACE_EVENTS.name())) {
        InProxy::PassedToRedis
    } else {
        InProxy::Refused(
            "the upstream servers have the data, so set that there. Only notify-keyspace-events is passed on, if it is sent alone",
        )
    }
}

/// CONFIG SET parameter value [parameter value ...]
fn set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if !args.len().is_multiple_of(2) {
        return Err(error::SYNTAX);
    }
    let pairs: Vec<(&[u8], &[u8])> =
        (2..args.len()).step_by(2).map(|at| (&args[at], &args[at + 1])).collect();
    if shared_settings::are_shared(&pairs) {
        shared_settings::must_be_known(cx.state)?;
        // Longer leases are the remedy for nodes that get none.
        if pairs.len() > 1 || given_value(args, id::CLUSTER_LEASE_TIME).is_none() {
            users::may_change_cluster(cx.state, cx.client)?;
        }
    }
    if given_value(args, id::REQUIREPASS).is_some() {
        users::may_change(cx.client)?;
    }
    let moves_keys = |directive: &Id| {
        [id::SHARDED, id::CACHE].contains(directive)
            || concerned(cx.state, &cx.state.config.named_caches(), |id| given_value(args, id)).is_some()
    };
    if let Some(directive) =
        moving_directive(args).filter(|it| cx.client.request.waiting == Waiting::Denied && moves_keys(it))
    {
        return Err(CmdError::with(format!("ERR {} cannot be changed in a transaction", directive.name())));
    }
    if is_password_of_another_node(cx.state, &pairs) {
        return Err(PASSWORD_ELSEWHERE);
    }
    if given_value(args, id::CACHE)
        .is_some_and(|value| cx.state.declared.is_outdated(value, &cx.state.config.text(id::CACHE)))
    {
        return Err(CmdError::new("ERR the caches have been changed meanwhile"));
    }
    change(cx, &pairs).map_err(|error| match error {
        SetError::Loading => CmdError::new("LOADING The server is loading the dataset in memory"),
        refused => CmdError::with(format!("ERR {refused}")),
    })?;
    cx.out.ok();
    Ok(())
}

/// Sets directives to values, applies them, and shares those that all nodes have. After an error nothing has changed.
pub(crate) fn change(cx: &mut Cx, pairs: &[(&[u8], &[u8])]) -> Result<(), SetError> {
    let caller = Caller { local: cx.client.is_local(), loading: cx.state.snapshots.is_loading() };
    let changing = cx.state.cluster.open.directives.read();
    let (change, password) = {
        // The default user of a map must not clear a new `requirepass` before it is read: that would remove the password.
        let _alone = cx.state.cluster.open.users.lock();
        (cx.state.config.change(pairs, caller)?, cx.state.config.text(id::REQUIREPASS))
    };
    if let Err((directive, reason)) =
        check_caches(cx.state, &change).and_then(|()| cx.state.reconfigure(&change))
    {
        cx.state.config.roll_back(change);
        return Err(SetError::Refused { argument: directive.name().to_string(), reason: reason.into() });
    }
    if change.touches(id::REQUIREPASS) {
        super::acl::require_password(cx, &password);
    }
    shared_settings::agree_on_directives(cx, &change);
    drop(changing);
    if pairs.iter().any(|(name, _)| is_shared(name)) {
        shared_settings::await_open_changes(cx);
    }
    if change.touches(id::MAXMEMORY) || change.touches(id::MAXMEMORY_CLIENTS) {
        limits::evict_clients(cx.state, cx.stats);
    }
    Ok(())
}

/// Whether setting the directive with this `name` changes all nodes of a cluster.
fn is_shared(name: &[u8]) -> bool {
    parse::is(name, "requirepass") || shared_settings::are_shared(&[(name, b"")])
}

/// Checks that the caches fit this node, and the memory of all others, if `change` concerns them.
fn check_caches(state: &State, change: &ConfigChange) -> Result<(), (Id, String)> {
    let concerned = [id::CACHE, id::CACHE_PORT_OFFSET, id::MAXMEMORY];
    let Some(directive) = concerned.into_iter().find(|id| change.touches(*id)) else { return Ok(()) };
    let (map, caches, before) = (state.cluster.map(), state.config.named_caches(), state.caches.all());
    // A node may have joined that the caches do not fit. That must not keep them from shrinking.
    if change.touches(id::CACHE_PORT_OFFSET)
        || caches.iter().any(|new| !before.iter().any(|old| **old == *new))
    {
        state.config.check_places_of_caches().map_err(|why| (directive, why))?;
    }
    if let Some(cache) = caches.iter().find(|cache| cache.db >= state.keyspace.databases()) {
        let (name, db) = (&cache.name, cache.db);
        return Err((
            directive,
            format!(
                "cache '{name}': there is no database {db} until all nodes have started with more databases"
            ),
        ));
    }
    let grows = caches.quota_bytes() > before.iter().fold(0, |sum, old| old.max_bytes.saturating_add(sum));
    if grows || change.touches(id::MAXMEMORY) {
        caches
            .check_quotas(state.config.size(id::MAXMEMORY), "this node's")
            .map_err(|why| (directive, why))?;
    }
    for member in
        map.members.values().filter(|member| grows && member.id != state.cluster.me() && !member.witness)
    {
        if let Some(limit) = Capacity::of(&map, member.id).filter(|own| own.is_limit) {
            let whose = format!("node {}'s", map.name(member.id));
            caches.check_quotas(limit.bytes as usize, &whose).map_err(|why| (directive, why))?;
        }
    }
    Ok(())
}

const PASSWORD_ELSEWHERE: CmdError = CmdError::new(
    "ERR requirepass is shown only by the node where it was set: to remove the password of the whole cluster, use ACL SETUSER default nopass",
);

/// Whether `pairs` would remove a password that this node does not show: a program that writes back what it has
/// read here does not mean that.
fn is_password_of_another_node(state: &State, pairs: &[(&[u8], &[u8])]) -> bool {
    let removes =
        |(name, value): &(&[u8], &[u8])| name.eq_ignore_ascii_case(b"requirepass") && value.is_empty();
    state.cluster.is_on()
        && state.config.text(id::REQUIREPASS).is_empty()
        && !state.acl.default_user().rules().no_password
        && pairs.iter().any(removes)
}

/// CONFIG RESETSTAT
fn resetstat(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.state.stats.reset();
    cx.state.keyspace.queue.reset_counts();
    cx.state.warm.reset();
    cx.state.errors.reset();
    cx.state.rates.reset();
    cx.state.lazyfree.reset_freed();
    cx.state.defrag.figures.lock().reset();
    cx.state.acl.log.reset_counts();
    cx.out.ok();
    Ok(())
}

/// CONFIG REWRITE
fn rewrite(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let users = match acl_file::path(&cx.state.config) {
        // Users are stored in the ACL file.
        Some(_) => Some(Vec::new()),
        None => super::acl::changed_user_lines(cx.state),
    };
    match cx.state.config.rewrite(users.as_deref()) {
        Ok(()) => {
            super::declared::note_rewrite(cx.state, users.is_some());
            cx.out.ok();
            Ok(())
        }
        Err(error @ Error::NoConfigFile) => Err(CmdError::with(format!("ERR {error}"))),
        Err(error) => {
            Err(CmdError::with(format!("ERR Rewriting config file: {}", crate::error::chain(&error))))
        }
    }
}

/// CONFIG HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::engine::table::command::reply_help(
        cx.out,
        "CONFIG",
        &[
            "GET <pattern>",
            "    Return parameters matching the glob-like <pattern> and their values.",
            "SET <directive> <value>",
            "    Set the configuration <directive> to <value>.",
            "RESETSTAT",
            "    Reset statistics reported by the INFO command.",
            "REWRITE",
            "    Rewrite the configuration file.",
        ],
    );
    Ok(())
}

/// What the engine can ask about CONFIG SET.
const OF_SET: Inspect = Inspect {
    is_secret,
    refusal_on_each: |args| {
        // The members may have different values of these.
        let is_of_disk = |name: &[u8]| persistence::DIRECTIVES.iter().any(|id| parse::is(name, id.name()));
        let has_shared = args.iter().skip(2).step_by(2).any(|name| is_shared(name) && !is_of_disk(name));
        has_shared.then_some("ERR all nodes share that directive: use CONFIG SET without CLUSTER EACH")
    },
    redefinition: Some(Redefinition {
        applies: |args| moving_directive(args).is_some(),
        concerned: |state, args| {
            let given =
                given_value(args, id::CACHE).map(|value| Caches::parse(&String::from_utf8_lossy(value)));
            let after = given.unwrap_or_else(|| Ok(state.config.named_caches())).ok()?;
            concerned(state, &after, |id| given_value(args, id))
        },
        names_sharding: |args| [id::SHARDED, id::CACHE].into_iter().any(|id| given_value(args, id).is_some()),
        is_same_everywhere: |args| args.iter().skip(2).step_by(2).all(is_shared),
        refusal: |args, why| {
            let argument = moving_directive(args).unwrap_or(id::CACHE).name().into();
            CmdError::with(format!("ERR {}", SetError::Refused { argument, reason: why.to_string().into() }))
        },
    }),
    ..Inspect::NONE
};

/// The directive of a CONFIG SET that decides in which partitions or at which servers keys lie, if it has one.
fn moving_directive(args: Args) -> Option<Id> {
    [id::SHARDED, id::CACHE, id::UPSTREAM_MODE, id::UPSTREAM_WRITES, id::UPSTREAM]
        .into_iter()
        .find(|id| given_value(args, *id).is_some())
}

/// The value that a CONFIG SET request gives a `directive`, if any.
fn given_value(args: Args<'_>, directive: Id) -> Option<&[u8]> {
    let at = (2..args.len()).step_by(2).find(|at| parse::is(&args[*at], directive.name()))?;
    args.get(at + 1)
}

fn is_secret(args: Args, at: usize) -> bool {
    let has_unknown_setting =
        || args[at].split(|byte| *byte == b' ').any(|word| word.contains(&b'=') && !is_setting(word));
    let is_directive = |at: usize| str::from_utf8(&args[at]).ok().and_then(Id::find).is_some();
    // Missing or surplus quotes shift the pairs, so a later word that follows no directive may be part of a password.
    let is_stray_secret = || {
        if is_directive(at - 1) {
            Config::is_sensitive(&args[at - 1])
        } else {
            at > 3 || Config::is_sensitive(&args[2])
        }
    };
    at > 2 && at % 2 == 1 && Config::is_sensitive(&args[at - 1])
        || at > 1 && !is_directive(at) && is_stray_secret()
        || has_password(&args[at])
        || parse::follows(args, at, "cache", 1) && has_unknown_setting()
}
