//! Catching up: a primary makes another node's copy equal to its own, by sending the present state of what differs.
//!
//! | stage | what happens | file |
//! |---|---|---|
//! | asking | the replica says where its copy ends. If both histories reach back to a common entry, they name the keys | `history.rs` |
//! | comparing | otherwise both nodes compute checksums, and narrow down where these differ | `catch_up/comparing.rs` |
//! | sending | the keys are sent in parts, and then those that have changed meanwhile | `catch_up/sending.rs` |
//! | | a long value is first compared with the replica's, and only its differences are sent | `catch_up/diffing.rs` |
//!
//! A *full sync* is the catch-up of an empty copy, in which all keys differ. The partition is served throughout, and the replica gets
//! no entries until the last part. Its side is in `catch_up/receiving.rs`.

mod comparing;
mod diffing;
mod large;
mod messages;
mod receiving;
mod sending;
mod survey;
mod transfer;

pub(crate) use messages::Cause;
pub use messages::{Abilities, Answer, Answers, Query};
pub use receiving::answer;
pub(crate) use receiving::{Attempt, Incoming};
pub(crate) use sending::PART_BYTES;

use super::exported::Exported;
use super::recent::EntryId;
use super::{Head, Record, ReplicaLink, Replication, ReplicationStream};
use crate::cluster::metadata::NodeId;
use crate::memory::Aside;
use crate::state::caches::bit;
use crate::state::keyspace::lazyfree::{Expected, Lazyfree};
use crate::state::keyspace::partition::{Dbs, Partition};
use crate::store::db::Db;
use crate::store::table::Keyed;
use comparing::Comparison;
use messages::Ask;
use sending::{Base, Sending};
use std::sync::Arc;

/// If more keys than this are flushed or swapped during a catch-up, it starts over. Naming them would hold the lock for too long.
const MAX_NAMED_AT_ONCE: usize = 1 << 16;
/// About how much memory the name of a key takes in a set.
const NAME_BYTES: usize = 64;

/// The progress of one replica's catch-up, at the primary.
pub(crate) struct CatchUp {
    /// The version of the map under which it was started.
    version: u64,
    stage: Stage,
    /// What the replica can do, once it has answered.
    abilities: Abilities,
    /// The memory of the key names that are yet to be sent. It does not count against `maxmemory`, because each key that
    /// was evicted for it would add another name.
    memory: Aside,
    /// Neither does the snapshot of a long string. It is announced ahead, as the write that copies the string would evict at once.
    snapshots: Option<Expected>,
}

enum Stage {
    /// The replica has yet to say where its copy ends.
    Asking,
    /// The replica's copy, which ends with this entry, waits for its turn to be compared.
    Waiting(EntryId),
    Comparing(EntryId, Box<Comparison>),
    Sending(Box<Sending>),
}

impl CatchUp {
    /// Records that `key` has changed.
    #[cold]
    pub(super) fn note(&mut self, db: usize, key: &[u8]) {
        match &mut self.stage {
            Stage::Asking | Stage::Waiting(_) => {}
            Stage::Comparing(_, comparison) => _ = comparison.differing.insert((db, key.into())),
            Stage::Sending(sending) => sending.note(db, key),
        }
    }

    fn sending(&self) -> Option<&Sending> {
        if let Stage::Sending(sending) = &self.stage { Some(sending) } else { None }
    }

    /// Whether it is known which keys to send.
    pub(crate) fn is_ready(&self) -> bool {
        self.sending().is_some()
    }

    /// Whether there is a record to send.
    pub(crate) fn can_send(&self) -> bool {
        self.sending().is_some_and(|sending| !sending.awaits_diffs())
    }

    /// Whether the replica has been told that parts follow.
    pub(crate) fn has_begun(&self) -> bool {
        self.sending().is_some_and(|sending| sending.has_begun)
    }

