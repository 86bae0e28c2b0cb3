//! Tests of clusters with real processes and ordinary clients.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{Cluster, SETTLES, cluster_port, member, member_with, signal};
use crate::harness::{self, eventually};

#[test]
fn any_node_answers_for_all_keys() {
    let cluster = Cluster::start(3);
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
    for i in 0..300 {
        let reply = clients[i % 3].line(&format!("SET key:{i} {i}")).expect("a reply");
        assert_eq!(reply.to_string(), "+OK");
    }
    for (at, client) in clients.iter_mut().enumerate() {
        for i in 0..300 {
            assert_eq!(
                client.line(&format!("GET key:{i}")).expect("a reply").text(),
                Some(i.to_string().as_bytes()),
                "node {at}"
            );
        }
        let many: Vec<String> = (0..300).map(|i| format!("key:{i}")).collect();
        let all = client
            .call(&[&["MGET".to_string()], &many[..], &["nosuch".to_string()]].concat())
            .expect("a reply");
        assert_eq!(all.items().len(), 301, "{all}{}", cluster.logs());
        assert!((0..300).all(|i| all.items()[i].text() == Some(i.to_string().as_bytes())));
        assert!(matches!(all.items()[300], Value::NullBulk));
        assert_eq!(client.line("DBSIZE").expect("a reply").int(), Some(300));
        assert_eq!(client.line("KEYS key:*").expect("a reply").items().len(), 300);
        assert_eq!(scan(client), 300);
        assert_eq!(client.line("EXISTS key:1 key:2 key:3 nosuch").expect("a reply").int(), Some(3));
    }
    // In a pipeline, replies must be in the order of the requests, whichever node they come from.
    let mut request = Vec::new();
    (0..300).for_each(|i| request.extend_from_slice(format!("GET key:{i}\r\nPING {i}\r\n").as_bytes()));
    clients[1].send_raw(&request).expect("sent");
    for i in 0..300 {
        for _ in 0..2 {
            assert_eq!(clients[1].recv().expect("a reply").text(), Some(i.to_string().as_bytes()));
        }
    }
    assert_eq!(clients[2].line("FLUSHALL").expect("a reply").to_string(), "+OK");
    assert_eq!(clients[0].line("DBSIZE").expect("a reply").int(), Some(0));
}

fn scan(client: &mut Client) -> usize {
    let (mut cursor, mut found) = ("0".to_string(), std::collections::BTreeSet::new());
    loop {
        let reply = client.line(&format!("SCAN {cursor} COUNT 50")).expect("a reply");
        for key in reply.items()[1].items() {
            assert!(found.insert(key.text().map(<[u8]>::to_vec)), "met twice");
        }
        cursor = String::from_utf8_lossy(reply.items()[0].text().unwrap_or_default()).into_owned();
        if cursor == "0" {
            return found.len();
        }
    }
}

#[test]
fn every_key_is_seen_once_while_partitions_move() {
    let mut cluster = Cluster { nodes: vec![member(None)] };
    let mut clients = vec![cluster.nodes[0].connect()];
    for i in 0..500 {
        assert_eq!(clients[0].line(&format!("SET k{i} {i}")).expect("a reply").to_string(), "+OK");
    }
    // Partitions are meanwhile distributed over three nodes.
    for _ in 0..2 {
        let node = member(Some(&cluster.nodes[0]));
        clients.push(node.connect());
        cluster.nodes.push(node);
    }
    let until = Instant::now() + SETTLES;
    while Instant::now() < until {
        let is_spread = cluster.is_spread(3);
        for client in &mut clients {
            assert_eq!(client.line("DBSIZE").expect("a reply").int(), Some(500), "{}", cluster.logs());
            assert_eq!(client.line("KEYS *").expect("a reply").items().len(), 500);
            assert!(!matches!(client.line("RANDOMKEY").expect("a reply"), Value::NullBulk));
        }
        if is_spread {
            break;
        }
    }
    assert_eq!(clients[1].line("FLUSHALL").expect("a reply").to_string(), "+OK");
    assert_eq!(clients[2].line("DBSIZE").expect("a reply").int(), Some(0));
}

