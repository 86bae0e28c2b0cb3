//! A subscription begins at one point of the messages that are under way.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use shoal_testkit::{Server, Value};

use super::shapes::Shape;
use super::{
    CALM, Site, after, exchange, hear, increments_and, on_redis_and_three_nodes, payload, receive, send,
};
use crate::cluster::gateways::gateway;
use crate::harness::asking::{ask, says};
use crate::harness::cluster::Cluster;

const ROUNDS: usize = 24;
/// The length of a pipeline. Its requests take all shapes on all sets of keys.
const MESSAGES: usize = 20;
/// For how long a subscription that has yet to begin holds back the changes at its node: half a gateway's lease.
const LONGEST_DELAY: Duration = Duration::from_millis(175);

#[test]
fn a_new_subscriber_hears_the_rest_of_a_pipeline() {
    on_redis_and_three_nodes(
        &[],
        &[
            |site| subscribe_amid_pipelines(site, site.nodes[0], site.nodes[1]),
            |site| {
                let _earlier = after(site.nodes[2], &["SUBSCRIBE news"]);
                subscribe_amid_pipelines(site, site.nodes[0], site.nodes[1]);
            },
            |site| {
                let _of_another_channel = after(site.nodes[1], &["SUBSCRIBE notes"]);
                subscribe_amid_pipelines(site, site.nodes[0], site.nodes[1]);
            },
        ],
    );
}

#[test]
fn so_it_does_between_gateways() {
    let cluster = Cluster::start_with(3, &CALM);
    let [from, to] = [(); 2].map(|()| gateway(&cluster, &[]));
    subscribe_amid_pipelines(&Site::of(&cluster), &from, &to);
}

#[test]
fn a_new_subscriber_misses_nothing_between_the_messages_of_several_publishers() {
    let cluster = Cluster::start_with(3, &CALM);
    let (site, gateway) = (Site::of(&cluster), gateway(&cluster, &[]));
    let servers = [site.nodes[0], site.nodes[1], site.nodes[2], &gateway];
    let mut standing = after(site.nodes[1], &["SUBSCRIBE news"]);
    let is_done = &AtomicBool::new(false);
    let parts = std::thread::scope(|scope| {
        for (at, server) in servers.iter().enumerate() {
            let (mut publisher, keys) = (server.connect(), site.key_sets()[at]);
            scope.spawn(move || {
                for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let lines = Shape::ALL[number % 5].lines(keys, &[format!("PUBLISH news {at}:{number}")]);
                    assert!(!exchange(&mut publisher, &lines).iter().any(Value::is_error));
                }
            });
        }
        let listen = |round: usize| hear(&mut after(servers[round % 4], &["SUBSCRIBE news"]), MESSAGES);
        let parts = scope.spawn(move || Vec::from_iter((0..8 * ROUNDS).map(listen))).join();
        is_done.store(true, Ordering::Relaxed);
        parts.expect("all have heard messages")
    });
    ask(&mut gateway.connect(), "PUBLISH news end");
    let texts = std::iter::repeat_with(|| payload(&standing.recv().expect("a message")));
    let all = Vec::from_iter(texts.take_while(|text| text != "end"));
    for (round, part) in parts.iter().enumerate() {
        let first = all.iter().position(|text| *text == part[0]).expect("all hear it");
        assert_eq!(*part, all[first..][..MESSAGES], "in round {round}");
    }
}

#[test]
fn a_new_subscriber_hears_the_rest_of_the_events_of_a_pipeline() {
    let cluster = Cluster::start_with(3, &[&CALM[..], &["--notify-keyspace-events", "E$"]].concat());
    let gateway = gateway(&cluster, &[]);
    let servers = [&cluster.nodes[0], &gateway, &cluster.nodes[1], &cluster.nodes[2]];
    let keys = Vec::from_iter((0..10 * MESSAGES).map(|number| format!("key{number}")));
    let lines = Vec::from_iter(keys.iter().map(|key| format!("SET {key} 1")));
    for round in 0..ROUNDS {
        let (mut writer, mut subscriber) = (servers[round % 2].connect(), servers[round / 2 % 4].connect());
        send(&mut writer, &lines);
        (0..round).for_each(|_| assert_eq!(says(&mut subscriber, "PING"), "+PONG"));
        ask(&mut subscriber, "SUBSCRIBE __keyevent@0__:set");
        assert!(!receive(&mut writer, lines.len()).iter().any(Value::is_error));
        ask(&mut writer, "SET end 1");
        let texts = std::iter::repeat_with(|| payload(&subscriber.recv().expect("an event")));
        let heard = Vec::from_iter(texts.take_while(|text| text != "end"));
        assert!(keys.ends_with(&heard), "in round {round}: {heard:?}");
    }
}

/// A result is published once the job is there, and the program has not waited for its subscription.
#[test]
fn the_first_subscriber_of_a_gateway_hears_the_result_of_a_job_that_is_sent_there_next() {
    let cluster = Cluster::start_with(3, &CALM);
    for node in &cluster.nodes {
        // A subscription delays other clients' changes only for a time, which a busy machine may exceed. Another gateway tries then.
        let mut worker = node.connect();
        let is_heard = |_| {
            let gateway = gateway(&cluster, &["--workers", "1"]);
            let [mut subscriber, mut producer] = [&gateway; 2].map(Server::connect);
            assert_eq!(says(&mut subscriber, "PING"), "+PONG");
            let began = Instant::now();
            send(&mut subscriber, &["SUBSCRIBE result"]);
            // The only worker has read the subscription by the time of this reply.
            assert_eq!(says(&mut producer, "PING"), "+PONG");
            ask(&mut producer, "LPUSH jobs job");
            let was_timely = began.elapsed() < LONGEST_DELAY;
            ask(&mut worker, "PUBLISH result done");
            receive(&mut subscriber, 1);
            ask(&mut worker, "PUBLISH result end");
            let is_heard = hear(&mut subscriber, 1) == ["done"];
            assert!(is_heard || !was_timely);
            is_heard
        };
        assert!((0..20).any(is_heard), "no gateway is listed in time");
    }
}

/// Has a client of the server `to` subscribe again and again, each time later in a pipeline that is sent to `from`.
fn subscribe_amid_pipelines(site: &Site, from: &Server, to: &Server) {
    let request = |number: usize| {
        let keys = site.key_sets()[number % 4];
        Shape::ALL[number % 5].lines(keys, &increments_and(keys, &format!("PUBLISH news {number}")))
    };
    let lines = Vec::from_iter((0..MESSAGES).flat_map(request));
    let (mut publisher, mut subscriber) = (from.connect(), to.connect());
    for round in 0..ROUNDS {
        send(&mut publisher, &lines);
        (0..round).for_each(|_| assert_eq!(says(&mut subscriber, "PING"), "+PONG"));
        ask(&mut subscriber, "SUBSCRIBE news");
        assert!(!receive(&mut publisher, lines.len()).iter().any(Value::is_error));
        ask(&mut publisher, "PUBLISH news end");
        let texts = std::iter::repeat_with(|| payload(&subscriber.recv().expect("a message")));
        let heard = Vec::from_iter(texts.take_while(|text| text != "end"));
        let rest = (MESSAGES.saturating_sub(heard.len())..MESSAGES).map(|number| number.to_string());
        assert_eq!(heard, Vec::from_iter(rest), "in round {round}");
        ask(&mut subscriber, "UNSUBSCRIBE");
    }
}
