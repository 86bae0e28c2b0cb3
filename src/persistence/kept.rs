//! Opens the files `dbfilename.kept-N`, which members of 0.4.0 and before have written if they had snapshots but no log.
//!
//! Each is an earlier snapshot with partitions that have moved away since, and may be their last saved copy. They count only
//! beside the snapshot that followed them: an operator who moves that away wants the node to start empty.

use super::{file, origin};
use crate::config::id;
use crate::engine::replay::Replayer;
use crate::ordered::{ColdSort, VecMap};
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::Dbs;
use crate::state::replication::restored::{self, Description, Restored, Source};
use crate::state::stats::WorkerStats;
use crate::state::{State, unix_ms};
use crate::store::db::Tombstone;
use crate::store::rdb::file::{Access, FileReader, Item, Key, tombstones};
use crate::store::table::Keyed;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

const BUFFER_BYTES: usize = 256 << 10;

/// The kept files beside the snapshot at `path`, the newest first.
fn paths(path: &Path) -> io::Result<Vec<PathBuf>> {
    let prefix = path.with_added_extension("kept-").into_os_string();
    let mut paths = Vec::new();
    for entry in fs::read_dir(file::directory_of(path))? {
        let found = path.with_file_name(entry?.file_name());
        let digits = found.as_os_str().as_encoded_bytes().strip_prefix(prefix.as_encoded_bytes());
        let number = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse::<u64>().ok());
        paths.extend(number.map(|number| (number, found)));
    }
    paths.cold_sort();
    Ok(paths.into_iter().rev().map(|(_, path)| path).collect())
}

/// Those of the [`paths`] that belong to `cluster`.
pub(super) fn of_cluster(state: &State, cluster: u64, path: &Path) -> Result<Vec<PathBuf>, String> {
    let mut own = Vec::new();
    for kept in paths(path).map_err(|error| format!("cannot look beside {}: {error}", path.display()))? {
        if origin::is_of_cluster(state, &kept, cluster)? {
            own.push(kept);
        }
    }
    Ok(own)
}

/// Loads the partitions that the snapshot at `path` has lacked, each from the newest kept file that has it.
pub(super) fn load(state: &State, cluster: u64, path: &Path) -> Result<(), String> {
    for kept in of_cluster(state, cluster, path)? {
        let is_lacking =
            |number: &u8| state.keyspace.enter(*number).replication.as_ref().is_some_and(|own| !own.is_whole);
        let lacking: Vec<u8> = (0..=u8::MAX).filter(is_lacking).collect();
        tracing::info!("looking for {} partitions in {}", lacking.len(), kept.display());
        load_file(state, cluster, &kept, &lacking)
            .map_err(|why| format!("cannot load {}: {why}", kept.display()))?;
    }
    Ok(())
}

/// Removes the kept files of a member whose snapshot at `path` has been replaced.
pub(super) fn remove(path: &Path) {
    paths(path).unwrap_or_default().iter().for_each(|kept| file::discard(kept));
}

fn load_file(state: &State, cluster: u64, path: &Path, numbers: &[u8]) -> Result<(), Box<dyn Error>> {
    let (mut description, copies) = read(state, cluster, path, numbers)?;
    let (mut replayer, stats) = (Replayer::new(state), WorkerStats::default());
    for (number, dbs) in copies {
        let Some((last, ledger)) = description.copies[usize::from(number)].take() else { continue };
        let mut partition = state.keyspace.enter(number);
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
    let mut description = Description::of_all(keyspace.unsharded());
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
