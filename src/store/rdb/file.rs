//! RDB files, as Redis and Valkey write and load them.
//!
//! ```text
//! "REDIS" and four digits, or "VALKEY" and three | item ... | 255 | CRC-64 of all before, u64 LE, or 0
//! item = opcode and its operands, or: type u8 | key | value
//! ```
//!
//! [`FileReader`] only finds where each key ends, and hands the keys out in batches that any thread can decode. It can
//! be told to decode long values itself as it reads them, so that they are not in memory twice.
//! [`Record`] encodes a key, in steps if it is large, and [`FileWriter`] makes a file of records.
//!
//! A later version than Shoal knows is read like the newest, as versions only add types and opcodes. Such a file fails at the first of these.
//!
//! What only Shoal knows of a key is in a field named `shoal-key` before it, which the others skip: a version byte, then
//! sections of a tag byte and a string. `FORMATS.md` describes it.
//!
//! Invariant: a file is untrusted. Reading one never panics, and takes memory in proportion to the bytes that it has,
//! not to the lengths that it states.

mod batch;
mod check;
pub mod indexes;
mod input;
mod parcel;
mod reader;
mod record;
pub mod tombstones;
mod unknown;
mod writer;

pub use batch::{Batch, Key};
pub use check::check;
pub use parcel::{Contents, Parcel};
pub use reader::{FileReader, Item};
pub(crate) use record::select;
pub use record::{Record, Style, common_dump};
pub use unknown::{SKIP_ADVICE, Unknown, unknown_type};
pub use writer::FileWriter;

use serde::{Deserialize, Serialize};
use std::{fmt, io};

/// The codes that begin items other than keys.
mod opcode {
    /// Codes are counted down from 255, and types up from 0. This is far from both.
    pub(crate) const LOWEST: u8 = 192;
    /// In Redis, the names of a template's fields.
    pub(crate) const TEMPLATE: u8 = 242;
    /// In Redis, data that modules attach to a key; in Valkey, slots that are being imported.
    pub(crate) const VENDOR: u8 = 243;
    pub(crate) const SLOT_SIZES: u8 = 244;
    pub(crate) const LIBRARY: u8 = crate::rdb::LIBRARY;
    /// A library as the release candidates of Redis 7.0 wrote it.
    pub(crate) const LIBRARY_EARLY: u8 = 246;
    pub(crate) const MODULE_DATA: u8 = 247;
    pub(crate) const IDLE: u8 = 248;
    pub(crate) const FREQUENCY: u8 = 249;
    pub(crate) const AUX: u8 = 250;
    pub(crate) const TABLE_SIZES: u8 = 251;
    pub(crate) const EXPIRY_MS: u8 = 252;
    pub(crate) const EXPIRY_S: u8 = 253;
    pub(crate) const DATABASE: u8 = 254;
    pub(crate) const END: u8 = 255;
}

/// The name of the field about the key that follows, and the version of its contents.
const KEY_FIELD: &[u8] = b"shoal-key";
const KEY_FIELD_VERSION: u8 = 1;

/// The tags of the sections of a [`KEY_FIELD`].
mod section {
    /// memcached's flags and the CAS value as lengths, and a byte of marks.
    pub(crate) const ITEM: u8 = 1;
    /// A type of streams, and what follows the nodes in that type.
    pub(crate) const STREAM: u8 = 2;
    /// Nothing: the string is `raw` although it is short.
    pub(crate) const RAW: u8 = 3;
    /// Tags and lock: see `store/attachment.rs`.
    pub(crate) const ATTACHMENT: u8 = 4;
    /// The partition that a region has put it into, in two bytes.
    pub(crate) const PARTITION: u8 = 5;
}

/// The version of a file. Valkey's begin at 80.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version(u16);

impl Version {
    /// That of Redis 7.0, which Valkey loads, too. It holds everything but hash fields that expire.
    pub const COMMON: Version = Version(super::VERSION);
    /// Redis's first with such fields, that of 7.4.
    pub(crate) const REDIS_FIELDS: Version = Version(12);
    /// Valkey's first with such fields, that of 9.0. It is also its newest that Shoal knows.
    pub(crate) const VALKEY_FIELDS: Version = Version(super::VALKEY_VERSION);
    /// Redis's first with arrays, that of 8.8.
    const REDIS_ARRAYS: Version = Version(14);
    /// The newest of Redis that Shoal knows, that of 8.10.
    const REDIS_NEWEST: Version = Version(super::TEMPLATES_VERSION);
    /// The first that ends with a checksum.
    const CHECKED: Version = Version(5);

    /// The oldest with hash fields that expire, of Valkey or of Redis.
    pub fn with_fields(for_valkey: bool) -> Version {
        if for_valkey { Version::VALKEY_FIELDS } else { Version::REDIS_FIELDS }
    }

    /// Whether it is one of Redis, and not older than `first`.
    fn is_redis_from(self, first: Version) -> bool {
        !self.is_valkey() && self.0 >= first.0
    }

    fn is_valkey(self) -> bool {
        self.0 >= super::VALKEY_VERSION
    }
}

/// How a key has been used, for the eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The seconds since its last use.
    pub idle_s: Option<u64>,
    /// Redis's logarithmic counter.
    pub frequency: Option<u8>,
}

/// Why a file cannot be read, and where.
#[derive(Debug)]
pub struct FileError {
    pub(crate) offset: u64,
    pub(crate) cause: Cause,
}

/// Why a file cannot be read.
#[derive(Debug)]
pub enum Cause {
    Io(io::Error),
    /// It ends too early.
    Cut,
    /// A value is too long for a batch. The reader then decodes it itself.
    TooLong,
    /// The key, quoted, whose value does not fit into the free memory.
    NoMemory(String),
    /// It does not begin as an RDB file does.
    NotRdb,
    Checksum,
    /// What is wrong.
    Corrupt(String),
    /// A key that could have been skipped.
    Unknown(Unknown),
    /// What it holds.
    Unsupported(String),
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at offset {}: {}", self.offset, self.cause)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::Io(error) => write!(f, "{error}"),
            Cause::Cut => write!(f, "unexpected end of file: it is truncated, or a length in it is corrupt"),
            Cause::TooLong => write!(f, "a value is too long for a batch"),
            Cause::NoMemory(key) => write!(f, "the process has no memory for the value of key {key}"),
            Cause::NotRdb => {
                write!(f, "not an RDB file: it begins with neither REDIS nor VALKEY and a version")
            }
            Cause::Checksum => write!(f, "wrong checksum: the file is corrupt"),
            Cause::Corrupt(what) => write!(f, "the file is corrupt: {what}"),
            Cause::Unknown(unknown) => write!(f, "{unknown}; {SKIP_ADVICE}"),
            Cause::Unsupported(what) => write!(f, "unsupported data: {what}"),
        }
    }
}

impl std::error::Error for FileError {}

/// The beginning of `key`, quoted for a message.
pub fn quoted(key: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(&key[..key.len().min(100)]))
}

#[cfg(test)]
mod tests;
