//! Tests of transactions and scripts on keys of several nodes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::text;
use crate::requests::distributed::{Talk, texts};

/// Such a transaction must not be forwarded whole to the node of its keys. There, SUBSCRIBE would have all further requests on
/// the link rejected, and SELECT or CLIENT SETNAME would change the proxy connection instead of the client's own.
#[test]
fn connection_commands_in_transactions_run_on_the_clients_node() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes {
        let mut other = node.connect();
        for i in 0..12 {
            let mut client = node.connect();
            let mut say = |line: &str| client.line(line).expect("a reply");
            let id = say("CLIENT ID").int().expect("a number");
            say("MULTI");
            for line in
                ["CLIENT ID", "CLIENT SETNAME me", &format!("SET a{i} 0"), "SELECT 2", &format!("SET a{i} 2")]
            {
                assert_eq!(say(line).to_string(), "+QUEUED");
            }
            let replies = say("EXEC");
            assert_eq!(replies.items().first().and_then(Value::int), Some(id), "{replies}{}", cluster.logs());
            assert_eq!(text(&say("CLIENT GETNAME")), "me");
            assert_eq!(text(&say(&format!("GET a{i}"))), "2");
            say("MULTI");
            say(&format!("SUBSCRIBE news{i}"));
            say(&format!("SSUBSCRIBE shard{i}"));
            say(&format!("SET a{i} 3"));
            assert_eq!(say("EXEC").items().len(), 3, "{}", cluster.logs());
            assert!(say(&format!("GET a{i}")).is_error(), "it is subscribed");
            assert_eq!(text(&other.line(&format!("GET a{i}")).expect("a reply")), "0");
            assert_eq!(other.line(&format!("PUBLISH news{i} hello")).expect("a reply").to_string(), ":1");
            assert_eq!(texts(&client.recv().expect("a message")), ["hello", "message", &format!("news{i}")]);
        }
    }
}

/// If it left the link in queueing mode, requests of other clients would be answered with QUEUED and never run.
#[test]
fn a_transaction_that_waits_elsewhere_queues_nothing_of_others() {
    let cluster = Cluster::shared();
    let tag_at = |node: usize| format!("{{{}}}", key_at(&cluster.nodes[node], "t"));
    let (there, other) = (tag_at(1), tag_at(2));
    let exec = |client: &mut Client, keys: [String; 2]| {
        for line in ["MULTI".into(), format!("INCR {}", keys[0]), format!("INCR {}", keys[1])] {
            client.line(&line).expect("a reply");
        }
        let replies = client.line("EXEC").expect("a reply");
        assert_eq!(replies.items().len(), 2, "{replies}");
    };
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (node, second) in [(0, format!("{there}y")), (2, format!("{other}z"))] {
            let (exec, there, is_over) = (&exec, &there, &is_over);
            let mut client = cluster.nodes[node].connect();
            scope.spawn(move || {
                (0..400).for_each(|_| exec(&mut client, [format!("{there}x"), second.clone()]));
                is_over.store(true, Ordering::Relaxed);
            });
        }
        for i in 0..4 {
            let (there, is_over) = (&there, &is_over);
            let mut client = cluster.nodes[0].connect();
            scope.spawn(move || {
                let mut count = 0;
                while !is_over.load(Ordering::Relaxed) {
                    count += 1;
                    let reply = client.line(&format!("INCR {there}{i}")).expect("a reply");
                    assert_eq!(reply.int(), Some(count), "{reply}");
                }
            });
        }
    });
}

