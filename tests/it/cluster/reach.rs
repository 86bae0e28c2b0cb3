//! Tests of settings, scripts, subscriptions and client-side caches that span the nodes of a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{
    Cluster, Writer, assert_no_errors, assert_nothing_lost, key_at, member, member_with,
    member_without_password, signal, write_through_all,
};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;

/// Maximum time for an effect that no reply confirms.
const ARRIVES: Duration = Duration::from_secs(60);

/// Without it, no new nodes are let in where clients need a password.
const SECRET: [&str; 2] = ["--cluster-secret", "a secret of this test"];

fn line(client: &mut Client, request: &str) -> Value {
    answered(client.line(request))
}

fn answered(reply: std::io::Result<Value>) -> Value {
    match reply {
        Ok(reply) if !is_unanswered(&reply) => reply,
        other => disturbed(other.map_or_else(|error| error.to_string(), |reply| reply.to_string())),
    }
}

/// Whether a reply says that the outcome is unknown, or that no node could be found to answer.
fn is_unanswered(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with(b"UNKNOWN ") || text.starts_with(b"CLUSTERDOWN"))
}

/// Sets keys through the first node.
fn set(cluster: &Cluster, request: &[&str]) {
    assert_eq!(answered(cluster.nodes[0].connect().call(request)).to_string(), "+OK");
}

/// Sends a request to a node that may not have joined the cluster yet, in which case it closes the
/// connection.
fn attempt(node: &Server, request: &str) -> Value {
    let reply = Client::connect(node.resp_addr()).and_then(|mut client| client.line(request));
    reply.unwrap_or_else(|error| Value::Error(format!("UNKNOWN {error}").into_bytes()))
}

/// The next push message; other replies are skipped.
fn heard(client: &mut Client, cluster: &Cluster) -> Value {
    client
        .recv_within(ARRIVES)
        .expect("a connection")
        .unwrap_or_else(|| panic!("nothing is heard{}", cluster.logs()))
}

/// A dozen keys, so that some of them are on other nodes, whichever node is asked.
fn names(word: &str) -> Vec<String> {
    (0..12).map(|at| format!("{word}:{at}")).collect()
}

