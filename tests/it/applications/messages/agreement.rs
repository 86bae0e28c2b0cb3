//! All subscribers hear their messages in one order, wherever they and the publishers are connected.

use std::thread;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::shapes::{Shape, load_function};
use super::{CALM, FAILING, Site, after, exchange, hear, increments_and, on_redis_and_three_nodes};
use crate::cluster::gateways::gateway;
use crate::failures::once::{PRIMARY, Roles};
use crate::harness::cluster::{Cluster, key_at, signal};

/// How many messages a publisher sends in a pipeline, and in all.
const DEPTHS: [usize; 4] = [1, 1, 3, 15];
const MESSAGES: usize = 60;

#[test]
fn subscribers_at_all_nodes_hear_one_order() {
    on_redis_and_three_nodes(&["--workers", "2"], &[|site| hear_one_order(&site.nodes, &site.keys, || {})]);
}

#[test]
fn subscribers_at_gateways_hear_that_order_too() {
    let cluster = Cluster::start_with(3, &CALM);
    let gateways = [(); 2].map(|()| gateway(&cluster, &[]));
    hear_one_order(&[&gateways[0], &gateways[1], &cluster.nodes[1]], &Site::of(&cluster).keys, || {});
}

/// Has two clients of each of the `servers` publish at once, and calls `meanwhile` once the first messages have arrived.
fn hear_one_order(servers: &[&Server], keys: &[String], meanwhile: impl FnOnce()) {
    let kinds: [&[&str]; 2] =
        [&["PSUBSCRIBE n*", "SSUBSCRIBE shard"], &["SUBSCRIBE news", "SUBSCRIBE notes", "SSUBSCRIBE shard"]];
    let mut subscribers =
        Vec::from_iter(servers.iter().zip(kinds.iter().cycle()).map(|(at, lines)| after(at, lines)));
    let publishers = 2 * servers.len();
    let mut expected = thread::scope(|scope| {
        for (publisher, server) in servers.iter().cycle().take(publishers).enumerate() {
            let client = server.connect();
            scope.spawn(move || publish(client, publisher, keys));
        }
        let first = hear(&mut subscribers[0], MESSAGES / 2);
        meanwhile();
        first
    });
    expected.extend(hear(&mut subscribers[0], publishers * MESSAGES - expected.len()));
    for publisher in 0..publishers {
        let own = expected.iter().filter_map(|text| text.strip_prefix(&format!("{publisher}-")));
        assert!(own.eq((0..MESSAGES).map(|number| number.to_string())), "of {publisher} in {expected:?}");
    }
    for subscriber in &mut subscribers[1..] {
        let heard = hear(subscriber, expected.len());
        assert_eq!(heard.iter().zip(&expected).find(|(one, other)| one != other), None);
    }
}

/// Sends numbered messages in all shapes. Its keys are also those of all other publishers.
fn publish(mut client: Client, publisher: usize, keys: &[String]) {
    let mut requests = (0..MESSAGES).map(|number| {
        let command = ["PUBLISH news", "PUBLISH notes", "SPUBLISH shard"][number % 3];
        let keys = [&keys[..0], &keys[..1], &keys[1..2], keys][number % 4];
        let commands = increments_and(keys, &format!("{command} {publisher}-{number}"));
        Shape::ALL[number % Shape::ALL.len()].lines(keys, &commands)
    });
    for depth in DEPTHS.into_iter().cycle() {
        let lines = Vec::from_iter(requests.by_ref().take(depth).flatten());
        if lines.is_empty() {
            return;
        }
        let replies = exchange(&mut client, &lines);
        assert!(!replies.iter().any(Value::is_error), "{lines:?}: {replies:?}");
    }
}

mod long {
    use super::*;

    #[test]
    fn the_order_outlasts_the_node_that_gives_it() {
        let roles = Roles::of(0, &FAILING);
        let [_, replica, other] = roles.nodes();
        load_function(&mut other.connect());
        let keys = roles.nodes().map(|node| key_at(node, "key"));
        hear_one_order(&[replica, other], &keys, || signal(roles.nodes()[PRIMARY], "KILL"));
    }
}
