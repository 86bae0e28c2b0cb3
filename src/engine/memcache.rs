//! What the engine knows of memcached requests, which have no rows: their keys, and their words for the logs.

pub(crate) mod page;

use super::place::forwarded::{Form, Part, Target};
use super::record;
use super::table::footprint::Footprint;
use crate::config::id;
use crate::engine::place::forwarded;
use crate::state::{State, unix_ms};
use crate::text::number::parse_i64;
use shoal_protocol::memcache::binary::{self, Frame};
use shoal_protocol::memcache::{KeyScratch, Limits, Request, RequestParser, Verb, expires_at};
use shoal_protocol::resp::OwnedArgs;
use shoal_protocol::resp::{Args, Span};
use smallvec::SmallVec;

/// The limits that requests are parsed with.
pub(crate) fn configured_limits(state: &State) -> Limits {
    Limits { max_item: state.config.size(id::MEMCACHED_MAX_ITEM_SIZE), ..Limits::default() }
}

/// Appends the footprints of a request of the text protocol.
pub(crate) fn footprints(request: &Request, all: &mut Vec<Footprint>) {
    match *request {
        Request::Get { keys, .. } | Request::Gat { keys, .. } => all.extend(keys.map(Footprint::of_key)),
        _ => all.push(request.key(&mut KeyScratch::default()).map_or(Footprint::All, Footprint::of_key)),
    }
}

/// The footprint of a request of the binary protocol.
pub(crate) fn binary_footprint(frame: &Frame) -> Footprint {
    frame.request.key().map_or(Footprint::All, Footprint::of_key)
}

/// Appends the footprints of the request of either protocol that is in `raw`.
pub(crate) fn footprints_of_bytes(state: &State, raw: &[u8], all: &mut Vec<Footprint>) {
    let limits = configured_limits(state);
    if raw.first() == Some(&binary::MAGIC) {
        let parsed = binary::RequestParser::new().parse(raw, &limits).ok().flatten();
        all.push(parsed.map_or(Footprint::All, |(frame, _)| binary_footprint(&frame)));
    } else if let Ok(Some((request, _))) = RequestParser::new().parse(raw, &limits) {
        footprints(&request, all);
    } else {
        all.push(Footprint::All);
    }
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

/// The opcodes of `delete` in the binary protocol, and of its quiet form.
pub(crate) const DELETE: [u8; 2] = [0x04, 0x14];
const BINARY_HEADER_BYTES: usize = 24;

/// Whether the request of either protocol that is in `raw` deletes its item, as an expiry that has passed does too.
pub(crate) fn is_deletion(raw: &[u8]) -> bool {
    let exptime = match raw {
        [binary::MAGIC, opcode, ..] if DELETE.contains(opcode) => return true,
        // The expiry is the last four bytes of the extras, which have 8 bytes for a store and 4 for a touch.
        [binary::MAGIC, _, _, _, extras @ (4 | 8), ..] => {
            let bytes = raw.get(..BINARY_HEADER_BYTES + usize::from(*extras)).and_then(<[u8]>::last_chunk);
            bytes.map(|bytes| u32::from_be_bytes(*bytes).into())
        }
        [binary::MAGIC, ..] => None,
        _ => {
            let line = &raw[..memchr::memchr(b'\n', raw).unwrap_or(raw.len())];
            let mut words = line.trim_ascii().split(|byte| *byte == b' ').filter(|word| !word.is_empty());
            let word = match words.next().unwrap_or_default() {
                b"delete" | b"md" => return true,
                b"set" | b"add" | b"replace" | b"cas" => words.nth(2),
                b"touch" => words.nth(1),
                b"gat" | b"gats" => words.next(),
                b"ms" | b"mg" | b"ma" => words.skip(1).find_map(|flag| flag.strip_prefix(b"T")),
                _ => None,
            };
            word.and_then(parse_i64)
        }
    };
    exptime.is_some_and(|exptime| {
        // `expires_at` returns its argument unchanged only if that is a Unix time, and not a duration.
        exptime < 0 || (expires_at(exptime, 1) == Some(exptime) && exptime <= unix_ms() / 1000)
    })
}

/// The part that forwards the read in `raw` to the nodes that serve its keys now.
pub(crate) fn read_again(state: &State, raw: &[u8]) -> Option<Part> {
    let mut keys = Vec::new();
    footprints_of_bytes(state, raw, &mut keys);
    let Footprint::Key(partition, _) = *keys.first()? else { return None };
    let places = if keys.len() > 1 { (0..keys.len()).collect() } else { Vec::new() };
    Some(Part { places, ..part(Target::Partition(partition), raw, true) })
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
    use shoal_testkit::memcache_binary::Packet;

    #[test]
    fn only_the_expiry_of_a_write_makes_it_a_deletion() {
        let deletions = "delete k|md k q|set k 0 -1 1|cas  k 0 2592001 1 7|touch k -1|gat -1 a b|mg k v T-1|ms k 1 T2592001";
        let others = "set -1 0 0 1|set T-1 0 2592000 1|add k 0 4000000000 1|append k 0 -1 1|incr -1 1|mg T-1 v|ms k 2 T9|set";
        for (lines, deletes) in [(deletions, true), (others, false)] {
            for line in lines.split('|') {
                assert_eq!(is_deletion(format!("{line}\r\n -1 T-1\r\n").as_bytes()), deletes, "{line}");
            }
        }
        let past = 2_592_001_u32.to_be_bytes();
        for (opcode, extras, deletes) in [
            (0x04, vec![], true),
            (0x1c, past.to_vec(), true),
            (0x01, [[0; 4], past].concat(), true),
            (0x01, [past, [0; 4]].concat(), false),
        ] {
            assert_eq!(
                is_deletion(&Packet::request(opcode, &extras, b"k", &[]).bytes()),
                deletes,
                "{extras:?}"
            );
        }
    }
}
