//! Decodes the first word of an error in RESP, for errors that arrive as bytes: from another node, from a Redis, or through a
//! connection to this node. Callers match on the code and never on the text.
//!
//! A script can reply with any code. So a code must not decide whether a request that may be a script is sent again
//! (`routing/outcome.rs`).

/// The codes that some caller acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    Busy,
    ClusterDown,
    Conflict,
    /// `ERR`, which names no cause.
    Generic,
    ExecAbort,
    /// The name of an index or of an alias is in use.
    IndexNameTaken,
    Loading,
    Locked,
    Misconf,
    NoAuth,
    NoPerm,
    NoReplicas,
    NoScript,
    NotBusy,
    NotLocked,
    OutOfMemory,
    ReadOnly,
    TryAgain,
    Unknown,
    WrongPass,
    WrongType,
    /// Any other code, or none.
    Other,
}

impl ErrorCode {
    /// The code of an error with this `text`, which lacks the leading `-`.
    pub fn of(text: &[u8]) -> ErrorCode {
        let mut words = text.split(|byte| !byte.is_ascii_uppercase() && *byte != b'_');
        match words.next().unwrap_or_default() {
            b"BUSY" => ErrorCode::Busy,
            b"CLUSTERDOWN" => ErrorCode::ClusterDown,
            b"CONFLICT" => ErrorCode::Conflict,
            b"ERR" | b"ERROR" => ErrorCode::Generic,
            b"EXECABORT" => ErrorCode::ExecAbort,
            b"LOADING" => ErrorCode::Loading,
            b"LOCKED" => ErrorCode::Locked,
            b"MISCONF" => ErrorCode::Misconf,
            b"NOAUTH" => ErrorCode::NoAuth,
            b"NOPERM" => ErrorCode::NoPerm,
            b"NOREPLICAS" => ErrorCode::NoReplicas,
            b"NOSCRIPT" => ErrorCode::NoScript,
            b"NOTBUSY" => ErrorCode::NotBusy,
            b"NOTLOCKED" => ErrorCode::NotLocked,
            b"OOM" => ErrorCode::OutOfMemory,
            b"READONLY" => ErrorCode::ReadOnly,
            b"SEARCH_INDEX_EXISTS" | b"SEARCH_ALIAS_CONFLICT" => ErrorCode::IndexNameTaken,
            b"TRYAGAIN" => ErrorCode::TryAgain,
            b"UNKNOWN" => ErrorCode::Unknown,
            b"WRONGPASS" => ErrorCode::WrongPass,
            b"WRONGTYPE" => ErrorCode::WrongType,
            _ => ErrorCode::Other,
        }
    }

    /// The code of an encoded `reply`; `None` if that is no error.
    pub fn of_reply(reply: &[u8]) -> Option<ErrorCode> {
        reply.strip_prefix(b"-").map(ErrorCode::of)
    }

    /// Whether the cause is one that passes by itself.
    pub fn is_transient(self) -> bool {
        use ErrorCode::{Busy, ClusterDown, Loading, NoReplicas, TryAgain, Unknown};
        matches!(self, Busy | ClusterDown | Loading | NoReplicas | TryAgain | Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_is_the_whole_first_word() {
        for (reply, code) in [
            ("-BUSY Redis is busy\r\n", Some(ErrorCode::Busy)),
            ("-BUSYKEY Target key name already exists.\r\n", Some(ErrorCode::Other)),
            ("-LOADING\r\n", Some(ErrorCode::Loading)),
            ("-ERR OOM in a quote\r\n", Some(ErrorCode::Generic)),
            ("-\r\n", Some(ErrorCode::Other)),
            ("+UNKNOWN\r\n", None),
        ] {
            assert_eq!(ErrorCode::of_reply(reply.as_bytes()), code, "{reply}");
        }
    }
}
