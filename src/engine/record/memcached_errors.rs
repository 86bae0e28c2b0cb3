//! Counts memcached's errors under the codes that RESP has for the same causes, so that one alert covers both protocols.
//!
//! The reply is all that is known of a request that another node or an upstream server has answered, so the code is read from
//! it. A miss, and a condition that does not hold, are no errors.

use crate::state::State;
use crate::state::stats::WorkerStats;
use shoal_protocol::memcache::binary::Status;

/// The first byte of a reply in the binary protocol, and the size of its header.
const REPLY_MAGIC: u8 = 0x81;
const HEADER_BYTES: usize = 24;
/// So much of a message is searched for its cause.
const MAX_MESSAGE_BYTES: usize = 512;

/// How errors begin in the text protocols.
const STARTS: [&[u8]; 7] =
    [b"SERVER_ERROR", b"CLIENT_ERROR", b"ERROR", b"MEMLIMIT_", b"BADCLASS", b"NOSPARE", b"SAME "];

/// Codes of RESP that a message may quote: those of routing, and those of a Redis upstream.
const QUOTED: [&str; 10] = [
    "OOM",
    "MISCONF",
    "NOREPLICAS",
    "UNKNOWN",
    "CLUSTERDOWN",
    "READONLY",
    "MASTERDOWN",
    "LOADING",
    "BUSY",
    "WRONGTYPE",
];

/// Parts of other messages, in lower case, and their codes.
const CAUSES: [(&str, &str); 14] = [
    ("out of memory", "OOM"),
    ("no memory", "OOM"),
    ("unable to persist", "MISCONF"),
    ("not enough good replicas", "NOREPLICAS"),
    ("may have run", "UNKNOWN"),
    ("read only", "READONLY"),
    ("loading the dataset", "LOADING"),
    ("busy running", "BUSY"),
    ("not a string", "WRONGTYPE"),
    ("the mode is changing", "TRYAGAIN"),
    ("permission denied", "NOPERM"),
    ("unauthenticated", "NOAUTH"),
    ("auth failure", "NOAUTH"),
    ("authentication failure", "WRONGPASS"),
];

/// Counts the `reply` to a request in database `db` if it is an error, and returns whether it is.
#[inline]
pub(crate) fn count(state: &State, stats: &WorkerStats, db: usize, reply: &[u8]) -> bool {
    let Some(message) = message(reply) else { return false };
    count_message(state, stats, db, message);
    true
}

#[cold]
fn count_message(state: &State, stats: &WorkerStats, db: usize, message: &[u8]) {
    let message = String::from_utf8_lossy(&message[..message.len().min(MAX_MESSAGE_BYTES)]);
    state.count_error_in(stats, db, format!("{} {message}", code(&message)).as_bytes(), false);
}

/// The text of a `reply` in either protocol, if it is an error.
#[inline]
pub(crate) fn message(reply: &[u8]) -> Option<&[u8]> {
    match reply {
        // VALUE, VA, HD, STORED, END and EN are nearly all replies.
        [] | [b'V' | b'H', ..] | [b'S', b'T', ..] | [b'E', b'N', ..] => None,
        [REPLY_MAGIC, _, _, _, _, _, 0, 0, ..] => None,
        [REPLY_MAGIC, _, _, _, _, _, high, low, ..] => {
            let outcomes = [Status::NotFound, Status::Exists, Status::NotStored].map(Status::code);
            reply.get(HEADER_BYTES..).filter(|_| !outcomes.contains(&u16::from_be_bytes([*high, *low])))
        }
        _ => STARTS.iter().any(|start| reply.starts_with(start)).then_some(reply),
    }
}

fn code(message: &str) -> &str {
    let quoted =
        message.split(|letter: char| !letter.is_ascii_alphabetic()).find(|word| QUOTED.contains(word));
    quoted.unwrap_or_else(|| {
        let message = message.to_ascii_lowercase();
        CAUSES.iter().find(|(part, _)| message.contains(part)).map_or("ERR", |(_, code)| code)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::memcache::Fault;

    fn code_of(reply: &[u8]) -> Option<&str> {
        message(reply).map(|message| code(str::from_utf8(message).unwrap()))
    }

    fn packet(status: Status) -> Vec<u8> {
        [&[REPLY_MAGIC, 0, 0, 0, 0, 0][..], &status.code().to_be_bytes(), &[0; 16], status.text().as_bytes()]
            .concat()
    }

    #[test]
    fn a_cause_has_one_code_in_all_protocols() {
        for (fault, status, code) in [
            (Fault::OutOfMemory, Status::OutOfMemory, "OOM"),
            (Fault::OutOfMemoryForNumber, Status::OutOfMemoryForNumber, "OOM"),
            (Fault::Unsaved, Status::Unsaved, "MISCONF"),
            (Fault::FewCopies, Status::FewCopies, "NOREPLICAS"),
            (Fault::Loading, Status::Loading, "LOADING"),
            (Fault::Busy, Status::Busy, "BUSY"),
            (Fault::WrongType, Status::WrongType, "WRONGTYPE"),
            (Fault::Unauthenticated, Status::AuthFailure, "NOAUTH"),
            (Fault::TooLarge, Status::TooLarge, "ERR"),
            (Fault::Unknown, Status::UnknownCommand, "ERR"),
        ] {
            assert_eq!([code_of(fault.line()), code_of(&packet(status))], [Some(code); 2], "{fault:?}");
        }
        assert_eq!(code_of(Fault::Forbidden.line()), Some("NOPERM"));
        assert_eq!(code_of(Fault::AuthenticationFailure.line()), Some("WRONGPASS"));
        assert_eq!(code_of(b"SERVER_ERROR MISCONF no disk; the command may have run\r\n"), Some("MISCONF"));
    }

    #[test]
    fn misses_and_failed_conditions_are_no_errors() {
        for reply in ["", "END\r\n", "EXISTS\r\n", "NOT_STORED\r\n", "7\r\n", "VA 5\r\nERROR\r\n"] {
            assert_eq!(code_of(reply.as_bytes()), None, "{reply}");
        }
        for status in [Status::NotFound, Status::Exists, Status::NotStored] {
            assert_eq!(code_of(&packet(status)), None);
        }
    }
}
