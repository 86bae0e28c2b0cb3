//! ACL: manages users and their permissions.
//!
//! The rules are implemented in [`state::acl`](crate::state::acl). Changes take effect immediately: the
//! connections of a deleted user are closed, as are those with subscriptions that their user is no longer
//! allowed to have.

use super::acl_files::parse_file;
pub(crate) use super::acl_files::{changed_user_lines, load_users};
use super::container;
use super::introspect::CATEGORY_NAMES;
use super::shared_settings;
use crate::cluster::metadata::{Setting, Settings};
use crate::config::{Caller, acl_file, id};
use crate::engine::admit::{permission, users};
use crate::engine::error::{self, CmdError, bad_subcommand};
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags, reply_help};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::engine::{parse, table};
use crate::state::State;
use crate::state::acl::catalogue::{Catalogue, Named};
use crate::state::acl::edit::Edit;
use crate::state::acl::rules::Rules;
use crate::state::acl::selector::Selector;
use crate::state::acl::{Changed, SetError, User, has_blanks};
use crate::state::clients::ClientShared;
use crate::state::pubsub::Kind;
use crate::text::number::parse_i64;
use crate::text::secret;
use shoal_protocol::resp::{Args, Output};
use std::collections::BTreeMap;
use std::sync::Arc;

const OPEN: Flags = flags([flag::NOSCRIPT, flag::LOADING, flag::STALE]);
const ADMIN: Flags = OPEN.or(flag::ADMIN);

const fn sub(
    name: &'static str,
    arity: i32,
    flags: Flags,
    run: crate::engine::table::command::Run,
) -> Command {
    command(name, arity, Group::Server, run).flags(flags)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("acl", -2, Group::Server, container)
    .fact(Fact::OfSentinel)
    .doc("6.0.0", "", "A container for Access List Control commands.")
    .subcommands(&[
        sub("acl|cat", -2, OPEN, cat).doc(
            "6.0.0",
            "[category]",
            "Lists the ACL categories, or the commands inside a category.",
        ),
        sub("acl|deluser", -3, ADMIN, deluser)
            .inspect(&NAMES_USER)
            .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
            .doc("6.0.0", "username [username ...]", "Deletes ACL users, and terminates their connections."),
        sub("acl|dryrun", -4, ADMIN, dryrun).inspect(&Inspect::wrapping(3)).doc(
            "7.0.0",
            "username command [arg [arg ...]]",
            "Simulates the execution of a command by a user, without executing the command.",
        ),
        sub("acl|genpass", -2, OPEN, genpass).doc(
            "6.0.0",
            "[bits]",
            "Generates a pseudorandom, secure password that can be used to identify ACL users.",
        ),
        sub("acl|getuser", 3, ADMIN, getuser)
            .inspect(&NAMES_USER)
            .complexity("O(N)")
            .history(&[
                ("6.2.0", "Added Pub/Sub channel patterns."),
                ("7.0.0", "Added selectors; key and channel patterns are told as rules."),
                ("9.1.0", "Added database permission rules."),
            ])
            .doc("6.0.0", "username", "Lists the ACL rules of a user."),
        sub("acl|help", 2, flags([flag::LOADING, flag::STALE]), help).doc(
            "6.0.0",
            "",
            "Returns helpful text about the different subcommands.",
        ),
        sub("acl|list", 2, ADMIN, list).complexity("O(N)").doc(
            "6.0.0",
            "",
            "Dumps the effective rules in ACL file format.",
        ),
        sub("acl|load", 2, ADMIN, load)
            .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
            .complexity("O(N)")
            .doc("6.0.0", "", "Reloads the rules from the configured ACL file."),
        sub("acl|log", -2, ADMIN, log)
            .fact(Fact::RunsOnEach)
            .fact(Fact::ListsRequests)
            .complexity("O(N)")
            .history(&[("7.2.0", "Added entry ID, timestamp created, and timestamp last updated.")])
            .doc("6.0.0", "[count | RESET]", "Lists recent security events generated due to ACL rules."),
        sub("acl|save", 2, ADMIN, save)
            .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
            .complexity("O(N)")
            .doc("6.0.0", "", "Saves the effective ACL rules in the configured ACL file."),
        sub("acl|setuser", -3, ADMIN, setuser)
            .fact(Fact::KeepsMemory)
            .inspect(&NAMES_USER)
            .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
            .complexity("O(N)")
            .history(&[
                ("6.2.0", "Added Pub/Sub channel patterns."),
                ("7.0.0", "Added selectors and key based permissions."),
                ("9.1.0", "Added database permission rules."),
            ])
            .doc("6.0.0", "username [rule [rule ...]]", "Creates and modifies an ACL user and its rules."),
        sub("acl|users", 2, ADMIN, users).complexity("O(N)").doc("6.0.0", "", "Lists all ACL users."),
        sub("acl|whoami", 2, OPEN, whoami).doc(
            "6.0.0",
            "",
            "Returns the authenticated username of the current connection.",
        ),
    ])];

