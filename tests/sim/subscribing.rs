//! The first subscriber of a node, of which some other node learns late.

use crate::lists::{element, name};
use crate::sessions::{self, Session, Workload};
use crate::sockets::Said;
use crate::world::{MS, Setting, World};
use crate::{checks, faults, network};

const PUBLISHER: usize = 0;
const PRIMARY: usize = 1;
const SUBSCRIBER: usize = 2;

struct Scene {
    w: World,
    publisher: Session,
    subscriber: Session,
    /// A key of the primary. So is any that begins with it.
    key: String,
}

impl Scene {
    /// Publishes 1 and 2 in a pipeline while the subscription is not confirmed. The subscriber's node then holds 2, and its release
    /// is slow to arrive.
    fn with_a_release_on_its_way() -> Scene {
        let mut w = crate::start_calm(Setting { nodes: 3, ..Setting::with_workload(1, Workload::Messages) });
        w.run_ms(1000);
        let nth = w.clients.keys.iter().position(|key| checks::serves(&w, PRIMARY, key.partition));
        let key = name(&w, "topic", nth.expect("a key of each node"));

        network::cut(&mut w, SUBSCRIBER, PUBLISHER, 100 * MS);
        w.net.stalls.insert((PUBLISHER, SUBSCRIBER), w.now + 250 * MS);
        let subscriber = subscribe(&mut w, SUBSCRIBER);
        w.run_ms(20);
        let mut scene = Scene { publisher: sessions::connect_to(&w, PUBLISHER), w, subscriber, key };
        scene.publish("", &[1, 2]);
        scene
    }

    /// Sends a pipeline with a transaction for each of the `messages`, which writes the key with this `suffix`, once the last one
    /// is answered.
    fn publish(&mut self, suffix: &str, messages: &[u64]) {
        self.w.run_while(|w| w.sessions.open().find(|line| *line == "MULTI").map(String::from));
        let write = format!("INCR {}{suffix}", self.key);
        let lines =
            |message| ["MULTI".into(), write.clone(), format!("PUBLISH news {message}"), "EXEC".into()];
        send(&mut self.w, &self.publisher, messages.iter().flat_map(lines).collect());
        self.w.run_ms(20);
    }

    fn await_replies(&mut self) {
        self.w.run_while(|w| w.sessions.open().next().map(String::from));
    }

    fn heard(mut self) -> Vec<u64> {
        self.w.run_ms(500);
        self.subscriber.socket.borrow().pushes.iter().map(|(_, push)| element(&push.items()[2])).collect()
    }
}

fn send(w: &mut World, session: &Session, lines: Vec<String>) {
    sessions::send(w, session.clone(), lines, |_, (_, replies)| assert!(replies.are_complete()));
}

fn subscribe(w: &mut World, at: usize) -> Session {
    let session = sessions::connect_to(w, at);
    send(w, &session, vec!["HELLO 3".into(), "SUBSCRIBE news".into()]);
    session
}

#[test]
fn requests_before_the_confirmation_keep_the_order_of_their_key() {
    let mut scene = Scene::with_a_release_on_its_way();
    scene.publish("", &[3]);
    assert_eq!(scene.heard(), [1, 2, 3]);
}

/// If the confirmation came before the release, 3 would wait behind 2, and 4 would overtake both.
#[test]
fn requests_after_the_confirmation_keep_the_order_of_their_connection() {
    let mut scene = Scene::with_a_release_on_its_way();
    scene.await_replies();
    scene.publish("", &[3]);
    scene.publish("-other", &[4]);
    assert_eq!(scene.heard(), [1, 2, 3, 4]);
}

/// The node `uninformed` learns only after 100 ms of a subscription that has just reached its node.
fn before_the_confirmation(uninformed: usize, publisher: usize) -> Scene {
    let mut w = crate::start_calm(Setting { nodes: 3, ..Setting::with_workload(1, Workload::Messages) });
    w.run_ms(1000);
    let nth = w.clients.keys.iter().position(|key| checks::serves(&w, PRIMARY, key.partition));
    let key = name(&w, "topic", nth.expect("a key of each node"));
    let publisher = sessions::connect_to(&w, publisher);
    let mut scene = Scene { subscriber: sessions::connect_to(&w, SUBSCRIBER), publisher, w, key };
    scene.w.net.stalls.insert((SUBSCRIBER, uninformed), scene.w.now + 100 * MS);
    scene.subscriber = subscribe(&mut scene.w, SUBSCRIBER);
    scene.w.run_ms(5);
    scene
}

#[test]
fn a_request_that_follows_a_subscription_at_its_node_is_heard() {
    let mut scene = before_the_confirmation(PRIMARY, SUBSCRIBER);
    // The stall must not delay the request itself.
    scene.w.net.stalls.clear();
    scene.publish("", &[1, 2]);
    assert_eq!(scene.heard(), [1, 2]);
}

