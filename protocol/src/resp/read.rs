//! Parses RESP2 and RESP3 replies: from other nodes, for embedding programs, and in tests. The type bytes
//! distinguish the versions.
//!
//! Most replies that a node reads are only forwarded. For these, [`FrameScanner`] finds the end of a reply
//! without allocation or recursion, scanning every byte only once, however the reply is split.
//! [`Reply::decode`] converts a complete reply to a value.
//!
//! The `redis-protocol` crate, which decodes the RESP2 replies that `server/forward` merges, does not suffice
//! here: its maps and sets are hash tables, which lose the order of a reply, and its recursion is as deep as
//! the peer nests arrays. The tests compare its frames with these.
//!
//! Invariant: an announced length alone never causes an allocation; nesting beyond [`Reply::MAX_DEPTH`] is
//! rejected.

use std::fmt;

use super::number::parse_i64;
use super::parse::short_number;
use super::write::Output;

/// A reply. Attributes, which precede a reply, are ignored.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// A status, for example `OK`.
    Simple(Vec<u8>),
    /// An error: a code, a space and the message.
    Error(Vec<u8>),
    /// An integer.
    Int(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// A null value in any of its three representations.
    Null,
    /// An array.
    Array(Vec<Reply>),
    /// A map as pairs, in the order of the reply.
    Map(Vec<(Reply, Reply)>),
    /// A set, in the order of the reply.
    Set(Vec<Reply>),
    /// A push message, which is not the reply to a request.
    Push(Vec<Reply>),
    /// A floating-point number.
    Double(f64),
    /// A boolean.
    Bool(bool),
    /// The digits of an arbitrarily large integer.
    BigNumber(Vec<u8>),
    /// A verbatim string and its format, `txt` or `mkd`.
    Verbatim([u8; 3], Vec<u8>),
}

/// A protocol error in a reply. The connection cannot be used any longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyError {
    /// The reply begins with this byte, which is not a type.
    UnknownType(u8),
    /// A count, length or value is not a number or is implausibly large.
    InvalidNumber,
    /// A CR without LF in a line, or a missing line end after a string.
    MissingLineEnd,
    /// A boolean other than `t` and `f`, or a verbatim string without a format.
    InvalidValue,
    /// The nesting exceeds [`Reply::MAX_DEPTH`].
    TooDeep,
}

impl fmt::Display for ReplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReplyError::UnknownType(byte) => write!(f, "a reply of the unknown type {:?}", char::from(*byte)),
            ReplyError::InvalidNumber => f.write_str("a reply with an invalid number"),
            ReplyError::MissingLineEnd => f.write_str("a reply with a missing line end"),
            ReplyError::InvalidValue => f.write_str("a reply with an invalid value"),
            ReplyError::TooDeep => f.write_str("a reply nested too deeply"),
        }
    }
}

impl std::error::Error for ReplyError {}

/// The length in bytes of the reply at the start of `buf`, including its attributes; `None` if it is
/// incomplete.
///
/// Values are validated only as far as needed to find the end.
pub fn frame_len(buf: &[u8]) -> Result<Option<usize>, ReplyError> {
    FrameScanner::new().scan(buf)
}

/// Finds the end of a reply that arrives in pieces.
#[derive(Debug, Clone)]
pub struct FrameScanner {
    /// Offset of the next byte to scan, from the start of the reply.
    pos: usize,
    /// Number of bytes after `pos` that are known to contain no line end.
    scanned: usize,
    /// Number of replies still to be skipped, including the elements of aggregates whose header has been
    /// read.
    pending: usize,
}

impl Default for FrameScanner {
    fn default() -> Self {
        Self::new()
    }
}

impl FrameScanner {
    /// Creates a scanner for a new reply.
    pub fn new() -> Self {
        FrameScanner { pos: 0, scanned: 0, pending: 1 }
    }

