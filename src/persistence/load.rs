//! Loads an RDB file into the partitions: the calling thread reads it, and one thread for each worker decodes the keys
//! and files them. Nobody is told of them: no client, no subscriber and no replica.

use super::outline::Outline;
use super::{aside, settings};
use crate::command::script::function;
use crate::config::allowance::{self, Allowance};
use crate::config::cache::{Caches, MAX_CACHES, POLICIES};
use crate::config::id;
use crate::config::table::Id;
use crate::engine::encoding;
use crate::memory::{self, For};
use crate::state::caches::bit;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::evict::Scope;
use crate::state::keyspace::partition::Sharding;
use crate::state::replication::restored;
use crate::state::search;
use crate::state::snapshots::Load;
use crate::state::{State, unix_ms};
use crate::store::db::Tombstone;
use crate::store::rdb::file::{Access, Batch, FileError, FileReader, Item, Key, indexes, quoted, tombstones};
use crate::store::table::Keyed;
use crossbeam::channel::{Sender, bounded};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// How often the log tells the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 256 << 10;
/// What a table takes for each entry.
const TABLE_BYTES: usize = 11;
/// The keys may take this many tenths of `maxmemory`: a node that was full when it saved them must be able to start.
const TOLERATED_TENTHS: usize = 11;
/// What helps if they take more.
pub(super) const ROOM_ADVICE: &str = "raise maxmemory, or set compression yes if they were compressed";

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
    /// The node's cluster, and whether the file is the base of a log. If a member of that cluster has written it, or entries
    /// follow it, each key goes to the partition that it was in.
    pub(crate) cluster: Option<u64>,
    pub(crate) is_base: bool,
}

/// How much of a file has been understood.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Understood {
    All,
    /// Indexes, or keys or settings of modules, have been left out.
    Part,
}

/// [`read`] for the file at `path`, which gives `source` its name and length. One that is not all understood is kept aside, as the
/// next snapshot replaces it.
pub(crate) fn file(state: &State, path: &Path, source: Source<'_>, on_aux: OnAux<'_>) -> Result<(), String> {
    let name = &path.display().to_string();
    let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (bytes, file) = opened.map_err(|error| format!("cannot load {name}: {error}"))?;
    let input = BufReader::with_capacity(BUFFER_BYTES, file);
    if read(state, input, Source { name, bytes, ..source }, on_aux)? == Understood::Part {
        aside::original_snapshot(path);
    }
    Ok(())
}

/// [`probe`] for the file at `path`.
pub(super) fn probe_file(state: &State, path: &Path) -> Result<(), String> {
    File::open(path)
        .map_err(|error| error.to_string())
        .and_then(|file| probe(state, BufReader::with_capacity(BUFFER_BYTES, file)))
        .map_err(|why| format!("cannot load {}: {why}", path.display()))
}

/// Reads the file at the beginning of `input` to its end, without keeping its keys.
pub(super) fn probe(state: &State, input: impl BufRead) -> Result<(), String> {
    let (mut reader, limits) = (reader(state, input)?, encoding::limits(state));
    while let Some(item) = reader.next().map_err(|error| error.to_string())? {
        // Decoding takes memory from a running node, so it is left out where the checksum finds damage.
        if let Item::Keys(batch) = item
            && !state.config.flag(id::RDBCHECKSUM)
        {
            batch.decode(&limits).try_for_each(|key| key.map(drop)).map_err(|error| error.to_string())?;
        }
    }
    Ok(())
}

/// A reader of `input` that is as strict as the directives say.
fn reader<R: BufRead>(state: &State, input: R) -> Result<FileReader<R>, String> {
    let reader = FileReader::open(input).map_err(|error| error.to_string())?;
    let reader = reader.verifying(state.config.flag(id::RDBCHECKSUM));
    Ok(reader.skipping_unknown(state.config.flag(id::SKIP_UNKNOWN_TYPES)))
}

