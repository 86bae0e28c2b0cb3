//! The file of the Raft group: its log, its vote and its latest snapshot.
//!
//! One thread owns the file. It writes what it is given in order, with everything that is waiting in one
//! transaction, and reports when the data is on disk; so the runtime never waits for a disk. Nothing is read
//! after startup: the log in memory is authoritative, and the metadata is small.
//!
//! Disks often fill up on all nodes at once, and a node that cannot store the cluster's decisions has to
//! stop. So disk space for the file is reserved in advance ([`Room`]).
//!
//! Every record has a checksum. Invariant: after a failed write nothing more is written, so the file never
//! has a gap.

use super::StoreError;
use super::wire::{Types, decode, decode_metadata, encode};
use crate::metadata::{Metadata, NodeId, raw};
use openraft::storage::LogFlushed;
use openraft::{BasicNode, Entry, EntryPayload, LogId, SnapshotMeta, Vote};
use parking_lot::Mutex;
use redb::backends::{FileBackend, InMemoryBackend};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use shoal_base::os;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

/// How many bytes of the file are cached in memory.
const CACHE: usize = 1 << 20;

/// How many bytes of disk space are reserved for the file. As old entries are purged, it may never need that
/// many.
const ROOM: u64 = 16 << 20;

/// The number of writes in one transaction.
const BATCH: usize = 64;

/// If a write takes longer than this, the disk counts as stuck.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const KEPT: TableDefinition<&str, &[u8]> = TableDefinition::new("kept");

/// The member that owns a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The cluster's identifier; 0 while the cluster is being founded.
    pub cluster: u64,
    /// The member's identifier.
    pub node: NodeId,
    /// What the cluster's members prove to each other if no secret is configured.
    pub key: u128,
}

impl Owner {
    /// Whether both are the same member; an unknown cluster matches any.
    fn is(&self, other: &Owner) -> bool {
        let same_cluster = self.cluster == other.cluster || self.cluster == 0 || other.cluster == 0;
        self.node == other.node && same_cluster
    }
}

/// The latest snapshot.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) meta: SnapshotMeta<NodeId, BasicNode>,
    #[serde(serialize_with = "raw::write_bytes", deserialize_with = "raw::read_bytes")]
    pub(super) data: Vec<u8>,
}

/// The contents of the file at startup.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) owner: Option<Owner>,
    pub(super) vote: Option<Vote<NodeId>>,
    pub(super) committed: Option<LogId<NodeId>>,
    pub(super) purged: Option<LogId<NodeId>>,
    pub(super) snapshot: Option<Stored>,
    pub(super) log: BTreeMap<u64, Entry<Types>>,
}

/// A change to the file.
pub(super) enum Write {
    Entry(u64, Vec<u8>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to this index.
    Purge(u64),
    Vote(Vec<u8>),
    Committed(Vec<u8>),
    Purged(Vec<u8>),
    Snapshot(Vec<u8>),
    Owner(Vec<u8>),
}

impl Write {
    pub(super) fn entry(entry: &Entry<Types>) -> io::Result<Write> {
        Ok(Write::Entry(entry.log_id.index, record(entry)?))
    }

    pub(super) fn vote(vote: &Vote<NodeId>) -> io::Result<Write> {
        Ok(Write::Vote(record(vote)?))
    }

    pub(super) fn committed(id: &Option<LogId<NodeId>>) -> io::Result<Write> {
        Ok(Write::Committed(record(id)?))
    }

    pub(super) fn purged(id: &LogId<NodeId>) -> io::Result<Write> {
        Ok(Write::Purged(record(id)?))
    }

    pub(super) fn snapshot(snapshot: &Stored) -> io::Result<Write> {
        Ok(Write::Snapshot(record(snapshot)?))
    }

