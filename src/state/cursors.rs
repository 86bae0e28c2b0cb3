//! The results of FT.AGGREGATE that clients have yet to read. They stay at the node that has computed them, and end with it.
//!
//! A cursor that held only the last rank would survive that node, but would search everything again for each page.

use crate::memory::{self, Copies, For};
use crate::process::uptime_ns;
use crate::state::sync::event_count::EventCount;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A read cannot pause, so it ends with the row that reaches this size.
const MAX_READ_BYTES: usize = 1 << 20;
/// Rows share allocations of about this size, so that a million of them are freed quickly.
const CHUNK_BYTES: usize = 64 << 10;
/// The memory of a cursor without its rows.
const CURSOR_BYTES: usize = 512;
/// For so long another node may repeat the last read of a cursor.
const REPEAT_MS: u64 = 2_000;
/// JavaScript and Lua keep no larger ids intact.
const MAX_ID: u64 = 100_000_000_000_000;

#[derive(Clone, Copy)]
pub(crate) struct Paging {
    /// How many a read returns.
    pub(crate) rows: usize,
    /// A cursor ends if nobody reads it for so long.
    pub(crate) idle_ms: u64,
}

/// Encoded rows. They do not count against `maxmemory`, as a search must not evict what it finds.
#[derive(Default)]
pub(crate) struct Rows {
    /// In these, each row follows its length.
    chunks: VecDeque<Vec<u8>>,
    /// How much of the first has been taken.
    taken: usize,
    aside: memory::Aside,
}

/// The rows of one read.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// One after the other.
    #[serde(with = "serde_bytes")]
    pub(crate) rows: Vec<u8>,
    pub(crate) has_more: bool,
}

impl Rows {
    pub(crate) fn bytes(&self) -> usize {
        self.aside.bytes()
    }

    pub(crate) fn push(&mut self, row: &[u8]) {
        let bytes = size_of::<usize>() + row.len();
        if self.chunks.back().is_none_or(|last| last.len() + bytes > last.capacity()) {
            let chunk = Vec::with_capacity(self.bytes().min(CHUNK_BYTES).max(bytes));
            self.aside.set(self.bytes() + chunk.capacity());
            self.chunks.push_back(chunk);
        }
        let last = self.chunks.back_mut().expect("one was added if there was none");
        last.extend(row.len().to_le_bytes());
        last.extend_from_slice(row);
    }

    /// Takes up to `count` rows.
    pub(crate) fn take(&mut self, count: usize) -> Batch {
        let mut rows = Vec::new();
        for _ in 0..count {
            let Some(chunk) = self.chunks.front().filter(|_| rows.len() < MAX_READ_BYTES) else { break };
            let (len, rest) = chunk[self.taken..].split_first_chunk().expect("a chunk ends with a row");
            let (row, rest) = rest.split_at(usize::from_le_bytes(*len));
            rows.extend_from_slice(row);
            self.taken = chunk.len() - rest.len();
            if rest.is_empty() {
                self.aside.set(self.bytes() - chunk.capacity());
                self.chunks.pop_front();
                self.taken = 0;
            }
        }
        Batch { rows, has_more: !self.chunks.is_empty() }
    }
}

/// What a client wants of a cursor.
#[derive(Clone, Copy)]
pub(crate) enum Action {
    /// With the number of rows, if that changes.
    Read(Option<usize>),
    Delete,
}

/// The number of a database, and a hash of the name and the prefixes of an index there.
pub(crate) type IndexId = (usize, u64);

struct Cursor {
    index: IndexId,
    paging: Paging,
    rows: Rows,
    /// The token of the last request, if that came from another node, and what it got.
    last: Option<(u64, Batch)>,
    /// In the process's uptime.
    ends_ms: u64,
}

impl Cursor {
    fn bytes(&self) -> usize {
        CURSOR_BYTES + self.rows.bytes() + self.last.as_ref().map_or(0, |(_, batch)| batch.rows.len())
    }
}

#[derive(Default)]
struct Open {
    by_id: BTreeMap<u64, Cursor>,
    by_end: BTreeSet<(u64, u64)>,
    bytes: usize,
}