    /// Why this is a full sync, if it is one.
    pub(crate) fn cause(&self) -> Option<Cause> {
        match self.sending()?.base {
            Base::Copy(_) => None,
            Base::Empty(cause) => Some(cause),
        }
    }

    /// Whether the copies or some of their values are being compared, or wait for that.
    pub(crate) fn needs_comparison(&self) -> bool {
        match &self.stage {
            Stage::Asking => false,
            Stage::Waiting(_) | Stage::Comparing(..) => true,
            Stage::Sending(sending) => sending.large.is_comparing(),
        }
    }

    /// Whether the copies wait for their turn to be compared.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.stage, Stage::Waiting(_))
    }

    pub(crate) fn is_comparing(&self) -> bool {
        matches!(self.stage, Stage::Comparing(..))
    }

    /// About how many keys are known to be left to send.
    pub(crate) fn keys_left(&self, dbs: &Dbs) -> usize {
        self.sending().map_or(0, |sending| sending.keys_left(dbs))
    }

    /// By how many bytes the replica grows for the next large value.
    pub(crate) fn next_large_bytes(&self, dbs: &Dbs) -> usize {
        self.sending().map_or(0, |sending| sending.large.next_bytes(dbs))
    }

    fn make_full(&mut self, cause: Cause) {
        self.stage = Stage::Sending(Box::new(Sending::everything(cause, self.abilities)));
    }

    /// Accounts for the memory of the key names, and switches to a full sync, which needs none, if they are most of a
    /// large partition's keys. Call this regularly.
    pub(crate) fn bound_memory(&mut self, dbs: &Dbs, lazyfree: &Lazyfree) {
        self.snapshots = self.sending().map(|sending| lazyfree.expect(sending.large.diffs.snapshot_bytes()));
        let named = match &self.stage {
            Stage::Asking | Stage::Waiting(_) => 0,
            Stage::Comparing(_, comparison) => comparison.differing.len(),
            Stage::Sending(sending) => sending.named(),
        };
        self.memory.set(named * NAME_BYTES);
        if self.cause().is_none() && named > MAX_NAMED_AT_ONCE + dbs.used().map(Db::len).sum::<usize>() / 2 {
            self.make_full(Cause::MostlyChanged);
        }
    }

    /// Goes on to sending if a comparison has ended. One that has missed a difference is repeated, and one that costs
    /// too much is replaced by a full sync.
    fn conclude(&mut self) {
        let Stage::Comparing(last, comparison) = &mut self.stage else { return };
        if comparison.is_done() && !comparison.adds_up() {
            self.stage = Stage::Waiting(*last);
        } else if comparison.is_done() {
            let keys = std::mem::take(&mut comparison.differing);
            self.stage = Stage::Sending(Box::new(Sending::keys(*last, keys, self.abilities)));
        } else if comparison.is_futile() {
            self.make_full(Cause::MostlyChanged);
        }
    }
}

impl Replication {
    /// Attaches a replica that has to catch up. `version` is that of the current map. For `begun`, see
    /// [`Replication::attach`].
    pub(crate) fn attach_to_catch_up(
        &mut self,
        partition: u8,
        stream: Arc<ReplicationStream>,
        begun: u64,
        version: u64,
    ) {
        self.count_unnumbered();
        self.detach(stream.node);
        self.replicas.push(ReplicaLink::behind(
            partition,
            stream,
            begun,
            CatchUp {
                version,
                stage: Stage::Asking,
                abilities: Abilities::default(),
                memory: Aside::default(),
                snapshots: None,
            },
        ));
    }

    /// Records that the next entry changes keys that are not named, like [`Replication::remember`].
    ///
    /// A catch-up may have taken its keys from the history while that change was uncommitted. It has then sent nothing yet, and compares instead.
    pub(crate) fn remember_unnamed(&mut self) {
        self.history.forget();
        self.stability.note_all();
        for catch_up in self.replicas.iter_mut().filter_map(|replica| replica.catch_up.as_mut()) {
            if let Some(&Sending { base: Base::Copy(last), has_begun: false, .. }) = catch_up.sending() {
                catch_up.stage = Stage::Waiting(last);
            }
        }
    }

