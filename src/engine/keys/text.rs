//! The values of strings as bytes, whichever way an entry holds them.

use super::Keys;
use crate::engine::error::{CmdError, WRONG_TYPE};
use crate::store::compression::Compressed;
use crate::store::entry::{Entry, Extras, INLINE_MAX, Payload, ValueRef};
use std::cell::Cell;
use std::sync::Arc;

/// A string value as bytes.
pub enum Text<'a> {
    /// The bytes in their place.
    Bytes(&'a [u8]),
    /// An integer, formatted when needed.
    Int(itoa::Buffer, i64),
    /// A compressed string, and its bytes once they are needed.
    Compressed(Compressed<'a>, Option<Vec<u8>>),
}

impl Text<'_> {
    /// The bytes.
    pub(crate) fn bytes(&mut self) -> &[u8] {
        match self {
            Text::Bytes(bytes) => bytes,
            Text::Int(buffer, n) => buffer.format(*n).as_bytes(),
            Text::Compressed(text, plain) => plain.get_or_insert_with(|| text.plain()),
        }
    }

    /// Its length in bytes.
    pub(crate) fn len(&mut self) -> usize {
        if let Text::Compressed(text, _) = self { text.plain_len() } else { self.bytes().len() }
    }

    /// The memory that [`Text::bytes`] takes.
    pub(crate) fn working_bytes(&self) -> usize {
        if let Text::Compressed(text, _) = self { text.plain_len() } else { 0 }
    }

    /// Whether it is empty.
    pub(crate) fn is_empty(&mut self) -> bool {
        self.len() == 0
    }
}

/// The string of an entry, or WRONGTYPE.
pub fn text(entry: &Entry) -> Result<Text<'_>, CmdError> {
    match entry.value() {
        ValueRef::Inline(bytes) => Ok(Text::Bytes(bytes)),
        ValueRef::Shared(bytes) => Ok(Text::Bytes(bytes)),
        ValueRef::Int(n) => Ok(Text::Int(itoa::Buffer::new(), n)),
        ValueRef::Compressed(text) => Ok(Text::Compressed(text, None)),
        ValueRef::Object(_) => Err(WRONG_TYPE),
    }
}

/// `bytes` as a string that is not taken for an integer. A long one is moved, not copied.
fn raw_payload(bytes: &mut Vec<u8>) -> Payload<'_> {
    match bytes.len() {
        ..=INLINE_MAX => Payload::Inline(bytes),
        _ => Payload::Shared(Arc::new(std::mem::take(bytes).into())),
    }
}

/// Changes the string of an entry as bytes, keeping its extras, and returns the result of `change`; or WRONGTYPE. The
/// string is `raw` from then on.
///
/// A long string, which may grow by `more` bytes, is changed in place unless a reply still refers to it; a short one
/// is built anew.
pub(crate) fn edit<R>(
    entry: &mut Entry,
    more: usize,
    change: impl FnOnce(&mut Vec<u8>) -> R,
) -> Result<R, CmdError> {
    if let Some(bytes) = entry.shared_mut(more) {
        return Ok(change(bytes));
    }
    thread_local! {
        static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }
    let mut bytes = SCRATCH.take();
    bytes.clear();
    bytes.extend_from_slice(text(entry)?.bytes());
    let result = change(&mut bytes);
    entry.assign(raw_payload(&mut bytes), entry.extras());
    entry.set_raw();
    SCRATCH.set(bytes);
    Ok(result)
}

impl Keys<'_> {
    /// [`edit`] for the entry of `key`; `None` if there is no such string.
    pub(crate) fn edit<R>(
        &mut self,
        key: &[u8],
        more: usize,
        change: impl FnOnce(&mut Vec<u8>) -> R,
    ) -> Option<R> {
        edit(self.entry_mut(key)?, more, change).ok()
    }

    /// Sets `key` to a string that stays `raw` whatever its length, and never becomes an integer.
    pub(crate) fn put_raw(&mut self, key: &[u8], mut bytes: Vec<u8>, extras: Extras) {
        self.put(key, raw_payload(&mut bytes), extras);
        if let Some(entry) = self.entry_mut(key) {
            entry.set_raw();
        }
    }
}