/// Loads the file at the beginning of `input`, and leaves there what follows it. The error names the file, the offset and
/// the cause; some keys may have been loaded by then.
pub(crate) fn read(
    state: &State,
    input: impl BufRead,
    source: Source<'_>,
    on_aux: OnAux<'_>,
) -> Result<Understood, String> {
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
        have_fitted: AtomicU64::new(0),
        is_of_cluster: AtomicBool::new(false),
        has_left_out: AtomicBool::new(false),
        writer: OnceLock::new(),
        filed_by: OnceLock::new(),
    };
    let threads = state.config.workers();
    let (batches, queue) = bounded::<Batch>(2 * threads);
    std::thread::scope(|scope| {
        for (queue, loader) in std::iter::repeat_n((queue, &loader), threads) {
            let decode = move || {
                for batch in queue {
                    loader.note(loader.store(&mut batch.decode(&encoding::limits(state))));
                }
            };
            let thread = std::thread::Builder::new().name("load".into()).spawn_scoped(scope, decode);
            loader.note(thread.map(drop).map_err(|error| format!("cannot start a thread: {error}")));
        }
        loader.note(loader.read(input, batches, on_aux));
    });
    if loader.error.get().is_none() {
        // A log may go on for long after a base without keys.
        loader.filing();
        loader.note(loader.make_room());
    }
    if let Some(why) = loader.error.get() {
        return Err(format!("cannot load {name}: {why}"));
    }
    let Load { keys, expired, evicted, .. } = state.snapshots.status().load;
    if evicted > 0 {
        tracing::warn!("{evicted} keys of {name} are left out, as they exceed maxmemory and may be evicted");
    }
    state.report_skipped();
    let seconds = began.elapsed().as_secs_f64();
    tracing::info!(
        "DB loaded from disk: {seconds:.3} seconds, {keys} keys of {name}; {expired} more had expired"
    );
    Ok(if loader.has_left_out.into_inner() { Understood::Part } else { Understood::All })
}

