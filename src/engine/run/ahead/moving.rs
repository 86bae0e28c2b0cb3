//! Encodes a large value in slices, for the effect of a command that gives it to another key. If the command needs a copy,
//! another thread decodes one from that. Clients' writes to the key wait meanwhile (`store/db/ready.rs`).

use super::{Pause, SLICE_BYTES, grant, says_replace};
use crate::engine::encoding;
use crate::engine::replay::ahead::decode_object;
use crate::engine::table::command::{Command, Databases};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::other_database;
use crate::engine::table::spec::Usage;
use crate::memory::{Permit, aside};
use crate::process::uptime_ns;
use crate::state::State;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::effect;
use crate::state::snapshots::DumpNotice;
use crate::state::sync::elsewhere::{self, Job};
use crate::state::sync::ticket::{Ticket, WaitQueue};
use crate::store::db::{ABSENCE_NS, Db, Ready, Shelf};
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use crate::store::rdb::Dump;
use crate::store::rdb::file::Record;
use crate::store::table::Keyed;
use shoal_protocol::resp::Args;
use std::time::Duration;

/// How often a request looks after its value while it waits.
pub(super) const RENEWAL: Duration = Duration::from_nanos(ABSENCE_NS / 2);

/// Those that wait for the value of any such request. Few run at once, as each needs much memory.
static WAITING: WaitQueue = WaitQueue::new();

/// A ticket if a request works on a value of `table` whose key has the hash `h`.
pub(in crate::engine) fn await_shelf(table: &Db, h: u32) -> Option<Ticket> {
    let wakes = WAITING.wakes();
    let left_ns = table.attended_until_ns(h)?.checked_sub(uptime_ns())?;
    Some(wakes.ticket().within(Duration::from_nanos(left_ns)))
}

/// Which parts of a [`Ready`] a command will use.
#[derive(Clone, Copy)]
pub(crate) struct Wants {
    pub(crate) encoded: bool,
    pub(crate) copy: bool,
}

/// What a request does with the value of its first key.
pub(crate) struct Move<'a> {
    /// The partition, the database and the key that get it.
    pub(crate) target: u8,
    pub(super) db: usize,
    key: &'a [u8],
    replaces: bool,
    /// What the command will use, assuming that it is replicated and need not be undoable.
    pub(crate) wants: Wants,
}

impl<'a> Move<'a> {
    /// `None` if this request in the database `from` moves nothing.
    pub(crate) fn of(state: &State, from: usize, command: &Command, args: Args<'a>) -> Option<Move<'a>> {
        if !command.is(Fact::Moves) {
            return None;
        }
        let (db, key) = other_database(command, args).unwrap_or((from, args.get(command.keys.len())?));
        if db >= state.keyspace.databases() || (db, key) == (from, &args[1]) {
            return None;
        }
        let copy = command.keys[0].usage.contains(&Usage::RO);
        let overwrites = command.keys.get(1).is_some_and(|spec| spec.usage.contains(&Usage::Update));
        let replaces = overwrites && (!copy || says_replace(args.from(3)));
        let target = state.keyspace.partition_of(db, key);
        // Within a partition the command is its own effect, but followers are sent the results of MOVE and COPY.
        let encoded = target != state.keyspace.partition_of(from, &args[1])
            || (command.databases != Databases::None && state.exports.taps.is_on());
        Some(Move { target, db, key, replaces, wants: Wants { encoded, copy } })
    }

    pub(crate) fn is_refused_by(&self, target: &Partition, due_ms: i64) -> bool {
        let old = target.dbs[self.db].find(hash(self.key), self.key);
        !self.replaces && old.is_some_and(|old| !old.is_expired(due_ms))
    }
}

/// The work on one value. Its results are there for a command until this is dropped.
pub(crate) struct Moving {
    db: usize,
    key: Box<[u8]>,
    wants: Wants,
    stage: Stage,
    shelf: Shelf,
    memory: Permit,
    _notice: DumpNotice,
}

enum Stage {
    Planned,
    /// A string needs no record.
    Encoding(Option<Box<Record>>, Vec<u8>),
    Decoding(Job<Ready>),
    Over,
}

pub(super) fn is_large(entry: &Entry) -> bool {
    Dump::is_long(entry.value())
}

impl Moving {
    /// The work on `entry` of database `db`; `None` if there is little, or no memory for it.
    pub(crate) fn plan(state: &State, db: usize, entry: &Entry, mut wants: Wants) -> Option<Moving> {
        // Strings and the values of modules need no copy ahead: they share their memory, or are copied in large blocks.
        wants.copy &= matches!(entry.value(), ValueRef::Object(object) if !object.is_of_module());
        if !(is_large(entry) && (wants.encoded || wants.copy)) {
            return None;
        }
        Some(Moving {
            memory: grant(state, entry.weight())?,
            db,
            key: entry.key().into(),
            wants,
            stage: Stage::Planned,
            shelf: Shelf::default(),
            _notice: state.snapshots.announce_dump(),
        })
    }

