//! Signs that a file was not written in full. Such a file may be meant as it is, so a node starts with it. But a member is slower
//! to change its cluster by it: see `node/edits/hold.rs`.

use super::encoding::to_text;
use super::id;
use super::table::{Id, Kind};

/// The signs that any of a node's files shows.
#[derive(Clone, Default)]
pub struct Damage {
    /// It has nothing but comments.
    pub is_empty: bool,
    /// The last lines that have no newline, and might have gone on.
    pub open_lines: Vec<OpenLine>,
}

/// What such a line sets.
#[derive(Clone)]
pub enum OpenLine {
    User(Vec<u8>),
    Cache(String),
    Directive(Id),
    /// It is in another program's syntax.
    Anything,
}

impl Damage {
    /// Adds the signs of a configuration or ACL file with this `text`.
    pub fn note(&mut self, text: &[u8]) {
        self.is_empty |= text.split(|byte| *byte == b'\n').all(is_blank);
        self.open_lines.extend(unended_line(text).and_then(OpenLine::of));
    }

    /// Adds the signs of a nutcracker.yml.
    pub(super) fn note_pools(&mut self, text: &[u8]) {
        self.open_lines.extend(unended_line(text).map(|_| OpenLine::Anything));
    }
}

impl OpenLine {
    fn of(line: &[u8]) -> Option<OpenLine> {
        if line.starts_with(b"-") {
            return Some(OpenLine::Anything);
        }
        let words = shoal_protocol::resp::words(line).unwrap_or_default();
        let (name, first) = (to_text(words.first()?), words.get(1)?);
        if name.eq_ignore_ascii_case("user") {
            return Some(OpenLine::User(first.clone()));
        }
        let (directive, last) = (Id::find(&name)?, to_text(words.last()?).to_ascii_lowercase());
        // No size goes on after `mb`, and no choice after its word. Later settings of a cache would be missed as removals.
        if directive == id::CACHE {
            let is_whole =
                last.starts_with("policy=") || last.starts_with("maxmemory=") && last.ends_with('b');
            return (!is_whole).then(|| OpenLine::Cache(to_text(first)));
        }
        let is_whole = match directive.row().kind {
            Kind::Bool => true,
            Kind::Enum(choices) => choices.iter().filter(|choice| choice.starts_with(&last)).count() == 1,
            Kind::Memory { .. } => last.ends_with('b'),
            _ => false,
        };
        (!is_whole).then_some(OpenLine::Directive(directive))
    }
}

fn unended_line(text: &[u8]) -> Option<&[u8]> {
    text.rsplit(|byte| *byte == b'\n').next().filter(|line| !is_blank(line)).map(<[u8]>::trim_ascii)
}

fn is_blank(line: &[u8]) -> bool {
    matches!(line.trim_ascii(), [] | [b'#', ..])
}