    /// The length of the reply at the start of `buf`, as returned by [`frame_len`]. After `Ok(None)`, the
    /// next call must pass the same bytes followed by more; after `Ok(Some(_))`, the scanner is ready for the
    /// next reply. After an error, the scanner must not be used again.
    pub fn scan(&mut self, buf: &[u8]) -> Result<Option<usize>, ReplyError> {
        while self.pending > 0 {
            let Some(head) = Head::read(buf, self.pos, &mut self.scanned)? else { return Ok(None) };
            let end = match head.shape {
                Shape::Line | Shape::Null => head.next,
                Shape::Bytes(len) => head.next.checked_add(len + 2).ok_or(ReplyError::InvalidNumber)?,
                Shape::Elements(count) => {
                    self.pending = self.pending.checked_add(count).ok_or(ReplyError::InvalidNumber)?;
                    head.next
                }
            };
            if end > buf.len() {
                return Ok(None);
            }
            if matches!(head.shape, Shape::Bytes(_)) && buf[end - 2..end] != *b"\r\n" {
                return Err(ReplyError::MissingLineEnd);
            }
            // Attributes precede a reply and do not count as one.
            if head.kind != b'|' {
                self.pending -= 1;
            }
            self.pos = end;
            self.scanned = 0;
        }
        let len = self.pos;
        *self = Self::new();
        Ok(Some(len))
    }
}

/// The first line of a reply.
struct Head<'a> {
    kind: u8,
    /// The line without its type byte and line end.
    text: &'a [u8],
    shape: Shape,
    /// Offset after the line.
    next: usize,
}

/// The data that follows the first line of a reply.
enum Shape {
    /// Nothing.
    Line,
    /// Nothing, because the value is null.
    Null,
    /// This many bytes and a line end.
    Bytes(usize),
    /// This many replies.
    Elements(usize),
}

impl<'a> Head<'a> {
    /// Parses the line at `pos`, of which `scanned` bytes are known to contain no line end.
    #[inline]
    fn read(buf: &'a [u8], pos: usize, scanned: &mut usize) -> Result<Option<Head<'a>>, ReplyError> {
        let Some(&kind) = buf.get(pos) else { return Ok(None) };
        let counted = matches!(kind, b'$' | b'*' | b'%' | b'~' | b'>' | b'=' | b'!' | b'|');
        if counted && let Some((number, next)) = short_number(buf, pos + 1) {
            let text = &buf[pos + 1..next - 2];
            return Ok(Some(Head { kind, text, shape: Shape::of(kind, number as i64)?, next }));
        }
        if !counted && !matches!(kind, b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(') {
            return Err(ReplyError::UnknownType(kind));
        }
        let line = &buf[pos + 1..];
        let Some(found) = memchr::memchr(b'\r', line.get(*scanned..).unwrap_or_default()) else {
            *scanned = line.len();
            return Ok(None);
        };
        *scanned += found;
        let end = *scanned;
        match line.get(end + 1) {
            None => return Ok(None),
            Some(b'\n') => {}
            Some(_) => return Err(ReplyError::MissingLineEnd),
        }
        let text = &line[..end];
        let next = pos + 1 + end + 2;
        let shape = match kind {
            _ if counted => Shape::of(kind, parse_i64(text).ok_or(ReplyError::InvalidNumber)?)?,
            b'_' => Shape::Null,
            _ => Shape::Line,
        };
        Ok(Some(Head { kind, text, shape, next }))
    }
}

impl Shape {
    #[inline]
    fn of(kind: u8, number: i64) -> Result<Shape, ReplyError> {
        if number == -1 && matches!(kind, b'$' | b'*') {
            return Ok(Shape::Null);
        }
        // No reply has more than 32 bits' worth of elements or bytes, and the sums cannot overflow.
        let number = u32::try_from(number).map_err(|_| ReplyError::InvalidNumber)? as usize;
        Ok(match kind {
            b'$' | b'!' | b'=' => Shape::Bytes(number),
            b'%' | b'|' => Shape::Elements(number * 2),
            _ => Shape::Elements(number),
        })
    }
}

impl Reply {
    /// Maximum nesting depth of a decoded reply.
    pub const MAX_DEPTH: usize = 256;

    /// Decodes the reply at the start of `buf` and returns it with its length in bytes; `None` if it is
    /// incomplete.
    pub fn decode(buf: &[u8]) -> Result<Option<(Reply, usize)>, ReplyError> {
        let Some(len) = frame_len(buf)? else { return Ok(None) };
        let mut pos = 0;
        let reply = decode(&buf[..len], &mut pos, 0)?;
        debug_assert_eq!(pos, len);
        Ok(Some((reply, len)))
    }

    /// Writes the reply in the protocol version of `out`.
    pub fn write(&self, out: &mut Output) {
        let all = |replies: &[Reply], out: &mut Output| replies.iter().for_each(|reply| reply.write(out));
        match self {
            Reply::Simple(text) => out.simple(text),
            Reply::Error(text) => out.error(text),
            Reply::Int(value) => out.int(*value),
            Reply::Bulk(value) => out.bulk(value),
            Reply::Null => out.null(),
            Reply::Array(replies) => {
                out.array(replies.len());
                all(replies, out);
            }
            Reply::Map(pairs) => {
                out.map(pairs.len());
                for (key, value) in pairs {
                    key.write(out);
                    value.write(out);
                }
            }
            Reply::Set(replies) => {
                out.set(replies.len());
                all(replies, out);
            }
            Reply::Push(replies) => {
                out.push(replies.len());
                all(replies, out);
            }
            Reply::Double(value) => out.double(*value),
            Reply::Bool(value) => out.bool(*value),
            Reply::BigNumber(digits) => out.big_number(digits),
            Reply::Verbatim(format, text) => out.verbatim(*format, text),
        }
    }
}

/// Decodes the reply at `pos` in `frame`, which must contain all of it.
fn decode(frame: &[u8], pos: &mut usize, depth: usize) -> Result<Reply, ReplyError> {
    let head = head(frame, pos)?;
    match head.shape {
        Shape::Line => line(&head),
        Shape::Null => Ok(Reply::Null),
        Shape::Bytes(len) => bytes(frame, pos, head.kind, len),
        Shape::Elements(_) if depth == Reply::MAX_DEPTH => Err(ReplyError::TooDeep),
        Shape::Elements(count) => {
            // The frame contains all elements, so the allocation is bounded by the received bytes.
            if head.kind == b'%' {
                let mut pairs = Vec::with_capacity(count / 2);
                for _ in 0..count / 2 {
                    let key = decode(frame, pos, depth + 1)?;
                    pairs.push((key, decode(frame, pos, depth + 1)?));
                }
                return Ok(Reply::Map(pairs));
            }
            let mut replies = Vec::with_capacity(count);
            for _ in 0..count {
                replies.push(decode(frame, pos, depth + 1)?);
            }
            match head.kind {
                b'*' => Ok(Reply::Array(replies)),
                b'~' => Ok(Reply::Set(replies)),
                b'>' => Ok(Reply::Push(replies)),
                other => Err(ReplyError::UnknownType(other)),
            }
        }
    }
}

/// The first line of the reply at `pos`, after skipping its attributes.
fn head<'a>(frame: &'a [u8], pos: &mut usize) -> Result<Head<'a>, ReplyError> {
    loop {
        let head = Head::read(frame, *pos, &mut 0)?.ok_or(ReplyError::InvalidValue)?;
        *pos = head.next;
        let Shape::Elements(count) = head.shape else { return Ok(head) };
        if head.kind != b'|' {
            return Ok(head);
        }
        let mut scanner = FrameScanner { pending: count, ..FrameScanner::new() };
        let rest = frame.get(*pos..).unwrap_or_default();
        *pos += scanner.scan(rest)?.ok_or(ReplyError::InvalidValue)?;
    }
}

