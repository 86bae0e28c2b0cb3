//! What a [`Client`] needs to speak to a memcached: logging in, where replies end, and what they say.

use super::{Client, ClientError, shown};
use base64::prelude::{BASE64_STANDARD, Engine};
use shoal_protocol::memcache::MAX_KEY;
use shoal_protocol::resp::parse_u64;

/// No reply has a longer line.
const MAX_LINE_BYTES: usize = 8192;
/// The size of a header in the binary protocol.
pub(crate) const HEADER_BYTES: usize = 24;
const REPLY_MAGIC: u8 = 0x81;
const NOOP: u8 = 0x0a;
const SASL_AUTH: u8 = 0x21;
/// Statuses of the binary protocol.
pub(super) const AUTH_ERROR: u16 = 0x20;
const UNKNOWN_COMMAND: u16 = 0x81;

/// `key` as meta commands take it; `None` if they cannot.
pub(crate) fn meta_key(key: &[u8]) -> Option<Vec<u8>> {
    if is_plain_key(key) {
        return Some(key.to_vec());
    }
    let fits = (1..=MAX_KEY / 4 * 3).contains(&key.len());
    fits.then(|| format!("{} b", BASE64_STANDARD.encode(key)).into_bytes())
}

/// Whether `key` can be written into a line of the text protocol.
pub(crate) fn is_plain_key(key: &[u8]) -> bool {
    (1..=MAX_KEY).contains(&key.len()) && !key.iter().any(|byte| b" \r\n\0".contains(byte))
}

/// Whether a reply of the text protocol is an error.
pub(crate) fn is_error(reply: &[u8]) -> bool {
    [&b"ERROR"[..], b"CLIENT_ERROR ", b"SERVER_ERROR "].iter().any(|word| reply.starts_with(word))
}

/// An item in the reply to `get`.
pub(crate) struct Value<'a> {
    pub key: &'a [u8],
    pub flags: u32,
    pub data: &'a [u8],
    /// The item as it was sent.
    pub bytes: &'a [u8],
}

/// The items in a complete reply to `get`.
pub(crate) fn values(mut reply: &[u8]) -> impl Iterator<Item = Value<'_>> {
    std::iter::from_fn(move || {
        let (line, start) = line(reply).ok()??;
        let mut words = words(line.strip_prefix(b"VALUE ")?);
        let (key, flags, len) = (words.next()?, number(words.next())?, number(words.next())?);
        let bytes;
        (bytes, reply) = reply.split_at_checked(start + len as usize + 2)?;
        Some(Value { key, flags, data: &bytes[start..bytes.len() - 2], bytes })
    })
}

/// The reply to a meta command.
pub(crate) struct MetaReply<'a> {
    /// Its first word, such as `VA` or `EN`.
    pub code: &'a [u8],
    pub data: &'a [u8],
    line: &'a [u8],
}

impl<'a> MetaReply<'a> {
    /// The token of the flag with this `letter`.
    pub(crate) fn flag(&self, letter: u8) -> Option<&'a [u8]> {
        words(self.line).skip(1).find_map(|word| word.strip_prefix(&[letter]))
    }
}

/// Parses a complete reply to a meta command; `None` if it is an error.
pub(crate) fn meta(reply: &[u8]) -> Option<MetaReply<'_>> {
    let (line, start) = line(reply).ok()??;
    let code = words(line).next().filter(|code| code.len() == 2)?;
    Some(MetaReply { code, data: reply.get(start..reply.len() - 2).unwrap_or_default(), line })
}

fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b' ').filter(|word| !word.is_empty())
}

fn number(word: Option<&[u8]>) -> Option<u32> {
    parse_u64(word?)?.try_into().ok()
}

fn garbled(bytes: &[u8]) -> ClientError {
    ClientError::Garbled(format!("no reply to the request, but '{}'", shown(&bytes[..bytes.len().min(16)])))
}

/// The first line of `input`, and where the next begins; `None` if it is incomplete.
fn line(input: &[u8]) -> Result<Option<(&[u8], usize)>, ClientError> {
    match memchr::memchr(b'\n', &input[..input.len().min(MAX_LINE_BYTES)]) {
        Some(end) => Ok(Some((input[..end].strip_suffix(b"\r").ok_or_else(|| garbled(input))?, end + 1))),
        None if input.len() < MAX_LINE_BYTES => Ok(None),
        None => Err(garbled(input)),
    }
}

/// Where the data ends that begins at `start` and has the length in the word `len`; `None` if it is incomplete.
fn data_end(input: &[u8], start: usize, len: Option<&[u8]>) -> Result<Option<usize>, ClientError> {
    let end = start + number(len).ok_or_else(|| garbled(input))? as usize + 2;
    match input.get(end - 2..end) {
        None => Ok(None),
        Some(b"\r\n") => Ok(Some(end)),
        Some(_) => Err(ClientError::Garbled("a value of another length than it announces".into())),
    }
}

