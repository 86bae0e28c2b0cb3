//! Runs the requests of a memcached connection one after the other.
//!
//! A request that cannot be finished (a lock is taken, the output is full) stays in the input. It is read
//! again in the connection's next turn and continues from its [`Progress`].

use super::codec::{Protocol, Turn};
use super::prefetch::{Ahead, Input};
use crate::command::memcache::{self, Progress};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::memcache::words_and_data;
use crate::engine::place::order::Following;
use crate::engine::record::{self, memcached_errors};
use crate::state::clients::client_flag;
use shoal_protocol::memcache::{Request, RequestParser, binary};
use shoal_protocol::resp::Mark;

/// What a malformed request counts as if it gets no reply.
const MALFORMED: &[u8] = b"ERR malformed request";

/// The parsing state of a connection.
#[derive(Default)]
pub(crate) struct Reader {
    parser: Parser,
    progress: Progress,
}

/// The connection's protocol, chosen by its first byte.
#[derive(Default)]
enum Parser {
    #[default]
    Undecided,
    Text(RequestParser),
    Binary(binary::RequestParser),
}

impl Reader {
    /// Whether the client speaks the binary protocol.
    pub(crate) fn is_binary(&self) -> bool {
        matches!(self.parser, Parser::Binary(_))
    }

    /// The minimum number of bytes that an incomplete request still lacks.
    pub(crate) fn missing(&self) -> usize {
        match &self.parser {
            Parser::Undecided => 0,
            Parser::Text(parser) => parser.missing(),
            Parser::Binary(parser) => parser.missing(),
        }
    }
}

/// Runs every complete request in the present input of `ahead`; returns how many bytes were consumed.
pub(crate) fn run(context: &mut RequestContext, reader: &mut Reader, ahead: &mut Ahead) -> (usize, Turn) {
    let bytes = ahead.input();
    if let (Parser::Undecided, Some(first)) = (&reader.parser, bytes.first()) {
        reader.parser = if *first == binary::MAGIC {
            Parser::Binary(binary::RequestParser::new())
        } else {
            Parser::Text(RequestParser::new())
        };
    }
    let progress = &mut reader.progress;
    if context.client.shared.has_flag(client_flag::WATCHER) {
        return (bytes.len(), Turn::Done);
    }
    match &mut reader.parser {
        Parser::Undecided => (0, Turn::Done),
        Parser::Text(parser) => run_text(context, parser, progress, ahead),
        Parser::Binary(parser) => run_binary(context, parser, progress, bytes),
    }
}

/// Runs one request that another node has forwarded. A request that cannot be finished yet runs again from
/// the start later.
pub(crate) fn run_one(context: &mut RequestContext, bytes: &[u8]) -> Flow {
    let input = [Input { range: 0..bytes.len(), protocol: Protocol::Memcache, db: context.client.db }];
    // Only a `get` of the text protocol names many items.
    let (start, is_text) = (context.out.mark(), bytes.first() != Some(&binary::MAGIC));
    if is_text {
        context.out.bound();
    }
    let (_, turn) = run(context, &mut Reader::default(), &mut Ahead::new(bytes, &input));
    if is_text && !(context.out.unbound() && crate::memory::may_copy(context.out.len())) {
        context.out.truncate(start);
        context.out.raw(b"SERVER_ERROR out of memory writing get response\r\n");
    }
    match turn {
        Turn::Done | Turn::Close => Flow::Next,
        Turn::Wait => Flow::Wait(context.client.request.ticket.take().expect("such a turn leaves one")),
        _ => Flow::Contended,
    }
}