    pub(crate) fn is_for(&self, db: usize, key: &[u8]) -> bool {
        self.db == db && *self.key == *key
    }

    /// Goes on; `None` once the command can run. The caller must hold no partition.
    pub(crate) fn step(&mut self, state: &State) -> Option<Pause> {
        if matches!(self.stage, Stage::Over) {
            return None;
        }
        let number = state.keyspace.partition_of(self.db, &self.key);
        let Some(mut partition) = state.keyspace.try_enter(number) else {
            return Some(Pause::Wait(Ticket::behind_lock()));
        };
        let pause = self.step_in(state, &mut partition);
        drop(partition);
        if pause.is_none() {
            self.stage = Stage::Over;
            self.memory = Permit::default();
        }
        pause
    }

    fn step_in(&mut self, state: &State, partition: &mut Partition) -> Option<Pause> {
        let table = &mut partition.dbs[self.db];
        let h = hash(&self.key);
        let now_ns = uptime_ns();
        match self.stage {
            Stage::Planned if let Some(ticket) = await_shelf(table, h) => return Some(Pause::Wait(ticket)),
            Stage::Planned => table.list_shelf(h, &self.key, &self.shelf, now_ns),
            _ => table.attend(&self.shelf, now_ns).then_some(())?,
        }
        let entry = table.find(h, &self.key).filter(|entry| is_large(entry))?;
        let ready = match &mut self.stage {
            Stage::Planned => {
                // Another value may have taken the place of the one that was planned for.
                self.memory = Permit::default();
                self.memory = grant(state, entry.weight())?;
                let mut out = effect::buffer_for(entry.weight());
                let is_object = matches!(entry.value(), ValueRef::Object(_));
                let record = is_object.then(|| Box::new(Record::of_effect(entry.value(), &mut out)));
                self.wants.copy &= is_object;
                self.stage = Stage::Encoding(record, out);
                return Some(Pause::Turn);
            }
            Stage::Encoding(record, out) => {
                if !aside(|| encode_slice(entry.value(), record.as_deref_mut(), out)) {
                    return Some(Pause::Turn);
                }
                let encoded = std::mem::take(out);
                if self.wants.copy {
                    self.stage = Stage::Decoding(self.decode(state, encoded));
                    return Some(Pause::Turn);
                }
                Ready { encoded: self.wants.encoded.then_some(encoded), copy: None }
            }
            Stage::Decoding(job) => match job.result() {
                Ok(ready) => ready?,
                Err(ticket) => return Some(Pause::Wait(ticket.within(RENEWAL))),
            },
            Stage::Over => return None,
        };
        *self.shelf.lock() = ready;
        None
    }

    fn decode(&mut self, state: &State, encoded: Vec<u8>) -> Job<Ready> {
        let (limits, wants, memory) = (encoding::limits(state), self.wants, std::mem::take(&mut self.memory));
        Job::start("decode", move || {
            let copy = decode_object(&encoded, &limits);
            drop(memory);
            Ready { encoded: wants.encoded.then_some(encoded), copy }
        })
    }
}

impl Drop for Moving {
    fn drop(&mut self) {
        let shelf = std::mem::take(&mut self.shelf);
        if let Some(unused) = shelf.lock().copy.take() {
            elsewhere::free(unused);
        }
        drop(shelf);
        WAITING.wake();
    }
}

/// Appends the next slice of `value`; returns whether that was the last.
fn encode_slice(value: ValueRef<'_>, record: Option<&mut Record>, out: &mut Vec<u8>) -> bool {
    let end = out.len() + SLICE_BYTES;
    match (record, value) {
        (Some(record), _) => record.write(value, end, out),
        (None, ValueRef::Shared(text)) => {
            out.extend_from_slice(&text[out.len()..end.min(text.len())]);
            end >= text.len()
        }
        (None, _) => unreachable!("a large value is an object or a shared string"),
    }
}