    pub(super) fn owner(owner: &Owner) -> io::Result<Write> {
        Ok(Write::Owner(record(owner)?))
    }
}

/// Receives the result once the data is on disk.
enum Done {
    Flushed(LogFlushed<Types>),
    Told(oneshot::Sender<io::Result<()>>),
}

impl Done {
    fn tell(self, result: io::Result<()>) {
        match self {
            Done::Flushed(flushed) => flushed.log_io_completed(result),
            // A receiver that no longer waits does not need the result.
            Done::Told(told) => drop(told.send(result)),
        }
    }
}

enum Job {
    Write(Vec<Write>, Done),
    Stop(oneshot::Sender<()>),
}

/// A handle to the thread that owns the file.
#[derive(Clone)]
pub(super) struct Disk {
    jobs: mpsc::Sender<Job>,
    writing: Writing,
}

/// What the thread is doing.
type Writing = Arc<Mutex<Progress>>;

#[derive(Default)]
struct Progress {
    /// When the current write began, if there is one.
    since: Option<Instant>,
    /// Why a write has failed.
    failure: Option<String>,
}

/// Opens the database; only tests do this other than by path.
type Open = Box<dyn FnOnce() -> io::Result<Database> + Send>;

impl Disk {
    /// Opens the file in `directory`, or creates it for `me`.
    pub(super) async fn open(directory: &Path, me: Owner) -> Result<(Disk, Contents), StoreError> {
        std::fs::create_dir_all(directory).map_err(|error| StoreError::at(directory, &error))?;
        let path = file_in(directory);
        let fresh = !path.try_exists().map_err(|error| StoreError::at(&path, &error))?;
        let opened = path.clone();
        let open: Open = Box::new(move || open_file(&opened));
        let result = Disk::with(open, path.clone(), me).await;
        let is_in_use = |error: &StoreError| matches!(error, StoreError::File { source, .. } if source.kind() == io::ErrorKind::ResourceBusy);
        if fresh && result.as_ref().is_err_and(|error| !is_in_use(error)) {
            // An incomplete new file, for example on a full disk, could not be opened again.
            let _ = std::fs::remove_file(&path);
        }
        let result = result?;
        if fresh {
            // The file's name is durable only once the directory is synced.
            os::sync_path(directory).map_err(|error| StoreError::at(directory, &error))?;
        }
        Ok(result)
    }

    pub(super) async fn with(open: Open, path: PathBuf, me: Owner) -> Result<(Disk, Contents), StoreError> {
        let (jobs, work) = mpsc::channel();
        let (told, opened) = oneshot::channel();
        let name = path.clone();
        let writing = Writing::default();
        let disk = Disk { jobs, writing: Arc::clone(&writing) };
        let body = move || match guarded(|| start(open, me)) {
            Ok((database, contents)) => {
                let room = Room::behind(&path);
                let is_awaited = told.send(Ok(contents)).is_ok();
                let stop = if is_awaited { serve(&database, &work, &writing, room) } else { None };
                // Closing a damaged file can fail, too; the waiting caller is told anyway.
                let _ = guarded(|| {
                    drop(database);
                    Ok(())
                });
                if let Some(told) = stop {
                    let _ = told.send(());
                }
            }
            Err(error) => drop(told.send(Err(StoreError::at(&path, &error)))),
        };
        let spawned = std::thread::Builder::new().name("shoal-raft-disk".into()).spawn(body);
        spawned.map_err(|error| StoreError::at(&name, &error))?;
        let contents = opened.await.map_err(|_| StoreError::at(&name, &gone()))??;
        if let Some(owner) = contents.owner
            && !owner.is(&me)
        {
            disk.stop().await;
            return Err(StoreError::Foreign { path: name, owner, me });
        }
        Ok((disk, contents))
    }

    /// Writes, and waits until the data is on disk.
    pub(super) async fn write(&self, writes: Vec<Write>) -> io::Result<()> {
        let (told, done) = oneshot::channel();
        self.jobs.send(Job::Write(writes, Done::Told(told))).map_err(|_| gone())?;
        done.await.map_err(|_| gone())?
    }

    /// Queues writes, and reports to `flushed` once the data is on disk.
    pub(super) fn write_later(&self, writes: Vec<Write>, flushed: LogFlushed<Types>) {
        if let Err(mpsc::SendError(Job::Write(_, done))) =
            self.jobs.send(Job::Write(writes, Done::Flushed(flushed)))
        {
            done.tell(Err(gone()));
        }
    }

    /// Whether the current write has taken too long.
    pub(super) fn is_stuck(&self) -> bool {
        self.writing.lock().since.is_some_and(|since| since.elapsed() > WRITE_TIMEOUT)
    }

    /// Why a write has failed, if one has.
    pub(super) fn failure(&self) -> Option<String> {
        self.writing.lock().failure.clone()
    }

