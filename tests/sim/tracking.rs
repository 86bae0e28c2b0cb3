//! Clients that cache counters with `CLIENT TRACKING`, and that change them or give them a TTL. What must hold:
//!
//! - A client that has changed a key no longer has it in its cache when it gets the reply.
//! - In the end, no client that is still connected has a stale value. It reads no key that it has cached, so it would keep one whose
//!   invalidation it has missed.
//! - After an invalidation, no node answers with the old value.
//! - A client that reads a new value of a transaction has the invalidations of all its keys.

use crate::consensus::place;
use crate::lists::name;
use crate::sessions::{self, Session, Workload};
use crate::sockets::Said;
use crate::world::{MS, Setting, World};
use crate::{checks, expiry};
use shoal::internals::state::keyspace::partition::partition_of;
use shoal_testkit::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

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

/// Sends `lines`, and returns the last reply once it has come.
fn exchange(w: &mut World, session: &Session, lines: &[&str]) -> Said {
    let said = Rc::new(RefCell::new(None));
    let heard = Rc::clone(&said);
    sessions::send(
        w,
        session.clone(),
        lines.iter().map(|line| (*line).into()).collect(),
        move |_, (_, mut replies)| {
            heard.replace(replies.all.pop());
        },
    );
    w.run_while(|_| said.borrow().is_none().then(|| "it is not answered".into()));
    said.take().expect("it has come")
}

#[test]
fn after_an_invalidation_a_replica_does_not_answer_with_the_old_value() {
    for (write, cached_at) in
        ["SET # 2", "DEL #", "FLUSHALL"].into_iter().flat_map(|write| [0, 1, 2].map(|at| (write, at)))
    {
        let usual = Setting::with_workload(1, Workload::Messages);
        let mut w =
            crate::start_calm(Setting { nodes: 3, copies: 2, witness: None, reads_locally: true, ..usual });
        let (key, partition) = (name(&w, "cached", 0), w.clients.keys[0].partition);
        let holders = w.group.last().partitions[usize::from(partition)].in_sync.clone();
        let [primary, replica] = [0, 1].map(|nth| place(holders[nth]));
        let [cache, writer, reader] = [cached_at, primary, replica].map(|at| sessions::connect_to(&w, at));
        let read = format!("GET {key}");
        exchange(&mut w, &writer, &[&format!("SET {key} 1")]);
        let old = exchange(&mut w, &cache, &["HELLO 3", "CLIENT TRACKING on", &read]);
        // The replica asks for its lease when it is read.
        for _ in 0..20 {
            exchange(&mut w, &reader, &[&read]);
            w.run_ms(10);
        }
        assert!(w.ways.contains(&crate::ways::Way::ReadLocally));

        crate::network::hold(&mut w, primary, replica, partition, 0);
        w.after(30 * MS, crate::network::release);
        sessions::send(&mut w, writer, vec![write.replace('#', &key)], |_, _| {});
        for _ in 0..1000 {
            if cache.socket.borrow().pushes.is_empty() {
                w.run_ms(1);
            }
        }
        assert!(!cache.socket.borrow().pushes.is_empty(), "{write}: n{cached_at} has no invalidation");
        assert_ne!(exchange(&mut w, &reader, &[&read]), old, "{write}, cached at n{cached_at}");
    }
}

