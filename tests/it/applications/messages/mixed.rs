//! What holds in a cluster of two releases: everything arrives once, and plain commands count all subscribers.

use super::shapes::Shape;
use super::tracking::keys_in;
use super::{Site, after, hear, increments_and};
use crate::harness::asking::{ask, says};
use crate::harness::cluster::Cluster;

/// Tries each of three nodes as that of the writer, of the key and of the listener.
pub fn check(cluster: &Cluster) {
    Site::of(cluster).run("two releases", &[invalidations_arrive, messages_arrive_once_and_are_counted]);
}

fn invalidations_arrive(site: &Site) {
    for mode in ["", "BCAST"] {
        let mut caches =
            site.nodes.map(|node| after(node, &["HELLO 3", &format!("CLIENT TRACKING ON {mode}")]));
        for node in site.nodes {
            let mut writer = node.connect();
            for keys in site.keys.chunks(1) {
                for shape in Shape::ALL {
                    for cache in &mut caches {
                        let value = ask(cache, &format!("GET {}", keys[0]));
                        assert!(value.items().is_empty(), "{mode:?}: {value} comes twice");
                    }
                    shape.run(&mut writer, keys, &[format!("INCR {}", keys[0])]);
                    for cache in &mut caches {
                        assert_eq!(
                            keys_in(&cache.recv().expect("an invalidation")),
                            keys,
                            "{mode:?} {shape:?}"
                        );
                    }
                }
            }
        }
    }
}

fn messages_arrive_once_and_are_counted(site: &Site) {
    ask(&mut site.nodes[0].connect(), "CONFIG SET notify-keyspace-events E$");
    let lines = ["SUBSCRIBE news", "SSUBSCRIBE shard", "PSUBSCRIBE __keyevent@*"];
    let mut subscribers = site.nodes.map(|node| after(node, &lines));
    for node in site.nodes {
        let mut client = node.connect();
        assert_eq!(says(&mut client, "PUBSUB NUMSUB news"), r#"["news" :3]"#);
        assert_eq!(says(&mut client, "PUBSUB SHARDNUMSUB shard"), r#"["shard" :3]"#);
        assert_eq!(says(&mut client, "PUBSUB CHANNELS"), r#"["news"]"#);
        for publish in ["PUBLISH news", "SPUBLISH shard"] {
            for keys in site.key_sets() {
                for shape in Shape::ALL {
                    let count =
                        shape.run(&mut client, keys, &increments_and(keys, &format!("{publish} {shape:?}")));
                    assert!(shape != Shape::Plain || count.int() == Some(3), "{publish}: {count}");
                    let mut expected = [keys, &[format!("{shape:?}")]].concat();
                    expected.sort();
                    for subscriber in &mut subscribers {
                        let mut heard = hear(subscriber, expected.len());
                        heard.sort();
                        assert_eq!(heard, expected, "{publish}");
                    }
                }
            }
        }
    }
}
