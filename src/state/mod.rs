//! A node's state: everything that outlives a command and that any worker may use.
//!
//! Each part does its own locking; nothing here knows sockets, a runtime or what commands mean.

pub mod acl;
pub(crate) mod caches;
pub(crate) mod certificates;
pub mod clients;
pub mod cluster;
pub(crate) mod compression;
pub(crate) mod cursors;
pub(crate) mod declared;
pub(crate) mod defrag;
pub(crate) mod export;
pub(crate) mod files;
pub(crate) mod import;
pub mod keyspace;
pub(crate) mod log;
pub(crate) mod memcache;
pub(crate) mod pubsub;
pub(crate) mod readiness;
pub(crate) mod regions;
pub mod replication;
pub(crate) mod restrictions;
mod room;
pub mod scripts;
pub(crate) mod search;
pub(crate) mod skipped;
pub(crate) mod snapshots;
pub(crate) mod stats;
pub mod sync;
pub(crate) mod time;
pub mod transaction;
pub(crate) mod upstream;
pub(crate) mod warm;

use crate::config::features::Features;
use crate::config::table::Id;
use crate::config::{Config, ConfigChange, id};
use crate::state::sync::event_count::EventCount;

use memcache::logins;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
pub(crate) use time::{move_time, unix_ms, unix_ns};

/// Applies a change of directives. On failure, returns a directive and the reason, and nothing has changed.
pub(crate) type Reconfigure = Box<dyn Fn(&State, &ConfigChange) -> Result<(), (Id, String)> + Send + Sync>;

/// One node's state.
pub struct State {
    /// The current configuration.
    pub config: Config,
    /// Users and their permissions.
    pub acl: acl::Acl,
    /// The commands that are renamed: by this node, and at a gateway also by the members.
    pub(crate) renamed: sync::read_mostly::ReadMostly<restrictions::Renamed>,
    /// The named caches.
    pub(crate) caches: caches::Caches,
    /// The servers that databases stand in front of.
    pub(crate) upstreams: upstream::Upstreams,
    /// The certificates in use.
    pub(crate) certificates: certificates::Certificates,
    /// What the task that looks after regions is asked for, and the prefixes that may become regions.
    pub(crate) regions: regions::RegionState,
    /// The definitions of the search indexes.
    pub(crate) search: search::Catalog,
    pub(crate) cursors: cursors::Cursors,
    /// All entries, by partition.
    pub keyspace: keyspace::Keyspace,
    /// The memory of the databases.
    pub(crate) usage: keyspace::usage::Usage,
    /// How many keys the partitions of all nodes have.
    pub(crate) key_counts: cluster::key_counts::KeyCounts,
    /// Candidates for eviction, and its progress.
    pub(crate) eviction: keyspace::evict::Eviction,
    /// Large values that are being freed.
    pub(crate) lazyfree: keyspace::lazyfree::Lazyfree,
    /// Defragmentation.
    pub(crate) defrag: defrag::Defrag,
    /// Which databases compress their strings, and their dictionaries.
    pub(crate) compression: compression::Compression,
    /// Whether housekeeping removes expired keys (DEBUG SET-ACTIVE-EXPIRE).
    pub active_expire: AtomicBool,
    /// Whether RESTORE accepts a value whatever its checksum (DEBUG SET-SKIP-CHECKSUM-VALIDATION).
    pub(crate) skip_checksums: AtomicBool,
    /// The client that has paused housekeeping (DEBUG PAUSE-CRON), or 0.
    pub(crate) housekeeping_paused_by: AtomicU64,
    /// Clients that cache keys (CLIENT TRACKING).
    pub(crate) tracking: pubsub::tracking::Tracking,
    /// Subscriptions to channels.
    pub(crate) pubsub: pubsub::PubSub,
    /// The connections.
    pub clients: clients::Clients,
    /// The cluster, as this node sees it.
    pub cluster: cluster::Cluster,
    /// The subscribers and caching clients of other nodes.
    pub(crate) audience: pubsub::audience::Audience,
    /// Entries kept for replicas of other nodes that do not answer.
    pub hints: replication::hints::Hints,
    /// The append-only log.
    pub(crate) log: Arc<log::Log>,
    /// The import from a Redis (REPLICAOF).
    pub(crate) import: import::Import,
    /// The servers that follow the cluster (PSYNC).
    pub(crate) exports: export::Exports,
    /// The fetches and write-backs of warm mode.
    pub(crate) warm: warm::Warm,
    /// Versions of values.
    pub(crate) versions: keyspace::version::Versions,
    /// State that only the memcached protocol needs.
    pub(crate) memcache: memcache::Memcache,
    /// Its hold on the files in `dir`.
    pub(crate) files: files::Files,
    /// The shared settings as its configuration files have them.
    pub(crate) declared: declared::Declared,
    /// The keys that `skip-unknown-types` has left out.
    pub(crate) skipped: parking_lot::Mutex<skipped::Skipped>,
    /// Its snapshots.
    pub(crate) snapshots: snapshots::Snapshots,
    /// Counters.
    pub(crate) stats: stats::Stats,
    /// How fast some counters grow.
    pub(crate) rates: stats::rates::Rates,
    /// Error replies by code.
    pub(crate) errors: stats::errors::Errors,
    /// Commands that took long (SLOWLOG).
    pub(crate) slow_commands: stats::command_log::CommandLog,
    /// Commands with large requests.
    pub(crate) large_requests: stats::command_log::CommandLog,
    /// Commands with large replies.
    pub(crate) large_replies: stats::command_log::CommandLog,
    /// Latency spikes, by cause.
    pub(crate) latency: stats::latency::Latency,
    /// Connections that see all requests (MONITOR).
    pub(crate) monitors: clients::monitors::Monitors,
    /// The session of HOTKEYS.
    pub(crate) hot_keys: stats::hot_keys::HotKeys,
    /// Scripts and functions.
    pub(crate) scripts: scripts::Scripts,
    /// The number of connections to other servers that MIGRATE keeps open for further keys.
    pub(crate) migration_sockets: AtomicUsize,
    /// The pause of client requests, if there is one (CLIENT PAUSE).
    pub(crate) pause: clients::pause::Pause,
    /// A random identifier of this run of the node, 40 hexadecimal digits.
    pub(crate) run_id: String,
    /// When the node started.
    pub(crate) started: Instant,
    /// The highest memory usage observed, in bytes.
    pub(crate) peak_memory: AtomicUsize,
    /// Memory usage at startup, in bytes.
    pub(crate) startup_memory: usize,
    saved_unix: AtomicI64,
    changes_at_save: AtomicU64,
    reconfigure: OnceLock<Reconfigure>,
    failure: OnceLock<String>,
    /// Whether the threads are asked to stop: 0 or 1.
    stopping: EventCount,
    /// Whether the node is asked to hand over its partitions and stop: 0 or 1.
    leaving: EventCount,
}