    /// Closes the file after all earlier writes.
    pub(super) async fn stop(&self) {
        let (told, stopped) = oneshot::channel();
        if self.jobs.send(Job::Stop(told)).is_ok() {
            // An error means that it has stopped already.
            let _ = stopped.await;
        }
    }
}

/// The name of the file, in each node's own directory.
pub const FILE_NAME: &str = "shoal-cluster.redb";

/// The path of the file in `directory`.
pub fn file_in(directory: &Path) -> PathBuf {
    directory.join(FILE_NAME)
}

/// The member that owns the file in `directory`, if there is one that has been used.
pub(super) fn owner(directory: &Path) -> Result<Option<Owner>, StoreError> {
    let path = file_in(directory);
    match path.try_exists() {
        Ok(true) => {}
        // A cache needs no directory, and may have been started in another user's.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
            return Err(StoreError::at(&path, &error));
        }
        _ => return Ok(None),
    }
    // Opening it would make a new database of it.
    if is_blank(&path) {
        return Ok(None);
    }
    guarded(|| owner_in(&open_file(&path)?)).map_err(|error| StoreError::at(&path, &error))
}

/// The metadata after all changes in the file in `directory`.
pub(super) fn metadata(directory: &Path) -> Result<Metadata, StoreError> {
    let path = file_in(directory);
    guarded(|| metadata_in(&open_file(&path)?)).map_err(|error| StoreError::at(&path, &error))
}

/// Removes the log and the snapshot from the file in `directory`, which must not be open. The member keeps its name and its vote.
pub fn forget_log(directory: &Path) -> Result<(), StoreError> {
    let path = file_in(directory);
    let forget = || {
        let database = open_file(&path)?;
        let transaction = database.begin_write().map_err(io::Error::other)?;
        transaction
            .open_table(LOG)
            .map_err(io::Error::other)?
            .retain(|_, _| false)
            .map_err(io::Error::other)?;
        let stays = |name: &str, _: &[u8]| matches!(name, "owner" | "vote");
        transaction.open_table(KEPT).map_err(io::Error::other)?.retain(stays).map_err(io::Error::other)?;
        transaction.commit().map_err(io::Error::other)
    };
    guarded(forget).map_err(|error| StoreError::at(&path, &error))
}

fn metadata_in(database: &Database) -> io::Result<Metadata> {
    let transaction = database.begin_read().map_err(io::Error::other)?;
    let kept = transaction.open_table(KEPT).map_err(io::Error::other)?;
    let contents = read(&kept, &transaction.open_table(LOG).map_err(io::Error::other)?)?;
    let applied = contents.snapshot.as_ref().and_then(|stored| stored.meta.last_log_id);
    let stored = contents.snapshot.map(|stored| decode_metadata(&stored.data)).transpose()?;
    let mut metadata = stored.unwrap_or_default();
    for entry in contents.log.into_values().filter(|entry| Some(entry.log_id) > applied) {
        if let EntryPayload::Normal(proposal) = entry.payload {
            metadata.apply(proposal.change);
        }
    }
    Ok(metadata)
}

