//! The section of INFO on databases. It counts the keys that DBSIZE counts, without waiting for another node.

use crate::engine::place::redirect::acts_as_shard;
use crate::engine::place::upstream::description;
use crate::engine::table::command::Cx;
use crate::state::cluster::key_counts::DbCount;
use crate::state::keyspace::partition::PARTITIONS;
use crate::state::upstream::description::Subject;
use std::io::Write;
use std::sync::Arc;

/// Appends a line for each database that has keys.
pub(super) fn keyspace(cx: &mut Cx, text: &mut Vec<u8>) {
    let (servers, upstreams) = (description(cx.state, cx.client, Subject::Info), &cx.state.upstreams);
    let selected = upstreams.of(cx.client.db);
    for (db, mut figures) in databases(cx).into_iter().enumerate() {
        if let Some((servers, selected)) = servers.as_ref().zip(selected.as_ref())
            && upstreams.of(db).is_some_and(|own| Arc::ptr_eq(&own, selected))
        {
            let (keys, volatile, left_ms) = servers.keys(selected.settings.db.unwrap_or(db));
            figures = DbFigures {
                keys: keys as usize,
                volatile: volatile as usize,
                fielded: 0,
                samples: 1,
                left_ms,
            };
        }
        if figures.keys > 0 {
            let _ = write!(
                text,
                "db{db}:keys={},expires={},avg_ttl={},subexpiry={3},keys_with_volatile_items={3}\r\n",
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
    let now_ms = cx.keys.now_ms;
    let mut all = vec![DbFigures::default(); cx.state.keyspace.databases()];
    let mut add = |count: DbCount| {
        let Some(figures) = all.get_mut(count.db) else { return };
        figures.keys += count.keys;
        figures.volatile += count.volatile;
        figures.fielded += count.fielded;
        if let Some(at) = count.sample_ms {
            figures.samples += 1;
            figures.left_ms =
                figures.left_ms.saturating_add(u64::try_from(at.saturating_sub(now_ms)).unwrap_or(0));
        }
    };
    let mut is_counted = [false; PARTITIONS];
    cx.keys.look_at_numbered(|number, partition| {
        is_counted[usize::from(number)] = true;
        DbCount::all_of(partition).for_each(&mut add);
    });
    if cx.state.cluster.is_on() && !acts_as_shard(cx.state, &cx.client.shared) {
        for (number, partition) in cx.state.key_counts.all() {
            if !is_counted[usize::from(number)] {
                partition.dbs.into_iter().for_each(&mut add);
            }
        }
    }
    all
}