#[test]
fn users_hold_at_every_node_for_whatever_is_passed_on() {
    repeat_if_stalled(|| {
        let mut cluster = Cluster::start_with(3, &SECRET);
        let mut admins: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
        let set = "ACL SETUSER ann on >pw ~a:* +get +set +eval +exec +multi";
        assert_eq!(line(&mut admins[0], set).to_string(), "+OK");
        for node in &cluster.nodes {
            let mut ann = node.connect();
            assert_eq!(line(&mut ann, "AUTH ann pw").to_string(), "+OK");
            for name in names("a") {
                assert_eq!(line(&mut ann, &format!("SET {name} 1")).to_string(), "+OK");
                assert!(line(&mut ann, &format!("SET b{name} 1")).to_string().contains("NOPERM"));
                // Permissions of commands in a script are checked on the node that runs it.
                let script = format!("EVAL \"return redis.call('get', KEYS[1])\" 1 {name}");
                assert_eq!(text(&line(&mut ann, &script)), "1");
                let script = format!("EVAL \"return redis.call('del', KEYS[1])\" 1 {name}");
                assert!(
                    line(&mut ann, &script).to_string().contains("ACL failure in script"),
                    "{}",
                    cluster.logs()
                );
            }
        }
        // The rules change between queueing and EXEC.
        for name in names("a") {
            let mut ann = cluster.nodes[1].connect();
            line(&mut ann, "AUTH ann pw");
            line(&mut ann, "MULTI");
            line(&mut ann, &format!("SET {name} 2"));
            line(&mut admins[2], "ACL SETUSER ann -set");
            assert!(line(&mut ann, "EXEC").to_string().contains("NOPERM"));
            line(&mut admins[0], "ACL SETUSER ann +set");
        }
        // A deleted user is immediately deleted on all nodes.
        let mut ann = cluster.nodes[2].connect();
        line(&mut ann, "AUTH ann pw");
        assert_eq!(line(&mut admins[1], "ACL DELUSER ann").int(), Some(1));
        assert!(ann.closes());
        for admin in &mut admins {
            assert!(matches!(
                line(admin, "ACL GETUSER ann"),
                Value::NullBulk | Value::NullArray | Value::Null
            ));
        }
        // A password is shared by all nodes, including those that join later.
        line(&mut admins[0], "ACL SETUSER bob on >pw ~* +@all");
        assert_eq!(line(&mut admins[0], "CONFIG SET requirepass secret").to_string(), "+OK");
        // `requirepass` is reported by the node on which it was set, and cleared there when another node sets
        // a new one.
        assert_eq!(line(&mut admins[1], "CONFIG SET requirepass other").to_string(), "+OK");
        let told = |admin: &mut Client| line(admin, "CONFIG GET requirepass").to_string();
        cluster
            .await_that("a void password is forgotten", || told(&mut admins[0]) == r#"["requirepass" ""]"#);
        assert_eq!(told(&mut admins[1]), r#"["requirepass" "other"]"#);
        assert_eq!(line(&mut admins[0], "CONFIG SET requirepass secret").to_string(), "+OK");
        cluster.nodes.push(member_without_password(&cluster.nodes[0], &SECRET));
        cluster
            .nodes
            .push(member_with(Some(&cluster.nodes[0]), &["--requirepass", "secret", SECRET[0], SECRET[1]]));
        for at in 0..5 {
            let says = |request: &str| attempt(&cluster.nodes[at], request).to_string();
            cluster.await_that("the password is known", || says("PING").contains("NOAUTH"));
            cluster.await_that("bob is known", || says("AUTH bob pw") == "+OK");
            cluster.await_that("the password is one", || says("AUTH secret") == "+OK");
        }
        // A node where it was never set does not remove it by mistake.
        let refused = line(&mut admins[2], "CONFIG SET requirepass \"\"").to_string();
        assert!(refused.contains("use ACL SETUSER default nopass"), "{refused}");
        assert_eq!(line(&mut admins[2], "ACL SETUSER default nopass").to_string(), "+OK");
        for node in &cluster.nodes {
            assert_eq!(attempt(node, "PING").to_string(), "+PONG");
        }
    });
}

#[test]
fn scripts_and_functions_are_known_everywhere() {
    repeat_if_stalled(|| {
        let mut cluster = Cluster::start(3);
        let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
        let library = "#!lua name=lib\nredis.register_function('add', function(keys, args) return redis.call('incrby', keys[1], args[1]) end)";
        assert_eq!(text(&answered(clients[0].call(&["FUNCTION", "LOAD", library]))), "lib");
        let digest = "4ca238f611c9d0ae4e9a75a5dbac22aedc1e44f4";
        let run = |client: &mut Client, name: &str, by: i64| {
            let reply = answered(client.call(&["FCALL", "add", "1", name, &by.to_string()]));
            reply.int().unwrap_or_else(|| panic!("{reply}"))
        };
        for client in &mut clients {
            for name in names("f") {
                run(client, &name, 1);
            }
        }
        let known = text(&line(&mut clients[1], "SCRIPT LOAD \"return redis.call('get', KEYS[1])\""));
        line(&mut clients[1], "SCRIPT FLUSH");
        for digest in [&known, digest] {
            assert!(
                line(&mut clients[0], &format!("EVALSHA {digest} 1 f:0")).to_string().contains("NOSCRIPT")
            );
        }
        // From now on only one node knows the script, because it has run only there.
        line(&mut clients[1], "EVAL \"return redis.call('get', KEYS[1])\" 1 f:0");
        for client in &mut clients {
            assert_eq!(line(client, &format!("SCRIPT EXISTS {known} {digest}")).to_string(), "[:1 :0]");
            for name in names("f") {
                assert_eq!(
                    text(&line(client, &format!("EVALSHA {known} 1 {name}"))),
                    "3",
                    "{}",
                    cluster.logs()
                );
            }
        }
        // A node that joins later has the library as well.
        cluster.nodes.push(member(Some(&cluster.nodes[1])));
        cluster.await_that("the library is there", || {
            attempt(&cluster.nodes[3], "FUNCTION LIST").items().len() == 1
        });
        cluster.settle(4);
        let mut late = cluster.nodes[3].connect();
        for name in names("f") {
            assert_eq!(run(&mut late, &name, 2), 5, "{}", cluster.logs());
            assert_eq!(text(&line(&mut late, &format!("EVALSHA {known} 1 {name}"))), "5");
        }
        assert_eq!(line(&mut late, "FUNCTION DELETE lib").to_string(), "+OK");
        assert!(line(&mut clients[2], "FCALL add 1 f:0 1").to_string().contains("not found"));
    });
}

#[test]
fn events_and_messages_reach_subscribers_of_any_node() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start(3);
        let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
        assert_eq!(line(&mut clients[0], "CONFIG SET notify-keyspace-events KA").to_string(), "+OK");
        for node in &cluster.nodes {
            let mut client = node.connect();
            assert_eq!(
                line(&mut client, "CONFIG GET notify-keyspace-events").items()[1].text(),
                Some(&b"AK"[..])
            );
        }
        let mut listeners: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
        for listener in &mut listeners {
            line(listener, "PSUBSCRIBE __keyspace@0__:e:*");
            line(listener, "SUBSCRIBE news");
        }
        for (at, name) in names("e").iter().enumerate() {
            let client = &mut clients[at % 3];
            line(client, &format!("SET {name} 1"));
            line(client, &format!("PEXPIRE {name} 1"));
            for listener in &mut listeners {
                let channel = format!("__keyspace@0__:{name}");
                for event in ["set", "expire", "expired"] {
                    let message = heard(listener, &cluster);
                    let words: Vec<String> = message.items().iter().map(text).collect();
                    assert_eq!(
                        words,
                        ["pmessage", "__keyspace@0__:e:*", &channel, event],
                        "{}",
                        cluster.logs()
                    );
                }
            }
        }
        // Messages published by a script are sent from the node that runs it.
        for name in names("p") {
            line(
                &mut clients[0],
                &format!("EVAL \"return redis.call('publish', 'news', KEYS[1])\" 1 {name}"),
            );
            for listener in &mut listeners {
                let words: Vec<String> = heard(listener, &cluster).items().iter().map(text).collect();
                assert_eq!(words, ["message", "news", &name]);
            }
        }
    });
}