/// The catalogue of commands for ACL rules.
pub fn catalogue() -> Catalogue {
    let named = |row: &table::Row| {
        let categories = CATEGORY_NAMES.iter().enumerate();
        let bits = categories.filter(|(_, name)| row.command.is_in_category(name)).map(|(at, _)| 1 << at);
        Named {
            name: row.command.name,
            categories: bits.sum(),
            for_all: row.command.flags.has(flag::NO_AUTH),
            subcommands: row.subcommands.len(),
        }
    };
    Catalogue::new(table::all().map(named).collect(), CATEGORY_NAMES)
}

/// A user as a setting shared by all nodes of a cluster.
pub(crate) fn setting_of(user: &User) -> (Setting, Option<Vec<u8>>) {
    let rules = (!user.is_gone()).then(|| user.rules().describe());
    (Setting::User(user.name.to_vec()), rules)
}

/// The users of this node as settings for its cluster; empty if no user was ever configured.
pub(crate) fn settings_of_users(state: &State) -> Settings {
    let users = state.acl.users();
    match &*users {
        [only] if *only.rules() == untouched_default(state) => Settings::new(),
        users => users.iter().map(|user| setting_of(user)).collect(),
    }
}

/// The rules of the default user if nothing is configured.
pub(super) fn untouched_default(state: &State) -> Rules {
    Rules::of_default(state.acl.terms(all_channels(state)))
}

/// Applies the `rules` of a user as agreed by the cluster; without rules, deletes the user. What clients have
/// changed here since stays.
pub(crate) fn adopt(state: &State, name: &[u8], rules: Option<&[u8]>) {
    let _alone = state.cluster.open.users.lock();
    let rules = state.cluster.open.rules(&state.acl, name, rules);
    let lost = match rules.as_deref() {
        Some(rules) => {
            if state.acl.user(name).is_some_and(|user| user.rules().describe() == rules) {
                return;
            }
            match state.acl.define_user(name, rules.split(|byte| *byte == b' '), all_channels(state)) {
                Ok(user) => {
                    forget_void_password(state, &user);
                    lost_listeners(state, &user)
                }
                Err(error) => {
                    let name = String::from_utf8_lossy(name);
                    let why = match error {
                        SetError::Rule(_, why) => why.text(),
                        SetError::OpenSelector(_) => "a parenthesis is not closed",
                    };
                    return tracing::warn!(
                        "the cluster's rules of the user {name} cannot be this node's: {why}"
                    );
                }
            }
        }
        None => state.acl.remove(name).map_or_else(Vec::new, |user| connections_of(state, &user)),
    };
    lost.iter().for_each(|client| state.clients.kill(client));
}