/// The length of the reply to `get` at the start of `input`, of which `scanned` bytes are known to be whole items.
pub(super) fn values_len(input: &[u8], scanned: &mut usize) -> Result<Option<usize>, ClientError> {
    loop {
        let rest = &input[*scanned..];
        let Some((line, next)) = line(rest)? else { return Ok(None) };
        let Some(item) = line.strip_prefix(b"VALUE ") else {
            return if line == b"END" || is_error(line) {
                Ok(Some(*scanned + next))
            } else {
                Err(garbled(line))
            };
        };
        let Some(end) = data_end(rest, next, words(item).nth(2))? else { return Ok(None) };
        *scanned += end;
    }
}

/// The length of the reply to `stats` at the start of `input`.
pub(super) fn stats_len(input: &[u8]) -> Result<Option<usize>, ClientError> {
    let mut len = 0;
    while let Some((line, next)) = line(&input[len..])? {
        len += next;
        if line == b"END" || is_error(line) {
            return Ok(Some(len));
        }
        if !line.starts_with(b"STAT ") {
            return Err(garbled(line));
        }
    }
    Ok(None)
}

/// The number with this `name` in the `reply` to `stats`.
pub(crate) fn stat(reply: &[u8], name: &[u8]) -> Option<i64> {
    let mut lines = reply.split(|byte| *byte == b'\n');
    let digits =
        lines.find_map(|line| line.strip_prefix(b"STAT ")?.strip_prefix(name)?.strip_prefix(b" "))?;
    str::from_utf8(digits.trim_ascii_end()).ok()?.parse().ok()
}

/// The length of the reply to any other request of the text protocol. It is an error, or its first word `is_expected`.
pub(super) fn line_len(input: &[u8], is_expected: fn(&[u8]) -> bool) -> Result<Option<usize>, ClientError> {
    let Some((line, next)) = line(input)? else { return Ok(None) };
    let mut words = words(line);
    match words.next() {
        Some(b"VA") if is_expected(b"VA") => data_end(input, next, words.next()),
        Some(word) if is_expected(word) || is_error(line) => Ok(Some(next)),
        _ => Err(garbled(line)),
    }
}

/// The length of the reply of the binary protocol at the start of `input`.
pub(super) fn binary_len(input: &[u8]) -> Result<Option<usize>, ClientError> {
    match *input {
        [magic, ..] if magic != REPLY_MAGIC => Err(garbled(input)),
        [_, _, _, _, _, _, _, _, a, b, c, d, ..] => {
            Ok(Some(HEADER_BYTES + u32::from_be_bytes([a, b, c, d]) as usize)
                .filter(|len| *len <= input.len()))
        }
        _ => Ok(None),
    }
}

/// The status of a complete reply of the binary protocol; 0 for success.
pub(crate) fn status(reply: &[u8]) -> u16 {
    u16::from_be_bytes([reply[6], reply[7]])
}

impl Client {
    /// Queues a request that does nothing, and that every memcached answers.
    pub(super) fn queue_memcached_check(&mut self, is_binary: bool) {
        if is_binary {
            self.output.extend([0x80, NOOP].into_iter().chain([0; HEADER_BYTES - 2]));
        } else {
            self.output.extend(b"version\r\n");
        }
    }

    /// Logs in with a password, or a user and a password: by SASL in the binary protocol, else as to `memcached -Y`.
    pub(super) async fn log_in_to_memcached(
        &mut self,
        login: &[Vec<u8>],
        is_binary: bool,
    ) -> Result<(), ClientError> {
        let (user, password) = match login {
            [] => return Ok(()),
            [password] => (&b"default"[..], password),
            [user, password, ..] => (&user[..], password),
        };
        if is_binary {
            let (mechanism, mut header) = (b"PLAIN", [0; HEADER_BYTES]);
            let body = [mechanism, &b"\0"[..], user, b"\0", password].concat();
            header[..4].copy_from_slice(&[0x80, SASL_AUTH, 0, mechanism.len() as u8]);
            header[8..12].copy_from_slice(&(body.len() as u32).to_be_bytes());
            self.output = [&header[..], &body].concat();
        } else {
            // A server that wants no password takes this for an item, which has expired. It must replace no other.
            let len = user.len() + 1 + password.len();
            let line = format!("set shoal-login-{:032x} 0 -1 {len}\r\n", fastrand::u128(..));
            self.output = [line.as_bytes(), user, b" ", password, b"\r\n"].concat();
        }
        self.send().await?;
        loop {
            let len =
                if is_binary { binary_len(&self.input)? } else { line(&self.input)?.map(|(_, len)| len) };
            match len {
                // A server that wants no password does not know SASL.
                Some(len)
                    if is_binary && matches!(status(&self.input), 0 | UNKNOWN_COMMAND)
                        || self.input.starts_with(b"STORED") =>
                {
                    self.consume(len);
                    return Ok(());
                }
                None if self.input.len() < MAX_LINE_BYTES => self.fill().await?,
                _ => return Err(ClientError::Refused(b"the user or password is not accepted".to_vec())),
            }
        }
    }
}
