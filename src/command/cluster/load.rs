//! The table of CLUSTER STATUS with each node's memory, keys and requests.

use super::health::Health;
use super::view::View;
use crate::command::server::info::human;
use crate::engine::table::command::Cx;
use crate::state::State;
use crate::state::cluster::key_counts::{Counts, PartitionCount};
use crate::state::cluster::load::Load;

const HEADINGS: [&str; 6] = ["memory", "maxmemory", "keys", "clients", "requests/s", "requests"];

/// Writes the table of a cluster. Members that have not told their figures lately have dashes.
pub(super) fn describe(state: &State, health: &Health, text: &mut String) {
    let (cluster, map, counts) = (&state.cluster, &health.map, counts(state));
    text.push('\n');
    write_row("address", HEADINGS.map(String::from), text);
    for member in map.members.values() {
        let load = if member.id == cluster.me() {
            Some(Load::of(state))
        } else {
            cluster.loads.of(member.id, cluster.now_ns()).filter(|_| health.is_up(member.id))
        };
        let served = counts.iter().filter(|(number, _)| map.primary(**number) == Some(member.id));
        let cells = load.map(|load| cells(load, served.map(|(_, count)| count)));
        let address = member.address();
        write_row(&address, cells.unwrap_or_else(|| HEADINGS.map(|_| "-".into())), text);
    }
}

/// Writes the table of a node that is alone.
pub(super) fn describe_alone(cx: &Cx, text: &mut String) {
    text.push('\n');
    write_row("address", HEADINGS.map(String::from), text);
    write_row(&View::of(cx).own_address(), cells(Load::of(cx.state), counts(cx.state).values()), text);
}

/// The keys of all partitions. A partition that stays locked keeps its last count, as a script may hold it for long.
fn counts(state: &State) -> Counts {
    let mut counts = state.key_counts.all();
    for number in 0..=u8::MAX {
        if let Some(mut partition) = state.keyspace.try_enter(number).filter(|partition| partition.is_led()) {
            counts.insert(number, PartitionCount::of(&mut partition));
        }
    }
    counts
}

fn cells<'c>(load: Load, served: impl Iterator<Item = &'c PartitionCount>) -> [String; 6] {
    let keys: usize = served.flat_map(|partition| &partition.dbs).map(|db| db.keys).sum();
    [
        human(load.used_bytes),
        if load.max_bytes == 0 { "none".into() } else { human(load.max_bytes) },
        keys.to_string(),
        load.clients.to_string(),
        load.requests_per_s.to_string(),
        load.requests.to_string(),
    ]
}

fn write_row(address: &str, cells: [String; 6], text: &mut String) {
    *text += &format!("{address:<21}");
    cells.iter().for_each(|cell| *text += &format!("  {cell:>10}"));
    text.push('\n');
}
