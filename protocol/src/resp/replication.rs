//! Parses what a Redis or Valkey primary sends to a replica.
//!
//! [`SyncParser`] splits the bytes that follow PSYNC into the answer, the snapshot and the command stream.
//! [`StreamParser`] finds the commands and transactions in that stream, which may go on over several connections.
//!
//! Invariant: the result does not depend on how the bytes are cut, and an announced length allocates nothing.

use std::fmt;

use super::args::OwnedArgs;
use super::number::parse_u64;
use super::parse::{Limits, ParseError, RequestParser};

/// The length of a replication id, and of the mark that ends a diskless snapshot.
const ID_BYTES: usize = 40;
/// Maximum length of a line before the snapshot.
const MAX_LINE_BYTES: usize = 4096;

/// Bytes that no primary sends. The parser must not be used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncError {
    /// The answer to PSYNC is neither FULLRESYNC, CONTINUE nor an error.
    Answer,
    /// The line before the snapshot has neither a length nor a mark.
    SnapshotHeader,
    /// A command begins with this byte.
    NoCommand(u8),
    /// A command is malformed.
    Command(ParseError),
    /// MULTI inside a transaction, or EXEC outside.
    Nesting,
}

impl fmt::Display for SyncError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SyncError::Answer => f.write_str("the answer to PSYNC is neither FULLRESYNC nor CONTINUE"),
            SyncError::SnapshotHeader => f.write_str("the snapshot begins with neither a length nor a mark"),
            SyncError::NoCommand(byte) => write!(f, "a command begins with '{}'", byte.escape_ascii()),
            SyncError::Command(error) => write!(f, "{}", error.to_string().escape_debug()),
            SyncError::Nesting => f.write_str("MULTI and EXEC do not match"),
        }
    }
}

impl std::error::Error for SyncError {}

/// A piece of what follows PSYNC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncEvent<'a> {
    /// A line end, by which the primary shows that it is alive while it prepares the snapshot.
    KeepAlive,
    /// The primary has answered with this error.
    Refused(&'a [u8]),
    /// A snapshot follows, and then the stream.
    FullSync {
        /// The replication id.
        id: String,
        /// The offset of the last byte of the stream that the snapshot includes.
        offset: u64,
    },
    /// The stream goes on where it was asked for, under this replication id if there is a new one.
    Continue(Option<String>),
    /// The snapshot begins. Its length is unknown if it is diskless.
    SnapshotBegins(Option<u64>),
    /// The next bytes of the snapshot.
    Snapshot(&'a [u8]),
    /// The snapshot is complete.
    SnapshotEnds,
    /// The next bytes of the stream.
    Stream(&'a [u8]),
}

/// Splits what follows PSYNC on one connection.
#[derive(Debug, Default)]
pub struct SyncParser {
    expects: Expects,
}

#[derive(Debug, Default)]
enum Expects {
    #[default]
    Answer,
    Header,
    /// So many more bytes of the snapshot.
    Bytes(u64),
    /// The snapshot, up to this mark.
    Mark([u8; ID_BYTES]),
    Stream,
}

impl SyncParser {
    /// The event at the start of `buf`, and the number of bytes that it takes; `None` if more are needed.
    pub fn parse<'a>(&mut self, buf: &'a [u8]) -> Result<Option<(SyncEvent<'a>, usize)>, SyncError> {
        Ok(Some(match &mut self.expects {
            Expects::Answer | Expects::Header => return self.line(buf),
            Expects::Bytes(0) => {
                self.expects = Expects::Stream;
                (SyncEvent::SnapshotEnds, 0)
            }
            _ if buf.is_empty() => return Ok(None),
            Expects::Bytes(left) => {
                let len = usize::try_from(*left).map_or(buf.len(), |left| left.min(buf.len()));
                *left -= len as u64;
                (SyncEvent::Snapshot(&buf[..len]), len)
            }
            Expects::Mark(mark) if buf.starts_with(&mark[..]) => {
                self.expects = Expects::Stream;
                (SyncEvent::SnapshotEnds, ID_BYTES)
            }
            Expects::Mark(mark) => {
                // The last bytes may be the beginning of the mark.
                match memchr::memmem::find(buf, &mark[..]).unwrap_or(buf.len().saturating_sub(ID_BYTES - 1)) {
                    0 => return Ok(None),
                    len => (SyncEvent::Snapshot(&buf[..len]), len),
                }
            }
            Expects::Stream => (SyncEvent::Stream(buf), buf.len()),
        }))
    }

    fn line<'a>(&mut self, buf: &'a [u8]) -> Result<Option<(SyncEvent<'a>, usize)>, SyncError> {
        let is_answer = matches!(self.expects, Expects::Answer);
        let error = if is_answer { SyncError::Answer } else { SyncError::SnapshotHeader };
        let Some(end) = memchr::memchr(b'\n', &buf[..buf.len().min(MAX_LINE_BYTES)]) else {
            return if buf.len() < MAX_LINE_BYTES { Ok(None) } else { Err(error) };
        };
        let event = match buf[..end].strip_suffix(b"\r").unwrap_or(&buf[..end]) {
            [] => Some(SyncEvent::KeepAlive),
            [b'-', text @ ..] => Some(SyncEvent::Refused(text)),
            [b'+', text @ ..] if is_answer => self.answer(text),
            [b'$', text @ ..] if !is_answer => self.header(text),
            _ => None,
        };
        Ok(Some((event.ok_or(error)?, end + 1)))
    }

    fn answer(&mut self, text: &[u8]) -> Option<SyncEvent<'static>> {
        let id = |word: &[u8]| {
            let is_id = word.len() == ID_BYTES && word.iter().all(u8::is_ascii_alphanumeric);
            is_id.then(|| String::from_utf8_lossy(word).into_owned())
        };
        let words: Vec<&[u8]> = text.split(|byte| *byte == b' ').collect();
        let (event, expects) = match words[..] {
            [b"FULLRESYNC", name, offset] => {
                let offset = parse_u64(offset).filter(|offset| i64::try_from(*offset).is_ok())?;
                (SyncEvent::FullSync { id: id(name)?, offset }, Expects::Header)
            }
            [b"CONTINUE"] => (SyncEvent::Continue(None), Expects::Stream),
            [b"CONTINUE", name] => (SyncEvent::Continue(Some(id(name)?)), Expects::Stream),
            _ => return None,
        };
        self.expects = expects;
        Some(event)
    }

    fn header(&mut self, text: &[u8]) -> Option<SyncEvent<'static>> {
        if let Some(mark) = text.strip_prefix(b"EOF:") {
            self.expects = Expects::Mark(mark.try_into().ok()?);
            return Some(SyncEvent::SnapshotBegins(None));
        }
        let len = parse_u64(text)?;
        self.expects = Expects::Bytes(len);
        Some(SyncEvent::SnapshotBegins(Some(len)))
    }
}

