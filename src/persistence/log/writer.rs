//! The thread that writes the log: it appends and syncs records, and has bases written by a second thread.
//!
//! A *rewrite* cuts a snapshot. Records after the cut go to a new file, which the manifest names beforehand; once the base
//! is there, the manifest drops the older files. So the files restore everything at any moment. That does not hold for the
//! first base, nor after records were lost: then the log is *incomplete*, and the manifest stays as it is until a rewrite
//! ends.
//!
//! Unless every reply waits for a sync, the [`Syncer`] does that, and records are appended meanwhile. A reply never precedes
//! its record's write, so a killed process loses nothing that it has acknowledged, however slow the disk is.
//!
//! While the disk is full, the same records are tried again and again, and changes are refused.

use super::directory::{Directory, Manifest, Segment};
use super::noting;
use super::syncer::Syncer;
use crate::config::id;
use crate::persistence::aside::Way;
use crate::persistence::file::{self, Writeback};
use crate::persistence::lock::FileLock;
use crate::persistence::snapshot::{Scope, Snapshot};
use crate::state::State;
use crate::state::keyspace::partition::Partition;
use crate::state::log::Log;
use crate::state::replication::{Role, restored};
use crate::state::snapshots::Condition;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

/// How long records gather after a write, unless a reply waits for them.
const GATHER_DELAY: Duration = Duration::from_millis(5);
/// How often the writer looks at a rewrite, or tries a failed write again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the file is synced with `everysec`, and how long a sync takes to count as delayed.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const SLOW_SYNC: Duration = Duration::from_secs(2);
/// The delay after a failed rewrite doubles from one second so many times: less often while changes are refused.
const DOUBLINGS: u64 = 6;
const DOUBLINGS_IF_INCOMPLETE: u64 = 2;
/// How long a node that stops waits for a moment at which it can cut a base.
const LAST_CUT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many bytes are kept for a disk that fails. Replicas go on applying, and keys go on expiring.
const MAX_UNWRITTEN_BYTES: u64 = 128 << 20;
/// How many bytes are appended during one sync. Then changes wait for the disk, whatever `appendfsync` says.
const MAX_BYTES_DURING_SYNC: u64 = 32 << 20;
/// A larger buffer is freed when the writer is idle.
const MAX_IDLE_BUFFER_BYTES: usize = 64 << 10;

struct Writer<'scope, 'env> {
    state: &'env State,
    log: &'env Log,
    scope: &'scope thread::Scope<'scope, 'env>,
    directory: Directory,
    lock: Option<FileLock>,
    /// The manifest on disk, while the log is complete.
    manifest: Option<Manifest>,
    /// Where records go. Without one they are dropped, as the next base will hold them.
    segment: Option<Segment>,
    /// Records that are taken but not written, the position after them, and whether a cut follows.
    records: Vec<u8>,
    end: u64,
    is_at_cut: bool,
    /// When the last sync began, and that sync while it runs.
    synced_at: Instant,
    syncing: Option<Syncing>,
    /// It is started for the first sync.
    syncer: Option<Syncer>,
    rewrite: Option<Rewrite<'scope>>,
    is_rewrite_asked: bool,
    has_tried_last_base: bool,
    /// The earliest time for a rewrite that nobody has asked for.
    retry_at: Instant,
}

/// What a sync covers.
struct Syncing {
    /// The position in the log, and the length of the file.
    end: u64,
    len: u64,
    /// Whether the file has been given up meanwhile.
    is_void: bool,
}

struct Rewrite<'scope> {
    number: u64,
    /// The file for the records after the cut, until the writer is there.
    next: Option<Segment>,
    is_cancelled: Arc<AtomicBool>,
    thread: ScopedJoinHandle<'scope, io::Result<()>>,
}

