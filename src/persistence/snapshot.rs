//! A snapshot of a node: one cut through its partitions, and the walk that encodes what they held then.
//!
//! For the cut, all partitions are locked at once, which takes microseconds. No command, transaction or script is half
//! done then. From there on each table keeps what the snapshot needs (`store/db/saving.rs`), and the walk visits the
//! partitions in turn, for one short step each.

use super::settings;
use crate::command::script::function;
use crate::config::cache::MAX_CACHES;
use crate::config::id;
use crate::engine::admit::disk::WRITE_ABSENCE;
use crate::memory::{self, For};
use crate::state::caches::bit;
use crate::state::export::Dialect;
use crate::state::keyspace::Held;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::{PARTITIONS, Partition, PartitionSet};
use crate::state::replication::{Role, restored};
use crate::state::snapshots::{Condition, Turn};
use crate::state::{State, unix_ms};
use crate::store::db::Outbox;
use crate::store::rdb::file::{Access, FileWriter, Style, Version};
use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How many bytes the walk encodes before they are written.
const CHUNK_BYTES: usize = 256 << 10;
/// Writes wait for the disk once they have encoded this many bytes for it, and this share of the node's memory.
const BACKLOG_BYTES: usize = 32 << 20;
const BACKLOG_SHARE: usize = 16;
/// The delay before another look at locked partitions, and before one at a turn or a script that may take long.
const SHORT_DELAY: Duration = Duration::from_micros(50);
pub(super) const LONG_DELAY: Duration = Duration::from_millis(2);
/// A transaction that has held a partition for longer is not rolled back, unless the cut has waited for `PATIENCE`.
const YOUNG_NS: u64 = 100_000_000;
const PATIENCE: Duration = Duration::from_secs(10);
/// With fewer partitions left to walk than these, the walk pauses between steps, so that clients get their locks.
const FEW_PARTITIONS: usize = 4;
/// A write that has no room to encode a large value waits for the disk, but only this long for anything else.
const MAX_HOLD_UP: Duration = Duration::from_secs(5);
const NO_ROOM: &str = "there is no memory for a copy of a large value that has changed before it was saved, or of the groups of a stream";

/// The name and the value of a field.
pub(crate) type Aux = (Vec<u8>, Vec<u8>);

/// The partitions whose keys a snapshot holds.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    /// All of which the node has a complete copy.
    Copies,
    /// Those that it serves, for a file in Valkey's dialect or in Redis's that another node may be writing.
    Served { for_valkey: bool },
    /// The same for a follower, without the caches whose changes it would not get.
    Followed { dialect: Dialect, has_modules: bool },
}

/// All that precedes the keys in a file.
pub(super) struct Head {
    pub(super) fields: Vec<Aux>,
    pub(super) libraries: Vec<Vec<u8>>,
}

/// A snapshot that has been cut. It is given up if it is dropped.
pub(crate) struct Snapshot<'a> {
    state: &'a State,
    pub(super) outbox: Arc<Outbox>,
    pub(super) head: Head,
    pub(super) version: Version,
    /// The partitions that the node served at the cut: in a cluster, only those that a transaction had locked.
    pub(super) served: PartitionSet,
    /// The node's count of changes at the cut.
    pub(super) changes: u64,
    /// The partitions that the walk is not done with, the next one first.
    pending: VecDeque<u8>,
    /// The partition of the last step.
    last: u8,
    /// For how long the snapshot has stood still while a write waited for it.
    held_up: Cell<Duration>,
    /// What `rdb-key-save-delay` asks for, for the keys so far.
    delay: Duration,
    _turn: Turn<'a>,
}

impl Head {
    /// The head of a snapshot of this instant; `None` while a script runs.
    pub(super) fn now(state: &State) -> Option<Head> {
        let libraries = function::libraries(state)?.into_iter().filter_map(|(_, source)| source).collect();
        Some(Head { fields: settings::fields(state), libraries })
    }