/// The cached key's primary is slow to hear from the coordinator, or to reach the cache.
#[test]
fn a_cache_has_no_old_value_of_a_transaction_beside_a_new_one() {
    let (writing, primary, caching) = (0, 1, 2);
    let usual = Setting::with_workload(1, Workload::Messages);
    let mut w = crate::start_calm(Setting { nodes: 3, copies: 2, witness: None, ..usual });
    let [cached, other] = [primary, caching].map(|at| {
        let nth = w.clients.keys.iter().position(|key| checks::serves(&w, at, key.partition));
        name(&w, "cached", nth.expect("a key of each node"))
    });
    let [cache, writer, rival] = [caching, writing, writing].map(|at| sessions::connect_to(&w, at));
    exchange(&mut w, &cache, &["HELLO 3", "CLIENT TRACKING on"]);
    let transaction = format!("MULTI;INCR {cached};INCR {other};EXEC");
    let script = sessions::as_word("redis.call('INCR',KEYS[1]) return redis.call('INCR',KEYS[2])");
    let writes = [transaction, format!("EVAL {script} 2 {cached} {other}"), "FLUSHALL".into()];
    let mut checked = 0;
    for (step, write) in (0..96).zip(writes.iter().cycle()) {
        let lines = || Vec::from_iter(write.split(';').map(String::from));
        // In the second half, transactions have just contended for the keys.
        if step >= 48 {
            sessions::send(&mut w, rival.clone(), lines(), |_, _| {});
            exchange(&mut w, &writer, &Vec::from_iter(write.split(';')));
            w.run_while(|w| w.sessions.open().next().map(String::from));
        }
        exchange(&mut w, &cache, &[&format!("MSET {cached} 1 {other} 1")]);
        let old = Said::Reply(b"$1\r\n1\r\n".into());
        cache.socket.borrow_mut().pushes.clear();
        sessions::send(&mut w, writer.clone(), lines(), |_, (_, replies)| assert!(replies.are_complete()));
        let way = if step % 2 == 0 { (writing, primary) } else { (primary, caching) };
        w.after(step % 48 * MS / 8, move |w| _ = w.net.stalls.insert(way, w.now + 30 * MS));
        // The key is read while the write is on its way, so an ordered one may have proposed its place by then.
        let is_cached = exchange(&mut w, &cache, &[&format!("GET {cached}")]) == old;
        let read = format!("GET {other}");
        assert!((0..1000).any(|_| exchange(&mut w, &cache, &[&read]) != old), "{write} has not run");
        let is_of_cached = |keys: &[Value]| keys.iter().all(|key| key.text() == Some(cached.as_bytes()));
        let is_told =
            cache.socket.borrow().pushes.iter().any(|(_, push)| is_of_cached(push.items()[1].items()));
        assert!(is_told || !is_cached, "{write} in step {step}");
        checked += usize::from(is_cached);
        w.run_while(|w| w.sessions.open().next().map(String::from));
        w.run_ms(40);
    }
    assert!(checked > 24, "only {checked} reads came before their write");
}

/// A witness takes part in a flush, but has no partition whose commit would tell it when that has taken effect.
#[test]
fn a_cache_of_prefixes_at_a_witness_keeps_no_value_that_is_flushed() {
    let (writing, primary, witness) = (0, 1, 2);
    let usual = Setting::with_workload(1, Workload::Messages);
    let mut w = crate::start_calm(Setting { nodes: 3, copies: 2, witness: Some(witness), ..usual });
    let nth = w.clients.keys.iter().position(|key| crate::checks::serves(&w, primary, key.partition));
    let key = name(&w, "cached", nth.expect("a key of each node"));
    let [cache, writer, reader] = [witness, writing, primary].map(|at| sessions::connect_to(&w, at));
    exchange(&mut w, &cache, &["HELLO 3", "CLIENT TRACKING on BCAST"]);
    for stall_after in (0..24).map(|step| step * MS / 6) {
        exchange(&mut w, &writer, &[&format!("SET {key} 1")]);
        sessions::send(&mut w, writer.clone(), vec!["FLUSHALL".into()], |_, _| {});
        w.after(stall_after, move |w| _ = w.net.stalls.insert((writing, primary), w.now + 30 * MS));
        let mut cached = None;
        for _ in 0..100 {
            w.run_ms(1);
            if !std::mem::take(&mut cache.socket.borrow_mut().pushes).is_empty() {
                cached = Some(exchange(&mut w, &reader, &[&format!("EXISTS {key}")]));
            }
        }
        assert_eq!(cached, Some(Said::Reply(b":0\r\n".into())), "with a stall after {stall_after} ns");
    }
}