/// What a replica applies as a whole: a command, or the commands between MULTI and EXEC.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Unit {
    /// The commands, without MULTI and EXEC. Each has a name.
    pub commands: Vec<OwnedArgs>,
    /// By how much it advances the replication offset.
    pub bytes: u64,
}

/// Finds the [`Unit`]s in the command stream.
#[derive(Debug, Default)]
pub struct StreamParser {
    parser: RequestParser,
    input: Vec<u8>,
    /// How many bytes of `input` have been parsed.
    parsed: usize,
    /// The transaction whose EXEC is yet to come.
    open: Option<Unit>,
}

impl StreamParser {
    /// Adds the next bytes of the stream.
    pub fn feed(&mut self, bytes: &[u8]) {
        if self.parsed > 0 {
            // A new buffer, as the last command may have been huge.
            self.input = self.input[std::mem::take(&mut self.parsed)..].to_vec();
            self.parser.shrink();
        }
        self.input.extend_from_slice(bytes);
    }

    /// The next unit; `None` if more bytes are needed.
    pub fn parse(&mut self) -> Result<Option<Unit>, SyncError> {
        let limits = Limits { max_bulk: u32::MAX as usize, ..Limits::default() };
        loop {
            let rest = &self.input[self.parsed..];
            let (command, len) = match rest.first() {
                None => return Ok(None),
                Some(b'\r' | b'\n') => (None, 1),
                Some(b'*') => match self.parser.parse(rest, &limits).map_err(SyncError::Command)? {
                    Some(parsed) => {
                        (Some(self.parser.args(rest)).filter(|args| !args.is_empty()), parsed.consumed)
                    }
                    None => return Ok(None),
                },
                Some(other) => return Err(SyncError::NoCommand(*other)),
            };
            self.parsed += len;
            let is = |name: &[u8]| command.is_some_and(|args| args[0].eq_ignore_ascii_case(name));
            let (begins, ends, was_open) = (is(b"multi"), is(b"exec"), self.open.is_some());
            if begins && was_open || ends && !was_open {
                return Err(SyncError::Nesting);
            }
            let unit = self.open.get_or_insert_default();
            unit.bytes += len as u64;
            unit.commands.extend(command.filter(|_| !begins && !ends).map(OwnedArgs::from));
            if ends || !begins && !was_open {
                return Ok(self.open.take());
            }
        }
    }
}

#[cfg(test)]
mod tests;
