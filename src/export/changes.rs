//! Reads the effects of an entry (`state/replication/effect.rs`) for what they mean to a follower.
//!
//! Locks, tombstones, stale values and the debts of warm mode stay in the cluster.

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
        args: SmallVec<[&'a [u8]; 6]>,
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

/// An entry's part in a transaction over several partitions. `C` stands for changes.
#[derive(Default)]
pub(super) enum Step<C> {
    #[default]
    None,
    /// It prepares changes. If the transaction has no decider, it names all its partitions.
    Prepare(C, Option<PartitionSet>),
    /// The transaction with this number applies the prepared changes.
    Commit(u64),
    Abort,
    /// The entry's own changes belong to the transaction with this number, along with those of these partitions.
    Decide(u64, PartitionSet),
}

/// What an entry means.
#[derive(Default)]
pub(super) struct Meaning<'a> {
    pub(super) changes: Vec<Change<'a>>,
    pub(super) step: Step<Vec<Change<'a>>>,
    /// The staged strings, by their numbers.
    texts: Vec<(u64, &'a [u8])>,
    /// The requests that it answers.
    completed: SmallVec<[u64; 2]>,
    /// Who runs the next command.
    audience: Option<Audience>,
    /// Whether it has told of a change of whole databases, which stands for the effects that make it.
    has_whole: bool,
}

impl<'a> Meaning<'a> {
    /// `None` if the `effects` are damaged, or were written while the primary knew of no follower.
    pub(super) fn of(effects: &'a [u8]) -> Option<Meaning<'a>> {
        let mut meaning = Meaning::default();
        meaning.read(effects).map(|()| meaning)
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
                Effect::Filed { .. } => self.changes.push(Change::Filed),
                Effect::Exported(exported) => self.exported(exported)?,
                Effect::Staged(effect) => self.staged(effect)?,
                Effect::Complete { request, .. } => self.completed.push(request),
                Effect::Prepare { change, .. } => {
                    let own = self.changes.len();
                    self.read(change.effects()?)?;
                    self.step = Step::Prepare(self.changes.split_off(own), None);
                }
                Effect::Partners(all) => {
                    let Step::Prepare(_, partners) = &mut self.step else { return None };
                    *partners = Some(all.iter().collect());
                }
                Effect::Finish { id, commit } => self.finish(id.number, commit),
                Effect::Decide { id, prepared } => {
                    // After a FINISH it only reminds partners of the outcome.
                    if let Step::None = self.step {
                        self.step = Step::Decide(id.number, prepared.iter().copied().collect());
                    }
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
            Exported::Together(number, partitions) => self.step = Step::Decide(number, partitions),
            Exported::Whole(change, among) => {
                self.has_whole = true;
                self.changes.push(Change::Whole(change, among));
            }
            Exported::Followed => {}
        }
        Some(())
    }

    /// Notes the end of the prepared transaction with this `number`.
    fn finish(&mut self, number: u64, applies: bool) {
        // For a replica in a full sync, a commit drops the prepared changes and brings their results.
        let has_results = !applies && self.completed.contains(&number);
        if has_results {
            self.changes.clear();
        }
        self.step = if applies || has_results { Step::Commit(number) } else { Step::Abort };
    }

    /// Adds a command; `None` if the primary has not said who may run it.
    fn command(&mut self, db: usize, args: SmallVec<[&'a [u8]; 6]>) -> Option<()> {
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