/// Writes the log whenever the node [wants](State::wants_log) one, until it is [closed](Log::close).
pub(crate) fn run(state: &State) {
    let log = &*state.log;
    loop {
        match log.orders() {
            orders if orders.is_open => break,
            orders if orders.is_closed => return,
            _ => log.rest(None, false),
        }
    }
    thread::scope(|scope| {
        let mut writer = Writer {
            state,
            log,
            scope,
            directory: Directory::of(&state.config),
            lock: None,
            manifest: None,
            segment: None,
            records: Vec::new(),
            end: 0,
            is_at_cut: false,
            synced_at: Instant::now(),
            syncing: None,
            syncer: None,
            rewrite: None,
            is_rewrite_asked: false,
            has_tried_last_base: false,
            retry_at: Instant::now(),
        };
        if log.is_on()
            && let Err(why) = writer.resume()
        {
            return state.fail(format!("cannot write the append-only log in {}: {why}", writer.directory));
        }
        while writer.turn() {}
    });
}

impl Writer<'_, '_> {
    /// Goes on with the files that were loaded.
    fn resume(&mut self) -> io::Result<()> {
        self.lock = Some(self.directory.lock()?);
        let manifest = self.directory.read_manifest().map_err(io::Error::other)?;
        self.segment = Some(self.directory.open_segment(manifest.last)?);
        // A full disk must not keep a node from serving what it has.
        if let Err(error) = noting::resumed(self.state, &self.directory) {
            tracing::warn!("cannot note the snapshot beside the log in {}: {error}", self.directory);
        }
        self.log.status.lock().is_scheduled = false;
        if self.log.orders().start_over {
            self.segment = None;
        } else {
            self.adopt(manifest);
        }
        Ok(())
    }

    /// Does what is to be done, and waits for more; false at the end.
    fn turn(&mut self) -> bool {
        let is_wanted = self.state.wants_log();
        // Before the records are taken, so that its cut is among them.
        let has_rewritten = self.rewrite.as_ref().is_some_and(|rewrite| rewrite.thread.is_finished());
        self.end_sync(self.syncing.as_ref().is_some_and(|it| self.end - it.end >= MAX_BYTES_DURING_SYNC));
        let takes = self.records.is_empty() && !self.is_at_cut;
        let taken = self.log.take(takes.then_some(&mut self.records));
        if takes {
            (self.end, self.is_at_cut) = (taken.end, taken.is_cut);
        }
        let (orders, had_records) = (taken.orders, !self.records.is_empty());
        self.is_rewrite_asked |= orders.rewrite;
        if orders.start_over && self.log.is_on() {
            self.lose_records();
        }
        let ends = orders.is_closed || !is_wanted && self.log.is_on();
        let is_written = self.write(ends, !self.log.has_synced(orders.sync_to) || self.is_sync_due());
        if has_rewritten && takes && is_written {
            self.end_rewrite();
        }
        if ends && is_written && (taken.is_cut || !takes) {
            return true;
        }
        // A rewrite cannot be ended while records are unwritten, and the disk may stay full.
        let is_stuck = has_rewritten && !is_written;
        if orders.is_closed && is_wanted && !is_stuck && self.awaits_last_base() {
            thread::sleep(GATHER_DELAY);
            return true;
        }
        if orders.is_closed {
            self.cancel_rewrite();
            if (self.log.is_on() || is_wanted) && !(is_written && self.manifest.is_some()) {
                self.report_loss();
            }
            return false;
        }
        if !is_wanted && (self.log.is_on() || self.lock.is_some() || self.log.is_failing()) {
            self.turn_off();
        }
        if !is_wanted && !self.is_rewrite_asked {
            // It may have been wanted for a moment only, or again by now.
            let mut status = self.log.status.lock();
            status.is_scheduled = self.state.wants_log();
        }
        if self.rewrite.is_none()
            && !self.is_at_cut
            && !self.state.is_stopping()
            && self.wants_rewrite(is_wanted)
        {
            self.begin_rewrite(is_wanted);
        }
        self.rest(had_records, is_written);
        true
    }

