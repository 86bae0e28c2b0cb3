//! MODULE. JSON, Bloom filters and search are built in, and are listed as Redis's modules because libraries look for those.

use super::info::line;
use super::{ADMIN, container};
use crate::engine::error::CmdError;
use crate::engine::place::upstream::description;
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags, reply_help};
use crate::engine::table::facts::InProxy;
use crate::engine::table::inspect::Inspect;
use crate::state::upstream::description::Subject;
use shoal_protocol::resp::{Args, Output};

/// The version of Redis whose modules these stand for, 8.8.0.
const VERSION: i64 = 80800;
/// Each with the modules that use it in Redis, and those that it uses.
const MODULES: [(Group, &str, &str); 3] =
    [(Group::Search, "", "ReJSON"), (Group::Bloom, "", ""), (Group::Json, "search", "")];
const REFUSES: &str = "Refuses: the modules are built in.";

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("module", -2, Group::Server, container)
    .doc("4.0.0", "", "A container for module commands.")
    .subcommands(&[
        command("module|help", 2, Group::Server, module_help).flags(flags([flag::LOADING, flag::STALE])).doc(
            "5.0.0",
            "",
            "Returns helpful text about the different subcommands.",
        ),
        command("module|list", 2, Group::Server, module_list)
            .flags(ADMIN)
            .in_proxy(InProxy::Describes(Subject::Info))
            .tips(&["nondeterministic_output_order"])
            .complexity("O(N)")
            .doc("4.0.0", "", "Returns all loaded modules."),
        command("module|load", -3, Group::Server, module_load)
            .inspect(&Inspect::FOREIGN_OPTIONS)
            .flags(ADMIN.or(flag::NO_ASYNC_LOADING))
            .doc("4.0.0", "path [arg [arg ...]]", REFUSES),
        command("module|loadex", -3, Group::Server, module_load)
            .inspect(&Inspect::FOREIGN_OPTIONS)
            .flags(ADMIN.or(flag::NO_ASYNC_LOADING))
            .doc("7.0.0", "path [CONFIG name value [CONFIG name value ...]] [ARGS arg [arg ...]]", REFUSES),
        command("module|unload", 3, Group::Server, module_load)
            .inspect(&Inspect::FOREIGN_OPTIONS)
            .flags(ADMIN.or(flag::NO_ASYNC_LOADING))
            .doc("4.0.0", "name", REFUSES),
    ])];

/// Those whose commands a connection can use. A proxy passes on only commands with keys, and only a Redis with the module takes them.
fn offered(cx: &Cx) -> Vec<(&'static str, &'static str, &'static str)> {
    let (upstreams, db) = (&cx.state.upstreams, cx.client.db);
    let is_offered = |group| {
        !cx.client.shared.has_flag(crate::state::clients::client_flag::SENTINEL)
            && (!upstreams.is_proxied(db) || upstreams.is_proxied_to_redis(db) && group != Group::Search)
    };
    let offered = MODULES.into_iter().filter(|(group, ..)| is_offered(*group));
    let servers = description(cx.state, cx.client, Subject::Info);
    offered
        .filter_map(|(group, users, used)| Some((group.module()?, users, used)))
        .filter(|(name, ..)| servers.as_ref().is_none_or(|servers| servers.have_module(name)))
        .collect()
}

/// MODULE LIST
fn module_list(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.client.pipeline.is_described = false;
    write_list(cx);
    Ok(())
}

/// Writes the list of MODULE LIST and HELLO.
pub(crate) fn write_list(cx: &mut Cx) {
    let modules = offered(cx);
    cx.out.array(modules.len());
    modules.into_iter().for_each(|(name, ..)| write_module(cx.out, name));
}

fn write_module(out: &mut Output, name: &str) {
    out.map(4);
    out.bulk(b"name");
    out.bulk(name.as_bytes());
    out.bulk(b"ver");
    out.int(VERSION);
    out.bulk(b"path");
    out.bulk(b"");
    out.bulk(b"args");
    out.array(0);
}

/// The lines of INFO modules.
pub(super) fn describe(cx: &mut Cx, text: &mut Vec<u8>) {
    for (name, users, used) in offered(cx) {
        let links = format!("usedby=[{users}],using=[{used}]");
        line(
            text,
            "module",
            format!("name={name},ver={VERSION},api=1,filters=0,{links},options=[handle-io-errors]"),
        );
    }
}

/// MODULE LOAD path [arg ...], MODULE LOADEX path ..., MODULE UNLOAD name
fn module_load(_: &mut Cx, _: Args) -> Result<(), CmdError> {
    Err(CmdError::new("ERR MODULE command not allowed: this server takes no modules."))
}

/// MODULE HELP
fn module_help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    reply_help(cx.out, "MODULE", &["LIST", "    Return a list of loaded modules."]);
    Ok(())
}
