//! Runs the requests of a RESP connection one after the other.

use super::ahead::{Ahead, Next};
use super::codec::Turn;
use super::mail;
use crate::command::engine::call::{self, Flow, Foreseen, Site};
use crate::command::engine::unconfirmed::Before;
use crate::command::{Group, sentinel, table};
use crate::config::id;
use shoal_protocol::resp::{Limits, Mark, Output, ParseError, RequestParser};

/// With more bytes of replies than this, a connection still reads, but runs nothing until they are sent.
const MAX_OUTPUT_BYTES: usize = 16 << 20;

/// Runs every complete request in the present input of `ahead`; returns how many bytes were consumed.
pub(super) fn run(site: &mut Site, parser: &mut RequestParser, ahead: &mut Ahead) -> (usize, Turn) {
    let (bytes, mut consumed) = (ahead.input(), 0);
    let is_sentinel = sentinel::port::is_used_by(site.client);
    while consumed < bytes.len() {
        // Only the full parser enforces the limits for unauthenticated clients, and it must finish a request
        // that it has started.
        let found = if has_logged_in(site) && parser.is_fresh() {
            ahead.next(site.state, site.client.db, consumed)
        } else {
            None
        };
        let request = match found {
            Some(request) => request,
            None => match parse(site, parser, bytes, consumed) {
                Ok(None) => break,
                Ok(Some(request)) => request,
                Err(error) => {
                    refuse(site, error);
                    return (consumed, Turn::Close);
                }
            },
        };
        let reply = site.out.mark();
        let flow = if is_sentinel {
            sentinel::port::call(site, request.args)
        } else if site.state.cluster.is_on() {
            call_in_cluster(site, &request, &bytes[consumed..request.end])
        } else {
            call::call(site, request.args, request.foreseen)
        };
        match flow {
            Flow::Next => {}
            unfinished => return (consumed, unfinished.into()),
        }
        consumed = request.end;
        if site.client.shared.has_mail() {
            open_mail(site, reply);
        }
        if site.client.is_closing() {
            return (consumed, Turn::Close);
        }
        if site.client.blocked.is_some() {
            break;
        }
        if std::mem::take(&mut site.client.is_barred) {
            return (consumed, Turn::Again);
        }
        if site.out.len() > MAX_OUTPUT_BYTES {
            return (consumed, Turn::Full);
        }
    }
    (consumed, Turn::Done)
}

/// Runs a request, whose bytes are `raw`, and notes whether its reply has to be confirmed.
#[inline(never)]
fn call_in_cluster(site: &mut Site, request: &Next, raw: &[u8]) -> Flow {
    // INFO, SLOWLOG and the like include forwarded requests once these are answered.
    if !site.client.forwarded.is_empty() && site.client.multi.is_none() {
        let row = request.foreseen.row.or_else(|| table::find_any_count(request.args));
        if row.is_some_and(|row| row.command.group == Group::Server && row.command.keys.is_empty()) {
            return Flow::Contended;
        }
    }
    let before = Before::command(site, request.args);
    let flow = call::call(site, request.args, request.foreseen);
    before.ran_command(site, request.foreseen.row, request.args, raw);
    flow
}

/// Handles the client's mail after a request whose reply begins at `reply`. A push to the client itself directly
/// follows the reply of the command that caused it.
fn open_mail(site: &mut Site, reply: Mark) {
    if !std::mem::take(&mut site.client.hears_less) {
        return mail::open(site.state, site.stats, site.client, site.out);
    }
    // Once it has unsubscribed, the client takes whatever comes for the reply to its next request.
    let mut earlier = Output::new(site.out.proto);
    mail::open(site.state, site.stats, site.client, &mut earlier);
    site.client.unconfirmed.shift(site.out.len() - site.out.len_since(reply), earlier.len());
    site.out.splice(&[(reply, earlier.take_bytes())]);
}

/// The request that begins at `at`, if it is complete.
fn parse<'a>(
    site: &Site,
    parser: &'a mut RequestParser,
    bytes: &'a [u8],
    at: usize,
) -> Result<Option<Next<'a>>, ParseError> {
    let max_bulk = site.state.config.size(id::PROTO_MAX_BULK_LEN);
    let limits = Limits { max_bulk, authenticated: has_logged_in(site), ..Limits::default() };
    let rest = &bytes[at..];
    let parsed = parser.parse(rest, &limits)?;
    Ok(parsed.map(|parsed| Next {
        args: parser.args(rest),
        end: at + parsed.consumed,
        foreseen: &Foreseen { row: None, key: None },
    }))
}

#[inline]
fn has_logged_in(site: &Site) -> bool {
    site.client.authenticated || !site.client.needs_login()
}

#[cold]
fn refuse(site: &mut Site, error: ParseError) {
    let text = format!("ERR {error}");
    site.out.error(&text);
    site.state.count_error(site.stats, text.as_bytes());
    let shared = &site.client.shared;
    tracing::info!("closing client {} ({}): {error}", shared.id, shared.addr);
    site.client.close();
}
