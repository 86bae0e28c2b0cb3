//! WATCH and EXEC as forwarded requests, which is how the usual optimistic update of one key runs. All other watches of keys on other
//! nodes take a distributed transaction.
//!
//! The key's node answers WATCH with the key's state. EXEC brings that back as a WATCH at the head of its queue, where no client can put one.

use super::forwarded::Forwarded;
use crate::engine::client::Client;
use crate::engine::table;
use crate::engine::table::facts::Fact;
use crate::state::State;
use crate::state::transaction::{Seen, WatchedKey, encode};
use bytes::Bytes;
use shoal_protocol::resp::{Output, OwnedArgs};

/// A client with more watches, or with a longer key, is left to the way that counts their memory.
const MAX_KEYS: usize = 256;
const MAX_KEY_BYTES: usize = 1 << 10;
/// Begins the answer to WATCH.
const SEEN: &[u8] = b"+";

/// What a forwarded request has to do with watches.
#[derive(Clone)]
pub(crate) enum Watch {
    /// It is a WATCH of one key.
    Begins,
    /// It is a transaction that runs only if these keys are unchanged.
    Requires(Vec<WatchedKey>),
}

/// Whether a WATCH or an EXEC of `client` that concerns these `keys` may be forwarded.
pub(super) fn may_forward<'k>(
    state: &State,
    client: &Client,
    mut keys: impl Iterator<Item = &'k [u8]>,
) -> bool {
    client.watching.elsewhere.len() < MAX_KEYS
        && keys.all(|key| key.len() <= MAX_KEY_BYTES)
        && !state.warm.is_on()
}

/// Answers a forwarded WATCH.
pub(crate) fn write_seen(out: &mut Output, seen: Seen) {
    out.raw(SEEN);
    out.raw(&encode(&seen));
}

/// Has `client` remember the `answer` to its forwarded WATCH, and returns the reply.
pub(crate) fn note_seen(client: &mut Client, request: &Forwarded, answer: Bytes) -> Bytes {
    let Some(seen) = answer.strip_prefix(SEEN).and_then(|seen| postcard::from_bytes(seen).ok()) else {
        // A retry may have marked the watch as failed, which must not outlive it.
        if !client.watching.has_keys() {
            client.watching = Default::default();
        }
        return answer;
    };
    let (db, args) = (request.db, request.parts[0].requests[0].as_args());
    if !client.watching.elsewhere.iter().any(|watched| watched.db == db && watched.key == args[1]) {
        client.watching.elsewhere.push(WatchedKey { db, key: args[1].to_vec(), seen });
    }
    Bytes::from_static(b"+OK\r\n")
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
