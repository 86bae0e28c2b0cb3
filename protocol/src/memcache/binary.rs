//! The memcached binary protocol: parses requests ([`Frame`]) and writes replies ([`mod@write`]).
//!
//! Every request consists of a 24-byte header, extras, key and value; the header contains their lengths. The
//! protocol is old and memcached itself advises against it, but some clients still try it first. This module
//! does not execute requests. A frame says whether the request is quiet; the code that executes it decides
//! which replies to omit.
//!
//! Two cases differ from memcached 1.6, which loses synchronisation there: after a request with a rejected
//! opcode, and after `stat` with a value, exactly the body is skipped.
//!
//! Invariant: no input, complete or truncated, causes a panic.

use super::key::MAX_KEY;
use super::parse::Limits;
use super::text::Verb;
use super::token::Tokens;
use std::fmt;

pub mod write;

/// The first byte of every request. No text request begins with it.
pub const MAGIC: u8 = 0x80;

/// Size of every header in bytes.
const HEADER: usize = 24;

/// Maximum size of a body in bytes: that of the largest item which can be configured. Smaller items that are
/// too large are skipped, but a larger body is taken for a mistake of the client.
const MAX_BODY: usize = 1 << 30;

/// Maximum size of credentials in bytes, more than any user name and password need.
const MAX_CREDENTIALS: usize = 1024;

/// The expiration time that tells `increment` and `decrement` not to create a missing counter.
const DO_NOT_CREATE: u32 = u32::MAX;

/// The fields of a request that its reply repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tag {
    /// The opcode of the request.
    pub opcode: u8,
    /// An opaque value, not interpreted by the server.
    pub opaque: [u8; 4],
}

/// A request with the data needed for its reply.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Frame<'a> {
    /// The fields that the reply repeats.
    pub tag: Tag,
    /// Whether to omit the expected reply: a miss for reads, success for other requests.
    pub quiet: bool,
    /// The request.
    pub request: Request<'a>,
}

/// The requests of the binary protocol. Keys have 1 to [`MAX_KEY`] bytes; expiration times have the same
/// meaning as in the text protocol.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Request<'a> {
    /// `get`, `getk` and their quiet versions.
    Get {
        /// The key of the item.
        key: &'a [u8],
        /// Whether to return the key.
        with_key: bool,
    },
    /// `touch`, `gat`, `gatk` and their quiet versions: set a new expiration time.
    Touch {
        /// The key of the item.
        key: &'a [u8],
        /// The new expiration time.
        exptime: u32,
        /// Whether to return the value: true for all but `touch`.
        with_value: bool,
        /// Whether to return the key.
        with_key: bool,
    },
    /// `set`, `add`, `replace`, `append`, `prepend` and their quiet versions.
    Store {
        /// The storage mode. If `compare` is given, `add` and `replace` are the same as `set`.
        verb: Verb,
        /// The key of the item.
        key: &'a [u8],
        /// Client flags, returned with the value; 0 for `append` and `prepend`.
        flags: u32,
        /// The expiration time; 0 for `append` and `prepend`.
        exptime: u32,
        /// The CAS version that the item must have.
        compare: Option<u64>,
        /// The value.
        data: &'a [u8],
    },
    /// `delete` and its quiet version.
    Delete {
        /// The key of the item.
        key: &'a [u8],
        /// The CAS version that the item must have.
        compare: Option<u64>,
    },
    /// `increment`, `decrement` and their quiet versions.
    Arith {
        /// The key of the counter.
        key: &'a [u8],
        /// The amount.
        delta: u64,
        /// Whether to decrement.
        decr: bool,
        /// The initial value and expiration time if the counter does not exist; `None` if it must not be
        /// created.
        create: Option<(u64, u32)>,
        /// The CAS version that the item must have.
        compare: Option<u64>,
    },
    /// `flush` and its quiet version.
    FlushAll {
        /// When to flush, as an expiration time; 0 means immediately.
        exptime: u32,
    },
    /// `noop`.
    Noop,
    /// `version`.
    Version,
    /// `quit` and its quiet version.
    Quit,
    /// `stat` with its arguments.
    Stats(Tokens<'a>),
    /// `sasl list mechs`.
    ListMechanisms,
    /// `sasl auth`.
    Authenticate {
        /// The name of a SASL mechanism.
        mechanism: &'a [u8],
        /// The credentials in the format of the mechanism.
        credentials: &'a [u8],
    },
    /// `sasl step`.
    AuthenticateOn,
    /// A storage command whose item is too large: reply [`Status::TooLarge`]. Its value is skipped and
    /// reported as `Ignored`.
    TooLarge {
        /// The key of the item.
        key: &'a [u8],
        /// Whether to delete the existing item, so that the client does not read an outdated value.
        evict: bool,
    },
    /// An unknown opcode: reply [`Status::UnknownCommand`].
    Unknown,
    /// Inconsistent lengths: reply this status and close the connection.
    Broken(Status),
    /// Nothing to execute or reply to.
    Ignored,
}