    /// What to ask `node` next. The query stays the same until it is answered.
    pub(crate) fn query(&self, partition: u8, node: NodeId) -> Option<Query> {
        let replica = self.replicas.iter().find(|replica| replica.stream.node == node)?;
        let catch_up = replica.catch_up.as_ref()?;
        let ask = match &catch_up.stage {
            Stage::Asking => Ask::History(self.history.spans()),
            Stage::Comparing(_, comparison) => comparison.ask()?,
            Stage::Waiting(_) => return None,
            Stage::Sending(sending) => {
                Ask::Values(Some(sending.large.diffs.questions()).filter(|all| !all.is_empty())?)
            }
        };
        let attempt = Attempt { stream: replica.stream.number, version: catch_up.version };
        Some(Query { partition, epoch: self.epoch, attempt, ask })
    }
}

impl Partition {
    /// The catch-up of the replica on `node`, if there is one.
    pub(crate) fn catch_up(&self, node: NodeId) -> Option<&CatchUp> {
        self.replication
            .as_ref()?
            .replicas
            .iter()
            .find(|replica| replica.stream.node == node)?
            .catch_up
            .as_ref()
    }

    /// Takes the `answer` of `node`, which has these `abilities`, unless `query` was for an earlier catch-up.
    pub(crate) fn take_answer(&mut self, node: NodeId, abilities: Abilities, query: &Query, answer: Answer) {
        let Some(own) = self.replication.as_deref_mut().filter(|own| own.epoch == query.epoch) else {
            return;
        };
        let is_asked = |replica: &&mut ReplicaLink| {
            (replica.stream.node, replica.stream.number) == (node, query.attempt.stream)
        };
        let catch_up = own.replicas.iter_mut().find(is_asked).and_then(|replica| replica.catch_up.as_mut());
        let Some(catch_up) = catch_up.filter(|catch_up| catch_up.version == query.attempt.version) else {
            return;
        };
        catch_up.abilities = abilities;
        match (&mut catch_up.stage, answer) {
            (Stage::Sending(sending), Answer::Values(replies)) if let Ask::Values(questions) = &query.ask => {
                sending.large.diffs.take(questions, replies);
            }
            (Stage::Sending(_), _) | (_, Answer::Later) => {}
            (_, Answer::Full(cause)) => catch_up.make_full(cause),
            (Stage::Asking, Answer::History { last, common, keys }) => {
                catch_up.stage = match common.and_then(|common| own.history.changed_after(common)) {
                    Some(mut changed) => {
                        changed.extend(keys);
                        Stage::Sending(Box::new(Sending::keys(last, changed, abilities)))
                    }
                    None => Stage::Waiting(last),
                };
            }
            (Stage::Comparing(_, comparison), answer) => {
                comparison.take(answer, &self.dbs);
                catch_up.conclude();
            }
            (Stage::Asking | Stage::Waiting(_), _) => {}
        }
    }

    /// Begins or continues the comparison with the copy on `node`. Returns whether there was work to do. `size` is that of a part.
    pub(crate) fn continue_comparison(&mut self, node: NodeId, size: usize) -> bool {
        debug_assert!(!self.is_dirty(), "a checksum would include uncommitted changes");
        let Some(own) = self.replication.as_deref_mut() else { return false };
        let skipped = own.unreplicated;
        let Some(catch_up) = own.replica(node).and_then(|replica| replica.catch_up.as_mut()) else {
            return false;
        };
        match &mut catch_up.stage {
            Stage::Waiting(last) => {
                catch_up.stage =
                    Stage::Comparing(*last, Box::new(Comparison::new(fastrand::u64(..), skipped)));
            }
            Stage::Sending(sending) => return sending.large.compare_more(&mut self.dbs, size),
            Stage::Asking | Stage::Comparing(..) => {}
        }
        let Stage::Comparing(_, comparison) = &mut catch_up.stage else { return false };
        let has_worked = comparison.survey_more(&self.dbs);
        catch_up.conclude();
        has_worked
    }

