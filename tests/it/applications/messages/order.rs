//! Messages leave with their writes: in their order, not without them, and at no cost of round trips.

use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::Value;

use super::shapes::Shape;
use super::{CALM, Site, after, exchange, hear, increments_and, on_redis_and_three_nodes, send};
use crate::harness::asking::{ask, says};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::slow_way::{Speed, distant};
use crate::harness::text;

/// A PUBLISH overtakes neither the message of an earlier script or transaction, nor earlier keyspace events.
#[test]
fn messages_belong_to_their_writes() {
    on_redis_and_three_nodes(
        &[],
        &[
            one_connection_keeps_its_order,
            writes_of_one_key_are_heard_in_their_order,
            an_aborted_transaction_publishes_nothing,
            a_failing_script_publishes_only_up_to_its_error,
            events_and_messages_keep_their_order,
            a_transaction_hears_only_what_it_publishes_while_subscribed,
        ],
    );
}

pub fn one_connection_keeps_its_order(site: &Site) {
    let mut subscribers = site.nodes.map(|node| after(node, &["SUBSCRIBE news", "SSUBSCRIBE shard"]));
    let mut lines = Vec::new();
    let mut expected = Vec::new();
    for publish in ["PUBLISH news", "SPUBLISH shard"] {
        for shape in Shape::ALL {
            for keys in site.key_sets() {
                let name = format!("{}-{shape:?}", expected.len());
                lines.extend(shape.lines(keys, &increments_and(keys, &format!("{publish} {name}"))));
                lines.push(format!("PUBLISH news after-{name}"));
                expected.extend([name.clone(), format!("after-{name}")]);
            }
        }
    }
    let mut client = site.nodes[0].connect();
    for depth in [1, 7, lines.len()] {
        for pipeline in lines.chunks(depth) {
            assert!(!exchange(&mut client, pipeline).iter().any(Value::is_error), "{pipeline:?}");
        }
        for subscriber in &mut subscribers {
            assert_eq!(hear(subscriber, expected.len()), expected, "in pipelines of {depth}");
        }
    }
}

fn writes_of_one_key_are_heard_in_their_order(site: &Site) {
    let subscribers = site.nodes.map(|node| after(node, &["SUBSCRIBE news"]));
    let list = &site.keys[0];
    thread::scope(|scope| {
        for (writer, node) in site.nodes.iter().cycle().take(6).enumerate() {
            let mut client = node.connect();
            let keys = &site.keys;
            scope.spawn(move || {
                for (turn, shape) in Shape::ATOMIC.into_iter().cycle().take(24).enumerate() {
                    let keys = &keys[..=turn % 3];
                    let mut commands = increments_and(&keys[1..], &format!("RPUSH {list} {writer}-{turn}"));
                    commands.push(format!("PUBLISH news {writer}-{turn}"));
                    shape.run(&mut client, keys, &commands);
                }
            });
        }
    });
    let written = ask(&mut site.nodes[0].connect(), &format!("LRANGE {list} 0 -1"));
    for mut subscriber in subscribers {
        assert_eq!(hear(&mut subscriber, 6 * 24), Vec::from_iter(written.items().iter().map(text)));
    }
}

fn an_aborted_transaction_publishes_nothing(site: &Site) {
    let mut subscribers = site.nodes.map(|node| after(node, &["SUBSCRIBE news", "SSUBSCRIBE shard"]));
    let [mut client, mut rival, _] = site.nodes.map(|node| node.connect());
    for keys in site.key_sets().into_iter().chain([&[][..]]) {
        let mut commands = increments_and(keys, "SPUBLISH shard aborted");
        commands.insert(0, "PUBLISH news aborted".into());
        for watched in &site.keys {
            ask(&mut client, &format!("WATCH {watched}"));
            ask(&mut rival, &format!("INCR {watched}"));
            assert_eq!(
                exchange(&mut client, &Shape::Multi.lines(keys, &commands)).pop(),
                Some(Value::NullArray)
            );
        }
        commands.push("GET too many".into());
        let refusal = exchange(&mut client, &Shape::Multi.lines(keys, &commands)).pop().expect("a reply");
        assert!(text(&refusal).starts_with("EXECABORT"), "{refusal}");
        Shape::Multi.run(&mut client, keys, &increments_and(keys, "PUBLISH news done"));
        for subscriber in &mut subscribers {
            assert_eq!(hear(subscriber, 1), ["done"], "{keys:?}");
        }
    }
}

