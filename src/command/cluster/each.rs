//! CLUSTER EACH: runs a command that concerns a single node on every node. `broadcast/survey.rs` asks them.

use super::view::View;
use crate::command::server::{persistence, shared_settings};
use crate::engine::client::{BackgroundJob, Survey};
use crate::engine::command::{Command, Cx};
use crate::engine::error::CmdError;
use crate::engine::{parse, permission, rename, table};
use crate::state::clients::client_flag;
use shoal_protocol::resp::{Args, OwnedArgs};

/// The commands that may be run, or their containers.
const ALLOWED: &[&str] = &[
    "acl|log",
    "cache|info",
    "cache|list",
    "client|list",
    "cluster|info",
    "cluster|links",
    "cluster|myid",
    "cluster|status",
    "commandlog",
    "config",
    "dbsize",
    "function|stats",
    "info",
    "item.locks",
    "lastsave",
    "latency",
    "memory|doctor",
    "memory|malloc-stats",
    "memory|purge",
    "memory|stats",
    "ping",
    "pubsub",
    "role",
    "slowlog",
    "time",
];

/// CLUSTER EACH command [arg ...]
pub(super) fn each(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let is_embedded = cx.client.shared.has_flag(client_flag::EMBEDDED);
    let renamed = if is_embedded { None } else { rename::resolve(&cx.state.config, args.from(2))? };
    let request = renamed.unwrap_or_else(|| OwnedArgs::from(args.from(2)));
    let row = table::find(request.as_args())?;
    permission::admit_waiting(cx.state, cx.client, row, request.as_args())?;
    check(row.command, request.as_args())?;
    survey(cx, args, Survey::Command(request))
}

/// Fails unless all nodes may run a request side by side.
fn check(command: &Command, args: Args) -> Result<(), CmdError> {
    let name = command.name;
    if name == "monitor" {
        return Err(CmdError::new("ERR use MONITOR EACH to watch all nodes"));
    }
    if !ALLOWED.iter().any(|allowed| name == *allowed || name.split('|').next() == Some(*allowed)) {
        let spell = |name: &str| name.replace('|', " ").to_ascii_uppercase();
        let (name, allowed) = (spell(name), spell(&ALLOWED.join(", ")));
        return Err(CmdError::with(format!("ERR CLUSTER EACH does not run {name}, only {allowed}")));
    }
    let is_shared =
        |name: &[u8]| parse::is(name, "requirepass") || shared_settings::are_shared(&[(name, b"")]);
    if name == "config|set" && args.iter().skip(2).step_by(2).any(is_shared) {
        return Err(CmdError::new("ERR all nodes share that directive: use CONFIG SET without CLUSTER EACH"));
    }
    Ok(())
}

/// Makes the client wait while all nodes are asked.
pub(crate) fn survey(cx: &mut Cx, args: Args, survey: Survey) -> Result<(), CmdError> {
    let cluster = &cx.state.cluster;
    let listed = cluster.map().members.get(&cluster.me()).map(|me| format!("{}:{}", me.host, me.port));
    let own = listed.unwrap_or_else(|| View::of(cx).own_address());
    persistence::leave_to_task(cx, args, BackgroundJob::Survey(survey, own))
}
