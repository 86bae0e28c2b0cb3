//! The log as Raft sees it: in memory, and written to the [`Disk`].
//!
//! Entries are purged only once a snapshot that includes them is on disk: if a node died in between, it could
//! not use its file.
//!
//! Invariant: the log in memory equals the contents of the file once all queued writes are done.

use super::disk::{Contents, Disk, Stored, Write};
use super::machine::last_of;
use super::wire::{Types, decode_metadata};
use crate::metadata::{Metadata, NodeId};
use openraft::error::Fatal;
use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{Entry, EntryPayload, LogId, OptionalSend, RaftLogReader, StorageError, StorageIOError, Vote};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use tokio::sync::watch;

type Result<T> = std::result::Result<T, StorageError<NodeId>>;

/// Maximum size of the entries in one message, unless a single one is larger.
const MAX_MESSAGE_BYTES: usize = 64 * 1024;

#[derive(Clone)]
pub(super) struct Log {
    state: Arc<Mutex<State>>,
    disk: Disk,
    /// The snapshot that is on disk.
    snapshot: watch::Receiver<Option<Stored>>,
}

struct State {
    entries: BTreeMap<u64, Entry<Types>>,
    purged: Option<LogId<NodeId>>,
    vote: Option<Vote<NodeId>>,
    committed: Option<LogId<NodeId>>,
    /// The last committed entry that the disk knows of. It is written along with the next entries, since it
    /// may lag behind.
    committed_written: Option<LogId<NodeId>>,
}

impl Log {
    pub(super) fn new(disk: Disk, contents: &mut Contents, snapshot: watch::Receiver<Option<Stored>>) -> Log {
        let state = State {
            entries: std::mem::take(&mut contents.log),
            purged: contents.purged,
            vote: contents.vote,
            committed: contents.committed,
            committed_written: contents.committed,
        };
        Log { state: Arc::new(Mutex::new(state)), disk, snapshot }
    }

    /// The last entry, even if it has been purged.
    pub(super) fn last(&self) -> Option<LogId<NodeId>> {
        let state = self.state.lock();
        state.entries.last_key_value().map(|(_, entry)| entry.log_id).or(state.purged)
    }

    /// The metadata after all entries, whether they are committed or not.
    pub(super) fn replay(&self) -> io::Result<Metadata> {
        let (state, snapshot) = (self.state.lock(), self.snapshot.borrow());
        let last = last_of(&snapshot);
        if state.purged > last {
            return Err(io::Error::other("this node is being sent the cluster's metadata: ask again"));
        }
        let mut map =
            snapshot.as_ref().map_or_else(|| Ok(Metadata::default()), |it| decode_metadata(&it.data))?;
        for (_, entry) in state.entries.range(last.map_or(0, |last| last.index + 1)..) {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                map.apply(proposal.change.clone());
            }
        }
        Ok(map)
    }

    /// This member's latest vote. It is visible here before any other node learns of it.
    pub(super) fn vote(&self) -> Option<Vote<NodeId>> {
        self.state.lock().vote
    }

    /// The last committed entry, which the leader of `vote` must have. `None` if a later one may have committed it.
    pub(super) fn committed_before(&self, vote: &Vote<NodeId>) -> Option<LogId<NodeId>> {
        let (state, snapshot) = (self.state.lock(), self.snapshot.borrow());
        state.committed.max(last_of(&snapshot)).filter(|_| state.vote <= Some(*vote))
    }

    /// Whether the current write has taken so long that another member should lead.
    pub(super) fn is_stuck(&self) -> bool {
        self.disk.is_stuck()
    }

    /// Why the library has stopped, without the names of its types.
    pub(super) fn explain(&self, fatal: &Fatal<NodeId>) -> String {
        match (self.disk.failure(), fatal) {
            (Some(failure), _) => format!("it cannot write to its file: {failure}"),
            (None, Fatal::Stopped) => "this node is shutting down".into(),
            (None, fatal) => fatal.to_string(),
        }
    }
}

fn failed(error: &io::Error) -> StorageError<NodeId> {
    StorageIOError::write_logs(error).into()
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry<Types>>> {
        let state = self.state.lock();
        let from = range.start_bound().cloned();
        let to = range.end_bound().cloned();
        Ok(state.entries.range((from, to)).map(|(_, entry)| entry.clone()).collect())
    }

    /// Returns few entries at a time, so that little is sent again if a link ends.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry<Types>>> {
        let (state, mut size) = (self.state.lock(), 0);
        let fits = |entry: &&Entry<Types>| {
            let is_first = size == 0;
            size += 64;
            if let EntryPayload::Normal(proposal) = &entry.payload {
                size += proposal.change.size();
            }
            is_first || size <= MAX_MESSAGE_BYTES
        };
        Ok(state.entries.range(start..end).map(|(_, entry)| entry).take_while(fits).cloned().collect())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        let last_log_id = self.last();
        Ok(LogState { last_purged_log_id: self.state.lock().purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<NodeId>) -> Result<()> {
        let write = Write::vote(vote).map_err(|error| failed(&error))?;
        // This comes first: as soon as other nodes may learn of the vote, this member must deny following an
        // earlier leader.
        self.state.lock().vote = Some(*vote);
        self.disk.write(vec![write]).await.map_err(|error| StorageIOError::write_vote(&error).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<NodeId>>> {
        Ok(self.state.lock().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId<NodeId>>) -> Result<()> {
        self.state.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<NodeId>>> {
        Ok(self.state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: LogFlushed<Types>) -> Result<()>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.state.lock();
        let mut writes = Vec::new();
        if state.committed != state.committed_written {
            writes.push(Write::committed(&state.committed).map_err(|error| failed(&error))?);
            state.committed_written = state.committed;
        }
        for mut entry in entries {
            if let EntryPayload::Normal(proposal) = &mut entry.payload {
                proposal.mark.set();
            }
            writes.push(Write::entry(&entry).map_err(|error| failed(&error))?);
            state.entries.insert(entry.log_id.index, entry);
        }
        drop(state);
        self.disk.write_later(writes, flushed);
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<NodeId>) -> Result<()> {
        drop(self.state.lock().entries.split_off(&from.index));
        self.disk.write(vec![Write::Truncate(from.index)]).await.map_err(|error| failed(&error))
    }

    async fn purge(&mut self, upto: LogId<NodeId>) -> Result<()> {
        {
            let mut state = self.state.lock();
            state.entries = state.entries.split_off(&(upto.index + 1));
            state.purged = state.purged.max(Some(upto));
        }
        let purged = Write::purged(&upto).map_err(|error| failed(&error))?;
        // The library installs a snapshot and purges the log at the same time.
        if self.snapshot.wait_for(|kept| last_of(kept) >= Some(upto)).await.is_err() {
            // The state machine has failed and reports the reason.
            return Ok(());
        }
        self.disk.write(vec![Write::Purge(upto.index), purged]).await.map_err(|error| failed(&error))
    }
}
