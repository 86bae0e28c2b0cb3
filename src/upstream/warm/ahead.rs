//! While a request waits for a fetch, starts the fetches of the requests behind it. A pipeline of misses then takes one round
//! trip.

use crate::engine::keys::access::visit_keys;
use crate::engine::memcache::configured_limits;
use crate::engine::table;
use crate::engine::table::facts::Fact;
use crate::state::State;
use crate::state::warm::{Access, Fetches};
use crate::worker::codec::Protocol;
use shoal_protocol::memcache::{KeyScratch, Request, RequestParser, binary};
use shoal_protocol::resp::{Args, Span, plain};

/// Maximum number of requests to look ahead.
const MAX_REQUESTS: usize = 256;
/// A request with more arguments ends the lookahead.
const MAX_ARGUMENTS: usize = 64;

/// Starts the fetches of the first requests in `input`, which are for database `db`.
pub(crate) fn fetch_ahead(
    state: &State,
    db: usize,
    protocol: Protocol,
    mut input: &[u8],
    fetches: &mut Fetches,
) {
    let mut want = |db, key: &[u8]| _ = state.needs_fetch(db, key, fetches);
    for _ in 0..MAX_REQUESTS {
        let len = match protocol {
            Protocol::Resp => resp(db, input, &mut want),
            Protocol::Memcache => memcached(state, input, |key| want(db, key)),
        };
        let Some(len) = len else { return };
        input = &input[len..];
    }
}

/// Passes the keys that the first request reads to `want`, and returns its length.
fn resp(db: usize, input: &[u8], mut want: impl FnMut(usize, &[u8])) -> Option<usize> {
    let mut spans = [Span::default(); MAX_ARGUMENTS];
    let (count, len) = plain(input, 0, &mut spans)?;
    let args = Args::new(input, &spans[..count]);
    let command = table::find(args).ok().filter(|row| !row.is(Fact::Selects))?.command;
    visit_keys(db, command, args, |db, key, access| {
        if access != Access::Replace {
            want(db, key);
        }
    });
    Some(len)
}

/// [`resp`] for memcached's protocols. Requests that store a value are passed over.
fn memcached(state: &State, input: &[u8], mut want: impl FnMut(&[u8])) -> Option<usize> {
    let limits = configured_limits(state);
    if *input.first()? == binary::MAGIC {
        let (frame, len) = binary::RequestParser::new().parse(input, &limits).ok()??;
        let stores = matches!(frame.request, binary::Request::Store { .. });
        if !stores && let Some(key) = frame.request.key() {
            want(key);
        }
        return Some(len);
    }
    let (request, len) = RequestParser::new().parse(input, &limits).ok()??;
    match request {
        Request::Get { keys, .. } | Request::Gat { keys, .. } => keys.for_each(want),
        Request::Store { .. } | Request::MetaSet { .. } => {}
        // The input continues with the oversized value, not with a request.
        Request::TooLarge { .. } => return None,
        _ => {
            if let Some(key) = request.key(&mut KeyScratch::default()) {
                want(key);
            }
        }
    }
    Some(len)
}