/// A script goes on past a command for another node, and is undone and run again if that turns out to fail.
fn a_failing_script_publishes_only_up_to_its_error(site: &Site) {
    let mut subscribers = site.nodes.map(|node| after(node, &["SUBSCRIBE news"]));
    let [counter, word, _] = &site.keys;
    ask(&mut site.nodes[0].connect(), &format!("SET {word} text"));
    let script = format!(
        "redis.call('incr', '{counter}') redis.call('publish', 'news', 'before') \
         redis.call('incr', '{word}') redis.call('publish', 'news', 'undone')"
    );
    for node in site.nodes {
        let mut client = node.connect();
        for declared in [2, 1, 0] {
            let reply = says(&mut client, &format!("EVAL \"{script}\" {declared} {counter} {word}"));
            assert!(reply.starts_with("-ERR value is not an integer"), "{reply}");
            assert_eq!(says(&mut client, &format!("GETDEL {counter}")), r#""1""#);
            ask(&mut client, "PUBLISH news end");
            for subscriber in &mut subscribers {
                assert_eq!(hear(subscriber, 2), ["before", "end"], "with {declared} declared keys");
            }
        }
    }
}

fn events_and_messages_keep_their_order(site: &Site) {
    let mut client = after(site.nodes[0], &["CONFIG SET notify-keyspace-events E$"]);
    let mut subscribers = site.nodes.map(|node| after(node, &["SUBSCRIBE news", "PSUBSCRIBE __keyevent@*"]));
    for shape in Shape::ALL {
        for keys in site.key_sets() {
            let commands = keys.iter().flat_map(|key| [format!("INCR {key}"), "PUBLISH news next".into()]);
            shape.run(&mut client, keys, &Vec::from_iter(commands));
            let mut expected: Vec<&str> = keys.iter().flat_map(|key| [key, "next"]).collect();
            for key in site.keys.iter().rev() {
                ask(&mut client, &format!("INCR {key}"));
                expected.push(key);
            }
            for subscriber in &mut subscribers {
                assert_eq!(hear(subscriber, expected.len()), expected, "{shape:?}");
            }
        }
    }
}

/// A PUBLISH must not cost a round trip for the SET before it, nor the next SET one for that PUBLISH.
#[test]
fn a_pipeline_of_writes_and_messages_takes_no_round_trip_for_each_pair() {
    const PAIRS: u32 = 300;
    // The delay counts the round trips. It is so long that the work of a busy machine is small beside it.
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let speed = Speed::new(Duration::ZERO);
    let cluster = distant(&[(); 3].map(|()| speed.clone()), &CALM);
    let mut subscribers = [0, 2].map(|at| after(&cluster.nodes[at], &["SUBSCRIBE news", "SSUBSCRIBE news"]));
    let mut client = cluster.nodes[0].connect();
    speed.set(ROUND_TRIP / 2, Duration::ZERO);
    for publish in ["PUBLISH", "SPUBLISH"] {
        let lines =
            (0..PAIRS).flat_map(|pair| [format!("SET key{pair} 1"), format!("{publish} news {pair}")]);
        let began = Instant::now();
        send(&mut client, &Vec::from_iter(lines));
        for expected in ["+OK", ":2"].repeat(PAIRS as usize) {
            let left = (ROUND_TRIP * PAIRS / 4).saturating_sub(began.elapsed());
            let reply = client.recv_within(left).expect("a connection");
            assert_eq!(reply.expect("less than a round trip for every fourth pair").to_string(), expected);
        }
        for subscriber in &mut subscribers {
            assert_eq!(
                hear(subscriber, PAIRS as usize),
                Vec::from_iter((0..PAIRS).map(|pair| pair.to_string()))
            );
        }
    }
}

fn a_transaction_hears_only_what_it_publishes_while_subscribed(site: &Site) {
    let _other = after(site.nodes[1], &["SUBSCRIBE own"]);
    let mut client = after(site.nodes[0], &["HELLO 3", "MULTI"]);
    exchange(&mut client, &["PUBLISH own early", "SUBSCRIBE own", "PUBLISH own heard", "UNSUBSCRIBE own"]);
    send(&mut client, &["EXEC", "PING"]);
    let all: String = std::iter::from_fn(|| Some(client.recv().expect("a reply").to_string()))
        .take_while(|it| it != "+PONG")
        .collect();
    assert!(all.contains("heard") && !all.contains("early"), "{all}");
}

#[test]
fn a_client_over_its_output_limit_announces_no_write_that_was_never_sent() {
    let cluster = Cluster::start_with(2, &CALM);
    let entry = &cluster.nodes[0];
    let job = key_at(&cluster.nodes[1], "job");
    let mut subscriber = after(entry, &["SUBSCRIBE news"]);
    let limit = "CONFIG SET client-output-buffer-limit 'normal 20kb 0 0'";
    let mut client = after(entry, &[&format!("CLIENT SETNAME {}", "x".repeat(40_000)), limit]);

    send(&mut client, &[&format!("SET {job} 1"), "PUBLISH news set", "CLIENT GETNAME"]);
    assert!(client.closes());

    let mut observer = after(entry, &["PUBLISH news end"]);
    assert_eq!(ask(&mut observer, &format!("EXISTS {job}")), Value::Int(0));
    assert_eq!(hear(&mut subscriber, 1), ["end"]);
}