/// The keys of an invalidation message; `None` means all keys.
fn invalidated(message: &Value) -> Option<Vec<String>> {
    assert_eq!(text(&message.items()[0]), "invalidate", "{message}");
    match &message.items()[1] {
        keys @ Value::Array(_) => Some(keys.items().iter().map(text).collect()),
        _ => None,
    }
}

fn caching(node: &Server, how: &str) -> Client {
    let mut client = Client::connect_resp(node.resp_addr(), 3).expect("a running server accepts connections");
    assert_eq!(line(&mut client, &format!("CLIENT TRACKING ON {how}")).to_string(), "+OK");
    client
}

#[test]
fn clients_that_cache_hear_of_changes_at_any_node() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start(3);
        let mut writer = cluster.nodes[1].connect();
        let (mut reader, mut listener) =
            (caching(&cluster.nodes[0], ""), caching(&cluster.nodes[0], "BCAST PREFIX t:"));
        let mut choosy = caching(&cluster.nodes[0], "OPTIN");
        let mut quiet = caching(&cluster.nodes[0], "NOLOOP");
        for name in names("t") {
            assert_eq!(line(&mut writer, &format!("SET {name} 1")).to_string(), "+OK");
            assert_eq!(invalidated(&heard(&mut listener, &cluster)), Some(vec![name.clone()]));
            let get = format!("GET {name}");
            assert_eq!(text(&line(&mut reader, &get)), "1");
            assert_eq!(text(&line(&mut quiet, &get)), "1");
            // First without CLIENT CACHING, then with it.
            line(&mut choosy, &get);
            line(&mut writer, &format!("SET {name} 2"));
            assert_eq!(
                invalidated(&heard(&mut reader, &cluster)),
                Some(vec![name.clone()]),
                "{}",
                cluster.logs()
            );
            assert_eq!(invalidated(&heard(&mut quiet, &cluster)), Some(vec![name.clone()]));
            assert_eq!(invalidated(&heard(&mut listener, &cluster)), Some(vec![name.clone()]));
            line(&mut choosy, "CLIENT CACHING YES");
            assert_eq!(text(&line(&mut choosy, &get)), "2");
            // With NOLOOP, a client gets no message for its own change: the next message is for the change
            // after it.
            assert_eq!(text(&line(&mut quiet, &get)), "2");
            assert_eq!(line(&mut quiet, &format!("SET {name} 3")).to_string(), "+OK");
            assert_eq!(invalidated(&heard(&mut choosy, &cluster)), Some(vec![name.clone()]));
            assert_eq!(invalidated(&heard(&mut listener, &cluster)), Some(vec![name.clone()]));
            assert_eq!(text(&line(&mut quiet, &get)), "3");
            // It read the key again after its own change, which its node may hear of only later.
            for request in ["MULTI", &get, &format!("SET {name} 3"), &get, "EXEC"] {
                line(&mut quiet, request);
            }
            assert_eq!(invalidated(&heard(&mut listener, &cluster)), Some(vec![name.clone()]));
            line(&mut writer, &format!("DEL {name}"));
            assert_eq!(invalidated(&heard(&mut quiet, &cluster)), Some(vec![name.clone()]));
            assert_eq!(invalidated(&heard(&mut listener, &cluster)), Some(vec![name.clone()]));
        }
    });
}