/// A transaction that watches an absent key of another node must not fail because another key of that partition is removed.
#[test]
fn a_removed_neighbour_is_no_change_of_an_absent_key() {
    let cluster = Cluster::shared();
    let [mut client, mut other] = [0, 1].map(|at: usize| cluster.nodes[at].connect());
    let mut done = 0;
    for i in 0..30 {
        let mut say = |line: String| client.line(&line).expect("a reply").to_string();
        say(format!("SET {{{i}}}due 1 PX 1"));
        // It must be due when it is watched, and not have been looked at.
        std::thread::sleep(Duration::from_millis(3));
        say(format!("WATCH {{{i}}}absent {{{i}}}due"));
        other.line(&format!("SET {{{i}}}x 1")).expect("a reply");
        other.line(&format!("DEL {{{i}}}x")).expect("a reply");
        say("MULTI".into());
        say(format!("SET {{{i}}}absent 1"));
        done += usize::from(say("EXEC".into()) == "[+OK]");
    }
    // A few keys cannot be told from their neighbours.
    assert!(done > 25, "{done} of 30{}", cluster.logs());
}

/// A client that lists all keys right after EXEC must find them on all nodes, or frameworks that delete the keys they
/// find would leave some behind.
#[test]
fn keys_lists_the_changes_of_acknowledged_transactions() {
    let cluster = Cluster::shared();
    for at in 0..45 {
        let mut client = cluster.nodes[at % 3].connect();
        let mut say = |line: &str| client.line(line).expect("a reply").to_string();
        say("FLUSHDB");
        say("MULTI");
        (0..20).for_each(|i| drop(say(&format!("SET k{i} 1"))));
        say("EXEC");
        assert_eq!(say("DBSIZE"), ":20", "{}", cluster.logs());
    }
}

/// Requests after a script that waits on another node must not run when the script yields to other clients.
#[test]
fn pipelined_requests_wait_for_a_long_script() {
    let cluster = Cluster::start_with(2, &["--busy-reply-threshold", "50"]);
    let key = key_at(&cluster.nodes[1], "k");
    let script = "local began = os.clock() while os.clock() - began < tonumber(ARGV[1]) do end \
                  return redis.call('incr', KEYS[1])";
    let mut client = cluster.nodes[0].connect();
    // From now on the script is known to use only its declared key, and is forwarded.
    assert_eq!(client.call(&["EVAL", script, "1", &key, "0"]).expect("a reply").int(), Some(1));
    let paused = cluster.nodes[1].connect().line("DEBUG PAUSE-WRITES 300").expect("a reply");
    assert_eq!(paused.to_string(), "+OK");
    client.send_raw(format!("EVAL \"{script}\" 1 {key} 0.5\r\nGET {key}\r\n").as_bytes()).expect("sent");
    for reply in [":2", "\"2\""] {
        assert_eq!(client.recv().expect("a reply").to_string(), reply, "{}", cluster.logs());
    }
}