fn run_text(
    context: &mut RequestContext,
    parser: &mut RequestParser,
    progress: &mut Progress,
    ahead: &mut Ahead,
) -> (usize, Turn) {
    let (bytes, mut consumed) = (ahead.input(), 0);
    while consumed < bytes.len() {
        let before = parser.clone();
        match parser.parse(&bytes[consumed..], &memcache::limits(context)) {
            Ok(None) => break,
            Ok(Some((request, len))) => {
                let found = ahead.next(context.state, context.client.db, consumed);
                let following = found.as_ref().map_or(Following::Unknown, |found| found.following);
                context.client.request.located = found.and_then(|found| found.foreseen.key);
                let raw = &bytes[consumed..consumed + len];
                let (began_ns, mark) = (context.clock.now_ns(), context.out.mark());
                // Requests that authenticate contain secrets.
                let (is_known, forwarded) =
                    (context.client.authenticated, context.client.pipeline.forwarded.len());
                context.client.request.following = following.unless_last(consumed + len == bytes.len());
                let flow = memcache::call(context, &request, raw, progress);
                context.client.request.located = None;
                match flow {
                    Flow::Next => {
                        *progress = Progress::Fresh;
                        context.client.request.end();
                        if !before.is_skipping() {
                            count_text(context, &request, mark);
                        }
                        if context.client.pipeline.forwarded.len() > forwarded {
                            record::memcached_passed_on(context, || record::text_words(raw));
                        } else if is_known {
                            let reply = context.out.len_since(mark);
                            record::memcached(context, raw, began_ns, reply);
                        }
                        consumed += len;
                    }
                    unfinished => {
                        *parser = before;
                        return (consumed, Turn::after(unfinished, context.client));
                    }
                }
            }
            Err(_) => return (bytes.len(), close(context)),
        }
        if context.client.is_closing() {
            return (consumed, Turn::Close);
        }
        if context.client.shared.has_flag(client_flag::WATCHER) {
            return (bytes.len(), Turn::Done);
        }
    }
    (consumed, Turn::Done)
}

fn run_binary(
    context: &mut RequestContext,
    parser: &mut binary::RequestParser,
    progress: &mut Progress,
    bytes: &[u8],
) -> (usize, Turn) {
    let mut consumed = 0;
    while consumed < bytes.len() {
        let before = parser.clone();
        match parser.parse(&bytes[consumed..], &memcache::limits(context)) {
            Ok(None) => break,
            Ok(Some((frame, len))) => {
                let (began_ns, mark) = (context.clock.now_ns(), context.out.mark());
                let forwarded = context.client.pipeline.forwarded.len();
                context.client.request.following =
                    Following::Unknown.unless_last(consumed + len == bytes.len());
                match memcache::call_binary(context, &frame, &bytes[consumed..consumed + len], progress) {
                    Flow::Next => {
                        *progress = Progress::Fresh;
                        context.client.request.end();
                        if !matches!(frame.request, binary::Request::Ignored) {
                            count(context, mark);
                        }
                        let (reply, words) = (context.out.len_since(mark), || words_and_data(&frame.request));
                        if context.client.pipeline.forwarded.len() > forwarded {
                            record::memcached_passed_on(context, || record::with_data(words()));
                        } else {
                            record::memcached_with_data(context, len, began_ns, reply, words);
                        }
                        consumed += len;
                    }
                    unfinished => {
                        *parser = before;
                        return (consumed, Turn::after(unfinished, context.client));
                    }
                }
            }
            Err(binary::NoMagic) => return (bytes.len(), close(context)),
        }
        if context.client.is_closing() {
            return (consumed, Turn::Close);
        }
    }
    (consumed, Turn::Done)
}

/// Counts a request whose reply begins at `reply`, unless its client's node does. True if it has counted an error.
#[inline]
fn count(context: &mut RequestContext, reply: Mark) -> bool {
    if context.client.is_peer() {
        return false;
    }
    context.client.stopwatch.add_request();
    let Some(reply) = context.out.since(reply) else { return false };
    memcached_errors::count(context.state, context.stats, context.client.db, reply)
}

/// [`count`] for the text protocol, where an error counts even if the client has asked for no reply.
#[inline]
fn count_text(context: &mut RequestContext, request: &Request, reply: Mark) {
    if count(context, reply) {
        // A client that has to log in is always told.
        if request.noreply() && !context.client.needs_login() {
            context.out.truncate(reply);
        }
    } else if matches!(request, Request::Ignored) {
        context.state.count_error(context.stats, MALFORMED);
    }
}

/// Closes the connection, as its input can no longer be parsed.
fn close(context: &mut RequestContext) -> Turn {
    context.state.count_error(context.stats, MALFORMED);
    context.client.close();
    context.client.is_lost = true;
    Turn::Close
}
