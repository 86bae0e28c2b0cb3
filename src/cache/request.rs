//! Builds the requests of the typed API, and takes their replies apart.

use super::Error;
use shoal_protocol::resp::{OwnedArgs, Reply};
use std::time::Duration;

/// Longer times, such as [`Duration::MAX`], are shortened to this: a hundred years.
const MAX_MILLIS: u128 = 100 * 365 * 24 * 3600 * 1000;

/// The lifetime and the tags of a value that is written, and how `get_or_compute` deals with trouble.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Options {
    ttl: Option<Duration>,
    pub(super) tags: Vec<String>,
    pub(super) max_wait: Option<Duration>,
    pub(super) fails_open: bool,
}

impl Options {
    /// No tags, and the cache's default lifetime.
    pub fn new() -> Options {
        Options::default()
    }

    /// Sets the lifetime, which is rounded up to milliseconds and must not be zero. In a cache with a
    /// [time to idle](super::Settings::time_to_idle), a use of the key extends it to that time.
    pub fn ttl(self, ttl: Duration) -> Options {
        Options { ttl: Some(ttl), ..self }
    }

    /// Adds a tag.
    pub fn tag(mut self, tag: impl Into<String>) -> Options {
        self.tags.push(tag.into());
        self
    }

    /// Limits how long `get_or_compute` waits for the cache and for other callers, and again for its result to be stored.
    /// It then fails with [`Error::TimedOut`]. Its own computation has no limit.
    pub fn max_wait(self, limit: Duration) -> Options {
        Options { max_wait: Some(limit), ..self }
    }

    /// Has `get_or_compute` compute and return a value even if the cache is unavailable, loading, full or stopped, or
    /// [`max_wait`](Options::max_wait) has passed. Such a value is not stored, and a node still runs one such
    /// computation of a key at a time, for all callers that were waiting when it began.
    pub fn fail_open(self) -> Options {
        Options { fails_open: true, ..self }
    }
}

/// A command with its arguments.
pub(crate) struct Request(OwnedArgs);

impl Request {
    pub(crate) fn new(command: &str) -> Request {
        Request(OwnedArgs::new()).arg(command)
    }

    pub(crate) fn arg(mut self, arg: impl AsRef<[u8]>) -> Request {
        self.0.push(arg.as_ref());
        self
    }

    pub(crate) fn args(self, args: &[impl AsRef<[u8]>]) -> Request {
        args.iter().fold(self, Request::arg)
    }

    pub(super) fn number(self, number: impl itoa::Integer) -> Request {
        self.arg(itoa::Buffer::new().format(number))
    }

    pub(super) fn millis(self, time: Duration) -> Request {
        self.number(time.as_nanos().div_ceil(1_000_000).min(MAX_MILLIS))
    }

    /// Its first argument.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.0.as_args().get(1)
    }

    pub(super) fn options(mut self, options: &Options) -> Request {
        if let Some(ttl) = options.ttl {
            self = self.arg("PX").millis(ttl);
        }
        self.tags(&options.tags)
    }

    pub(super) fn tags(self, tags: &[String]) -> Request {
        if tags.is_empty() { self } else { self.arg("TAGS").number(tags.len()).args(tags) }
    }

    /// Appends it in RESP.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.0.as_args().write_request(out);
    }
}

pub(super) fn integer(reply: Reply) -> Result<i64, Error> {
    match reply {
        Reply::Int(number) => Ok(number),
        other => Err(Error::unexpected(other)),
    }
}

/// A string, or null.
pub(super) fn string(reply: Reply) -> Result<Option<Vec<u8>>, Error> {
    match reply {
        Reply::Bulk(bytes) => Ok(Some(bytes)),
        Reply::Null => Ok(None),
        other => Err(Error::unexpected(other)),
    }
}

pub(super) fn array(reply: Reply) -> Result<Vec<Reply>, Error> {
    match reply {
        Reply::Array(items) => Ok(items),
        other => Err(Error::unexpected(other)),
    }
}

pub(super) fn pair(reply: Reply) -> Result<[Reply; 2], Error> {
    array(reply)?.try_into().map_err(|items| Error::unexpected(Reply::Array(items)))
}

/// A key or a tag. Other clients may have written one that is not UTF-8.
pub(super) fn name(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
