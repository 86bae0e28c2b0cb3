//! The protocol of ASP.NET's State Server: parses the heads of requests, and writes replies.
//!
//! It only resembles HTTP. A target begins with `%2f`, and a reply names no version before its status. Where Microsoft's
//! programs differ from the specification (MS-ASP), replies follow the programs, and requests may follow either.
//!
//! Invariant: a parser looks at each byte of a head a fixed number of times, however the head is cut.

use std::fmt;
use std::io::Write;

/// The longest request line with its headers.
pub const MAX_HEAD_BYTES: usize = 8 * 1024;
/// The longest lifetime of a session: a year.
pub const MAX_TIMEOUT_MINUTES: u32 = 525_600;
/// The lifetime of a session whose request names none.
pub const DEFAULT_TIMEOUT_MINUTES: u32 = 20;
/// The greatest lock cookie.
pub const MAX_COOKIE: u32 = i32::MAX as u32;

/// .NET counts time in ticks since the year 1.
const TICKS_PER_MS: i64 = 10_000;
const TICKS_AT_UNIX_EPOCH: i64 = 621_355_968_000_000_000;

/// A request line with its headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// Its length in bytes.
    pub len: usize,
    /// The length of the body that follows it.
    pub body_len: usize,
    /// What it asks for. The connection can go on after a request that makes no sense.
    pub request: Result<Request, BadRequest>,
}

/// A request about a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The decoded target, which names the application and the session.
    pub id: Vec<u8>,
    /// What to do.
    pub action: Action,
}

/// What a request does. Its cookie tells that the sender holds the session's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads the session.
    Get,
    /// Reads and locks it.
    Acquire,
    /// Ends the lock with this cookie.
    Release(u32),
    /// Stores the body, and ends the lock.
    Put {
        /// For how long the session lives after each request.
        timeout_minutes: u32,
        /// The cookie.
        cookie: Option<u32>,
        /// Whether it only reserves the identifier of a session that has not begun, unless that exists.
        is_uninitialized: bool,
    },
    /// Removes the session, which may be locked with this cookie.
    Delete(Option<u32>),
    /// Only renews its lifetime.
    Touch,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BadRequest {
    /// The head is longer than [`MAX_HEAD_BYTES`].
    HeadTooLong,
    /// The first line is not a verb, a target and a version.
    RequestLine,
    /// A header has no colon.
    Header,
    /// The length of the body is unreadable, is given twice, or is left to `Transfer-Encoding`.
    Length,
    /// The verb is unknown.
    Verb,
    /// This header has no number, or one out of range.
    Number(&'static str),
    /// A release has no cookie.
    NoCookie,
    /// It has a header that only browsers send. A web page must not reach sessions through its visitor's machine.
    FromBrowser,
}

impl fmt::Display for BadRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BadRequest::HeadTooLong => write!(f, "its headers are longer than {MAX_HEAD_BYTES} bytes"),
            BadRequest::RequestLine => {
                f.write_str("it does not begin with a verb, a target and HTTP's version")
            }
            BadRequest::Header => f.write_str("a header has no colon"),
            BadRequest::Length => f.write_str("the length of its body is not one number in Content-Length"),
            BadRequest::Verb => f.write_str("its verb is not GET, PUT, DELETE or HEAD"),
            BadRequest::Number(header) => write!(f, "{header} is not a number, or out of range"),
            BadRequest::NoCookie => f.write_str("it releases a lock without a LockCookie"),
            BadRequest::FromBrowser => f.write_str("it comes from a browser"),
        }
    }
}

impl std::error::Error for BadRequest {}

/// Finds the heads in a connection's input.
#[derive(Default)]
pub struct HeadParser {
    /// How much of the input has been searched.
    searched: usize,
    /// Where the first line ends, once that is known.
    first_line_len: Option<usize>,
}

impl HeadParser {
    /// The head at the start of `input`; `None` if it is incomplete, and then the next call must get the same bytes and
    /// more. After an error, nobody can tell where the next request begins.
    pub fn parse(&mut self, input: &[u8]) -> Result<Option<Head>, BadRequest> {
        let input = &input[..input.len().min(MAX_HEAD_BYTES)];
        while let Some(at) = memchr::memchr(b'\n', &input[self.searched..]) {
            self.searched += at + 1;
            let head = &input[..self.searched];
            match self.first_line_len {
                // The client of another protocol is told at once.
                None => self.first_line_len = request_line(head).map(|_| Some(head.len()))?,
                Some(len) if head.ends_with(b"\n\r\n") || head.ends_with(b"\n\n") => {
                    *self = HeadParser::default();
                    let ((verb, target), headers) =
                        (request_line(&head[..len])?, Headers::parse(&head[len..])?);
                    let request = headers.action(verb).map(|action| Request { id: decode(target), action });
                    return Ok(Some(Head {
                        len: head.len(),
                        body_len: headers.body_len.unwrap_or(0),
                        request,
                    }));
                }
                Some(_) => {}
            }
        }
        self.searched = input.len();
        if input.len() == MAX_HEAD_BYTES { Err(BadRequest::HeadTooLong) } else { Ok(None) }
    }
}

/// The verb and the target.
fn request_line(line: &[u8]) -> Result<(&[u8], &[u8]), BadRequest> {
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    match [words.next(), words.next(), words.next(), words.next()] {
        [Some(verb), Some(target), Some(version), None] if version.starts_with(b"HTTP/") => {
            Ok((verb, target))
        }
        _ => Err(BadRequest::RequestLine),
    }
}

