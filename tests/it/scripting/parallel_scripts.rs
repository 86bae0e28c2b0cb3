//! Scripts on different keys run on all workers at once, and no client can tell by their results.

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, node, text_or_notation};
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

/// How many clients a worker gets before the next one gets any.
const CLIENTS_PER_TURN: usize = 4;
/// Says that it has begun, and runs until somebody subscribes to a channel. Both are named by `ARGV[1]`.
const WAIT: &str = "redis.log(redis.LOG_WARNING, 'has begun: ' .. ARGV[1]) \
                    repeat until redis.call('pubsub', 'numsub', ARGV[1])[2] > 0";
const PATIENT: [&str; 5] = ["--workers", "3", "--busy-reply-threshold", "0", LONGEST_LEASE];

/// Connections to each of the three workers of `node`, which has no other clients.
fn clients(node: &Server) -> [[Client; CLIENTS_PER_TURN]; 3] {
    let mut first = node.connect();
    // The harness's probe may still wait at another worker's socket.
    eventually("the probe is accepted", || {
        !call_plain(&mut first, &["INFO", "stats"]).contains("total_connections_received:1\r")
    });
    // Its worker is that of the earlier clients.
    eventually("earlier clients go", || {
        call_plain(&mut first, &["INFO", "clients"]).contains("connected_clients:1\r")
    });
    let mut first = Some(first);
    let mut connect = || {
        let mut client = first.take().unwrap_or_else(|| node.connect());
        assert_eq!(call_plain(&mut client, &["PING"]), "PONG");
        client
    };
    [(); 3].map(|()| [(); CLIENTS_PER_TURN].map(|()| connect()))
}

/// The next reply: its text if it has one.
fn reply(client: &mut Client) -> String {
    text_or_notation(&client.recv().expect("a reply"))
}

fn call_plain(client: &mut Client, request: &[&str]) -> String {
    client.send(request).expect("sent");
    reply(client)
}

/// Sends a script that has [`WAIT`] or its first line in it, and waits until it has begun.
fn begin(node: &Server, client: &mut Client, script: &str, key: &str, name: &str) {
    client.send(&["EVAL", script, "1", key, name]).expect("sent");
    await_log(node, &format!("has begun: {name}"));
}

fn await_log(node: &Server, line: &str) {
    eventually(line, || std::fs::read_to_string(node.dir().join("log")).is_ok_and(|log| log.contains(line)));
}

