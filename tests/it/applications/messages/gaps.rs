//! Silence means that nothing was missed: a client gets all its messages and invalidations, or is closed.

use std::io::ErrorKind;
use std::time::Duration;

use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use super::shapes::Shape;
use super::{FAILING, Site, after, increments_and, payload};
use crate::harness::asking::{ask, says};
use crate::harness::cluster::{Cluster, SETTLES, signal};
use crate::harness::eventually;
use crate::harness::leases::LONGEST_LEASE;

const SUBSCRIPTIONS: [&str; 3] = ["SUBSCRIBE news", "PSUBSCRIBE n*", "SSUBSCRIBE news"];

/// The next push, or `None` if the connection is closed.
#[track_caller]
fn next_or_closed(client: &mut Client) -> Option<Value> {
    match client.recv() {
        Ok(reason) if reason.is_error() => assert!(client.closes(), "it stays open after {reason}"),
        Ok(push) => return Some(push),
        Err(error) => {
            let is_closed = matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset);
            assert!(is_closed, "neither told nor closed: {error}");
        }
    }
    None
}

#[track_caller]
fn assert_no_gap(subscriber: &mut Client, texts: &[String]) {
    for text in texts {
        let Some(message) = next_or_closed(subscriber) else { return };
        assert_eq!(payload(&message), *text);
    }
}

/// Writes each of the `keys` in each shape, with a message for all [`SUBSCRIPTIONS`]. Returns the texts.
fn announce(client: &mut Client, keys: &[String], when: &str) -> Vec<String> {
    let mut texts = Vec::new();
    for keys in keys.chunks(1) {
        for shape in Shape::ALL.into_iter().rev() {
            let text = format!("{when}-{shape:?}-{}", keys[0]);
            let mut commands = increments_and(keys, &format!("PUBLISH news {text}"));
            commands.push(format!("SPUBLISH news {text}"));
            shape.run(client, keys, &commands);
            texts.push(text);
        }
    }
    texts
}

mod long {
    use super::*;

    /// A node misses what is published while it is down, so its subscribers must not go on as if nothing had happened.
    #[test]
    fn clients_of_a_paused_node_get_everything_or_are_closed() {
        let cluster = Cluster::start_with(3, &[&FAILING[..], &["--notify-keyspace-events", "E$"]].concat());
        let Site { nodes: [first, _, paused], keys } = Site::of(&cluster);
        let subscribers = SUBSCRIPTIONS.map(|line| after(paused, &[line]));
        let mut events = after(paused, &["SUBSCRIBE __keyevent@0__:incrby"]);
        let mut caches = Vec::new();
        for key in &keys {
            for mode in [String::new(), format!("BCAST PREFIX {key}")] {
                caches.push(after(
                    paused,
                    &["HELLO 3", &format!("CLIENT TRACKING ON {mode}"), &format!("GET {key}")],
                ));
            }
        }
        signal(paused, "STOP");
        cluster.await_that("it is marked down", || cluster.status().contains("DOWN"));
        let mut client = first.connect();
        let mut texts = announce(&mut client, &keys, "paused");
        signal(paused, "CONT");
        cluster.await_that("it is back", || !cluster.status().contains("DOWN"));

        // Nothing more is sent yet: the node must find the gap without a later message.
        for mut cache in caches {
            if let Some(push) = next_or_closed(&mut cache) {
                assert!(push.to_string().starts_with(r#">["invalidate""#), "{push}");
            }
        }
        assert_no_gap(
            &mut events,
            &Vec::from_iter(keys.iter().flat_map(|key| vec![key.clone(); Shape::ALL.len()])),
        );
        texts.extend(announce(&mut client, &keys, "back"));
        for mut subscriber in subscribers {
            assert_no_gap(&mut subscriber, &texts);
        }
    }

    /// A node that wakes from a pause must learn whether it has missed messages before it passes on those of its own clients.
    #[test]
    fn a_node_without_a_lease_holds_messages_back() {
        let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
        let Site { nodes: [node, others @ ..], keys } = Site::of(&cluster);
        let mut subscribers = vec![after(node, &["SUBSCRIBE news"])];
        for key in &keys {
            let mut blocked = after(node, &["HELLO 3", "SUBSCRIBE news"]);
            blocked.send(&["BLPOP", key, "0"]).expect("it is sent");
            subscribers.push(blocked);
        }
        let mut client = node.connect();
        cluster.await_that("they wait", || says(&mut client, "INFO clients").contains("blocked_clients:3"));
        others.iter().for_each(|other| signal(other, "STOP"));
        eventually("the lease ends", || says(&mut client, "CLUSTER STATUS").contains("NO LEASE"));
        assert!(says(&mut client, "UNSUBSCRIBE").contains("unsubscribe"), "a pool may tidy its connections");
        client.send(&["PUBLISH", "news", "held"]).expect("it is sent");
        for subscriber in &mut subscribers {
            assert!(subscriber.recv_within(Duration::from_millis(200)).expect("it stays open").is_none());
        }
        others.iter().for_each(|other| signal(other, "CONT"));
        for mut subscriber in subscribers {
            assert_eq!(payload(&subscriber.recv().expect("it has missed nothing")), "held");
        }
    }

    /// The other nodes must know of a subscription before it is confirmed, or their scripts would send it nothing.
    #[test]
    fn a_subscription_that_a_restarted_node_has_confirmed_misses_nothing() {
        let mut cluster = Cluster::start_with(3, &FAILING);
        let keys = Site::of(&cluster).keys;
        let mut client = cluster.nodes[0].connect();
        for (how, line) in ["KILL", "TERM", "KILL"].into_iter().zip(SUBSCRIPTIONS) {
            let mut node = cluster.nodes.remove(2);
            signal(&node, how);
            node.wait(SETTLES).expect("it ends");
            // This waits for the failover, so that the writes below run in the node's first moments.
            ask(&mut client, &format!("DEL {}", keys.join(" ")));
            cluster.nodes.push(node.start_again().expect("it starts again"));
            let mut confirmed = None;
            cluster.await_that("it confirms a subscription", || {
                confirmed.insert(cluster.nodes[2].connect()).line(line).is_ok_and(|reply| !reply.is_error())
            });
            let mut texts = announce(&mut client, &keys, "early");
            cluster.settle(3);
            texts.extend(announce(&mut client, &keys[..1], "settled"));
            assert_no_gap(&mut confirmed.expect("it has subscribed"), &texts);
        }
    }
}
