//! Subscribers hear a transaction in one piece, even if its coordinator dies before it has released the messages.

use crate::sessions::{self, Session, Workload};
use crate::ways::Way;
use crate::world::{Setting, World};
use crate::{lists, node};

const TAGS: usize = 8;
/// Its message belongs to the partition of a hot key, and its event to another.
const SCRIPT: &str =
    "redis.call('LPUSH',KEYS[1],1) redis.call('PUBLISH','news',KEYS[2]) redis.call('SET',KEYS[2],1)";

/// A call of the script. Its second key has the hot one's hash tag if `number` is a multiple of [`TAGS`].
fn call(w: &World, number: usize) -> Vec<String> {
    let [hot, other] = [("hot", 0), ("other", number)].map(|(kind, number)| lists::name(w, kind, number));
    vec![format!("EVAL {} 2 {hot} {other}", sessions::as_word(SCRIPT))]
}

fn publish(w: &mut World, session: Session) {
    let number = lists::new_element(w) as usize;
    let lines = call(w, number * TAGS + 1 + number % (TAGS - 1));
    sessions::send(w, session, lines, |w, (session, replies)| {
        if replies.are_complete() {
            sessions::pause(w, 2, |w| publish(w, session));
        }
    });
}

fn lose_coordinator(seed: u64) {
    let usual = Setting::with_workload(seed, Workload::Messages);
    let setting =
        Setting { nodes: 4, copies: 2, witness: None, partitions: 8, keys: TAGS, lost_answers: 0, ..usual };
    let mut w = crate::start_calm(setting);
    let subscriber = sessions::connect_to(&w, 0);
    let lines = ["HELLO 3", "SUBSCRIBE news", "SUBSCRIBE __keyevent@0__:set"];
    sessions::send(&mut w, subscriber.clone(), lines.map(String::from).into(), |_, _| {});
    sessions::await_all(&mut w);
    for at in [1, 2, 3].repeat(4) {
        let session = sessions::connect_to(&w, at);
        publish(&mut w, session);
    }
    w.run_ms(100);
    assert!(w.ways.contains(&Way::DelegatedScript), "seed {seed}");
    node::stop(&mut w, 1 + seed as usize % 3);
    // These need only the hot key's partition, so they go on during the failover.
    for nth in 0..50 {
        let (session, lines) = (sessions::connect_to(&w, 0), call(&w, nth * TAGS));
        sessions::send(&mut w, session, lines, |_, _| {});
        w.run_ms(20);
    }
    w.clients.is_over = true;
    sessions::await_all(&mut w);
    w.run_ms(100);

    let pushes = &subscriber.socket.borrow().pushes;
    let heard = Vec::from_iter(pushes.iter().map(|(_, push)| push.items()[2].to_string()));
    assert!(subscriber.is_open(&w) && !heard.is_empty(), "seed {seed}");
    for pair in heard.chunks(2) {
        assert_eq!(pair.first(), pair.get(1), "seed {seed}: a message has come without its event");
    }
}

#[test]
fn the_messages_and_events_of_a_script_stay_together_without_its_coordinator() {
    crate::seeds(12).for_each(lose_coordinator);
}