impl Open {
    fn insert(&mut self, id: u64, cursor: Cursor) {
        self.bytes += cursor.bytes();
        self.by_end.insert((cursor.ends_ms, id));
        self.by_id.insert(id, cursor);
    }

    fn remove(&mut self, id: u64) -> Option<Cursor> {
        let cursor = self.by_id.remove(&id)?;
        self.bytes -= cursor.bytes();
        self.by_end.remove(&(cursor.ends_ms, id));
        Some(cursor)
    }

    fn remove_ended(&mut self) -> Option<Cursor> {
        let (_, id) = *self.by_end.first().filter(|(ends_ms, _)| *ends_ms < now_ms())?;
        self.remove(id)
    }
}

#[derive(Default)]
pub(crate) struct Cursors {
    open: Mutex<Open>,
    opened: EventCount,
}

impl Cursors {
    /// Returns the id of a new cursor; `None` if all would take too much memory.
    pub(crate) fn open(&self, index: IndexId, rows: Rows, paging: Paging) -> Option<u64> {
        let cursor = Cursor { index, paging, rows, last: None, ends_ms: now_ms() + paging.idle_ms };
        let mut open = self.open.lock();
        let bytes = open.bytes + cursor.bytes();
        if !memory::fits(For::Request(bytes), Copies::Reply.of(bytes)) {
            return None;
        }
        // Ids are random, so those of other nodes and of earlier processes name nothing here.
        let id =
            std::iter::repeat_with(|| fastrand::u64(1..MAX_ID)).find(|id| !open.by_id.contains_key(id))?;
        open.insert(id, cursor);
        drop(open);
        self.opened.increase();
        Some(id)
    }

    /// `None` if this node has no such cursor. Another node may send its request twice, so that has a `token`.
    pub(crate) fn act(&self, index: &IndexId, id: u64, action: Action, token: Option<u64>) -> Option<Batch> {
        let mut open = self.open.lock();
        let cursor =
            open.by_id.get(&id).filter(|cursor| cursor.index == *index && now_ms() <= cursor.ends_ms)?;
        match &cursor.last {
            Some((last, batch)) if Some(*last) == token => return Some(batch.clone()),
            Some((_, batch)) if !batch.has_more => return None,
            _ => {}
        }
        let mut cursor = open.remove(id)?;
        let batch = match action {
            Action::Read(rows) => {
                cursor.paging.rows = rows.unwrap_or(cursor.paging.rows);
                cursor.rows.take(cursor.paging.rows)
            }
            Action::Delete => Batch::default(),
        };
        cursor.last = token.map(|token| (token, batch.clone()));
        if batch.has_more {
            open.insert(id, Cursor { ends_ms: now_ms() + cursor.paging.idle_ms, ..cursor });
        } else if token.is_some() {
            open.insert(id, Cursor { ends_ms: now_ms() + REPEAT_MS, rows: Rows::default(), ..cursor });
        }
        Some(batch)
    }

    /// Frees a cursor that has been idle for too long; false if there is none.
    pub(crate) fn free_idle(&self) -> bool {
        let ended = self.open.lock().remove_ended();
        ended.is_some()
    }

    /// Ready once there is any cursor.
    pub(crate) async fn any(&self) {
        let seen = self.opened.get();
        if self.open.lock().by_id.is_empty() {
            self.opened.wait_for(|count| count != seen).await;
        }
    }
}

fn now_ms() -> u64 {
    uptime_ns() / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_is_sent_again_skips_no_row() {
        let (cursors, index, mut rows) = (Cursors::default(), (0, 7), Rows::default());
        b"abcde".chunks(1).for_each(|row| rows.push(row));
        let id = cursors.open(index, rows, Paging { rows: 2, idle_ms: 60_000 }).unwrap();
        assert!(cursors.act(&(0, 8), id, Action::Delete, None).is_none());
        let read = |token| {
            cursors.act(&index, id, Action::Read(None), token).map_or(b"none".to_vec(), |batch| batch.rows)
        };
        let all = [Some(1), Some(1), None, Some(2), Some(2), Some(3), None].map(read);
        assert_eq!(all.join(&b' '), b"ab ab cd e e none none");
    }
}
