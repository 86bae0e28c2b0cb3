//! Signs that a file was not written in full. Such a file may be meant as it is, so a node starts with it. But a member is slower
//! to change its cluster by it: see `node/edits/hold.rs`.

/// The signs that any of a node's files shows.
#[derive(Clone, Copy, Default)]
pub(crate) struct Damage {
    /// It has nothing but comments.
    pub(crate) is_empty: bool,
    /// Its last line has no end.
    pub(crate) ends_within_line: bool,
}

impl Damage {
    /// These signs, and those of a file with this `text`.
    pub(crate) fn with(self, text: &[u8]) -> Damage {
        let is_blank = |line: &[u8]| matches!(line.trim_ascii(), [] | [b'#', ..]);
        let mut lines = text.split(|byte| *byte == b'\n');
        Damage {
            is_empty: self.is_empty || lines.clone().all(is_blank),
            ends_within_line: self.ends_within_line || !lines.next_back().is_none_or(is_blank),
        }
    }
}
