//! PUBLISH and PUBSUB count the subscribers of all nodes, wherever they run.

use shoal_testkit::Value;

use super::shapes::Shape;
use super::{Site, after, hear, increments_and, on_redis_and_three_nodes};
use crate::harness::asking::ask;
use crate::harness::eventually;

/// This also holds in scripts and transactions. Redisson stops announcing when PUBLISH returns 0.
#[test]
fn counts_are_those_of_the_cluster() {
    on_redis_and_three_nodes(
        &[],
        &[
            every_shape_counts_all_subscribers,
            counts_follow_each_confirmation,
            subscribers_that_leave_are_not_counted,
        ],
    );
}

pub fn every_shape_counts_all_subscribers(site: &Site) {
    let _subscribers = [
        after(site.nodes[0], &["SUBSCRIBE news", "PSUBSCRIBE n*"]),
        after(site.nodes[1], &["SUBSCRIBE news", "PSUBSCRIBE n*", "SSUBSCRIBE shard"]),
        after(site.nodes[1], &["SUBSCRIBE news", "PSUBSCRIBE other*"]),
        after(site.nodes[2], &["SUBSCRIBE far", "PSUBSCRIBE ne?s", "SSUBSCRIBE shard", "SSUBSCRIBE news"]),
    ];
    let mut client = site.nodes[0].connect();
    for shape in Shape::ALL {
        for keys in site.key_sets().into_iter().chain([&[][..]]) {
            for (command, expected) in [
                ("PUBLISH news text", ":6"),
                ("PUBLISH far text", ":1"),
                ("PUBLISH others text", ":1"),
                ("PUBLISH shard text", ":0"),
                ("SPUBLISH shard text", ":2"),
                ("SPUBLISH news text", ":1"),
                ("PUBSUB NUMSUB news far shard", r#"["news" :3 "far" :1 "shard" :0]"#),
                ("PUBSUB SHARDNUMSUB shard far", r#"["shard" :2 "far" :0]"#),
                ("PUBSUB CHANNELS", r#"["far" "news"]"#),
                ("PUBSUB CHANNELS f*", r#"["far"]"#),
                ("PUBSUB SHARDCHANNELS", r#"["news" "shard"]"#),
                ("PUBSUB SHARDCHANNELS s*", r#"["shard"]"#),
                // Two nodes have the same pattern, which counts once.
                ("PUBSUB NUMPAT", ":3"),
            ] {
                let mut reply = shape.run(&mut client, keys, &increments_and(keys, command));
                match &mut reply {
                    Value::Array(names) if command.contains("CHANNELS") => names.sort(),
                    _ => {}
                }
                assert_eq!(reply.to_string(), expected, "{command} in {shape:?} on {keys:?}");
            }
        }
    }
}

fn counts_follow_each_confirmation(site: &Site) {
    let mut client = site.nodes[0].connect();
    for (prefix, command) in [
        ("", "PUBLISH brief text"),
        ("P", "PUBLISH brief text"),
        ("S", "SPUBLISH brief text"),
        ("", "PUBSUB NUMSUB brief"),
        ("P", "PUBSUB NUMPAT"),
        ("S", "PUBSUB SHARDNUMSUB brief"),
    ] {
        let mut subscribers = [(); 2].map(|()| site.nodes[2].connect());
        for (shape, keys) in Shape::ALL.into_iter().zip(site.key_sets().into_iter().cycle()) {
            // The second subscriber changes only a count, and not the channels that its node has.
            for (at, verb, count) in
                [(0, "SUBSCRIBE", 1), (1, "SUBSCRIBE", 2), (1, "UNSUBSCRIBE", 1), (0, "UNSUBSCRIBE", 0)]
            {
                ask(&mut subscribers[at], &format!("{prefix}{verb} brief"));
                let reply = shape.run(&mut client, keys, &increments_and(keys, command));
                let expected = if command == "PUBSUB NUMPAT" { count.min(1) } else { count };
                let counted = reply.items().last().unwrap_or(&reply).int();
                assert_eq!(counted, Some(expected as i64), "{command} in {shape:?} after {prefix}{verb}");
                if command.contains("PUBLISH") {
                    for subscriber in &mut subscribers[..count] {
                        assert_eq!(hear(subscriber, 1), ["text"]);
                    }
                }
            }
        }
    }
}

fn subscribers_that_leave_are_not_counted(site: &Site) {
    let mut client = site.nodes[0].connect();
    let keys = &site.keys[1..2];
    let commands = increments_and(keys, "PUBSUB NUMSUB left");
    let mut count = || Shape::Script.run(&mut client, keys, &commands).items()[1].int();
    for farewell in ["UNSUBSCRIBE", "RESET"] {
        let mut subscriber = after(site.nodes[2], &["SUBSCRIBE left"]);
        assert_eq!(count(), Some(1));
        ask(&mut subscriber, farewell);
        assert_eq!(count(), Some(0), "after {farewell}");
    }
    drop(after(site.nodes[2], &["SUBSCRIBE left"]));
    eventually("a closed connection is not counted", || count() == Some(0));
}
