//! Writes the payload of DUMP, in steps if the caller wants that.

use super::file::Record;
use super::{CONSUMERS_VERSION, CRC64, RELEASED_VERSION, VALKEY_VERSION, VERSION, kind};
use crate::entry::ValueRef;
use crc::{Digest, Table};

/// How far a value has been written. It must not change until that is complete.
pub struct Dump {
    record: Record,
    kind: u8,
    /// The checksum so far; `None` before the first step.
    digest: Option<Digest<'static, u64, Table<16>>>,
}

impl Dump {
    /// The bytes of a payload besides its value.
    pub const FRAME_BYTES: usize = 11;
    /// A size of steps that takes a fraction of a millisecond.
    pub const STEP_BYTES: usize = 64 << 10;

    pub fn of(value: ValueRef<'_>) -> Dump {
        let (record, kind) = Record::of_dump(value);
        Dump { record, kind, digest: None }
    }

    /// Whether `value` takes many steps.
    pub fn is_long(value: ValueRef<'_>) -> bool {
        let bytes = match value {
            ValueRef::Shared(text) => text.len(),
            ValueRef::Object(object) => object.weight(),
            ValueRef::Inline(_) | ValueRef::Int(_) | ValueRef::Compressed(_) => 0,
        };
        bytes > 16 * Dump::STEP_BYTES
    }

    /// Replaces `out` by the next part, for about `bytes` of `value`; returns whether that was the last.
    pub fn write(&mut self, value: ValueRef<'_>, bytes: usize, out: &mut Vec<u8>) -> bool {
        out.clear();
        let digest = self.digest.get_or_insert_with(|| {
            out.push(self.kind);
            CRC64.digest()
        });
        if !self.record.write(value, bytes, out) {
            digest.update(out);
            return false;
        }
        let version = match self.kind {
            kind::HASH_EXPIRING => VALKEY_VERSION,
            kind::STREAM_3 => CONSUMERS_VERSION,
            kind::STREAM_5 => RELEASED_VERSION,
            _ => VERSION,
        };
        out.extend(version.to_le_bytes());
        digest.update(out);
        out.extend(digest.clone().finalize().to_le_bytes());
        true
    }
}
