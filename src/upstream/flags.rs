//! How a Redis holds memcached's flags, in proxy and in warm mode: unless they are 0, the value follows [`MARK`] and the flags.

use std::borrow::Cow;

const MARK: &[u8] = b"\0shoal-flags\0";

/// The string that a Redis stores for an item.
pub(super) fn with_flags(data: &[u8], flags: u32) -> Cow<'_, [u8]> {
    if flags == 0 { data.into() } else { [MARK, &flags.to_be_bytes(), data].concat().into() }
}

/// The flags and the data in a string of a Redis, if it has flags.
pub(super) fn flagged(stored: &[u8]) -> Option<(u32, &[u8])> {
    let (flags, data) = stored.strip_prefix(MARK)?.split_first_chunk()?;
    Some((u32::from_be_bytes(*flags), data)).filter(|(flags, _)| *flags != 0)
}