#[test]
fn transactions_scripts_and_waits_run_where_their_keys_are() {
    let cluster = Cluster::shared();
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
    for i in 0..12 {
        for client in &mut clients {
            client.line("MULTI").expect("a reply");
            client.line(&format!("INCR {{t{i}}}a")).expect("a reply");
            client.line(&format!("LPUSH {{t{i}}}b x")).expect("a reply");
            assert_eq!(client.line("EXEC").expect("a reply").items().len(), 2);
            let script = format!("EVAL \"return redis.call('incr', KEYS[1])\" 1 {{t{i}}}a");
            assert!(client.line(&script).expect("a reply").int().is_some());
        }
        assert_eq!(clients[0].line(&format!("GET {{t{i}}}a")).expect("a reply").text(), Some(&b"6"[..]));
        let (waiting, serving) = clients.split_at_mut(1);
        waiting[0].send(&["BLPOP", &format!("queue{i}"), "10"]).expect("sent");
        assert!(waiting[0].recv_within(Duration::from_millis(20)).expect("nothing yet").is_none());
        serving[0].line(&format!("RPUSH queue{i} job")).expect("a reply");
        let served = waiting[0].recv().expect("a reply");
        assert!(
            served.items().get(1).is_some_and(|job| job.text() == Some(b"job")),
            "{served}{}",
            cluster.logs()
        );
    }
}

/// Operations that concern all nodes must neither wait ten seconds for a failed one nor return an error.
#[test]
fn scripts_are_loaded_while_a_node_dies() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    let mut victim = cluster.nodes.remove(2);
    signal(&victim, "KILL");
    victim.wait(SETTLES).expect("it ends");
    for i in 0..50 {
        let reply = client.call(&["SCRIPT", "LOAD", &format!("return {i}")]).expect("a reply");
        assert_eq!(reply.text().map(<[u8]>::len), Some(40), "{reply}{}", cluster.logs());
    }
}

/// PUBLISH and SCRIPT LOAD must not return UNKNOWN when another node dies or has just started again. Flask-SocketIO
/// subscribes anew after an error, and misses messages meanwhile.
#[test]
fn messages_and_scripts_are_spread_while_a_node_dies_and_returns() {
    let mut cluster = Cluster::start(3);
    let (mut client, mut listener) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
    listener.line("SUBSCRIBE news").expect("a reply");
    let is_over = Arc::new(AtomicBool::new(false));
    let publisher = std::thread::spawn({
        let is_over = Arc::clone(&is_over);
        move || {
            let mut replies = BTreeMap::<String, usize>::new();
            while !is_over.load(Ordering::Relaxed) {
                for request in ["PUBLISH news hello", "SCRIPT LOAD \"return 1\""] {
                    let reply = client.line(request).expect("a reply").to_string();
                    *replies.entry(reply).or_default() += 1;
                }
            }
            replies
        }
    });
    let mut victim = cluster.nodes.remove(2);
    signal(&victim, "KILL");
    victim.wait(SETTLES).expect("it ends");
    cluster.settle(2);
    let place =
        Place { addr: victim.resp_addr(), cluster_port: cluster_port(&victim), dir: victim.dir().to_owned() };
    let mut again = harness::command();
    again.args(["--workers", "2"]);
    place.tell(again.args(harness::NO_REBUILD_DELAY).args(["--save", ""]));
    cluster.nodes.push(Server::other(again, Some(place.addr), None).expect("it starts again"));
    cluster.settle(3);
    is_over.store(true, Ordering::Relaxed);
    let replies = publisher.join().expect("it publishes");
    let digest = "\"e0e1f9fabfc9d4800c877a703b823ac0578ff8db\"";
    assert_eq!(replies.keys().collect::<Vec<_>>(), [digest, ":1"], "{replies:?}{}", cluster.logs());
    for _ in 0..replies[":1"] {
        assert!(!listener.recv().expect("a message").is_error());
    }
}