#[test]
fn cached_keys_of_a_dead_node_are_invalidated() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start(3);
        let mut left: Vec<String> = names("d");
        left.iter().for_each(|name| set(&cluster, &["SET", name, "1"]));
        let mut reader = caching(&cluster.nodes[0], "");
        for name in &left {
            assert_eq!(text(&line(&mut reader, &format!("GET {name}"))), "1");
        }
        signal(&cluster.nodes[2], "KILL");
        // Eventually there is a message for each key: when its node fails, or when the key changes on its new
        // primary.
        left.iter().for_each(|name| set(&cluster, &["SET", name, "2"]));
        while !left.is_empty() {
            match invalidated(&heard(&mut reader, &cluster)) {
                Some(keys) => left.retain(|name| !keys.contains(name)),
                None => left.clear(),
            }
        }
    });
}

#[test]
fn a_scan_goes_on_behind_the_death_of_a_node() {
    repeat_if_stalled(|| {
        // The hash seed is derived from the secret, so that cursors are valid on all nodes.
        let cluster = Cluster::start_with(3, &["--cluster-secret", "none of yours"]);
        let mut all = BTreeSet::new();
        for tag in 0..6 {
            let keys: Vec<String> = (0..2000).map(|at| format!("{{{tag}}}:{at}")).collect();
            for some in keys.chunks(200) {
                let pairs = some.iter().flat_map(|key| [key.as_str(), "v"]);
                set(&cluster, &std::iter::once("MSET").chain(pairs).collect::<Vec<_>>());
            }
            all.extend(keys);
        }
        let mut client = cluster.nodes[0].connect();
        let (mut cursor, mut found, mut killed) = ("0".to_string(), BTreeSet::new(), false);
        loop {
            let reply = line(&mut client, &format!("SCAN {cursor} COUNT 50"));
            assert_eq!(reply.items().len(), 2, "{reply}{}", cluster.logs());
            found.extend(reply.items()[1].items().iter().map(text));
            cursor = text(&reply.items()[0]);
            if cursor == "0" {
                break;
            }
            if !killed && found.len() > 3000 {
                signal(&cluster.nodes[2], "KILL");
                killed = true;
            }
        }
        assert!(killed);
        assert_eq!(found.len(), all.len(), "{}", cluster.logs());
    });
}