/// Nodes exchange only digests of passwords. `requirepass` is therefore the password set on this node. It is
/// cleared when it is no longer valid, so that it is neither reported nor written to a file.
fn forget_void_password(state: &State, user: &Arc<User>) {
    let password = state.config.text(id::REQUIREPASS);
    let is_default = Arc::ptr_eq(user, state.acl.default_user());
    if is_default
        && !password.is_empty()
        && (user.rules().no_password || !user.rules().admits(&crate::config::to_bytes(&password)))
    {
        // Only a map tells whether the password is an edit that is about to apply.
        if state.cluster.map().is_founded() {
            warn_of_void_password(state);
        }
        let caller = Caller { local: true, loading: false };
        if let Err(error) = state.config.change(&[(b"requirepass", b"")], caller) {
            tracing::warn!("cannot forget a password that holds no more: {error}");
        }
    }
}

pub(super) fn warn_of_void_password(state: &State) {
    if !super::declared::is_edited(state, id::REQUIREPASS) {
        tracing::warn!(
            "requirepass of this node no longer applies: its cluster has another password, or none"
        );
    }
}

pub(super) fn all_channels(state: &State) -> bool {
    state.config.choice(id::ACL_PUBSUB_DEFAULT) == "allchannels"
}

/// Makes this the only `password` of the default user, on all nodes.
pub(super) fn require_password(cx: &mut Cx, password: &str) {
    let _alone = cx.state.cluster.open.users.lock();
    cx.state.acl.set_default_password(password);
    // Rules from another node may have come in between, and made this node forget it.
    cx.state.config.show(id::REQUIREPASS, password);
    let rules = crate::state::acl::password_rules(password);
    let edit = Edit::new(rules.iter().map(Vec::as_slice), all_channels(cx.state));
    shared_settings::agree_on_edit(cx, cx.state.acl.default_user(), edit);
}

/// ACL SETUSER username [rule [rule ...]]
fn setuser(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_known(cx.state)?;
    users::may_change(cx.client)?;
    if has_blanks(&args[2]) {
        return Err(CmdError::new("ERR Usernames can't contain spaces or null characters"));
    }
    let _alone = cx.state.cluster.open.users.lock();
    let bytes = cx.state.acl.user(&args[2]).map_or(0, |user| user.rules().working_bytes());
    let _memory = cx.keys.grants().for_work(bytes)?;
    let set = cx.state.acl.set_user(&args[2], args.from(3).iter(), all_channels(cx.state));
    let user = set.map_err(|error| match error {
        SetError::OpenSelector(start) => {
            let start = String::from_utf8_lossy(&start).into_owned();
            CmdError::with(format!("ERR Unmatched parenthesis in acl selector starting at '{start}'."))
        }
        SetError::Rule(rule, why) => {
            let rule = String::from_utf8_lossy(&rule).into_owned();
            CmdError::with(format!("ERR Error in ACL SETUSER modifier '{rule}': {}", why.text()))
        }
    })?;
    end_lost_subscriptions(cx, &user);
    shared_settings::agree_on_edit(cx, &user, Edit::new(args.from(3).iter(), all_channels(cx.state)));
    cx.out.ok();
    Ok(())
}

/// ACL DELUSER username [username ...]
fn deluser(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_known(cx.state)?;
    users::may_change(cx.client)?;
    if args.from(2).iter().any(|name| name == crate::state::acl::DEFAULT) {
        return Err(CmdError::new("ERR The 'default' user cannot be removed"));
    }
    let _alone = cx.state.cluster.open.users.lock();
    let mut gone = Settings::new();
    for name in args.from(2) {
        if let Some(user) = cx.state.acl.remove(name) {
            end_connections(cx, &user);
            gone.push(setting_of(&user));
        }
    }
    cx.out.int(gone.len() as i64);
    shared_settings::agree(cx, gone);
    shared_settings::await_open_changes(cx);
    Ok(())
}

/// Closes a connection; if it is the calling one, after its reply.
fn end(cx: &mut Cx, client: &ClientShared) {
    if client.id == cx.client.shared.id {
        cx.client.close();
    } else {
        crate::engine::run::blocking::kill(cx.state, client);
    }
}