    /// Sends `node` the next record of its catch-up: the first, which is empty, or a part of about `size` bytes. Returns the
    /// record's end in its lane, and the part's length; `None` if nothing can be sent. `number` is the partition's own.
    pub(crate) fn continue_catch_up(
        &mut self,
        number: u8,
        node: NodeId,
        size: usize,
    ) -> Option<(u64, usize)> {
        debug_assert!(!self.is_dirty(), "a catch-up would send uncommitted changes");
        let own = self.replication.as_deref_mut()?;
        let Replication { epoch, sequence, made_in, unreplicated, .. } = *own;
        let replica = own.replica(node)?;
        let catch_up = replica.catch_up.as_mut().filter(|catch_up| catch_up.can_send())?;
        let CatchUp { version, stage: Stage::Sending(sending), .. } = catch_up else { return None };
        let head =
            Head { partition: number, epoch, sequence, stream: replica.stream.number, origin: *version };
        if !sending.has_begun {
            sending.has_begun = true;
            match sending.base {
                Base::Copy(base) => replica.append(
                    &Record::Resume(Head { sequence: base.sequence, ..head }),
                    &base.epoch.to_le_bytes(),
                ),
                Base::Empty(_) => replica.append(&Record::Begin(head), &[]),
            }
            replica.first = replica.last;
            return Some((replica.last, 0));
        }
        let mut part = Vec::with_capacity(size + size / 4);
        let mut closing = sending.next_part(&mut self.dbs, unreplicated, size, &mut part);
        if let Some(closing) = &mut closing {
            // Records for retries may name values, so they follow the patches. A replica of 0.4.0 takes no effects in the last record.
            self.write_all_but_keys(if closing.is_empty() { &mut part } else { closing });
            self.replication.as_mut()?.restart_move();
        }
        let replica = self.replication.as_mut()?.replica(node)?;
        replica.append(&Record::Part(head), &part);
        let Some(closing) = closing else { return Some((replica.last, part.len())) };
        replica.append(&Record::Last(head), &[&made_in.to_le_bytes(), &closing[..]].concat());
        replica.sync_end = replica.last;
        replica.catch_up = None;
        Some((replica.last, part.len() + closing.len()))
    }

    /// Writes what a copy has besides its keys: its ledger, completion records and notices. These are mostly short-lived,
    /// so they are sent whole and not compared.
    fn write_all_but_keys(&self, out: &mut Vec<u8>) {
        out.append(&mut self.ledger_effects());
        if let Some(own) = &self.replication {
            own.completions.write_all(out);
            own.write_notices(out);
            if own.is_followed() {
                Exported::Followed.write(out);
            }
        }
    }

    /// Records that database `db` changes in all keys that database `source` has now, like [`Replication::remember`].
    /// Call it before a flush or a swap.
    pub(crate) fn remember_all(&mut self, db: usize, source: usize) {
        let keys = &self.dbs[source];
        let Some(own) = self.replication.as_deref_mut().filter(|_| !keys.holds_nothing()) else { return };
        own.stability.note_all();
        if own.unreplicated & bit(db) != 0 {
            return;
        }
        own.history.forget();
        let tables = || [Some(keys), keys.remains()].into_iter().flatten();
        for catch_up in own.replicas.iter_mut().filter_map(|replica| replica.catch_up.as_mut()) {
            match catch_up.stage {
                Stage::Asking | Stage::Waiting(_) => {}
                _ if tables().map(Db::len).sum::<usize>() > MAX_NAMED_AT_ONCE => {
                    catch_up.make_full(catch_up.cause().unwrap_or(Cause::MostlyChanged));
                }
                _ => tables().flat_map(Db::iter).for_each(|entry| catch_up.note(db, entry.key())),
            }
        }
    }
}
