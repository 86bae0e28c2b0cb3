//! The tombstones of named caches in a file: fields that other servers skip. A restart or a restore must not let a slow
//! request bring back a deleted key.
//!
//! A file may have any number of these fields, anywhere between its keys. A key beats a tombstone, whichever comes first.

use super::opcode;
use crate::store::rdb::Writer;

/// The name of the fields. The value is the version, then a list of [`Saved`] tombstones in postcard's encoding.
pub(crate) const FIELD: &[u8] = b"shoal-tombstones";
const VERSION: u8 = 1;

/// The database of a tombstone, its key, and its end as Unix time in ms.
pub(crate) type Saved<'a> = (usize, &'a [u8], i64);

/// Appends a field with one `tombstone` to `out`.
pub(crate) fn write(tombstone: Saved, out: &mut Vec<u8>) {
    let value = postcard::to_extend(&[tombstone][..], vec![VERSION]).expect("memory takes all bytes");
    let mut writer = Writer::new(out, false);
    writer.byte(opcode::AUX);
    writer.string(FIELD);
    writer.string(&value);
}

/// The tombstones in the value of a field.
pub(crate) fn read(value: &[u8]) -> Result<Vec<Saved<'_>>, &'static str> {
    let Some((&VERSION, encoded)) = value.split_first() else { return Err("the tombstones are too new") };
    postcard::from_bytes(encoded).map_err(|_| "the tombstones are damaged")
}