/// A client that waits for a key of another node is in the `blocked_clients` of its own node, and CLIENT UNBLOCK finds it there.
#[test]
fn client_blocked_elsewhere_is_counted_and_unblocked_at_its_own_node() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start(3);
        let mut admin = cluster.nodes[0].connect();
        let blocked = |node: &Server| {
            let info = text(&attempt(node, "INFO clients"));
            let count = info.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
            count.map(|count| count.parse::<usize>().expect("a number"))
        };
        let mut waiting: Vec<(Client, i64)> = Vec::new();
        // One client per key, and one for all of the keys, which are on several nodes.
        let requests = names("q").into_iter().map(|name| vec![name]).chain([names("q")]);
        for keys in requests {
            let mut client = cluster.nodes[0].connect();
            let id = line(&mut client, "CLIENT ID").int().expect("an id");
            client.send(&[&["BLPOP".to_string()], &keys[..], &["0".to_string()]].concat()).expect("sent");
            waiting.push((client, id));
        }
        cluster.await_that("not all are counted", || blocked(&cluster.nodes[0]) == Some(waiting.len()));
        assert_eq!((blocked(&cluster.nodes[1]), blocked(&cluster.nodes[2])), (Some(0), Some(0)));
        for (at, (client, id)) in waiting.iter_mut().enumerate() {
            let how = ["TIMEOUT", "ERROR"][at % 2];
            cluster.await_that("it cannot be let go", || {
                line(&mut admin, &format!("CLIENT UNBLOCK {id} {how}")).int() == Some(1)
            });
            let reply = heard(client, &cluster);
            match how {
                "TIMEOUT" => assert_eq!(reply, Value::NullArray, "{}", cluster.logs()),
                _ => assert!(reply.to_string().starts_with("-UNBLOCKED "), "{reply}{}", cluster.logs()),
            }
            assert_eq!(line(client, "PING").to_string(), "+PONG");
        }
        assert_eq!(blocked(&cluster.nodes[0]), Some(0));
        assert_eq!(line(&mut admin, &format!("CLIENT UNBLOCK {}", waiting[0].1)).int(), Some(0));
    });
}

/// An endless script may be started through another node, or use keys of several nodes. Its worker must still answer
/// SCRIPT KILL, and let the node shut down.
#[test]
fn a_script_without_end_can_be_ended_wherever_it_runs() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start_with(3, &["--workers", "1", "--busy-reply-threshold", "100"]);
        let mut client = cluster.nodes[0].connect();
        for name in names("s").iter().take(6) {
            client.send(&["EVAL", "while true do end", "1", name]).expect("sent");
            for node in &cluster.nodes {
                let reply = attempt(node, "PING").to_string();
                assert!(reply == "+PONG" || reply.starts_with("-BUSY "), "{reply}{}", cluster.logs());
            }
            cluster.await_that("it cannot be ended", || {
                attempt(&cluster.nodes[1], "SCRIPT KILL").to_string() == "+OK"
            });
            let reply = heard(&mut client, &cluster).to_string();
            assert!(reply.contains("Script killed by user"), "{reply}{}", cluster.logs());
        }
        // It reads keys of all nodes, and each tells its own clients so if they would change one.
        let script = "for i = 0, 11 do redis.call('get', 's:' .. i) end while true do end";
        client.send(&["EVAL", script, "0"]).expect("sent");
        for (node, name) in
            cluster.nodes.iter().flat_map(|node| names("s").into_iter().map(move |name| (node, name)))
        {
            cluster.await_that("nobody is told", || {
                attempt(node, &format!("DEL {name}")).to_string().starts_with("-BUSY ")
            });
        }
        assert_eq!(attempt(&cluster.nodes[2], "SCRIPT KILL").to_string(), "+OK");
        let reply = heard(&mut client, &cluster).to_string();
        assert!(reply.contains("Script killed by user"), "{reply}{}", cluster.logs());
        cluster
            .await_that("the keys stay reserved", || line(&mut client, "DEL s:0 s:1 s:2").int() == Some(0));
    });
}

