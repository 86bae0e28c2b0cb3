//! The one decoder of effects. It copies nothing: an [`Effect`] borrows from the buffer.
//!
//! Callers match without a `_` arm, so that the compiler asks each of them about a new kind. A few functions look only at
//! the start of a buffer, for callers that cannot afford to decode it.

use super::staged::{self, Adopt, StagedEffect};
use super::{UpstreamRecord, kind};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::exported::Exported;
use crate::state::transaction::{StoredChange, TransactionId};
use crate::store::attachment::Attachment;
use crate::store::entry::{Entry, Extras, INLINE_MAX, Marks, Payload};
use crate::store::rdb::{self, Value};
use crate::store::types::Limits;
use shoal_protocol::resp::{Args, Span};
use smallvec::SmallVec;
use std::sync::Arc;

/// One effect. It borrows from the buffer for `'a`, and from the decoder for `'d`. Times are Unix times.
#[derive(Debug)]
pub(crate) enum Effect<'a, 'd> {
    /// Run a command with the primary's clock.
    Command { db: usize, now_ms: i64, args: Arguments<'a, 'd> },
    /// Set a key.
    Put(Put<'a>),
    /// Set the version, the tags and the lock of a key, if it is there.
    Attach(Attach<'a>),
    /// Remove a key.
    Remove { db: usize, key: &'a [u8] },
    /// Remove the `count` fields of a hash that expired first, as of `now_ms`.
    ExpireFields { db: usize, key: &'a [u8], now_ms: i64, count: usize },
    /// Set the expiry of a key and nothing else.
    Lifetime { db: usize, key: &'a [u8], until_ms: i64 },
    /// Remove a key, and keep its value as a stale one.
    KeepStale { db: usize, key: &'a [u8], until_ms: i64 },
    /// Remove a key, and keep this tombstone or stale value for it.
    Remains(Put<'a>),
    /// Remove the remains of a key.
    DropRemains { db: usize, key: &'a [u8] },
    /// Clear a database.
    Clear { db: usize },
    /// Swap two databases.
    Swap { a: usize, b: usize },
    /// Store the change of a distributed transaction until the partition `decider` knows the outcome.
    Prepare { id: TransactionId, decider: u8, change: EncodedChange<'a> },
    /// Name the partitions that prepare the same transaction, which has no decision.
    Partners(Partners<'a>),
    /// Give the change that has just been prepared its locks, and say what commits it.
    Vote { id: TransactionId, terms: &'a [u8] },
    /// Record that the entry is the partition's part of a committed transaction on these `partitions`. The `rest` is its record.
    Commit { id: TransactionId, partitions: PartitionSet, rest: &'a [u8] },
    /// Apply a prepared change, or drop it.
    Finish { id: TransactionId, commit: bool },
    /// Record that a distributed transaction is committed, with its prepared partitions.
    Decide { id: TransactionId, prepared: &'a [u8] },
    /// Forget a decision that all participants know.
    Forget { id: TransactionId },
    /// Keep messages until their subscribers have them, or drop them.
    Notices(&'a [u8]),
    /// Record that the entry answers a request, and the answer if it is kept.
    Complete { request: u64, answer: Option<&'a [u8]> },
    /// Record that the entry answers a request. The encoded answer only names its long values.
    Quoting { request: u64, answer: &'a [u8] },
    /// Append or prepend the value of `put` to a string, which also takes the expiry, flags, version and marks of
    /// `put`.
    Amend { in_front: bool, put: Put<'a> },
    /// Record under which table of regions the keys are filed.
    Filed { stamp: u64 },
    /// Start or stop keeping the keys of unreplicated caches, for a hand-over.
    Move { begins: bool },
    /// Record that something is outdated upstream, or no longer is.
    Upstream { db: usize, record: UpstreamRecord<'a> },
    /// Tell followers what they cannot work out from the other effects.
    Exported(Exported<'a>),
    /// Build a large value in parts, or use one.
    Staged(StagedEffect<'a, 'd>),
}

/// An effect is cut off, is of an unknown kind, or has a field that is out of range. Nothing after it can be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

/// Decodes the effects in a buffer, one after the other.
///
/// It is not an `Iterator`, because an effect borrows from it. That way a command's arguments are parsed once and never
/// moved.
pub(crate) struct Effects<'a> {
    pub(super) reader: Reader<'a>,
    /// An effect on a database beyond this one is malformed.
    last_db: usize,
    /// Where the arguments of the latest command lie.
    spans: SmallVec<Span, 8>,
}

impl<'a> Effects<'a> {
    /// Decodes effects on any database.
    #[inline]
    pub(crate) fn new(bytes: &'a [u8]) -> Effects<'a> {
        Effects { reader: Reader(bytes), last_db: usize::MAX, spans: SmallVec::new() }
    }

    /// Decodes effects for a node that can hold this many `databases`. The number must not be 0.
    #[inline]
    pub(crate) fn within(bytes: &'a [u8], databases: usize) -> Effects<'a> {
        Effects { reader: Reader(bytes), last_db: databases - 1, spans: SmallVec::new() }
    }

    /// The next effect; `None` at the end of the buffer. The caller must stop at an error.
    // Inlined, the match on the byte and the caller's match on the variant become one.
    #[inline(always)]
    pub(crate) fn next(&mut self) -> Option<Result<Effect<'a, '_>, Malformed>> {
        let kind = self.reader.byte()?;
        Some(self.read(kind).ok_or(Malformed))
    }

    /// The next effect if it is an [`Effect::Attach`], which may complete a [`Put`].
    pub(crate) fn next_if_attach(&mut self) -> Result<Option<Attach<'a>>, Malformed> {
        if !self.skip(kind::ATTACH) {
            return Ok(None);
        }
        self.attach().map(Some).ok_or(Malformed)
    }

    /// Takes the next effect if it is an [`Effect::Attach`] with the tags of these `remains`. One that has a lock is not
    /// taken, as it belongs to the key's placeholder.
    pub(crate) fn next_if_tags_of(&mut self, remains: &Put<'_>) -> Option<Attachment<'a>> {
        let mut after = Effects { reader: Reader(self.reader.0), spans: SmallVec::new(), ..*self };
        let Attach { db, key, attachment, .. } = after.next_if_attach().ok()??;
        ((db, key) == (remains.db, remains.key) && attachment.lock.is_none()).then(|| {
            self.reader = after.reader;
            attachment
        })
    }

    /// The next effect if it is a [`StagedEffect::Adopt`], which may complete a [`Put`].
    pub(crate) fn next_if_adopt(&mut self) -> Result<Option<Adopt<'a>>, Malformed> {
        if !self.skip(staged::ADOPT) {
            return Ok(None);
        }
        Adopt::read(self).map(Some).ok_or(Malformed)
    }

    /// Reads what follows the `kind`. Fields are read in the order in which they stand here.
    #[inline(always)]
    fn read(&mut self, kind: u8) -> Option<Effect<'a, '_>> {
        Some(match kind {
            kind::COMMAND => {
                Effect::Command { db: self.db()?, now_ms: self.time()?, args: self.arguments()? }
            }
            kind::PUT_TEXT | kind::PUT_RAW | kind::PUT_OBJECT => Effect::Put(self.put(kind)?),
            kind::ATTACH => Effect::Attach(self.attach()?),
            kind::REMOVE => Effect::Remove { db: self.db()?, key: self.reader.bytes()? },
            kind::EXPIRE_FIELDS => Effect::ExpireFields {
                db: self.db()?,
                key: self.reader.bytes()?,
                now_ms: self.time()?,
                count: usize::try_from(self.reader.number()?).ok()?,
            },
            kind::LIFETIME => {
                Effect::Lifetime { db: self.db()?, key: self.reader.bytes()?, until_ms: self.time()? }
            }
            kind::KEEP_STALE => {
                Effect::KeepStale { db: self.db()?, key: self.reader.bytes()?, until_ms: self.time()? }
            }
            kind::REMAINS => {
                let kind = self.reader.byte()?;
                Effect::Remains(self.put(kind)?)
            }
            kind::DROP_REMAINS => {
                let effect = Effect::DropRemains { db: self.db()?, key: self.reader.bytes()? };
                // The layout is shared with `LIFETIME`, but the time is unused.
                self.time()?;
                effect
            }
            kind::CLEAR => Effect::Clear { db: self.db()? },
            kind::SWAP => Effect::Swap { a: self.db()?, b: self.db()? },
            kind::PREPARE => Effect::Prepare {
                id: self.reader.transaction()?,
                decider: self.reader.byte()?,
                change: EncodedChange(self.reader.bytes()?),
            },
            kind::PARTNERS => Effect::Partners(Partners(self.reader.list(Partners::read_one)?)),
            kind::VOTE => Effect::Vote { id: self.reader.transaction()?, terms: self.reader.bytes()? },
            kind::COMMIT => Effect::Commit {
                id: self.reader.transaction()?,
                partitions: PartitionSet::from_bytes(self.reader.bytes()?.try_into().ok()?),
                rest: self.reader.bytes()?,
            },
            kind::FINISH => {
                Effect::Finish { id: self.reader.transaction()?, commit: self.reader.byte()? == 1 }
            }
            kind::DECIDE => Effect::Decide { id: self.reader.transaction()?, prepared: self.reader.bytes()? },
            kind::FORGET => Effect::Forget { id: self.reader.transaction()? },
            kind::NOTICES => Effect::Notices(self.reader.bytes()?),
            kind::COMPLETE => {
                let (request, answer) = self.reader.complete()?;
                Effect::Complete { request, answer }
            }
            kind::QUOTING => Effect::Quoting { request: self.reader.number()?, answer: self.reader.bytes()? },
            kind::AMEND => {
                let in_front = self.reader.byte()? == 1;
                let kind = self.reader.byte()?;
                Effect::Amend { in_front, put: self.put(kind)? }
            }
            kind::FILED => Effect::Filed { stamp: self.reader.number()? },
            kind::MOVE => Effect::Move { begins: self.reader.byte()? == 1 },
            kind::UPSTREAM_PENDING | kind::UPSTREAM_CLEARED => Effect::Upstream {
                db: self.db()?,
                record: UpstreamRecord {
                    is_pending: kind == kind::UPSTREAM_PENDING,
                    tag: self.reader.byte()?,
                    name: self.reader.bytes()?,
                },
            },
            kind::EXPORTED => Effect::Exported(Exported::read(&mut self.reader)?),
            _ => Effect::Staged(StagedEffect::read(kind, self)?),
        })
    }

    #[inline(always)]
    pub(super) fn db(&mut self) -> Option<usize> {
        usize::try_from(self.reader.number()?).ok().filter(|db| *db <= self.last_db)
    }

    #[inline(always)]
    pub(super) fn time(&mut self) -> Option<i64> {
        Some(self.reader.number()? as i64)
    }

    #[inline(always)]
    fn arguments(&mut self) -> Option<Arguments<'a, '_>> {
        let bytes = self.reader.0;
        self.spans.clear();
        for _ in 0..self.reader.number()? {
            let len = self.reader.bytes()?.len();
            self.spans.push(Span { start: bytes.len() - self.reader.0.len() - len, len });
        }
        Some(Arguments { bytes, spans: &self.spans })
    }

    #[inline(always)]
    fn put(&mut self, kind: u8) -> Option<Put<'a>> {
        Put::read(&mut self.reader, kind).filter(|put| put.db <= self.last_db)
    }

    fn attach(&mut self) -> Option<Attach<'a>> {
        Some(Attach {
            db: self.db()?,
            key: self.reader.bytes()?,
            cas: self.reader.number()?,
            attachment: Attachment::decode(self.reader.bytes()?)?,
        })
    }

    /// If the next effect is of this `kind`, consumes its first byte and returns true.
    fn skip(&mut self, kind: u8) -> bool {
        self.reader.0.first() == Some(&kind) && self.reader.byte().is_some()
    }
}

/// The arguments of a command, beginning with its name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arguments<'a, 'd> {
    bytes: &'a [u8],
    spans: &'d [Span],
}

impl<'a: 'd, 'd> Arguments<'a, 'd> {
    #[inline]
    pub(crate) fn as_args(self) -> Args<'d> {
        Args::new(self.bytes, self.spans)
    }

    /// The arguments as slices that outlive the decoder.
    pub(crate) fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        self.spans.iter().map(move |span| &self.bytes[span.start..][..span.len])
    }
}

/// What [`write_put`](super::write_put) has written, up to the attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Put<'a> {
    kind: u8,
    pub(crate) db: usize,
    pub(crate) key: &'a [u8],
    pub(crate) extras: Extras,
    pub(crate) clock: u32,
    pub(crate) marks: Marks,
    pub(crate) value: &'a [u8],
}

impl<'a> Put<'a> {
    /// Reads what follows the `kind`.
    #[inline]
    fn read(reader: &mut Reader<'a>, kind: u8) -> Option<Put<'a>> {
        let db = usize::try_from(reader.number()?).ok()?;
        let key = reader.bytes()?;
        let expires_at = reader.number()?.checked_sub(1).map(|at_ms| at_ms as i64);
        let client_flags = u32::try_from(reader.number()?).ok()?;
        let cas = reader.number()?;
        let clock = u32::try_from(reader.number()?).ok()?;
        let marks = Marks::from_bits(reader.byte()?);
        let extras = Extras { expires_at, client_flags, cas };
        Some(Put { kind, db, key, extras, clock, marks, value: reader.bytes()? })
    }

    /// Whether the value is in RDB format, and not a string.
    pub(crate) fn is_object(&self) -> bool {
        self.kind == kind::PUT_OBJECT
    }

    /// The entry that it sets; `None` if its value is damaged.
    #[inline]
    pub(crate) fn entry(&self, limits: impl FnOnce() -> Limits) -> Option<Entry> {
        let value = self.value;
        let payload = match self.kind {
            kind::PUT_OBJECT => match rdb::take_value(&mut rdb::Reader::new(value), &limits())? {
                Value::Object(object) => Payload::Object(object),
                Value::String(_) => return None,
            },
            _ if value.len() > INLINE_MAX => Payload::Shared(Arc::new(value.to_vec().into())),
            kind::PUT_RAW => Payload::Inline(value),
            _ => Payload::string(value),
        };
        Some(self.entry_with(payload))
    }

    /// The entry that it sets, given its decoded value.
    #[inline(always)]
    pub(crate) fn entry_with(&self, payload: Payload<'_>) -> Entry {
        let mut entry = Entry::new(self.key, payload, self.extras);
        entry.set_clock(self.clock);
        entry.set_marks(self.marks);
        if self.kind == kind::PUT_RAW && self.value.len() <= INLINE_MAX {
            entry.set_raw();
        }
        entry
    }
}

/// The version, the tags and the lock of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attach<'a> {
    pub(crate) db: usize,
    pub(crate) key: &'a [u8],
    pub(crate) cas: u64,
    pub(crate) attachment: Attachment<'a>,
}

/// A [`StoredChange`] within an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EncodedChange<'a>(&'a [u8]);

impl<'a> EncodedChange<'a> {
    /// A copy of the change; `None` if its effects are truncated.
    pub(crate) fn to_stored(self) -> Option<StoredChange> {
        StoredChange::read(self.0)
    }

    /// The change's effects, read without decoding its later fields; `None` if they are truncated.
    pub(crate) fn effects(self) -> Option<&'a [u8]> {
        Some(postcard::take_from_bytes(self.0).ok()?.0)
    }
}

/// The encoded numbers of the partitions that prepare the same transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Partners<'a>(&'a [u8]);

impl Partners<'_> {
    pub(crate) fn iter(self) -> impl Iterator<Item = u8> {
        let mut reader = Reader(self.0);
        std::iter::from_fn(move || Partners::read_one(&mut reader))
    }

    fn read_one(reader: &mut Reader<'_>) -> Option<u8> {
        reader.number()?.try_into().ok()
    }
}

/// The database and the key that the first of `effects` is likely to concern, for lookahead.
pub(crate) fn first_key(effects: &[u8]) -> Option<(usize, &[u8])> {
    let mut reader = Reader(effects);
    while let [kind::EXPORTED, rest @ ..] = reader.0 {
        reader.0 = rest;
        Exported::read(&mut reader)?;
    }
    let kind = reader.byte()?;
    let db = reader.number()?;
    match kind {
        // The time, the number of arguments and the command's name precede the key.
        kind::COMMAND => {
            reader.number()?;
            reader.number().filter(|count| *count > 1)?;
            reader.bytes()?;
        }
        kind::PUT_TEXT | kind::PUT_RAW | kind::PUT_OBJECT | kind::REMOVE | kind::ATTACH => {}
        _ => return None,
    }
    Some((db as usize, reader.bytes()?))
}

/// Reads the first of `effects`, which must be an [`Effect::Complete`]: the request, its answer if that is kept, and the
/// length of the effect.
#[inline]
pub(crate) fn first_completion(effects: &[u8]) -> Option<(u64, Option<&[u8]>, usize)> {
    let mut reader = Reader(effects.get(1..)?);
    let (request, answer) = reader.complete()?;
    Some((request, answer, effects.len() - reader.0.len()))
}

/// Reads the fields of effects in the order in which they were written. Each method returns `None` for truncated input.
#[derive(Debug)]
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// A byte.
    pub(crate) fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// A number.
    pub(crate) fn number(&mut self) -> Option<u64> {
        let mut value = 0u64;
        let mut shift = 0;
        loop {
            let byte = self.byte()?;
            value |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte < 0x80 {
                return Some(value);
            }
            shift += 7;
        }
    }

    /// Bytes of any length.
    pub(crate) fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.number()?).ok()?;
        let (value, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(value)
    }

    /// Consumes a count and that many items, and returns the bytes of the items.
    pub(super) fn list<T>(&mut self, read_item: impl Fn(&mut Reader<'a>) -> Option<T>) -> Option<&'a [u8]> {
        let count = self.number()?;
        let items = self.0;
        for _ in 0..count {
            read_item(self)?;
        }
        Some(&items[..items.len() - self.0.len()])
    }

    /// A request, and the answer to it if that was kept.
    pub(crate) fn complete(&mut self) -> Option<(u64, Option<&'a [u8]>)> {
        let (request, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        let is_kept = self.byte()? == 1;
        let answer = self.bytes()?;
        Some((u64::from_le_bytes(*request), is_kept.then_some(answer)))
    }

    /// The identity of a distributed transaction.
    pub(crate) fn transaction(&mut self) -> Option<TransactionId> {
        Some(TransactionId { node: self.number()?, number: self.number()? })
    }
}
