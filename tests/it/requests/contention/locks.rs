//! A transaction holds up only those who need its keys, and a reader holds up no reader.

use std::time::Duration;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{exchange, order, three, total};
use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at};
use crate::scripting::scripts::pipeline;

pub(super) const NEVER_BUSY: [&str; 2] = ["--busy-reply-threshold", "0"];

/// A script at the first node that has used two keys, and runs until it is released.
pub(super) struct Held {
    client: Client,
    channel: String,
}

impl Held {
    /// Has `eval` run `command` on both `keys`, of which it declares the first `declared`.
    pub(super) fn start(
        cluster: &Cluster,
        eval: &str,
        command: &str,
        keys: [&str; 2],
        declared: usize,
    ) -> Held {
        let [a, b] = keys;
        let script = format!(
            "local sum = redis.call('{command}', '{a}') + redis.call('{command}', '{b}') \
             redis.log(redis.LOG_WARNING, 'holds {a}') \
             repeat until redis.call('pubsub', 'numsub', '{a}')[2] > 0 return sum"
        );
        let count = declared.to_string();
        let mut request = vec![eval, script.as_str(), count.as_str()];
        request.extend_from_slice(&keys[..declared]);
        let mut client = cluster.nodes[0].connect();
        client.send(&request).expect("sent");
        cluster.await_that("the script has its keys", || cluster.logs().contains(&format!("holds {a}")));
        Held { client, channel: a.into() }
    }

    /// Lets the script end, and returns its reply.
    pub(super) fn release(mut self, cluster: &Cluster) -> String {
        let mut subscriber = cluster.nodes[0].connect();
        subscriber.send(&["SUBSCRIBE", &self.channel]).expect("sent");
        self.client.recv().expect("a reply").to_string()
    }
}

/// A key of the second node and one of the third.
pub(super) fn far_keys(cluster: &Cluster, name: &str) -> [String; 2] {
    [1, 2].map(|at| key_at(&cluster.nodes[at], name))
}

/// The reply to a transaction of `command` on two keys.
fn multi(client: &mut Client, command: &str, a: &str, b: &str) -> String {
    pipeline(client, ["MULTI", &format!("{command} {a}"), &format!("{command} {b}"), "EXEC"]).remove(3)
}

/// The same for a script.
fn script(client: &mut Client, eval: &str, command: &str, a: &str, b: &str) -> String {
    let source = format!("return {{redis.call('{command}', KEYS[1]), redis.call('{command}', KEYS[2])}}");
    says(client, &format!("{eval} \"{source}\" 2 {a} {b}"))
}

/// Reads and writes two new keys in all ways.
fn use_keys(node: &Server, a: &str, b: &str) {
    let mut client = node.connect();
    assert_eq!(says(&mut client, &format!("GET {a}")), "nil");
    assert_eq!(says(&mut client, &format!("SET {a} 1")), "+OK");
    assert_eq!(multi(&mut client, "INCR", a, b), "[:2 :1]");
    assert_eq!(script(&mut client, "EVAL", "incr", a, b), "[:3 :2]");
    let mut memcached = node.connect_memcached();
    assert_eq!(memcached.line(&format!("incr {a} 1")).expect("a reply"), "4\r\n");
    assert_eq!(memcached.line(&format!("mg {b} v")).expect("a reply"), "VA 1\r\n2\r\n");
}

#[test]
fn a_script_holds_its_keys_and_not_their_partitions() {
    let cluster = three(&NEVER_BUSY);
    for (name, declared) in [("declared", 2), ("stray", 0)] {
        let [a, b] = far_keys(&cluster, name);
        let held = Held::start(&cluster, "EVAL", "incr", [&a, &b], declared);
        let mut writer = cluster.nodes[2].connect();
        writer.send(&["INCR", &a]).expect("sent");
        let mut memcached = cluster.nodes[2].connect_memcached();
        let increment = format!("incr {b} 1");
        let waiter = std::thread::spawn(move || memcached.line(&increment).expect("a reply"));
        for (at, node) in cluster.nodes.iter().enumerate().skip(1) {
            use_keys(node, &format!("{{{a}}}{at}"), &format!("{{{b}}}{at}"));
        }
        assert!(!waiter.is_finished(), "a key of the script was not held");
        assert_eq!(held.release(&cluster), ":2");
        assert_eq!(writer.recv().expect("a reply").to_string(), ":2");
        assert_eq!(waiter.join().expect("it is answered"), "2\r\n");
    }
}

/// Waits until the workers of `node` wake far less often than once a millisecond.
fn await_rest(cluster: &Cluster, node: &Server) {
    let mut client = node.connect();
    cluster.await_that("the node rests", || {
        let before = info(&mut client, "eventloop_cycles");
        assert!(client.recv_within(Duration::from_millis(500)).expect("it is connected").is_none());
        info(&mut client, "eventloop_cycles") - before < 200
    });
}

