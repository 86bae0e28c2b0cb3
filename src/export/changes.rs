//! Reads the effects of an entry (`state/replication/effect.rs`) for what they mean to a follower.
//!
//! Locks, tombstones, stale values and the pending writes of warm mode stay in the cluster.

use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::effect::staged::{StagedArgument, StagedEffect};
use crate::state::replication::effect::{Effect, Effects, Put, Reader};
use crate::state::replication::exported::{Audience, Exported, Whole};
use crate::state::warm::record::Record;
use crate::store::attachment::{Attachment, Tags};
use smallvec::SmallVec;

/// A change to the data.
pub(super) enum Change<'a> {
    Command {
        db: usize,
        audience: Audience,
        args: SmallVec<&'a [u8], 6>,
    },
    Put(Put<'a>, Tags<'a>),
    Remove {
        db: usize,
        key: &'a [u8],
    },
    Lifetime {
        db: usize,
        key: &'a [u8],
        until_ms: u64,
    },
    Whole(Whole, PartitionSet),
    /// The partition is filed under another table of regions.
    Filed,
}

/// What an entry does for transactions, which go by their numbers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Steps {
    /// All partitions of the transaction that it prepares, if it names them.
    pub(super) partners: Option<PartitionSet>,
    /// The prepared transactions that end, each with whether it is committed.
    pub(super) finished: Vec<(u64, bool)>,
    /// The committed transaction that its own changes belong to, and the partitions that have the other parts.
    pub(super) part_of: Option<(u64, PartitionSet)>,
}