/// Decodes a target as .NET decodes the value of a form.
fn decode(target: &[u8]) -> Vec<u8> {
    let target = if target.starts_with(b"//") { &target[1..] } else { target };
    let spaced: Vec<u8> = target.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    percent_encoding::percent_decode(&spaced).collect()
}

/// The headers that mean something.
#[derive(Default)]
struct Headers<'a> {
    body_len: Option<usize>,
    exclusive: &'a [u8],
    cookie: Option<&'a [u8]>,
    timeout: Option<&'a [u8]>,
    flags: Option<&'a [u8]>,
    is_from_browser: bool,
}

impl<'a> Headers<'a> {
    fn parse(lines: &'a [u8]) -> Result<Headers<'a>, BadRequest> {
        let mut headers = Headers::default();
        for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty()) {
            let colon = memchr::memchr(b':', line).ok_or(BadRequest::Header)?;
            let (name, value) = (line[..colon].trim_ascii(), line[colon + 1..].trim_ascii());
            // The specification has `Lock-Cookie` where the programs have `LockCookie`.
            let letters = name.iter().filter(|byte| **byte != b'-').map(u8::to_ascii_lowercase);
            match &*letters.collect::<Vec<u8>>() {
                b"contentlength" if headers.body_len.is_none() => {
                    headers.body_len = Some(digits(value).ok_or(BadRequest::Length)?);
                }
                b"contentlength" | b"transferencoding" => return Err(BadRequest::Length),
                b"exclusive" => headers.exclusive = value,
                b"lockcookie" => headers.cookie = Some(value),
                b"timeout" => headers.timeout = Some(value),
                b"extraflags" => headers.flags = Some(value),
                b"origin" | b"secfetchmode" => headers.is_from_browser = true,
                _ => {}
            }
        }
        Ok(headers)
    }

    fn action(&self, verb: &[u8]) -> Result<Action, BadRequest> {
        let number = |value: Option<&[u8]>, name, range: std::ops::RangeInclusive<u32>| {
            let read = |value| digits(value).filter(|number| range.contains(number));
            value.map(|value| read(value).ok_or(BadRequest::Number(name))).transpose()
        };
        let cookie = || number(self.cookie, "LockCookie", 0..=MAX_COOKIE);
        let is_exclusive = |word: &[u8]| self.exclusive.eq_ignore_ascii_case(word);
        Ok(match verb {
            _ if self.is_from_browser => return Err(BadRequest::FromBrowser),
            b"GET" if is_exclusive(b"acquire") => Action::Acquire,
            b"GET" if is_exclusive(b"release") => Action::Release(cookie()?.ok_or(BadRequest::NoCookie)?),
            b"GET" => Action::Get,
            b"PUT" => Action::Put {
                timeout_minutes: number(self.timeout, "Timeout", 1..=MAX_TIMEOUT_MINUTES)?
                    .unwrap_or(DEFAULT_TIMEOUT_MINUTES),
                cookie: cookie()?,
                is_uninitialized: number(self.flags, "ExtraFlags", 0..=MAX_COOKIE)?
                    .is_some_and(|flags| flags & 1 != 0),
            },
            b"DELETE" => Action::Delete(cookie()?),
            b"HEAD" => Action::Touch,
            _ => return Err(BadRequest::Verb),
        })
    }
}

fn digits<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok().filter(|_| text.iter().all(u8::is_ascii_digit))?.parse().ok()
}

/// A reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply<'a> {
    /// The request has been carried out.
    Done,
    /// The session that was asked for.
    Found {
        /// Whether the application has yet to begin it.
        is_uninitialized: bool,
        /// The cookie of the lock that the request has taken.
        cookie: Option<u32>,
        /// For how long it lives after each request.
        timeout_minutes: u32,
        /// Its bytes.
        body: &'a [u8],
    },
    /// Another request holds its lock.
    Locked {
        /// Since when, as Unix time in ms.
        since_ms: i64,
        /// For how long. By this a client decides to break the lock.
        age_ms: i64,
        /// The holder's cookie.
        cookie: u32,
    },
    /// There is no such session.
    NotFound,
    /// The request has failed, for whatever reason. A client takes any other status of failure for a missing session.
    BadRequest,
}

impl Reply<'_> {
    /// Appends it to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        let (status, headers, body) = match *self {
            Reply::Done => ("200 OK", [None; 3], &[][..]),
            Reply::Found { is_uninitialized, cookie, timeout_minutes, body } => {
                let headers = [
                    is_uninitialized.then_some(("ActionFlags", 1)),
                    cookie.map(|cookie| ("LockCookie", i64::from(cookie))),
                    Some(("Timeout", timeout_minutes.into())),
                ];
                ("200 OK", headers, body)
            }
            Reply::Locked { since_ms, age_ms, cookie } => {
                let ticks = since_ms.saturating_mul(TICKS_PER_MS).saturating_add(TICKS_AT_UNIX_EPOCH);
                let headers =
                    [("LockDate", ticks), ("LockAge", age_ms / 1000), ("LockCookie", cookie.into())];
                ("423 Locked", headers.map(Some), &[][..])
            }
            Reply::NotFound => ("404 Not Found", [None; 3], &[][..]),
            Reply::BadRequest => ("400 Bad Request", [None; 3], &[][..]),
        };
        // A client fails its first request unless the reply names a version of 2 or more.
        let _ = write!(out, "{status}\r\nX-AspNet-Version: 4.0.30319\r\n");
        for (name, value) in headers.into_iter().flatten() {
            let _ = write!(out, "{name}: {value}\r\n");
        }
        let _ = write!(out, "Cache-Control: private\r\nContent-Length: {}\r\n\r\n", body.len());
        out.extend_from_slice(body);
    }
}