    pub(super) fn write<W: Write>(
        &self,
        state: &State,
        version: Version,
        out: W,
    ) -> io::Result<FileWriter<W>> {
        let mut writer = FileWriter::begin(out, version, state.config.flag(id::RDBCHECKSUM))?;
        self.fields.iter().try_for_each(|(name, value)| writer.aux(name, value))?;
        self.libraries.iter().try_for_each(|source| writer.library(source))?;
        Ok(writer)
    }
}

/// Whether hash fields that expire are written as Valkey reads them.
pub(super) fn is_for_valkey(state: &State) -> bool {
    state.config.choice(id::RDB_DIALECT) == "valkey"
}

/// Waits for the node's turn, until `gives_up` says otherwise.
pub(super) fn await_turn<'a>(state: &'a State, gives_up: &dyn Fn() -> bool) -> Option<Turn<'a>> {
    loop {
        match state.snapshots.try_turn() {
            None if !gives_up() => sleep(LONG_DELAY),
            turn => return turn,
        }
    }
}

impl<'a> Snapshot<'a> {
    /// Waits for its turn and cuts. `at_cut` is called while all partitions are locked, and returns further fields.
    /// `None` if it does not, or if the node stops meanwhile. The caller must not hold a partition.
    pub(crate) fn take(
        state: &'a State,
        scope: Scope,
        at_cut: impl FnOnce(&mut Held<'_>) -> Option<Vec<Aux>>,
    ) -> Option<Snapshot<'a>> {
        let gives_up = || state.is_stopping();
        Snapshot::cut(state, await_turn(state, &gives_up)?, scope, &gives_up, at_cut)
    }

    /// [`Snapshot::take`] for a caller that has the turn, and waits for scripts until it `gives_up`.
    pub(super) fn cut(
        state: &'a State,
        turn: Turn<'a>,
        scope: Scope,
        gives_up: &dyn Fn() -> bool,
        at_cut: impl FnOnce(&mut Held<'_>) -> Option<Vec<Aux>>,
    ) -> Option<Snapshot<'a>> {
        let (mut held, mut head) = enter_at_rest(state, gives_up)?;
        head.fields.push(settings::allowance_field(state));
        head.fields.extend(at_cut(&mut held)?);
        let (with_fields, is_saved): (_, fn(&Partition) -> bool) = match scope {
            Scope::Copies => (Version::with_fields(is_for_valkey(state)), is_whole),
            Scope::Served { for_valkey } => (Version::with_fields(for_valkey), Partition::is_led),
            Scope::Followed { dialect: Dialect::Common, .. } => (Version::COMMON, Partition::is_led),
            Scope::Followed { dialect, .. } => {
                (Version::with_fields(dialect == Dialect::Valkey), Partition::is_led)
            }
        };
        let style = Style { version: with_fields, compress: state.config.flag(id::RDBCOMPRESSION) };
        let unsharded = state.keyspace.unsharded();
        let place = move |db, key: &[u8]| unsharded.partition_of(db, key);
        let outbox = Outbox::new(style, access_of(state), place, Arc::clone(&state.snapshots.backlog));
        let mut left_out = 0;
        if let Scope::Followed { has_modules, .. } = scope {
            if !has_modules {
                outbox.omit_modules();
            }
            outbox.omit_placeholders();
            left_out = state.caches.unreplicated();
        }
        let (mut version, mut pending, mut served) =
            (Version::COMMON, VecDeque::new(), PartitionSet::default());
        for (number, partition) in held.iter_mut().filter(|(_, partition)| is_saved(partition)) {
            if partition.is_led() && (partition.is_locked_whole() || !state.cluster.is_on()) {
                served.insert(*number);
            }
            // The keys of an outdated copy may belong elsewhere by now, and must not be loaded there.
            let is_outdated = partition.replication.as_ref().is_some_and(|own| own.restored.is_some());
            let home = (matches!(scope, Scope::Copies) && (partition.filing.has != 0 || is_outdated))
                .then_some(*number);
            for (db, table) in partition.dbs.iter_mut().enumerate().filter(|(db, _)| left_out & bit(*db) == 0)
            {
                table.begin_saving(db, home, &outbox);
                version = if table.fielded_len() > 0 { with_fields } else { version };
            }
            pending.push_back(*number);
        }
        let most = match scope {
            Scope::Copies => {
                BACKLOG_BYTES.max(memory::used() / BACKLOG_SHARE).min(memory::room(For::Request(0)))
            }
            Scope::Served { .. } | Scope::Followed { .. } => usize::MAX,
        };
        state.snapshots.max_backlog.store(most, Ordering::Relaxed);
        state.snapshots.set(Condition::Walking, true);
        let (changes, keys) = (state.stats.sum(|worker| &worker.changes), outbox.left());
        drop(held);
        let mut status = state.snapshots.status();
        (status.keys_saved, status.keys_total, status.peak_backlog) = (0, keys, 0);
        Some(Snapshot {
            state,
            outbox,
            head,
            version,
            served,
            changes,
            pending,
            last: 0,
            held_up: Cell::default(),
            delay: Duration::ZERO,
            _turn: turn,
        })
    }

