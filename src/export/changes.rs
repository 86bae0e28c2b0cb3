//! Reads the effects of an entry (`state/replication/effect.rs`) for what they mean to a follower.
//!
//! Locks, tombstones, stale values and the debts of warm mode stay in the cluster.

use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::effect::{Put, Reader, kind};
use crate::state::replication::exported::{Audience, Exported, Whole};
use crate::state::replication::staging::kind as staged;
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
        let reader = &mut Reader(effects);
        while let Some(kind) = reader.byte() {
            let change = match kind {
                kind::COMMAND | staged::COMMAND => self.command(kind, reader)?,
                kind::PUT_TEXT | kind::PUT_RAW | kind::PUT_OBJECT => self.put(kind, reader)?,
                kind::REMOVE => Change::Remove { db: db(reader)?, key: reader.bytes()? },
                kind::LIFETIME => {
                    Change::Lifetime { db: db(reader)?, key: reader.bytes()?, until_ms: reader.number()? }
                }
                kind::KEEP_STALE => {
                    let (db, key, _until_ms) = (db(reader)?, reader.bytes()?, reader.number()?);
                    Change::Remove { db, key }
                }
                kind::REMAINS => {
                    let Put { db, key, .. } = reader.byte().and_then(|kind| Put::read(reader, kind))?;
                    Change::Remove { db, key }
                }
                kind::FILED => reader.number().map(|_| Change::Filed)?,
                _ => {
                    self.note(kind, reader)?;
                    continue;
                }
            };
            self.changes.push(change);
        }
        Some(())
    }

    /// Reads any other effect.
    fn note(&mut self, kind: u8, reader: &mut Reader<'a>) -> Option<()> {
        match kind {
            kind::EXPORTED => self.exported(Exported::read(reader)?)?,
            kind::PREPARE | kind::PARTNERS | kind::FINISH | kind::DECIDE => self.step(kind, reader)?,
            kind::COMPLETE => self.completed.push(reader.complete()?.0),
            staged::TEXT => {
                let (number, _len, _offset) = (reader.number()?, reader.number()?, reader.number()?);
                self.texts.push((number, reader.bytes()?));
            }
            staged::REFERS => {}
            kind::CLEAR if self.has_whole => _ = db(reader)?,
            kind::SWAP if self.has_whole => _ = (db(reader)?, db(reader)?),
            kind::ATTACH => _ = attach(reader)?,
            // An HDEL has been exported for these.
            kind::EXPIRE_FIELDS => _ = (db(reader)?, reader.bytes()?, reader.number()?, reader.number()?),
            kind::DROP_REMAINS => _ = (db(reader)?, reader.bytes()?, reader.number()?),
            kind::UPSTREAM_OWED | kind::UPSTREAM_PAID => _ = (db(reader)?, Record::read(kind, reader)?),
            kind::FORGET => _ = reader.transaction()?,
            kind::MOVE => _ = reader.byte()?,
            _ => return None,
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

    fn step(&mut self, kind: u8, reader: &mut Reader<'a>) -> Option<()> {
        match kind {
            kind::PREPARE => {
                let (_id, _decider, change) = (reader.transaction()?, reader.byte()?, reader.bytes()?);
                // The effects are the first field of a `PartitionChange`.
                let (effects, _) = postcard::take_from_bytes(change).ok()?;
                let own = self.changes.len();
                self.read(effects)?;
                self.step = Step::Prepare(self.changes.split_off(own), None);
            }
            kind::PARTNERS => {
                let Step::Prepare(_, partners) = &mut self.step else { return None };
                let all = (0..reader.number()?).map(|_| u8::try_from(reader.number()?).ok());
                *partners = Some(all.collect::<Option<_>>()?);
            }
            kind::FINISH => {
                let (number, applies) = (reader.transaction()?.number, reader.byte()? == 1);
                // For a replica in a full sync, a commit drops the prepared changes and brings their results.
                let has_results = !applies && self.completed.contains(&number);
                self.changes.retain(|_| !has_results);
                self.step = if applies || has_results { Step::Commit(number) } else { Step::Abort };
            }
            _ => {
                let (number, prepared) = (reader.transaction()?.number, reader.bytes()?);
                // After a FINISH it only reminds partners of the outcome.
                if let Step::None = self.step {
                    self.step = Step::Decide(number, prepared.iter().copied().collect());
                }
            }
        }
        Some(())
    }

    fn command(&mut self, kind: u8, reader: &mut Reader<'a>) -> Option<Change<'a>> {
        let (db, _now_ms, count) = (db(reader)?, reader.number()?, reader.number()?);
        let args = (0..count).map(|_| match if kind == staged::COMMAND { reader.number()? } else { 0 } {
            0 => reader.bytes(),
            number => self.text(number),
        });
        Some(Change::Command { db, args: args.collect::<Option<_>>()?, audience: self.audience.take()? })
    }

    /// Reads a PUT, with the effects that complete it.
    fn put(&self, kind: u8, reader: &mut Reader<'a>) -> Option<Change<'a>> {
        let (mut put, mut attachment) = (Put::read(reader, kind)?, Attachment::NONE);
        if skip(reader, kind::ATTACH)
            && let (db, key, found) = attach(reader)?
            && (db, key) == (put.db, put.key)
        {
            attachment = found;
        }
        if skip(reader, staged::ADOPT) {
            put.value = self.text(reader.number()?)?;
            let (_db, _key, _layout) = (db(reader)?, reader.bytes()?, reader.bytes()?);
        }
        Some(match attachment.lock {
            Some(lock) if lock.is_placeholder => Change::Remove { db: put.db, key: put.key },
            _ => Change::Put(put, attachment.tags),
        })
    }

    fn text(&self, number: u64) -> Option<&'a [u8]> {
        self.texts.iter().find(|(own, _)| *own == number).map(|(_, text)| *text)
    }
}

fn db(reader: &mut Reader<'_>) -> Option<usize> {
    reader.number()?.try_into().ok()
}

/// Passes the first byte of the next effect if that is of this `kind`.
fn skip(reader: &mut Reader<'_>, kind: u8) -> bool {
    reader.0.first() == Some(&kind) && reader.byte().is_some()
}

fn attach<'a>(reader: &mut Reader<'a>) -> Option<(usize, &'a [u8], Attachment<'a>)> {
    let (db, key, _version) = (db(reader)?, reader.bytes()?, reader.number()?);
    Some((db, key, Attachment::decode(reader.bytes()?)?))
}