impl<'a> Request<'a> {
    /// The key of the request, if it has one.
    pub fn key(&self) -> Option<&'a [u8]> {
        match *self {
            Request::Get { key, .. }
            | Request::Touch { key, .. }
            | Request::Store { key, .. }
            | Request::Delete { key, .. }
            | Request::Arith { key, .. } => Some(key),
            _ => None,
        }
    }
}

/// The reason why a request failed. The header of the reply contains its code, the body its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Status {
    /// The item does not exist.
    NotFound,
    /// The item exists, or has a different CAS version.
    Exists,
    /// The item exceeds the size limit.
    TooLarge,
    /// The request is inconsistent.
    InvalidArguments,
    /// There is no value to append to, or the result would be too large.
    NotStored,
    /// The value to increment or decrement is not a number.
    NonNumeric,
    /// The client did not authenticate, or its credentials are wrong.
    AuthFailure,
    /// The opcode is unknown or disabled.
    UnknownCommand,
    /// There is not enough memory for a value.
    OutOfMemory,
    /// There is not enough memory for a counter.
    OutOfMemoryForNumber,
    /// The key holds a value of another protocol that is not a string.
    WrongType,
    /// The server is temporarily busy.
    Busy,
    /// Too few replicas are in sync for a write.
    FewCopies,
    /// The server is loading its data.
    Loading,
    /// The server cannot store changes on its disk.
    Unsaved,
}

impl Status {
    /// The status code in the header.
    pub fn code(self) -> u16 {
        match self {
            Status::NotFound => 0x01,
            Status::Exists => 0x02,
            Status::TooLarge => 0x03,
            Status::InvalidArguments => 0x04,
            Status::NotStored => 0x05,
            Status::NonNumeric => 0x06,
            Status::AuthFailure => 0x20,
            Status::UnknownCommand => 0x81,
            Status::OutOfMemory | Status::OutOfMemoryForNumber => 0x82,
            Status::WrongType => 0x84,
            Status::Busy => 0x85,
            Status::FewCopies | Status::Loading | Status::Unsaved => 0x86,
        }
    }

    /// The text in the body.
    pub fn text(self) -> &'static str {
        match self {
            Status::NotFound => "Not found",
            Status::Exists => "Data exists for key.",
            Status::TooLarge => "Too large.",
            Status::InvalidArguments => "Invalid arguments",
            Status::NotStored => "Not stored.",
            Status::NonNumeric => "Non-numeric server-side value for incr or decr",
            Status::AuthFailure => "Auth failure.",
            Status::UnknownCommand => "Unknown command",
            Status::OutOfMemory => "Out of memory allocating item",
            Status::OutOfMemoryForNumber => "Out of memory allocating new item",
            Status::WrongType => "The key holds a value that is not a string",
            Status::Busy => "Busy running a script",
            Status::FewCopies => "Not enough good replicas to write",
            Status::Loading => "Loading the dataset in memory",
            Status::Unsaved => "Unable to persist to disk",
        }
    }
}

/// The input is not a request of this protocol. The connection is closed without a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoMagic;

impl fmt::Display for NoMagic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no request of the memcached binary protocol")
    }
}

impl std::error::Error for NoMagic {}

/// A decoded request header.
struct Header {
    tag: Tag,
    key: usize,
    extras: usize,
    /// Total length of extras, key and value.
    body: usize,
    cas: Option<u64>,
}

