//! Clients that flush the keys of `clients.rs`, and that change these in transactions, with and without WATCH.
//!
//! Each request becomes an operation in the history of every key that it concerns, and some order must explain each of these
//! histories (`history.rs`). `bulk.rs` checks that a flush is atomic.

use crate::consensus::place;
use crate::history::{Call, Op};
use crate::sessions::{self, Session};
use crate::sockets::Said;
use crate::world::{Setting, World};
use crate::{checks, sockets};
use shoal::internals::engine::client::Client;
use shoal::internals::engine::context::{Flow, Prefetched};
use shoal_protocol::resp::{Output, OwnedArgs};
use shoal_testkit::value;

/// The longest pauses between two flushes, and between two transactions of a client, in ms.
const FLUSH_PAUSE_MS: u64 = 400;
const PAUSE_MS: u64 = 100;

pub fn begin(w: &mut World) {
    sessions::go_on(w, FLUSH_PAUSE_MS, flush);
    sessions::go_on(w, PAUSE_MS, change_two);
    sessions::go_on(w, PAUSE_MS, change_watched);
}

fn flush(w: &mut World, session: Session) {
    let line = ["FLUSHALL", "FLUSHDB"][w.rng.usize(..2)];
    sessions::send(w, session, vec![line.into()], |w, (_, replies)| {
        let reply = if let Said::Reply(reply) = &replies.all[0] { Some(&reply[..]) } else { None };
        if replies.all[0] != Said::Nobody {
            (0..w.clients.keys.len()).for_each(|key| record(w, key, Call::Flush, replies.sent, reply));
        }
        sessions::go_on(w, FLUSH_PAUSE_MS, flush);
    });
}

fn change_two(w: &mut World, session: Session) {
    let count = w.clients.keys.len();
    let first = w.rng.usize(..count);
    let keys = [first, (first + w.rng.usize(1..count)) % count];
    let calls = keys.map(|key| (key, Call::write(w.clients.keys[key].kind)));
    transact(w, session, calls.into(), change_two);
}

fn change_watched(w: &mut World, session: Session) {
    let key = w.rng.usize(..w.clients.keys.len());
    let (name, kind) = (&w.clients.keys[key].name, w.clients.keys[key].kind);
    let lines = vec![format!("WATCH {name}"), Call::read(kind).request(name)];
    sessions::send(w, session, lines, move |w, (session, replies)| {
        let [Said::Reply(_), Said::Reply(seen)] = &replies.all[..] else {
            return sessions::go_on(w, PAUSE_MS, change_watched);
        };
        record(w, key, Call::read(kind), replies.sent, Some(seen));
        let call = Call::Watched { kind, seen: seen.clone() };
        sessions::think(w, move |w| transact(w, session, vec![(key, call)], change_watched));
    });
}

/// Runs `calls` on different keys in a transaction, which ends a `round`.
fn transact(w: &mut World, session: Session, calls: Vec<(usize, Call)>, round: fn(&mut World, Session)) {
    let commands = calls.iter().map(|(key, call)| call.request(&w.clients.keys[*key].name));
    let lines = ["MULTI".into()].into_iter().chain(commands).chain(["EXEC".into()]).collect();
    sessions::send(w, session, lines, move |w, (_, replies)| {
        match replies.all.last().expect("EXEC has an outcome") {
            Said::Nobody => {}
            Said::Unknown => {
                calls.into_iter().for_each(|(key, call)| record(w, key, call, replies.sent, None))
            }
            // A watch may take a key for changed that is not.
            Said::Reply(reply) if reply == b"*-1\r\n" && matches!(calls[0].1, Call::Watched { .. }) => {}
            Said::Reply(reply) => {
                let mut rest =
                    reply.strip_prefix(format!("*{}\r\n", calls.len()).as_bytes()).expect("an array");
                for (key, call) in calls {
                    let (_, len) = value::decode(rest).ok().flatten().expect("a reply");
                    record(w, key, call, replies.sent, rest.split_off(..len));
                }
            }
        }
        sessions::go_on(w, PAUSE_MS, round);
    });
}

/// Adds an operation that has ended now to the history of a key.
fn record(w: &mut World, key: usize, call: Call, asked: u64, reply: Option<&[u8]>) {
    w.clients.keys[key].history.push(Op { call, asked, heard: reply.map(|reply| (w.now, reply.to_vec())) });
}

/// A node may get a flush of a 0.4.0 node for two partitions while it serves only one. It refuses the request, which is sent again and
/// again. If it emptied that one each time, a single FLUSHALL would remove keys that clients have written anew.
#[test]
fn a_flush_that_is_refused_removes_nothing() {
    let mut w = crate::start(Setting { nodes: 2, partitions: 2, ..Setting::of(1) }, Default::default());
    crate::settle(&mut w, crate::SETTLES_MS);
    let (key, partition) = (w.clients.keys[0].name.clone(), w.clients.keys[0].partition);
    let at = place(w.group.last().primary(partition).expect("the cluster has settled"));
    w.on_node(at, 0, move |w| {
        sockets::execute(w, at, 0, ["SET", &key, "1"].into_iter().collect(), |_, _| {});
    });
    w.run_ms(500);
    w.on_node(at, 0, move |w| {
        let net = w.nodes[at].process.with_worker(|worker| worker.net());
        let mut client = Client::for_peer(&w.nodes[at].state);
        client.peer_mut().expect("it acts for peers").cover = Some((0..2).collect());
        let flush = OwnedArgs::from_iter(["FLUSHALL"]);
        let flow = net.worker().with_site(&mut client, &mut Output::default(), |context| {
            shoal::internals::engine::call(context, flush.as_args(), &Prefetched::default())
        });
        assert!(flow == Flow::Next && client.is_refused(), "the other node serves the other partition");
    });
    w.run_ms(100);
    assert_eq!(checks::contents(&w, at, partition).1.len(), 1);
}