fn owner_in(database: &Database) -> io::Result<Option<Owner>> {
    let transaction = database.begin_read().map_err(io::Error::other)?;
    match transaction.open_table(KEPT) {
        Ok(kept) => kept_owner(&kept),
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Reads the file at `path` as a start would, and returns its owner. This works on a copy in memory: opening a
/// database writes to it, and a running node has locked it.
pub fn probe(path: &Path) -> io::Result<Option<Owner>> {
    if is_blank(path) {
        return Ok(None);
    }
    let (bytes, copy) = (read_between_writes(path)?, InMemoryBackend::new());
    copy.set_len(bytes.len() as u64)?;
    copy.write(0, &bytes)?;
    guarded(|| {
        let database = builder().create_with_backend(copy).map_err(io::Error::other)?;
        let Some(owner) = owner_in(&database)? else { return Ok(None) };
        metadata_in(&database)?;
        start(Box::new(|| Ok(database)), owner).map(|_| Some(owner))
    })
}

/// The bytes of a file, once two reads agree. A read that overlaps with writes may look like damage.
fn read_between_writes(path: &Path) -> io::Result<Vec<u8>> {
    const MAX_READS: usize = 100;
    let mut bytes = std::fs::read(path)?;
    for _ in 0..MAX_READS {
        let before = std::mem::replace(&mut bytes, std::fs::read(path)?);
        if before == bytes {
            return Ok(bytes);
        }
    }
    Err(io::Error::other("it keeps changing: try again"))
}

/// Whether a file is empty or begins with zeros. It is damaged, or its node was killed while creating it: the database writes the
/// first bytes last.
fn is_blank(path: &Path) -> bool {
    let mut first = Vec::new();
    let read = File::open(path).and_then(|file| file.take(8).read_to_end(&mut first));
    read.is_ok() && first.iter().all(|byte| *byte == 0)
}

/// Opens or creates the file, unless another node has it open.
fn open_file(path: &Path) -> io::Result<Database> {
    // It holds the key that members prove to each other, and the digests of passwords.
    let file = os::private_file().read(true).write(true).create(true).truncate(false).open(path)?;
    // Only a file's owner may change its mode, and some file systems have none.
    if let Err(error) = os::make_private(&file) {
        tracing::warn!(
            "other users may be able to read the cluster's secrets in {}: {error}",
            path.display()
        );
    }
    builder().create_with_backend(FileBackend::new(file)).map_err(|error| match error {
        redb::DatabaseError::DatabaseAlreadyOpen => {
            let why = "another node uses this directory: each node needs a dir of its own";
            io::Error::new(io::ErrorKind::ResourceBusy, why)
        }
        error => io::Error::other(error),
    })
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE).set_check_integrity_on_open(true);
    builder
}

fn gone() -> io::Error {
    io::Error::other("the store has been closed")
}

/// Turns a panic into an error: the database library panics on some damaged files.
fn guarded<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::InvalidData, "the file is damaged: its structure makes no sense"))
    })
}

fn start(open: Open, me: Owner) -> io::Result<(Database, Contents)> {
    let database = open()?;
    let mut transaction = database.begin_write().map_err(io::Error::other)?;
    transaction.set_durability(Durability::Immediate).map_err(io::Error::other)?;
    let contents = {
        let mut kept = transaction.open_table(KEPT).map_err(io::Error::other)?;
        let log = transaction.open_table(LOG).map_err(io::Error::other)?;
        let contents = read(&kept, &log)?;
        // The file is new, or its cluster was unknown.
        if contents.owner.is_none_or(|owner| owner.cluster == 0 && owner.is(&me)) {
            kept.insert("owner", record(&me)?.as_slice()).map_err(io::Error::other)?;
        }
        contents
    };
    transaction.commit().map_err(io::Error::other)?;
    Ok((database, contents))
}

fn read(
    kept: &impl ReadableTable<&'static str, &'static [u8]>,
    log: &impl ReadableTable<u64, &'static [u8]>,
) -> io::Result<Contents> {
    let mut contents = Contents {
        owner: kept_owner(kept)?,
        vote: kept_record(kept, "vote")?,
        committed: kept_record(kept, "committed")?.flatten(),
        purged: kept_record(kept, "purged")?,
        snapshot: kept_record(kept, "snapshot")?,
        log: BTreeMap::new(),
    };
    let mut next = contents.purged.map(|purged| purged.index + 1);
    for row in log.iter().map_err(io::Error::other)? {
        let (index, entry) = row.map_err(io::Error::other)?;
        let entry: Entry<Types> = checked(entry.value())?;
        let index = index.value();
        if entry.log_id.index != index || index != next.unwrap_or(0) {
            return Err(damaged("the log has a hole"));
        }
        next = Some(index + 1);
        contents.log.insert(index, entry);
    }
    let last = contents.log.last_key_value().map(|(_, entry)| entry.log_id).or(contents.purged);
    let snapshot = contents.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
    if contents.purged > snapshot {
        return Err(damaged("the log begins after the snapshot's end"));
    }
    contents.committed = contents.committed.min(last.max(snapshot));
    Ok(contents)
}

fn kept_owner(kept: &impl ReadableTable<&'static str, &'static [u8]>) -> io::Result<Option<Owner>> {
    kept_record(kept, "owner").or_else(|error| {
        // Older versions had no key.
        let old: Option<(u64, NodeId)> = kept_record(kept, "owner").map_err(|_| error)?;
        Ok(old.map(|(cluster, node)| Owner { cluster, node, key: 0 }))
    })
}

