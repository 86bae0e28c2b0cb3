//! Loads the snapshot of a full sync into the nodes.
//!
//! The snapshot is read twice. The first time finds a wrong checksum or a module's value while the old data is intact.

use super::session::{End, Session};
use super::shard::Shard;
use super::spool::Spool;
use crate::client::shown;
use crate::config::id;
use crate::engine::encoding;
use crate::state::State;
use crate::store::entry::ValueRef;
use crate::store::rdb;
use crate::store::rdb::file::{FileError, FileReader, Item, Key};
use crate::store::table::Keyed;
use shoal_protocol::resp::{OwnedArgs, parse_u64};
use std::io::BufReader;
use std::sync::Arc;
use tokio::sync::mpsc::{Sender, channel};

/// The size of the reads from the spool.
const READ_BYTES: usize = 256 << 10;

/// Commands that rebuild a part of a snapshot, each with its database.
type Commands = Vec<(usize, OwnedArgs)>;

/// Replaces the keys of `shard` by those of `snapshot`, unless a later one arrives meanwhile. Returns the database in
/// which the stream begins.
pub(super) async fn load(session: &Session, shard: &Shard, snapshot: Spool) -> Result<usize, End> {
    let (address, number, bytes) = (shard.feed().address.clone(), shard.feed().snapshots, snapshot.len());
    let (state, (sender, mut batches)) = (Arc::clone(&session.state), channel(2));
    let reader = tokio::task::spawn_blocking(move || read(&state, snapshot, &sender));
    let mut is_first = true;
    while let Some(commands) = batches.recv().await {
        if shard.feed().snapshots != number {
            return Ok(0);
        }
        let mut writer = session.writer.lock().await;
        if std::mem::take(&mut is_first) {
            writer.clear(session, shard.number).await?;
        }
        for (db, command) in &commands {
            writer.add(shard.number, *db, command.as_args())?;
        }
        writer.commit(session).await?;
        let is_key = |command: &OwnedArgs| matches!(&command.as_args()[0], b"SET" | b"RESTORE");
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

/// Sends the commands for a `snapshot`, as long as they are wanted; first none, once it has been checked.
fn read(state: &State, snapshot: Spool, batches: &Sender<Commands>) -> Result<usize, FileError> {
    let (limits, skips) = (&encoding::limits(state), state.config.flag(id::SKIP_UNKNOWN_TYPES));
    let mut check =
        FileReader::open(BufReader::with_capacity(READ_BYTES, snapshot.peek()))?.skipping_unknown(skips);
    while !batches.is_closed() && check.next()?.is_some() {}
    drop(check);
    let mut file = FileReader::open(BufReader::with_capacity(READ_BYTES, snapshot))?.skipping_unknown(skips);
    let (mut commands, mut stream_db) = (Commands::new(), 0);
    while batches.blocking_send(std::mem::take(&mut commands)).is_ok() {
        let mut add = |request: [&[u8]; 3]| commands.push((0, OwnedArgs::from_iter(request)));
        match file.next()? {
            None => break,
            Some(Item::Aux { name, value }) => match &name[..] {
                b"repl-stream-db" => stream_db = parse_u64(&value).unwrap_or(0) as usize,
                // Redis 6 may call these scripts in its stream.
                b"lua" => add([b"SCRIPT", b"LOAD", &value]),
                _ => {}
            },
            Some(Item::Library(source)) => add([b"FUNCTION", b"LOAD", &source]),
            Some(Item::ModuleData(name)) => {
                tracing::warn!("the import skips the settings of the module {}", shown(name.as_bytes()));
            }
            Some(Item::Skipped(unknown)) => state.note_skipped(&unknown),
            Some(Item::Keys(batch)) => {
                commands = batch
                    .decode(limits)
                    .map(|key| key.map(|key| (key.db, command(&key))))
                    .collect::<Result<_, _>>()?;
            }
        }
    }
    state.report_skipped();
    Ok(stream_db)
}

/// The command that stores a key.
fn command(Key { entry, .. }: &Key) -> OwnedArgs {
    let mut digits = itoa::Buffer::new();
    let text: &[u8] = match entry.value() {
        ValueRef::Inline(text) => text,
        ValueRef::Shared(text) => text,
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
