//! Large arguments of a request, which the primary stages at its replicas before the request runs.
//!
//! Other requests go on meanwhile, even those for the same partition. Once all replicas have an argument, effects refer
//! to it instead of containing it. The argument is recognized by its contents, so commands need not know about staging.

use crate::state::replication::effect;
use crate::state::replication::effect::staged::{
    self, StagedArgument, write_adopt, write_release, write_text,
};
use crate::state::replication::{Head, Record, Replication, ReplicationStream};
use crate::store::entry::{Entry, ValueRef};
use crate::store::journal::unique_number;
use crate::store::long::Long;
use crate::store::prepared::MIN_BYTES;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// The size of a part, in bytes.
const PART_BYTES: usize = 256 << 10;

/// Whether an argument of `len` bytes is large enough to be staged.
#[inline]
pub(crate) fn is_worth_staging(len: usize) -> bool {
    len >= MIN_BYTES
}

/// An argument that is being staged. The replicas drop it when this is dropped.
pub(crate) struct Argument {
    number: u64,
    bytes: Arc<Long>,
    /// The lanes to the replicas, each with the header for its records.
    streams: Vec<(Arc<ReplicationStream>, Head)>,
    /// Whether all parts are in the streams.
    is_sent: AtomicBool,
}

impl Argument {
    /// The number under which the argument is staged, and its bytes.
    pub(crate) fn text(&self) -> (u64, &[u8]) {
        (self.number, &self.bytes)
    }

    /// Returns an iterator that sends one more part whenever it is advanced, and yields that part's position in each
    /// stream.
    pub(crate) fn send(&self) -> impl Iterator<Item = Vec<(Arc<ReplicationStream>, u64)>> {
        let len = self.bytes.len();
        (0..len).step_by(PART_BYTES).map(move |offset| {
            let end = len.min(offset + PART_BYTES);
            let positions =
                self.append(|out| write_text(out, self.number, len, offset, &self.bytes[offset..end]));
            self.is_sent.store(end == len, Ordering::Release);
            positions
        })
    }

    fn append(&self, write: impl FnOnce(&mut Vec<u8>)) -> Vec<(Arc<ReplicationStream>, u64)> {
        let mut effects = Vec::new();
        staged::mark_as_referring(&mut effects);
        write(&mut effects);
        let open = self.streams.iter().filter(|(stream, _)| !stream.is_over());
        open.map(|(stream, head)| (Arc::clone(stream), stream.append(&Record::Part(*head), &effects)))
            .collect()
    }
}

impl Drop for Argument {
    fn drop(&mut self) {
        self.append(|out| write_release(out, self.number));
        self.streams.iter().for_each(|(stream, _)| stream.end_staging(self.bytes.len()));
    }
}

impl Replication {
    /// The replicas that are sent entries.
    #[inline]
    fn following(&self) -> impl Iterator<Item = &crate::state::replication::ReplicaLink> {
        self.replicas.iter().filter(|replica| !replica.is_syncing())
    }

    /// Begins to stage `bytes` at the replicas of this partition; `None` unless there are some, and all are connected.
    pub(crate) fn stage(&mut self, partition: u8, bytes: Arc<Long>) -> Option<Arc<Argument>> {
        if self.following().next().is_none() || self.following().any(|replica| !replica.lane().is_connected())
        {
            return None;
        }
        let head = |stream| Head { partition, epoch: self.epoch, sequence: 0, stream, origin: 0 };
        let streams =
            self.following().map(|replica| (Arc::clone(replica.lane()), head(replica.stream.number)));
        let argument = Arc::new(Argument {
            number: unique_number(),
            bytes,
            streams: streams.collect(),
            is_sent: AtomicBool::new(false),
        });
        for replica in self.replicas.iter_mut().filter(|replica| !replica.is_syncing()) {
            replica.lane().begin_staging(argument.bytes.len());
            replica.staged.retain(|earlier| earlier.strong_count() > 0);
            replica.staged.push(Arc::downgrade(&argument));
        }
        Some(argument)
    }

    /// The arguments of `len` bytes that have been sent in full to all replicas.
    fn find_staged(&self, len: usize) -> impl Iterator<Item = Arc<Argument>> {
        // A transaction's recorded effects are applied later, when the argument may have been released.
        let candidates: &[Weak<Argument>] = match self.following().next() {
            Some(first) if is_worth_staging(len) && !self.is_recording => &first.staged,
            _ => &[],
        };
        let is_at_all_replicas = |argument: &&Weak<Argument>| {
            self.following().all(|replica| replica.staged.iter().any(|staged| staged.ptr_eq(argument)))
        };
        candidates
            .iter()
            .filter(is_at_all_replicas)
            .filter_map(|argument| argument.upgrade())
            .filter(move |argument| argument.bytes.len() == len && argument.is_sent.load(Ordering::Acquire))
    }

    /// Whether a key that has changed in `dbs` has a string that is likely to be staged.
    #[cold]
    pub(crate) fn may_refer_to_changed(&self, dbs: &crate::state::keyspace::partition::Dbs) -> bool {
        let mut entries =
            self.changed().iter().filter_map(|(db, key)| dbs[*db].find(crate::store::hasher::hash(key), key));
        entries.any(|entry| matches!(entry.value(), ValueRef::Shared(text) if self.find_staged(text.len()).next().is_some()))
    }

    /// The number under which `bytes` are staged at all replicas, if they are. The argument then stays staged until the
    /// current entry has been sent.
    fn refer_to(&mut self, bytes: &[u8]) -> Option<u64> {
        let argument = self
            .find_staged(bytes.len())
            .find(|argument| std::ptr::eq(&argument.bytes[..], bytes) || **argument.bytes == *bytes)?;
        let number = argument.number;
        self.referred.push(argument);
        Some(number)
    }

    /// Writes the effect that sets `entry`.
    pub(crate) fn write_put(&mut self, db: usize, entry: &Entry) {
        self.has_put = true;
        match entry.value() {
            ValueRef::Shared(text) if let Some(staged) = self.refer_to(text) => {
                write_adopt(self.effects(), staged, db, entry, &[]);
            }
            _ => effect::write_put(self.effects(), db, entry),
        }
    }

    /// Writes the effect that sets `entry`, whose value is `encoded`.
    pub(crate) fn write_encoded_put(&mut self, db: usize, entry: &Entry, encoded: Vec<u8>) {
        self.has_put = true;
        self.has_encoded = true;
        effect::write_encoded_put(self.effects(), db, entry, encoded);
    }

    /// Writes the effect of a command that ran at `now_ms` on database `db`.
    pub(crate) fn write_command<'a>(
        &mut self,
        db: usize,
        now_ms: i64,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
    ) {
        if !self.has_staged() {
            return effect::write_command(self.effects(), db, now_ms, args);
        }
        let args: Vec<_> = args.map(|arg| (arg, self.refer_to(arg))).collect();
        let out = self.effects();
        if args.iter().all(|(_, staged)| staged.is_none()) {
            return effect::write_command(out, db, now_ms, args.iter().map(|(arg, _)| *arg));
        }
        let args = args
            .iter()
            .map(|(arg, staged)| staged.map_or(StagedArgument::Inline(arg), StagedArgument::Staged));
        staged::write_command(out, db, now_ms, args);
    }

    /// Whether any argument is being staged.
    #[inline]
    pub(crate) fn has_staged(&self) -> bool {
        self.following()
            .next()
            .is_some_and(|first| first.staged.iter().any(|argument| argument.strong_count() > 0))
    }
}
