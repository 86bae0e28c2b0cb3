//! Values that Redis holds and Shoal cannot: those of most modules, and arrays.

use super::quoted;
use crate::rdb::{Reader, VALKEY_VERSION, is_of_module, kind};
use crate::value::TYPE_NAMES;
use std::fmt;

/// What an error about such a value ends with.
pub const SKIP_ADVICE: &str = "`skip-unknown-types yes` leaves such keys out";
/// The name of the type of arrays. Those of modules have nine letters.
pub(super) const ARRAY: &str = "array";

/// A key with such a value.
#[derive(Debug)]
pub struct Unknown {
    pub db: usize,
    pub key: Vec<u8>,
    /// The name of its type, which is printable.
    pub kind: String,
}

impl fmt::Display for Unknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = quoted(&self.key);
        match &*self.kind {
            ARRAY => write!(f, "unsupported data: key {key} is an array, a type that Shoal lacks"),
            name if TYPE_NAMES.contains(&name) => {
                write!(f, "key {key} has a value of the module type {name}, in an encoding that Shoal lacks")
            }
            name => write!(f, "key {key} has a value of the module type {name}, which Shoal lacks"),
        }
    }
}

/// The name of the type of the value that DUMP has given as `payload`, if Shoal cannot hold it.
pub fn unknown_type(payload: &[u8]) -> Option<String> {
    let (body, [low, high, ..]) = payload.split_last_chunk::<10>()?;
    let mut reader = Reader::new(body);
    match reader.byte()? {
        kind::MODULE_EARLY | kind::MODULE if !is_of_module(body) => reader.length().map(module_name),
        kind::ARRAY if u16::from_le_bytes([*low, *high]) < VALKEY_VERSION => Some(ARRAY.into()),
        _ => None,
    }
}

/// The name in the `id` of a module's type: nine letters of six bits, before a version of ten.
pub(super) fn module_name(id: u64) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|nth| char::from(LETTERS[(id >> (58 - 6 * nth) & 63) as usize])).collect()
}
