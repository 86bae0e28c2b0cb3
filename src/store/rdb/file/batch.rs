//! Keys of a file that are yet to be decoded, and their decoding.

use super::{Access, Cause, FileError, KEY_FIELD_VERSION, Version, quoted, section};
use crate::attachment::Attachment;
use crate::entry::{Entry, Extras, INLINE_MAX, Marks, Payload};
use crate::rdb::{self, NODE_PACK, Reader, Room, Value, kind, legacy, streams};
use crate::types::Limits;
use crate::types::listpack::Listpack;
use crate::value::Object;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;

/// Consecutive keys of a file.
pub struct Batch {
    pub(super) version: Version,
    /// The offset of `bytes` in the file.
    pub(super) start: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) frames: Vec<Frame>,
}

/// Where a key's type, name and value lie in its batch, and what the items before it have said.
#[derive(Default)]
pub(super) struct Frame {
    pub(super) at: usize,
    pub(super) end: usize,
    pub(super) db: usize,
    pub(super) expires_at: Option<i64>,
    pub(super) access: Access,
    /// Shoal's own field; empty if there is none.
    pub(super) field: Box<[u8]>,
    /// What stands for its bytes in the batch, if those refer to a template of the file.
    pub(super) spelled_out: Option<Box<[u8]>>,
}

/// A key that is yet to be decoded.
#[derive(Serialize, Deserialize)]
pub struct Encoded<'a> {
    pub(super) version: Version,
    pub expires_at: Option<i64>,
    pub(super) access: Access,
    /// Shoal's own field; empty if there is none.
    pub(super) field: &'a [u8],
    /// Its type, name and value. A [`Parcel`](super::Parcel) has them after the rest.
    #[serde(skip)]
    pub(super) bytes: &'a [u8],
}

/// A key of a file. It may have expired.
pub struct Key {
    pub db: usize,
    pub entry: Entry,
    pub access: Access,
    /// The partition that a region had put it into.
    pub displaced: Option<u8>,
    /// Where it lies in the file.
    pub offset: u64,
}

/// The contents of Shoal's own field.
#[derive(Default)]
struct Own<'a> {
    extras: Extras,
    marks: Marks,
    stream: Option<Cow<'a, [u8]>>,
    is_raw: bool,
    attachment: Option<Cow<'a, [u8]>>,
    displaced: Option<u8>,
}

impl Batch {
    /// Decodes the keys. Like Redis, it skips empty collections, which some of its versions have written.
    pub fn decode(&self, limits: &Limits) -> impl Iterator<Item = Result<Key, FileError>> {
        self.decode_within(limits, Room::unlimited)
    }

    /// [`Batch::decode`], which fails at a key that exceeds its `room`.
    pub fn decode_within(
        &self,
        limits: &Limits,
        room: fn() -> Room,
    ) -> impl Iterator<Item = Result<Key, FileError>> {
        self.frames.iter().filter_map(move |frame| {
            let (bytes, offset) = (self.bytes_of(frame), self.start + frame.at as u64);
            let room = room();
            let key = frame.decode(self.version, offset, Reader::within(bytes, &room), limits);
            if room.is_exceeded() { Some(Err(no_memory(offset, bytes))) } else { key.transpose() }
        })
    }

    /// The keys as they are encoded, each with its database.
    pub fn undecoded(&self) -> impl Iterator<Item = (usize, Encoded<'_>)> {
        self.frames.iter().map(|frame| (frame.db, frame.encoded(self.version, self.bytes_of(frame))))
    }

    /// The type, name and value of a key.
    fn bytes_of<'a>(&'a self, frame: &'a Frame) -> &'a [u8] {
        frame.spelled_out.as_deref().unwrap_or(&self.bytes[frame.at..frame.end])
    }
}

impl Frame {
    /// Decodes its key, which lies at `offset` and is the input of `reader`; `None` for an empty collection.
    pub(super) fn decode(
        &self,
        version: Version,
        offset: u64,
        reader: Reader<'_>,
        limits: &Limits,
    ) -> Result<Option<Key>, FileError> {
        let encoded = self.encoded(version, &[]);
        let entry = encoded.decode(reader, limits).map_err(|cause| FileError { offset, cause })?;
        Ok(entry.map(|entry| Key {
            db: self.db,
            entry,
            access: self.access,
            displaced: encoded.displaced(),
            offset,
        }))
    }

    fn encoded<'a>(&'a self, version: Version, bytes: &'a [u8]) -> Encoded<'a> {
        Encoded { version, expires_at: self.expires_at, access: self.access, field: &self.field, bytes }
    }
}