impl Header {
    fn read(bytes: &[u8; HEADER]) -> Header {
        let [_, opcode, k0, k1, extras, _, _, _, b0, b1, b2, b3, o0, o1, o2, o3, cas @ ..] = *bytes;
        let cas = u64::from_be_bytes(cas);
        Header {
            tag: Tag { opcode, opaque: [o0, o1, o2, o3] },
            key: u16::from_be_bytes([k0, k1]).into(),
            extras: extras.into(),
            body: u32::from_be_bytes([b0, b1, b2, b3]) as usize,
            cas: (cas != 0).then_some(cas),
        }
    }

    /// Length of the value in bytes. Valid only for a header with consistent lengths.
    fn value(&self) -> usize {
        self.body - self.extras - self.key
    }
}

/// Parses the requests in the read buffer of one connection.
#[derive(Debug, Clone, Default)]
pub struct RequestParser {
    /// Number of bytes still to be skipped.
    skip: usize,
    missing: usize,
}

impl RequestParser {
    /// Creates a parser for a new connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Parses the request at the start of `buf`; returns it with its length in bytes.
    ///
    /// `Ok(None)` means that the request is incomplete: call again with the same bytes followed by more.
    /// After `Ok(Some(_))`, the next call must start after the request. After an error, the parser must not
    /// be used again.
    pub fn parse<'b>(
        &mut self,
        buf: &'b [u8],
        limits: &Limits,
    ) -> Result<Option<(Frame<'b>, usize)>, NoMagic> {
        if buf.is_empty() {
            return Ok(self.wait(1));
        }
        if self.skip > 0 {
            let len = self.skip.min(buf.len());
            self.skip -= len;
            return Ok(Some((IGNORED, len)));
        }
        if buf[0] != MAGIC {
            return Err(NoMagic);
        }
        let Some((bytes, rest)) = buf.split_first_chunk() else {
            return Ok(self.wait(HEADER - buf.len()));
        };
        let header = Header::read(bytes);
        let head = header.extras + header.key;
        let Some((extras, behind)) = rest.get(..head).map(|_| rest.split_at(header.extras)) else {
            return Ok(self.wait(head - rest.len()));
        };
        let (key, value) = behind.split_at(header.key);
        let plan = if head > header.body {
            Plan::Answer(Request::Broken(Status::UnknownCommand))
        } else if key.len() > MAX_KEY || header.body > MAX_BODY {
            Plan::BROKEN
        } else {
            plan(&header, extras, key, limits)
        };
        let (request, len) = match plan {
            Plan::Answer(request) => {
                self.skip = header.body.saturating_sub(head);
                (request, HEADER + head)
            }
            Plan::WithValue(make) => match value.get(..header.value()) {
                Some(value) => (make.request(&header, extras, key, value), HEADER + header.body),
                None => return Ok(self.wait(header.value() - value.len())),
            },
        };
        let quiet = is_quiet(header.tag.opcode);
        Ok(Some((Frame { tag: header.tag, quiet, request }, len)))
    }

    /// After `Ok(None)`: the minimum number of bytes that are missing from the request, bounded by
    /// [`Limits`].
    pub fn missing(&self) -> usize {
        self.missing
    }

    fn wait<T>(&mut self, missing: usize) -> Option<T> {
        self.missing = missing;
        None
    }
}

const IGNORED: Frame<'static> =
    Frame { tag: Tag { opcode: 0, opaque: [0; 4] }, quiet: true, request: Request::Ignored };

/// How to process a request, given its header.
enum Plan<'a> {
    /// Return this request and skip the rest of the body.
    Answer(Request<'a>),
    /// Wait for the value and build the request.
    WithValue(Make),
}

impl Plan<'_> {
    const BROKEN: Plan<'static> = Plan::Answer(Request::Broken(Status::InvalidArguments));
}

/// The requests that have a value.
#[derive(Clone, Copy)]
enum Make {
    Store(Verb),
    Authenticate,
}

impl Make {
    fn request<'a>(self, header: &Header, extras: &[u8], key: &'a [u8], data: &'a [u8]) -> Request<'a> {
        match self {
            Make::Authenticate => Request::Authenticate { mechanism: key, credentials: data },
            Make::Store(verb) => {
                let verb = match (verb, header.cas) {
                    (Verb::Add | Verb::Replace, Some(_)) => Verb::Set,
                    _ => verb,
                };
                let (flags, exptime) = (u32_at(extras, 0), u32_at(extras, 4));
                Request::Store { verb, key, flags, exptime, compare: header.cas, data }
            }
        }
    }
}

