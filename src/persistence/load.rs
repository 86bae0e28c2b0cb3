//! Loads an RDB file into the partitions: the calling thread reads it, and one thread for each worker decodes the keys
//! and files them. Nobody is told of them: no client, no subscriber and no replica.

use super::{settings, tombstones};
use crate::command::script::function;
use crate::config::cache::{MAX_CACHES, POLICIES};
use crate::config::id;
use crate::state::keyspace::access::Recorder;
use crate::state::snapshots::Load;
use crate::state::{State, unix_ms};
use crate::store::rdb::Leniency;
use crate::store::rdb::file::{Access, Batch, FileReader, Item, Key, quoted};
use crate::store::table::Keyed;
use crossbeam::channel::{Sender, bounded};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// How often the log tells the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 256 << 10;
/// What a table takes for each entry.
const TABLE_BYTES: usize = 11;
/// The keys may take this many tenths of `maxmemory`: a node that was full when it saved them must be able to start.
const TOLERATED_TENTHS: usize = 11;

/// What is done with a field that is not the loader's own; an error ends the loading.
pub(crate) type OnAux<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), String>;

/// What is loaded, and how.
#[derive(Clone, Copy, Default)]
pub(crate) struct Source<'a> {
    /// The name of the file, for messages.
    pub(crate) name: &'a str,
    /// Its length; 0 if that is not known.
    pub(crate) bytes: u64,
    /// Whether all keys are needed: those that have expired, and those that could be evicted.
    pub(crate) keeps_expired: bool,
    /// Whether its keys and libraries replace those of the same names, which is an error otherwise.
    pub(crate) replaces: bool,
}

/// [`read`] for the file at `path`, which gives `source` its name and length.
pub(crate) fn file(state: &State, path: &Path, source: Source<'_>, on_aux: OnAux<'_>) -> Result<(), String> {
    let name = &path.display().to_string();
    let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (bytes, file) = opened.map_err(|error| format!("cannot load {name}: {error}"))?;
    read(state, BufReader::with_capacity(BUFFER_BYTES, file), Source { name, bytes, ..source }, on_aux)
}

/// Loads the file at the beginning of `input`, and leaves there what follows it. The error names the file, the offset and
/// the cause; some keys may have been loaded by then.
pub(crate) fn read(
    state: &State,
    input: impl BufRead,
    source: Source<'_>,
    on_aux: OnAux<'_>,
) -> Result<(), String> {
    let (began, name) = (Instant::now(), source.name);
    tracing::info!("loading {name}");
    state.snapshots.status().load =
        Load { since_ms: unix_ms(), total_bytes: source.bytes, ..Load::default() };
    let loader = Loader {
        state,
        source,
        error: OnceLock::new(),
        bytes: Default::default(),
        of_caches: [const { AtomicUsize::new(0) }; MAX_CACHES],
    };
    let threads = state.config.workers();
    let (batches, queue) = bounded::<Batch>(2 * threads);
    std::thread::scope(|scope| {
        for (queue, loader) in std::iter::repeat_n((queue, &loader), threads) {
            let decode = move || queue.iter().for_each(|batch| loader.note(loader.decode(&batch)));
            let thread = std::thread::Builder::new().name("load".into()).spawn_scoped(scope, decode);
            loader.note(thread.map(drop).map_err(|error| format!("cannot start a thread: {error}")));
        }
        loader.note(loader.read(input, batches, on_aux));
    });
    if let Some(why) = loader.error.get() {
        return Err(format!("cannot load {name}: {why}"));
    }
    let Load { keys, expired, evicted, .. } = state.snapshots.status().load;
    if evicted > 0 {
        tracing::warn!("{evicted} keys of {name} are left out, as they exceed maxmemory and may be evicted");
    }
    let seconds = began.elapsed().as_secs_f64();
    tracing::info!(
        "DB loaded from disk: {seconds:.3} seconds, {keys} keys of {name}; {expired} more had expired"
    );
    Ok(())
}

struct Loader<'a> {
    state: &'a State,
    source: Source<'a>,
    /// The first error.
    error: OnceLock<String>,
    /// The memory of the keys so far that the eviction policy may not evict, and of all.
    bytes: [AtomicUsize; 2],
    /// The same for each cache with a quota, by database.
    of_caches: [AtomicUsize; MAX_CACHES],
}

