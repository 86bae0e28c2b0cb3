//! Functions shared by SCAN, HSCAN, SSCAN and ZSCAN: cursors, options, replies.

use super::error::{self, CmdError};
use super::parse::{self, is, operand};
use super::reply;
use crate::store::types::listpack::Element;
use crate::text::glob::Glob;
use crate::text::number::parse_u64_as_c;
use shoal_protocol::resp::{Args, Output};

/// The default of COUNT.
const COUNT: usize = 10;

/// The bits of a SCAN cursor that say how often keys had moved between partitions when it was made. The partition and
/// the position in it lie below them. All bits together fit into a double, as JavaScript and Lua need.
pub(crate) const MARKS: u64 = 0xFFF << 40;
/// The highest bit that still fits into a double. It is set once a move has made the scan start over.
pub(crate) const RESTARTED: u64 = 1 << 52;
/// The bits of the partition and the position in it.
pub(crate) const POSITION: u64 = (1 << 40) - 1;

/// The [`MARKS`] for a database that has had so many `moves`.
pub(crate) fn mark(moves: u64) -> u64 {
    if moves == 0 { 0 } else { (1 + moves % 0xFFF) << 40 }
}

/// Upper bits, chosen by `hash`, that make a cursor [outdated](is_outdated) after so many `moves`.
pub(crate) fn other_mark(moves: u64, hash: u64) -> u64 {
    RESTARTED | mark(moves % 0xFFF + 1 + hash % 0xFFE)
}

/// Whether a scan has to begin again, as its `cursor` was not made under this `mark`.
pub(crate) fn is_outdated(cursor: u64, mark: u64) -> bool {
    let is_marked = mark != 0 || cursor & !(MARKS | POSITION) == RESTARTED;
    is_marked && cursor != 0 && cursor & MARKS != mark
}

/// The partition at which a scan goes on; `None` if the `cursor` is beyond the last.
pub(crate) fn partition_at(cursor: u64) -> Option<u8> {
    u8::try_from((cursor & !(MARKS | RESTARTED)) >> 32).ok()
}

/// The options.
pub(crate) struct Options<'a> {
    /// Approximate number of elements to visit.
    pub(crate) count: usize,
    pattern: Option<Glob<&'a [u8]>>,
}

impl<'a> Options<'a> {
    /// Parses `[MATCH pattern] [COUNT count]` from argument `from` on. Other options are passed to `more`
    /// with their index, which `more` advances past their operands; it returns false for unknown options.
    pub(crate) fn parse(
        args: Args<'a>,
        from: usize,
        mut more: impl FnMut(&Args<'a>, &mut usize) -> Result<bool, CmdError>,
    ) -> Result<Self, CmdError> {
        let mut options = Options { count: COUNT, pattern: None };
        let mut at = from;
        while at < args.len() {
            if is(&args[at], "count") {
                options.count = match parse::int(operand(&args, &mut at)?)? {
                    ..1 => return Err(error::SYNTAX),
                    count => count as usize,
                };
            } else if is(&args[at], "match") {
                let pattern = operand(&args, &mut at)?;
                options.pattern = (pattern != b"*").then(|| Glob::new(pattern, false));
            } else if !more(&args, &mut at)? {
                return Err(if is(&args[at], "novalues") {
                    CmdError::new("ERR NOVALUES option can only be used in HSCAN")
                } else if is(&args[at], "noscores") {
                    CmdError::new("ERR NOSCORES option can only be used in ZSCAN")
                } else {
                    error::SYNTAX
                });
            }
            at += 1;
        }
        Ok(options)
    }

    /// Whether the name of an element matches the pattern.
    #[inline]
    pub(crate) fn accepts(&self, name: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|glob| glob.matches(name))
    }

    /// The pattern, unless it matches everything.
    pub(crate) fn pattern(&self) -> Option<&'a [u8]> {
        self.pattern.as_ref().map(|glob| *glob.pattern())
    }
}

/// The COUNT of a SCAN request, as far as its options are valid.
pub(crate) fn count(args: Args) -> usize {
    let given = (2..args.len().saturating_sub(1)).find(|at| is(&args[*at], "count"));
    let given = given.and_then(|at| parse::int(&args[at + 1]).ok()?.try_into().ok());
    given.unwrap_or(COUNT)
}

/// Parses a cursor.
pub(crate) fn cursor(arg: &[u8]) -> Result<u64, CmdError> {
    parse_u64_as_c(arg).ok_or(error::BAD_CURSOR)
}

/// Builds a reply. The cursor comes first but is known last.
pub struct Reply {
    elements: Output,
    len: usize,
}

impl Reply {
    /// Creates a reply without elements, in the protocol version of `out`.
    pub(crate) fn new(out: &Output) -> Reply {
        let mut elements = Output::new(out.proto);
        elements.bound();
        Reply { elements, len: 0 }
    }

    /// Adds an element.
    pub(crate) fn push(&mut self, element: Element<'_>) {
        reply::element(&mut self.elements, element);
        self.len += 1;
    }

    /// Adds an element written by `write`.
    pub(crate) fn push_with(&mut self, write: impl FnOnce(&mut Output)) {
        write(&mut self.elements);
        self.len += 1;
    }

    /// Sends the reply with the next cursor.
    pub(crate) fn send(self, out: &mut Output, next: u64) {
        self.send_with(out, itoa::Buffer::new().format(next).as_bytes());
    }

    /// Sends the reply with a cursor that is not a number.
    pub(crate) fn send_with(mut self, out: &mut Output, next: &[u8]) {
        out.array(2);
        out.bulk(next);
        out.array(self.len);
        out.append(&mut self.elements);
    }
}