    /// Writes the whole file, unless `gives_up` says otherwise between two chunks.
    pub(super) fn write_unless(
        &mut self,
        out: impl Write,
        gives_up: &mut dyn FnMut() -> bool,
    ) -> io::Result<()> {
        let mut writer = self.head.write(self.state, self.version, io::BufWriter::new(out))?;
        let mut chunk = Vec::new();
        loop {
            chunk.clear();
            let has_more = self.fill(&mut chunk)?;
            writer.keys(&chunk)?;
            if !has_more {
                return writer.finish().map(drop);
            }
            if gives_up() {
                return Err(io::Error::new(io::ErrorKind::Interrupted, "it was cancelled"));
            }
        }
    }

    /// Appends the next keys to `out`, if there are any for now; returns whether more will follow.
    pub(super) fn fill(&mut self, out: &mut Vec<u8>) -> io::Result<bool> {
        if self.outbox.is_closed() {
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, NO_ROOM));
        }
        if !self.delay.is_zero() {
            let began = Instant::now();
            sleep(self.delay.min(LONG_DELAY));
            self.delay = self.delay.saturating_sub(began.elapsed());
            return Ok(true);
        }
        let (snapshots, delay_us) = (&self.state.snapshots, self.state.config.size(id::RDB_KEY_SAVE_DELAY));
        let (backlog, enough) =
            (snapshots.backlog.load(Ordering::Relaxed), if delay_us > 0 { 1 } else { CHUNK_BYTES });
        for _ in 0..4 * PARTITIONS {
            if out.len() >= enough || self.outbox.is_done() {
                break;
            }
            // What writes have left takes memory, so it comes first.
            if !self.outbox.take(out) && !self.step(out) {
                // A table that was cleared is on its way to the outbox, or back.
                sleep(LONG_DELAY);
                self.note_standstill(LONG_DELAY);
                if self.pending.is_empty() {
                    self.pending.extend(0..=u8::MAX);
                }
                break;
            }
        }
        if !snapshots.are_behind() {
            snapshots.waiting.wake();
        }
        let mut status = snapshots.status();
        let saved = status.keys_total - self.outbox.left();
        self.delay = Duration::from_micros((delay_us * (saved - status.keys_saved)) as u64);
        (status.keys_saved, status.peak_backlog) = (saved, status.peak_backlog.max(backlog));
        Ok(!self.outbox.is_done() || !self.delay.is_zero())
    }

    /// Notes that nothing could be saved for this `time`. The snapshot is given up before that holds up a write for long.
    pub(super) fn note_standstill(&self, time: Duration) {
        let waited_ns = self.state.snapshots.write_waited_ns.load(Ordering::Relaxed);
        let is_there = crate::process::uptime_ns() < waited_ns + WRITE_ABSENCE.as_nanos() as u64;
        let is_awaited = (self.outbox.holds_up_write() && is_there) || self.state.snapshots.are_behind();
        let held_up = if is_awaited { self.held_up.get() + time } else { Duration::ZERO };
        self.held_up.set(held_up);
        if held_up > MAX_HOLD_UP {
            self.outbox.give_up();
            self.state.snapshots.waiting.wake();
        }
    }

    /// Takes a step with the large value whose record is open; false if no partition has its table.
    fn step_within_record(&mut self, out: &mut Vec<u8>) -> bool {
        let mut has_more = false;
        for offset in 0..=u8::MAX {
            let number = self.last.wrapping_add(offset);
            let Some(mut partition) = self.state.keyspace.try_enter(number) else {
                has_more = true;
                continue;
            };
            let found = partition.dbs.iter().position(|db| db.has_open_record());
            if let Some(db) = found {
                self.last = number;
                partition.dbs[db].save_some(out);
                if !partition.dbs[db].has_open_record() {
                    return true;
                }
                has_more = true;
                break;
            }
        }
        // Clients need the partition, too.
        sleep(SHORT_DELAY);
        has_more
    }

    /// Takes a step in the next partition; false if none is left.
    fn step(&mut self, out: &mut Vec<u8>) -> bool {
        if self.outbox.is_within_record() {
            return self.step_within_record(out);
        }
        let Some(number) = self.pending.pop_front() else { return false };
        self.last = number;
        if let Some(mut partition) = self.state.keyspace.try_enter(number) {
            let Some(db) = partition.dbs.iter().position(|db| db.has_more_to_save()) else { return true };
            partition.dbs[db].save_some(out);
        }
        self.pending.push_back(number);
        if self.pending.len() < FEW_PARTITIONS {
            sleep(SHORT_DELAY);
        }
        true
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        let is_done = self.outbox.is_done();
        self.outbox.close();
        self.state.snapshots.set(Condition::Walking, false);
        for mut partition in
            (0..=u8::MAX).filter(|_| !is_done).filter_map(|number| self.state.keyspace.try_enter(number))
        {
            partition.dbs.iter_mut().for_each(|db| db.save_some(&mut Vec::new()));
        }
    }
}

