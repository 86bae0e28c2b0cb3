//! Paths into a document, in Redis's dialect of JSONPath, which is not that of RFC 9535.

mod budget;
mod filter;
mod select;
mod syntax;

pub(crate) use budget::VISIT_NS;
pub use budget::{Budget, Forecast};

use super::{Json, Node};
use filter::Filter;
use shoal_base::ordered::CollectTree;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::fmt;

/// The maximum length of a path, in bytes.
const MAX_BYTES: usize = 1 << 20;
/// How deeply filters and their parentheses may be nested.
const MAX_NESTING: usize = 32;
/// The parsing of a path up to this length is not counted.
const SHORT_BYTES: usize = 1 << 10;

/// A parsed path.
#[derive(Clone, Debug)]
pub struct Path {
    steps: Vec<Segment>,
    is_legacy: bool,
    /// Its [`passes`]; none if it is static.
    passes: usize,
}

#[derive(Clone, Debug)]
enum Segment {
    Names(Vec<String>),
    Indexes(Vec<i64>),
    Slice {
        start: i64,
        end: i64,
        stride: usize,
    },
    All,
    /// The value itself and all within it. Another step follows.
    Descendants,
    Filter(Box<Filter>),
}

/// Why a path cannot be used.
#[derive(Clone, Debug, PartialEq)]
pub enum PathError {
    /// A legacy path's position counts the `$.` that it leaves out.
    Syntax {
        position: usize,
        expected: String,
    },
    NotUtf8,
    TooLong,
    TooDeep,
    RegexTooLarge,
    /// It has exceeded its [`Budget`].
    TooCostly,
    /// It needs at least so many bytes.
    NoMemory(usize),
}

impl PathError {
    /// The reply for [`PathError::TooCostly`].
    pub const TOO_COSTLY: &str = "ERR the path visits the values of the document too many times";
}

impl fmt::Display for PathError {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            PathError::Syntax { position: at, expected } => {
                write!(f, "Error occurred at position {at}, Error at position {at}: ")?;
                write!(f, "expected one of the following: {expected}")
            }
            PathError::NotUtf8 => f.write_str("the path is not UTF-8"),
            PathError::TooLong => write!(f, "the path is longer than {MAX_BYTES} bytes"),
            PathError::TooDeep => write!(f, "the path's filters are nested more than {MAX_NESTING} deep"),
            PathError::RegexTooLarge => f.write_str("the path's regular expressions are too large"),
            PathError::TooCostly => f.write_str(PathError::TOO_COSTLY.trim_start_matches("ERR ")),
            PathError::NoMemory(_) => f.write_str("the path needs more memory than there is"),
        }
    }
}

/// An estimate of how often `steps` may go over the same value.
fn passes(steps: &[Segment]) -> usize {
    /// A value is searched once for each of its ancestors that an earlier `..` has led to.
    const OF_DESCENDANTS: usize = 4;
    let of_union = |len: usize, distinct: usize| 1 + len - distinct + len / 16;
    steps.iter().rev().fold(1, |later: usize, step| match step {
        Segment::Names(names) if names.len() > 1 => {
            later.saturating_mul(of_union(names.len(), names.iter().collect_tree::<BTreeSet<_>>().len()))
        }
        Segment::Indexes(indexes) if indexes.len() > 1 => {
            // One that counts from the end may mean the same element as any other.
            let distinct: BTreeSet<_> = indexes.iter().filter(|index| **index >= 0).collect_tree();
            later.saturating_mul(of_union(indexes.len(), distinct.len().max(1)))
        }
        Segment::Descendants => later.saturating_mul(OF_DESCENDANTS),
        Segment::Filter(filter) => filter.passes().saturating_add(later - 1),
        _ => later,
    })
}

fn are_static(steps: &[Segment]) -> bool {
    steps.iter().all(|step| match step {
        Segment::Names(names) => names.len() == 1,
        Segment::Indexes(indexes) => indexes.len() == 1,
        _ => false,
    })
}

impl Path {
    /// About the most memory that a byte of a path takes when it is parsed, without regular expressions.
    pub const BYTES_PER_BYTE: usize = 64;

    /// Parses the only path of a read.
    pub fn parse(text: &[u8]) -> Result<Path, PathError> {
        Path::parse_within(text, &mut Budget::of_read())
    }

    pub fn parse_within(text: &[u8], budget: &mut Budget) -> Result<Path, PathError> {
        if text.len() > MAX_BYTES {
            return Err(PathError::TooLong);
        } else if text.len() > SHORT_BYTES {
            budget.parse(text.len() * Path::BYTES_PER_BYTE)?;
        }
        let is_legacy = Path::is_legacy_text(text);
        let steps = match str::from_utf8(text).map_err(|_| PathError::NotUtf8)? {
            "$" | "." => Vec::new(),
            text if !is_legacy => syntax::parse(text, budget)?,
            text => syntax::parse(&["$.", text.strip_prefix('.').unwrap_or(text)].concat(), budget)?,
        };
        Ok(Path { passes: if are_static(&steps) { 0 } else { passes(&steps) }, steps, is_legacy })
    }

    /// Whether `text` is a legacy path, valid or not.
    pub fn is_legacy_text(text: &[u8]) -> bool {
        !matches!(text, b"$" | [b'$', b'.' | b'[', ..])
    }

    /// False if the path with this `text` is surely [static](Path::is_static), or invalid.
    pub fn may_search(text: &[u8]) -> bool {
        text.iter().any(|byte| b"*?,:".contains(byte)) || text.windows(2).any(|pair| pair == b"..")
    }

    /// Whether the path has the older syntax, without `$`. Commands then reply with a single result.
    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// Whether each step is one name or one index, so that there is at most one match.
    pub fn is_static(&self) -> bool {
        are_static(&self.steps)
    }

    /// The path of the parent and the last name, if the path ends with one.
    pub fn split_name(mut self) -> Option<(Path, String)> {
        let Segment::Names(mut names) = self.steps.pop()? else { return None };
        Some((self, names.pop()?))
    }

    /// The matches, in order.
    pub fn select<'a>(
        &self,
        document: &'a Json,
        budget: &mut Budget,
    ) -> Result<SmallVec<Node<'a>, 1>, PathError> {
        let root = document.root();
        budget.begin(self, document);
        select::Search::new(root, budget).collect(&self.steps, root)
    }

    /// Visits the matches in order, each with its place (see [`Draft`](super::Draft)), while `visit` returns true.
    pub fn visit<'a>(
        &self,
        document: &'a Json,
        budget: &mut Budget,
        mut visit: impl FnMut(Node<'a>, &[usize]) -> bool,
    ) -> Result<(), PathError> {
        let root = document.root();
        budget.begin(self, document);
        select::Search::new(root, budget).run(&self.steps, root, &mut visit)
    }
}
