//! Why a call to a cache fails, and which error replies mean what.

use crate::state::keyspace::resharding::{SCRIPT_IS_RUNNING, UNSERVED};
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::Reply;
use std::fmt;
use std::sync::Arc;

/// The error of a computation, as all its callers get it.
pub(super) type Cause = Arc<dyn std::error::Error + Send + Sync>;

/// Why a call to a [`Cache`](super::Cache) has failed.
///
/// A write of one key has not taken effect, except perhaps after [`UnknownOutcome`](Error::UnknownOutcome),
/// [`TimedOut`](Error::TimedOut) and [`Stopped`](Error::Stopped).
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// No cache has this name.
    UnknownCache(String),
    /// The value cannot be encoded.
    Encode(Box<dyn std::error::Error + Send + Sync>),
    /// The stored value is not one of the requested type.
    Decode(Box<dyn std::error::Error + Send + Sync>),
    /// The key holds a list, a hash or another of Redis's collections.
    WrongType,
    /// The key has another version, or is gone.
    Conflict,
    /// Somebody else held the lock for all of the wait.
    Locked,
    /// The lock has run out or was broken, or its key was removed.
    LockLost,
    /// The memory of the cache or of the node is used up, and nothing may be evicted. The text says which.
    OutOfMemory(String),
    /// The node is still loading its data.
    Loading,
    /// The cluster cannot serve the request at present. The text says why.
    Unavailable(String),
    /// The write may or may not have taken effect. The text says why.
    UnknownOutcome(String),
    /// The directive `notify-keyspace-events` does not enable the events of changes.
    EventsOff,
    /// The node has refused the request, as with a tag that is too long. The text is its error reply.
    Refused(String),
    /// The node has stopped.
    Stopped,
    /// This process is a fork of the one that runs the node, and has none of its threads.
    Forked,
    /// The computation that this call has run or waited for has failed. Its error is here if it was given to
    /// [`get_or_compute_with`](crate::Cache::get_or_compute_with).
    ComputeFailed(Option<Cause>),
    /// The time of [`Options::max_wait`](super::Options::max_wait) has passed.
    TimedOut,
}

impl Error {
    /// The error that the node has answered with this `text`.
    pub(super) fn of_reply(text: &[u8]) -> Error {
        let code = ErrorCode::of(text);
        let text = String::from_utf8_lossy(text).into_owned();
        match code {
            ErrorCode::WrongType => Error::WrongType,
            ErrorCode::Conflict => Error::Conflict,
            ErrorCode::Locked => Error::Locked,
            ErrorCode::NotLocked => Error::LockLost,
            ErrorCode::OutOfMemory => Error::OutOfMemory(text),
            ErrorCode::Loading => Error::Loading,
            ErrorCode::Misconf if text.contains("may have run") => Error::UnknownOutcome(text),
            ErrorCode::ClusterDown
            | ErrorCode::Busy
            | ErrorCode::NoReplicas
            | ErrorCode::Misconf
            | ErrorCode::TryAgain => Error::Unavailable(text),
            ErrorCode::Unknown => Error::UnknownOutcome(text),
            // The nodes could not all be stopped for a change of the caches.
            ErrorCode::Generic if text.ends_with(UNSERVED) || text.ends_with(SCRIPT_IS_RUNNING) => {
                Error::Unavailable(text)
            }
            // The rest names a command that the caller has never heard of.
            _ if text.starts_with("ERR invalid expire time") => {
                Error::Refused("ERR invalid expire time: it must not be zero".into())
            }
            _ => Error::Refused(text),
        }
    }

    /// Whether the cache is at fault, and not the request.
    pub(super) fn is_outage(&self) -> bool {
        matches!(
            self,
            Error::Unavailable(_)
                | Error::UnknownOutcome(_)
                | Error::OutOfMemory(_)
                | Error::Loading
                | Error::Stopped
                | Error::TimedOut
        )
    }

    /// The error for a `reply` that is not the expected one.
    pub(super) fn unexpected(reply: Reply) -> Error {
        match reply {
            Reply::Error(text) => Error::of_reply(&text),
            _ => Error::UnknownOutcome("the reply has an unexpected form".into()),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Error::UnknownCache(name) => {
                return write!(
                    f,
                    "there is no cache named {name:?}: Node::open, a `cache` directive or CACHE SET defines one"
                );
            }
            Error::Encode(_) => "the value cannot be encoded",
            Error::Decode(_) => "the stored value does not have the requested type",
            Error::WrongType => "the key holds a collection, not a single value",
            Error::Conflict => "the key has another version",
            Error::Locked => "the key is locked",
            Error::LockLost => "the lock has run out or was ended",
            Error::Loading => "the node is loading its data",
            Error::EventsOff => "events need `notify-keyspace-events KA`",
            Error::Stopped => "the node has stopped",
            Error::Forked => "the node runs in the process from which this one was forked: start it after the fork instead",
            Error::ComputeFailed(_) => "the computation of the value has failed",
            Error::TimedOut => "the wait for the cache, or for another caller's computation, has timed out",
            Error::OutOfMemory(text)
            | Error::Unavailable(text)
            | Error::UnknownOutcome(text)
            | Error::Refused(text) => text,
        })
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Encode(source) | Error::Decode(source) => Some(&**source),
            Error::ComputeFailed(Some(source)) => Some(&**source),
            _ => None,
        }
    }
}
