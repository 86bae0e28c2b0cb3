//! WATCH of keys on other nodes. It is forwarded, and the keys' nodes answer with the state of each key.
//!
//! An EXEC within one partition is forwarded with these states, as a WATCH at the head of its queue. That is
//! unambiguous, as clients cannot queue WATCH. Any other EXEC is a distributed transaction.

use super::forwarded::Forwarded;
use crate::engine::client::Client;
use crate::engine::error::PROCESS_IS_FULL;
use crate::engine::table;
use crate::engine::table::facts::Fact;
use crate::memory::{self, Permit};
use crate::ordered::CollectTree;
use crate::state::State;
use crate::state::transaction::{Seen, WatchedKey, encode};
use bytes::Bytes;
use shoal_protocol::resp::{Output, OwnedArgs};
use std::collections::BTreeMap;

/// Limits on the watched keys of a forwarded EXEC. Beyond them it is distributed, as only that way accounts for their
/// memory.
const MAX_KEYS: usize = 256;
const MAX_KEY_BYTES: usize = 1 << 10;
/// Begins the state of each key in the answer to WATCH.
const SEEN: &[u8] = b"+";

/// What a forwarded request has to do with watches.
#[derive(Clone)]
pub(crate) enum Watch {
    /// It is a WATCH.
    Begins,
    /// It is a transaction that runs only if these keys are unchanged.
    Requires(Vec<WatchedKey>),
}

/// Whether the `watched` keys may travel with a forwarded EXEC.
pub(super) fn may_forward(state: &State, watched: &[WatchedKey]) -> bool {
    watched.len() < MAX_KEYS
        && watched.iter().all(|watched| watched.key.len() <= MAX_KEY_BYTES)
        && !state.warm.is_on()
}

/// Appends the state of a key to the answer to a forwarded WATCH.
pub(crate) fn write_seen(out: &mut Output, seen: Seen) {
    out.raw(SEEN);
    out.raw(&encode(&seen));
}

/// The states in the `answer` to a forwarded WATCH. An error has none.
pub(crate) fn read_seen(mut answer: &[u8]) -> impl Iterator<Item = Seen> {
    std::iter::from_fn(move || {
        let (seen, rest) = postcard::take_from_bytes(answer.strip_prefix(SEEN)?).ok()?;
        answer = rest;
        Some(seen)
    })
}

/// Has `client` remember the `answer` to its forwarded WATCH, and returns the reply.
pub(crate) fn note_seen(client: &mut Client, request: &Forwarded, answer: Bytes) -> Bytes {
    let watching = &mut client.watching;
    let db = request.caller.db;
    let keys = request.parts.iter().flat_map(|part| part.requests[0].as_args().from(1).iter());
    let mut new: BTreeMap<&[u8], Seen> = keys.zip(read_seen(&answer)).collect_tree();
    // A key that is watched already keeps its earlier state.
    for watched in watching.elsewhere.iter().filter(|watched| watched.db == db) {
        new.remove(&*watched.key);
    }
    let reply = if !answer.starts_with(SEEN) {
        answer
    } else if let Some(_grant) = Permit::of(memory::list_growth(&watching.elsewhere, new.len())) {
        watching.elsewhere.extend(new.into_iter().map(|(key, seen)| WatchedKey {
            db,
            key: key.to_vec(),
            seen,
        }));
        Bytes::from_static(b"+OK\r\n")
    } else {
        PROCESS_IS_FULL.to_reply().into()
    };
    // A retry of this WATCH may have marked the watch as broken. If no key is watched after all, that must not abort
    // the next EXEC.
    if !watching.has_keys() {
        *watching = Default::default();
    }
    reply
}

/// Splits the `requests` of a forwarded transaction into the keys that it requires, and its queue; `None` if they cannot be read.
pub(crate) fn split_required(requests: &[OwnedArgs]) -> Option<(Vec<WatchedKey>, &[OwnedArgs])> {
    match requests {
        [head, queue @ ..] if table::find(head.as_args()).is_ok_and(|row| row.is(Fact::Watches)) => {
            Some((postcard::from_bytes(&head.as_args()[1]).ok()?, queue))
        }
        _ => Some((Vec::new(), requests)),
    }
}

impl Forwarded {
    /// Whether it is a WATCH.
    #[inline]
    pub(crate) fn begins_watch(&self) -> bool {
        matches!(self.caller.watch.as_deref(), Some(Watch::Begins))
    }

    /// The keys that must be unchanged for it to run.
    #[inline]
    pub(crate) fn required(&self) -> Option<&Vec<WatchedKey>> {
        if let Some(Watch::Requires(watched)) = self.caller.watch.as_deref() { Some(watched) } else { None }
    }

    /// What is sent ahead of its queue, if it is a transaction under WATCH.
    #[inline]
    pub(crate) fn head(&self) -> Option<OwnedArgs> {
        self.required().map(|watched| OwnedArgs::from_iter([b"WATCH".as_slice(), &encode(watched)]))
    }
}