    /// Makes a node fail that stops with a log that lacks changes, unless its snapshot has them.
    fn report_loss(&self) {
        let is_saved = self.state.snapshots.status().saves > 0 && self.state.changes_since_save() == 0;
        let cause = self.log.status.lock().failure.as_ref().map_or(String::new(), |why| format!(": {why}"));
        let loss = format!("the append-only log in {} lacks the latest changes{cause}", self.directory);
        if is_saved {
            tracing::warn!("{loss}. The snapshot has them");
        } else if !self.state.snapshots.is_loading() {
            self.state.fail(loss);
        }
    }

    /// Whether a node that stops is writing a base, without which its files would lack its data. It tries that once.
    fn awaits_last_base(&mut self) -> bool {
        let is_needed = self.manifest.is_none() && !self.state.snapshots.is_loading();
        if is_needed && self.rewrite.is_none() && !std::mem::replace(&mut self.has_tried_last_base, true) {
            self.begin_rewrite(true);
        }
        is_needed && self.rewrite.is_some()
    }

    fn rest(&mut self, had_records: bool, is_written: bool) {
        if !is_written {
            return thread::sleep(POLL_INTERVAL);
        }
        if had_records {
            return self.log.rest(Some(GATHER_DELAY), false);
        }
        if self.records.capacity() > MAX_IDLE_BUFFER_BYTES && self.synced_at.elapsed() > 2 * SYNC_INTERVAL {
            self.records = Vec::new();
        }
        crate::memory::report();
        let limit = if self.rewrite.is_some() { POLL_INTERVAL } else { 5 * POLL_INTERVAL };
        // If it was turned on again during this turn, the call for that is used up, and no other one will come.
        let is_wanted = self.state.wants_log();
        self.log.rest((is_wanted || self.rewrite.is_some()).then_some(limit), true);
    }

    fn is_sync_due(&self) -> bool {
        let is_saving = || self.state.snapshots.is(Condition::Walking);
        self.log.syncs()
            && self.synced_at.elapsed() >= SYNC_INTERVAL
            && !(self.state.config.flag(id::NO_APPENDFSYNC_ON_REWRITE) && is_saving())
    }

    /// Writes the records that were taken, and moves on to the next file at a cut; false if that has to be tried again.
    /// It begins a sync if it `syncs`, and completes one if the log `ends`.
    fn write(&mut self, ends: bool, syncs: bool) -> bool {
        if !self.records.is_empty() {
            if let Some(Err(error)) = self.segment.as_mut().map(|segment| segment.append(&mut self.records)) {
                self.fail(&error);
                if self.log.backlog() > MAX_UNWRITTEN_BYTES {
                    self.lose_records();
                }
                return false;
            }
            self.log.status.lock().size += self.records.len() as u64;
            self.records.clear();
        }
        self.log.note_written(self.end);
        let is_at_cut = std::mem::take(&mut self.is_at_cut);
        let waits = is_at_cut || ends || self.log.is_failing() || self.log.confirms();
        self.end_sync(waits);
        let is_dirty = self.segment.as_ref().is_some_and(|it| it.is_dirty);
        // A file that another one follows must not be torn, not even in its last mark.
        if is_at_cut || is_dirty && (syncs || ends || self.log.is_failing()) && self.syncing.is_none() {
            self.sync(waits, !is_at_cut);
        }
        if is_at_cut && let Some(next) = self.rewrite.as_mut().and_then(|rewrite| rewrite.next.take()) {
            self.segment = Some(next);
        }
        true
    }

    /// Syncs the file: on this thread if the caller `waits`. Only such a sync, which covers all, ends a failure.
    fn sync(&mut self, waits: bool, marks: bool) {
        let Some(segment) = &mut self.segment else { return };
        let (file, len) = segment.begin_sync();
        let syncing = Syncing { end: self.end, len, is_void: false };
        self.synced_at = Instant::now();
        if !waits && self.syncer.is_none() {
            // Without the thread, changes wait for the sync.
            self.syncer = Syncer::start(self.scope, self.log).ok();
        }
        if let Some(syncer) = self.syncer.as_ref().filter(|_| !waits) {
            syncer.begin(file);
            self.syncing = Some(syncing);
            return;
        }
        self.note_synced(&syncing, file.sync_data(), marks);
        if self.manifest.is_some() {
            self.recover();
        }
    }

