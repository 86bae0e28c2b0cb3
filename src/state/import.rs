//! Whether this node follows another server (REPLICAOF), and who may write meanwhile. `import/` does the work.
//!
//! The [`Plan`] is four settings, which a cluster shares and a lone node keeps in a file. Commands write the source and
//! the wish to cut over; the node that imports writes its claim and its record, and removes the source at the end. So no
//! late proposal undoes another.
//!
//! Invariant: while a source is followed, only the client named by the latest claim may write, at any node. What an
//! earlier importer still has on its way is refused.

mod progress;
mod record;

pub(crate) use progress::{Phase, Progress, ShardProgress};
pub(crate) use record::{Data, Identity, Record};

use super::State;
use super::clients::waiting::Waiter;
use super::sync::event_count::EventCount;
use super::sync::mailbox::Mailbox;
use crate::cluster::key::Key;
use crate::cluster::metadata::{Agreed, NodeId, Settings};
use crate::config::features::{Features, Switches};
use crate::config::{Config, id, to_bytes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

/// The ids of importers' clients begin here, far beyond those of connections.
const FIRST_IMPORTER: u64 = 1 << 62;
/// How long a report of progress is believed, in ns.
const PROGRESS_NS: u64 = 3_000_000_000;

/// Whether the client with this id is an importer's.
#[inline]
pub(crate) fn is_importer(client: u64) -> bool {
    client >= FIRST_IMPORTER
}

/// A new id for an importer's client.
pub(crate) fn new_importer() -> u64 {
    fastrand::u64(FIRST_IMPORTER..2 * FIRST_IMPORTER)
}

/// What all nodes know of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Tells it from earlier imports.
    pub(crate) id: u64,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The node that imports, or is to; 0 outside a cluster.
    pub(crate) node: NodeId,
    /// The id of its client; 0 before it has begun.
    pub(crate) client: u64,
    /// Whether REPLICAOF NO ONE has asked to cut over.
    pub(crate) is_ending: bool,
    pub(crate) record: Record,
}

impl Plan {
    /// A new import, for `node` to begin.
    pub(crate) fn new(host: String, port: u16, node: NodeId) -> Plan {
        Plan { id: fastrand::u64(1..), host, port, node, ..Plan::default() }
    }

    /// The setting that names the source.
    pub(crate) fn source(&self) -> Settings {
        setting(Key::ImportSource, Some(format!("{} {} {}", self.id, self.port, self.host)))
    }

    /// The setting that names the importer.
    pub(crate) fn claim(&self) -> Settings {
        setting(Key::ImportClaim, Some(format!("{} {} {}", self.id, self.node, self.client)))
    }

    /// The setting that holds the record.
    pub(crate) fn recorded(&self) -> Settings {
        setting(
            Key::ImportRecord,
            Some(serde_json::to_string(&(self.id, &self.record)).expect("its keys are strings")),
        )
    }

    /// The setting that asks to cut over.
    pub(crate) fn ending(&self) -> Settings {
        setting(Key::ImportEnding, Some(self.id.to_string()))
    }

    /// The setting that calls a cut-over off.
    pub(crate) fn not_ending() -> Settings {
        setting(Key::ImportEnding, None)
    }

    /// The setting that ends the import.
    pub(crate) fn end() -> Settings {
        setting(Key::ImportSource, None)
    }

    /// What `changes` make of a `plan`.
    pub(crate) fn changed(plan: Option<&Plan>, changes: &Settings) -> Option<Plan> {
        Plan::read(&plan.into_iter().flat_map(Plan::settings).chain(changes.iter().cloned()).collect())
    }

    /// All its settings.
    pub(crate) fn settings(&self) -> Settings {
        [
            self.source(),
            self.claim(),
            self.recorded(),
            if self.is_ending { self.ending() } else { Vec::new() },
        ]
        .concat()
    }

    /// The values are `id port host` for the source, `id node client` for the claim, `id` for the ending, and the id with
    /// the record as JSON.
    fn read(settings: &Agreed) -> Option<Plan> {
        let words = |key: Key| -> Vec<&str> {
            key.value_in(settings)
                .and_then(|value| std::str::from_utf8(value).ok())
                .unwrap_or_default()
                .splitn(3, ' ')
                .collect()
        };
        let [id, port, host] = words(Key::ImportSource)[..] else { return None };
        let (node, client) = match words(Key::ImportClaim)[..] {
            [claimed, node, client] if claimed == id => (node.parse().ok()?, client.parse().ok()?),
            _ => (0, 0),
        };
        let is_ending = words(Key::ImportEnding) == [id];
        let id = id.parse().ok()?;
        let record = Key::ImportRecord
            .value_in(settings)
            .and_then(|json| serde_json::from_slice::<(u64, Record)>(json).ok());
        let record = match record {
            Some((of, record)) if of == id => record,
            _ if client == 0 => Record::default(),
            // A node that keeps no record has begun to import.
            _ => Record { data: Data::Partial, source: format!("{host}:{port}"), ..Record::default() },
        };
        Some(Plan { id, record, host: host.into(), port: port.parse().ok()?, node, client, is_ending })
    }
}