impl Loader<'_> {
    fn note(&self, outcome: Result<(), String>) {
        if let Err(why) = outcome {
            let _ = self.error.set(why);
        }
    }

    fn check_going_on(&self) -> Result<(), String> {
        if self.state.is_stopping() || self.error.get().is_some() {
            Err("the node stops".into())
        } else {
            Ok(())
        }
    }

    fn read(&self, input: impl BufRead, batches: Sender<Batch>, on_aux: OnAux<'_>) -> Result<(), String> {
        let (state, Source { name, bytes, .. }) = (self.state, self.source);
        let any_version = state.config.choice(id::RDB_VERSION_CHECK) == "relaxed";
        let leniency = Leniency { any_version, any_checksum: !state.config.flag(id::RDBCHECKSUM) };
        let mut reader = FileReader::open_leniently(input, leniency).map_err(|error| error.to_string())?;
        let mut told = Instant::now();
        while let Some(item) = reader.next().map_err(|error| error.to_string())? {
            self.check_going_on()?;
            let done = match item {
                Item::Keys(batch) => batches.send(batch).map_err(|_| "no thread is left to decode it".into()),
                Item::Aux { name, value } if name == settings::DIRECTIVE_FIELD => {
                    settings::apply(state, &value)
                }
                Item::Aux { name, value } if name == tombstones::FIELD => tombstones::load(state, &value),
                Item::Aux { name, value } => on_aux(&name, &value),
                Item::Library(source) => function::load_saved(state, &source, self.source.replaces),
                Item::ModuleData(module) => {
                    tracing::warn!(
                        "{name} has settings or indexes of the module type {module}, which are left out"
                    );
                    Ok(())
                }
            };
            let offset = reader.offset();
            done.map_err(|why| format!("before offset {offset}: {why}"))?;
            state.snapshots.status().load.bytes = offset;
            if told.elapsed() >= PROGRESS_INTERVAL {
                let keys = state.snapshots.status().load.keys;
                let percent = (offset * 100)
                    .checked_div(bytes)
                    .map_or(String::new(), |percent| format!("{percent} %, "));
                tracing::info!("loading {name}: {percent}{offset} bytes, {keys} keys");
                told = Instant::now();
            }
        }
        Ok(())
    }

    fn decode(&self, batch: &Batch) -> Result<(), String> {
        let (config, now_ms, mut counts) = (&self.state.config, unix_ms(), Load::default());
        let limits = crate::engine::encoding::limits(self.state);
        let (delay, limit) =
            (Duration::from_micros(config.size(id::KEY_LOAD_DELAY) as u64), config.size(id::MAXMEMORY));
        let keeps_expired = self.source.keeps_expired || config.flag(id::IMPORT_MODE);
        for key in batch.decode(&limits) {
            self.check_going_on()?;
            let mut key = key.map_err(|error| error.to_string())?;
            let offset = key.offset;
            let at_offset = |why| format!("at offset {offset}: {why}");
            if key.entry.is_expired(now_ms) && !key.entry.is_locked(now_ms) && !keeps_expired {
                counts.expired += 1;
            } else if limit > 0 && !self.has_room(&key, limit).map_err(at_offset)? {
                counts.evicted += 1;
            } else {
                let Access { idle_s, frequency } = key.access;
                key.entry.set_clock(Recorder::of(self.state, key.db).restored(idle_s, frequency, now_ms));
                self.insert(key, now_ms).map_err(at_offset)?;
                counts.keys += 1;
            }
            if !delay.is_zero() {
                std::thread::sleep(delay);
            }
        }
        crate::memory::report();
        let load = &mut self.state.snapshots.status().load;
        load.keys += counts.keys;
        load.expired += counts.expired;
        load.evicted += counts.evicted;
        Ok(())
    }

    /// Counts the memory of `key`; false if it is to be left out, as it exceeds `limit` and could be evicted.
    fn has_room(&self, key: &Key, limit: usize) -> Result<bool, String> {
        let State { caches, config, .. } = self.state;
        let (policy, bytes) =
            (POLICIES[caches.policy(config, key.db)], key.entry.memory_bytes() + TABLE_BYTES);
        let is_evictable = policy.starts_with("allkeys")
            || policy.starts_with("volatile") && key.entry.expires_at().is_some();
        let exceeds = |sum: &AtomicUsize, limit: usize| {
            (sum.fetch_add(bytes, Ordering::Relaxed) + bytes) / TOLERATED_TENTHS > limit / 10
        };
        let [pinned, all] = &self.bytes;
        if !is_evictable && exceeds(pinned, limit) {
            return Err(format!(
                "the keys take more than maxmemory, {limit} bytes, and maxmemory-policy {policy} does not evict them"
            ));
        }
        let is_over = match (exceeds(all, limit), caches.quota(key.db)) {
            (is_over, 0) => is_over,
            (_, quota) => exceeds(&self.of_caches[key.db], quota),
        };
        let is_left_out = is_over && is_evictable && !self.source.keeps_expired;
        if is_left_out {
            all.fetch_sub(bytes, Ordering::Relaxed);
        }
        Ok(!is_left_out)
    }

    fn insert(&self, Key { db, entry, .. }: Key, now_ms: i64) -> Result<(), String> {
        let keyspace = &self.state.keyspace;
        if db >= keyspace.databases() {
            let (key, databases) = (quoted(entry.key()), keyspace.databases());
            return Err(format!("key {key} is in database {db}, but `databases` is only {databases}"));
        }
        let number = keyspace.partition_of(db, entry.key());
        let mut partition = keyspace.enter(number);
        if entry.cas() != 0 {
            self.state.versions.observe(number, entry.cas());
        }
        match partition.dbs[db].insert(entry, now_ms) {
            Some(old) if !self.source.replaces => Err(format!("key {} is there twice", quoted(old.key()))),
            _ => Ok(()),
        }
    }
}
