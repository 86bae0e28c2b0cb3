//! Subscribers, publishers and caching clients at gateways.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{converse, gateway, next};
use crate::applications::messages::shapes::{Shape, load_function};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal};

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

/// redis-py does not wait for the reply to SUBSCRIBE, and a gateway takes a while to be listed for its first one.
#[test]
fn the_first_subscriber_of_a_gateway_hears_what_is_sent_there_next() {
    let cluster = Cluster::start(3);
    load_function(&mut cluster.nodes[0].connect());
    let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "key")));
    for (shape, used) in [(Shape::Plain, 0), (Shape::Script, 1), (Shape::Multi, 3)] {
        let gateway = gateway(&cluster, &["--workers", "1"]);
        let [mut subscriber, mut publisher] = [(); 2].map(|()| gateway.connect());
        assert_eq!(says(&mut subscriber, "PING"), "+PONG");
        subscriber.send(&["SUBSCRIBE", "news"]).expect("sent");
        // The only worker has read the subscription by the time of this reply.
        assert_eq!(says(&mut publisher, "PING"), "+PONG");
        let mut commands = Vec::from_iter(keys[..used].iter().map(|key| format!("INCR {key}")));
        commands.push("PUBLISH news first".into());
        assert_eq!(shape.run(&mut publisher, &keys[..used], &commands).int(), Some(1), "{shape:?}");
        assert_eq!(next(&mut subscriber), "[\"subscribe\" \"news\" :1]");
        assert_eq!(next(&mut subscriber), "[\"message\" \"news\" \"first\"]");
        assert_eq!(says(&mut subscriber, "UNSUBSCRIBE"), "[\"unsubscribe\" \"news\" :0]");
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

#[test]
fn a_subscription_holds_at_once_in_a_proxy_of_memcached() {
    let Ok(upstream) = Server::memcached(&[]) else { return shoal_testkit::missing("memcached") };
    let list = format!("memcached {}", upstream.memcached_addr());
    let cluster = Cluster::start_with(2, &["--upstream-mode", "proxy", "--upstream", &list]);
    let gateway = gateway(&cluster, &[]);
    let mut publisher = cluster.nodes[0].connect();
    for (round, server) in [&gateway, &cluster.nodes[1]].repeat(10).into_iter().enumerate() {
        let mut subscriber = server.connect();
        assert!(says(&mut subscriber, &format!("SUBSCRIBE {round}")).ends_with(":1]"));
        assert_eq!(says(&mut publisher, &format!("PUBLISH {round} first")), ":1");
        assert!(next(&mut subscriber).ends_with("\"first\"]"));
    }
}

mod long {
    use super::*;

    /// The primary may have made a write whose invalidation it has not sent.
    #[test]
    fn a_client_that_tracks_prefixes_drops_its_keys_when_a_successor_answers() {
        let cluster = Cluster::start(3);
        let gateway = gateway(&cluster, &["--workers", "2"]);
        let mut client = Client::connect_resp(gateway.resp_addr(), 3).expect("a connection");
        assert_eq!(says(&mut client, "CLIENT TRACKING ON BCAST NOLOOP"), "+OK");
        let key = key_at(&cluster.nodes[2], "key");
        signal(&cluster.nodes[2], "STOP");
        let mut heard = [&format!("INCR {key}"), "PING"].map(|line| says(&mut client, line));
        heard.sort();
        assert_eq!(heard, [":1", ">[\"invalidate\" nil]"]);
    }

    #[test]
    fn the_events_that_a_hung_gateway_holds_are_released() {
        // With this lease, events are released in any case only long after a client has given up.
        let directives = ["--cluster-lease-time", "3000", "--notify-keyspace-events", "E$"];
        let cluster = Cluster::start_with(3, &directives);
        let gateways = [(); 2].map(|()| gateway(&cluster, &directives));
        let mut subscribers =
            cluster.nodes.iter().chain(&gateways[1..]).map(|it| it.connect()).collect::<Vec<_>>();
        subscribers
            .iter_mut()
            .for_each(|it| assert!(says(it, "SUBSCRIBE __keyevent@0__:set").ends_with(":1]")));
        let [slow, fast] = [0, 1].map(|node| key_at(&cluster.nodes[node], "key"));
        let mut writer = gateways[0].connect();
        // The writes are to meet open links, and to form one batch.
        (0..10).for_each(|_| assert_eq!(says(&mut writer, &format!("MGET {slow} {fast}")), "[nil nil]"));
        assert_eq!(says(&mut cluster.nodes[0].connect(), "DEBUG PAUSE-WRITES 60000"), "+OK");
        // So many writes of one partition are a stage, whose events are held until the last write is answered.
        let sets = String::from_iter((1..=40).map(|number| format!("SET {fast} {number}\r\n")));
        writer.send_raw(format!("{sets}SET {slow} 1\r\n").as_bytes()).expect("sent");
        let mut reader = cluster.nodes[1].connect();
        cluster.await_that("they have run", || says(&mut reader, &format!("GET {fast}")) == "\"40\"");
        signal(&gateways[0], "STOP");
        for subscriber in &mut subscribers {
            let event = format!("[\"message\" \"__keyevent@0__:set\" \"{fast}\"]");
            (0..40).for_each(|_| assert_eq!(next(subscriber), event));
        }
    }
}
