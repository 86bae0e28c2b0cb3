//! Turns changes into the commands that a follower understands, and counts what it cannot hold.

use super::changes::{Change, Meaning, Steps};
use crate::engine::table;
use crate::state::caches::bit;
use crate::state::export::{Dialect, write_command};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::effect::Put;
use crate::state::replication::exported::{Audience, Whole};
use crate::store::attachment::{Attachment, Tags};
use crate::store::entry::ValueRef;
use crate::store::extra::{Extra, ExtraCounts};
use crate::store::rdb::file::{Parcel, common_dump};
use crate::store::types::Limits;
use crate::store::types::hash::Hash;
use crate::store::value::Object;
use smallvec::SmallVec;
use std::ops::Range;

/// The commands for the changes of one partition by one request.
#[derive(Default)]
pub(super) struct Script {
    pub(super) bytes: Vec<u8>,
    pub(super) lines: SmallVec<Line, 2>,
    /// Whether the request only moves keys between partitions, which is nothing to a follower.
    pub(super) refiles: bool,
}

pub(super) enum Line {
    /// A command in a database, and where it lies among the bytes.
    Command(usize, Range<usize>),
    Whole(Whole, PartitionSet),
}

impl Script {
    pub(super) fn add(&mut self, db: usize, args: &[&[u8]]) {
        let start = self.bytes.len();
        write_command(&mut self.bytes, args);
        self.lines.push(Line::Command(db, start..self.bytes.len()));
    }

    /// Adds the commands of `later`.
    pub(super) fn append(&mut self, later: Script) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&later.bytes);
        self.refiles |= later.refiles;
        self.lines.extend(later.lines.into_iter().map(|line| match line {
            Line::Command(db, place) => Line::Command(db, start + place.start..start + place.end),
            whole @ Line::Whole(..) => whole,
        }));
    }

    /// Whether it neither changes nor moves a key.
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty() && !self.refiles
    }

    /// About how many bytes it takes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Script>() + self.bytes.len()
    }
}

/// An entry of a partition, as commands.
#[derive(Default)]
pub(super) struct Translated {
    /// Its own changes.
    pub(super) script: Script,
    /// The changes that it prepares, by the numbers of their transactions.
    pub(super) prepared: Vec<(u64, Script)>,
    pub(super) steps: Steps,
}

/// Writes the scripts for one follower.
pub(super) struct Translator {
    pub(super) dialect: Dialect,
    pub(super) has_modules: bool,
    pub(super) limits: Limits,
    /// The databases that it does not get, one bit each.
    pub(super) unreplicated: u64,
    /// How many changes had each extra.
    pub(super) extras: ExtraCounts,
}

impl Translator {
    /// Translates the `effects` of an entry; `None` if they cannot be put into commands.
    pub(super) fn entry(&mut self, effects: &[u8]) -> Option<Translated> {
        let Meaning { changes, prepared, steps, .. } = Meaning::of(effects)?;
        let mut entry = Translated { script: self.script(&changes)?, prepared: Vec::new(), steps };
        for (number, changes) in prepared {
            entry.prepared.push((number, self.script(&changes)?));
        }
        Some(entry)
    }

    fn script(&mut self, changes: &[Change]) -> Option<Script> {
        let refiles = changes.iter().any(|change| matches!(change, Change::Filed));
        let mut script = Script { refiles, ..Script::default() };
        for change in changes.iter().filter(|_| !refiles) {
            match *change {
                Change::Command { db, .. }
                | Change::Put(Put { db, .. }, _)
                | Change::Remove { db, .. }
                | Change::Lifetime { db, .. }
                    if self.unreplicated & bit(db) != 0 => {}
                Change::Command { db, audience, ref args } => {
                    if self.is_among(audience) && self.knows(args.first()?) {
                        script.add(db, args);
                    }
                }
                Change::Put(put, tags) => self.put(&mut script, put, tags)?,
                Change::Remove { db, key } => script.add(db, &[b"UNLINK", key]),
                Change::Lifetime { db, key, until_ms } => {
                    script.add(db, &[b"PEXPIREAT", key, itoa::Buffer::new().format(until_ms).as_bytes()]);
                }
                Change::Whole(whole, among) => script.lines.push(Line::Whole(whole, among)),
                Change::Filed => {}
            }
        }
        Some(script)
    }

    fn is_among(&mut self, audience: Audience) -> bool {
        match audience {
            Audience::Nobody => false,
            Audience::All => true,
            Audience::With(extra) => {
                self.extras[extra as usize] += 1;
                self.dialect.holds(extra, self.has_modules)
            }
            Audience::Without(extra) => !self.dialect.holds(extra, self.has_modules),
        }
    }

    /// Whether the follower has the command of this `name`.
    fn knows(&mut self, name: &[u8]) -> bool {
        let lacks =
            !self.has_modules && table::by_name(name).is_some_and(|row| row.command.group.module().is_some());
        self.extras[Extra::ModuleValues as usize] += u64::from(lacks);
        !lacks
    }

    fn put(&mut self, script: &mut Script, put: Put, tags: Tags) -> Option<()> {
        let (Put { db, key, extras, .. }, mut digits) = (put, itoa::Buffer::new());
        let at_ms = extras.expires_at.map(|at_ms| digits.format(at_ms.max(1)).as_bytes());
        if !put.is_object() && self.dialect != Dialect::Shoal {
            self.extras[Extra::Tags as usize] += u64::from(!tags.is_empty());
            self.extras[Extra::Flags as usize] += u64::from(extras.client_flags != 0);
            match at_ms {
                Some(at_ms) => script.add(db, &[b"SET", key, put.value, b"PXAT", at_ms]),
                None => script.add(db, &[b"SET", key, put.value]),
            }
            return Some(());
        }
        let mut entry = put.entry(|| self.limits)?;
        entry.set_attachment(Attachment { lock: None, tags });
        if self.dialect == Dialect::Shoal {
            script.add(db, &[b"ITEM.RESTORE", key, b"REPLACE", &Parcel::of(&entry)]);
            return Some(());
        }
        Extra::of(&entry).for_each(|extra| self.extras[extra as usize] += 1);
        if !self.has_modules && Extra::ModuleValues.is_in(&entry) {
            // The key may have had a value of another type.
            script.add(db, &[b"UNLINK", key]);
            return Some(());
        }
        let payload = common_dump(entry.value());
        script.add(db, &[b"RESTORE", key, at_ms.unwrap_or(b"0"), &payload, b"REPLACE", b"ABSTTL"]);
        if let ValueRef::Object(Object::Hash(hash)) = entry.value()
            && hash.next_expiry().is_some()
            && self.dialect.holds(Extra::FieldLifetimes, self.has_modules)
        {
            add_field_lifetimes(script, db, key, hash);
        }
        Some(())
    }
}

/// A payload with these would lose the fields that are due by the follower's clock.
fn add_field_lifetimes(script: &mut Script, db: usize, key: &[u8], hash: &Hash) {
    for field in hash.iter().map(|(field, _)| field.to_vec()) {
        if let Some(at_ms) = hash.stored_expiry(&field).flatten() {
            script.add(db, &[b"HPEXPIREAT", key, at_ms.to_string().as_bytes(), b"FIELDS", b"1", &field]);
        }
    }
}

#[cfg(test)]
impl Script {
    /// The script of `commands`, which semicolons separate.
    pub(super) fn of(db: usize, commands: &str) -> Script {
        let mut script = Script::default();
        for command in commands.split_terminator(';') {
            script.add(db, &command.split_whitespace().map(str::as_bytes).collect::<Vec<_>>());
        }
        script
    }
}