/// The most databases that a gateway follows its cluster to, unless its own `databases` is higher.
const GATEWAY_DATABASES: usize = 16_384;

impl State {
    /// The state of a node that is starting, with this number of workers and these commands.
    pub fn new(config: Config, workers: usize, catalogue: acl::catalogue::Catalogue) -> State {
        // A gateway takes the number from its cluster, and databases without keys cost it nothing.
        let databases =
            config.size(id::DATABASES).max(if config.flag(id::GATEWAY) { GATEWAY_DATABASES } else { 0 });
        let commands = catalogue.len();
        let acl = acl::Acl::new(catalogue, config.choice(id::ACL_PUBSUB_DEFAULT) == "allchannels")
            .for_workers(workers);
        acl.set_default_password(&config.text(id::REQUIREPASS));
        let cluster = cluster::Cluster::new(workers);
        cluster.acknowledge_at_once(config.acknowledged_at_once());
        cluster.read_leases.allow(config.read_locally());
        let log = Arc::new(log::Log::new(workers));
        log.configure(&config, false);
        shoal_protocol::resp::reserve_with(crate::memory::reserve_replies);
        let keyspace = keyspace::Keyspace::for_workers(databases, workers);
        keyspace.limit_databases(config.size(id::DATABASES));
        keyspace.begin_with(keyspace::partition::Unsharded(config.unsharded()));
        let switches = || config.switches.clone();
        config.switches.set(Features::RENAMES, !config.renamed().is_empty());
        let renamed = sync::read_mostly::ReadMostly::<restrictions::Renamed>::new(workers);
        renamed.write().extend_from_slice(config.renamed());
        let caches = caches::Caches::default();
        caches.configure(&config);
        let upstreams = upstream::Upstreams::new(switches());
        let configured = config.upstreams().unwrap_or_default();
        let warm = warm::Warm::new(&configured);
        upstreams.configure(configured, &config);
        let state = State {
            acl,
            renamed,
            caches,
            upstreams,
            certificates: Default::default(),
            keyspace,
            usage: keyspace::usage::Usage::new(workers),
            key_counts: cluster::key_counts::KeyCounts::default(),
            eviction: keyspace::evict::Eviction::new(workers),
            lazyfree: keyspace::lazyfree::Lazyfree::default(),
            defrag: defrag::Defrag::default(),
            compression: compression::Compression::new(workers),
            active_expire: AtomicBool::new(true),
            skip_checksums: AtomicBool::new(false),
            housekeeping_paused_by: AtomicU64::new(0),
            tracking: pubsub::tracking::Tracking::default(),
            pubsub: pubsub::PubSub::default(),
            regions: regions::RegionState::new(workers),
            search: search::Catalog::default(),
            cursors: cursors::Cursors::default(),
            clients: clients::Clients::new(workers),
            cluster,
            audience: pubsub::audience::Audience::new(workers),
            hints: replication::hints::Hints::default(),
            log,
            import: import::Import::new(&config),
            exports: export::Exports::default(),
            warm,
            versions: keyspace::version::Versions::new(unix_ms()),
            memcache: memcache::Memcache::default(),
            files: files::Files::default(),
            declared: Default::default(),
            skipped: Default::default(),
            snapshots: snapshots::Snapshots::new(switches()),
            stats: stats::Stats::new(workers, commands),
            rates: stats::rates::Rates::default(),
            errors: stats::errors::Errors::default(),
            slow_commands: stats::command_log::CommandLog::default(),
            large_requests: stats::command_log::CommandLog::default(),
            large_replies: stats::command_log::CommandLog::default(),
            latency: stats::latency::Latency::default(),
            monitors: clients::monitors::Monitors::default(),
            hot_keys: stats::hot_keys::HotKeys::new(workers),
            scripts: scripts::Scripts::new(workers).switching(switches()),
            migration_sockets: AtomicUsize::new(0),
            pause: clients::pause::Pause::new(switches(), workers),
            run_id: (0..40).map(|_| char::from_digit(fastrand::u32(0..16), 16).unwrap_or('0')).collect(),
            started: Instant::now(),
            peak_memory: AtomicUsize::new(0),
            startup_memory: if crate::memory::is_dedicated() { crate::memory::used() } else { 0 },
            saved_unix: AtomicI64::new(unix_ms() / 1000),
            changes_at_save: AtomicU64::new(0),
            reconfigure: OnceLock::new(),
            failure: OnceLock::new(),
            stopping: EventCount::default(),
            leaving: EventCount::default(),
            config,
        };
        state.configure_compression();
        state
    }

