//! Where the tables of one snapshot leave what the walk has not encoded itself.
//!
//! The record of a large value leaves in parts, and nothing may come between them. While one is *open* in this way, the walk
//! encodes only that value, no faster than the parts are taken. A write to the value encodes the rest ahead, if there is room.

use super::{Db, STEP_BYTES};
use crate::compression::Frame;
use crate::entry::ValueRef;
use crate::extra::{Extra, ExtraCounts};
use crate::long::Long;
use crate::rdb::file::{Access, Record, Style};
use crate::value::Object;
use hashbrown::HashMap;
use parking_lot::Mutex;
use shoal_base::memory::{self, For, aside};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// At most this much of a large record counts as backlog, which would otherwise hold up the writes to all other keys.
const MAX_BACKLOG_OF_RECORD: usize = 4 << 20;

/// The partition into which a key of a database is loaded unless the file names another.
type Place = dyn Fn(usize, &[u8]) -> u8 + Send + Sync;

/// The pieces of a snapshot that wait to be written.
pub struct Outbox {
    pub(super) style: Style,
    /// Interprets the access bits of an entry of a database.
    pub(super) access: Box<dyn Fn(usize, u32) -> Access + Send + Sync>,
    pub(super) place: Box<Place>,
    queue: Mutex<Queue>,
    /// The bytes of the encoded pieces.
    pub(super) backlog: Arc<AtomicUsize>,
    /// The number of tables that are not complete, and of the entries that they have yet to begin.
    pub(super) tables: AtomicUsize,
    pub(super) left: AtomicUsize,
    is_closed: AtomicBool,
    pub(super) omits_placeholders: AtomicBool,
    pub(super) omits_modules: AtomicBool,
    /// How many of the entries so far have each [`Extra`].
    pub(super) extras: [AtomicUsize; Extra::ALL.len()],
}

#[derive(Default)]
struct Queue {
    pieces: VecDeque<Piece>,
    /// Whether a part of the first piece has been taken.
    is_within_record: bool,
    /// The large records by their numbers, the last of these numbers, and the bytes of all their parts.
    large: HashMap<u64, Parts>,
    last_number: u64,
    large_bytes: usize,
    /// Whether a write has found no room since a large record was last completed.
    holds_up_write: bool,
    /// Tables that were dropped.
    orphans: Vec<Db>,
}

pub(super) enum Piece {
    /// A database's number and whole records.
    Records(Vec<u8>),
    /// The same, but for the value that ends the last record, which is taken in steps. `head` is empty after the first.
    Frozen { head: Vec<u8>, record: Box<Record>, value: Frozen },
    /// The number of a record whose value is encoded in its table.
    Large(u64),
}

/// A value that no longer changes with its entry.
pub(super) enum Frozen {
    /// It `is_held` if the entry is about to let go of it.
    Text {
        text: Arc<Long>,
        is_held: bool,
    },
    Compressed(Arc<Frame>),
    Object(Object),
}

/// What has been encoded of a large record, and not yet been taken.
#[derive(Default)]
struct Parts {
    parts: VecDeque<Vec<u8>>,
    bytes: usize,
    is_complete: bool,
}

impl Parts {
    fn backlog(&self) -> usize {
        self.bytes.min(MAX_BACKLOG_OF_RECORD)
    }
}

impl Piece {
    /// The memory that only the snapshot needs.
    fn bytes(&self) -> usize {
        match self {
            Piece::Records(records) => records.len(),
            // A huge string would hold up all writes until its end.
            Piece::Frozen { head, .. } if head.is_empty() => 0,
            Piece::Frozen { head, value: Frozen::Text { text, is_held: true }, .. } => {
                head.len() + text.len()
            }
            Piece::Frozen { head, value: Frozen::Compressed(frame), .. } => head.len() + frame.size(),
            Piece::Frozen { head, .. } => head.len(),
            Piece::Large(_) => 0,
        }
    }
}

impl Outbox {
    /// An empty one, which keeps the number of bytes that wait in it in `backlog`.
    pub fn new(
        style: Style,
        access: impl Fn(usize, u32) -> Access + Send + Sync + 'static,
        place: impl Fn(usize, &[u8]) -> u8 + Send + Sync + 'static,
        backlog: Arc<AtomicUsize>,
    ) -> Arc<Outbox> {
        let (tables, left, is_closed) = Default::default();
        Arc::new(Outbox {
            style,
            access: Box::new(access),
            place: Box::new(place),
            queue: Mutex::default(),
            backlog,
            tables,
            left,
            is_closed,
            omits_placeholders: AtomicBool::new(false),
            omits_modules: AtomicBool::new(false),
            extras: Default::default(),
        })
    }

    /// How many of the entries so far have each [`Extra`].
    pub fn extras(&self) -> ExtraCounts {
        self.extras.each_ref().map(|count| count.load(Relaxed) as u64)
    }

    /// Leaves out the entries that only hold a lock. A replica would take them for keys, as it lets none expire.
    pub fn omit_placeholders(&self) {
        self.omits_placeholders.store(true, Relaxed);
    }

    /// Leaves out the keys for which Redis needs a module.
    pub fn omit_modules(&self) {
        self.omits_modules.store(true, Relaxed);
    }

    /// Whether what has been taken ends within a record. Nothing but the next piece may follow it then.
    pub fn is_within_record(&self) -> bool {
        self.queue.lock().is_within_record
    }

    /// The number of the large record that is open.
    pub(super) fn open_record(&self) -> Option<u64> {
        let queue = self.queue.lock();
        match queue.pieces.front() {
            Some(Piece::Large(number)) if queue.is_within_record => Some(*number),
            _ => None,
        }
    }

