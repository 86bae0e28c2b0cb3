//! The requests of the text protocol, and the parser of the classic commands.
//!
//! A command line is parsed token by token into a [`Request`] that borrows from it. Storage commands have two
//! parts: the line gives the length of the data block that follows, and the caller waits for the block.
//!
//! `noreply` is recognised only as the last token of a line with the correct number of tokens. It also
//! suppresses error messages.

use super::admin;
use super::fault::Fault;
use super::key::{KeyScratch, MAX_KEY, WireKey};
use super::meta::{self, Meta};
use super::token::{Tokens, last_token, parse_exptime, parse_i64, parse_u32, parse_u64};

/// A client request that borrows from the connection's read buffer.
///
/// With `noreply`, no reply may be sent, not even an error. Expiration times are as the client wrote them;
/// see [`expires_at`].
#[derive(Debug, Clone, PartialEq)]
pub enum Request<'a> {
    /// `get`, `gets`: returns the values of the keys, in order, then `END`.
    Get {
        /// One or more keys of at most [`MAX_KEY`] bytes each.
        keys: Tokens<'a>,
        /// Whether to return the CAS version of each value.
        with_cas: bool,
    },
    /// `gat`, `gats`: like `Get`, and sets a new expiration time for the items found.
    Gat {
        /// The new expiration time.
        exptime: i64,
        /// One or more keys of at most [`MAX_KEY`] bytes each.
        keys: Tokens<'a>,
        /// Whether to return the CAS version of each value.
        with_cas: bool,
    },
    /// `set`, `add`, `replace`, `append`, `prepend` and `cas`.
    Store {
        /// The parsed command line.
        store: Store<'a>,
        /// The value, without its line end.
        data: &'a [u8],
    },
    /// `incr`, `decr`.
    Arith {
        /// The key of the counter.
        key: &'a [u8],
        /// The amount.
        delta: u64,
        /// Whether to decrement. Decrementing stops at 0; incrementing wraps around.
        decr: bool,
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// `touch`: sets a new expiration time.
    Touch {
        /// The key of the item.
        key: &'a [u8],
        /// The new expiration time.
        exptime: i64,
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// `delete`.
    Delete {
        /// The key of the item.
        key: &'a [u8],
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// `mg`.
    MetaGet(Meta<'a>),
    /// `ms`. [`Meta::cas`] is the CAS version that the item must have, if any.
    MetaSet {
        /// The key and flags.
        meta: Meta<'a>,
        /// The storage mode.
        verb: Verb,
        /// The value, without its line end.
        data: &'a [u8],
    },
    /// `md`.
    MetaDelete(Meta<'a>),
    /// `ma`.
    MetaArith {
        /// The key and flags.
        meta: Meta<'a>,
        /// Whether to decrement.
        decr: bool,
    },
    /// `mn`: replies `MN` and flushes the output.
    MetaNoop,
    /// `me`: describes an item for debugging.
    MetaDebug(WireKey<'a>),
    /// `flush_all`.
    FlushAll {
        /// When to flush, as an expiration time; immediately if not positive.
        delay: i64,
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// `stats` with its arguments.
    Stats(Tokens<'a>),
    /// `version`.
    Version,
    /// `verbosity`.
    Verbosity {
        /// The verbosity; 0 is quiet.
        level: u32,
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// `quit`: closes the connection after sending the pending output.
    Quit,
    /// `cache_memlimit`.
    CacheMemlimit {
        /// The new memory limit in MB, at least 8.
        megabytes: u32,
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// `lru_crawler enable`, `disable` and `crawl`: control the removal of expired items in the background.
    Crawler(Crawler),
    /// `lru_crawler metadump` and `mgdump`: return a line for every item.
    Dump {
        /// The format of the lines.
        format: DumpFormat,
        /// Whether the given slab classes include number 1, which has all items.
        has_items: bool,
    },
    /// `watch` with the events to watch.
    Watch(Tokens<'a>),
    /// `shutdown`: stops the node.
    Shutdown {
        /// Whether the arguments are valid. An error is reported only if the command is enabled.
        valid: bool,
    },
    /// `debugtime`: changes the node's clock. memcached supports this only in test builds.
    MoveTime {
        /// The change in seconds; negative values move the clock back.
        seconds: i64,
    },
    /// `refresh_certs`: reloads the TLS certificate.
    RefreshCerts {
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// A valid setting of a memcached subsystem that Shoal does not have (slabs, LRU segments, crawler). The
    /// reply is `OK`.
    Tuning {
        /// Whether to suppress the reply.
        noreply: bool,
    },
    /// A storage command whose item is too large: reply [`Fault::TooLarge`]. Its data is skipped and reported
    /// as `Ignored`.
    TooLarge {
        /// The key of the item.
        key: WireKey<'a>,
        /// Whether to delete the existing item, so that the client does not read an outdated value.
        evict: bool,
        /// Whether to suppress the reply. The item is deleted nevertheless.
        noreply: bool,
    },
    /// An invalid request: reply [`Fault::line`].
    Invalid(Fault),
    /// Nothing to execute or reply to: skipped data, or an invalid request with `noreply`.
    Ignored,
}

impl<'a> Request<'a> {
    /// The key of the request, if it has exactly one.
    pub fn key<'k>(&self, scratch: &'k mut KeyScratch) -> Option<&'k [u8]>
    where
        'a: 'k,
    {
        match self {
            Request::Store { store, .. } => Some(store.key),
            Request::Arith { key, .. } | Request::Touch { key, .. } | Request::Delete { key, .. } => {
                Some(key)
            }
            Request::MetaGet(meta)
            | Request::MetaDelete(meta)
            | Request::MetaSet { meta, .. }
            | Request::MetaArith { meta, .. } => Some(meta.key().decode(scratch)),
            Request::MetaDebug(key) | Request::TooLarge { key, .. } => Some(key.decode(scratch)),
            _ => None,
        }
    }

    /// Whether to suppress the reply.
    pub fn noreply(&self) -> bool {
        match *self {
            Request::Store { ref store, .. } => store.noreply,
            Request::Arith { noreply, .. }
            | Request::Touch { noreply, .. }
            | Request::Delete { noreply, .. }
            | Request::FlushAll { noreply, .. }
            | Request::Verbosity { noreply, .. }
            | Request::CacheMemlimit { noreply, .. }
            | Request::RefreshCerts { noreply }
            | Request::Tuning { noreply }
            | Request::TooLarge { noreply, .. } => noreply,
            _ => false,
        }
    }
}

/// The storage modes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verb {
    /// Stores the value unconditionally.
    Set,
    /// Stores the value only if the item does not exist.
    Add,
    /// Stores the value only if the item exists.
    Replace,
    /// Appends to the existing value.
    Append,
    /// Prepends to the existing value.
    Prepend,
}

/// The command line of a classic storage command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Store<'a> {
    /// The storage mode; the command `cas` is `Set` with a CAS version.
    pub verb: Verb,
    /// The key, at most [`MAX_KEY`] bytes.
    pub key: &'a [u8],
    /// Client flags: returned to clients with the value and not interpreted by the server.
    pub flags: u32,
    /// The expiration time.
    pub exptime: i64,
    /// The CAS version that the item must have.
    pub cas: Option<u64>,
    /// Whether to suppress the reply.
    pub noreply: bool,
}

/// The operations of `lru_crawler`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Crawler {
    /// Enables the crawler.
    Enable,
    /// Disables the crawler.
    Disable,
    /// Starts a crawl now.
    Crawl,
}

/// The output formats of a key dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DumpFormat {
    /// `key=<uri-encoded> exp=.. la=.. cas=.. fetch=..`, terminated by `END`.
    Metadump,
    /// `mg <key>`, terminated by `EN`.
    Mgdump,
}

/// Converts an expiration time to Unix seconds, with `now_s` as the current time. `None` means that the item
/// never expires. A result that is not after `now_s` means that the item has already expired.
///
/// 0 means never, negative numbers are in the past, values up to 30 days are relative to now, and larger ones
/// are Unix time.
pub fn expires_at(exptime: i64, now_s: i64) -> Option<i64> {
    const MAX_RELATIVE_S: i64 = 30 * 24 * 60 * 60;
    match exptime {
        0 => None,
        ..0 => Some(0),
        1..=MAX_RELATIVE_S => Some(now_s.saturating_add(exptime)),
        _ => Some(exptime),
    }
}

/// The result of parsing a command line.
#[derive(Debug)]
pub(super) enum Line<'a> {
    /// A complete request.
    Request(Request<'a>),
    /// A storage command, followed by `len` bytes of data and a line end.
    Store { head: Head<'a>, len: usize },
    /// An invalid line. A `block` of that many bytes of data follows and must be skipped, so that no part of
    /// a value is executed as a command. If a storage command has no valid length, the bytes after the line
    /// are the next request.
    Refused { fault: Fault, noreply: bool, block: Option<usize> },
    /// An HTTP request: the client takes this for a web server.
    Http,
}

/// The command line of a storage command, without its data.
#[derive(Debug)]
pub(super) enum Head<'a> {
    Classic(Store<'a>),
    Meta { meta: Meta<'a>, verb: Verb },
}

impl<'a> Head<'a> {
    #[inline]
    pub(super) fn key(&self) -> WireKey<'a> {
        match self {
            Head::Classic(store) => WireKey::plain(store.key),
            Head::Meta { meta, .. } => meta.key(),
        }
    }

    #[inline]
    pub(super) fn client_flags(&self) -> u32 {
        match self {
            Head::Classic(store) => store.flags,
            Head::Meta { meta, .. } => meta.client_flags(),
        }
    }

    /// Whether the reply must be suppressed. Errors of `ms` are always reported.
    #[inline]
    pub(super) fn noreply(&self) -> bool {
        match self {
            Head::Classic(store) => store.noreply,
            Head::Meta { .. } => false,
        }
    }

    /// Whether the existing item must be deleted if the new value cannot be stored.
    pub(super) fn evicts(&self) -> bool {
        match self {
            Head::Classic(store) => store.verb == Verb::Set && store.cas.is_none(),
            Head::Meta { .. } => true,
        }
    }

    #[inline]
    pub(super) fn with_data(self, data: &'a [u8]) -> Request<'a> {
        match self {
            Head::Classic(store) => Request::Store { store, data },
            Head::Meta { meta, verb } => Request::MetaSet { meta, verb, data },
        }
    }
}

impl Line<'_> {
    /// An invalid line without data after it.
    pub(super) fn refused(fault: Fault) -> Self {
        Line::Refused { fault, noreply: false, block: None }
    }

    /// An invalid line without data after it; with `noreply`, the error is not reported.
    pub(super) fn refused_unless(noreply: bool, fault: Fault) -> Self {
        Line::Refused { fault, noreply, block: None }
    }
}

/// Parses a command line without its line end.
#[inline]
pub(super) fn parse_line(line: &[u8]) -> Line<'_> {
    let mut tokens = Tokens::new(line);
    let Some(command) = tokens.next() else {
        return Line::refused(Fault::BadFormat);
    };
    match command {
        b"get" | b"bget" => get(tokens, false),
        b"set" => store(tokens, Verb::Set, false),
        b"mg" => meta::get(tokens),
        b"ms" => meta::set(tokens),
        b"gets" => get(tokens, true),
        b"gat" => gat(tokens, false),
        b"gats" => gat(tokens, true),
        b"md" => meta::delete(tokens),
        b"ma" => meta::arith(tokens),
        b"add" => store(tokens, Verb::Add, false),
        b"cas" => store(tokens, Verb::Set, true),
        b"incr" => arith(tokens, false),
        b"decr" => arith(tokens, true),
        b"touch" => touch(tokens),
        b"delete" => delete(tokens),
        b"append" => store(tokens, Verb::Append, false),
        b"replace" => store(tokens, Verb::Replace, false),
        b"prepend" => store(tokens, Verb::Prepend, false),
        b"mn" => Line::Request(Request::MetaNoop),
        b"me" => meta::debug(tokens),
        b"stats" => Line::Request(Request::Stats(tokens)),
        b"version" => Line::Request(Request::Version),
        b"quit" => Line::Request(Request::Quit),
        b"flush_all" => flush_all(tokens),
        b"verbosity" => verbosity(tokens),
        b"watch" => Line::Request(Request::Watch(tokens)),
        b"shutdown" => shutdown(tokens),
        b"debugtime" => match tokens.next().and_then(parse_i64) {
            Some(seconds) => Line::Request(Request::MoveTime { seconds }),
            None => Line::refused(Fault::Unknown),
        },
        b"cache_memlimit" => admin::cache_memlimit(tokens),
        b"slabs" => admin::slabs(tokens),
        b"lru" => admin::lru(tokens),
        b"lru_crawler" => admin::lru_crawler(tokens),
        b"refresh_certs" => {
            Line::Request(Request::RefreshCerts { noreply: tokens.last().is_some_and(is_noreply) })
        }
        _ if last_token(line).is_some_and(|word| word.starts_with(b"HTTP/")) => Line::Http,
        // No command is that short.
        _ if line.len() == 1 => Line::refused(Fault::BadFormat),
        _ => Line::refused(Fault::Unknown),
    }
}

/// Parses the length of a data block in bytes; `None` if it is invalid.
#[inline]
pub(super) fn block_len(token: &[u8]) -> Option<usize> {
    // The length and the line end together must fit into 31 bits.
    const MAX_LEN: i64 = i32::MAX as i64 - 2;
    let len = parse_i64(token)?;
    if (0..=MAX_LEN).contains(&len) { usize::try_from(len).ok() } else { None }
}

/// Whether a token is `noreply`.
#[inline]
pub(super) fn is_noreply(token: &[u8]) -> bool {
    token == b"noreply"
}

/// `get <key>+`
#[inline]
fn get(keys: Tokens<'_>, with_cas: bool) -> Line<'_> {
    if keys.is_empty() || !keys_fit(keys) {
        return Line::refused(Fault::BadFormat);
    }
    Line::Request(Request::Get { keys, with_cas })
}

/// `gat <exptime> <key>+`
fn gat(mut tokens: Tokens<'_>, with_cas: bool) -> Line<'_> {
    let exptime = tokens.next().unwrap_or_default();
    if tokens.is_empty() || !keys_fit(tokens) {
        return Line::refused(Fault::BadFormat);
    }
    let Some(exptime) = parse_exptime(exptime) else {
        return Line::refused(Fault::InvalidExptime);
    };
    Line::Request(Request::Gat { exptime, keys: tokens, with_cas })
}

/// Whether all keys are short enough. If all of them together are, they need not be checked individually.
#[inline]
fn keys_fit(mut keys: Tokens<'_>) -> bool {
    keys.rest().len() <= MAX_KEY || keys.all(|key| key.len() <= MAX_KEY)
}

/// `<verb> <key> <flags> <exptime> <bytes> [<cas unique>] [noreply]`. Any other last token is accepted in
/// place of `noreply` and ignored.
#[inline]
fn store(mut tokens: Tokens<'_>, verb: Verb, with_cas: bool) -> Line<'_> {
    let (Some(key), Some(flags), Some(exptime), Some(bytes)) =
        (tokens.next(), tokens.next(), tokens.next(), tokens.next())
    else {
        return Line::refused(Fault::BadFormat);
    };
    let unique = if with_cas { tokens.next() } else { None };
    let extra = tokens.next();
    let is_over = tokens.is_empty();
    let noreply = is_over && is_noreply(extra.or(unique).unwrap_or(bytes));
    let len = block_len(bytes);
    let refused = Line::Refused { fault: Fault::BadFormat, noreply, block: len };

    let (Some(flags), Some(exptime), Some(len)) = (parse_u32(flags), parse_exptime(exptime), len) else {
        return refused;
    };
    let cas = unique.and_then(parse_u64);
    if key.len() > MAX_KEY || cas.is_some() != with_cas || !is_over {
        return refused;
    }
    let head = Head::Classic(Store { verb, key, flags, exptime, cas, noreply });
    Line::Store { head, len }
}

/// `incr|decr <key> <delta> [noreply]`
fn arith(tokens: Tokens<'_>, decr: bool) -> Line<'_> {
    let Some((key, delta, noreply)) = key_and_number(tokens) else {
        return Line::refused(Fault::BadFormat);
    };
    if key.len() > MAX_KEY {
        return Line::refused_unless(noreply, Fault::BadFormat);
    }
    match parse_u64(delta) {
        Some(delta) => Line::Request(Request::Arith { key, delta, decr, noreply }),
        None => Line::refused_unless(noreply, Fault::InvalidDelta),
    }
}

/// `touch <key> <exptime> [noreply]`
fn touch(tokens: Tokens<'_>) -> Line<'_> {
    let Some((key, exptime, noreply)) = key_and_number(tokens) else {
        return Line::refused(Fault::BadFormat);
    };
    if key.len() > MAX_KEY {
        return Line::refused_unless(noreply, Fault::BadFormat);
    }
    match parse_exptime(exptime) {
        Some(exptime) => Line::Request(Request::Touch { key, exptime, noreply }),
        None => Line::refused_unless(noreply, Fault::InvalidExptime),
    }
}

/// `<key> <number> [noreply]`: parses two or three tokens and returns whether the last is `noreply`.
fn key_and_number(mut tokens: Tokens<'_>) -> Option<(&[u8], &[u8], bool)> {
    let (key, number, extra) = (tokens.next()?, tokens.next()?, tokens.next());
    if tokens.next().is_some() {
        return None;
    }
    Some((key, number, is_noreply(extra.unwrap_or(number))))
}

/// `delete <key> [0] [noreply]`. The 0 is a remnant of a delay that some clients still send.
fn delete(mut tokens: Tokens<'_>) -> Line<'_> {
    let Some(key) = tokens.next() else {
        return Line::refused(Fault::BadFormat);
    };
    let (first, second) = (tokens.next(), tokens.next());
    if tokens.next().is_some() {
        return Line::refused(Fault::BadFormat);
    }
    let noreply = second.or(first).is_some_and(is_noreply);
    let usage = match (first, second) {
        (None, _) => true,
        (Some(word), None) => word == b"0" || noreply,
        (Some(word), Some(_)) => word == b"0" && noreply,
    };
    if !usage {
        return Line::refused_unless(noreply, Fault::DeleteUsage);
    }
    if key.len() > MAX_KEY {
        return Line::refused_unless(noreply, Fault::BadFormat);
    }
    Line::Request(Request::Delete { key, noreply })
}

/// `shutdown [graceful]`
fn shutdown(mut tokens: Tokens<'_>) -> Line<'_> {
    let valid = match (tokens.next(), tokens.next()) {
        (mode, None) => mode.is_none_or(|mode| mode == b"graceful"),
        _ => false,
    };
    Line::Request(Request::Shutdown { valid })
}

/// `flush_all [delay] [noreply]`
fn flush_all(mut tokens: Tokens<'_>) -> Line<'_> {
    let (first, second) = (tokens.next(), tokens.next());
    if tokens.next().is_some() {
        return Line::refused(Fault::BadFormat);
    }
    let noreply = second.or(first).is_some_and(is_noreply);
    let delay = match (first, second) {
        (None, _) => Some(0),
        (Some(_), None) if noreply => Some(0),
        (Some(delay), _) => parse_exptime(delay),
    };
    match delay {
        Some(delay) => Line::Request(Request::FlushAll { delay, noreply }),
        None => Line::refused_unless(noreply, Fault::InvalidExptime),
    }
}

/// `verbosity <level> [noreply]`
fn verbosity(mut tokens: Tokens<'_>) -> Line<'_> {
    let (level, extra) = (tokens.next(), tokens.next());
    let (Some(level), None) = (level, tokens.next()) else {
        return Line::refused(Fault::BadFormat);
    };
    let noreply = is_noreply(extra.unwrap_or(level));
    match parse_u32(level) {
        Some(level) => Line::Request(Request::Verbosity { level, noreply }),
        None => Line::refused_unless(noreply, Fault::BadFormat),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiration_times_beyond_a_month_are_unix_time() {
        let now = 1_700_000_000;
        assert_eq!(expires_at(0, now), None);
        assert_eq!(expires_at(-1, now), Some(0));
        assert_eq!(expires_at(i64::MIN, now), Some(0));
        assert_eq!(expires_at(60, now), Some(now + 60));
        assert_eq!(expires_at(2_592_000, now), Some(now + 2_592_000));
        assert_eq!(expires_at(2_592_001, now), Some(2_592_001));
        assert_eq!(expires_at(i64::MAX, now), Some(i64::MAX));
        assert_eq!(expires_at(5, i64::MAX), Some(i64::MAX));
    }
}
