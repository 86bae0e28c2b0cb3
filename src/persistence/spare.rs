//! Loads single partitions from a member's snapshots, as copies that a restart may go on from.
//!
//! At its start, a node loads from its kept files what the latest one lacks. A running node loads what a primary asks it
//! for: the holders of a partition may all die before they have saved it. Nothing else of these files is applied, and other
//! partitions are served meanwhile.

use crate::config::id;
use crate::engine::replay::Replayer;
use crate::ordered::VecMap;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::{Dbs, Partition, PartitionSet};
use crate::state::replication::Role;
use crate::state::replication::restored::{self, Description, Restored, Source};
use crate::state::stats::WorkerStats;
use crate::state::{State, unix_ms};
use crate::store::db::Tombstone;
use crate::store::rdb::file::{Access, FileReader, Item, Key, tombstones};
use crate::store::table::Keyed;
use std::error::Error;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

const BUFFER_BYTES: usize = 256 << 10;

/// Loads each of the `wanted` partitions of which this node has no copy in memory from the latest file of `cluster` that
/// has it. After an error, that file no longer counts.
pub(crate) fn load(state: &State, cluster: u64, wanted: PartitionSet) -> Result<(), String> {
    let files = state.snapshots.files.lock().all.clone();
    for (path, copies) in files.iter().rev() {
        let is_lacking = |number: &u8| {
            copies[usize::from(*number)].is_some()
                && state.keyspace.enter_unless_scripted(*number).is_some_and(|own| is_vacant(&own))
        };
        let lacking: Vec<u8> = wanted.iter().filter(is_lacking).collect();
        if lacking.is_empty() {
            continue;
        }
        tracing::info!("loading {} partitions from {}", lacking.len(), path.display());
        if let Err(why) = load_file(state, cluster, path, &lacking) {
            state.snapshots.files.lock().all.retain(|(other, _)| other != path);
            return Err(format!("cannot load {}: {why}", path.display()));
        }
    }
    Ok(())
}

/// Whether a partition has no copy, and is not being sent one.
fn is_vacant(partition: &Partition) -> bool {
    let own = partition.replication.as_deref();
    own.is_some_and(|own| !own.is_whole && (own.stream == 0 || own.role == Role::Promoting))
}

fn load_file(state: &State, cluster: u64, path: &Path, numbers: &[u8]) -> Result<(), Box<dyn Error>> {
    let (mut description, copies) = read(state, cluster, path, numbers)?;
    let (mut replayer, stats) = (Replayer::new(state), WorkerStats::default());
    for (number, dbs) in copies {
        let Some((last, ledger)) = description.copies[usize::from(number)].take() else { continue };
        let entered = state.keyspace.enter_unless_scripted(number);
        let Some(mut partition) = entered.filter(|own| is_vacant(own)) else { continue };
        partition.empty(&state.lazyfree);
        partition.dbs = dbs;
        let Some(own) = &mut partition.replication else { continue };
        own.begin_at(last);
        own.completions.restart(state.cluster.now_ns());
        own.restored = Some(Restored {
            source: Source::Snapshot,
            behind_since_ns: None,
            sharding: description.sharding,
        });
        let unreplicated = own.unreplicated;
        partition.discard_unreplicated(unreplicated, &state.lazyfree);
        replayer
            .apply_and_hold(state, &stats, number, partition, &ledger)
            .or(Err("its field shoal-copies is damaged"))?
            .withhold_pending_writes();
    }
    Ok(())
}

/// Reads the partitions with these `numbers`. The description precedes the keys and the tombstones.
fn read(
    state: &State,
    cluster: u64,
    path: &Path,
    numbers: &[u8],
) -> Result<(Description, VecMap<u8, Dbs>), Box<dyn Error>> {
    let (keyspace, limits, now_ms) = (&state.keyspace, crate::engine::encoding::limits(state), unix_ms());
    let mut copies: VecMap<_, _> =
        numbers.iter().map(|at| (*at, Dbs::new(keyspace.max_databases()))).collect();
    let mut description = Description::of_all(keyspace.sharding().unsharded);
    let input = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    // The file that the cluster was founded with may have been loaded so.
    let mut reader = FileReader::open(input)
        .map_err(|error| error.to_string())?
        .verifying(state.config.flag(id::RDBCHECKSUM))
        .skipping_unknown(true);
    while let Some(item) = super::load::next_item(state, &mut reader).map_err(|error| error.to_string())? {
        let mut keys = Vec::new();
        match item {
            _ if state.is_stopping() => return Err("the node stops".into()),
            Item::Aux { name, value } if name == restored::FIELD => {
                description = Some(Description::read(&value)?)
                    .filter(|it| it.cluster == cluster)
                    .unwrap_or(description);
            }
            Item::Aux { name, value } if name == tombstones::FIELD => {
                for (db, key, until_ms, displaced) in tombstones::read(&value)? {
                    let dbs = copies
                        .get_mut(&displaced.unwrap_or_else(|| description.sharding.partition_of(db, key)));
                    if let Some(table) = dbs.and_then(|dbs| dbs.get_mut(db)) {
                        table.put_remains(Tombstone { until_ms, run: 0 }.entry(key), now_ms);
                    }
                }
            }
            Item::Keys(batch) => keys.extend(batch.decode(&limits)),
            Item::Decoded(key) => keys.push(Ok(key)),
            _ => {}
        }
        for key in keys {
            let Key { db, mut entry, access: Access { idle_s, frequency }, displaced, .. } =
                key.map_err(|error| error.to_string())?;
            let number = displaced.unwrap_or_else(|| description.sharding.partition_of(db, entry.key()));
            let Some(dbs) = copies.get_mut(&number) else { continue };
            entry.set_clock(Recorder::of(state, db).restored(idle_s, frequency, now_ms));
            if entry.cas() != 0 {
                state.versions.observe(number, entry.cas());
            }
            dbs.get_mut(db).ok_or("a key is in a database beyond `databases`")?.insert(entry, now_ms);
        }
        crate::memory::report();
    }
    Ok((description, copies))
}