    /// Makes this node, which is called `me`, serve nothing until it is in a cluster and knows its settings.
    pub(crate) fn await_cluster(&self, me: crate::cluster::metadata::NodeId) {
        self.cluster.turn_on(me);
        self.configure_log();
        self.cluster.learn_settings();
        self.config.switches.set(crate::config::features::Features::NEW_GATEWAY, self.cluster.is_gateway());
        self.doubt_sessions();
    }

    /// Makes this node serve no partition. One without a role counts as served here.
    pub(crate) fn give_up_partitions(&self) {
        let none = || Box::new(replication::Replication::new(replication::Role::None, 0));
        self.keyspace.each(|_, partition| partition.replication = Some(none()));
    }

    /// Whether changes may have to be written as effects: for replicas, the log or followers.
    #[inline(always)]
    pub(crate) fn writes_effects(&self) -> bool {
        self.cluster.is_on() | self.log.is_on() | self.exports.taps.is_on()
    }

    /// Whether replies may wait for something that can fail: for replicas, or for a sync of the log.
    #[inline(always)]
    pub(crate) fn confirms_replies(&self) -> bool {
        self.cluster.is_on() || self.log.confirms() || self.warm.is_on()
    }

    /// Whether the node keeps its data on disk: it is configured to, or has saved or loaded a snapshot.
    pub(crate) fn keeps_data(&self) -> bool {
        let status = self.snapshots.status();
        let has_snapshot = status.saves > 0 || status.load.keys > 0;
        has_snapshot || self.wants_log() || self.wants_snapshots()
    }

    /// Whether the node is to write the append-only log.
    pub(crate) fn wants_log(&self) -> bool {
        self.config.wants_log(self.cluster.is_on())
    }

    /// Whether the node is to save snapshots by the rules of `save`.
    pub(crate) fn wants_snapshots(&self) -> bool {
        self.config.wants_snapshots(self.cluster.is_on())
    }

    /// Whether `save` has the node keep its data by snapshots, so that it saves one when it stops.
    pub(crate) fn relies_on_snapshots(&self) -> bool {
        !self.cluster.is_on() && self.wants_snapshots()
    }

