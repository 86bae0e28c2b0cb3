//! Dumps a large value as it was at one instant, in steps between which its table goes on changing.
//!
//! The request owns the dump, and the table only knows of it. Whatever is about to change the value completes the dump
//! first, as for a snapshot ([`Db::preserve`]).

use super::Db;
use crate::entry::{Entry, ValueRef};
use crate::rdb::Dump;
use crate::table::Table;
use parking_lot::Mutex;
use shoal_base::memory::{self, For, aside};
use std::sync::{Arc, Weak};

/// The payload of a value, as far as it has been written.
pub struct Dumping {
    /// `None` once it has ended.
    dump: Option<Dump>,
    /// `None` if they would exceed the memory of a request.
    parts: Option<Vec<Vec<u8>>>,
    /// The memory of the parts.
    bytes: usize,
}

/// The dumps of a table's values that have not ended.
#[derive(Default)]
pub(super) struct Dumps(Vec<Listed>);

struct Listed {
    h: u32,
    key: Box<[u8]>,
    dumping: Weak<Mutex<Dumping>>,
    holds_up_write: bool,
}

impl Dumping {
    fn of(value: ValueRef<'_>) -> Dumping {
        Dumping { dump: Some(Dump::of(value)), parts: Some(Vec::new()), bytes: 0 }
    }

    /// Dumps `value` without a pause.
    pub fn at_once(value: ValueRef<'_>) -> Dumping {
        let mut dumping = Dumping::of(value);
        while !dumping.has_ended() {
            dumping.step(value);
        }
        dumping
    }

    pub fn has_ended(&self) -> bool {
        self.dump.is_none()
    }

    /// Takes the parts of the payload; `None` if there was no room for them.
    pub fn take_parts(&mut self) -> Option<Vec<Vec<u8>>> {
        debug_assert!(self.has_ended());
        self.parts.take()
    }

    fn step(&mut self, value: ValueRef<'_>) {
        let (Some(dump), Some(parts)) = (&mut self.dump, &mut self.parts) else { return };
        let mut part = Vec::new();
        // Other workers would evict keys to make room for the dump.
        let is_last = aside(|| {
            let is_last = dump.write(value, Dump::STEP_BYTES, &mut part);
            match parts.last_mut().filter(|last| last.capacity() - last.len() >= part.len()) {
                Some(last) => last.extend_from_slice(&part),
                None => {
                    // What is compressed well yields short parts, which would not be set aside.
                    let mut new =
                        Vec::with_capacity(part.len().max(if is_last { 0 } else { Dump::STEP_BYTES }));
                    new.extend_from_slice(&part);
                    self.bytes += new.capacity();
                    parts.push(new);
                }
            }
            is_last
        });
        // Any number of dumps may be under way, so even what a request may always take must be free.
        let is_too_large = || self.bytes > memory::room(For::Request(self.bytes)) || memory::is_critical();
        if self.bytes > memory::SMALL_BYTES && is_too_large() {
            self.parts = None;
        }
        if is_last || self.parts.is_none() {
            self.dump = None;
        }
    }
}

impl Listed {
    /// Takes a step; returns whether there is more to do.
    fn step(&self, table: &Table<Entry>) -> bool {
        let Some(dumping) = self.dumping.upgrade() else { return false };
        let entry = table.find_hashed(self.h, &self.key).expect("a dump ends before its entry is removed");
        let mut dumping = dumping.lock();
        dumping.step(entry.value());
        !dumping.has_ended()
    }
}

impl Db {
    /// Begins to dump the value of `key`, whose hash is `h`; `None` if there is none, or a write has to go first.
    pub fn begin_dump(&mut self, h: u32, key: &[u8]) -> Option<Arc<Mutex<Dumping>>> {
        let dumping = Arc::new(Mutex::new(Dumping::of(self.find(h, key)?.value())));
        let Dumps(all) = &mut **self.dumps.get_or_insert_default();
        all.retain(|listed| listed.dumping.strong_count() > 0);
        // Dumps that overlap would keep it waiting for ever.
        if all.iter().any(|listed| listed.h == h && listed.holds_up_write) {
            return None;
        }
        all.push(Listed { h, key: key.into(), dumping: Arc::downgrade(&dumping), holds_up_write: false });
        Some(dumping)
    }

    /// Takes a step of `dumping`; false if it has ended before, or was begun in another table.
    pub fn dump_some(&mut self, dumping: &Arc<Mutex<Dumping>>) -> bool {
        self.step_dump(|listed| listed.dumping.as_ptr() == Arc::as_ptr(dumping))
    }

    /// Takes a step of a dump that a change of the keys with hash `h` has to wait for; false if there is none.
    #[cold]
    pub(super) fn dump_ahead(&mut self, h: u32) -> bool {
        self.step_dump(|listed| {
            listed.holds_up_write |= listed.h == h;
            listed.h == h
        })
    }

    /// Whether a value whose key has a hash that is `wanted` is being dumped.
    pub(super) fn is_dumping(&self, wanted: impl Fn(u32) -> bool) -> bool {
        let mut all = self.dumps.iter().flat_map(|dumps| &dumps.0);
        all.any(|listed| wanted(listed.h) && listed.dumping.strong_count() > 0)
    }

    fn step_dump(&mut self, wanted: impl FnMut(&mut Listed) -> bool) -> bool {
        let Some(Dumps(all)) = self.dumps.as_deref_mut() else { return false };
        all.retain(|listed| listed.dumping.strong_count() > 0);
        let found = all.iter_mut().position(wanted);
        if let Some(at) = found.filter(|at| !all[*at].step(&self.table)) {
            all.remove(at);
        }
        if all.is_empty() {
            self.dumps = None;
        }
        found.is_some()
    }
}
