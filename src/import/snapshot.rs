//! Loads the snapshot of a full sync into the nodes.
//!
//! The snapshot is read twice. The first time finds a wrong checksum or a module's value while the old data is intact.

use super::session::{Break, End, Session};
use super::shard::Shard;
use super::writer::COPIES;
use crate::client::indexes::{Described, describe};
use crate::client::{Address, shown};
use crate::config::id;
use crate::engine::encoding;
use crate::persistence::outline::Outline;
use crate::persistence::settings::{self, DIRECTIVE_FIELD};
use crate::persistence::spool::Spool;
use crate::state::State;
use crate::state::search::{self, Definition};
use crate::store::entry::ValueRef;
use crate::store::rdb;
use crate::store::rdb::file::{Batch, FileError, FileReader, Item, Key, Parcel, indexes};
use crate::store::table::Keyed;
use crate::store::types::bloom::Bloom;
use crate::store::value::Object;
use shoal_protocol::resp::{OwnedArgs, parse_u64};
use std::io::BufReader;
use std::sync::Arc;
use tokio::sync::mpsc::{Sender, channel};

/// The size of the reads from the spool.
const READ_BYTES: usize = 256 << 10;
/// A part ends with the command that makes it this long. A batch of compressed values may make many parts.
const PART_BYTES: usize = 1 << 20;

/// What rebuilds a part of a snapshot.
#[derive(Default)]
struct Part {
    /// Each with its database.
    commands: Vec<(usize, OwnedArgs)>,
    /// The size of those that store keys.
    bytes: usize,
    /// The directives `sharded` and `cache` of a Shoal source.
    caches: Option<(String, String)>,
    is_of_valkey: bool,
    /// Only the first part has them.
    indexes: SavedIndexes,
}

impl Part {
    /// Adds a `command` for database `db`, and sends the part if it is full.
    fn add(&mut self, db: usize, command: OwnedArgs, batches: &Sender<Part>) {
        self.bytes += command.as_args().extent();
        self.commands.push((db, command));
        if self.bytes >= PART_BYTES {
            // Empty parts push a large one through the channel, so that it is stored before the next value is measured.
            let empty = if self.bytes > 2 * PART_BYTES { batches.max_capacity() + 1 } else { 0 };
            for _ in 0..=empty {
                // The reader notices by itself that the channel is closed.
                let _ = batches.blocking_send(std::mem::take(self));
            }
        }
    }
}

/// The search indexes of a snapshot.
#[derive(Default)]
struct SavedIndexes {
    definitions: Vec<Definition>,
    warnings: Vec<String>,
    /// Whether they are in a layout that Shoal does not know.
    is_unreadable: bool,
}

impl SavedIndexes {
    fn note(&mut self, item: Item) {
        match item {
            Item::Aux { name, value } if name == search::FIELD => match Definition::decode(&value) {
                Ok(definition) => self.definitions.push(definition),
                Err(why) => self.warnings.push(why),
            },
            Item::Indexes(saved) => {
                let (outline, warnings) = Outline::of_saved(saved);
                self.definitions.extend(outline.definitions());
                self.warnings.extend(warnings);
            }
            Item::ModuleData(name) => self.is_unreadable |= name == indexes::MODULE,
            _ => {}
        }
    }
}

