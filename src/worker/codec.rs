//! The protocol of a connection, and how far its input has been parsed.
//!
//! The port determines the protocol, as requests alone do not always tell RESP from memcached's text
//! protocol.

use super::prefetch::Ahead;
use super::run_memcache::Reader;
use super::{run_memcache, run_resp};
use crate::engine::admit::users;
use crate::engine::client::Client;
use crate::engine::context::{Flow, RequestContext};
use shoal_protocol::resp::RequestParser;

/// A protocol clients speak.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    /// RESP.
    Resp,
    /// The memcached protocols; the first byte of a connection chooses between text and binary.
    Memcache,
}

/// The state of a connection's protocol.
pub(crate) enum Codec {
    Resp(RequestParser),
    Memcache(Reader),
}

/// How a turn ended, and what follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Turn {
    /// All complete requests have run.
    Done,
    /// There is more to run, after others had their turn.
    Again,
    /// There is more to run, once the ticket of the client's request is called.
    Wait,
    /// There is more to run, once the users are known.
    AwaitUsers,
    /// There is more to run, after the output has been sent.
    Full,
    /// There is more to run, once CLIENT PAUSE is over.
    Paused,
    /// There is more to run, on a separate stack.
    OnStack,
    /// Other nodes have to answer or acknowledge before the output is sent.
    AwaitNodes,
    /// Send the output and close.
    Close,
}

impl Turn {
    /// The end of a turn whose last request has ended with this `flow`. Its ticket is left with the `client`.
    pub(super) fn after(flow: Flow, client: &mut Client) -> Turn {
        match flow {
            Flow::Next => Turn::Done,
            Flow::Contended => Turn::Again,
            Flow::OnStack => Turn::OnStack,
            Flow::Wait(ticket) => {
                client.request.ticket = Some(ticket);
                Turn::Wait
            }
            Flow::Paused => Turn::Paused,
            Flow::Full => Turn::Full,
        }
    }
}

impl Codec {
    /// The state at the start of a connection.
    pub(crate) fn new(protocol: Protocol) -> Codec {
        match protocol {
            Protocol::Resp => Codec::Resp(RequestParser::new()),
            Protocol::Memcache => Codec::Memcache(Reader::default()),
        }
    }

    /// The minimum number of bytes that an incomplete request still lacks.
    pub(crate) fn missing(&self) -> usize {
        match self {
            Codec::Resp(parser) => parser.missing(),
            Codec::Memcache(reader) => reader.missing(),
        }
    }

    /// Translates a RESP error to this protocol; empty in memcached's binary protocol, which has no such
    /// error.
    pub(crate) fn error(&self, error: &[u8]) -> Vec<u8> {
        match self {
            Codec::Resp(_) => error.to_vec(),
            Codec::Memcache(reader) if reader.is_binary() => Vec::new(),
            Codec::Memcache(_) => [MEMCACHED_ERROR, &error[1..]].concat(),
        }
    }

    /// The length of the part of an incomplete request that is already parsed.
    pub(crate) fn parsed(&self) -> usize {
        match self {
            Codec::Resp(parser) => parser.parsed(),
            Codec::Memcache(_) => 0,
        }
    }

    /// The memory of the parser, in bytes.
    pub(crate) fn memory(&self) -> usize {
        match self {
            Codec::Resp(parser) => parser.memory(),
            Codec::Memcache(_) => 0,
        }
    }

    /// Frees buffers larger than `keep` bytes. Call this between requests.
    pub(crate) fn shrink(&mut self, keep: usize) {
        if let Codec::Resp(parser) = self
            && parser.memory() > keep
            && parser.is_fresh()
        {
            *parser = RequestParser::new();
        }
    }

    /// The protocol.
    pub(crate) fn protocol(&self) -> Protocol {
        match self {
            Codec::Resp(_) => Protocol::Resp,
            Codec::Memcache(_) => Protocol::Memcache,
        }
    }

    /// Runs every complete request in the present input of `ahead`; returns how many bytes were consumed.
    #[inline]
    pub(crate) fn run(&mut self, context: &mut RequestContext, ahead: &mut Ahead) -> (usize, Turn) {
        if !users::admit(context) {
            return (0, Turn::AwaitUsers);
        }
        match self {
            Codec::Resp(parser) => run_resp::run(context, parser, ahead),
            Codec::Memcache(reader) => run_memcache::run(context, reader, ahead),
        }
    }
}

/// Start of these errors in memcached's text protocols.
pub(crate) const MEMCACHED_ERROR: &[u8] = b"SERVER_ERROR ";

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::resp::Limits;

    #[test]
    fn a_huge_request_leaves_no_memory_behind() {
        let mut parser = RequestParser::new();
        let request = [b"*10000\r\n".to_vec(), b"$1\r\nx\r\n".repeat(10_000)].concat();
        assert!(parser.parse(&request, &Limits::default()).unwrap().is_some());
        let mut codec = Codec::Resp(parser);
        codec.shrink(1 << 20);
        assert!(codec.memory() > 100_000);
        codec.shrink(16 * 1024);
        assert!(codec.memory() < 16 * 1024);
    }
}
