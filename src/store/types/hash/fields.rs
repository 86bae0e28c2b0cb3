//! The large form of a hash: a table of fields, some of which may expire.
//!
//! Expiries are stored in the fields. To find due fields without a search, a set of (expiry, hash of the
//! name) is kept beside the table; it takes no memory while no field has an expiry. Two fields may have the
//! same pair; the set then contains it once, until both fields are gone.
//!
//! Due fields must sometimes stay for a while, for example on a replica, which changes its data only when its
//! primary does. They are then hidden: reads do not return them, and storing a field with the same name
//! creates a new one.
//!
//! The current time is passed in. Invariant: `due` contains exactly the pairs of the fields with an expiry,
//! and `expiring` counts these fields; `bytes` is the total size of the fields' blocks.

use super::field::Field;
use crate::defrag::{Mover, Position};
use crate::hasher::hash;
use crate::journal::Journal;
use crate::table::Table;
use std::collections::BTreeSet;

/// Memory per pair in `due`, in bytes, as measured on sets filled in random order.
const BYTES_PER_DUE: usize = 24;

/// A table of fields.
#[derive(Clone, Default)]
pub(super) struct Fields {
    table: Table<Field>,
    bytes: usize,
    /// Expiry as Unix time in ms, and the hash of the field's name.
    due: BTreeSet<(u64, u32)>,
    expiring: usize,
    /// Fields with this expiry or an earlier one are hidden.
    hidden_ms: u64,
    pub(super) journal: Journal,
}

impl Fields {
    pub(super) fn table(&self) -> &Table<Field> {
        &self.table
    }

    pub(super) fn weight(&self) -> usize {
        self.bytes + self.table.len() * crate::table::BYTES_PER_MEMBER + self.due.len() * BYTES_PER_DUE
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        self.bytes + self.table.allocated_bytes() + self.due.len() * BYTES_PER_DUE
    }

    /// Hides exactly the fields that expire at `now_ms` or before.
    pub(super) fn hide_due(&mut self, now_ms: u64) {
        self.hidden_ms = now_ms;
    }

    /// Whether any field is hidden.
    pub(super) fn hides_any(&self) -> bool {
        self.due.first().is_some_and(|due| due.0 <= self.hidden_ms)
    }

    /// Whether `field` is visible.
    pub(super) fn shows(&self, field: &Field) -> bool {
        self.hidden_ms == 0 || field.expiry_ms().is_none_or(|expiry_ms| expiry_ms > self.hidden_ms)
    }

    /// The field with this name, unless it is hidden.
    pub(super) fn find(&self, name: &[u8]) -> Option<&Field> {
        self.table.find(name).filter(|field| self.shows(field))
    }

    /// All fields that are not hidden.
    pub(super) fn visible(&self) -> impl Iterator<Item = &Field> {
        self.table.iter().filter(|field| self.shows(field))
    }

    /// Stores a field and returns whether it is new. An existing field keeps its expiry only if requested.
    pub(super) fn set(&mut self, name: &[u8], value: &[u8], keep_expiry: bool) -> bool {
        self.journal.note(name);
        let h = hash(name);
        if self.hides_any() && self.find(name).is_none() {
            self.take(name);
        }
        let Some(field) = self.table.find_hashed_mut(h, name) else {
            self.insert_new(h, Field::new(name, value, None));
            return true;
        };
        let old = field.expiry_ms();
        self.bytes -= field.allocated_bytes();
        field.update(value, old.filter(|_| keep_expiry));
        self.bytes += field.allocated_bytes();
        if let Some(old) = old
            && !keep_expiry
        {
            self.forget(old, h);
        }
        false
    }

