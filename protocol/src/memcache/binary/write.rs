//! Writes replies of the binary protocol: a 24-byte header, then extras, key and value.

use crate::resp::Shareable;
use std::sync::Arc;

use super::{HEADER, Status, Tag};
use crate::resp::Output;

/// The first byte of every reply.
const MAGIC: u8 = 0x81;

/// The opcode of `stat`.
const STAT: u8 = 0x10;

/// The status of a request that may succeed later.
const TEMPORARY_FAILURE: u16 = 0x86;

/// The fields of a header besides the tag. Lengths are in bytes.
#[derive(Default)]
struct Head {
    status: u16,
    extras: u8,
    key: usize,
    value: usize,
    cas: u64,
}

fn head(out: &mut Output, tag: Tag, head: Head) {
    // Keys and values are much shorter than these fields allow; longer ones were rejected when they arrived.
    let key = u16::try_from(head.key).unwrap_or(u16::MAX);
    let body = u32::try_from(usize::from(head.extras) + head.key + head.value).unwrap_or(u32::MAX);
    let mut bytes = [0; HEADER];
    bytes[0] = MAGIC;
    bytes[1] = tag.opcode;
    bytes[2..4].copy_from_slice(&key.to_be_bytes());
    bytes[4] = head.extras;
    bytes[6..8].copy_from_slice(&head.status.to_be_bytes());
    bytes[8..12].copy_from_slice(&body.to_be_bytes());
    bytes[12..16].copy_from_slice(&tag.opaque);
    bytes[16..].copy_from_slice(&head.cas.to_be_bytes());
    out.raw(&bytes);
}

/// Writes a success reply. `cas` is the CAS version of the item, or 0.
pub fn done(out: &mut Output, tag: Tag, cas: u64) {
    head(out, tag, Head { cas, ..Head::default() });
}

/// Writes an error reply.
pub fn error(out: &mut Output, tag: Tag, status: Status) {
    let text = status.text().as_bytes();
    head(out, tag, Head { status: status.code(), value: text.len(), ..Head::default() });
    out.raw(text);
}

/// Writes the error reply for a temporary failure, with this explanation.
pub fn failure(out: &mut Output, tag: Tag, text: &str) {
    head(out, tag, Head { status: TEMPORARY_FAILURE, value: text.len(), ..Head::default() });
    out.raw(text.as_bytes());
}

/// Writes the reply for a missing item, with its key.
pub fn missing_key(out: &mut Output, tag: Tag, key: &[u8]) {
    head(out, tag, Head { status: Status::NotFound.code(), key: key.len(), ..Head::default() });
    out.raw(key);
}

/// Writes a text reply, for example to `version`.
pub fn text(out: &mut Output, tag: Tag, text: &str) {
    head(out, tag, Head { value: text.len(), ..Head::default() });
    out.raw(text.as_bytes());
}

/// Writes the new value of a counter.
pub fn number(out: &mut Output, tag: Tag, number: u64, cas: u64) {
    head(out, tag, Head { value: size_of::<u64>(), cas, ..Head::default() });
    out.raw(&number.to_be_bytes());
}

/// Writes the part of an item that precedes its value: the client flags, the CAS version and, if requested,
/// the key. `len` bytes of value must follow.
pub fn item(out: &mut Output, tag: Tag, flags: u32, cas: u64, key: Option<&[u8]>, len: usize) {
    let key = key.unwrap_or_default();
    head(out, tag, Head { extras: 4, key: key.len(), value: len, cas, ..Head::default() });
    out.raw(&flags.to_be_bytes());
    out.raw(key);
}

/// Writes an item; a large value is sent from the store's memory.
pub fn item_shared(
    out: &mut Output,
    tag: Tag,
    flags: u32,
    cas: u64,
    key: Option<&[u8]>,
    data: &Arc<impl Shareable>,
) {
    item(out, tag, flags, cas, key, data.len());
    out.raw_shared(data);
}

/// Writes a statistic. [`stats_end`] follows the last one.
pub fn stat(out: &mut Output, opaque: [u8; 4], name: &str, value: impl AsRef<[u8]>) {
    let value = value.as_ref();
    let tag = Tag { opcode: STAT, opaque };
    head(out, tag, Head { key: name.len(), value: value.len(), ..Head::default() });
    out.raw(name.as_bytes());
    out.raw(value);
}

/// Writes the end of the statistics.
pub fn stats_end(out: &mut Output, opaque: [u8; 4]) {
    head(out, Tag { opcode: STAT, opaque }, Head::default());
}
