//! Paths into a document, in Redis's dialect of JSONPath, which is not that of RFC 9535.

mod filter;
mod select;
mod syntax;

pub(crate) use select::Budget;

use super::{Json, Node};
use filter::Filter;
use std::fmt;

/// The maximum length of a path, in bytes.
const MAX_BYTES: usize = 1 << 20;
/// How deeply filters and their parentheses may be nested.
const MAX_NESTING: usize = 32;

/// A parsed path.
#[derive(Clone, Debug)]
pub(crate) struct Path {
    steps: Vec<Step>,
    is_legacy: bool,
}

#[derive(Clone, Debug)]
enum Step {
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
pub(crate) enum PathError {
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
            PathError::TooCostly => f.write_str("the path visits the values of the document too many times"),
        }
    }
}

impl Path {
    pub fn parse(text: &[u8]) -> Result<Path, PathError> {
        if text.len() > MAX_BYTES {
            return Err(PathError::TooLong);
        }
        let is_legacy = Path::is_legacy_text(text);
        let steps = match str::from_utf8(text).map_err(|_| PathError::NotUtf8)? {
            "$" | "." => Vec::new(),
            text if !is_legacy => syntax::parse(text)?,
            text => syntax::parse(&["$.", text.strip_prefix('.').unwrap_or(text)].concat())?,
        };
        Ok(Path { steps, is_legacy })
    }

    /// Whether `text` is a legacy path, valid or not.
    pub fn is_legacy_text(text: &[u8]) -> bool {
        !matches!(text, b"$" | [b'$', b'.' | b'[', ..])
    }

    /// Whether the path has the older syntax, without `$`. Commands then reply with a single result.
    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// Whether each step is one name or one index, so that there is at most one match.
    pub fn is_static(&self) -> bool {
        self.steps.iter().all(|step| match step {
            Step::Names(names) => names.len() == 1,
            Step::Indexes(indexes) => indexes.len() == 1,
            _ => false,
        })
    }

    /// The path of the parent and the last name, if the path ends with one.
    pub fn split_name(mut self) -> Option<(Path, String)> {
        let Step::Names(mut names) = self.steps.pop()? else { return None };
        Some((self, names.pop()?))
    }

    /// The matches, in order.
    pub fn select<'a>(&self, document: &'a Json, budget: &mut Budget) -> Result<Vec<Node<'a>>, PathError> {
        let mut matches = Vec::new();
        self.visit(document, budget, |node, _| {
            matches.push(node);
            true
        })?;
        Ok(matches)
    }

    /// Visits the matches in order, each with its place (see [`Draft`](super::Draft)), while `visit` returns true.
    pub fn visit<'a>(
        &self,
        document: &'a Json,
        budget: &mut Budget,
        mut visit: impl FnMut(Node<'a>, &[usize]) -> bool,
    ) -> Result<(), PathError> {
        let root = document.root();
        select::Search::new(root, budget).run(&self.steps, root, &mut visit)
    }
}