/// Closes the connections of a deleted user.
fn end_connections(cx: &mut Cx, user: &User) {
    connections_of(cx.state, user).iter().for_each(|client| end(cx, client));
}

fn connections_of(state: &State, user: &User) -> Vec<Arc<ClientShared>> {
    state.clients.all().into_iter().filter(|client| *client.labels.lock().user == *user.name).collect()
}

/// Closes the connections with subscriptions that their user is no longer allowed to have.
fn end_lost_subscriptions(cx: &mut Cx, user: &User) {
    lost_listeners(cx.state, user).iter().for_each(|client| end(cx, client));
}

fn lost_listeners(state: &State, user: &User) -> Vec<Arc<ClientShared>> {
    if state.pubsub.is_empty() || user.is_free() {
        return Vec::new();
    }
    let rules = user.rules();
    let mut lost: BTreeMap<u64, Arc<ClientShared>> = BTreeMap::new();
    state.pubsub.each(|kind, name, subscriptions| {
        if !rules.may_use_channel(name, kind == Kind::Pattern) {
            let clients = subscriptions.iter().map(|it| &it.client);
            let of_user = clients.filter(|client| *client.labels.lock().user == *user.name);
            lost.extend(of_user.map(|client| (client.id, Arc::clone(client))));
        }
    });
    lost.into_values().collect()
}

/// ACL GETUSER username
fn getuser(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let Some(user) = cx.state.acl.user(&args[2]) else {
        cx.out.null();
        return Ok(());
    };
    let _memory = cx.keys.grants().for_work(user.rules().working_bytes())?;
    let (rules, out) = (user.rules(), &mut *cx.out);
    let (first, others) = rules.selectors.split_first().expect("rules have one selector at least");
    out.map(6 + usize::from(first.describe_databases().is_some()));
    out.bulk(b"flags");
    let flags = rules.flags();
    out.set(flags.len());
    flags.iter().for_each(|flag| out.bulk(flag.as_bytes()));
    out.bulk(b"passwords");
    out.array(rules.passwords.len());
    rules.passwords.iter().for_each(|digest| out.bulk(digest.as_bytes()));
    write_selector(out, first);
    out.bulk(b"selectors");
    out.array(others.len());
    for selector in others {
        out.map(3 + usize::from(selector.describe_databases().is_some()));
        write_selector(out, selector);
        write_databases(out, selector);
    }
    // This field is last, because some clients access the others by position.
    write_databases(out, first);
    Ok(())
}

/// Writes the databases only if access to them is restricted: releases without such rules do not have this
/// field.
fn write_databases(out: &mut Output, selector: &Selector) {
    if let Some(databases) = selector.describe_databases() {
        out.bulk(b"databases");
        out.bulk(databases.as_bytes());
    }
}

fn write_selector(out: &mut Output, selector: &Selector) {
    out.bulk(b"commands");
    out.bulk(&selector.describe_commands());
    out.bulk(b"keys");
    out.bulk(&selector.describe_keys());
    out.bulk(b"channels");
    out.bulk(&selector.describe_channels());
}

/// ACL LIST
fn list(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let users = cx.state.acl.users();
    let largest = users.iter().map(|user| user.rules().working_bytes()).max();
    let _memory = cx.keys.grants().for_work(largest.unwrap_or(0))?;
    cx.out.array(users.len());
    users.iter().for_each(|user| cx.out.bulk(&line(user)));
    Ok(())
}

/// Formats a user as a line of an ACL file, without the line end.
fn line(user: &User) -> Vec<u8> {
    [b"user ", &*user.name, b" ", &user.rules().describe()].concat()
}

/// ACL USERS
fn users(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let users = cx.state.acl.users();
    cx.out.array(users.len());
    users.iter().for_each(|user| cx.out.bulk(&user.name));
    Ok(())
}

/// ACL WHOAMI
fn whoami(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.bulk(&cx.client.user.name);
    Ok(())
}