    /// About how many entries have yet to be encoded.
    pub fn left(&self) -> usize {
        self.left.load(Relaxed)
    }

    /// Whether all tables are complete, and everything has been taken.
    pub fn is_done(&self) -> bool {
        self.tables.load(Acquire) == 0 && self.queue.lock().pieces.is_empty() && !self.is_closed()
    }

    /// Takes a step with the oldest piece, and appends the result to `out`; false if that is up to the walk.
    pub fn take(&self, out: &mut Vec<u8>) -> bool {
        let Some(mut piece) = self.queue.lock().pieces.pop_front() else { return self.walk_orphan(out) };
        self.backlog.fetch_sub(piece.bytes(), Relaxed);
        let before = out.len();
        let is_complete = aside(|| match &mut piece {
            Piece::Records(records) => {
                out.append(records);
                true
            }
            Piece::Frozen { head, record, value } => {
                out.append(head);
                let value = match value {
                    Frozen::Text { text, .. } => ValueRef::Shared(text),
                    Frozen::Compressed(frame) => ValueRef::Compressed(frame.view()),
                    Frozen::Object(object) => ValueRef::Object(object),
                };
                record.write(value, out.len() + STEP_BYTES, out)
            }
            Piece::Large(number) => self.take_part(*number, out),
        });
        let needs_table = matches!(piece, Piece::Large(_)) && !is_complete && out.len() == before;
        let mut queue = self.queue.lock();
        queue.is_within_record = !is_complete;
        if !is_complete {
            queue.pieces.push_front(piece);
        }
        drop(queue);
        !needs_table || self.walk_orphan(out)
    }

    /// Appends the next part of a large record, if it has one; returns whether no other follows.
    fn take_part(&self, number: u64, out: &mut Vec<u8>) -> bool {
        let mut queue = self.queue.lock();
        let record = queue.large.get_mut(&number).expect("a record is listed until its last part is taken");
        let part = record.parts.pop_front().unwrap_or_default();
        let before = record.backlog();
        record.bytes -= part.len();
        self.backlog.fetch_sub(before - record.backlog(), Relaxed);
        let is_last = record.is_complete && record.parts.is_empty();
        if is_last {
            queue.large.remove(&number);
        }
        queue.large_bytes -= part.len();
        drop(queue);
        out.extend(part);
        is_last
    }

    /// Takes a step in a table that was dropped; false if none can take one.
    fn walk_orphan(&self, out: &mut Vec<u8>) -> bool {
        let open = self.open_record();
        let mut queue = self.queue.lock();
        let is_next = |db: &Db| open.is_none_or(|number| db.has_record(number));
        let Some(at) = queue.orphans.iter().rposition(is_next) else { return false };
        let mut db = queue.orphans.remove(at);
        drop(queue);
        db.save_some(out);
        if db.is_saving() {
            self.adopt(db);
        }
        true
    }

    /// Ends the snapshot. Tables forget it when they next notice.
    pub fn close(&self) {
        let mut queue = self.queue.lock();
        self.give_up();
        self.backlog.store(0, Relaxed);
        let dropped = std::mem::take(&mut *queue);
        drop(queue);
        drop(dropped);
    }

    /// Lets the snapshot fail, as a write needs memory that is not there. Its thread has yet to [close](Outbox::close) it.
    pub fn give_up(&self) {
        self.is_closed.store(true, Release);
    }

    /// Whether the snapshot has ended, or has been given up.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Acquire)
    }

    /// Whether a write waits until parts are taken.
    pub fn holds_up_write(&self) -> bool {
        self.queue.lock().holds_up_write
    }

    /// Whether a write may encode more of a large record. One that `can_wait` leaves more memory to others.
    pub(super) fn admits_part(&self, can_wait: bool) -> bool {
        let mut queue = self.queue.lock();
        let bytes = queue.large_bytes;
        let has_room = if can_wait {
            // The write itself would be refused if this made memory short.
            bytes <= memory::room(For::Request(bytes)).min(memory::room(For::Data)).max(memory::SMALL_BYTES)
        } else {
            memory::has_room(bytes / 2)
        };
        queue.holds_up_write |= !has_room;
        has_room
    }

    pub(super) fn add(&self, piece: Piece) {
        let mut queue = self.queue.lock();
        if !self.is_closed() {
            self.backlog.fetch_add(piece.bytes(), Relaxed);
            queue.pieces.push_back(piece);
        }
    }

    /// Adds a large record that begins with `head`, and returns its number.
    pub(super) fn add_large(&self, head: Vec<u8>) -> u64 {
        let mut queue = self.queue.lock();
        queue.last_number += 1;
        let number = queue.last_number;
        drop(queue);
        self.add_part(number, head, false);
        self.add(Piece::Large(number));
        number
    }

    pub(super) fn add_part(&self, number: u64, part: Vec<u8>, is_last: bool) {
        let mut queue = self.queue.lock();
        if self.is_closed() {
            return;
        }
        queue.large_bytes += part.len();
        queue.holds_up_write &= !is_last;
        let record = queue.large.entry(number).or_default();
        let before = record.backlog();
        record.bytes += part.len();
        self.backlog.fetch_add(record.backlog() - before, Relaxed);
        record.is_complete = is_last;
        if !part.is_empty() {
            record.parts.push_back(part);
        }
    }

    /// Takes over a table that was dropped.
    pub(super) fn adopt(&self, orphan: Db) {
        let mut queue = self.queue.lock();
        if !self.is_closed() {
            queue.orphans.push(orphan);
        }
    }
}
