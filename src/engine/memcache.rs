//! What the engine knows of memcached requests, which have no rows: their keys, and their words for the logs.

pub(crate) mod page;

use super::place::forwarded::{Form, Part, Target};
use super::record;
use super::record::report::Report;
use super::table::{self, Row};
use crate::config::id;
use crate::engine::place::forwarded;
use crate::state::State;
use crate::text::error_code::ErrorCode;
use shoal_protocol::memcache::binary;
use shoal_protocol::memcache::{Fault, KeyScratch, Limits, Request, RequestParser, Verb};
use shoal_protocol::resp::OwnedArgs;
use shoal_protocol::resp::{Args, Output, Span};
use smallvec::SmallVec;

/// Precedes a reply that a transaction has given, to tell it from the errors that may replace any command's.
pub(crate) const ANSWERED: &[u8] = b"+";

/// The limits that requests are parsed with.
pub(crate) fn configured_limits(state: &State) -> Limits {
    Limits { max_item: state.config.size(id::MEMCACHED_MAX_ITEM_SIZE), ..Limits::default() }
}

/// Calls `visit` with each key of the request of either protocol that is in `raw`.
pub(crate) fn each_key(state: &State, raw: &[u8], mut visit: impl FnMut(&[u8])) {
    let limits = configured_limits(state);
    if raw.first() == Some(&binary::MAGIC) {
        let parsed = binary::RequestParser::new().parse(raw, &limits).ok().flatten();
        if let Some(key) = parsed.as_ref().and_then(|(frame, _)| frame.request.key()) {
            visit(key);
        }
        return;
    }
    match RequestParser::new().parse(raw, &limits).ok().flatten() {
        Some((Request::Get { keys, .. } | Request::Gat { keys, .. }, _)) => keys.for_each(visit),
        Some((request, _)) => request.key(&mut KeyScratch::default()).into_iter().for_each(visit),
        None => {}
    }
}

/// Whether `reply` tells its client that it has won the right to refresh a stale item. No other reader is told so.
pub(crate) fn has_won(reply: &[u8]) -> bool {
    let line = &reply[..memchr::memchr(b'\r', reply).unwrap_or(0)];
    (line.starts_with(b"VA ") || line.starts_with(b"HD "))
        && line.split(|byte| *byte == b' ').any(|word| word == b"W")
}

/// Whether requests may run as commands of a transaction. Warm mode would not know what they need from upstream.
pub(crate) fn is_combinable(state: &State) -> bool {
    !state.warm.is_on()
}

/// The command that runs `part` in a transaction; `None` unless it has exactly one key.
pub(crate) fn as_command(state: &State, part: &Part) -> Option<(&'static Row, OwnedArgs)> {
    let raw = &part.requests[0].as_args()[0];
    // Any other read may give its item a version or a mark.
    let row = table::of_item(raw.starts_with(b"get "));
    let mut args = OwnedArgs::from_iter([row.command.name.as_bytes()]);
    each_key(state, raw, |key| args.push(key));
    args.push(raw);
    (args.as_args().len() == 3).then_some((row, args))
}

/// The answer in the `reply` to [such a command](as_command). Its report is added to `report`.
pub(crate) fn answer_in(mut reply: Vec<u8>, report: &mut Report) -> Option<Vec<u8>> {
    let len = report.read(reply.strip_prefix(ANSWERED)?);
    reply.drain(..ANSWERED.len());
    reply.truncate(len);
    Some(reply)
}

/// The reply to the request in `raw` whose transaction has got this `error` of RESP; `None` if memcached's protocols have no such refusal.
pub(crate) fn refusal(raw: &[u8], error: &[u8]) -> Option<Vec<u8>> {
    let (fault, status) = match ErrorCode::of_reply(error)? {
        ErrorCode::Busy => (Fault::Busy, binary::Status::Busy),
        ErrorCode::Misconf => (Fault::Unsaved, binary::Status::Unsaved),
        _ => return None,
    };
    if raw.first() != Some(&binary::MAGIC) {
        return Some(fault.line().to_vec());
    }
    let (frame, _) = binary::RequestParser::new().parse(raw, &Limits::default()).ok()??;
    let mut out = Output::default();
    binary::write::error(&mut out, frame.tag, status);
    Some(out.take_bytes())
}

