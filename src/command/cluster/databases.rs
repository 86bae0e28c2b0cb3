//! The part of CLUSTER STATUS that says where each database lies, and why.

use crate::cluster::metadata::Metadata;
use crate::cluster::regions::Regions;
use crate::cluster::spreading::Spreading;
use crate::ordered::VecSet;
use crate::state::State;

/// Writes a line for each database about which anything has been decided, and one for the others.
pub(super) fn describe(state: &State, map: &Metadata, text: &mut String) {
    let (count, unsharded) = (state.keyspace.databases(), state.keyspace.unsharded());
    if (0..count).all(|db| unsharded.contains(db)) {
        *text += "each database lies on one node, by the setting `sharded`: see CLUSTER REGION LIST\n";
        return;
    }
    let table = unsharded.added_to(Regions::of(map), count);
    let recorded = Spreading::databases(map).filter(|_| state.makes_regions());
    let named: VecSet<usize> = table.iter().map(|region| region.db).chain(recorded).collect();
    for db in named.iter().copied() {
        *text += &format!("database {db} {}\n", place(state, map, &table, db));
    }
    if state.makes_regions() && Spreading::databases(map).next().is_some() {
        *text += "these reasons are those of the last decision; requests that span partitions bring a new one in about 20 minutes at most\n";
    }
    let others = if named.is_empty() { "all databases" } else { "all other databases" };
    *text += &format!("{others} are spread: {}\n", usual_reason(state));
}

fn usual_reason(state: &State) -> &'static str {
    if state.makes_regions() { "few of their requests span partitions" } else { "automatic regions are off" }
}

fn place(state: &State, map: &Metadata, table: &Regions, db: usize) -> String {
    let regions = table.of_database(db);
    let why_spread = || match Spreading::of(map, db) {
        _ if regions.iter().any(|region| !region.is_automatic && !region.is_ending) => {
            "it has regions that were made by hand".into()
        }
        Some(record) => record.why,
        None => "few of its requests span partitions".into(),
    };
    let Some(whole) = table.get(db, b"") else {
        return match regions.len() {
            0 => format!("is spread: {}", why_spread()),
            1 => format!("is spread, apart from one region: {}", why_spread()),
            count => format!("is spread, apart from {count} regions: {}", why_spread()),
        };
    };
    if whole.is_ending {
        return format!("is being spread: {}", why_spread());
    }
    let why = match whole.is_automatic {
        _ if state.keyspace.unsharded().contains(db) => "it is set to be unsharded",
        true => "it is small, and its requests often span partitions",
        false => "it is a region that was made by hand",
    };
    let node =
        map.primary(whole.home()).map_or_else(|| "no node".into(), |node| format!("node {}", map.name(node)));
    format!("{} {node}: {why}", if whole.is_complete() { "lies on" } else { "moves to" })
}