fn setting(key: Key<'_>, value: Option<String>) -> Settings {
    vec![key.entry(value.map(String::into_bytes))]
}

/// How to log in at the source. Nodes tell each other while they import, and never store it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Login {
    /// When it was set, as Unix time in ms; 1 if at the start, and 0 if never. The latest one counts.
    pub(crate) set_ms: i64,
    /// The arguments of AUTH.
    pub(crate) words: Vec<Vec<u8>>,
    pub(crate) is_tls: bool,
}

/// A REPLICAOF request.
pub(crate) struct ImportRequest {
    /// The host and port to follow; `None` to cut over.
    pub(crate) source: Option<(String, u16)>,
    /// The request, if it waits for the outcome.
    pub(crate) waiter: Option<Arc<Waiter>>,
}

/// The import, as this node sees it.
#[derive(Default)]
pub(crate) struct Import {
    plan: Mutex<Option<Plan>>,
    /// The id of the only client that may write; 0 if no source is followed.
    writer: AtomicU64,
    /// Whether the source is another Shoal site.
    is_standby: AtomicBool,
    switches: Switches,
    /// Grows when the plan changes.
    pub(crate) changes: EventCount,
    pub(crate) orders: Mailbox<ImportRequest>,
    /// The latest report of the importer, and when it came, in ns.
    progress: Mutex<(Progress, u64)>,
    /// Until when that report shows the link to be up, in ns; 0 if it is down.
    linked_until_ns: AtomicU64,
    /// Up to when the nodes were last reported to have the source's writes, as Unix time in ms; 0 if never.
    current_ms: AtomicI64,
    /// When this node's directives for logging in were last changed, as Unix time in ms.
    pub(crate) login_set_ms: AtomicI64,
    /// The latest login that another node has told of.
    pub(crate) heard_login: Mutex<Login>,
}

impl Import {
    /// The state at the start, by the directive `replicaof`.
    pub(crate) fn new(config: &Config) -> Import {
        let (import, source) =
            (Import { switches: config.switches.clone(), ..Import::default() }, config.text(id::REPLICAOF));
        let source = source.rsplit_once(' ').and_then(|(host, port)| Some((host.into(), port.parse().ok()?)));
        import.store(&mut import.plan.lock(), source.map(|(host, port)| Plan::new(host, port, 0)));
        import
    }

    /// Whether a source is followed.
    #[inline]
    pub(crate) fn is_following(&self) -> bool {
        self.writer.load(Ordering::Relaxed) != 0
    }

    /// Whether another Shoal site is followed.
    pub(crate) fn is_standby(&self) -> bool {
        self.is_standby.load(Ordering::Relaxed)
    }

    /// Whether the client with this id must not write.
    #[inline]
    pub(crate) fn refuses(&self, client: u64) -> bool {
        match self.writer.load(Ordering::Relaxed) {
            0 => is_importer(client),
            writer => writer != client,
        }
    }

    /// The plan, if a source is followed.
    pub(crate) fn plan(&self) -> Option<Plan> {
        self.plan.lock().clone()
    }

    /// The plan as the settings of a cluster that node `me` has founded.
    pub(crate) fn settings(&self, me: NodeId) -> Settings {
        self.plan().map_or_else(Vec::new, |plan| Plan { node: me, ..plan }.settings())
    }

    fn store(&self, own: &mut Option<Plan>, plan: Option<Plan>) {
        let writer = plan.as_ref().map_or(0, |plan| if plan.client == 0 { u64::MAX } else { plan.client });
        if self.writer.swap(writer, Ordering::SeqCst) != writer {
            self.linked_until_ns.store(0, Ordering::Relaxed);
        }
        self.is_standby
            .store(plan.as_ref().is_some_and(|plan| plan.record.site.is_some()), Ordering::Relaxed);
        self.switches.set(Features::IMPORT, writer != 0);
        *own = plan;
        self.changes.increase();
    }
}

impl State {
    /// Whether no key may expire here, as another server decides when it goes.
    #[inline]
    pub(crate) fn keeps_expired(&self) -> bool {
        self.config.flag(id::IMPORT_MODE) || self.import.is_following()
    }

    /// Whether `replica-serve-stale-data no` keeps the data from the client with this id, as the link to the source is down.
    #[inline]
    pub(crate) fn withholds_stale_data(&self, client: u64) -> bool {
        self.import.is_following()
            && !self.config.flag(id::REPLICA_SERVE_STALE_DATA)
            && !is_importer(client)
            && self.cluster.now_ns() >= self.import.linked_until_ns.load(Ordering::Relaxed)
    }

    /// Whether no key may be evicted here, as another server decides when it goes.
    pub(crate) fn forbids_eviction(&self) -> bool {
        self.config.flag(id::IMPORT_MODE)
            || self.import.is_following() && self.config.flag(id::REPLICA_IGNORE_MAXMEMORY)
    }