/// Until a starting node knows the cluster's users, it must neither accept changes to them nor admit every client.
#[test]
fn a_node_changes_no_users_before_it_knows_them() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    let set = "ACL SETUSER bob on >secret ~* +@all";
    assert_eq!(client.line(set).expect("a reply").to_string(), "+OK");
    let mut victim = cluster.nodes.remove(2);
    signal(&victim, "KILL");
    victim.wait(SETTLES).expect("it ends");
    let place =
        Place { addr: victim.resp_addr(), cluster_port: cluster_port(&victim), dir: victim.dir().to_owned() };
    let mut again = harness::command();
    place.tell(again.args(harness::NO_REBUILD_DELAY).args(["--save", ""]));
    // These requests arrive before the node has received the metadata of its cluster.
    let early = std::thread::spawn(move || {
        loop {
            if let Ok(mut client) = Client::connect(place.addr) {
                return client.line("ACL SETUSER bob ~only").map(|reply| reply.to_string());
            }
        }
    });
    cluster.nodes.push(Server::other(again, Some(victim.resp_addr()), None).expect("it starts again"));
    let said = early.join().expect("it does not panic").expect("a reply");
    cluster.settle(3);
    for node in &cluster.nodes {
        let mut client = node.connect();
        assert_eq!(client.line("AUTH bob secret").expect("a reply").to_string(), "+OK", "{said}");
        assert_eq!(client.line("PING").expect("a reply").to_string(), "+PONG", "{said}");
    }
}

/// A request that is on its way to the leader must get its result, and not an unknown outcome.
#[test]
fn settings_are_changed_while_the_leader_fails() {
    let cluster = Cluster::start(3);
    let lead = cluster.nodes[0].connect().line("CLUSTER STATUS").expect("a reply");
    let lead = String::from_utf8_lossy(lead.text().unwrap_or_default()).into_owned();
    let leads = |node: &&Server| lead.contains(&format!("led by {}", node.resp_addr()));
    let leader = cluster.nodes.iter().find(leads).unwrap_or_else(|| panic!("{lead}"));
    let mut others = cluster.nodes.iter().filter(|node| !leads(node)).map(Server::connect);
    let (mut one, mut other) = (others.next().expect("two follow"), others.next().expect("two follow"));
    signal(leader, "STOP");
    let set = one.line("ACL SETUSER bob on >secret ~* +@all").expect("a reply").to_string();
    let known = other.line("AUTH bob secret").expect("a reply").to_string();
    signal(leader, "CONT");
    assert_eq!((&*set, &*known), ("+OK", "+OK"), "{}", cluster.logs());
}

/// The next request of the same batch may be blocked on another node.
#[test]
fn earlier_replies_do_not_wait_for_a_blocked_request() {
    let cluster = Cluster::start(3);
    for key in (0..20).map(|n| format!("queue{n}")) {
        let mut client = harness::raw(cluster.nodes[0].resp_addr());
        client.write_all(format!("SET x v\nLPUSH {{{key}}}2 v\nBLPOP {key} 0\n").as_bytes()).expect("sent");
        let mut replies = [0; 9];
        client.read_exact(&mut replies).expect("two replies");
        assert_eq!(&replies, b"+OK\r\n:1\r\n");
    }
}

/// That a function keeps to its declared keys says nothing about the one that replaces it.
#[test]
fn a_replaced_function_may_access_other_keys() {
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    let mut says = |request: &[&str]| client.call(request).expect("a reply").to_string();
    let library =
        |body: &str| format!("#!lua name=l\nredis.register_function('f', function(k, a) {body} end)");
    for n in 0..10 {
        let (tame, wild) = ("return redis.call('INCR', k[1])", "return redis.call('INCR', a[1])");
        let key = format!("key{n}");
        assert_eq!(says(&["FUNCTION", "LOAD", "REPLACE", &library(tame)]), "\"l\"");
        assert_eq!(says(&["FCALL", "f", "1", &key]), ":1");
        assert_eq!(says(&["FCALL", "f", "1", &key]), ":2");
        assert_eq!(says(&["FUNCTION", "LOAD", "REPLACE", &library(wild)]), "\"l\"");
        assert_eq!(says(&["FCALL", "f", "0", &key]), ":3");
    }
}