/// Neither script can end before both have begun.
fn two_scripts_run_at_once(node: &Server, keys: [&str; 2]) {
    let [[mut first, ..], [mut second, ..], [mut control, ..]] = clients(node);
    let script = format!("local n = redis.call('incr', KEYS[1]) {WAIT} return n");
    begin(node, &mut first, &script, keys[0], "first");
    begin(node, &mut second, &script, keys[1], "second");
    control.send(&["SUBSCRIBE", "first", "second"]).expect("sent");
    assert_eq!([reply(&mut first), reply(&mut second)], [":1", ":1"]);
    assert_eq!(call_plain(&mut first, &["MGET", keys[0], keys[1]]), r#"["1" "1"]"#);
}

#[test]
fn two_scripts_run_at_once_on_a_single_node() {
    two_scripts_run_at_once(&node(&PATIENT), ["a", "b"]);
}

#[test]
fn two_scripts_run_at_once_on_a_node_of_a_cluster() {
    let cluster = Cluster::start_with(2, &PATIENT);
    let (node, partition) = (&cluster.nodes[1], shoal::internals::state::keyspace::partition::partition_of);
    let first = key_at(node, "a");
    let mut others = ('b'..='z').map(|name| key_at(node, &name.to_string()));
    let second = others.find(|key| partition(key.as_bytes()) != partition(first.as_bytes())).expect("a key");
    two_scripts_run_at_once(node, [&first, &second]);
}

#[test]
fn a_script_that_strays_beside_another_takes_effect_once() {
    let node = node(&PATIENT);
    let [[mut first, ..], [mut straying, mut reader, ..], [mut control, mut listener, ..]] = clients(&node);
    call_plain(&mut listener, &["SUBSCRIBE", "news"]);
    begin(&node, &mut first, WAIT, "a", "first");
    let script = "redis.call('rpush', KEYS[1], 'x') redis.call('publish', 'news', 'pushed') \
                  redis.log(redis.LOG_WARNING, 'has begun: ' .. ARGV[1]) \
                  redis.pcall('incr', 'undeclared') return redis.call('llen', KEYS[1])";
    begin(&node, &mut straying, script, "b", "straying");
    assert_eq!(call_plain(&mut reader, &["EXISTS", "b", "undeclared"]), ":0");
    call_plain(&mut control, &["SUBSCRIBE", "first"]);
    assert_eq!(reply(&mut straying), ":1");
    assert_eq!(call_plain(&mut reader, &["GET", "undeclared"]), "1");
    call_plain(&mut reader, &["PUBLISH", "news", "end"]);
    let heard = [reply(&mut listener), reply(&mut listener)];
    assert_eq!(heard, [r#"["message" "news" "pushed"]"#, r#"["message" "news" "end"]"#]);
}

/// Has a script run on the second worker without the claim, and one with the claim wait for its key on the first.
fn meet(node: &Server, [first, second, control]: [&mut Client; 3], long: &str) {
    begin(node, first, WAIT, "a", "first");
    begin(node, second, long, "b", "long");
    call_plain(control, &["SUBSCRIBE", "first"]);
    reply(first);
    let reads =
        "redis.log(redis.LOG_WARNING, 'has begun: ' .. ARGV[1]) return redis.call('get', 'b') or 'none'";
    begin(node, first, reads, "a", "reader");
}

#[test]
fn only_the_script_that_is_to_blame_is_killed() {
    let node = node(&PATIENT);
    let [[mut reader, mut beside, ..], [mut long, ..], [mut control, mut admin, ..]] = clients(&node);
    meet(&node, [&mut reader, &mut long, &mut control], WAIT);
    assert_eq!(call_plain(&mut admin, &["CONFIG", "SET", "busy-reply-threshold", "1"]), "OK");
    // The worker of the script that waits serves its other clients again.
    assert!(call_plain(&mut beside, &["GET", "c"]).starts_with("BUSY "));
    eventually("the long script is killed", || call_plain(&mut beside, &["SCRIPT", "KILL"]) == "OK");
    assert!(reply(&mut long).contains("killed by user"));
    assert_eq!(reply(&mut reader), "none");
    assert_eq!(call_plain(&mut beside, &["GET", "c"]), "nil");
}

#[test]
fn a_script_does_not_see_what_a_paused_one_has_half_done() {
    let node = node(&PATIENT);
    let [[mut reader, mut beside, ..], [mut long, ..], [mut control, mut admin, ..]] = clients(&node);
    // It pauses some twenty times once it is slow.
    let script = format!(
        "redis.call('set', KEYS[1], 'half') {WAIT} \
         local began = os.clock() repeat until os.clock() - began > 0.1 redis.call('set', KEYS[1], 'whole')"
    );
    meet(&node, [&mut reader, &mut long, &mut control], &script);
    admin
        .send_raw(b"MULTI\r\nCONFIG SET busy-reply-threshold 1\r\nSUBSCRIBE long\r\nEXEC\r\n")
        .expect("sent");
    assert_eq!(reply(&mut reader), "whole");
    eventually("the node serves again", || call_plain(&mut beside, &["GET", "b"]) == "whole");
}

#[test]
fn transfers_between_declared_and_undeclared_keys_keep_the_sum() {
    const TRANSFER: &str = "redis.call('decr', KEYS[1]) if #ARGV[1] > 2 then redis.call('info', 'keyspace') end \
                            return redis.call('incr', ARGV[1])";
    const AUDIT: &str = "local sum = 0 for _, key in ipairs(redis.call('keys', '*')) do \
                         sum = sum + redis.call('get', key) end return sum";
    let node = node(&PATIENT);
    std::thread::scope(|scope| {
        for (worker, [mut client, ..]) in clients(&node).into_iter().enumerate() {
            scope.spawn(move || {
                for turn in 0..150 {
                    let (from, to) = (format!("k{}", (turn + worker) % 4), format!("k{}", turn * 7 % 11));
                    // A text that is new is first tried without the claim.
                    let script = format!("{TRANSFER} -- {worker} {turn}");
                    assert!(call_plain(&mut client, &["EVAL", &script, "1", &from, &to]).starts_with(':'));
                    if turn % 10 == 0 {
                        assert_eq!(call_plain(&mut client, &["EVAL", AUDIT, "0"]), ":0");
                    }
                }
            });
        }
    });
    assert_eq!(call_plain(&mut node.connect(), &["EVAL", AUDIT, "0"]), ":0");
}

#[test]
fn all_workers_know_the_same_scripts() {
    let node = node(&PATIENT);
    let [[mut first, ..], [mut second, ..], [mut third, ..]] = clients(&node);
    let digest = |client: &mut Client, script: &str| {
        call_plain(client, &["EVAL", "return redis.sha1hex(ARGV[1])", "0", script])
    };
    let (hot, cold) = (digest(&mut first, "return 1"), digest(&mut first, "return 2"));
    for script in ["return 1", "return 2"] {
        call_plain(&mut first, &["EVAL", script, "0"]);
    }
    assert_eq!(call_plain(&mut second, &["EVALSHA", &cold, "0"]), ":2");
    for number in 3..600 {
        call_plain(&mut third, &["EVAL", &format!("return {number}"), "0"]);
        if number % 100 == 0 {
            assert_eq!(call_plain(&mut second, &["EVALSHA", &hot, "0"]), ":1");
        }
    }
    assert!(call_plain(&mut second, &["EVALSHA", &cold, "0"]).starts_with("NOSCRIPT "));
    assert_eq!(call_plain(&mut first, &["EVAL", "return 2", "0"]), ":2");
    assert_eq!(call_plain(&mut third, &["SCRIPT", "EXISTS", &hot, &cold]), "[:1 :1]");
    assert_eq!(call_plain(&mut third, &["SCRIPT", "FLUSH"]), "OK");
    assert!(call_plain(&mut second, &["EVALSHA", &hot, "0"]).starts_with("NOSCRIPT "));
}

#[test]
fn all_workers_call_the_same_functions_with_the_same_state() {
    let node = node(&PATIENT);
    let mut clients = clients(&node).map(|[client, ..]| client);
    let load = |client: &mut Client, name: &str, body: &str| {
        let code = format!(
            "#!lua name={name}\nlocal n = 7 redis.register_function('{name}', function() {body} end)"
        );
        assert_eq!(call_plain(client, &["FUNCTION", "LOAD", "REPLACE", &code]), name);
    };
    let call = |clients: &mut [Client; 3], name: &str| {
        clients.each_mut().map(|client| call_plain(client, &["FCALL", name, "0"]))
    };
    load(&mut clients[0], "count", "n = n + 1 return n");
    assert_eq!(call(&mut clients, "count"), [":8", ":9", ":10"]);
    for (body, result) in [("return n", ":7"), ("return -n", ":-7")] {
        load(&mut clients[1], "constant", body);
        assert_eq!(call(&mut clients, "CONSTANT"), [result; 3]);
    }
    assert_eq!(call_plain(&mut clients[2], &["FUNCTION", "DELETE", "constant"]), "OK");
    assert_eq!(call(&mut clients, "constant"), ["ERR Function not found"; 3]);
    assert_eq!(call(&mut clients, "count"), [":11", ":12", ":13"]);
}

#[test]
fn two_calls_of_a_function_run_at_once() {
    let node = node(&PATIENT);
    let [[mut first, ..], [mut second, ..], [mut control, ..]] = clients(&node);
    let code =
        format!("#!lua name=own\nredis.register_function('wait', function(_, ARGV) {WAIT} return 1 end)");
    assert_eq!(call_plain(&mut control, &["FUNCTION", "LOAD", &code]), "own");
    for (client, name) in [(&mut first, "first"), (&mut second, "second")] {
        client.send(&["FCALL", "wait", "1", name, name]).expect("sent");
        await_log(&node, &format!("has begun: {name}"));
    }
    call_plain(&mut control, &["SUBSCRIBE", "first", "second"]);
    assert_eq!([reply(&mut first), reply(&mut second)], [":1", ":1"]);
}

#[test]
fn a_script_beside_another_publishes_its_events_and_messages_in_order() {
    let node = node(&[&PATIENT[..], &["--notify-keyspace-events", "E$"]].concat());
    let [[mut first, ..], [mut beside, ..], [mut control, mut listener, ..]] = clients(&node);
    let channel = "__keyevent@0__:set";
    call_plain(&mut listener, &["SUBSCRIBE", channel]);
    begin(&node, &mut first, WAIT, "a", "first");
    let script = "for _, key in ipairs(KEYS) do redis.call('publish', ARGV[1], 'before') redis.call('set', key, 1) end";
    let keys = ["b", "c", "d", "e"];
    call_plain(&mut beside, &[&["EVAL", script, "4"], &keys[..], &[channel]].concat());
    for said in keys.into_iter().flat_map(|key| ["before", key]) {
        assert_eq!(reply(&mut listener), format!(r#"["message" "{channel}" "{said}"]"#));
    }
    call_plain(&mut control, &["SUBSCRIBE", "first"]);
}

#[test]
fn an_element_that_is_moved_while_a_script_pauses_outlasts_its_undoing() {
    let node = node(&PATIENT);
    let [[mut first, mut pusher, mut mover, _], [mut long, ..], [mut control, mut admin, ..]] =
        clients(&node);
    mover.send(&["BLMOVE", "source", "b", "LEFT", "RIGHT", "0"]).expect("sent");
    eventually("it waits", || call_plain(&mut admin, &["INFO", "clients"]).contains("blocked_clients:1\r"));
    begin(&node, &mut first, WAIT, "a", "first");
    let script = format!(
        "redis.call('rpush', KEYS[1], 'own') {WAIT} \
         local began = os.clock() repeat until os.clock() - began > 0.1 redis.call('get', 'undeclared')"
    );
    begin(&node, &mut long, &script, "b", "long");
    call_plain(&mut control, &["SUBSCRIBE", "first"]);
    reply(&mut first);
    let push = "redis.call('rpush', KEYS[1], 'moved') redis.log(redis.LOG_WARNING, 'has begun: ' .. ARGV[1])";
    begin(&node, &mut pusher, push, "source", "push");
    admin
        .send_raw(b"MULTI\r\nCONFIG SET busy-reply-threshold 1\r\nSUBSCRIBE long\r\nEXEC\r\n")
        .expect("sent");
    assert_eq!([reply(&mut mover), reply(&mut long)], ["moved", "nil"]);
    eventually("both are there", || call_plain(&mut first, &["LLEN", "b"]) == ":2");
}
