//! Parses requests from the wire: lines, and the data blocks that some of them announce.
//!
//! The parser receives the unprocessed bytes of a connection. Between calls it remembers how far it has
//! searched for a line end and how many bytes it is waiting for, so a value that arrives in a thousand pieces
//! is scanned only once. After a rejected storage command it remembers how much data to skip, so that the
//! data is never executed as commands.
//!
//! Invariant: `scanned` and `needed` are relative to the start of the request, which is the start of the
//! buffer in every call.

use std::fmt;

use memchr::memchr;

use super::fault::Fault;
use super::key::MAX_KEY;
use super::text::{Head, Line, Request, parse_line};

/// The number of bytes without a line end after which a line that is not a list of keys is given up.
const MAX_UNFINISHED_LINE: usize = 2048;

/// Maximum length of such a line if it has arrived whole, without its line end: what memcached reads at once.
/// So a key that is too long is answered with an error, and only an endless line ends the connection.
const MAX_WHOLE_LINE: usize = 16 * 1024 - 2;

/// The overhead of an item in memcached, besides key and value: with CAS version, without client flags.
const ITEM_OVERHEAD: usize = 59;

/// The additional overhead of client flags other than 0.
const ITEM_FLAGS: usize = 4;

/// The size limits of a request, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of an item (memcached's `-I`): value and key plus 59 bytes, or 63 with client flags.
    pub max_item: usize,
    /// Maximum length of a line of `get`, `gets`, `gat` and `gats`, without its line end. Other lines are
    /// limited to 16 KiB, and to 2048 bytes while their line end has not arrived.
    pub max_line: usize,
}

impl Default for Limits {
    /// Items of 1 MiB, as in memcached, and lists of keys of 8 MiB.
    fn default() -> Self {
        Limits { max_item: 1024 * 1024, max_line: 8 * 1024 * 1024 }
    }
}

impl Limits {
    /// Whether an item is within memcached's item size limit. Lengths of key and value are in bytes.
    #[inline]
    pub fn item_fits(&self, key_len: usize, client_flags: u32, len: usize) -> bool {
        let flags = if client_flags == 0 { 0 } else { ITEM_FLAGS };
        len + ITEM_OVERHEAD + flags + key_len <= self.max_item
    }
}

/// An error after which the connection must be closed. The client gets no message, as in memcached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParseError {
    /// The line does not end within the limit.
    LineTooLong,
    /// An HTTP request, sent by a web browser or through one by an attacker.
    Http,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ParseError::LineTooLong => "command line too long",
            ParseError::Http => "HTTP request on a memcached port",
        })
    }
}

impl std::error::Error for ParseError {}

/// The (first) key of the request at the start of `buf` and the length of the request, if it is a complete,
/// ordinary read or write of items; `None` for anything else, valid or not. Nothing is validated: this is for
/// lookahead.
#[inline]
pub fn peek(buf: &[u8]) -> Option<(&[u8], usize)> {
    let end = memchr(b'\n', buf)?;
    let mut words = buf[..end].strip_suffix(b"\r")?.split(|&byte| byte == b' ');
    // The position of the length among the tokens after the key.
    let length_at = match words.next()? {
        b"get" | b"gets" | b"mg" => None,
        b"set" => Some(2),
        b"ms" => Some(0),
        _ => return None,
    };
    let key = words.next()?;
    let data = match length_at {
        None => 0,
        Some(at) => match words.nth(at)? {
            digits @ &[b'0'..=b'9', ..] if digits.len() < 10 => {
                digits.iter().fold(0, |len, digit| 10 * len + usize::from(digit & 15)) + 2
            }
            _ => return None,
        },
    };
    (end + 1 + data <= buf.len()).then_some((key, end + 1 + data))
}

