//! What must hold for any bytes that are read as a file. The fuzz target and a property test both check it.

use super::{Cause, FileError, FileReader, FileWriter, Item, Key, Record, Style, Version};
use crate::digest::Digest;
use crate::table::Keyed;
use crate::types::Limits;
use std::io::{BufRead, BufReader};

/// Reads `data` as an RDB file.
///
/// # Panics
/// If the outcome depends on how the bytes arrive, an error lies outside them, or the keys do not come back from a file
/// that is written of them.
pub fn check(data: &[u8]) {
    let whole = read_keys(data);
    let outcome =
        |read: &Result<Vec<Key>, FileError>| read.as_deref().map(summary).map_err(ToString::to_string);
    assert_eq!(outcome(&whole), outcome(&read_keys(BufReader::with_capacity(3, data))));
    // A length beyond the end would be reserved, which a fuzzer takes for a fault.
    let is_cut = matches!(whole, Err(FileError { cause: Cause::Cut, .. }));
    // Decoding from the stream finds errors at other places, and skips no empty collection.
    if !is_cut && let streamed @ Ok(_) = read_keys_with(data, 0) {
        assert_eq!(outcome(&streamed), outcome(&whole));
    }
    match &whole {
        Err(error) => assert!(error.offset <= data.len() as u64, "{error}"),
        Ok(keys) => {
            for version in [Version::REDIS_FIELDS, Version::VALKEY_FIELDS] {
                let file = write_keys(keys, Style { version, compress: true });
                for max_batched_bytes in [usize::MAX, 40, 0] {
                    assert_eq!(outcome(&read_keys_with(&*file, max_batched_bytes)), outcome(&whole));
                }
            }
        }
    }
}

pub(super) fn read_keys(stream: impl BufRead) -> Result<Vec<Key>, FileError> {
    read_keys_with(stream, usize::MAX)
}

fn read_keys_with(stream: impl BufRead, max_batched_bytes: usize) -> Result<Vec<Key>, FileError> {
    let (mut reader, mut keys) = (FileReader::open(stream)?, Vec::new());
    reader.decode_beyond(max_batched_bytes, Limits::default());
    while let Some(item) = reader.next()? {
        match item {
            Item::Keys(batch) => {
                batch.decode(&Limits::default()).try_for_each(|key| key.map(|key| keys.push(key)))?
            }
            Item::Decoded(key) => keys.push(key),
            _ => {}
        }
    }
    Ok(keys)
}

/// A file of `keys`, whose values are written in the smallest steps.
pub(super) fn write_keys(keys: &[Key], style: Style) -> Vec<u8> {
    let write = || {
        let mut writer = FileWriter::begin(Vec::new(), style.version, true)?;
        for key in keys {
            let mut out = Vec::new();
            super::select(key.db, &mut out);
            let mut record = Record::begin(&key.entry, key.access, None, style, &mut out);
            while !record.write(key.entry.value(), 0, &mut out) {}
            writer.keys(&out)?;
        }
        writer.finish()
    };
    write().expect("memory takes all bytes")
}

/// All that `keys` hold, one line each.
pub(super) fn summary(keys: &[Key]) -> Vec<String> {
    let line = |Key { db, entry, access, .. }: &Key| {
        let (name, value) = (entry.key().escape_ascii(), Digest::of_value(entry));
        format!(
            "{db} {name} {value} {:?} {:?} {:?} {:?} {access:?}",
            entry.extras(),
            entry.marks(),
            entry.attachment(),
            entry.field_expiry()
        )
    };
    keys.iter().map(line).collect()
}