/// The publisher's node knows the subscriber, and the primary does not.
#[test]
fn a_subscriber_that_has_heard_a_request_hears_the_next_one() {
    let Scene { mut w, publisher, subscriber, key } = before_the_confirmation(PRIMARY, PUBLISHER);
    let next = ["MULTI".into(), format!("INCR {key}"), "PUBLISH news 2".into(), "EXEC".into()];
    sessions::send(&mut w, publisher.clone(), vec!["PUBLISH news 1".into()], |w, (session, _)| {
        send(w, &session, next.into());
    });
    assert_eq!(Scene { w, publisher, subscriber, key }.heard(), [1, 2]);
}

/// A node that gets few messages gets all of them, although the publisher's node knows no subscriber.
#[test]
fn a_subscriber_that_hears_the_start_of_a_pipeline_hears_all_of_it() {
    let mut w = crate::start_calm(Setting { nodes: 3, ..Setting::with_workload(1, Workload::Messages) });
    w.run_ms(2000);
    w.net.stalls.insert((SUBSCRIBER, PUBLISHER), w.now + 100 * MS);
    let (subscriber, publisher) = (subscribe(&mut w, SUBSCRIBER), sessions::connect_to(&w, PUBLISHER));
    w.run_ms(5);
    send(&mut w, &publisher, (1..=3).map(|number| format!("PUBLISH news {number}")).collect());
    assert_eq!(Scene { w, publisher, subscriber, key: String::new() }.heard(), [1, 2, 3]);
}

/// The others drop the second message, as the subscriber's node is down by then.
#[test]
fn a_gap_before_the_confirmation_closes_the_subscriber() {
    let mut w = crate::start_calm(Setting { nodes: 3, ..Setting::with_workload(1, Workload::Messages) });
    w.run_ms(2000);
    w.net.stalls.insert((SUBSCRIBER, PRIMARY), w.now + 100 * MS);
    let (subscriber, publisher) = (sessions::connect_to(&w, SUBSCRIBER), sessions::connect_to(&w, PUBLISHER));
    let lines = vec!["HELLO 3".into(), "SUBSCRIBE news".into()];
    sessions::send(&mut w, subscriber.clone(), lines, |_, _| {});
    w.run_ms(5);
    send(&mut w, &publisher, vec!["PUBLISH news 1".into()]);
    w.run_ms(20);
    faults::isolate(&mut w, SUBSCRIBER, 1500 * MS);
    send(&mut w, &publisher, vec!["PUBLISH news 2".into()]);
    w.run_while(|w| w.sessions.open().next().map(String::from));
    w.run_ms(100);
    assert!(!subscriber.is_open(&w));
}

/// The transaction has dropped its message, and its key is not locked yet.
#[test]
fn a_new_subscriber_reads_the_write_whose_message_it_has_missed() {
    let Scene { mut w, publisher, key, .. } = before_the_confirmation(PRIMARY, PUBLISHER);
    w.run_ms(6000);
    for _ in 0..40 {
        send(&mut w, &publisher, vec!["PUBLISH other 0".into()]);
        w.run_ms(20);
    }
    let far = w.clients.keys.iter().position(|key| checks::serves(&w, SUBSCRIBER, key.partition));
    let far = name(&w, "topic", far.expect("a key of each node"));
    w.net.stalls.insert((PUBLISHER, PRIMARY), w.now + 100 * MS);
    let lines = format!("MULTI;INCR {key};INCR {far};PUBLISH notes 1;EXEC");
    send(&mut w, &publisher, lines.split(';').map(String::from).collect());
    w.run_ms(5);
    let subscriber = sessions::connect_to(&w, SUBSCRIBER);
    let lines = ["HELLO 3".into(), "SUBSCRIBE notes".into()];
    sessions::send(&mut w, subscriber, lines.into(), move |w, (subscriber, _)| {
        sessions::send(w, subscriber, vec![format!("GET {key}")], |_, (_, replies)| {
            assert_eq!(replies.all, [Said::Reply(b"$1\r\n1\r\n".into())]);
        });
    });
    w.run_while(|w| w.sessions.open().next().map(String::from));
}

/// Each `#` is the next number. The node `uninformed` would find no subscriber for the last.
#[test]
fn a_subscriber_that_has_heard_a_request_hears_the_rest_of_its_pipeline() {
    let (plain, with_key) = ("PUBLISH news #", "MULTI;INCR KEY;PUBLISH news #;EXEC");
    for (uninformed, requests) in [
        (PRIMARY, &[plain, with_key][..]),
        (PRIMARY, &[plain, plain, with_key]),
        (PUBLISHER, &[with_key, plain]),
    ] {
        let mut scene = before_the_confirmation(uninformed, PUBLISHER);
        let numbered = (1..).zip(requests).map(|(number, it): (u64, _)| it.replace('#', &number.to_string()));
        let pipeline = Vec::from_iter(numbered).join(";").replace("KEY", &scene.key);
        send(&mut scene.w, &scene.publisher, pipeline.split(';').map(String::from).collect());
        assert_eq!(scene.heard(), Vec::from_iter(1..=requests.len() as u64), "{pipeline}");
    }
}