fn line(head: &Head) -> Result<Reply, ReplyError> {
    Ok(match head.kind {
        b'+' => Reply::Simple(head.text.to_vec()),
        b'-' => Reply::Error(head.text.to_vec()),
        b':' => Reply::Int(parse_i64(head.text).ok_or(ReplyError::InvalidNumber)?),
        b',' => {
            let text = std::str::from_utf8(head.text).map_err(|_| ReplyError::InvalidNumber)?;
            Reply::Double(text.parse().map_err(|_| ReplyError::InvalidNumber)?)
        }
        b'(' => Reply::BigNumber(head.text.to_vec()),
        _ => match head.text {
            b"t" => Reply::Bool(true),
            b"f" => Reply::Bool(false),
            _ => return Err(ReplyError::InvalidValue),
        },
    })
}

fn bytes(frame: &[u8], pos: &mut usize, kind: u8, len: usize) -> Result<Reply, ReplyError> {
    let rest = frame.get(*pos..).unwrap_or_default();
    let value = rest.get(..len).ok_or(ReplyError::InvalidValue)?;
    *pos += len + 2;
    match (kind, value) {
        (b'$', value) => Ok(Reply::Bulk(value.to_vec())),
        (b'!', value) => Ok(Reply::Error(value.to_vec())),
        (_, [a, b, c, b':', text @ ..]) => Ok(Reply::Verbatim([*a, *b, *c], text.to_vec())),
        _ => Err(ReplyError::InvalidValue),
    }
}

#[cfg(test)]
mod tests;
