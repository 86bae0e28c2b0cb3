//! The answer to an attempt that has found nothing. It takes the place of a reply, and never reaches a client.

use shoal_protocol::resp::{Args, Limits, OwnedArgs, RequestParser};
use std::time::Duration;

/// No reply in RESP begins with this byte.
const MARK: u8 = 2;

/// The answer to an attempt that has found nothing to take.
pub(crate) struct Vain {
    /// The request to make from now on: XREAD has the ids that `$` stood for.
    pub(crate) request: OwnedArgs,
    /// The time after which it may succeed even if no key has changed.
    pub(crate) again: Option<Duration>,
}

impl Vain {
    /// The answer that says so.
    pub(crate) fn answer(request: Args, again: Option<Duration>) -> Vec<u8> {
        let again_ms = again.map_or(0, |again| again.as_millis().max(1) as u64);
        let mut answer = [&[MARK][..], &again_ms.to_le_bytes()].concat();
        request.write_request(&mut answer);
        answer
    }

    /// Whether `answer` says that the attempt has found nothing, and is not a reply.
    pub(crate) fn is(answer: &[u8]) -> bool {
        answer.first() == Some(&MARK)
    }

    /// Decodes `answer`; `None` if it is a reply.
    pub(crate) fn read(answer: &[u8]) -> Option<Vain> {
        let (again_ms, request) = answer.strip_prefix(&[MARK])?.split_first_chunk()?;
        let again =
            Some(Duration::from_millis(u64::from_le_bytes(*again_ms))).filter(|again| !again.is_zero());
        Some(Vain { request: read_request(request)?, again })
    }
}

/// Parses a request that this node has admitted before.
pub(crate) fn read_request(bytes: &[u8]) -> Option<OwnedArgs> {
    let mut parser = RequestParser::new();
    parser.parse(bytes, &Limits { max_bulk: bytes.len(), ..Limits::default() }).ok()??;
    Some(OwnedArgs::from(parser.args(bytes)))
}
