//! Sends the keys of a file: one thread reads it, and several connections write batches to the target.
//!
//! A file has each key once, so the order does not matter. Only a few batches are in memory at a time.

use super::selection::Share;
use super::target::Target;
use super::{Restore, say};
use crate::client::{Client, mentions, shown};
use crate::state::skipped::Skipped;
use crate::state::unix_ms;
use crate::store::rdb::file::{Item, Parcel, tombstones};
use crate::text::error_code::ErrorCode;
use futures_util::future::join_all;
use indicatif::ProgressBar;
use shoal_protocol::resp::Reply;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// The keys of all databases are sent once they have so many bytes, or are so many.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_KEYS: usize = 4096;
/// The longest argument that every node accepts: the lowest `proto-max-bulk-len`.
const PART_BYTES: usize = 1 << 20;
/// Keys are counted by the step of time in which they expire, up to a horizon.
const EXPIRY_STEP_MS: i64 = 10_000;
const HORIZON_MS: i64 = 2 * 86_400_000;

/// What has become of the keys so far.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) keys: u64,
    pub(super) tombstones: u64,
    /// The keys that the target had, those for which it had tombstones, and those that had expired.
    pub(super) kept: u64,
    pub(super) deleted: u64,
    pub(super) expired: u64,
    /// The restored keys of the present file by database, and by a time until which they live at least.
    lives: BTreeMap<(usize, i64), u64>,
    /// The same for each earlier file. Files may have keys in common.
    earlier: Vec<BTreeMap<(usize, i64), u64>>,
}

impl Tally {
    /// For each database, how many keys it must have at `now_ms`. The files' keys `are_distinct`, or may not be.
    pub(super) fn expected(&self, now_ms: i64, are_distinct: bool) -> BTreeMap<usize, u64> {
        let mut all = BTreeMap::<usize, u64>::new();
        for lives in &self.earlier {
            let mut own = BTreeMap::<usize, u64>::new();
            // The target's clock may be ahead.
            for ((db, _), keys) in
                lives.iter().filter(|((_, until_ms), _)| *until_ms > now_ms + EXPIRY_STEP_MS)
            {
                *own.entry(*db).or_default() += keys;
            }
            for (db, keys) in own {
                let sum = all.entry(db).or_default();
                *sum = if are_distinct { *sum + keys } else { keys.max(*sum) };
            }
        }
        all
    }
}

/// Keys and tombstones of one database.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    items: Vec<Packed>,
}

/// Where a key and its parcel lie in their batch.
struct Packed {
    key: Range<usize>,
    parcel: Range<usize>,
    /// A time until which the key lives at least, as Unix time in ms; `None` for a tombstone.
    until_ms: Option<i64>,
}

/// Gathers batches.
struct Packer {
    batches: BTreeMap<usize, Batch>,
    bytes: usize,
    keys: usize,
    horizon_ms: i64,
    sender: Sender<(usize, Batch)>,
}