    /// Takes the outcome of the syncer's sync, if that has ended or the caller `waits` for it.
    fn end_sync(&mut self, waits: bool) {
        let outcome = self.syncing.as_ref().and(self.syncer.as_ref()).and_then(|it| it.outcome(waits));
        if let Some(outcome) = outcome
            && let Some(syncing) = self.syncing.take().filter(|it| !it.is_void)
        {
            self.note_synced(&syncing, outcome, true);
        }
    }

    fn note_synced(&mut self, syncing: &Syncing, outcome: io::Result<()>, marks: bool) {
        // After an error the kernel may have dropped what it could not store, so no retry proves anything.
        if let Err(error) = outcome {
            self.fail(&error);
            self.retry_at = Instant::now() + SYNC_INTERVAL;
            return self.lose_records();
        }
        if self.manifest.is_some() {
            self.log.note_synced(syncing.end);
        }
        if let Some(segment) = self.segment.as_mut().filter(|_| marks) {
            segment.mark_synced(syncing.len);
        }
        self.log.status.lock().delayed_syncs += u64::from(self.synced_at.elapsed() > SLOW_SYNC);
    }

    fn fail(&self, error: &io::Error) {
        // Redis names the cause as the C library does.
        let text = error.to_string();
        let why = text.split(" (os error").next().unwrap_or_default();
        if !self.log.is_failing() {
            tracing::error!(
                "cannot write the append-only log in {}: {why}. Changes are refused until it can",
                self.directory
            );
        }
        self.state.snapshots.set(Condition::Unlogged, true);
        self.log.note_failure(Some(why.into()));
    }

    fn recover(&self) {
        if self.log.is_failing() {
            tracing::info!("changes are accepted again: the append-only log no longer fails");
            self.log.note_failure(None);
            self.state.snapshots.set(Condition::Unlogged, false);
        }
    }

    /// Makes the log incomplete. Its files stay as they are until there is a new base.
    fn lose_records(&mut self) {
        (self.segment, self.manifest) = (None, None);
        self.syncing.iter_mut().for_each(|syncing| syncing.is_void = true);
        self.records.clear();
        self.log.note_complete(false);
        self.cancel_rewrite();
    }

    fn cancel_rewrite(&mut self) {
        if let Some(rewrite) = &mut self.rewrite {
            rewrite.is_cancelled.store(true, Ordering::Relaxed);
            rewrite.next = None;
        }
    }

    fn turn_off(&mut self) {
        self.lose_records();
        // It may be about to attach the partitions.
        self.end_rewrite();
        self.state.keyspace.each(|_, partition| partition.stop_logging());
        self.log.set_on(false);
        while self.log.backlog() > 0 || self.is_at_cut {
            let taken = self.log.take(Some(&mut self.records));
            (self.records, self.end, self.is_at_cut) = (Vec::new(), taken.end, taken.is_cut);
            self.log.note_written(self.end);
        }
        // Nothing is promised any more.
        self.log.note_synced(self.end);
        self.recover();
        (self.lock, self.retry_at) = (None, Instant::now());
    }

    fn wants_rewrite(&self, is_wanted: bool) -> bool {
        let (config, status) = (&self.state.config, self.log.status.lock());
        let percent = config.size(id::AUTO_AOF_REWRITE_PERCENTAGE) as u128;
        let has_grown = percent > 0
            && status.size > config.size(id::AUTO_AOF_REWRITE_MIN_SIZE) as u64
            && u128::from(status.size) * 100 >= u128::from(status.base_size) * (100 + percent);
        self.is_rewrite_asked
            || is_wanted && (self.manifest.is_none() || has_grown) && Instant::now() >= self.retry_at
    }