/// Parses the requests in the read buffer of one connection.
#[derive(Debug, Clone, Default)]
pub struct RequestParser {
    /// Number of bytes known to contain no line end.
    scanned: usize,
    /// Minimum number of bytes in the buffer for the next attempt.
    needed: usize,
    /// Number of data bytes still to be skipped.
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
    #[inline]
    pub fn parse<'b>(
        &mut self,
        buf: &'b [u8],
        limits: &Limits,
    ) -> Result<Option<(Request<'b>, usize)>, ParseError> {
        if buf.len() < self.needed.max(1) {
            return Ok(self.wait(buf, self.needed.max(1)));
        }
        if self.skip > 0 {
            let len = self.skip.min(buf.len());
            self.skip -= len;
            return Ok(Some((Request::Ignored, len)));
        }
        let Some(end) = memchr(b'\n', &buf[self.scanned..]) else {
            return self.unfinished_line(buf, limits);
        };
        let end = self.scanned + end;
        if end > MAX_UNFINISHED_LINE {
            check_long_line(&buf[..end], MAX_WHOLE_LINE, limits)?;
        }
        self.scanned = 0;
        self.needed = 0;
        let line = buf[..end].strip_suffix(b"\r").unwrap_or(&buf[..end]);
        self.finish_line(parse_line(line), end + 1, buf, limits)
    }

    /// Whether the next bytes are the data of a refused request, which are reported as [`Request::Ignored`].
    #[inline]
    pub fn is_skipping(&self) -> bool {
        self.skip > 0
    }

    /// After `Ok(None)`: the minimum number of bytes that are missing from the request, bounded by
    /// [`Limits`]. If it is large, the caller should reserve that much before the next read.
    pub fn missing(&self) -> usize {
        self.missing
    }

    #[cold]
    fn unfinished_line<'b>(
        &mut self,
        buf: &'b [u8],
        limits: &Limits,
    ) -> Result<Option<(Request<'b>, usize)>, ParseError> {
        if buf.len() > MAX_UNFINISHED_LINE {
            check_long_line(buf, MAX_UNFINISHED_LINE, limits)?;
        }
        self.scanned = buf.len();
        Ok(self.wait(buf, buf.len() + 1))
    }

    fn wait<'b>(&mut self, buf: &'b [u8], needed: usize) -> Option<(Request<'b>, usize)> {
        self.needed = needed;
        self.missing = needed - buf.len();
        None
    }

    /// Builds the request from a line and, if it announced one, the data block at `start`.
    #[inline]
    fn finish_line<'b>(
        &mut self,
        line: Line<'b>,
        start: usize,
        buf: &'b [u8],
        limits: &Limits,
    ) -> Result<Option<(Request<'b>, usize)>, ParseError> {
        let (head, len) = match line {
            Line::Request(request) => return Ok(Some((request, start))),
            Line::Store { head, len } => (head, len),
            Line::Refused { fault, noreply, block } => {
                self.skip = block.map_or(0, |len| len + 2);
                return Ok(Some((refusal(fault, noreply), start)));
            }
            Line::Http => return Err(ParseError::Http),
        };
        if !item_fits(&head, len, limits) {
            self.skip = len + 2;
            let too_large =
                Request::TooLarge { key: head.key(), evict: head.evicts(), noreply: head.noreply() };
            return Ok(Some((too_large, start)));
        }
        let end = start + len + 2;
        if buf.len() < end {
            return Ok(self.wait(buf, end));
        }
        let (data, line_end) = buf[start..end].split_at(len);
        let request = match line_end {
            b"\r\n" => head.with_data(data),
            _ => refusal(Fault::BadDataChunk, head.noreply()),
        };
        Ok(Some((request, end)))
    }
}

/// The request that reports an error, or `Ignored` if the client asked for no reply.
fn refusal(fault: Fault, noreply: bool) -> Request<'static> {
    if noreply { Request::Ignored } else { Request::Invalid(fault) }
}

/// Whether the item of a storage command is within the size limit.
#[inline]
fn item_fits(head: &Head<'_>, len: usize, limits: &Limits) -> bool {
    // The length of the key matters only close to the limit.
    limits.item_fits(MAX_KEY, u32::MAX, len)
        || limits.item_fits(head.key().decoded_len(), head.client_flags(), len)
}

/// Rejects a line, or the beginning of one, that exceeds its maximum length: `max_command`, or that of a list
/// of keys.
fn check_long_line(line: &[u8], max_command: usize, limits: &Limits) -> Result<(), ParseError> {
    // memcached ignores at most this many.
    const MAX_LEADING_BLANKS: usize = 100;
    let blanks = line.iter().take(MAX_LEADING_BLANKS + 1).take_while(|&&byte| byte == b' ').count();
    let is_list =
        [&b"get "[..], b"gets ", b"gat ", b"gats "].iter().any(|name| line[blanks..].starts_with(name));
    let is_list = is_list && blanks <= MAX_LEADING_BLANKS;
    let longest = if is_list { limits.max_line } else { max_command };
    if line.len() <= longest { Ok(()) } else { Err(ParseError::LineTooLong) }
}

#[cfg(test)]
mod tests;