/// ACL CAT [category]
fn cat(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let catalogue = &cx.state.acl.catalogue;
    match args.get(2) {
        _ if args.len() > 3 => return Err(bad_subcommand("ACL", &args[1])),
        None => {
            cx.out.array(catalogue.categories().len());
            catalogue.categories().iter().for_each(|name| cx.out.bulk(name.as_bytes()));
        }
        Some(name) => {
            let shown = String::from_utf8_lossy(&name[..name.len().min(128)]);
            let category = std::str::from_utf8(name).ok().and_then(|name| catalogue.category(name));
            let Some(category) = category else {
                return Err(CmdError::with(format!("ERR Unknown category '{shown}'")));
            };
            cx.out.array(catalogue.members(category).count());
            for number in catalogue.members(category) {
                cx.out.bulk(catalogue.command(number).name.as_bytes());
            }
        }
    }
    Ok(())
}

/// Maximum length in bits of a password generated by ACL GENPASS.
const MAX_BITS: usize = 4096;

/// ACL GENPASS [bits]
fn genpass(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 3 {
        return Err(bad_subcommand("ACL", &args[1]));
    }
    let bits = args.get(2).map_or(Ok(256), parse::int)?;
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=MAX_BITS).contains(bits));
    let bits = bits.ok_or(CmdError::new(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    ))?;
    let password = secret::new(bits.div_ceil(4));
    let password = password.map_err(|_| CmdError::new("ERR The system has no random numbers to give"))?;
    cx.out.bulk(password.as_bytes());
    Ok(())
}

/// ACL LOG [count | RESET]
fn log(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let log = &cx.state.acl.log;
    let most = match args.get(2) {
        _ if args.len() > 3 => return Err(bad_subcommand("ACL", &args[1])),
        None => 10,
        Some(word) if parse::is(word, "reset") => {
            log.clear();
            cx.out.ok();
            return Ok(());
        }
        Some(count) => parse_i64(count).ok_or(error::NOT_AN_INTEGER)?,
    };
    let entries = log.latest_shared(usize::try_from(most).unwrap_or(0));
    let now_ms = crate::state::unix_ms();
    let out = &mut *cx.out;
    out.array(entries.len());
    for entry in entries {
        out.map(10);
        out.bulk(b"count");
        out.int(entry.count as i64);
        out.bulk(b"reason");
        out.bulk(entry.refusal.reason.word().as_bytes());
        out.bulk(b"context");
        out.bulk(entry.refusal.context.as_bytes());
        out.bulk(b"object");
        out.bulk(&entry.refusal.object);
        out.bulk(b"username");
        out.bulk(&entry.refusal.user);
        out.bulk(b"age-seconds");
        out.double((now_ms - entry.updated_ms) as f64 / 1000.0);
        out.bulk(b"client-info");
        out.bulk(entry.client.as_bytes());
        out.bulk(b"entry-id");
        out.int(entry.id as i64);
        out.bulk(b"timestamp-created");
        out.int(entry.created_ms);
        out.bulk(b"timestamp-last-updated");
        out.int(entry.updated_ms);
    }
    Ok(())
}

/// ACL DRYRUN username command [arg [arg ...]]
fn dryrun(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let shown = |arg: &[u8]| String::from_utf8_lossy(arg).into_owned();
    let Some(user) = cx.state.acl.user(&args[2]) else {
        return Err(CmdError::with(format!("ERR User '{}' not found", shown(&args[2]))));
    };
    let request = args.from(3);
    let Some(row) = table::find_any_count(request) else {
        return Err(CmdError::with(format!("ERR Command '{}' not found", shown(&args[3]))));
    };
    if !row.command.takes(request.len()) {
        return Err(error::wrong_arity(row.command.name));
    }
    match permission::check(cx.state, &user, cx.client.present_db(), row, request) {
        Ok(()) => cx.out.ok(),
        Err(denied) => {
            cx.out.bulk(permission::message(&user, row, request, denied, true).as_bytes());
        }
    }
    Ok(())
}

