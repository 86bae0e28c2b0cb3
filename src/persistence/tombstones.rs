//! The tombstones of named caches in a snapshot: a field that other servers skip. A restart must not let a slow request
//! bring back a deleted key.

use super::snapshot::Aux;
use crate::state::State;
use crate::state::caches::members;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::Partition;
use crate::state::unix_ms;
use crate::store::db::{Tombstone, is_stale};
use crate::store::table::Keyed;

/// The name of the field. Its value is the version, then the [`Saved`] tombstones in postcard's encoding.
pub(super) const FIELD: &[u8] = b"shoal-tombstones";
const VERSION: u8 = 1;
/// How many remains are looked at, at most: all partitions are locked meanwhile.
const MAX_REMAINS: usize = 100_000;

/// For each tombstone its database, its key and its end as Unix time in ms.
type Saved<'a> = Vec<(usize, &'a [u8], i64)>;

/// The field for these `partitions`, if they have tombstones.
pub(super) fn field<'p>(state: &State, partitions: impl Iterator<Item = &'p Partition>) -> Option<Aux> {
    let dbs: Vec<usize> =
        members(state.caches.named()).filter(|db| state.caches.rules(*db).tombstone_ms > 0).collect();
    let tables = partitions
        .flat_map(|partition| dbs.iter().filter_map(|db| Some((*db, partition.dbs.get(*db)?.remains()?))));
    let remains = tables.flat_map(|(db, table)| table.iter().map(move |entry| (db, entry))).take(MAX_REMAINS);
    let tombstones = remains.filter(|(_, entry)| !is_stale(entry));
    let saved: Saved =
        tombstones.filter_map(|(db, entry)| Some((db, entry.key(), entry.expires_at()?))).collect();
    let value = postcard::to_extend(&saved, vec![VERSION]).ok().filter(|_| !saved.is_empty())?;
    Some((FIELD.to_vec(), value))
}

/// Gives the partitions the tombstones of a field, as far as these have not ended.
pub(super) fn load(state: &State, field: &[u8]) -> Result<(), String> {
    let Some((&VERSION, encoded)) = field.split_first() else {
        return Err("the tombstones are too new".into());
    };
    let saved: Saved = postcard::from_bytes(encoded).map_err(|_| "the tombstones are damaged")?;
    let (keyspace, now_ms) = (&state.keyspace, unix_ms());
    for (db, key, until_ms) in saved {
        if db < keyspace.databases() && until_ms > now_ms {
            let mut remains = Tombstone { until_ms, run: 0 }.entry(key);
            remains.set_clock(Recorder::of(state, db).fresh(now_ms));
            keyspace.enter(keyspace.partition_of(db, key)).dbs[db].put_remains(remains, now_ms);
        }
    }
    Ok(())
}
