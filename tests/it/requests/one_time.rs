//! A transaction has one time, on however many nodes it runs.

use crate::commands::keyspace::info;
use crate::harness::cluster::key_at;
use crate::harness::eventually;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::slow_way::{Speed, distant};
use crate::scripting::scripts::pipeline;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

const DIRECTIVES: [&str; 5] = ["--workers", "1", LONGEST_LEASE, "--region-auto", "no"];

/// Runs a `step` for each of the `keys`, which replaces its `#`, and returns the replies.
type Atomically = fn(&mut Client, &str, &[String]) -> Value;

fn in_multi(client: &mut Client, step: &str, keys: &[String]) -> Value {
    client.line("MULTI").expect("a reply");
    pipeline(client, keys.iter().map(|key| step.replace('#', key)));
    client.line("EXEC").expect("a reply")
}

fn in_script(client: &mut Client, step: &str, keys: &[String], declares: bool) -> Value {
    let words = Vec::from_iter(
        step.split(' ').map(|word| if word == "#" { "key".into() } else { format!("'{word}'") }),
    );
    let (list, count) = if declares { ("KEYS", keys.len()) } else { ("ARGV", 0) };
    let script = format!(
        "local r = {{}} for i, key in ipairs({list}) do r[i] = redis.call({}) end return r",
        words.join(",")
    );
    client.call(&[&["EVAL".into(), script, count.to_string()], keys].concat()).expect("a reply")
}

const WAYS: [Atomically; 3] = [
    in_multi,
    |client, step, keys| in_script(client, step, keys, true),
    |client, step, keys| in_script(client, step, keys, false),
];

fn distinct(replies: &Value) -> BTreeSet<i64> {
    replies.items().iter().map(|reply| reply.int().expect("a number")).collect()
}

#[test]
fn keys_with_one_ttl_expire_together() {
    let cluster = distant(&[1, 1, 6].map(|ms| Speed::new(Duration::from_millis(ms))), &DIRECTIVES);
    let mut client = cluster.nodes[0].connect();
    for (round, (write, count)) in WAYS.iter().flat_map(|write| WAYS.map(|count| (write, count))).enumerate()
    {
        let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, &format!("brief{round}-"))));
        write(&mut client, "SET # 1 PX 600000", &keys);
        assert_eq!(distinct(&count(&mut client, "PEXPIRETIME #", &keys)).len(), 1);
        assert_eq!(distinct(&count(&mut client, "PTTL #", &keys)).len(), 1);

        write(&mut client, "PEXPIRE # 150", &keys);
        std::thread::scope(|scope| {
            // It removes the most distant key the moment that it expires.
            scope.spawn(|| {
                let mut reader = cluster.nodes[2].connect();
                while pipeline(&mut reader, [format!("EXISTS {}", keys[2])]) == [":1"] {}
            });
            let mut seen = BTreeSet::from([1]);
            while seen == BTreeSet::from([1]) {
                seen = distinct(&count(&mut client, "EXISTS #", &keys));
            }
            assert_eq!(seen, BTreeSet::from([0]), "round {round}");
        });
    }
}

#[test]
fn transactions_on_busy_keys_have_one_time_too() {
    let cluster = distant(&[1, 1, 4].map(|ms| Speed::new(Duration::from_millis(ms))), &DIRECTIVES);
    let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "busy")));
    let mut lines = vec!["MULTI".to_string()];
    lines
        .extend(keys.iter().flat_map(|key| [format!("SET {key} 1 PX 600000"), format!("PEXPIRETIME {key}")]));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut client = cluster.nodes[0].connect();
                eventually("many were ordered", || {
                    pipeline(&mut client, &lines);
                    let replies = client.line("EXEC").expect("a reply");
                    assert_eq!(
                        BTreeSet::from_iter(replies.items().iter().filter_map(Value::int)).len(),
                        1,
                        "{replies}"
                    );
                    info(&mut client, "shoal_transactions_ordered") >= 20
                });
            });
        }
    });
}

#[test]
fn busy_keys_expire_together() {
    let cluster = distant(&[1, 1, 4].map(|ms| Speed::new(Duration::from_millis(ms))), &DIRECTIVES);
    let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "busy")));
    let (mut client, is_over) = (cluster.nodes[0].connect(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut client = cluster.nodes[0].connect();
                while !is_over.load(Ordering::Relaxed) {
                    assert_eq!(distinct(&in_multi(&mut client, "SETRANGE # 0 \"\"", &keys)).len(), 1);
                }
            });
        }
        scope.spawn(|| {
            let mut reader = cluster.nodes[2].connect();
            while !is_over.load(Ordering::Relaxed) {
                pipeline(&mut reader, [format!("EXISTS {}", keys[2])]);
            }
        });
        let rounds = catch_unwind(AssertUnwindSafe(|| {
            for _ in 0..12 {
                in_multi(&mut client, "SET # 1 PX 100", &keys);
                eventually("they are gone", || {
                    distinct(&in_multi(&mut client, "EXISTS #", &keys)) == BTreeSet::from([0])
                });
            }
        }));
        is_over.store(true, Ordering::Relaxed);
        assert!(rounds.is_ok());
    });
    assert!(info(&mut client, "shoal_transactions_ordered") > 0);
}

#[test]
fn a_wait_for_locks_shortens_no_ttl() {
    let directives = [&DIRECTIVES[..], &["--busy-reply-threshold", "600000"]].concat();
    let cluster = distant(&[(); 3].map(|()| Speed::new(Duration::ZERO)), &directives);
    let keys = [1, 2].map(|at| key_at(&cluster.nodes[at], "awaited"));
    let (mut holder, mut client, mut subscriber) =
        (cluster.nodes[2].connect(), cluster.nodes[0].connect(), cluster.nodes[2].connect());
    // TIME stands still in a script, so this holds its key for a second of CPU time.
    let hold = "redis.call('SET', ARGV[1], 0) assert(redis.call('GET', ARGV[1])) \
        local last = os.clock() + 1 while os.clock() < last do end return 1";
    pipeline(&mut subscriber, ["MONITOR"]);
    let sent_ms = UNIX_EPOCH.elapsed().expect("a time").as_millis() as i64;
    holder.send(&["EVAL", hold, "0", &keys[1]]).expect("sent");
    let mut lines = std::iter::repeat_with(|| subscriber.recv().expect("a line").to_string());
    lines.find(|line| line.contains("lua]") && line.contains("GET"));
    drop(subscriber);
    let stored = in_multi(&mut client, "SET # 1 PX 600000", &keys);
    assert_eq!(stored.items().len(), keys.len(), "{stored}");
    assert_eq!(holder.recv().expect("a reply").int(), Some(1));
    let expiries = distinct(&in_multi(&mut client, "PEXPIRETIME #", &keys));
    assert!(
        expiries.len() == 1 && expiries.iter().all(|ms| ms - 600_000 > sent_ms + 900),
        "{expiries:?} {sent_ms}"
    );
}