/// Replaces the keys of `shard` by those of `snapshot`, unless a later one arrives meanwhile. Returns the database in
/// which the stream begins.
pub(super) async fn load(session: &Session, shard: &Shard, snapshot: Spool) -> Result<usize, End> {
    let (address, number, bytes) = (shard.feed().address.clone(), shard.feed().snapshots, snapshot.len());
    let (state, (sender, mut batches)) = (Arc::clone(&session.state), channel(2));
    let is_shoal = shard.feed().is_shoal;
    let reader = tokio::task::spawn_blocking(move || read(&state, snapshot, is_shoal, &sender));
    let mut is_first = true;
    while let Some(Part { commands, caches, is_of_valkey, indexes, .. }) = batches.recv().await {
        if shard.feed().snapshots != number {
            return Ok(0);
        }
        let mut writer = session.writer.lock().await;
        if std::mem::take(&mut is_first) {
            writer.clear(session, shard.number).await?;
            writer.indexes.set(shard.number, indexes.definitions.into_iter().collect());
            writer.indexes.warn(session, indexes.warnings);
            if indexes.is_unreadable {
                writer.indexes.set_described(
                    session,
                    shard.number,
                    ask_for_indexes(session, &address).await?,
                );
            }
        }
        if is_of_valkey && session.state.config.int(id::SEARCH_DEFAULT_DIALECT) == 1 {
            tracing::info!(
                "{address} is Valkey: if you use its search, set search-default-dialect 2 to read queries as it does"
            );
        }
        writer.doubts.is_of_valkey |= is_of_valkey;
        if let Some((sharded, caches)) = caches {
            super::caches::define(session, &mut writer, sharded.as_bytes(), caches.as_bytes()).await?;
        }
        for (db, command) in &commands {
            writer.add(shard.number, *db, command.as_args())?;
        }
        writer.commit(session).await?;
        let is_key = |command: &OwnedArgs| match &command.as_args()[0] {
            b"BF.LOADCHUNK" => &command.as_args()[2] == b"1",
            name => matches!(name, b"SET" | b"RESTORE" | b"ITEM.RESTORE"),
        };
        session.progress.borrow_mut().keys +=
            commands.iter().filter(|(_, command)| is_key(command)).count() as u64;
    }
    let read = reader
        .await
        .map_err(|error| error.to_string())
        .and_then(|read| read.map_err(|error| error.to_string()));
    let db = read.map_err(|why| End::Stop(format!("the snapshot from {address} cannot be loaded: {why}")))?;
    tracing::info!("the snapshot from {address} is loaded ({bytes} bytes): its changes are followed");
    Ok(db)
}

/// The indexes that the primary at `address` has now, or why it does not tell. Its stream leads to the same.
async fn ask_for_indexes(session: &Session, address: &Address) -> Result<Result<Described, String>, End> {
    match async { Ok(describe(&mut session.connect(address.clone()).await?).await?) }.await {
        Ok(described) => Ok(Ok(described)),
        Err(Break::Link(why)) => Ok(Err(why)),
        Err(Break::End(end)) => Err(end),
    }
}

/// Sends the commands for a `snapshot`, as long as they are wanted; first none, once it has been checked.
fn read(state: &State, snapshot: Spool, is_shoal: bool, batches: &Sender<Part>) -> Result<usize, FileError> {
    let (limits, skips) = (&encoding::limits(state), state.config.flag(id::SKIP_UNKNOWN_TYPES));
    let mut check =
        FileReader::open(BufReader::with_capacity(READ_BYTES, snapshot.peek()))?.skipping_unknown(skips);
    let (mut part, mut stream_db, mut sharded) = (Part::default(), 0, String::new());
    while !batches.is_closed()
        && let Some(item) = check.next_that_fits(0)?
    {
        part.indexes.note(item);
    }
    drop(check);
    let mut file = FileReader::open(BufReader::with_capacity(READ_BYTES, snapshot))?.skipping_unknown(skips);
    while batches.blocking_send(std::mem::take(&mut part)).is_ok() {
        let mut add = |request: [&[u8]; 3]| part.commands.push((0, OwnedArgs::from_iter(request)));
        match file.next_that_fits(COPIES)? {
            None => break,
            Some(Item::Aux { name, value }) => match &name[..] {
                b"repl-stream-db" => stream_db = parse_u64(&value).unwrap_or(0) as usize,
                b"valkey-ver" => part.is_of_valkey = true,
                // Redis 6 may call these scripts in its stream.
                b"lua" => add([b"SCRIPT", b"LOAD", &value]),
                DIRECTIVE_FIELD if is_shoal => match settings::read(&value) {
                    Ok((id::SHARDED, value)) => sharded = value,
                    Ok((_, caches)) => part.caches = Some((sharded.clone(), caches)),
                    Err(why) => tracing::warn!("the standby leaves out a setting of its source: {why}"),
                },
                _ => {}
            },
            Some(Item::Library(source)) => add([b"FUNCTION", b"LOAD", &source]),
            Some(Item::ModuleData(name)) if name != indexes::MODULE => {
                tracing::warn!("the import skips the settings of the module {}", shown(name.as_bytes()));
            }
            Some(Item::Indexes(_) | Item::ModuleData(_)) => {}
            Some(Item::Skipped(unknown)) => state.note_skipped(&unknown),
            Some(Item::Decoded(_)) => unreachable!("this reader decodes nothing"),
            Some(Item::Keys(batch)) if is_shoal => {
                let commands = parcels(&batch);
                drop(batch);
                commands.into_iter().for_each(|(db, command)| part.add(db, command, batches));
            }
            Some(Item::Keys(batch)) => {
                for key in batch.decode_within(limits, || rdb::Room::with_copies(COPIES)) {
                    let key = key?;
                    if batches.is_closed() {
                        break;
                    }
                    if let ValueRef::Object(Object::Bloom(filter)) = key.entry.value() {
                        load_filter(&key, filter).for_each(|command| part.add(key.db, command, batches));
                    } else {
                        let (db, command) = (key.db, command(&key));
                        drop(key);
                        part.add(db, command, batches);
                    }
                }
            }
        }
    }
    state.report_skipped();
    Ok(stream_db)
}