fn kept_record<T: DeserializeOwned>(
    kept: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
) -> io::Result<Option<T>> {
    let found = kept.get(key).map_err(io::Error::other)?;
    found.map(|bytes| checked(bytes.value())).transpose()
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file is damaged: {why}"))
}

/// Encodes a value, preceded by a checksum.
fn record(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let bytes = encode(value)?;
    let mut record = Vec::with_capacity(8 + bytes.len());
    record.extend_from_slice(&xxh3_64(&bytes).to_le_bytes());
    record.extend_from_slice(&bytes);
    Ok(record)
}

fn checked<T: DeserializeOwned>(record: &[u8]) -> io::Result<T> {
    match record.split_first_chunk() {
        Some((sum, bytes)) if u64::from_le_bytes(*sum) == xxh3_64(bytes) => {
            decode(bytes).map_err(|error| damaged(&error.to_string()))
        }
        _ => Err(damaged("a checksum does not match")),
    }
}

/// Disk space reserved beyond the end of a file, which nothing else can use. There is none if the file system
/// does not support this or is full.
struct Room {
    file: Option<File>,
    /// The file's length when the full space was last reserved.
    len: u64,
}

impl Room {
    fn behind(path: &Path) -> Room {
        let mut room = Room { file: File::options().write(true).open(path).ok(), len: 0 };
        room.refill();
        room
    }

    /// Reserves as much again as the file has grown.
    fn refill(&mut self) {
        let Some(file) = &self.file else { return };
        let len = file.metadata().map_or(self.len, |file| file.len());
        if len == self.len {
            return;
        }
        if os::reserve_space(file, len + ROOM) {
            self.len = len;
        }
    }
}

/// Processes jobs until all handles are dropped or a stop is requested; returns the sender to notify once the
/// file is closed.
fn serve(
    database: &Database,
    work: &mpsc::Receiver<Job>,
    writing: &Writing,
    mut room: Room,
) -> Option<oneshot::Sender<()>> {
    let mut failure: Option<io::Error> = None;
    while let Ok(first) = work.recv() {
        let mut writes = Vec::new();
        let mut done = Vec::new();
        let mut stop = None;
        for job in std::iter::once(first).chain(work.try_iter()) {
            match job {
                Job::Write(more, whom) => {
                    writes.extend(more);
                    done.push(whom);
                }
                Job::Stop(told) => stop = Some(told),
            }
            if stop.is_some() || done.len() == BATCH {
                break;
            }
        }
        if failure.is_none() && !writes.is_empty() {
            writing.lock().since = Some(Instant::now());
            failure = guarded(|| write(database, &writes)).err();
            room.refill();
            *writing.lock() = Progress { since: None, failure: failure.as_ref().map(io::Error::to_string) };
        }
        for whom in done {
            whom.tell(failure.as_ref().map_or(Ok(()), |error| Err(again(error))));
        }
        if stop.is_some() {
            return stop;
        }
    }
    None
}

fn again(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

fn write(database: &Database, writes: &[Write]) -> io::Result<()> {
    let mut transaction = database.begin_write().map_err(io::Error::other)?;
    transaction.set_durability(Durability::Immediate).map_err(io::Error::other)?;
    {
        let mut log = transaction.open_table(LOG).map_err(io::Error::other)?;
        let mut kept = transaction.open_table(KEPT).map_err(io::Error::other)?;
        for write in writes {
            let kept_as = match write {
                Write::Entry(index, bytes) => {
                    log.insert(index, bytes.as_slice()).map_err(io::Error::other)?;
                    continue;
                }
                Write::Truncate(index) => {
                    log.retain_in(index.., |_, _| false).map_err(io::Error::other)?;
                    continue;
                }
                Write::Purge(index) => {
                    log.retain_in(..=index, |_, _| false).map_err(io::Error::other)?;
                    continue;
                }
                Write::Vote(bytes) => ("vote", bytes),
                Write::Committed(bytes) => ("committed", bytes),
                Write::Purged(bytes) => ("purged", bytes),
                Write::Snapshot(bytes) => ("snapshot", bytes),
                Write::Owner(bytes) => ("owner", bytes),
            };
            kept.insert(kept_as.0, kept_as.1.as_slice()).map_err(io::Error::other)?;
        }
    }
    transaction.commit().map_err(io::Error::other)
}