/// A script on keys of several nodes exceeds its time limit, and then starts again, as a command that was only queued
/// has failed. It must not get BUSY for the reservations of its own first run. Symfony flushes a large tag like this.
#[test]
fn a_slow_script_that_starts_again_does_not_find_itself_busy() {
    let directives = ["--workers", "1", "--busy-reply-threshold", "20", LONGEST_LEASE];
    let cluster = Cluster::start_with(2, &directives);
    let [here, there] = [0, 1].map(|at| key_at(&cluster.nodes[at], "word"));
    set(&cluster, &["SET", &there, "text"]);
    let script = "local function ms() local now = redis.call('TIME') return now[1] * 1000 + now[2] / 1000 end
        local first, began = redis.call('GET', KEYS[1]), ms()
        while ms() < began + 800 do end
        redis.call('INCR', KEYS[2])";
    let reply = answered(cluster.nodes[0].connect().call(&["EVAL", script, "2", &here, &there])).to_string();
    assert!(reply.starts_with("-ERR value is not an integer"), "{reply}{}", cluster.logs());
}

#[test]
fn data_settings_apply_to_all_nodes() {
    repeat_if_stalled(|| {
        let mut cluster = Cluster::start(2);
        let mut client = cluster.nodes[1].connect();
        assert_eq!(line(&mut client, "CONFIG SET hash-max-listpack-entries 1 timeout 77").to_string(), "+OK");
        for name in names("h") {
            line(&mut client, &format!("HSET {name} a 1 b 2"));
            assert_eq!(text(&line(&mut client, &format!("OBJECT ENCODING {name}"))), "hashtable");
        }
        let told = |node: &Server, name: &str| {
            let reply = attempt(node, &format!("CONFIG GET {name}"));
            reply.items().get(1).map(text)
        };
        // When a write is acknowledged must not depend on the node that serves its key.
        assert_eq!(line(&mut client, "CONFIG SET ack 'copy 3 primary'").to_string(), "+OK");
        assert_eq!(told(&cluster.nodes[0], "ack").as_deref(), Some("copy 3 primary"));
        cluster.nodes.push(member_with(Some(&cluster.nodes[1]), &["--ack", "primary"]));
        cluster.await_that("its own directive is not said to be void", || {
            cluster
                .logs()
                .contains(r#"ack is "copy 3 primary", as in all of the cluster, and no longer "primary""#)
        });
        cluster.await_that("it is not told", || {
            told(&cluster.nodes[2], "hash-max-listpack-entries").as_deref() == Some("1")
        });
        // Directives that concern a node's own connections are not shared.
        assert_eq!(told(&cluster.nodes[1], "timeout").as_deref(), Some("77"));
        assert_eq!(told(&cluster.nodes[0], "timeout").as_deref(), Some("0"));
        assert_eq!(told(&cluster.nodes[2], "timeout").as_deref(), Some("0"));
    });
}

/// It would have no place for the keys of the other databases.
#[test]
fn a_node_with_fewer_databases_is_no_member() {
    let cluster = Cluster { nodes: vec![member(None)] };
    let mut other = member_with(Some(&cluster.nodes[0]), &["--databases", "8"]);
    let status = other.wait(ARRIVES).expect("it ends by itself");
    let log = std::fs::read_to_string(other.dir().join("log")).expect("its log");
    assert!(
        !status.success() && log.contains(r#"databases is "8" at this node and "16" at the others"#),
        "{log}"
    );
}

/// CLIENT NO-TOUCH and CLIENT IMPORT-SOURCE also hold for forwarded requests and in transactions.
#[test]
fn client_options_travel_with_forwarded_requests() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start(3);
        let mut client = cluster.nodes[0].connect();
        line(&mut client, "CONFIG SET import-mode yes");
        line(&mut client, "CLIENT IMPORT-SOURCE ON");
        for name in names("i") {
            line(&mut client, &format!("SET {name} x PXAT 1"));
            assert_eq!(text(&line(&mut client, &format!("GET {name}"))), "x", "{}", cluster.logs());
            line(&mut client, "MULTI");
            line(&mut client, &format!("GET {name}"));
            assert_eq!(line(&mut client, "EXEC").items().first().map(text).as_deref(), Some("x"));
            line(&mut client, &format!("DEL {name}"));
            line(&mut client, &format!("RPUSH {name} x"));
            line(&mut client, &format!("PEXPIREAT {name} 1"));
            assert_eq!(text(&line(&mut client, &format!("LMOVE {name} moved LEFT LEFT"))), "x");
            assert_eq!(line(&mut client, &format!("LLEN {name}")).int(), Some(0));
        }
        let mut other = cluster.nodes[0].connect();
        // Counters would fall whenever the clock passes a full minute.
        line(&mut other, "CONFIG SET maxmemory-policy allkeys-lfu lfu-decay-time 0");
        line(&mut client, "CLIENT NO-TOUCH ON");
        for name in names("t") {
            line(&mut client, &format!("SET {name} x"));
            for _ in 0..20 {
                line(&mut client, &format!("GET {name}"));
            }
            assert_eq!(
                line(&mut client, &format!("OBJECT FREQ {name}")).int(),
                Some(5),
                "{}",
                cluster.logs()
            );
        }
    });
}