    /// Whether writes are refused, as they cannot be saved in a snapshot.
    pub(crate) fn cannot_save(&self) -> bool {
        self.snapshots.is(snapshots::Condition::Failed)
            && self.config.flag(id::STOP_WRITES_ON_BGSAVE_ERROR)
            && self.wants_snapshots()
    }

    /// Turns the log on or off, after a change of the directives or when the node has become a member.
    pub(crate) fn configure_log(&self) {
        self.log.configure(&self.config, self.cluster.is_on());
    }

    /// Notifies the clients that watch or cache `key`, and the replicas, that `by` changed it.
    #[inline(always)]
    pub(crate) fn key_changed(
        &self,
        partition: &mut keyspace::partition::Partition,
        db: usize,
        key: &[u8],
        by: pubsub::tracking::Author,
    ) {
        partition.note_change(db, key);
        match &mut partition.uncommitted {
            Some(uncommitted) => uncommitted.note_change(db, key, by),
            None => self.announce_change(partition, db, key, by),
        }
    }

    /// Notifies the clients that watch or cache `key` that `by` changed it.
    #[inline(always)]
    fn announce_change(
        &self,
        partition: &mut keyspace::partition::Partition,
        db: usize,
        key: &[u8],
        by: pubsub::tracking::Author,
    ) {
        partition.touch(db, key);
        // The node that published a change reports it to caching clients, and a recorded change is reported
        // once it is applied.
        if self.tracking.is_active() && !keyspace::events::is_silent() && !keyspace::events::is_recording() {
            let has_replicas = partition.replication.as_ref().is_some_and(|own| !own.replicas.is_empty());
            let waits = has_replicas && partition.is_led() && self.cluster.read_leases.may_have_readers(db);
            self.tracking.written(partition, db, key, by, waits.then_some(&self.audience.own));
        }
    }

    /// Sends pending invalidations and keeps the tracking table small. The caller must not hold a partition.
    #[inline(always)]
    pub(crate) fn settle_tracking(&self) {
        if self.tracking.is_active() {
            self.settle_trackers();
        }
    }

    #[cold]
    fn settle_trackers(&self) {
        self.tracking.settle();
        self.sweep_readers_if_grown();
        // The limit counts keys, however long they are.
        let most =
            if crate::memory::is_critical() { 1 } else { self.config.size(id::TRACKING_TABLE_MAX_KEYS) };
        if self.tracking.is_over(most) {
            self.tracking.shrink(most, |number, visit| visit(&mut self.keyspace.enter(number)));
        }
    }

    /// Sets the function that applies changes of directives beyond the configuration. Only the first call
    /// counts.
    pub(crate) fn set_reconfigure(&self, carry_out: Reconfigure) {
        let _ = self.reconfigure.set(carry_out);
    }

    /// Applies a change of directives.
    pub(crate) fn reconfigure(&self, change: &ConfigChange) -> Result<(), (Id, String)> {
        // Steps that may fail come first, and take effect only after all have succeeded.
        let logins = change.touches(id::MEMCACHED_AUTH_FILE).then(|| logins::Lines::read(&self.config));
        let logins =
            logins.transpose().map_err(|error| (id::MEMCACHED_AUTH_FILE, crate::error::chain(&error)))?;
        let mut of_upstreams = crate::config::upstream::DIRECTIVES.into_iter().chain([id::CACHE]);
        let upstreams = of_upstreams.find(|id| change.touches(*id));
        let checked =
            |all: Vec<_>| if change.is_adopted { Ok(all) } else { self.check_upstreams(&all).map(|()| all) };
        let upstreams = upstreams
            .map(|id| self.config.upstreams().and_then(checked).map_err(|why| (id, why)))
            .transpose()?;
        let unsharded = self.keyspace.unsharded();
        if let Some(directive) = [id::SHARDED, id::CACHE].into_iter().find(|id| change.touches(*id)) {
            let wanted = keyspace::partition::Unsharded(self.config.unsharded());
            self.set_unsharded(wanted, change.is_adopted).map_err(|why| (directive, why))?;
        }
        let carried_out = self.reconfigure.get().map_or(Ok(()), |carry_out| carry_out(self, change));
        carried_out.inspect_err(|_| drop(self.set_unsharded(unsharded, true)))?;
        if change.touches(id::CACHE) || change.touches(id::CACHE_ALLOWANCE) {
            let before = self.caches.named();
            self.caches.configure(&self.config);
            caches::members(before & !self.caches.named()).for_each(|db| self.stats.reset_cache(db));
        }
        if change.touches(id::COMPRESSION) || change.touches(id::CACHE) {
            self.configure_compression();
        }
        if let Some(upstreams) = upstreams {
            self.configure_upstreams(upstreams);
        }
        if [id::PRIMARYAUTH, id::PRIMARYUSER, id::TLS_REPLICATION].into_iter().any(|id| change.touches(id)) {
            self.import.login_set_ms.store(unix_ms(), Ordering::Relaxed);
        }
        if [id::ACK, id::READ_FROM, id::CACHE].into_iter().any(|id| change.touches(id)) {
            self.cluster.read_leases.allow(self.config.read_locally());
            self.cluster.acknowledge_at_once(self.config.acknowledged_at_once());
        }
        if self.log.is_on() && self.keyspace.unsharded() != unsharded {
            self.log.append(log::item::Item::Sharding(self.keyspace.unsharded().0));
        }
        if crate::config::persistence::DIRECTIVES.into_iter().any(|id| change.touches(id)) {
            self.configure_log();
        }
        if let Some(lines) = logins {
            self.memcache.logins.replace(lines);
        }
        Ok(())
    }