    /// Begins a rewrite. Unless the log `is_wanted`, only the base is written, as in Redis.
    fn begin_rewrite(&mut self, is_wanted: bool) {
        self.is_rewrite_asked = false;
        let mut status = self.log.status.lock();
        (status.is_scheduled, status.rewriting_since) = (false, Some(Instant::now()));
        drop(status);
        if let Err(error) = self.start_rewrite(is_wanted) {
            self.note_rewritten(Err(error));
        }
    }

    fn start_rewrite(&mut self, attaches: bool) -> io::Result<()> {
        if self.manifest.is_none() {
            // CONFIG SET may have changed `dir`.
            (self.directory, self.lock) = (Directory::of(&self.state.config), None);
            self.directory.create()?;
            self.lock = Some(self.directory.lock()?);
            self.take_over()?;
        }
        let number = self.directory.files()?.iter().map(|(number, _)| number + 1).max().unwrap_or(1);
        let number = self.manifest.map_or(number, |manifest| manifest.last + 1);
        let next = self.directory.create_segment(number)?;
        if let Some(manifest) = &mut self.manifest {
            self.directory.write_manifest(Manifest { last: number, ..*manifest })?;
            manifest.last = number;
        }
        let (state, path, is_cancelled) = (self.state, self.directory.base_path(number), Arc::default());
        let cancelled = Arc::clone(&is_cancelled);
        let write = move || write_base(state, &path, attaches, &cancelled);
        let thread = thread::Builder::new().name("rewrite".into()).spawn_scoped(self.scope, write)?;
        // The lock stands for a log that is in use, which `appendonly no` ends.
        self.lock = self.lock.take().filter(|_| attaches);
        self.rewrite = Some(Rewrite { number, next: Some(next), is_cancelled, thread });
        Ok(())
    }

    /// Makes the directory this process's own. A log that it has not loaded is kept, as the first base replaces that.
    fn take_over(&self) -> io::Result<()> {
        let is_own = self.state.files.log.lock().as_ref() == Some(&self.directory.path);
        if !is_own && self.directory.has_log()? {
            let kept = self.directory.keep_aside("replaced", Way::Link)?;
            tracing::warn!(
                "a new append-only log replaces one that was not loaded. That stays in {}; remove it when you like",
                kept.display()
            );
        }
        *self.state.files.log.lock() = Some(self.directory.path.clone());
        noting::first_base(self.state, &self.directory)
    }

    /// Waits for the rewrite, and makes its base the log's.
    fn end_rewrite(&mut self) {
        // A first base counts only if the records after it are synced.
        self.end_sync(self.manifest.is_none());
        let Some(Rewrite { number, is_cancelled, thread, .. }) = self.rewrite.take() else { return };
        let written = thread.join().unwrap_or_else(|_| Err(io::Error::other("its thread has panicked")));
        let is_cancelled =
            is_cancelled.load(Ordering::Relaxed) || written.is_err() && self.state.is_stopping();
        if is_cancelled || written.is_err() {
            file::discard(&self.directory.base_path(number));
            let is_listed = self.directory.read_manifest().is_ok_and(|manifest| manifest.last >= number);
            if !is_listed && self.manifest.is_none() {
                self.segment = None;
                file::discard(&self.directory.records_path(number));
            }
        }
        if is_cancelled {
            self.log.status.lock().rewriting_since = None;
            return;
        }
        let manifest = Manifest { base: number, last: number };
        let is_first = self.manifest.is_none();
        let committed = written.and_then(|()| {
            self.segment.iter_mut().filter(|_| is_first).try_for_each(Segment::sync)?;
            // After a failure, either manifest may be the one on disk.
            self.directory.write_manifest(manifest).inspect_err(|_| self.manifest = None)
        });
        match &committed {
            Ok(()) => self.adopt(manifest),
            Err(_) if self.manifest.is_none() => self.lose_records(),
            Err(_) => {}
        }
        self.note_rewritten(committed);
    }