#[test]
fn requests_that_wait_for_a_lock_cost_nothing_until_it_is_released() {
    let cluster = three(&NEVER_BUSY);
    let [a, b] = far_keys(&cluster, "awaited");
    let held = Held::start(&cluster, "EVAL", "incr", [&a, &b], 2);
    let waiters = [&cluster.nodes[1], &cluster.nodes[2]].map(|node| {
        let requests = [&["INCR", &a][..], &["GET", &a], &["KEYS", &a], &["SCAN", "0", "COUNT", "1000"]];
        requests.map(|request| {
            let mut client = node.connect();
            client.send(request).expect("sent");
            client
        })
    });
    await_rest(&cluster, &cluster.nodes[1]);
    assert_eq!(held.release(&cluster), ":2");
    for mut waiter in waiters.into_iter().flatten() {
        let reply = waiter.recv().expect("a reply");
        assert!(!reply.is_error(), "{reply}");
    }
    assert_eq!(says(&mut cluster.nodes[0].connect(), &format!("GET {a}")), r#""3""#);
}

#[test]
fn a_request_that_is_killed_while_it_waits_holds_no_transaction_back() {
    let cluster = three(&NEVER_BUSY);
    let [a, b] = far_keys(&cluster, "held");
    let free = format!("{{{a}}}free");
    let held = Held::start(&cluster, "EVAL", "incr", [&a, &b], 2);
    let [mut waiter, mut other] = [(); 2].map(|()| cluster.nodes[1].connect());
    let id = says(&mut waiter, "CLIENT ID");
    waiter.send(&["EXISTS", &a, &free]).expect("sent");
    await_rest(&cluster, &cluster.nodes[1]);
    assert_eq!(says(&mut other, &format!("CLIENT KILL ID {}", &id[1..])), ":1");
    assert!(waiter.closes());
    assert_eq!(multi(&mut other, "DEL", &free, &format!("{{{b}}}free")), "[:0 :0]");
    assert_eq!(held.release(&cluster), ":2");
}

#[test]
fn readers_do_not_wait_for_a_reader() {
    let cluster = three(&NEVER_BUSY);
    let [a, b] = far_keys(&cluster, "read");
    assert_eq!(says(&mut cluster.nodes[0].connect(), &format!("MSET {a} 1 {b} 2")), "+OK");
    let held = Held::start(&cluster, "EVAL_RO", "get", [&a, &b], 2);
    for node in &cluster.nodes[1..] {
        let mut client = node.connect();
        assert_eq!(says(&mut client, &format!("GET {a}")), r#""1""#);
        assert_eq!(multi(&mut client, "GET", &a, &b), r#"["1" "2"]"#);
        assert_eq!(script(&mut client, "EVAL_RO", "get", &a, &b), r#"["1" "2"]"#);
        let reply = node.connect_memcached().line(&format!("get {a}")).expect("a reply");
        assert_eq!(reply, format!("VALUE {a} 0 1\r\n1\r\nEND\r\n"));
    }
    assert_eq!(held.release(&cluster), ":3");
    assert_eq!(total(&cluster, "shoal_transaction_conflicts"), 0);
}

#[test]
fn transactions_on_other_keys_of_the_same_partitions_never_conflict() {
    const CLIENTS: usize = 18;
    const ROUNDS: usize = 15;
    let cluster = three(&[]);
    let tags = &far_keys(&cluster, "tag");
    std::thread::scope(|scope| {
        for (number, node) in cluster.nodes.iter().cycle().take(CLIENTS).enumerate() {
            let mut client = node.connect();
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    let keys =
                        |kind: &str| tags.each_ref().map(|tag| format!("{{{tag}}}{kind}{number}:{round}"));
                    let [a, b] = keys("multi");
                    assert_eq!(multi(&mut client, "INCR", &a, &b), "[:1 :1]");
                    let [a, b] = keys("script");
                    assert_eq!(script(&mut client, "EVAL", "incr", &a, &b), "[:1 :1]");
                }
            });
        }
    });
    assert_eq!(total(&cluster, "shoal_transaction_conflicts"), 0);
    assert_eq!(total(&cluster, "shoal_transactions_ordered"), 0);
    assert_eq!(total(&cluster, "shoal_transactions_locked"), (2 * CLIENTS * ROUNDS) as u64);
}

/// It must not be refused for want of a lock, and tried again and again.
#[test]
fn a_command_that_names_no_key_gets_its_error_in_an_unsharded_database() {
    let cluster = three(&[]);
    order(&cluster.nodes[0], "CACHE SET c db=1 sharded=no");
    let [a, b] = far_keys(&cluster, "key");
    let lines = format!("MULTI\nMSET {a} 1 {b} 1\nSELECT 1\nLMPOP -1 list LEFT\nEXEC");
    for node in &cluster.nodes {
        let reply = exchange(&mut node.connect(), &lines).expect("replies").remove(4);
        assert!(reply.to_string().contains("numkeys should be greater than 0"), "{reply}");
    }
}
