//! The statistics and the slow commands of all nodes.

use super::browser::may_read_everything;
use super::{Answer, shown};
use crate::admin::info;
use crate::admin::session::{Session, bytes, field, items, number, pairs, text};
use crate::engine::table::{self, command::Group};
use crate::ordered::ColdSort;
use axum::{Extension, Json};
use serde_json::json;
use shoal_protocol::resp::{OwnedArgs, Reply};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// How many slow commands are shown.
const SLOW_COMMANDS: usize = 20;
/// The commands of the dashboard and the metrics, whose times say nothing about those of clients.
const OWN_COMMANDS: [&[u8]; 10] = [
    b"info",
    b"cluster|each",
    b"latency|histogram",
    b"slowlog|get",
    b"item.locks",
    b"item.peek",
    b"client|list",
    b"cluster|region",
    b"bigkeys",
    b"hotkeys|get",
];

/// GET /api/nodes
pub(super) async fn statistics(Extension(session): Extension<Session>) -> Answer {
    let mut commands = session.connect(0)?;
    let histogram = ["LATENCY", "HISTOGRAM"];
    let infos = commands.run_on_each(&info::REQUEST).await?;
    let histograms =
        if session.may(0, &histogram) { commands.run_on_each(&histogram).await? } else { Vec::new() };
    let node = |(address, reply): &(String, Reply)| match reply {
        Reply::Error(why) => json!({ "address": address, "error": text(why) }),
        _ => {
            let times =
                histograms.iter().find(|(other, reply)| other == address && matches!(reply, Reply::Array(_)));
            json!({
                "address": address,
                "info": info::to_json(&text(bytes(reply))),
                "latency_us": times.map(|(_, reply)| latencies(reply)),
            })
        }
    };
    Ok(Json(json!({ "nodes": infos.iter().map(node).collect::<Vec<_>>() })))
}

/// From the reply to LATENCY HISTOGRAM: for each bound in us, how many commands took at most so long, and longer than
/// the bound before.
fn latencies(reply: &Reply) -> BTreeMap<i64, i64> {
    let mut counts = BTreeMap::new();
    for (_, command) in pairs(reply).filter(|(name, _)| !OWN_COMMANDS.contains(&bytes(name))) {
        let mut shorter = 0;
        for (bound, up_to) in pairs(field(command, "histogram_usec")) {
            *counts.entry(number(bound)).or_default() += number(up_to) - shorter;
            shorter = number(up_to);
        }
    }
    counts
}

/// GET /api/slowlog
pub(super) async fn slow_commands(Extension(session): Extension<Session>) -> Answer {
    let logs = session.connect(0)?.run_on_each(&["SLOWLOG", "GET", &SLOW_COMMANDS.to_string()]).await?;
    // An entry does not tell its database, and a script may store its arguments under any key.
    let sees_values = may_read_everything(&session);
    let mut all = Vec::new();
    for (node, log) in &logs {
        for entry in items(log) {
            let [_, time, duration, args, client, name, ..] = items(entry) else { continue };
            all.push(json!({
                "node": node,
                "time": number(time),
                "duration_us": number(duration),
                "command": visible_words(&session, sees_values, args),
                "client": shown(bytes(client)),
                "client_name": shown(bytes(name)),
            }));
        }
    }
    all.cold_sort_by_key(|entry| Reverse(entry["time"].as_i64()));
    all.truncate(SLOW_COMMANDS);
    Ok(Json(json!({ "commands": all })))
}

/// The words of a `logged` command. Unless the user `sees_values`, these are only its name and the user's own keys.
fn visible_words(session: &Session, sees_values: bool, logged: &Reply) -> Vec<String> {
    let words: OwnedArgs = items(logged).iter().map(bytes).collect();
    let args = words.as_args();
    let command = args.get(0).and_then(|_| table::find_any_count(args)).map(|row| row.command);
    let is_message = command.is_some_and(|command| command.group == Group::PubSub);
    let sees_all = if is_message { session.may(0, &["PSUBSCRIBE", "*"]) } else { sees_values };
    let has_subcommand =
        args.get(0).and_then(table::by_name).is_some_and(|row| !row.command.subcommands.is_empty());
    let name_words = 1 + usize::from(has_subcommand);
    let mut keys = Vec::new();
    // The log may have cut the command short.
    if let Some(command) = command.filter(|command| command.takes(args.len())) {
        command.keys.iter().for_each(|spec| _ = spec.visit(args, &mut |at| keys.push(at)));
    }
    let word = |(at, arg)| {
        let is_own_key = || keys.contains(&at) && session.may_find(0, &["SLOWLOG", "GET"], arg);
        if sees_all || at < name_words || is_own_key() { shown(arg) } else { "(redacted)".into() }
    };
    args.iter().enumerate().map(word).collect()
}
