//! Tests of MIGRATE.

use crate::harness::cluster::Cluster;
use crate::harness::{self, eventually};
use shoal_testkit::{Server, Value};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Runs MIGRATE from one server to another; `more` follows the key argument.
fn migrate(from: &Server, to: &Server, key: &str, more: &str) -> String {
    let port = to.resp_addr().port();
    let reply = from.connect().line(&format!("MIGRATE 127.0.0.1 {port} {key} {more}")).expect("a reply");
    String::from_utf8_lossy(reply.text().unwrap_or_default()).into_owned()
}

fn say(server: &Server, line: &str) -> Value {
    server.connect().line(line).expect("a reply")
}

/// Data that redis-server can read can also be read by all later servers.
#[test]
fn any_value_goes_to_another_server_as_it_is() {
    let from = harness::node(&[]);
    let to = match Server::redis(&[]) {
        Ok(redis) => redis,
        Err(_) => {
            shoal_testkit::missing("redis-server");
            harness::node(&[])
        }
    };
    let made = [
        ("text", "SET text hello PX 100000", "GET text"),
        ("long", &format!("SET long {}", "x".repeat(100_000)), "GET long"),
        ("list", "RPUSH list a b 3", "LRANGE list 0 -1"),
        ("hash", "HSET hash f v", "HGETALL hash"),
        ("set", "SADD set one", "SMEMBERS set"),
        ("ints", "SADD ints 1 2 3", "SMEMBERS ints"),
        ("zset", "ZADD zset 1.5 a 2 b", "ZRANGE zset 0 -1 WITHSCORES"),
        ("stream", "XADD stream 1-1 f v", "XRANGE stream - +"),
    ];
    let before: Vec<Value> = made
        .iter()
        .map(|(_, make, look)| {
            say(&from, make);
            say(&from, look)
        })
        .collect();
    let names = made.map(|(name, ..)| name).join(" ");
    assert_eq!(migrate(&from, &to, "\"\"", &format!("0 5000 KEYS {names} nosuchkey")), "OK");
    assert_eq!(say(&from, "DBSIZE").int(), Some(0));
    let after: Vec<Value> = made.iter().map(|(.., look)| say(&to, look)).collect();
    assert_eq!(after, before);
    assert!((1..=100).contains(&say(&to, "TTL text").int().expect("a number")));
    assert_eq!(say(&to, "TTL list").int(), Some(-1));
    assert_eq!(migrate(&from, &to, "text", "0 5000"), "NOKEY");
}

#[test]
fn keys_refused_by_the_destination_stay() {
    let (from, to) = (harness::node(&[]), harness::node(&[]));
    ["MSET a 1 b 1", "SELECT 0"].iter().for_each(|line| drop(say(&from, line)));
    say(&to, "SET a 2");
    let refused = "ERR Target instance replied with error: ";
    assert_eq!(
        migrate(&from, &to, "\"\"", "0 5000 KEYS a b"),
        format!("{refused}BUSYKEY Target key name already exists.")
    );
    assert_eq!(say(&from, "EXISTS a b").int(), Some(1));
    assert_eq!(migrate(&from, &to, "a", "0 5000 COPY REPLACE"), "OK");
    assert_eq!(
        (say(&from, "GET a"), say(&to, "GET a")),
        (Value::Bulk(b"1".into()), Value::Bulk(b"1".into()))
    );
    assert_eq!(migrate(&from, &to, "a", "99 5000 REPLACE"), format!("{refused}ERR DB index is out of range"));
    say(&to, "CONFIG SET requirepass secret");
    assert!(migrate(&from, &to, "a", "3 5000 AUTH wrong").starts_with(&format!("{refused}WRONGPASS")));
    assert!(
        migrate(&from, &to, "a", "3 5000 AUTH2 nobody secret").starts_with(&format!("{refused}WRONGPASS"))
    );
    assert_eq!(say(&from, "EXISTS a").int(), Some(1));
    assert_eq!(migrate(&from, &to, "a", "3 5000 AUTH secret"), "OK");
    assert_eq!(say(&from, "EXISTS a").int(), Some(0));
    say(&from, "SET c 1");
    drop(to);
    let nobody = shoal_testkit::server::free_port().expect("a port");
    let reply = say(&from, &format!("MIGRATE 127.0.0.1 {nobody} c 0 1000"));
    assert_eq!(reply.to_string(), "-IOERR error or timeout writing to target instance");
    assert_eq!(say(&from, "EXISTS c").int(), Some(1));
}

/// The key is not locked during the transfer, but each request must still be counted exactly once.
#[test]
fn nothing_is_lost_that_is_written_meanwhile() {
    let (from, to) = (harness::node(&[]), harness::node(&[]));
    let stop = AtomicBool::new(false);
    let (mut carried, mut rounds) = (0, 0);
    let written: i64 = thread::scope(|scope| {
        let writers: Vec<_> = (0..3)
            .map(|_| {
                scope.spawn(|| {
                    let (mut client, mut count) = (from.connect(), 0);
                    while !stop.load(Ordering::Relaxed) {
                        client.line("INCR n").expect("a reply");
                        count += 1;
                    }
                    count
                })
            })
            .collect();
        eventually("keys are carried away", || {
            match &*migrate(&from, &to, "n", "0 5000") {
                "OK" => {
                    let value = say(&to, "GETDEL n");
                    let text = String::from_utf8_lossy(value.text().expect("a value")).into_owned();
                    carried += text.parse::<i64>().expect("a number");
                    rounds += 1;
                }
                "NOKEY" => {}
                other => panic!("{other}"),
            }
            rounds == 30
        });
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().expect("a writer")).sum()
    });
    let rest = say(&from, "GET n");
    let rest = rest.text().map_or(0, |text| String::from_utf8_lossy(text).parse().expect("a number"));
    assert_eq!(carried + rest, written);
}

/// Any node can migrate the keys of all nodes.
#[test]
fn keys_of_several_nodes_go_together() {
    let (cluster, to) = (Cluster::shared(), harness::node(&[]));
    let names: Vec<String> = (0..60).map(|n| format!("k{n}")).collect();
    names.iter().for_each(|name| drop(say(&cluster.nodes[0], &format!("SET {name} {name}"))));
    let keys = format!("0 5000 KEYS {}", names.join(" "));
    assert_eq!(migrate(&cluster.nodes[1], &to, "\"\"", &keys), "OK");
    assert_eq!(say(&cluster.nodes[2], "DBSIZE").int(), Some(0));
    assert_eq!(say(&to, "DBSIZE").int(), Some(60));
    assert_eq!(say(&to, "GET k59"), Value::Bulk(b"k59".into()));
}

#[test]
fn logs_tell_of_migrate_alone() {
    let (from, to) = (harness::node(&[]), harness::node(&[]));
    say(&from, "SET key v");
    say(&from, "CONFIG SET slowlog-log-slower-than 0");
    say(&from, "SLOWLOG RESET");
    assert_eq!(migrate(&from, &to, "key", "0 5000 AUTH2 default password"), "OK");
    say(&from, "CONFIG SET slowlog-log-slower-than -1");
    let log = say(&from, "SLOWLOG GET");
    let [migrate, _reset] = log.items() else { panic!("{log}") };
    let migrate = migrate.items()[3].to_string();
    assert!(migrate.contains("(redacted)") && !migrate.contains("password"), "{migrate}");
}
