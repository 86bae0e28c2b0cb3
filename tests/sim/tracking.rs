//! Clients that cache counters with `CLIENT TRACKING`, and that change them or give them a TTL. What must hold:
//!
//! - A client that has changed a key no longer has it in its cache when it gets the reply.
//! - In the end, no client that is still connected has a stale value. It reads no key that it has cached, so it would keep one whose
//!   invalidation it has missed.

use crate::consensus::place;
use crate::lists::name;
use crate::sessions::{self, Session};
use crate::sockets::Said;
use crate::world::World;
use crate::{checks, expiry};
use shoal::internals::state::keyspace::partition::partition_of;
use std::collections::BTreeMap;

const KEYS: usize = 6;
const PAUSE_MS: u64 = 100;

pub struct Cache {
    session: Session,
    /// The reply for each key, and how many replies the connection had got with it.
    values: BTreeMap<Vec<u8>, (Vec<u8>, usize)>,
}

pub fn begin(w: &mut World) {
    for _ in 0..3 {
        sessions::go_on(w, PAUSE_MS, connect);
    }
}

fn connect(w: &mut World, session: Session) {
    sessions::send(
        w,
        session,
        vec!["HELLO 3".into(), "CLIENT TRACKING on".into()],
        |w, (session, replies)| {
            if !replies.are_complete() {
                return sessions::go_on(w, PAUSE_MS, connect);
            }
            w.caches.push(Cache { session, values: BTreeMap::new() });
            use_key(w, w.caches.len() - 1);
        },
    );
}

fn use_key(w: &mut World, nth: usize) {
    invalidate(w, nth);
    let session = w.caches[nth].session.clone();
    if !session.is_open(w) {
        return sessions::go_on(w, PAUSE_MS, connect);
    }
    let [key, other] = [(); 2].map(|()| w.rng.usize(..KEYS)).map(|number| name(w, "cached", number));
    let reads = !w.caches[nth].values.contains_key(key.as_bytes());
    let lines = match w.rng.u32(..10) {
        _ if reads => format!("GET {key}"),
        0 => format!("INCR {key}"),
        1 => format!("INCR {key},PEXPIRE {key} {}", w.rng.u64(1..expiry::MAX_TTL_MS)),
        2 => format!("MULTI,INCR {key},INCR {other},EXEC"),
        _ => return sessions::pause(w, PAUSE_MS, move |w| use_key(w, nth)),
    };
    sessions::send(w, session, lines.split(',').map(String::from).collect(), move |w, (session, replies)| {
        if let (true, [Said::Reply(reply)]) = (reads, &replies.all[..]) {
            w.caches[nth].values.insert(key.into(), (reply.clone(), session.socket.borrow().replies));
        } else if replies.are_complete() {
            invalidate(w, nth);
            let is_cached = w.caches[nth].values.contains_key(key.as_bytes());
            assert!(!is_cached, "a client of n{} would miss its own write of {key}", session.node());
        }
        sessions::pause(w, PAUSE_MS, move |w| use_key(w, nth));
    });
}

/// Applies the invalidations that a client has got, each to the values that arrived before it.
fn invalidate(w: &mut World, nth: usize) {
    let Cache { session, values } = &mut w.caches[nth];
    for (replies_before, push) in session.socket.borrow_mut().pushes.drain(..) {
        let keys = push.items()[1].items();
        let is_named = |key: &[u8]| keys.is_empty() || keys.iter().any(|named| named.text() == Some(key));
        values.retain(|key, (_, replies)| *replies > replies_before || !is_named(key));
        w.sessions.counts.invalidations += 1;
    }
}

/// Compares the caches with the primaries, once no key changes any more.
pub fn check(w: &mut World) {
    for nth in 0..w.caches.len() {
        invalidate(w, nth);
    }
    for Cache { session, values } in w.caches.iter().filter(|cache| cache.session.is_open(w)) {
        for (key, (reply, _)) in values {
            let partition = partition_of(key);
            let primary = w.group.last().primary(partition).expect("the cluster has settled");
            let (_, keys) = checks::contents(w, place(primary), partition);
            let is_fresh = crate::lists::decode(reply).text() == keys.get(key).map(Vec::as_slice);
            assert!(is_fresh, "a client of n{} keeps a stale {}", session.node(), key.escape_ascii());
        }
    }
}