#[test]
fn transactions_span_nodes() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start(3);
        let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
        let keys: Vec<String> = (0..8).map(|i| format!("account{i}")).collect();
        for (turn, client) in clients.iter_mut().enumerate() {
            // In a single batch, like clients that use pipelines, with requests before and after it.
            let mut batch = String::from("SET account0 0\r\nMULTI\r\n");
            keys.iter().for_each(|key| batch.push_str(&format!("SET {key} {turn}\r\nINCR {key}\r\n")));
            batch.push_str("SELECT 1\r\nSET account0 x\r\nLPUSH account1 a\r\nINCR account1\r\nSELECT 0\r\nEXEC\r\nGET account0\r\n");
            client.send_raw(batch.as_bytes()).expect("sent");
            let replies: Vec<Value> = (0..2 + 16 + 5 + 2).map(|_| client.recv().expect("a reply")).collect();
            let [.., exec, get] = &replies[..] else { panic!("no replies") };
            assert_eq!(exec.items().len(), 21, "{exec}\n{}", cluster.logs());
            assert!(exec.items()[19].is_error() && exec.items()[20].to_string() == "+OK", "{exec}");
            assert_eq!(text(get), (turn + 1).to_string());
        }
        for client in &mut clients {
            for key in &keys {
                assert_eq!(text(&client.line(&format!("GET {key}")).expect("a reply")), "3", "{key}");
            }
            client.line("SELECT 1").expect("a reply");
            assert_eq!(text(&client.line("GET account0").expect("a reply")), "x");
            assert_eq!(client.line("LLEN account1").expect("a reply").int(), Some(3));
            client.line("SELECT 0").expect("a reply");
        }
        // A changed key on any node aborts the transaction; an unchanged one does not.
        for (at, key) in keys.iter().enumerate() {
            for changes in [true, false] {
                let (one, rest) = clients.split_at_mut(1);
                for line in [format!("WATCH {key} nosuch{at}"), format!("GET {key}")] {
                    assert!(!one[0].line(&line).expect("a reply").is_error(), "{line}");
                }
                if changes {
                    rest[at % 2].line(&format!("SET {key} 7")).expect("a reply");
                }
                one[0].line("MULTI").expect("a reply");
                keys.iter().for_each(|key| drop(one[0].line(&format!("SET {key} 8")).expect("a reply")));
                let reply = one[0].line("EXEC").expect("a reply");
                // After a failover, the new primary does not know the watched keys.
                if reply.is_error() || !changes && reply == Value::NullArray {
                    disturbed(format!("EXEC after WATCH {key}: {reply}{}", cluster.logs()));
                }
                let ran = reply.items().len();
                assert_eq!(ran, if changes { 0 } else { keys.len() }, "{key}\n{}", cluster.logs());
                let expected = if changes { "7" } else { "8" };
                assert_eq!(text(&rest[0].line(&format!("GET {key}")).expect("a reply")), expected);
            }
        }
        // This also applies if the watched key is on the client's node and the others are not, and vice versa.
        // Creating a key counts as a change, even if it is gone again.
        for i in 0..16 {
            let (one, rest) = clients.split_at_mut(1);
            let line = format!("WATCH absent{i}");
            assert_eq!(one[0].line(&line).expect("a reply").to_string(), "+OK");
            rest[i % 2].line(&format!("SET absent{i} here")).expect("a reply");
            if i >= 8 {
                rest[i % 2].line(&format!("DEL absent{i}")).expect("a reply");
            }
            one[0].line("MULTI").expect("a reply");
            one[0].line(&format!("SET other{i} 1")).expect("a reply");
            assert_eq!(one[0].line("EXEC").expect("a reply"), Value::NullArray);
            assert_eq!(rest[0].line(&format!("EXISTS other{i}")).expect("a reply").int(), Some(0));
        }
        let mut client = cluster.nodes[0].connect();
        client.line("MULTI").expect("a reply");
        keys.iter().for_each(|key| drop(client.line(&format!("DEL {key}")).expect("a reply")));
        client.line("DISCARD").expect("a reply");
        assert_eq!(text(&client.line("GET account5").expect("a reply")), "8");
    });
}

#[test]
fn scripts_span_nodes() {
    let cluster = Cluster::start(3);
    let mut talk = Talk::new(&cluster);
    let library = "#!lua name=moves\n\
                   redis.register_function('move', function(keys, args)\n\
                   redis.call('decrby', keys[1], args[1])\n\
                   return redis.call('incrby', keys[2], args[1]) end)";
    assert!(!talk.clients[0].call(&["FUNCTION", "LOAD", library]).expect("a reply").is_error());
    for i in 0..12 {
        // Both keys are declared.
        let script = "redis.call('incrby', KEYS[1], ARGV[1]) return redis.call('decrby', KEYS[2], ARGV[1])";
        let (a, b) = (format!("a{i}"), format!("b{i}"));
        let client = &mut talk.clients[i % 3];
        let reply = client.call(&["EVAL", script, "2", &a, &b, "5"]).expect("a reply");
        assert_eq!(reply.int(), Some(-5), "{reply}\n{}", cluster.logs());
        // A key name constructed by the script after it has already made changes.
        let script = "redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2]) \
                      for i = 1, 5 do redis.call('rpush', KEYS[1] .. ':' .. i, 'job') end \
                      return {redis.call('get', KEYS[1]), redis.pcall('lpush', KEYS[2], 'x').err}";
        let reply = client.call(&["EVAL", script, "2", &a, &b]).expect("a reply");
        assert!(!reply.is_error(), "{reply}\n{}", cluster.logs());
        assert_eq!(text(&reply.items()[0]), "6", "{reply}\n{}", cluster.logs());
        assert!(text(&reply.items()[1]).starts_with("WRONGTYPE"), "{reply}");
        let reply = client.call(&["FCALL", "move", "2", &a, &b, "6"]).expect("a reply");
        assert_eq!(reply.int(), Some(2), "{reply}\n{}", cluster.logs());
        talk.check(&format!("GET {a}"), &Value::Bulk(b"0".to_vec()).to_string());
        for job in 1..=5 {
            talk.check(&format!("LLEN {a}:{job}"), ":1");
        }
        // If a script fails, its previous changes remain, as in Redis.
        let script = "redis.call('set', KEYS[1], 'x') return redis.call('incr', KEYS[2], 'too', 'many')";
        let reply = talk.clients[i % 3].call(&["EVAL", script, "2", &a, &b]).expect("a reply");
        assert!(reply.is_error());
        talk.check(&format!("GET {a}"), &Value::Bulk(b"x".to_vec()).to_string());
    }
}

