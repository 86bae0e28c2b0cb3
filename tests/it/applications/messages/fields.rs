//! Events that name the fields of a hash, as in Redis 8.8. The listeners of Redisson's maps learn their fields from them.

use super::shapes::Shape;
use super::{CALM, Check, Site, after, hear, receive};
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::text;

#[test]
fn events_name_the_changed_fields() {
    let checks: [Check; 3] =
        [each_channel_has_its_format, commands_name_only_what_they_change, expired_fields_are_named];
    let directives = [CALM.as_slice(), &["--notify-keyspace-events", "STIVh"]].concat();
    Site::of(&Cluster::start_with(3, &directives)).run("three nodes", &checks);
}

fn each_channel_has_its_format(site: &Site) {
    let mut subscriber = after(site.nodes[1], &["PSUBSCRIBE __subkey*"]);
    ask(&mut site.nodes[0].connect(), "HSET map a,b 1 \"\" 2");
    let expected = [
        ["__subkeyspace@0__:map", "hset|3:a,b,0:"],
        ["__subkeyevent@0__:hset", "3:map|3:a,b,0:"],
        ["__subkeyspaceitem@0__:map\na,b", "hset"],
        ["__subkeyspaceitem@0__:map\n", "hset"],
        ["__subkeyspaceevent@0__:hset|map", "3:a,b,0:"],
    ];
    for (message, expected) in receive(&mut subscriber, expected.len()).iter().zip(expected) {
        assert_eq!([2, 3].map(|at| text(&message.items()[at])), expected);
    }
}

/// Commands on the hash `@`, each with its events. They leave no field behind.
const STEPS: [(&str, &[&str]); 13] = [
    ("HSET @ a 1 b 2", &["hset|1:a,1:b"]),
    ("HSETNX @ a 1", &[]),
    ("HSETNX @ c 1", &["hset|1:c"]),
    ("HINCRBY @ a 1", &["hincrby|1:a"]),
    ("HINCRBYFLOAT @ b 1", &["hincrbyfloat|1:b"]),
    ("HEXPIRE @ 999 FIELDS 2 a x", &["hexpire|1:a"]),
    ("HPERSIST @ FIELDS 2 a b", &["hpersist|1:a"]),
    ("HGETEX @ EX 999 FIELDS 2 x b", &["hexpire|1:b"]),
    ("HSETEX @ EX 999 FIELDS 1 d 1", &["hset|1:d", "hexpire|1:d"]),
    ("HSETEX @ PXAT 1 FIELDS 1 d 1", &["hset|1:d", "hdel|1:d"]),
    ("HEXPIREAT @ 1 FIELDS 2 a x", &["hdel|1:a"]),
    ("HGETDEL @ FIELDS 2 a b", &["hdel|1:b"]),
    ("HDEL @ x c c", &["hdel|1:c"]),
];

fn commands_name_only_what_they_change(site: &Site) {
    let mut client = site.nodes[0].connect();
    let expected = STEPS.map(|(_, events)| events).concat();
    for keys in site.key_sets() {
        let subscribe =
            |key: &String| after(site.nodes[1], &[format!("SUBSCRIBE __subkeyspace@0__:{key}").as_str()]);
        let mut subscribers: Vec<_> = keys.iter().map(subscribe).collect();
        let commands: Vec<String> =
            keys.iter().flat_map(|key| STEPS.map(|(command, _)| command.replace('@', key))).collect();
        for shape in Shape::ALL {
            shape.run(&mut client, keys, &commands);
            for subscriber in &mut subscribers {
                assert_eq!(hear(subscriber, expected.len()), expected, "{shape:?} on {keys:?}");
            }
        }
    }
}

fn expired_fields_are_named(site: &Site) {
    let mut subscriber = after(site.nodes[1], &["SUBSCRIBE __subkeyevent@0__:hexpired"]);
    let mut client = after(site.nodes[0], &["HSET due a 1 7 1"]);
    // The last field takes the hash with it.
    for field in ["a", "7"] {
        ask(&mut client, &format!("HPEXPIRE due 50 FIELDS 1 {field}"));
        assert_eq!(hear(&mut subscriber, 1), [format!("3:due|1:{field}")]);
    }
}
