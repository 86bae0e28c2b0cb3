//! `maxmemory` beside the memory that the system allows the process: as a percentage of that, or too large for it.
//!
//! Readers and CONFIG GET always get bytes, as clients parse a number there. The percentage is kept beside them, for
//! CONFIG REWRITE and for a container that is resized.

use super::value::{Reason, Value};
use super::{Config, id};
use crate::memory::system_limit;
use crate::text::number::parse_i64;
use std::sync::atomic::Ordering::Relaxed;

/// Above this percentage of the system's limit, too little is left for what `maxmemory` does not count.
const MAX_FITTING_PERCENT: u8 = 90;

/// Parses what precedes the `%`.
pub(super) fn parse_percent(digits: &str) -> Result<Value, Reason> {
    match parse_i64(digits.as_bytes()) {
        Some(percent @ 1..=100) => Ok(Value::Percent(percent as u8)),
        _ => Err("a percentage must be a whole number from 1 to 100".into()),
    }
}

/// So many `percent` of the system's limit, in bytes. Never 0, which would mean no limit.
pub(super) fn bytes_of(percent: u8) -> i64 {
    (system_limit() as u128 * u128::from(percent) / 100).clamp(1, i64::MAX as u128) as i64
}

impl Config {
    /// The percentage as which `maxmemory` was given.
    pub(super) fn maxmemory_percent(&self) -> Option<u8> {
        Some(self.maxmemory_percent.load(Relaxed)).filter(|percent| *percent != 0)
    }

    /// Has a percentage follow the system's limit, which has changed.
    #[doc(hidden)]
    pub fn follow_system_limit(&self) {
        let mut texts = self.texts.write();
        if let Some(percent) = self.maxmemory_percent() {
            self.store(&mut texts, id::MAXMEMORY, Value::Percent(percent));
        }
    }

    /// A warning if the system may end the process before it has reached `maxmemory`.
    #[doc(hidden)]
    pub fn maxmemory_warning(&self) -> Option<String> {
        let (bytes, limit) = (self.int(id::MAXMEMORY), system_limit());
        (bytes > bytes_of(MAX_FITTING_PERCENT)).then(|| {
            format!(
                "maxmemory does not fit: it is {bytes} bytes, and the memory limit of this process is {limit}. Buffers \
                 come on top, so the node may be killed before it is full. Set maxmemory 75%, or give it more memory"
            )
        })
    }
}
