//! What clients are told of the nodes' persistence and disks: the table of CLUSTER STATUS with its warnings, and the state of the logs.

use super::health::Health;
use super::verdict::Warnings;
use super::view::View;
use crate::cluster::metadata::{NodeId, Setting};
use crate::cluster::{disks, logged};
use crate::command::server::info::human;
use crate::config::id;
use crate::engine::table::command::Cx;
use crate::state::State;
use crate::state::cluster::load::{Storage, free_disk_bytes};
use std::collections::BTreeMap;

const HEADINGS: [&str; 5] = ["log", "snapshots", "last save", "disk free", "disk"];

/// Whether this node has an append-only log. A gateway goes by its members, unless none has told it lately.
pub(crate) fn has_log(state: &State) -> bool {
    let cluster = &state.cluster;
    if !cluster.is_gateway() {
        return state.wants_log();
    }
    let storage = |node| cluster.loads.storage_of(node, cluster.now_ns());
    let told = Vec::from_iter(cluster.serving_nodes().into_iter().filter_map(storage));
    is_log_ordered(state) || told.is_empty() || told.iter().any(|storage| storage.appendfsync.is_some())
}

/// The number of running members that have yet to complete the first base of a log. That is all without one if it `is_ordered`,
/// and otherwise those that say they want one.
pub(crate) fn logs_to_come(state: &State, is_ordered: bool) -> usize {
    let (cluster, map) = (&state.cluster, state.cluster.map());
    let wants_log = |node: NodeId| {
        let is_told =
            || cluster.loads.storage_of(node, cluster.now_ns()).is_some_and(|it| it.appendfsync.is_some());
        is_ordered || if node == cluster.me() { state.wants_log() } else { is_told() }
    };
    disks::writers(&map).filter(|node| !logged::has_log(&map, *node) && wants_log(*node)).count()
}

/// Whether a command has turned on the logs of all members. Their own reports of that come later than its reply.
pub(crate) fn is_log_ordered(state: &State) -> bool {
    let map = state.cluster.map();
    let agreed = |name: &str| map.settings.get(&Setting::Directive(name.into())).and_then(Option::as_deref);
    agreed(id::APPENDONLY.name()) == Some(b"yes")
        || agreed(id::SAVE.name()).is_some_and(|rules| !rules.is_empty())
}

/// Writes the table of a cluster. Members that have not told lately have dashes.
pub(super) fn describe(
    state: &State,
    health: &Health,
    now_s: i64,
    warnings: &mut Warnings,
    text: &mut String,
) {
    let (cluster, map, failing) = (&state.cluster, &health.map, disks::failing(&health.map));
    let (mut kinds, mut failures) = (BTreeMap::<String, Vec<String>>::new(), String::new());
    text.push('\n');
    write_row("address", HEADINGS.map(String::from), text);
    for member in map.members.values() {
        let storage = if member.id == cluster.me() {
            Some(Storage::of(state, cluster.disk.free_bytes()))
        } else {
            cluster.loads.storage_of(member.id, cluster.now_ns()).filter(|_| health.is_up(member.id))
        };
        let is_avoided = failing.contains(&member.id);
        let cells = storage.as_ref().map(|storage| cells(storage, is_avoided, now_s));
        write_row(&member.address(), cells.unwrap_or_else(|| HEADINGS.map(|_| "-".into())), text);
        let Some(storage) = storage.filter(|_| !member.witness) else { continue };
        kinds.entry(kind(&storage)).or_default().push(member.address());
        if let Some(failure) = &storage.failure {
            let consequence = if disks::writers(map).any(|node| node != member.id) {
                "Nodes that can write take its partitions"
            } else {
                "No other node can take its partitions"
            };
            let address = member.address();
            warnings.write(
                &mut failures,
                &format!("WARNING: the disk of {address} fails: {failure}. {consequence}"),
            );
        }
    }
    *text += &failures;
    if kinds.len() > 1 {
        let each = kinds.iter().map(|(kind, nodes)| format!("{kind} at {}", nodes.join(", ")));
        warnings.write(
            text,
            &format!(
                "WARNING: nodes differ in persistence: {}. Set appendonly, appendfsync and save alike on all",
                each.collect::<Vec<_>>().join("; ")
            ),
        );
    }
}

/// Writes the table of a node that is alone.
pub(super) fn describe_alone(cx: &Cx, now_s: i64, warnings: &mut Warnings, text: &mut String) {
    let storage = Storage::of(cx.state, free_disk_bytes(&cx.state.config));
    text.push('\n');
    write_row("address", HEADINGS.map(String::from), text);
    write_row(&View::of(cx).own_address(), cells(&storage, false, now_s), text);
    if let Some(failure) = &storage.failure {
        warnings.write(text, &format!("WARNING: the disk fails: {failure}"));
    }
}

/// What a node keeps on disk, in words.
fn kind(storage: &Storage) -> String {
    match (&storage.appendfsync, storage.save.as_str()) {
        (None, "") => "none".into(),
        (None, save) => format!("snapshots (save {save})"),
        (Some(policy), "") => format!("a log (appendfsync {policy})"),
        (Some(policy), save) => format!("a log (appendfsync {policy}) and snapshots (save {save})"),
    }
}

/// The row of a node. If it `is_avoided`, the plan gives it no partitions.
fn cells(storage: &Storage, is_avoided: bool, now_s: i64) -> [String; 5] {
    let condition = match storage {
        Storage { failure: Some(_), .. } => "FAILING",
        _ if is_avoided => "recovering",
        Storage { has_save_failed: true, .. } => "save failed",
        _ => "ok",
    };
    [
        // `no` would read as no log.
        storage
            .appendfsync
            .as_deref()
            .map_or("off", |policy| if policy == "no" { "unsynced" } else { policy })
            .into(),
        if storage.save.is_empty() { "off" } else { "on" }.into(),
        storage
            .saved_s
            .map_or_else(|| "never".into(), |saved_s| format!("{} s ago", (now_s - saved_s).max(0))),
        storage.free_bytes.map_or_else(|| "-".into(), |bytes| human(bytes as usize)),
        condition.into(),
    ]
}

fn write_row(address: &str, cells: [String; 5], text: &mut String) {
    *text += &format!("{address:<21}");
    cells.iter().for_each(|cell| *text += &format!("  {cell:>11}"));
    text.push('\n');
}