/// Clients hear of changes to the keys that their scripts read, declared or not, and not of those that they only declare.
#[test]
fn keys_that_scripts_read_are_tracked() {
    let cluster = Cluster::start(3);
    let mut reader = Client::connect_resp(cluster.nodes[0].resp_addr(), 3).expect("a running node");
    let mut writer = cluster.nodes[1].connect();
    reader.line("CLIENT TRACKING ON").expect("a reply");
    for n in 0..10 {
        let script = format!("return redis.call('GET', 'read{n}')");
        for _ in 0..2 {
            reader.call(&["EVAL", &script, "1", &format!("declared{n}")]).expect("a reply");
            writer.line(&format!("SET declared{n} v")).expect("a reply");
            writer.line(&format!("SET read{n} v")).expect("a reply");
            let heard = reader.recv_within(Duration::from_secs(10)).expect("a running node");
            let expected = format!(">[\"invalidate\" [\"read{n}\"]]");
            assert_eq!(heard.map(|value| value.to_string()), Some(expected));
        }
    }
}

/// This holds for DEBUG OBJECT, RELOAD and SET-ACTIVE-EXPIRE.
#[test]
fn debug_commands_reach_the_keys_of_all_nodes() {
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    let mut says = |line: &str| client.line(line).expect("a reply").to_string();
    let lists: Vec<String> = (0..20).map(|n| format!("list{n}")).collect();
    says("CONFIG SET list-max-listpack-size 3");
    for node in &cluster.nodes[1..] {
        node.connect().line("CONFIG SET list-max-listpack-size 3").expect("a reply");
    }
    assert_eq!(says("DEBUG SET-ACTIVE-EXPIRE 0"), "+OK");
    for list in &lists {
        says(&format!("RPUSH {list} a b c d"));
        says(&format!("RPOP {list}"));
        says(&format!("SET past-{list} v PX 1"));
        assert!(says(&format!("DEBUG OBJECT {list}")).contains("encoding:quicklist"));
    }
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(says("DBSIZE"), ":40");
    assert_eq!(says("DEBUG SET-ACTIVE-EXPIRE 1"), "+OK");
    assert_eq!(says("DEBUG RELOAD"), "+OK");
    assert!(lists.iter().all(|list| says(&format!("OBJECT ENCODING {list}")) == "\"listpack\""));
    eventually("the keys expire", || says("DBSIZE") == ":20");
}

/// Behind NAT, clients cannot reach the port on which the node itself listens.
#[test]
fn a_node_is_found_at_the_port_it_announces() {
    let founder = member(None);
    let other = member_with(Some(&founder), &["--cluster-announce-port", "7777"]);
    let cluster = Cluster { nodes: vec![founder, other] };
    cluster.settle(2);
    for node in &cluster.nodes {
        let nodes = node.connect().line("CLUSTER NODES").expect("a reply");
        let nodes = String::from_utf8_lossy(nodes.text().expect("text")).into_owned();
        assert_eq!(nodes.matches(":7777@").count(), 1, "{nodes}");
    }
}

mod long {
    use super::*;

    /// It is best in operation if all nodes name each other in `join`. They must not wait for each other for ever when
    /// all start without data.
    #[test]
    fn nodes_that_name_each_other_found_a_cluster() {
        let ports: Vec<String> = (0..3).map(|_| free_port().expect("a free port").to_string()).collect();
        let all = ports.iter().map(|port| format!("127.0.0.1:1@{port}")).collect::<Vec<_>>().join(" ");
        let node = |port: &String| harness::node(&["--cluster-port", port, "--join", &all]);
        let cluster = Cluster { nodes: ports.iter().map(node).collect() };
        cluster.settle(3);
        let mut client = cluster.nodes[0].connect();
        assert_eq!(client.line("SET k v").expect("a reply").to_string(), "+OK");
        assert_eq!(cluster.nodes[2].connect().line("GET k").expect("a reply").to_string(), "\"v\"");
    }