/// A request and a linear search for each of 50,000 keys would take longer than the ten seconds that a WATCH has.
#[test]
fn many_keys_can_be_watched_from_another_node() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start(2);
        for node in &cluster.nodes {
            let mut client = node.connect();
            let watch: Vec<String> =
                ["WATCH".into()].into_iter().chain((0..50_000).map(|n| format!("{{w}}{n}"))).collect();
            for _ in 0..2 {
                assert_eq!(answered(client.call(&watch)).to_string(), "+OK", "{}", cluster.logs());
            }
            line(&mut cluster.nodes[0].connect(), "INCR {w}49999");
            line(&mut client, "MULTI");
            line(&mut client, "SET {w}0 x");
            assert_eq!(line(&mut client, "EXEC"), Value::NullArray, "{}", cluster.logs());
            line(&mut client, "MULTI");
            line(&mut client, "SET {w}0 x");
            assert_eq!(line(&mut client, "EXEC").to_string(), "[+OK]");
        }
    });
}

mod long {
    use super::*;

    /// A link ends after five seconds of silence, and a script may keep its worker from answering for as long, or longer with a
    /// higher `busy-reply-threshold`. The client of another node must still get its reply, and not UNKNOWN.
    #[test]
    fn a_slow_script_is_waited_for_at_another_node() {
        repeat_if_stalled(|| {
            let cluster = Cluster::start_with(2, &["--workers", "1", "--busy-reply-threshold", "6500"]);
            let key = key_at(&cluster.nodes[1], "s");
            let mut client = cluster.nodes[0].connect();
            client.send(&["EVAL", "while true do end", "1", &key]).expect("sent");
            cluster.await_that("it cannot be ended", || {
                attempt(&cluster.nodes[1], "SCRIPT KILL").to_string() == "+OK"
            });
            let reply = heard(&mut client, &cluster).to_string();
            assert!(reply.contains("Script killed by user"), "{reply}{}", cluster.logs());
        });
    }

    /// The task that renews leases must not wait for a partition that a script holds. Otherwise the node would count as
    /// failed, and the script's later writes would be acknowledged under its next lease and lost.
    #[test]
    fn a_script_may_take_longer_than_a_lease_while_others_write() {
        repeat_if_stalled(|| {
            // The writers would rightly get BUSY if a slow machine took five seconds for a script.
            let cluster = Cluster::start_with(3, &["--busy-reply-threshold", "60000"]);
            let (prefixes, writers) = write_through_all(&cluster, "w", 4);
            let mut client = cluster.nodes[0].connect();
            // This takes a second on an idle machine. The script cannot measure the time, which does not advance
            // while it runs.
            let script = "local n = 0 for i = 1, 40000000 do n = n + i % 7 end redis.call('set', KEYS[1], 'x') return 'done'";
            for name in names("long").iter().take(4) {
                assert_eq!(
                    text(&answered(client.call(&["EVAL", script, "1", name]))),
                    "done",
                    "{}",
                    cluster.logs()
                );
                for node in &cluster.nodes {
                    assert_eq!(
                        text(&answered(Ok(attempt(node, &format!("GET {name}"))))),
                        "x",
                        "{}",
                        cluster.logs()
                    );
                }
            }
            let written = Vec::from_iter(writers.into_iter().map(Writer::stop));
            for (prefix, written) in prefixes.iter().zip(&written) {
                assert_nothing_lost(&mut client, prefix, written);
            }
            assert_no_errors(&cluster, &written);
        });
    }
}