/// The next item of `reader`, which decodes a value itself if there may be no room to have it wait in a batch.
pub(super) fn next_item(
    state: &State,
    reader: &mut FileReader<impl BufRead>,
) -> Result<Option<Item>, FileError> {
    // Each thread has one batch and two that wait, and a batch may have twice the capacity that it needs.
    let share = memory::room(For::Request(0)) / (2 * (3 * state.config.workers() + 1));
    reader.decode_beyond(share.max(BUFFER_BYTES), encoding::limits(state));
    reader.next()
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
    /// The databases of the caches whose keys have fitted their present quota, but perhaps on several nodes.
    have_fitted: AtomicU64,
    /// Whether the file is the backup of a cluster.
    is_of_cluster: AtomicBool,
    /// See [`Understood::Part`].
    has_left_out: AtomicBool,
    /// The cluster of the node that has written the file, if it describes its copies.
    writer: OnceLock<u64>,
    /// See [`Loader::filing`].
    filed_by: OnceLock<Option<Sharding>>,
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
        let mut reader = reader(state, input)?;
        let mut told = Instant::now();
        while let Some(item) = next_item(state, &mut reader).map_err(|error| error.to_string())? {
            self.check_going_on()?;
            if matches!(item, Item::Skipped(_) | Item::ModuleData(_)) {
                self.has_left_out.store(true, Ordering::Relaxed);
            }
            let done = match item {
                Item::Keys(batch) => batches.send(batch).map_err(|_| "no thread is left to decode it".into()),
                Item::Decoded(key) => {
                    self.store(&mut std::iter::once(Ok(key)))?;
                    Ok(())
                }
                Item::Aux { name, value } => self.field(&name, &value, on_aux),
                Item::Skipped(unknown) => {
                    state.note_skipped(&unknown);
                    Ok(())
                }
                Item::Library(source) => state
                    .cluster
                    .borrowed
                    .unless_replaced(|| function::load_saved(state, &source, self.source.replaces)),
                Item::Indexes(saved) => {
                    let (outline, warnings) = Outline::of_saved(saved);
                    self.has_left_out.fetch_or(!warnings.is_empty(), Ordering::Relaxed);
                    warnings.iter().for_each(|warning| tracing::warn!("{name}: {warning}"));
                    state.search.load(&outline.definitions().map(|definition| definition.made()).collect());
                    Ok(())
                }
                Item::ModuleData(module) if module == indexes::MODULE => {
                    tracing::warn!("{name}: {}", indexes::UNREADABLE);
                    Ok(())
                }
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

    fn field(&self, name: &[u8], value: &[u8], on_aux: OnAux<'_>) -> Result<(), String> {
        let state = self.state;
        match name {
            settings::DIRECTIVE_FIELD => {
                let (directive, value) = settings::read(value)?;
                self.apply(directive, &value)?;
                if directive == id::CACHE {
                    let saved = Caches::parse(&value).unwrap_or_default();
                    let fitted = saved.overriding(0, |cache| {
                        Some(cache.max_bytes > 0 && cache.max_bytes <= state.caches.quota(cache.db))
                    });
                    self.have_fitted.store(fitted, Ordering::Relaxed);
                }
            }
            settings::ALLOWANCE_FIELD => {
                self.have_fitted.store(0, Ordering::Relaxed);
                self.apply(id::CACHE_ALLOWANCE, &String::from_utf8_lossy(value))?;
            }
            search::FIELD => state.search.load(&vec![search::Definition::decode(value)?.made()]),
            settings::NODES_FIELD => self.is_of_cluster.store(true, Ordering::Relaxed),
            tombstones::FIELD => tombstones::read(value)?.into_iter().for_each(|saved| self.bury(saved)),
            restored::FIELD => {
                let cluster = restored::Description::read(value)?.cluster;
                self.writer.get_or_init(|| cluster);
                on_aux(name, value)?;
            }
            _ => on_aux(name, value)?,
        }
        Ok(())
    }

    /// Applies the file's value of a directive.
    fn apply(&self, directive: Id, value: &str) -> Result<(), String> {
        self.state.cluster.borrowed.unless_replaced(|| settings::apply(self.state, directive, value))
    }

    /// How the keys in a member's own file are filed. The fields that say so precede the keys. After the first call, the node
    /// may take its cluster's sharding, to forward requests.
    fn filing(&self) -> Option<&Sharding> {
        let Source { cluster, is_base, .. } = self.source;
        let fix = || {
            let sharding = self.state.keyspace.sharding();
            self.state.cluster.borrowed.note_filing(self.state.keyspace.unsharded());
            sharding
        };
        let is_members = || self.state.cluster.is_on() && (is_base || cluster.is_some());
        self.filed_by.get_or_init(|| is_members().then(fix)).as_ref()
    }

    /// The partition for `key` of database `db`. The file names it if it was `displaced` by a region.
    fn partition_of(&self, db: usize, key: &[u8], displaced: Option<u8>) -> u8 {
        let is_own =
            || self.source.is_base || self.source.cluster.is_some_and(|own| self.writer.get() == Some(&own));
        let filing = self.filing();
        displaced.filter(|_| is_own()).unwrap_or_else(|| match filing {
            Some(sharding) => sharding.partition_of(db, key),
            None => self.state.keyspace.partition_of(db, key),
        })
    }

    /// Gives a key its tombstone, unless that has ended.
    fn bury(&self, (db, key, until_ms, displaced): tombstones::Saved) {
        let (keyspace, now_ms) = (&self.state.keyspace, unix_ms());
        let has_ended = until_ms <= now_ms && !self.state.cluster.lacks_time();
        if db < keyspace.databases() && !has_ended {
            let mut remains = Tombstone { until_ms, run: 0 }.entry(key);
            remains.set_clock(Recorder::of(self.state, db).fresh(now_ms));
            keyspace.enter(self.partition_of(db, key, displaced)).dbs[db].put_remains(remains, now_ms);
        }
    }

    /// Sees to it that the keys which have been loaded are not evicted at once, or that the log says so.
    fn make_room(&self) -> Result<(), String> {
        let (state, mut allowances) = (self.state, Vec::new());
        state.keyspace.each(|_, partition| state.count_memory(partition));
        state.finish_compressing_loaded();
        for cache in state.caches.all().iter().filter(|cache| Scope::Cache(cache.db).is_over(state)) {
            let (name, bytes, quota) = (&cache.name, state.usage.of(cache.db), cache.max_bytes);
            let needed = Allowance::needed(cache, bytes, 1, state.config.size(id::COPIES));
            match needed.filter(|_| self.has_fitted(cache.db)) {
                // A cache that was full may take a little more once it is loaded.
                Some(Allowance { nodes: 1, .. }) => {}
                Some(allowance) => {
                    tracing::warn!(
                        "cache '{name}' takes {bytes} bytes, and its quota is {quota} for each node. It keeps its keys: the \
                         quota applies again once there are {} nodes (cache-allowance)",
                        allowance.nodes
                    );
                    allowances.push(allowance);
                }
                None => tracing::warn!(
                    "cache '{name}' takes {bytes} bytes, more than its quota of {quota}: it evicts keys or refuses writes"
                ),
            }
        }
        if !allowances.is_empty() {
            self.apply(id::CACHE_ALLOWANCE, &allowance::print(&allowances))?;
        }
        memory::report();
        if Scope::Shared.is_over(state) && Scope::Shared.evicts(state) {
            self.may_evict()?;
            tracing::warn!(
                "the keys of {} take more than maxmemory, so some may be evicted",
                self.source.name
            );
        }
        Ok(())
    }

    fn has_fitted(&self, db: usize) -> bool {
        self.have_fitted.load(Ordering::Relaxed) & bit(db) != 0
    }

    /// Fails for the backup of a cluster: its keys had room, and whoever restores it expects all of them.
    fn may_evict(&self) -> Result<(), String> {
        if !self.is_of_cluster.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(format!(
            "it is the backup of a cluster, and one node with a maxmemory of {} bytes would evict some of its keys. Raise \
             maxmemory, or start the whole cluster without the file and fill it with `shoal restore`",
            self.state.config.size(id::MAXMEMORY)
        ))
    }

    fn store(&self, keys: &mut dyn Iterator<Item = Result<Key, FileError>>) -> Result<(), String> {
        let (config, now_ms, mut counts) = (&self.state.config, unix_ms(), Load::default());
        let limit = config.size(id::MAXMEMORY);
        let keeps_expired = self.source.keeps_expired || config.flag(id::IMPORT_MODE);
        for key in keys {
            self.check_going_on()?;
            let mut key = key.map_err(|error| error.to_string())?;
            self.state.compress_loaded(key.db, &mut key.entry);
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
            if let delay_us @ 1.. = config.size(id::KEY_LOAD_DELAY) {
                std::thread::sleep(Duration::from_micros(delay_us as u64));
            }
        }
        memory::report();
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
        let is_evictable = is_evictable && !key.entry.attachment().is_of_session();
        let exceeds = |sum: &AtomicUsize, limit: usize| {
            (sum.fetch_add(bytes, Ordering::Relaxed) + bytes) / TOLERATED_TENTHS > limit / 10
        };
        let [pinned, all] = &self.bytes;
        let used = |sum: &AtomicUsize| sum.load(Ordering::Relaxed);
        let quota = caches.quota(key.db);
        if used(all) > limit || quota != 0 && used(&self.of_caches[key.db]) > quota {
            for (db, freed) in self.state.recompress_loaded() {
                for sum in [pinned, all].into_iter().chain(self.of_caches.get(db)) {
                    let _ = sum.try_update(Ordering::Relaxed, Ordering::Relaxed, |sum| {
                        Some(sum.saturating_sub(freed))
                    });
                }
            }
        }
        if !is_evictable && exceeds(pinned, limit) {
            return Err(format!(
                "the keys take more than maxmemory, {limit} bytes, and maxmemory-policy {policy} does not evict them: {ROOM_ADVICE}"
            ));
        }
        let is_over = match (exceeds(all, limit), quota) {
            (is_over, quota) if quota == 0 || self.has_fitted(key.db) => {
                if is_over && is_evictable {
                    self.may_evict()?;
                }
                is_over
            }
            (_, quota) => exceeds(&self.of_caches[key.db], quota),
        };
        let is_left_out = is_over && is_evictable && !self.source.keeps_expired;
        if is_left_out {
            all.fetch_sub(bytes, Ordering::Relaxed);
        }
        Ok(!is_left_out)
    }

    fn insert(&self, Key { db, entry, displaced, .. }: Key, now_ms: i64) -> Result<(), String> {
        let keyspace = &self.state.keyspace;
        if db >= keyspace.databases() {
            let (key, databases) = (quoted(entry.key()), keyspace.databases());
            return Err(format!("key {key} is in database {db}, but `databases` is only {databases}"));
        }
        let number = self.partition_of(db, entry.key(), displaced);
        let mut partition = keyspace.enter(number);
        if entry.cas() != 0 {
            self.state.versions.observe(number, entry.cas());
        }
        // While a key moves to a region, a member may have it in its copies of both partitions.
        let is_of_member = self.writer.get().is_some_and(|cluster| *cluster != 0);
        match partition.dbs[db].insert(entry, now_ms) {
            Some(old) if !self.source.replaces && !is_of_member => {
                Err(format!("key {} is there twice", quoted(old.key())))
            }
            _ => Ok(()),
        }
    }
}