    /// Otherwise each restart without a disk would leave an old member behind for an administrator to forget.
    #[test]
    fn a_node_that_lost_its_disk_takes_its_own_place() {
        let mut cluster = Cluster::start(3);
        let mut client = cluster.nodes[0].connect();
        for i in 0..200 {
            assert_eq!(client.line(&format!("SET k{i} {i}")).expect("a reply").to_string(), "+OK");
        }
        let mut victim = cluster.nodes.remove(1);
        signal(&victim, "KILL");
        victim.wait(SETTLES).expect("it ends");
        let place = Place {
            addr: victim.resp_addr(),
            cluster_port: cluster_port(&victim),
            dir: victim.dir().to_owned(),
        };
        std::fs::remove_file(place.dir.join("shoal-cluster.redb")).expect("it has been a member");
        let mut again = harness::command();
        again.args(["--workers", "2", "--join", &cluster.nodes[0].resp_addr().to_string()]);
        place.tell(again.args(harness::NO_REBUILD_DELAY).args(["--save", ""]));
        cluster.nodes.push(Server::other(again, Some(place.addr), None).expect("it starts again"));
        cluster.settle(3);
        cluster.await_that("it is replaced", || cluster.logs().contains("another one has its address"));
        cluster.await_that("it is no member", || !cluster.status().contains("  DOWN  "));
        cluster.settle(3);
        for node in &cluster.nodes {
            let mut client = node.connect();
            for i in 0..200 {
                let reply = client.line(&format!("GET k{i}")).expect("a reply");
                assert_eq!(reply.text(), Some(i.to_string().as_bytes()), "k{i}: {reply}");
            }
        }
    }

    /// Copies need memory too. If the fuller of two nodes evicted only its own keys, it would run out of them and
    /// reject all writes.
    #[test]
    fn a_full_cluster_evicts_on_all_nodes() {
        let cluster = Cluster::start(2);
        let figure = |node: &Server, section: &str, name: &str| -> usize {
            let info = node.connect().call(&["INFO", section]).expect("a reply");
            let info = String::from_utf8_lossy(info.text().expect("text")).into_owned();
            let text = info.split(['\n', ',']).find_map(|field| field.strip_prefix(name)).unwrap_or("0");
            text.trim().parse().expect("a number")
        };
        for node in &cluster.nodes {
            let limit = (figure(node, "memory", "used_memory:") + (8 << 20)).to_string();
            let set = ["CONFIG", "SET", "maxmemory", &limit, "maxmemory-policy", "allkeys-lru"];
            assert_eq!(node.connect().call(&set).expect("a reply").to_string(), "+OK");
        }
        // Memory used for a client of one node reduces what is left for keys.
        let mut greedy = cluster.nodes[0].connect();
        let part = [&b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4000000\r\n"[..], &vec![b'x'; 2 << 20]].concat();
        greedy.send_raw(&part).expect("sent");
        let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
        let value = "v".repeat(500);
        for round in 0..300 {
            let client = &mut clients[round % 2];
            let names: Vec<String> = (0..200).map(|n| format!("k{round}:{n}")).collect();
            names.iter().for_each(|name| client.send(&["SET", name, &value]).expect("sent"));
            for _ in &names {
                assert_eq!(client.recv().expect("a reply").to_string(), "+OK", "round {round}");
            }
        }
        let served = cluster.nodes.iter().map(|node| figure(node, "cluster", "shoal_keys_served:"));
        let served: Vec<usize> = served.collect();
        assert!(served.iter().all(|keys| *keys > 1000), "{served:?}");
    }
}