/// What an entry means.
#[derive(Default)]
pub(super) struct Meaning<'a> {
    pub(super) changes: Vec<Change<'a>>,
    /// The changes that it prepares, by the numbers of their transactions.
    pub(super) prepared: Vec<(u64, Vec<Change<'a>>)>,
    pub(super) steps: Steps,
    /// The transaction and the partitions that a DECIDE or an [`Exported::Together`] names.
    decided: Option<(u64, PartitionSet)>,
    /// The staged strings, by their numbers.
    texts: Vec<(u64, &'a [u8])>,
    /// The requests that it answers.
    completed: SmallVec<u64, 2>,
    /// Who runs the next command.
    audience: Option<Audience>,
    /// Whether it has told of a change of whole databases, which stands for the effects that make it.
    has_whole: bool,
}

impl<'a> Meaning<'a> {
    /// `None` if the `effects` are damaged, or were written while the primary knew of no follower.
    pub(super) fn of(effects: &'a [u8]) -> Option<Meaning<'a>> {
        let mut meaning = Meaning::default();
        meaning.read(effects)?;
        meaning.conclude();
        Some(meaning)
    }

    fn read(&mut self, effects: &'a [u8]) -> Option<()> {
        let mut effects = Effects::new(effects);
        while let Some(effect) = effects.next() {
            match effect.ok()? {
                Effect::Command { db, args, .. } => self.command(db, args.iter().collect())?,
                Effect::Put(put) => self.put(put, &mut effects)?,
                Effect::Remove { db, key }
                | Effect::KeepStale { db, key, .. }
                | Effect::Remains(Put { db, key, .. }) => self.changes.push(Change::Remove { db, key }),
                Effect::Lifetime { db, key, until_ms } => {
                    self.changes.push(Change::Lifetime { db, key, until_ms: until_ms as u64 })
                }
                Effect::Commit { id, partitions, .. } => self.steps.part_of = Some((id.number, partitions)),
                Effect::Vote { .. } => {}
                Effect::Filed { .. } => self.changes.push(Change::Filed),
                Effect::Exported(exported) => self.exported(exported)?,
                Effect::Staged(effect) => self.staged(effect)?,
                Effect::Complete { request, .. } | Effect::Quoting { request, .. } => {
                    self.completed.push(request)
                }
                // A primary writes this only while it knows of no follower.
                Effect::Amend { .. } => return None,
                Effect::Prepare { id, change, .. } => {
                    let own = self.changes.len();
                    self.read(change.effects()?)?;
                    self.prepared.push((id.number, self.changes.split_off(own)));
                }
                Effect::Partners(all) => {
                    self.prepared.last()?;
                    self.steps.partners = Some(all.iter().collect());
                }
                Effect::Finish { id, commit } => self.steps.finished.push((id.number, commit)),
                Effect::Decide { id, prepared } => {
                    self.decided.get_or_insert_with(|| (id.number, prepared.iter().copied().collect()));
                }
                Effect::Clear { .. } | Effect::Swap { .. } if self.has_whole => {}
                Effect::Clear { .. } | Effect::Swap { .. } => return None,
                // An HDEL has been exported for these.
                Effect::ExpireFields { .. } => {}
                // Followers are not told of it, but a damaged one spoils the entry.
                Effect::Upstream { record, .. } => _ = Record::read(record)?,
                Effect::Attach(_)
                | Effect::DropRemains { .. }
                | Effect::Forget { .. }
                | Effect::Notices(_)
                | Effect::Move { .. } => {}
            }
        }
        Some(())
    }

    fn staged(&mut self, effect: StagedEffect<'a, '_>) -> Option<()> {
        match effect {
            StagedEffect::Refers => {}
            StagedEffect::Text { staged, text, .. } => self.texts.push((staged, text)),
            StagedEffect::Command { db, args, .. } => {
                let args = args.iter().map(|arg| match arg {
                    StagedArgument::Inline(text) => Some(text),
                    StagedArgument::Staged(number) => self.text(number),
                });
                self.command(db, args.collect::<Option<_>>()?)?;
            }
            // It makes sense only after a PUT, which takes it along.
            StagedEffect::Adopt(_) => return None,
            // These are sent beside the entries, so no follower gets them.
            StagedEffect::Begin { .. }
            | StagedEffect::Patch { .. }
            | StagedEffect::PatchGroup { .. }
            | StagedEffect::Expect { .. }
            | StagedEffect::Members { .. }
            | StagedEffect::Node { .. }
            | StagedEffect::Release { .. } => return None,
        }
        Some(())
    }

    fn exported(&mut self, exported: Exported<'a>) -> Option<()> {
        match exported {
            Exported::Next(audience) => self.audience = Some(audience),
            Exported::Command(audience, db, encoded) => {
                let (mut reader, mut args) = (Reader(encoded), SmallVec::new());
                while !reader.0.is_empty() {
                    args.push(reader.bytes()?);
                }
                self.changes.push(Change::Command { db, audience, args });
            }
            Exported::Together(number, partitions) => self.decided = Some((number, partitions)),
            Exported::Whole(change, among) => {
                self.has_whole = true;
                self.changes.push(Change::Whole(change, among));
            }
            Exported::Followed => {}
        }
        Some(())
    }

    /// Works out what the effects mean together, as they may come in any order.
    fn conclude(&mut self) {
        let steps = &mut self.steps;
        for (number, is_committed) in &mut steps.finished {
            // For a replica in a full sync, a commit drops the prepared changes and brings their results.
            let is_part = steps.part_of.is_some_and(|(committed, _)| committed == *number);
            if !*is_committed && (is_part || self.completed.contains(number)) {
                self.changes.clear();
                *is_committed = true;
            }
        }
        // Beside another step, a DECIDE only reminds partners of the outcome.
        if steps.part_of.is_none() && steps.finished.is_empty() && self.prepared.is_empty() {
            steps.part_of = self.decided;
        }
    }

    /// Adds a command; `None` if the primary has not said who may run it.
    fn command(&mut self, db: usize, args: SmallVec<&'a [u8], 6>) -> Option<()> {
        let audience = self.audience.take()?;
        self.changes.push(Change::Command { db, audience, args });
        Some(())
    }

    /// Adds a PUT, with those of the next `effects` that complete it.
    fn put(&mut self, mut put: Put<'a>, effects: &mut Effects<'a>) -> Option<()> {
        let attach =
            effects.next_if_attach().ok()?.filter(|attach| (attach.db, attach.key) == (put.db, put.key));
        let attachment = attach.map_or(Attachment::NONE, |attach| attach.attachment);
        if let Some(adopt) = effects.next_if_adopt().ok()? {
            put.value = self.text(adopt.staged)?;
        }
        self.changes.push(match attachment.lock {
            Some(lock) if lock.is_placeholder => Change::Remove { db: put.db, key: put.key },
            _ => Change::Put(put, attachment.tags),
        });
        Some(())
    }

    fn text(&self, number: u64) -> Option<&'a [u8]> {
        self.texts.iter().find(|(own, _)| *own == number).map(|(_, text)| *text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::replication::effect;
    use crate::state::transaction::TransactionId;

    const ID: TransactionId = TransactionId { node: 1, number: 7 };

    #[test]
    fn dropped_changes_are_committed_if_the_entry_brings_their_results() {
        for (applies, is_answered, is_part, is_committed, own_changes) in [
            (true, true, false, true, 1),
            (true, false, true, true, 1),
            (false, true, false, true, 0),
            (false, false, true, true, 0),
            (false, false, false, false, 1),
        ] {
            let mut effects = Vec::new();
            effect::write_decide(&mut effects, ID, &[2]);
            effect::write_finish(&mut effects, ID, applies);
            effect::write_remove(&mut effects, 0, b"key");
            effect::write_complete(&mut effects, if is_answered { 7 } else { 8 }, None);
            let part_of = is_part.then_some((7, PartitionSet::ALL));
            let mut meaning = Meaning { steps: Steps { part_of, ..Steps::default() }, ..Meaning::default() };
            meaning.read(&effects).unwrap();
            meaning.conclude();
            assert_eq!(meaning.steps, Steps { partners: None, finished: vec![(7, is_committed)], part_of });
            assert_eq!(meaning.changes.len(), own_changes);
        }
    }

    #[test]
    fn a_decision_alone_makes_the_entry_a_part() {
        let mut effects = Vec::new();
        effect::write_decide(&mut effects, ID, &[2]);
        assert_eq!(Meaning::of(&effects).unwrap().steps.part_of, Some((7, PartitionSet::from_iter([2]))));
    }
}