fn is_whole(partition: &Partition) -> bool {
    partition.replication.as_ref().is_none_or(|own| own.role != Role::Replica || own.is_whole)
}

/// Locks all partitions at a moment at which no script runs, and rolls back what transactions have not committed. A change
/// that is prepared stays so, as on a replica.
fn enter_at_rest<'a>(state: &'a State, gives_up: &dyn Fn() -> bool) -> Option<(Held<'a>, Head)> {
    let began = Instant::now();
    loop {
        let held = state.keyspace.try_enter_every();
        let is_long = |partition: &Partition| {
            let mut changing = partition.claims().iter().filter(|claim| claim.is_dirty());
            let is_old =
                changing.any(|claim| state.cluster.now_ns().saturating_sub(claim.since_ns) > YOUNG_NS);
            partition.is_paused
                || partition.delays_snapshot(state, began.elapsed())
                || is_old && began.elapsed() < PATIENCE && !state.is_stopping()
        };
        if let Some(mut held) = held.filter(|held| !held.iter().any(|(_, partition)| is_long(partition)))
            && let Some(head) = Head::now(state)
        {
            held.iter_mut()
                .filter(|(_, partition)| partition.is_dirty())
                .for_each(|(_, partition)| partition.roll_back());
            return Some((held, head));
        }
        if gives_up() {
            return None;
        }
        sleep(if began.elapsed() < LONG_DELAY { SHORT_DELAY } else { LONG_DELAY });
    }
}

/// What is saved of the access bits of an entry of a database.
fn access_of(state: &State) -> impl Fn(usize, u32) -> Access + Send + Sync + use<> {
    let now_ms = unix_ms();
    let by_db: Vec<_> = (0..=MAX_CACHES).map(|db| Recorder::of(state, db).saved(now_ms)).collect();
    move |db, bits| by_db[db.min(MAX_CACHES)](bits)
}

/// The field by which the copies of a member of a cluster are compared with those of others, at a cut. It also has
/// the pending writes of warm mode, for which any node needs it.
pub(super) fn copies_of_member(state: &State, held: &mut Held<'_>) -> Vec<Aux> {
    let is_needed = state.cluster.is_on() || held.iter().any(|(_, partition)| partition.has_warm_notes());
    let field = is_needed.then(|| (restored::FIELD.to_vec(), restored::describe(state, held)));
    field.into_iter().collect()
}