const NO_FILE: CmdError = CmdError::new(
    "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER command and \
     then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store users in the Redis \
     configuration.",
);

const EMPTY_FILE: CmdError = CmdError::new(
    "ERR The ACL file has no users, and would leave all nodes of the cluster open. If you mean that, give it the line \
     'user default on nopass ~* &* +@all'",
);

/// ACL LOAD
fn load(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    shared_settings::must_be_known(cx.state)?;
    users::may_change(cx.client)?;
    let path = acl_file::path(&cx.state.config).ok_or(NO_FILE)?;
    let text = acl_file::read(&path).map_err(|error| {
        CmdError::with(format!("ERR Error loading ACLs, opening file '{}': {error}", path.display()))
    })?;
    let users = parse_file(cx.state, &text).map_err(|errors| CmdError::with(format!("ERR {errors}")))?;
    if users.is_empty() && cx.state.cluster.map().members.len() > 1 && !settings_of_users(cx.state).is_empty()
    {
        return Err(EMPTY_FILE);
    }
    let alone = cx.state.cluster.open.users.lock();
    let Changed { gone, changed } = cx.state.acl.replace(users, all_channels(cx.state));
    gone.iter().for_each(|user| end_connections(cx, user));
    changed.iter().for_each(|user| end_lost_subscriptions(cx, user));
    // The current users include the new ones but not the deleted ones.
    let mut all: Settings = cx.state.acl.users().iter().map(|user| setting_of(user)).collect();
    all.extend(gone.iter().map(|user| setting_of(user)));
    shared_settings::agree(cx, all);
    drop(alone);
    super::declared::note_users(cx.state, true);
    cx.out.ok();
    Ok(())
}

/// ACL SAVE
fn save(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    if acl_file::path(&cx.state.config).is_none() {
        return Err(NO_FILE);
    }
    let users = cx.state.acl.users();
    let _memory = cx
        .keys
        .grants()
        .for_work(users.iter().map(|user| 3 * user.name.len() + user.rules().working_bytes()).sum())?;
    let mut text = Vec::new();
    for user in users {
        text.extend_from_slice(&line(&user));
        text.push(b'\n');
    }
    if let Err(error) = acl_file::write(&cx.state.config, &text) {
        tracing::warn!(%error, "cannot write the ACL file");
        return Err(CmdError::new(
            "ERR There was an error trying to save the ACLs. Please check the server logs for more information",
        ));
    }
    super::declared::note_saved_users(cx.state, true);
    cx.out.ok();
    Ok(())
}

/// ACL HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    reply_help(
        cx.out,
        "ACL",
        &[
            "CAT [<category>]",
            "    List all commands that belong to <category>, or all command categories",
            "    when no category is specified.",
            "DELUSER <username> [<username> ...]",
            "    Delete a list of users.",
            "DRYRUN <username> <command> [<arg> ...]",
            "    Returns whether the user can execute the given command without executing the command.",
            "GETUSER <username>",
            "    Get the user's details.",
            "GENPASS [<bits>]",
            "    Generate a secure 256-bit user password. The optional `bits` argument can",
            "    be used to specify a different size.",
            "LIST",
            "    Show users details in config file format.",
            "LOAD",
            "    Reload users from the ACL file.",
            "LOG [<count> | RESET]",
            "    Show the ACL log entries.",
            "SAVE",
            "    Save the current config to the ACL file.",
            "SETUSER <username> <attribute> [<attribute> ...]",
            "    Create or modify a user with the specified attributes.",
            "USERS",
            "    List all the registered usernames.",
            "WHOAMI",
            "    Return the current connection username.",
        ],
    );
    Ok(())
}

/// What the engine can ask about subcommands whose arguments tell of a user.
const NAMES_USER: Inspect = Inspect { is_secret: |_, at| at > 1, ..Inspect::NONE };