/// Decodes the opcode and checks that the lengths match it.
fn plan<'a>(header: &Header, extras: &[u8], key: &'a [u8], limits: &Limits) -> Plan<'a> {
    let (has_key, value, compare) = (!key.is_empty(), header.value(), header.cas);
    let (is_right, request) = match header.tag.opcode {
        0x00 | 0x09 | 0x0c | 0x0d => {
            let with_key = matches!(header.tag.opcode, 0x0c | 0x0d);
            (extras.is_empty() && has_key && value == 0, Request::Get { key, with_key })
        }
        0x01 | 0x11 => return store(Verb::Set, header, extras, key, limits),
        0x02 | 0x12 => return store(Verb::Add, header, extras, key, limits),
        0x03 | 0x13 => return store(Verb::Replace, header, extras, key, limits),
        0x0e | 0x19 => return store(Verb::Append, header, extras, key, limits),
        0x0f | 0x1a => return store(Verb::Prepend, header, extras, key, limits),
        0x04 | 0x14 => (extras.is_empty() && has_key && value == 0, Request::Delete { key, compare }),
        0x05 | 0x06 | 0x15 | 0x16 => {
            let decr = matches!(header.tag.opcode, 0x06 | 0x16);
            let (delta, initial) = (u64_at(extras, 0), u64_at(extras, 8));
            let exptime = u32_at(extras, 16);
            let create = (exptime != DO_NOT_CREATE).then_some((initial, exptime));
            (
                extras.len() == 20 && has_key && value == 0,
                Request::Arith { key, delta, decr, create, compare },
            )
        }
        0x07 | 0x17 => (header.body == 0, Request::Quit),
        0x08 | 0x18 => {
            let is_right = header.body == extras.len() && matches!(extras.len(), 0 | 4);
            (is_right, Request::FlushAll { exptime: u32_at(extras, 0) })
        }
        0x0a => (header.body == 0, Request::Noop),
        0x0b => (header.body == 0, Request::Version),
        0x10 => (extras.is_empty(), Request::Stats(Tokens::new(key))),
        0x1c..=0x1e | 0x23 | 0x24 => {
            let opcode = header.tag.opcode;
            let (with_value, with_key) = (opcode != 0x1c, matches!(opcode, 0x23 | 0x24));
            let exptime = u32_at(extras, 0);
            (extras.len() == 4 && has_key, Request::Touch { key, exptime, with_value, with_key })
        }
        0x20 => (header.body == 0, Request::ListMechanisms),
        0x21 if extras.is_empty() && has_key && value <= MAX_CREDENTIALS => {
            return Plan::WithValue(Make::Authenticate);
        }
        0x21 => return Plan::BROKEN,
        0x22 => (extras.is_empty() && has_key, Request::AuthenticateOn),
        _ => (true, Request::Unknown),
    };
    if is_right { Plan::Answer(request) } else { Plan::BROKEN }
}

fn store<'a>(verb: Verb, header: &Header, extras: &[u8], key: &'a [u8], limits: &Limits) -> Plan<'a> {
    let wanted = if matches!(verb, Verb::Append | Verb::Prepend) { 0 } else { 8 };
    if extras.len() != wanted || key.is_empty() {
        return Plan::BROKEN;
    }
    if !limits.item_fits(key.len(), u32_at(extras, 0), header.value()) {
        return Plan::Answer(Request::TooLarge { key, evict: verb == Verb::Set });
    }
    Plan::WithValue(Make::Store(verb))
}

/// Whether an opcode belongs to a quiet request.
fn is_quiet(opcode: u8) -> bool {
    matches!(opcode, 0x09 | 0x0d | 0x11..=0x1a | 0x1e | 0x24)
}

/// Reads a number at an offset in the extras; 0 if they are too short.
fn u32_at(extras: &[u8], at: usize) -> u32 {
    extras.get(at..).and_then(|from| from.first_chunk()).map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

fn u64_at(extras: &[u8], at: usize) -> u64 {
    extras.get(at..).and_then(|from| from.first_chunk()).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests;