    /// The databases in which the rules of named caches apply, one bit each: none while a source decides about the keys.
    #[inline]
    pub(crate) fn caches_with_rules(&self) -> u64 {
        match self.caches.named() {
            1.. if self.import.is_following() => 0,
            named => named,
        }
    }

    /// Takes the plan from the `settings` of the cluster, whatever this node's file says.
    pub(crate) fn adopt_import(&self, settings: &Agreed) {
        self.replace_plan(&mut self.import.plan.lock(), Plan::read(settings));
    }

    /// Changes the plan of a lone node; false in a cluster, where the members must agree on that.
    pub(crate) fn change_import_alone(&self, changes: &Settings) -> bool {
        // A cluster that is founded meanwhile gets the changed plan.
        let mut own = self.import.plan.lock();
        if self.cluster.is_on() {
            return false;
        }
        let plan = Plan::changed(own.as_ref(), changes);
        self.replace_plan(&mut own, plan);
        true
    }

    /// Takes the `plan` that the node had before its restart.
    pub(crate) fn resume_import(&self, plan: Plan) {
        self.replace_plan(&mut self.import.plan.lock(), Some(plan));
    }

    fn replace_plan(&self, own: &mut Option<Plan>, plan: Option<Plan>) {
        if *own == plan {
            return;
        }
        if plan.is_none() {
            tracing::info!("no source is followed (replicaof no one): clients may write");
            *self.import.heard_login.lock() = Login::default();
        }
        if own.is_none() {
            self.import.current_ms.store(0, Ordering::Relaxed);
        }
        // The keys that an earlier warm mode remembers are replaced.
        if plan.as_ref().is_some_and(|plan| plan.record.data != Data::Old) {
            let ended = super::caches::members(self.warm.plans.tracked())
                .filter(|db| self.upstreams.of(*db).is_none());
            ended.for_each(|db| self.warm.plans.reset(db));
        }
        // CONFIG REWRITE must not write a file that is refused.
        if !self.config.flag(id::CLUSTER_ENABLED) {
            let source = plan.as_ref().map(|plan| format!("{} {}", plan.host, plan.port));
            self.config.show(id::REPLICAOF, &source.unwrap_or_default());
        }
        let begins = own.is_none();
        self.import.store(own, plan);
        if begins {
            self.clients.demote();
        }
    }

    /// The latest login for the source that any node was given.
    pub(crate) fn import_login(&self) -> Login {
        let (own, heard) = (self.own_import_login(), self.import.heard_login.lock());
        if heard.set_ms > own.set_ms { heard.clone() } else { own }
    }

    /// The login for the source in this node's configuration.
    pub(crate) fn own_import_login(&self) -> Login {
        let [user, password] =
            [id::PRIMARYUSER, id::PRIMARYAUTH].map(|id| to_bytes(&self.config.text(id)).to_vec());
        let mut words = if password.is_empty() { Vec::new() } else { vec![user, password] };
        words.retain(|word| !word.is_empty());
        let is_tls = self.config.flag(id::TLS_REPLICATION);
        let set_ms =
            self.import.login_set_ms.load(Ordering::Relaxed).max((is_tls || !words.is_empty()).into());
        Login { set_ms, words, is_tls }
    }

    /// Records what an importer reports, unless it has been replaced.
    pub(crate) fn note_import_progress(&self, progress: Progress) {
        if is_importer(progress.client) && !self.import.refuses(progress.client) {
            let is_linked = progress.phase() == Phase::Following;
            let until_ns = if is_linked { self.cluster.now_ns() + PROGRESS_NS } else { 0 };
            self.import.linked_until_ns.store(until_ns, Ordering::Relaxed);
            if is_linked {
                let current_ms = super::unix_ms().saturating_sub_unsigned(progress.max(|shard| shard.lag_ms));
                self.import.current_ms.store(current_ms, Ordering::Relaxed);
            }
            *self.import.progress.lock() = (progress, self.cluster.now_ns());
        }
    }

    /// How far the nodes are behind, given this `progress`. A standby falls further behind while it does not follow.
    pub(crate) fn import_lag_ms(&self, progress: &Progress) -> u64 {
        let recorded_ms = self.import.plan().and_then(|plan| plan.record.current_ms).unwrap_or(0);
        match recorded_ms.max(self.import.current_ms.load(Ordering::Relaxed)) {
            current_ms @ 1.. if self.import.is_standby() && progress.phase() != Phase::Following => {
                (super::unix_ms() - current_ms).max(0) as u64
            }
            _ => progress.max(|shard| shard.lag_ms),
        }
    }

    /// The plan, and what its importer has reported of late; `None` if no source is followed.
    pub(crate) fn import_progress(&self) -> Option<(Plan, Progress)> {
        let plan = self.import.plan()?;
        let (progress, at_ns) = self.import.progress.lock().clone();
        let is_recent = self.cluster.now_ns().saturating_sub(at_ns) < PROGRESS_NS;
        let is_valid = progress.client == plan.client && (is_recent || progress.stopped.is_some());
        Some((plan, if is_valid { progress } else { Progress::default() }))
    }
}