    /// Removes a field; returns false if there is no visible field with this name.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        (!self.hides_any() || self.find(name).is_some()) && self.take(name)
    }

    fn take(&mut self, name: &[u8]) -> bool {
        self.journal.note(name);
        let h = hash(name);
        let Some(field) = self.table.remove_hashed(h, name) else { return false };
        self.bytes -= field.allocated_bytes();
        if let Some(expiry_ms) = field.expiry_ms() {
            self.forget(expiry_ms, h);
        }
        true
    }

    /// Sets or removes the expiry of a field; returns false if the field does not exist.
    pub(super) fn set_expiry(&mut self, name: &[u8], expiry_ms: Option<u64>) -> bool {
        self.journal.note(name);
        let h = hash(name);
        let Some(field) = self.table.find_hashed_mut(h, name) else { return false };
        let old = field.expiry_ms();
        if old == expiry_ms {
            return true;
        }
        self.bytes -= field.allocated_bytes();
        *field = Field::new(field.name(), field.value(), expiry_ms);
        self.bytes += field.allocated_bytes();
        if let Some(old) = old {
            self.forget(old, h);
        }
        if let Some(expiry_ms) = expiry_ms {
            self.remember(expiry_ms, h);
        }
        true
    }

    /// The earliest expiry of any field, as Unix time in ms.
    pub(super) fn next_expiry(&self) -> Option<u64> {
        self.due.first().map(|due| due.0)
    }

    /// Whether more than `count` fields expire at `now_ms` or before.
    pub(super) fn has_many_due(&self, now_ms: u64, count: usize) -> bool {
        self.due.iter().nth(count).is_some_and(|due| due.0 <= now_ms)
    }

    /// Whether all fields expire at `now_ms` or before.
    pub(super) fn are_all_due(&self, now_ms: u64) -> bool {
        self.expiring == self.table.len() && self.due.last().is_some_and(|due| due.0 <= now_ms)
    }

    /// Removes up to `limit` fields that expire at `now_ms` or before, earliest first.
    pub(super) fn expire_due(&mut self, now_ms: u64, limit: usize, mut gone: impl FnMut(&[u8])) -> usize {
        let mut removed = 0;
        while removed < limit
            && let Some(&(expiry_ms, h)) = self.due.first()
            && expiry_ms <= now_ms
        {
            let is_due = |field: &Field| field.expiry_ms() == Some(expiry_ms) && hash(field.name()) == h;
            let field = self.table.remove_if(h, is_due).expect("a pair is there while a field has it");
            self.bytes -= field.allocated_bytes();
            self.forget(expiry_ms, h);
            self.journal.note(field.name());
            gone(field.name());
            removed += 1;
        }
        if !self.hides_any() {
            self.hidden_ms = 0;
        }
        removed
    }

    /// Inserts a field known to be absent; `h` is the hash of its name.
    fn insert_new(&mut self, h: u32, field: Field) {
        self.bytes += field.allocated_bytes();
        if let Some(expiry_ms) = field.expiry_ms() {
            self.remember(expiry_ms, h);
        }
        self.table.insert_new(h, field);
    }

    /// Adds the pair of a field that was given an expiry.
    fn remember(&mut self, expiry_ms: u64, h: u32) {
        self.expiring += 1;
        self.due.insert((expiry_ms, h));
    }

    /// Removes the pair of a field that has lost its expiry, unless another field has the same pair.
    fn forget(&mut self, expiry_ms: u64, h: u32) {
        self.expiring -= 1;
        if !self.table.with_hash(h).any(|field| field.expiry_ms() == Some(expiry_ms)) {
            self.due.remove(&(expiry_ms, h));
        }
        debug_assert!(self.due.len() <= self.expiring, "a pair has outlived its fields");
        debug_assert_eq!(self.due.is_empty(), self.expiring == 0);
    }

    /// Offers its allocations; returns whether it is done.
    pub(super) fn defragment(&mut self, at: &mut Position, may_merge: bool, mover: &mut Mover) -> bool {
        let may_merge = may_merge && !self.journal.is_followed();
        at.part(0, |cursor| self.table.defragment(cursor, may_merge, mover, Field::defragment))
            && at.part(1, |cursor| mover.set(&mut self.due, cursor))
    }
}
