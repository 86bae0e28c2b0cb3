//! The tombstones of named caches in a file: fields that other servers skip. A restart or a restore must not let a slow
//! request bring back a deleted key.
//!
//! A file may have any number of these fields, anywhere between its keys. A key beats a tombstone, whichever comes first.

use super::opcode;
use crate::rdb::Writer;

/// The name of the fields. The value is the version, then a list of [`Saved`] tombstones in postcard's encoding. Only in
/// the second version does each end with a partition, as a number of 16 bits.
pub const FIELD: &[u8] = b"shoal-tombstones";
const VERSION: u8 = 1;
const DISPLACED_VERSION: u8 = 2;

/// The database of a tombstone, its key, its end as Unix time in ms, and the partition that a region has put it into.
pub type Saved<'a> = (usize, &'a [u8], i64, Option<u8>);

/// Appends a field with one tombstone to `out`.
pub(crate) fn write((db, key, until_ms, displaced): Saved, out: &mut Vec<u8>) {
    let value = match displaced {
        None => postcard::to_vec(&(VERSION, &[(db, key, until_ms)][..])),
        Some(home) => postcard::to_vec(&(DISPLACED_VERSION, &[(db, key, until_ms, u16::from(home))][..])),
    };
    let value = value.expect("memory takes all bytes");
    let mut writer = Writer::new(out, false);
    writer.byte(opcode::AUX);
    writer.string(FIELD);
    writer.string(&value);
}

/// The tombstones in the value of a field.
pub fn read(value: &[u8]) -> Result<Vec<Saved<'_>>, &'static str> {
    let all = match value.split_first() {
        Some((&VERSION, encoded)) => postcard::from_bytes::<Vec<(usize, &[u8], i64)>>(encoded)
            .ok()
            .map(|all| all.into_iter().map(|(db, key, until_ms)| (db, key, until_ms, None)).collect()),
        Some((&DISPLACED_VERSION, encoded)) => {
            let narrow = |(db, key, until_ms, home): (_, _, _, u16)| {
                Some((db, key, until_ms, Some(home.try_into().ok()?)))
            };
            postcard::from_bytes::<Vec<_>>(encoded).ok().and_then(|all| all.into_iter().map(narrow).collect())
        }
        _ => return Err("the tombstones are too new"),
    };
    all.ok_or("the tombstones are damaged")
}
