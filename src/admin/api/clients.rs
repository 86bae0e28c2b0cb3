//! The clients of all nodes. There may be tens of thousands, so they are counted by application, and only a few are listed.

use super::{Answer, Parameters, shown};
use crate::admin::session::{CLIENT_NAME, Failure, Session, bytes};
use crate::ordered::ColdSort;
use crate::text::address::Address;
use axum::extract::Query;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_protocol::resp::Reply;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// How many connections are listed, and how many groups.
const ROWS: usize = 20;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Selection {
    /// Text that a client's line of CLIENT LIST must contain.
    filter: String,
    sort: SortKey,
}

/// What the listed connections have most of.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SortKey {
    #[default]
    Requests,
    Memory,
    Idle,
}

/// A line of CLIENT LIST, and the node that has written it.
struct Line<'a> {
    node: &'a str,
    text: &'a str,
}

impl<'a> Line<'a> {
    fn field(&self, name: &str) -> &'a str {
        self.text.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    fn number(&self, name: &str) -> u64 {
        self.field(name).parse().unwrap_or(0)
    }

    fn describe(&self) -> Value {
        let text = |name| shown(self.field(name).as_bytes());
        json!({
            "node": self.node,
            "id": self.number("id"),
            "address": text("addr"),
            "name": text("name"),
            "user": text("user"),
            "db": self.number("db"),
            "flags": text("flags"),
            "command": text("cmd"),
            "age_s": self.number("age"),
            "idle_s": self.number("idle"),
            "requests": self.number("tot-cmds"),
            "bytes": self.number("tot-mem"),
        })
    }
}

/// GET /api/clients?filter=text&sort=requests
pub(super) async fn list(Extension(session): Extension<Session>, selection: Parameters<Selection>) -> Answer {
    let Query(selection) = selection?;
    let lists = session.connect(0)?.run_on_each(&["CLIENT", "LIST"]).await?;
    // Health checks must not wait while megabytes are taken apart.
    let summary = tokio::task::spawn_blocking(move || summarize(&lists, &selection)).await;
    summary.map(Json).map_err(|error| Failure::unavailable(error.to_string()))
}

fn summarize(lists: &[(String, Reply)], selection: &Selection) -> Value {
    let (silent, answered): (Vec<_>, Vec<_>) =
        lists.iter().partition(|(_, list)| matches!(list, Reply::Error(_)));
    let texts: Vec<_> =
        answered.iter().map(|(node, list)| (node, String::from_utf8_lossy(bytes(list)))).collect();
    let mut lines: Vec<Line> =
        texts.iter().flat_map(|(node, list)| list.lines().map(|text| Line { node, text })).collect();
    // The dashboard's own connections have no socket, so no client can hide behind their name.
    lines.retain(|line| line.field("name") != CLIENT_NAME || line.number("fd") != 0);
    let count = lines.len();
    lines.retain(|line| line.text.contains(&selection.filter));
    let figure = match selection.sort {
        SortKey::Requests => "tot-cmds",
        SortKey::Memory => "tot-mem",
        SortKey::Idle => "idle",
    };
    lines.cold_sort_by_cached_key(|line| Reverse(line.number(figure)));
    json!({
        "count": count,
        "matching": lines.len(),
        "groups": largest_groups(&lines),
        "clients": lines.iter().take(ROWS).map(Line::describe).collect::<Value>(),
        "silent": silent.iter().map(|(node, _)| node.as_str()).collect::<Value>(),
    })
}

/// Counts the connections that have the same host, user and library.
fn largest_groups(lines: &[Line]) -> Value {
    let mut counts = BTreeMap::<[&str; 3], usize>::new();
    for line in lines {
        let host = Address::host_of(line.field("addr"));
        *counts.entry([host, line.field("user"), line.field("lib-name")]).or_default() += 1;
    }
    let mut groups = Vec::from_iter(counts);
    groups.cold_sort_by_key(|(_, count)| Reverse(*count));
    let describe = |(names, count): ([&str; 3], usize)| {
        let [host, user, library] = names.map(|name| shown(name.as_bytes()));
        json!({ "host": host, "user": user, "library": library, "count": count })
    };
    groups.into_iter().take(ROWS).map(describe).collect()
}