/// A script runs again from the start if it strays, or meets an older transaction.
#[test]
fn a_message_of_a_script_is_sent_once() {
    let cluster = Cluster::shared();
    let mut listener = cluster.nodes[0].connect();
    listener.line("SUBSCRIBE news").expect("a reply");
    let script = "redis.call('publish', 'news', ARGV[1]) \
                  for i = 1, 4 do redis.call('incr', ARGV[1] .. i) end return redis.call('get', KEYS[1])";
    for (turn, node) in cluster.nodes.iter().cycle().take(12).enumerate() {
        let (key, word) = (format!("key{turn}"), format!("word{turn}"));
        let reply = node.connect().call(&["EVAL", script, "2", &key, "other", &word]).expect("a reply");
        assert_eq!(reply.to_string(), "nil", "{}", cluster.logs());
        let message = listener.recv().expect("a message");
        assert_eq!(message.items().last().map(text), Some(word), "{}", cluster.logs());
    }
}

/// Django's channels are cleared by a script that calls KEYS, and Bull's queues by a transaction with KEYS. Both must
/// get the keys of all nodes, also when the script is run again.
#[test]
fn transactions_and_scripts_find_keys_by_pattern_wherever_they_are() {
    let cluster = Cluster::shared();
    let mut client = cluster.nodes[0].connect();
    let mut ask = |line: &str| client.line(line).expect("a reply").to_string();
    for n in 0..100 {
        ask(&format!("SET a:{n} {n}"));
        ask(&format!("RPUSH b:{n} x"));
    }
    let count = r#"EVAL "return #redis.call('keys', ARGV[1])" 0"#;
    for _ in 0..3 {
        assert_eq!(ask(&format!("{count} a:*")), ":100");
        assert_eq!(ask(&format!("{count} *")), ":200");
        assert_eq!(ask(&format!("{count} {{a}}*")), ":0");
    }
    let walk = r#"EVAL "local n, at = 0, '0' repeat local r = redis.call('scan', at, 'match', ARGV[1]) at = r[1] n = n + #r[2] until at == '0' return n" 0"#;
    for _ in 0..2 {
        assert_eq!(ask(&format!("{walk} b:*")), ":100");
    }
    assert_eq!(ask("MULTI"), "+OK");
    for line in ["SET a:new 1", "KEYS a:*9", "DEL a:9", "KEYS a:9"] {
        assert_eq!(ask(line), "+QUEUED");
    }
    let replies = ask("EXEC");
    assert_eq!(replies.matches("\"a:").count(), 10, "{replies}");
    assert!(replies.starts_with("[+OK [") && replies.ends_with("] :1 []]"), "{replies}");
    let purge = r#"EVAL "local k = redis.call('keys', ARGV[1]) for i = 1, #k do redis.call('del', k[i]) end return #k" 0"#;
    assert_eq!(ask(&format!("{purge} a:*")), ":100");
    assert_eq!(ask(&format!("{purge} a:*")), ":0");
    assert_eq!(ask("DBSIZE"), ":100");
    for _ in 0..2 {
        assert_eq!(ask(r#"EVAL "return redis.call('dbsize')" 0"#), ":100");
        assert!(ask(r#"EVAL "return redis.call('randomkey')" 0"#).contains("b:"));
    }
    assert_eq!(ask("MULTI"), "+OK");
    for line in ["SET a:new 1", "DBSIZE", "DEL a:new", "DBSIZE"] {
        assert_eq!(ask(line), "+QUEUED");
    }
    assert_eq!(ask("EXEC"), "[+OK :101 :1 :100]");
    // Some client libraries send every batch as a transaction.
    for (queue, expected) in [
        (&["INFO server", "MEMORY STATS"][..], "redis_version"),
        (&["SET a:new 1", "INFO server", "DEL a:new"], "redis_version"),
        (&["DBSIZE"], "[:100]"),
        (&["FLUSHDB", "DBSIZE", "KEYS *"], "[+OK :0 []]"),
    ] {
        ask("MULTI");
        queue.iter().for_each(|line| assert_eq!(ask(line), "+QUEUED"));
        let replies = ask("EXEC");
        assert!(replies.contains(expected), "{queue:?}: {replies}");
    }
    assert!(
        ask(r#"EVAL "redis.call('incr', 'n') return redis.call('info', 'server')" 0"#)
            .contains("redis_version")
    );
}

/// A script that only sometimes uses an undeclared key is undone where it was sent, and runs again across nodes.
#[test]
fn a_script_that_strays_only_sometimes_never_fails() {
    let cluster = Cluster::shared();
    let (declared, stray) = (key_at(&cluster.nodes[1], "k"), key_at(&cluster.nodes[2], "k"));
    let mut client = cluster.nodes[0].connect();
    let script = format!(
        "local n = redis.call('incr', KEYS[1]) if n % 5 == 0 then redis.call('set', '{stray}', n) end return n"
    );
    for n in 1..=60 {
        let reply = client.call(&["EVAL", &script, "1", &declared]).expect("a reply");
        assert_eq!(reply.int(), Some(n), "{reply}{}", cluster.logs());
    }
    assert_eq!(text(&client.line(&format!("GET {stray}")).expect("a value")), "60");
    // In this transaction, the undeclared key is at hand, as another command names it.
    let script = format!("redis.call('incr', KEYS[1]) return redis.call('incr', '{stray}')");
    let eval = ["EVAL", &script, "1", &declared];
    client.line("MULTI").expect("a reply");
    client.line(&format!("GET {stray}")).expect("a reply");
    client.call(&eval).expect("a reply");
    assert_eq!(client.line("EXEC").expect("a reply").to_string(), "[\"60\" :61]");
    assert_eq!(client.call(&eval).expect("a reply").int(), Some(62), "{}", cluster.logs());
}

mod long {
    use super::*;

    /// A script may run for longer than a lease, and only read one of its keys. It must not be restarted again and
    /// again until it fails.
    #[test]
    fn transactions_longer_than_a_lease_change_several_nodes() {
        let cluster = Cluster::start(3);
        let mut client = cluster.nodes[0].connect();
        client.line("SET d ok").expect("a reply");
        let script = "for i = 1, ARGV[1] do end for i = 1, 3 do redis.call('incr', KEYS[i]) end return redis.call('get', KEYS[4])";
        let (mut turns, mut done) = (1_000_000_u64, 0);
        loop {
            let began = Instant::now();
            client.send(&["EVAL", script, "4", "a", "b", "c", "d", &turns.to_string()]).expect("sent");
            let reply =
                client.recv_within(Duration::from_secs(60)).expect("a running node").expect("a reply");
            let took = began.elapsed();
            assert_eq!(text(&reply), "ok", "{turns} turns\n{}", cluster.logs());
            done += 1;
            if took > Duration::from_millis(1500) {
                break;
            }
            turns *= 2;
        }
        for key in ["a", "b", "c"] {
            assert_eq!(text(&client.line(&format!("GET {key}")).expect("a reply")), done.to_string());
        }
    }
}