    /// Goes on with the files of `manifest`, and removes the others.
    fn adopt(&mut self, manifest: Manifest) {
        let mut others = self.directory.files().unwrap_or_else(|error| {
            tracing::warn!("cannot look for old files in {}: {error}", self.directory);
            Vec::new()
        });
        others.retain(|(number, path)| {
            let is_listed = (manifest.base..=manifest.last).contains(number)
                && *path == self.directory.records_path(*number);
            !is_listed && *path != self.directory.base_path(manifest.base)
        });
        let (older, newer): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(number, _)| *number < manifest.base);
        let remove = |files: Vec<(u64, PathBuf)>| files.iter().for_each(|(_, path)| file::discard(path));
        remove(newer);
        // That takes long for large files.
        let _ = thread::Builder::new().name("remove".into()).spawn_scoped(self.scope, move || remove(older));
        let (size, mut status) = (self.directory.size_of(manifest), self.log.status.lock());
        (status.size, status.base_size) = (size, size);
        drop(status);
        if self.segment.is_some() && self.manifest.replace(manifest).is_none() {
            self.log.note_synced(self.end);
            self.log.note_complete(true);
            self.recover();
        }
    }

    fn note_rewritten(&mut self, outcome: io::Result<()>) {
        let is_needed = self.manifest.is_none() && self.state.wants_log();
        match &outcome {
            Ok(()) => tracing::info!("Background AOF rewrite finished successfully"),
            Err(error) if is_needed => self.fail(error),
            Err(error) => tracing::warn!("cannot rewrite the append-only log in {}: {error}", self.directory),
        }
        let mut status = self.log.status.lock();
        status.last_rewrite = status.rewriting_since.take().map(|since| since.elapsed());
        status.rewrites += 1;
        if outcome.is_err() {
            let doublings =
                status.failed_rewrites.min(if is_needed { DOUBLINGS_IF_INCOMPLETE } else { DOUBLINGS });
            self.retry_at = Instant::now() + Duration::from_secs(1 << doublings);
        }
        status.failed_rewrites = if outcome.is_ok() { 0 } else { status.failed_rewrites + 1 };
    }
}

/// Whether a partition is in the middle of a catch-up. Its next records build on values that no snapshot holds.
fn is_half_synced(partition: &Partition) -> bool {
    let is_filled = partition
        .replication
        .as_ref()
        .is_some_and(|own| own.role == Role::Replica && !own.is_whole && own.stream != 0);
    is_filled || partition.has_fallback()
}

/// Cuts a snapshot and saves it at `path`. If it `attaches` the partitions, they append to the log from the cut on.
fn write_base(state: &State, path: &Path, attaches: bool, is_cancelled: &AtomicBool) -> io::Result<()> {
    // A node that stops still needs the base of an incomplete log.
    let is_needed = || attaches && !state.log.is_complete() && !state.snapshots.is_loading();
    let mut gives_up = || is_cancelled.load(Ordering::Relaxed) || state.is_stopping() && !is_needed();
    let began = Instant::now();
    let stops_waiting = || gives_up() || state.is_stopping() && began.elapsed() > LAST_CUT_TIMEOUT;
    let mut snapshot = loop {
        if stops_waiting() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let is_ready = !(0..=u8::MAX)
            .any(|number| state.keyspace.try_enter(number).is_some_and(|it| is_half_synced(&it)));
        let turn = state.snapshots.try_turn().filter(|_| is_ready);
        let cut = turn.and_then(|turn| {
            Snapshot::cut(state, turn, Scope::Copies, &stops_waiting, |held| {
                if held.iter().any(|(_, partition)| is_half_synced(partition)) {
                    return None;
                }
                held.iter_mut().for_each(|(number, partition)| partition.tell_copies(*number));
                let description = restored::describe(state, held);
                if attaches {
                    state.log.set_on(true);
                    held.iter_mut().for_each(|(_, partition)| partition.start_logging(&state.log));
                    state.log.cut();
                }
                Some(vec![(restored::FIELD.to_vec(), description)])
            })
        });
        match cut {
            Some(snapshot) => break snapshot,
            None => thread::sleep(GATHER_DELAY),
        }
    };
    file::replace(path, |file| snapshot.write_unless(Writeback::new(file), &mut gives_up))
}