    /// Records that the data is as it has been saved.
    pub(crate) fn note_save(&self) {
        self.note_save_time();
        self.note_saved_changes(self.stats.sum(|worker| &worker.changes));
    }

    /// Records that a snapshot has just been saved.
    pub(crate) fn note_save_time(&self) {
        self.saved_unix.store(unix_ms() / 1000, Ordering::Relaxed);
    }

    /// Records that the node's snapshot has this many of its changes.
    pub(crate) fn note_saved_changes(&self, changes: u64) {
        self.changes_at_save.store(changes, Ordering::Relaxed);
    }

    /// When the data was last saved, as Unix time in seconds; initially, when the node started.
    pub(crate) fn last_save(&self) -> i64 {
        self.saved_unix.load(Ordering::Relaxed)
    }

    /// The number of changes to keys since the last save.
    pub(crate) fn changes_since_save(&self) -> u64 {
        let changes = self.stats.sum(|worker| &worker.changes);
        changes.saturating_sub(self.changes_at_save.load(Ordering::Relaxed))
    }

    /// Current memory usage in bytes; also updates the peak.
    pub(crate) fn used_memory(&self) -> usize {
        self.usage.collect();
        let used = self.usage.total().unwrap_or_else(crate::memory::used);
        self.peak_memory.fetch_max(used, Ordering::Relaxed);
        used
    }

    /// Counts an error reply by its code.
    pub(crate) fn count_error(&self, stats: &stats::WorkerStats, text: &[u8]) {
        stats.errors.add(1);
        self.errors.count(text, false);
    }

    /// Counts an error reply whose code a script may have made up.
    pub(crate) fn count_made_up(&self, stats: &stats::WorkerStats, text: &[u8]) {
        stats.errors.add(1);
        self.errors.count(text, true);
    }

    /// Counts the error of a request in database `db`, which may be a refused write.
    #[cold]
    pub(crate) fn count_error_in(
        &self,
        stats: &stats::WorkerStats,
        db: usize,
        text: &[u8],
        is_made_up: bool,
    ) {
        if is_made_up {
            self.count_made_up(stats, text);
        } else {
            self.count_error(stats, text);
        }
        if stats::errors::refuses_write(text) {
            stats.refused_writes.add(1);
            if self.caches.named() & caches::bit(db) != 0 {
                stats.cache(db).refused_writes.add(1);
            }
        }
    }

    /// Asks all threads to stop.
    pub(crate) fn stop(&self) {
        self.stopping.set(1);
        self.lazyfree.stop();
    }

    /// Stops the node because of a fatal error: logs the reason, and asks all threads to stop.
    pub(crate) fn fail(&self, why: String) {
        tracing::error!("{}", self.config.for_log(&why));
        let _ = self.failure.set(why);
        self.stop();
    }

    /// Whether the threads have been asked to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.get() == 1
    }

    /// The fatal error that stopped the node, if there was one.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Asks the node to stop; in a cluster, it first hands over the partitions it serves.
    pub(crate) fn leave(&self) {
        if !self.cluster.is_on() && self.exports.connected().is_empty() {
            return self.stop();
        }
        self.leaving.set(1);
    }

    /// Whether the node has been asked to hand over its partitions and stop.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.get() == 1
    }

    /// Ready once the node is asked to hand over its partitions and stop.
    pub(crate) async fn asked_to_leave(&self) {
        self.leaving.wait_for(|leaving| leaving == 1).await;
    }

    /// Ready once the threads are asked to stop.
    pub(crate) async fn stopped(&self) {
        self.stopping.wait_for(|stopping| stopping == 1).await;
    }
}