/// The part that sends the request in `raw` to `target`.
pub(crate) fn part(target: Target, raw: &[u8], is_repeatable: bool) -> Part {
    let request = forwarded::copy(Args::new(raw, &[Span { start: 0, len: raw.len() }]), None);
    Part {
        target,
        requests: SmallVec::from([request]),
        form: Form::Memcached,
        is_repeatable,
        is_recorded: false,
        places: Vec::new(),
    }
}

/// The words of the request of either protocol that is in `raw`, for display to administrators.
pub(crate) fn words_of_bytes(state: &State, raw: &[u8]) -> OwnedArgs {
    if raw.first() != Some(&binary::MAGIC) {
        return record::text_words(raw);
    }
    let parsed = binary::RequestParser::new().parse(raw, &configured_limits(state)).ok().flatten();
    parsed.map_or_else(OwnedArgs::new, |(frame, _)| words(&frame.request))
}

/// The equivalent request of the text protocol, for display to administrators; empty if it must not be shown.
#[cold]
pub fn words(request: &binary::Request) -> OwnedArgs {
    record::with_data(words_and_data(request))
}

/// [`words`] with the data of a storage request apart.
#[cold]
pub(crate) fn words_and_data<'r>(request: &binary::Request<'r>) -> (OwnedArgs, Option<&'r [u8]>) {
    use binary::Request;
    let mut words = OwnedArgs::new();
    let mut say = |all: &[&[u8]]| all.iter().for_each(|word| words.push(word));
    let digits = |number: u64| number.to_string().into_bytes();
    match *request {
        Request::Get { key, .. } => say(&[b"get", key]),
        Request::Touch { key, exptime, with_value: true, .. } => say(&[b"gat", &digits(exptime.into()), key]),
        Request::Touch { key, exptime, .. } => say(&[b"touch", key, &digits(exptime.into())]),
        Request::Store { verb, key, flags, exptime, data, .. } => {
            let verb: &[u8] = match verb {
                Verb::Set => b"set",
                Verb::Add => b"add",
                Verb::Replace => b"replace",
                Verb::Append => b"append",
                Verb::Prepend => b"prepend",
            };
            let len = digits(data.len() as u64);
            say(&[verb, key, &digits(flags.into()), &digits(exptime.into()), &len]);
            return (words, Some(data));
        }
        Request::Delete { key, .. } => say(&[b"delete", key]),
        Request::Arith { key, delta, decr, .. } => {
            say(&[if decr { &b"decr"[..] } else { b"incr" }, key, &digits(delta)]);
        }
        Request::FlushAll { exptime } => say(&[b"flush_all", &digits(exptime.into())]),
        Request::Noop => say(&[b"mn"]),
        Request::Version => say(&[b"version"]),
        Request::Quit => say(&[b"quit"]),
        Request::Stats(what) => {
            say(&[b"stats"]);
            what.for_each(|word| words.push(word));
        }
        Request::ListMechanisms
        | Request::Authenticate { .. }
        | Request::AuthenticateOn
        | Request::TooLarge { .. }
        | Request::Unknown
        | Request::Broken(_)
        | Request::Ignored => {}
    }
    (words, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_the_form_of_its_request() {
        let refused = |raw| refusal(raw, b"-BUSY a script runs\r\n").expect("memcached has it");
        assert_eq!(refused(b"flush_all\r\n"), Fault::Busy.line());
        let flush = [&[binary::MAGIC, 0x08][..], &[0; 22]].concat();
        assert_eq!(refused(&flush)[..8], [0x81, 0x08, 0, 0, 0, 0, 0, 0x85]);
        assert_eq!(refusal(&flush, b"-CLUSTERDOWN no node\r\n"), None);
    }

    #[test]
    fn only_a_flag_tells_that_a_reader_has_won() {
        for (reply, is_won) in [
            ("VA 1 X W\r\n1\r\n", true),
            ("HD W t3\r\n", true),
            ("VA 3 kW X Z\r\n W \r\n", false),
            ("VALUE W 0 1\r\n1\r\nEND\r\n", false),
            ("", false),
        ] {
            assert_eq!(has_won(reply.as_bytes()), is_won, "{reply}");
        }
    }
}