/// The commands that store the keys of a `batch` with their tags and flags. The nodes decode them, and refuse damaged ones.
fn parcels(batch: &Batch) -> Vec<(usize, OwnedArgs)> {
    let mut parcel = Vec::new();
    let commands = batch.undecoded().map(|(db, encoded)| {
        let key = encoded.key().unwrap_or_default();
        parcel.clear();
        Parcel::Key(encoded).write(&mut parcel);
        (db, OwnedArgs::from_iter([&b"ITEM.RESTORE"[..], &key, b"REPLACE", &parcel]))
    });
    commands.collect()
}

/// The commands that store a key whose value is this `filter`, which may be larger than a request can be.
fn load_filter(Key { entry, .. }: &Key, filter: &Bloom) -> impl Iterator<Item = OwnedArgs> {
    let on_key = |name: &[u8], rest: &[&[u8]]| OwnedArgs::from_iter([name, entry.key()].iter().chain(rest));
    let chunks = filter
        .scan_all(READ_BYTES)
        .map(move |(cursor, bytes)| on_key(b"BF.LOADCHUNK", &[cursor.to_string().as_bytes(), &bytes]));
    let expiry = entry.expires_at().map(|at_ms| on_key(b"PEXPIREAT", &[at_ms.max(1).to_string().as_bytes()]));
    [on_key(b"UNLINK", &[])].into_iter().chain(chunks).chain(expiry)
}

/// The command that stores a key.
fn command(Key { entry, .. }: &Key) -> OwnedArgs {
    let mut digits = itoa::Buffer::new();
    let text: &[u8] = match entry.value() {
        ValueRef::Inline(text) => text,
        ValueRef::Shared(text) => text,
        ValueRef::Compressed(text) => &text.plain(),
        ValueRef::Int(number) => digits.format(number).as_bytes(),
        object @ ValueRef::Object(_) => return restore(entry.key(), &rdb::dump(object), entry.expires_at()),
    };
    let mut command = OwnedArgs::from_iter([&b"SET"[..], entry.key(), text]);
    command
        .extend(entry.expires_at().into_iter().flat_map(|at_ms| ["PXAT".into(), at_ms.max(1).to_string()]));
    command
}

/// The command that gives `key` the value of which `payload` is the dump.
pub(super) fn restore(key: &[u8], payload: &[u8], expires_at: Option<i64>) -> OwnedArgs {
    if rdb::is_empty_hash(payload) {
        return OwnedArgs::from_iter([&b"UNLINK"[..], key]);
    }
    let at_ms = expires_at.map_or(0, |at_ms| at_ms.max(1)).to_string();
    OwnedArgs::from_iter([&b"RESTORE"[..], key, at_ms.as_bytes(), payload, b"REPLACE", b"ABSTTL"])
}