impl<'a> Encoded<'a> {
    /// Its name; `None` if that is invalid.
    pub fn key(&self) -> Option<Cow<'a, [u8]>> {
        Reader::new(self.bytes.get(1..)?).string()
    }

    /// The partition that a region had put it into.
    pub fn displaced(&self) -> Option<u8> {
        read_own(Reader::new(self.field))?.displaced
    }

    /// Its length in bytes.
    pub fn len(&self) -> usize {
        self.field.len() + self.bytes.len()
    }

    /// Whether it is a hash with fields that expire.
    pub fn has_expiring_fields(&self) -> bool {
        rdb::has_expiring_fields(self.bytes)
    }

    /// Its entry, whose type, name and value `reader` has; `None` for an empty collection.
    pub(super) fn decode(&self, mut reader: Reader<'_>, limits: &Limits) -> Result<Option<Entry>, Cause> {
        let kind = reader.byte().ok_or(Cause::Cut)?;
        let key = reader.string().filter(|key| u32::try_from(key.len()).is_ok());
        let key = key.ok_or_else(|| Cause::Corrupt("the name of a key is invalid".into()))?;
        let own = read_own(reader.nested(self.field)).ok_or_else(|| {
            Cause::Unsupported(format!("the shoal-key field of key {} is corrupt or too new", quoted(&key)))
        })?;
        let extras = Extras { expires_at: self.expires_at, ..own.extras };
        // A value that fails is read again to find out why, which a stream does not allow.
        let is_of_stream = reader.is_of_stream();
        let value = if is_of_stream { Reader::new(&[]) } else { reader.clone() };
        let of_object = |object| Entry::new(&key, Payload::Object(object), extras);
        let entry = match (kind, &own.stream) {
            (kind::STRING, _) => reader.string().map(|text| match text.len() {
                ..=INLINE_MAX if own.is_raw => Entry::new(&key, Payload::Inline(&text), extras),
                ..=INLINE_MAX => Entry::new(&key, Payload::string(&text), extras),
                _ => Entry::new(&key, Payload::Shared(Arc::new(text.into_owned().into())), extras),
            }),
            (kind::STREAM_2, Some(rest)) => streams::read_exact(&mut reader, rest)
                .map(|stream| of_object(Object::Stream(Box::new(stream)))),
            _ => match rdb::read_value_of(kind, &mut reader, self.version.0, limits) {
                Some(Value::Object(object)) => Some(of_object(object)),
                _ if is_empty(kind, value.clone()) == Some(true) => return Ok(None),
                _ => None,
            },
        };
        let invalid = || {
            let why =
                rdb::flaw_of_document(kind, value).map(|why| format!(" JSON: {why}")).unwrap_or_default();
            let why = if is_of_stream { ", or there is no memory for it" } else { &why };
            Cause::Corrupt(format!("the value of key {} (type {kind}) is invalid{why}", quoted(&key)))
        };
        let mut entry = entry.ok_or_else(invalid)?;
        entry.set_marks(own.marks);
        if own.is_raw {
            entry.set_raw();
        }
        if let Some(encoded) = &own.attachment {
            let invalid =
                || Cause::Corrupt(format!("the tags or the lock of key {} are invalid", quoted(&key)));
            entry.set_attachment(
                Attachment::decode(encoded).filter(|new| entry.may_have(new)).ok_or_else(invalid)?,
            );
        }
        Ok(Some(entry))
    }
}

/// The error for a key at `offset` that does not fit. The `bytes` begin with its type and name.
pub(super) fn no_memory(offset: u64, bytes: &[u8]) -> FileError {
    let key = Reader::new(&bytes[1..]).string().unwrap_or_default();
    FileError { offset, cause: Cause::NoMemory(quoted(&key)) }
}

fn read_own(mut reader: Reader<'_>) -> Option<Own<'_>> {
    let mut own = Own::default();
    if reader.byte().is_some_and(|version| version != KEY_FIELD_VERSION) {
        return None;
    }
    while let Some(tag) = reader.byte() {
        let contents = reader.string()?;
        match tag {
            section::ITEM => {
                let mut item = Reader::new(&contents);
                own.extras.client_flags = item.length()?.try_into().ok()?;
                own.extras.cas = item.length()?;
                own.marks = Marks::from_bits(item.byte()?);
            }
            section::STREAM => own.stream = Some(contents),
            section::RAW => own.is_raw = true,
            section::ATTACHMENT => own.attachment = Some(contents),
            section::PARTITION => {
                own.displaced = Some(u16::from_le_bytes((*contents).try_into().ok()?).try_into().ok()?);
            }
            _ => return None,
        }
    }
    Some(own)
}

/// Whether a value is a collection without elements; `None` if it is invalid.
fn is_empty(kind: u8, mut reader: Reader<'_>) -> Option<bool> {
    let ziplist = |reader: &mut Reader<'_>| Some(legacy::ziplist(&reader.string()?)?.is_empty());
    let listpack = |reader: &mut Reader<'_>| Some(Listpack::from_bytes(&reader.string()?)?.is_empty());
    match kind {
        kind::LIST..=kind::ZSET_BINARY | kind::HASH_EXPIRING => Some(reader.length()? == 0),
        kind::LIST_ZIPLIST | kind::ZSET_ZIPLIST | kind::HASH_ZIPLIST => ziplist(&mut reader),
        kind::HASH_PACK | kind::ZSET_PACK | kind::SET_PACK => listpack(&mut reader),
        kind::LIST_OF_ZIPLISTS => Some((0..reader.length()?).all(|_| ziplist(&mut reader) == Some(true))),
        kind::LIST_OF_PACKS => Some(
            (0..reader.length()?)
                .all(|_| reader.length() == Some(NODE_PACK) && listpack(&mut reader) == Some(true)),
        ),
        _ => Some(false),
    }
}
