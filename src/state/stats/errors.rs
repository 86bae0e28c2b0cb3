//! Counts of error replies, by code.

use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Once this many codes are counted, further codes from scripts are counted together: scripts can make up any
/// number.
const MAX_CODES: usize = 128;
/// The code under which further codes from scripts are counted.
const OVERFLOW: &[u8] = b"ERRORSTATS_OVERFLOW";

/// The codes with which a write is refused for want of memory, a disk or replicas.
pub(crate) const REFUSALS: [&str; 3] = ["OOM", "MISCONF", "NOREPLICAS"];
/// The codes of requests that no node has answered.
pub(crate) const OUTAGES: [&str; 2] = ["CLUSTERDOWN", "UNKNOWN"];
/// What precedes the reason for which a whole transaction is refused.
pub(crate) const EXEC_REFUSED: &[u8] = b"EXECABORT Transaction discarded because of: ";

/// Whether an error has one of the [`REFUSALS`] as its code or as its reason.
pub(crate) fn refuses_write(text: &[u8]) -> bool {
    /// A reply that is too large is an OOM, too.
    const OF_REPLIES: [&[u8]; 2] = [b"the command has run", b"writing get response"];
    let text = text.strip_prefix(EXEC_REFUSED).unwrap_or(text);
    REFUSALS.iter().any(|code| matches!(text.strip_prefix(code.as_bytes()), Some([b' ', ..])))
        && OF_REPLIES.iter().all(|part| memchr::memmem::find(text, part).is_none())
}

/// Counts by code.
#[derive(Default)]
pub(crate) struct Errors {
    counts: Mutex<BTreeMap<Vec<u8>, u64>>,
}

impl Errors {
    /// Counts an error whose text begins with its code; `made_up` says whether a script may have made it up.
    pub(crate) fn count(&self, text: &[u8], made_up: bool) {
        let code = match text.iter().position(u8::is_ascii_whitespace) {
            Some(end) if end < 32 => &text[..end],
            _ => b"ERR",
        };
        self.add(code, 1, made_up);
    }

    /// Adds what a gateway has counted. Each one may bring other codes that scripts have made up.
    pub(super) fn add_of_gateway(&self, code: &[u8], more: u64) {
        self.add(code, more, !REFUSALS.iter().chain(&OUTAGES).any(|known| known.as_bytes() == code));
    }

    fn add(&self, code: &[u8], more: u64, made_up: bool) {
        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(code) {
            *count += more;
        } else if made_up && counts.len() >= MAX_CODES {
            *counts.entry(OVERFLOW.into()).or_default() += more;
        } else {
            counts.insert(code.into(), more);
        }
    }

    /// All codes with their counts.
    pub(crate) fn all(&self) -> Vec<(Vec<u8>, u64)> {
        self.counts.lock().iter().map(|(code, count)| (code.clone(), *count)).collect()
    }

    /// Removes all counts.
    pub(crate) fn reset(&self) {
        self.counts.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_some_errors_refuse_a_write() {
        use crate::engine::error::{FEW_COPIES, OOM, REPLY_TOO_LARGE, SYNTAX, exec_refused};
        assert!([OOM, FEW_COPIES, exec_refused(&OOM)].iter().all(|error| refuses_write(error.text())));
        assert!(![REPLY_TOO_LARGE, exec_refused(&SYNTAX)].iter().any(|error| refuses_write(error.text())));
        assert!(!refuses_write(b"OOMPH made up"));
    }

    #[test]
    fn codes_are_counted_up_to_a_number() {
        let errors = Errors::default();
        errors.count(b"WRONGTYPE Operation", false);
        errors.count(b"WRONGTYPE Operation", true);
        errors.count(b"nocode", true);
        errors.count(b"ERR\r\n-ERR made up", true);
        assert_eq!(errors.all(), [(b"ERR".to_vec(), 2), (b"WRONGTYPE".to_vec(), 2)]);
        (0..300).for_each(|n| errors.count(format!("{n} made up").as_bytes(), true));
        errors.count(b"1 made up", true);
        errors.count(b"NOAUTH of ours", false);
        let all = errors.all();
        let of = |code: &[u8]| all.iter().find(|(known, _)| known == code).map_or(0, |(_, count)| *count);
        assert_eq!((of(OVERFLOW), of(b"1"), of(b"NOAUTH"), of(b"299")), (300 - 126, 2, 1, 0));
        errors.reset();
        assert!(errors.all().is_empty());
    }
}
