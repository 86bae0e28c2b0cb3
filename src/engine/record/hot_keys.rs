//! Counts requests for HOTKEYS (`state/stats/hot_keys.rs`): finds their keys and their size.
//!
//! As in Redis, a script counts for the keys that it declares, and a transaction as its commands.

use super::Cost;
use crate::engine::table::command::Command;
use crate::engine::table::spec;
use crate::state::State;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::stats::hot_keys::Spent;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

/// Counts an answered command of `client` that no script has run, if keys are tracked.
#[inline]
pub(crate) fn count(state: &State, client: &ClientShared, command: &Command, args: Args, cost: Cost) {
    if state.monitors.tracks_keys() && !client.has_flag(client_flag::INTERNAL) {
        count_keys(state, command, args, cost);
    }
}

#[cold]
fn count_keys(state: &State, command: &Command, args: Args, cost: Cost) {
    let mut keys: SmallVec<&[u8], 8> = SmallVec::new();
    spec::visit(command, args, &mut |at, _| keys.extend(args.get(at)));
    let header = |len: usize| "*0\r\n".len() + len.checked_ilog10().unwrap_or(0) as usize;
    let request =
        header(args.len()) + args.iter().map(|arg| header(arg.len()) + arg.len() + 2).sum::<usize>();
    state.hot_keys.count(&keys, Spent { nanos: cost.nanos, bytes: (request + cost.reply) as u64 });
}

/// Counts an answered memcached request of `extent` bytes, which has these `words` in the text protocol. With
/// `has_value`, they include its value, if it has one.
#[cold]
pub(super) fn count_memcached(state: &State, words: Args, has_value: bool, extent: usize, cost: Cost) {
    let Some(key) = words.get(1).filter(|_| state.monitors.tracks_keys()) else { return };
    // Leave out the value of `ms`, which must not be mistaken for a flag.
    let flags = words.first(words.len() - usize::from(has_value && &words[0] == b"ms"));
    let decoded;
    let keys: SmallVec<&[u8], 8> = match &words[0] {
        b"get" | b"gets" => words.iter().skip(1).collect(),
        b"gat" | b"gats" => words.iter().skip(2).collect(),
        b"mg" | b"ms" | b"md" | b"ma" | b"me" if flags.iter().skip(2).any(|flag| flag == b"b") => {
            decoded = BASE64_STANDARD.decode(key);
            decoded.iter().map(Vec::as_slice).collect()
        }
        b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas" | b"incr" | b"decr" | b"touch"
        | b"delete" | b"mg" | b"ms" | b"md" | b"ma" | b"me" => std::iter::once(key).collect(),
        _ => return,
    };
    state.hot_keys.count(&keys, Spent { nanos: cost.nanos, bytes: (extent + cost.reply) as u64 });
}
