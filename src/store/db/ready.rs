//! What has been made of a large value for a command that is about to move or copy it (`engine/run/ahead.rs`).
//!
//! The request owns that, and the table only knows of it. Nothing depends on it: a command that finds none does the work itself.
//!
//! Invariant: a value has not changed since it was listed here, as [`Db::preserve`] takes it off the list.

use super::Db;
use crate::value::Object;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// Writes wait for a request only if it has looked after its value this recently. It may itself be waiting for them.
pub const ABSENCE_NS: u64 = 1_000_000_000;

/// The results of work on a value.
#[derive(Default)]
pub struct Ready {
    /// The value as an effect holds it, in memory that is set aside.
    pub encoded: Option<Vec<u8>>,
    pub copy: Option<Object>,
}

/// Where a request leaves its results.
pub type Shelf = Arc<Mutex<Ready>>;

/// The values of a table that requests work on.
#[derive(Default)]
pub(super) struct Shelves(Vec<Listed>);

struct Listed {
    h: u32,
    key: Box<[u8]>,
    shelf: Weak<Mutex<Ready>>,
    attended_ns: u64,
}

impl Db {
    /// Lists `shelf` for the present value of `key`, whose hash is `h`, in place of any other.
    pub fn list_shelf(&mut self, h: u32, key: &[u8], shelf: &Shelf, now_ns: u64) {
        self.unlist_shelf(h);
        let listed = Listed { h, key: key.into(), shelf: Arc::downgrade(shelf), attended_ns: now_ns };
        self.shelves.get_or_insert_default().0.push(listed);
    }

    /// Notes that the owner of `shelf` is still at work; false if its value has changed, or is in another table.
    pub fn attend(&mut self, shelf: &Shelf, now_ns: u64) -> bool {
        let mut all = self.shelves.iter_mut().flat_map(|shelves| &mut shelves.0);
        let Some(own) = all.find(|listed| listed.shelf.as_ptr() == Arc::as_ptr(shelf)) else { return false };
        own.attended_ns = now_ns;
        true
    }

    /// Until when a write to a key with hash `h` should wait, if it would spoil the work of a request.
    pub fn attended_until_ns(&self, h: u32) -> Option<u64> {
        self.owned_shelves().find(|listed| listed.h == h).map(|listed| listed.attended_ns + ABSENCE_NS)
    }

    /// Takes what has been made of the value of `key`.
    pub fn take_ready(&self, key: &[u8]) -> Ready {
        self.shelf_of(key).map(|shelf| std::mem::take(&mut *shelf.lock())).unwrap_or_default()
    }

    /// The same for a caller that needs no copy.
    pub fn take_encoded(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.shelf_of(key)?.lock().encoded.take()
    }

    fn shelf_of(&self, key: &[u8]) -> Option<Shelf> {
        self.owned_shelves().find(|listed| *listed.key == *key)?.shelf.upgrade()
    }

    pub fn has_shelves(&self) -> bool {
        self.owned_shelves().next().is_some()
    }

    #[cold]
    pub(super) fn unlist_shelf(&mut self, h: u32) {
        let Some(Shelves(all)) = self.shelves.as_deref_mut() else { return };
        all.retain(|listed| listed.h != h && listed.shelf.strong_count() > 0);
        if all.is_empty() {
            self.shelves = None;
        }
    }

    fn owned_shelves(&self) -> impl Iterator<Item = &Listed> {
        self.shelves.iter().flat_map(|shelves| &shelves.0).filter(|listed| listed.shelf.strong_count() > 0)
    }
}
