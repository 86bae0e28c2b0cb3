//! Runs the requests of a RESP connection one after the other.

use super::codec::Turn;
use super::mail;
use super::prefetch::{Ahead, Next};
use crate::command::cluster::sentinel;
use crate::config::id;
use crate::engine::client::screening::{self, Screening};
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::place::order::Following;
use crate::engine::settle::unconfirmed::Before;
use crate::engine::table::command::flag;
use crate::engine::{self, table};
use shoal_protocol::resp::{Limits, Mark, Output, ParseError, RequestParser};

/// With more bytes of replies than this, a connection still reads, but runs nothing until they are sent.
const MAX_OUTPUT_BYTES: usize = 16 << 20;

/// Runs every complete request in the present input of `ahead`; returns how many bytes were consumed.
pub(crate) fn run(
    context: &mut RequestContext,
    parser: &mut RequestParser,
    ahead: &mut Ahead,
) -> (usize, Turn) {
    let (bytes, mut consumed) = (ahead.input(), 0);
    let is_sentinel = sentinel::port::is_used_by(context.client);
    while consumed < bytes.len() {
        // Only the full parser enforces the limits for unauthenticated clients, and it must finish a request
        // that it has started.
        let found = if has_logged_in(context) && parser.is_fresh() {
            ahead.next(context.state, context.client.db, consumed)
        } else {
            None
        };
        let request = match found {
            Some(request) => request,
            None => match parse(context, parser, bytes, consumed) {
                Ok(None) => break,
                Ok(Some(request)) => request,
                Err(error) => {
                    refuse(context, error);
                    return (consumed, Turn::Close);
                }
            },
        };
        let reply = context.out.mark();
        let flow = if is_sentinel {
            sentinel::port::call(context, request.args)
        } else if context.state.confirms_replies() {
            context.client.request.following = request.following.unless_last(request.end == bytes.len());
            call_unconfirmed(context, &request, &bytes[consumed..request.end])
        } else {
            engine::call(context, request.args, request.foreseen)
        };
        match flow {
            Flow::Next => context.client.request.end(),
            unfinished => return (consumed, Turn::after(unfinished, context.client)),
        }
        consumed = request.end;
        context.client.stopwatch.add_request();
        // Mail may have a blocked request sent again, which only the connection can do.
        if context.client.shared.has_mail() && context.client.request.blocked.is_none() {
            open_mail(context, reply);
        }
        if context.client.is_closing() {
            return (consumed, Turn::Close);
        }
        if context.client.request.blocked.is_some() {
            break;
        }
        if std::mem::take(&mut context.client.pipeline.ends_batch) {
            return (consumed, if context.out.len() > MAX_OUTPUT_BYTES { Turn::Full } else { Turn::Again });
        }
        if context.out.len() > MAX_OUTPUT_BYTES {
            return (consumed, Turn::Full);
        }
    }
    (consumed, Turn::Done)
}

/// Runs a request, whose bytes are `raw`, and notes whether its reply has to be confirmed.
#[inline(never)]
fn call_unconfirmed(context: &mut RequestContext, request: &Next, raw: &[u8]) -> Flow {
    if context.client.screening != Screening::Off
        && !screening::admits(context, request.foreseen.row, request.args)
    {
        return Flow::Contended;
    }
    if !context.client.pipeline.forwarded.is_empty() {
        let row = request.foreseen.row.or_else(|| table::find_any_count(request.args));
        if let Some(row) = row
            && engine::place::follows_forwarded(row.command)
            && (context.client.multi.is_none() || row.command.flags.has(flag::RUNS_IN_MULTI))
        {
            return Flow::Contended;
        }
    }
    let before = Before::command(context, request.args);
    context.client.request.len = request.foreseen.row.map(|_| raw.len());
    let flow = engine::call(context, request.args, request.foreseen);
    context.client.request.len = None;
    before.ran_command(context, request.foreseen.row, request.args, raw);
    flow
}

/// Handles the client's mail after a request whose reply begins at `reply`. A push to the client itself directly
/// follows the reply of the command that caused it.
fn open_mail(context: &mut RequestContext, reply: Mark) {
    if !std::mem::take(&mut context.client.request.hears_less) {
        return mail::open(context.state, context.stats, context.client, context.out);
    }
    // Once it has unsubscribed, the client takes whatever comes for the reply to its next request.
    let mut earlier = Output::new(context.out.proto);
    mail::open(context.state, context.stats, context.client, &mut earlier);
    context.client.unconfirmed.shift(context.out.len_before(reply), earlier.len());
    context.out.splice(&[(reply, earlier.take_bytes())]);
}

/// The request that begins at `at`, if it is complete.
fn parse<'a>(
    context: &RequestContext,
    parser: &'a mut RequestParser,
    bytes: &'a [u8],
    at: usize,
) -> Result<Option<Next<'a>>, ParseError> {
    // The dump of a collection may be longer than any string.
    let max_bulk = if context.client.is_importer() {
        u32::MAX as usize
    } else {
        context.state.config.size(id::PROTO_MAX_BULK_LEN)
    };
    let limits = Limits { max_bulk, authenticated: has_logged_in(context), ..Limits::default() };
    let rest = &bytes[at..];
    let parsed = parser.parse(rest, &limits)?;
    Ok(parsed.map(|parsed| Next {
        args: parser.args(rest),
        end: at + parsed.consumed,
        foreseen: &Prefetched { row: None, key: None },
        following: Following::Unknown,
    }))
}

#[inline]
fn has_logged_in(context: &RequestContext) -> bool {
    context.client.authenticated || !context.client.needs_login()
}

#[cold]
fn refuse(context: &mut RequestContext, error: ParseError) {
    let text = format!("ERR {error}");
    context.out.error(&text);
    context.state.count_error(context.stats, text.as_bytes());
    let shared = &context.client.shared;
    tracing::info!("closing client {} ({}): {error}", shared.id, shared.addr);
    context.client.close();
}