impl Packer {
    fn add(&mut self, db: usize, key: &[u8], parcel: &Parcel) -> Result<(), String> {
        let batch = self.batches.entry(db).or_default();
        let (start, middle) = (batch.bytes.len(), batch.bytes.len() + key.len());
        batch.bytes.extend_from_slice(key);
        parcel.write(&mut batch.bytes);
        let until_ms = match parcel {
            Parcel::Key(key) if key.has_expiring_fields() => Some(0),
            Parcel::Key(key) => {
                Some(key.expires_at.map_or(self.horizon_ms, |at_ms| at_ms.min(self.horizon_ms)))
            }
            Parcel::Tombstone { .. } => None,
        };
        batch.items.push(Packed { key: start..middle, parcel: middle..batch.bytes.len(), until_ms });
        (self.bytes, self.keys) = (self.bytes + batch.bytes.len() - start, self.keys + 1);
        if self.bytes < BATCH_BYTES && self.keys < BATCH_KEYS { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), String> {
        (self.bytes, self.keys) = (0, 0);
        let mut batches = std::mem::take(&mut self.batches).into_iter();
        batches.try_for_each(|batch| {
            self.sender.blocking_send(batch).map_err(|_| "nobody sends its keys".into())
        })
    }
}

/// Writes the keys of `share` through all `targets`, and counts them in `tally`.
pub(super) async fn send(
    restore: &Restore,
    share: &Arc<Share>,
    targets: &mut [Target],
    tally: &mut Tally,
    bar: &ProgressBar,
) -> Result<(), String> {
    let (sender, receiver) = channel(1);
    let (share, bar, skipped) = (Arc::clone(share), bar.clone(), Arc::clone(&restore.skipped));
    let skips_unknown = restore.skips_unknown;
    let reader = tokio::task::spawn_blocking(move || read(&share, skips_unknown, &skipped, &bar, sender));
    let (receiver, tally) = (Mutex::new(receiver), RefCell::new(tally));
    let mode = if restore.options.keeps_existing { "KEEP" } else { "REPLACE" };
    let written = join_all(targets.iter_mut().map(|target| write_all(target, &receiver, mode, &tally))).await;
    drop(receiver);
    let read = reader.await.map_err(|error| error.to_string());
    let tally = tally.into_inner();
    tally.earlier.push(std::mem::take(&mut tally.lives));
    written.into_iter().collect::<Result<(), _>>().and(read?)
}

fn read(
    share: &Share,
    skips_unknown: bool,
    skipped: &parking_lot::Mutex<Skipped>,
    bar: &ProgressBar,
    sender: Sender<(usize, Batch)>,
) -> Result<(), String> {
    let horizon_ms = unix_ms() + HORIZON_MS;
    let mut packer = Packer { batches: BTreeMap::new(), bytes: 0, keys: 0, horizon_ms, sender };
    share.file.read(skips_unknown, bar, |item| {
        match item {
            Item::Decoded(_) => unreachable!("this reader decodes nothing"),
            Item::Keys(batch) => {
                for (db, encoded) in batch.undecoded() {
                    let key = encoded.key().ok_or("it has changed since it was checked")?;
                    if share.has(db, &key, encoded.displaced()) {
                        packer.add(db, &key, &Parcel::Key(encoded))?;
                    }
                }
            }
            Item::Aux { name, value } if name == tombstones::FIELD => {
                for (db, key, until_ms, displaced) in tombstones::read(&value)? {
                    if share.has(db, key, displaced) {
                        packer.add(db, key, &Parcel::Tombstone { until_ms })?;
                    }
                }
            }
            Item::Skipped(unknown) => {
                skipped.lock().add(&unknown).iter().for_each(|line| bar.suspend(|| say(line)))
            }
            Item::Aux { .. } | Item::Library(_) | Item::Indexes(_) | Item::ModuleData(_) => {}
        }
        Ok(())
    })?;
    packer.flush()
}

/// Writes batches until there are no more. After an error it makes the reader stop, and with it the other connections.
async fn write_all(
    target: &mut Target,
    batches: &Mutex<Receiver<(usize, Batch)>>,
    mode: &str,
    tally: &RefCell<&mut Tally>,
) -> Result<(), String> {
    loop {
        let Some((db, batch)) = batches.lock().await.recv().await else { return Ok(()) };
        if let Err(why) = write(target, db, &batch, mode, tally).await {
            let mut batches = batches.lock().await;
            batches.close();
            while batches.try_recv().is_ok() {}
            return Err(why);
        }
    }
}

async fn write(
    target: &mut Target,
    db: usize,
    Batch { bytes, items }: &Batch,
    mode: &str,
    tally: &RefCell<&mut Tally>,
) -> Result<(), String> {
    let keys: Vec<&[u8]> = items.iter().map(|item| &bytes[item.key.clone()]).collect();
    let queue = |client: &mut Client, at: usize| {
        let parts = bytes[items[at].parcel.clone()].chunks(PART_BYTES);
        client.queue([b"ITEM.RESTORE", keys[at], mode.as_bytes()].into_iter().chain(parts));
    };
    let replies = target.run(db, &keys, queue).await?;
    let (mut tally, mut refusal) = (tally.borrow_mut(), None);
    for ((key, item), reply) in keys.iter().zip(items).zip(replies) {
        match (reply, item.until_ms) {
            (Reply::Int(1), Some(until_ms)) => {
                tally.keys += 1;
                *tally.lives.entry((db, until_ms / EXPIRY_STEP_MS * EXPIRY_STEP_MS)).or_default() += 1;
            }
            (Reply::Int(1), None) => tally.tombstones += 1,
            (Reply::Int(0), Some(_)) => tally.kept += 1,
            (Reply::Int(-2), Some(_)) => tally.deleted += 1,
            (Reply::Int(_), Some(_)) => tally.expired += 1,
            (Reply::Int(_), None) => {}
            (reply, _) => drop(refusal.get_or_insert_with(|| refused(db, key, &reply))),
        }
    }
    refusal.map_or(Ok(()), Err)
}

fn refused(db: usize, key: &[u8], reply: &Reply) -> String {
    let Reply::Error(text) = reply else { return format!("the target has no database {db}") };
    let advice = if ErrorCode::of(text) == ErrorCode::OutOfMemory {
        " Raise maxmemory or the cache's quota, or add nodes"
    } else if mentions(text, "unknown command") {
        " All nodes must be upgraded first"
    } else {
        ""
    };
    // The error about an unknown command quotes the value.
    let end = memchr::memmem::find(text, b", with args").unwrap_or(text.len());
    format!("the target refuses key \"{}\" of database {db}: {}{advice}", shown(key), shown(&text[..end]))
}
