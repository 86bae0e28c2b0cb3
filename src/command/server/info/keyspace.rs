//! The section of INFO on databases. It counts the keys that DBSIZE counts, without waiting for another node.

use crate::engine::place::redirect::redirects;
use crate::engine::table::command::Cx;
use crate::state::cluster::key_counts::{Counts, PartitionCount};
use std::io::Write;

/// Appends a line for each database that has keys.
pub(super) fn keyspace(cx: &mut Cx, text: &mut Vec<u8>) {
    for (db, figures) in databases(cx).into_iter().enumerate() {
        if figures.keys > 0 {
            let _ = write!(
                text,
                "db{db}:keys={},expires={},avg_ttl={},keys_with_volatile_items={}\r\n",
                figures.keys,
                figures.volatile,
                figures.left_ms.checked_div(figures.samples).unwrap_or(0),
                figures.fielded
            );
        }
    }
}

/// Statistics of a database.
#[derive(Clone, Copy, Default)]
struct DbFigures {
    keys: usize,
    /// Number of keys with an expiry.
    volatile: usize,
    /// Number of hashes with expiring fields.
    fielded: usize,
    /// Number of keys in the sample of TTLs, one per partition.
    samples: u64,
    /// Total of the sampled TTLs.
    left_ms: u64,
}

fn databases(cx: &mut Cx) -> Vec<DbFigures> {
    let is_whole = cx.state.cluster.is_on() && !redirects(cx.state);
    let mut counts = if is_whole { cx.state.key_counts.all() } else { Counts::new() };
    cx.keys.look_at_numbered(|number, partition| drop(counts.insert(number, PartitionCount::of(partition))));
    let mut all = vec![DbFigures::default(); cx.state.keyspace.databases()];
    for count in counts.values().flat_map(|partition| &partition.dbs) {
        let Some(figures) = all.get_mut(count.db) else { continue };
        figures.keys += count.keys;
        figures.volatile += count.volatile;
        figures.fielded += count.fielded;
        if let Some(at) = count.sample_ms {
            figures.samples += 1;
            figures.left_ms =
                figures.left_ms.saturating_add(u64::try_from(at.saturating_sub(cx.keys.now_ms)).unwrap_or(0));
        }
    }
    all
}
