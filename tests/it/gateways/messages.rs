//! Subscribers, publishers and caching clients at gateways.

use shoal_testkit::resp::Client;

use super::{converse, gateway, next};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::disk::says;
use crate::messages::shapes::{Shape, load_function};

#[test]
fn messages_pass_between_gateways_and_nodes_and_are_counted() {
    let cluster = Cluster::start(3);
    let gateways = [(); 2].map(|()| gateway(&cluster, &[]));
    let mut subscribers = [&gateways[0], &cluster.nodes[1]].map(|server| server.connect());
    for subscriber in &mut subscribers {
        assert_eq!(says(subscriber, "SUBSCRIBE news"), "[\"subscribe\" \"news\" :1]");
    }
    load_function(&mut gateways[1].connect());
    let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "key")));
    for server in [&gateways[0], &gateways[1], &cluster.nodes[2]] {
        let mut publisher = server.connect();
        converse(
            &mut publisher,
            &[("PUBSUB NUMSUB news", "[\"news\" :2]"), ("PUBSUB CHANNELS", "[\"news\"]")],
        );
        for (shape, used) in
            Shape::ALL.into_iter().flat_map(|shape| [0, 1, 3].map(|used| (shape, &keys[..used])))
        {
            let mut commands = Vec::from_iter(used.iter().map(|key| format!("INCR {key}")));
            commands.push(format!("PUBLISH news {shape:?}{}", used.len()));
            assert_eq!(shape.run(&mut publisher, used, &commands).int(), Some(2), "{shape:?} {used:?}");
            for subscriber in &mut subscribers {
                assert_eq!(next(subscriber), format!("[\"message\" \"news\" \"{shape:?}{}\"]", used.len()));
            }
        }
    }
}

#[test]
fn caching_clients_hear_of_changes_and_flushes() {
    let cluster = Cluster::start(3);
    let gateway = gateway(&cluster, &[]);
    let mut writer = cluster.nodes[0].connect();
    for mode in ["", " BCAST"] {
        let mut client = Client::connect_resp(gateway.resp_addr(), 3).expect("a connection");
        assert_eq!(says(&mut client, &format!("CLIENT TRACKING ON{mode}")), "+OK");
        for key in cluster.nodes.iter().map(|node| key_at(node, "key")) {
            assert_eq!(says(&mut client, &format!("GET {key}")), "nil");
            assert_eq!(says(&mut writer, &format!("SET {key} 1")), "+OK");
            assert_eq!(next(&mut client), format!(">[\"invalidate\" [\"{key}\"]]"));
        }
        assert_eq!(says(&mut writer, "FLUSHALL"), "+OK");
        assert_eq!(next(&mut client), ">[\"invalidate\" nil]");
    }
}

#[test]
fn the_subscribers_of_a_gateway_that_has_hung_are_closed() {
    let cluster = Cluster::start(3);
    let gateway = gateway(&cluster, &[]);
    let (mut subscriber, mut publisher) = (gateway.connect(), cluster.nodes[1].connect());
    assert_eq!(says(&mut subscriber, "SUBSCRIBE news"), "[\"subscribe\" \"news\" :1]");
    signal(&gateway, "STOP");
    cluster.await_that("it is given up", || says(&mut publisher, "PUBLISH news missed") == ":0");
    signal(&gateway, "CONT");
    while let Ok(message) = subscriber.recv() {
        assert_eq!(message.to_string(), "[\"message\" \"news\" \"missed\"]");
    }
    assert!(subscriber.closes());
    let mut subscriber = gateway.connect();
    assert_eq!(says(&mut subscriber, "SUBSCRIBE news"), "[\"subscribe\" \"news\" :1]");
    assert_eq!(says(&mut publisher, "PUBLISH news again"), ":1");
    assert_eq!(next(&mut subscriber), "[\"message\" \"news\" \"again\"]");
}
