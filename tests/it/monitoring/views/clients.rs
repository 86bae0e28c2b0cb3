//! CLIENT LIST, KILL and UNBLOCK cover all nodes. So behind one address, a job queue finds all its workers, and an
//! administrator can close any connection.

use std::collections::BTreeSet;
use std::io::Read;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::PATIENT;
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, key_at, member_with, signal};
use crate::harness::{self, text};

/// A connection with a name, and its id.
fn named(node: &Server, name: &str) -> (Client, i64) {
    let mut client = node.connect();
    assert_eq!(text(&reply_to(&mut client, &format!("CLIENT SETNAME {name}"))), "OK");
    let id = reply_to(&mut client, "CLIENT ID").int().expect("an id");
    (client, id)
}

fn at_each(cluster: &Cluster, name: &str) -> (Vec<Client>, Vec<i64>) {
    cluster.nodes.iter().map(|node| named(node, name)).unzip()
}

/// The value of `field` in each line of a list of clients.
fn column(list: &Value, field: &str) -> Vec<String> {
    assert!(!list.is_error(), "{list}");
    let value = |word: &str| Some(word.strip_prefix(field)?.strip_prefix('=')?.to_owned());
    text(list).lines().map(|line| line.split(' ').find_map(value).expect("the field")).collect()
}

fn ids_in(list: &Value) -> Vec<i64> {
    column(list, "id").iter().map(|id| id.parse().expect("a number")).collect()
}

fn sorted(ids: &[i64]) -> Vec<i64> {
    BTreeSet::from_iter(ids.iter().copied()).into_iter().collect()
}

#[test]
fn any_node_lists_kills_and_unblocks_the_clients_of_all() {
    let cluster = Cluster::start_with(3, &PATIENT);
    lists(&cluster);
    kills(&cluster);
    ends_waits(&cluster);
    works_in_transactions_and_pipelines(&cluster);
    checks_rights_first(&cluster);
}

fn lists(cluster: &Cluster) {
    let (_workers, ids) = at_each(cluster, "worker");
    assert!(sorted(&ids).len() == 3 && ids.iter().all(|id| *id < 1 << 53), "{ids:?}");
    for (node, resp) in cluster.nodes.iter().zip([2, 3, 2]) {
        let mut client = Client::connect_resp(node.resp_addr(), resp).expect("a running node");
        let list = reply_to(&mut client, "CLIENT LIST NAME worker");
        assert_eq!((ids_in(&list), matches!(list, Value::Verbatim(_))), (sorted(&ids), resp == 3));
        let some = reply_to(&mut client, &format!("CLIENT LIST ID {} 7 {}", ids[2], ids[1]));
        assert_eq!(ids_in(&some), sorted(&ids[1..]));
        // Neither links nor proxy clients show, and the client that asks is not blocked.
        let own = reply_to(&mut client, "CLIENT ID").int().expect("an id");
        let all = sorted(&[&ids[..], &[own]].concat());
        cluster.await_that("only they are left", || ids_in(&reply_to(&mut client, "CLIENT LIST")) == all);
        assert_eq!(column(&reply_to(&mut client, "CLIENT LIST"), "flags"), ["N"; 4]);
        assert_eq!(ids_in(&reply_to(&mut client, "CLIENT LIST SKIPME yes")), sorted(&ids));
    }
    assert_eq!(node_text(&cluster.nodes[0], &format!("CLIENT TRACKING on REDIRECT {}", ids[1])), "OK");

    // As `nc -N` does, this client sends no more and waits for the reply.
    let mut stream = harness::raw(cluster.nodes[0].resp_addr());
    std::io::Write::write_all(&mut stream, b"CLIENT LIST\r\n").expect("sent");
    stream.shutdown(std::net::Shutdown::Write).expect("a socket");
    let mut reply = String::new();
    stream.read_to_string(&mut reply).expect("a reply");
    assert_eq!(reply.matches("name=worker").count(), 3, "{reply}");
}

fn kills(cluster: &Cluster) {
    let (mut admin, _) = named(&cluster.nodes[0], "admin");
    let (mut workers, ids) = at_each(cluster, "worker");
    assert_eq!(reply_to(&mut admin, &format!("CLIENT KILL ID {} NAME other", ids[1])).int(), Some(0));
    assert_eq!(reply_to(&mut admin, &format!("CLIENT KILL ID {}", ids[1])).int(), Some(1));
    let addr = column(&reply_to(&mut workers[2], "CLIENT INFO"), "addr").remove(0);
    assert_eq!(text(&reply_to(&mut admin, &format!("CLIENT KILL {addr}"))), "OK");
    assert_eq!(text(&reply_to(&mut admin, &format!("CLIENT KILL {addr}"))), "ERR No such client");
    assert!(workers[1].closes() && workers[2].closes());
    assert_eq!(text(&reply_to(&mut workers[0], "PING")), "PONG");

    let (mut workers, _) = at_each(cluster, "admin");
    assert_eq!(reply_to(&mut admin, "CLIENT KILL NAME admin").int(), Some(3));
    assert!(workers.iter_mut().all(Client::closes));
    let _workers = at_each(cluster, "admin");
    assert_eq!(reply_to(&mut admin, "CLIENT KILL NAME admin SKIPME no").int(), Some(4));
    assert!(admin.closes());
}

/// The administrator, the waiting client and the key are at three nodes. What is pushed after the reply stays in the list.
fn ends_waits(cluster: &Cluster) {
    let (mut admin, key) = (cluster.nodes[0].connect(), key_at(&cluster.nodes[2], "jobs"));
    for (command, how, reply) in
        [("UNBLOCK", "", Some("*-1")), ("UNBLOCK", "ERROR", Some("-UNBLOCKED")), ("KILL ID", "", None)]
    {
        let (mut worker, id) = named(&cluster.nodes[1], "worker");
        assert_eq!(reply_to(&mut admin, &format!("CLIENT UNBLOCK {id}")).int(), Some(0));
        worker.send(&["BLPOP", &key, "0"]).expect("sent");
        let list = format!("CLIENT LIST ID {id}");
        cluster.await_that("it waits", || column(&reply_to(&mut admin, &list), "flags") == ["b"]);
        assert_eq!(reply_to(&mut admin, &format!("CLIENT {command} {id} {how}")).int(), Some(1));
        reply_to(&mut admin, &format!("RPUSH {key} job"));
        if let Some(reply) = reply {
            let heard = worker.recv().expect("a reply");
            assert!(
                heard == Value::NullArray && reply == "*-1" || heard.to_string().starts_with(reply),
                "{heard}"
            );
        } else {
            assert!(worker.closes());
        }
        assert_eq!(text(&reply_to(&mut admin, &format!("LPOP {key}"))), "job");
    }
}

fn works_in_transactions_and_pipelines(cluster: &Cluster) {
    let keys: Vec<String> = cluster.nodes.iter().map(|node| key_at(node, "k")).collect();
    let mut admin = cluster.nodes[0].connect();
    // Without keys, with one of this node or of another, and with those of all nodes.
    for keys in [&keys[..0], &keys[..1], &keys[1..2], &keys[..]] {
        let (mut workers, ids) = at_each(cluster, "queued");
        reply_to(&mut admin, "MULTI");
        for request in ["CLIENT LIST NAME queued", "ECHO between", "CLIENT KILL NAME queued"] {
            assert_eq!(text(&reply_to(&mut admin, request)), "QUEUED");
        }
        keys.iter().for_each(|key| _ = reply_to(&mut admin, &format!("SET {key} v")));
        let replies = reply_to(&mut admin, "EXEC");
        let [list, echo, killed, sets @ ..] = replies.items() else { panic!("{replies}") };
        assert_eq!((ids_in(list), &*text(echo), killed.int()), (sorted(&ids), "between", Some(3)));
        assert!(sets.len() == keys.len() && sets.iter().all(|reply| text(reply) == "OK"), "{replies}");
        assert!(workers.iter_mut().all(Client::closes));
    }

    // A transaction that does not run kills nobody. A kill whose reply is not wanted ends before the next request begins.
    let _workers = at_each(cluster, "piped");
    let (key, kill, list) = (&keys[1], "CLIENT KILL NAME piped", "CLIENT LIST NAME piped");
    let pipeline = format!(
        "WATCH {key}\r\nSET {key} w\r\nMULTI\r\n{kill}\r\nEXEC\r\nGET {key}\r\n{list}\r\nCLIENT REPLY SKIP\r\n{kill}\r\n{list}\r\n"
    );
    admin.send_raw(pipeline.as_bytes()).expect("sent");
    let replies: Vec<Value> = (0..8).map(|_| admin.recv().expect("a reply")).collect();
    assert_eq!((&replies[4], &*text(&replies[5])), (&Value::NullArray, "w"));
    assert_eq!((ids_in(&replies[6]).len(), ids_in(&replies[7]).len()), (3, 0));
}

fn checks_rights_first(cluster: &Cluster) {
    let mut client = cluster.nodes[0].connect();
    assert_eq!(text(&reply_to(&mut client, "ACL SETUSER viewer on nopass +client|list")), "OK");
    let mut other = cluster.nodes[1].connect();
    for client in [&mut client, &mut other] {
        assert_eq!(text(&reply_to(client, "AUTH viewer x")), "OK");
    }
    assert!(text(&reply_to(&mut client, "CLIENT KILL USER viewer")).starts_with("NOPERM"));
    assert_eq!(ids_in(&reply_to(&mut client, "CLIENT LIST USER viewer")).len(), 2);
    assert_eq!(reply_to(&mut cluster.nodes[2].connect(), "CLIENT KILL USER viewer").int(), Some(2));
}

/// The ids that two nodes give out while they are alone must differ, as their clients keep them when the nodes meet.
#[test]
fn ids_from_before_a_meeting_name_one_client_and_redirections_keep_nodes_apart() {
    let renamed = [&PATIENT[..], &["--rename-command", "client", "other"]].concat();
    let cluster = Cluster { nodes: vec![member_with(None, &PATIENT), member_with(None, &renamed)] };
    let mut clients = [0, 1].map(|at| cluster.nodes[at].connect());
    let id = |client: &mut Client, line| reply_to(client, line).int().expect("an id");
    let ids = [id(&mut clients[0], "CLIENT ID"), id(&mut clients[1], "OTHER ID")];
    let meet = format!("CLUSTER MEET 127.0.0.1 {}", cluster.nodes[1].resp_addr().port());
    assert_eq!(node_text(&cluster.nodes[0], &meet), "OK");
    cluster.settle(2);
    let both = format!("LIST ID {} {}", ids[0], ids[1]);
    assert_ne!(ids[0], ids[1]);
    assert_eq!(ids_in(&reply_to(&mut clients[0], &format!("CLIENT {both}"))), sorted(&ids));
    assert_eq!(ids_in(&reply_to(&mut clients[1], &format!("OTHER {both}"))), sorted(&ids));

    assert_eq!(text(&reply_to(&mut clients[0], "CONFIG SET redirect moved")), "OK");
    assert_eq!(ids_in(&reply_to(&mut clients[0], &format!("CLIENT {both}"))), ids[..1]);
    assert_eq!(reply_to(&mut clients[0], &format!("CLIENT KILL ID {}", ids[1])).int(), Some(0));
}

mod long {
    use super::*;

    #[test]
    fn a_silent_node_fails_only_the_kills_that_may_concern_it() {
        let mut cluster = Cluster::start_with(3, &["--cluster-lease-time", "750"]);
        let (_workers, ids) = at_each(&cluster, "worker");
        let (_spared, spared) = at_each(&cluster, "spared");
        let mut admin = cluster.nodes[0].connect();
        signal(&cluster.nodes[2], "STOP");
        assert_eq!(ids_in(&reply_to(&mut admin, "CLIENT LIST NAME worker")), sorted(&ids[..2]));
        assert_eq!(reply_to(&mut admin, &format!("CLIENT UNBLOCK {}", ids[1])).int(), Some(0));
        assert_eq!(
            reply_to(&mut admin, &format!("CLIENT KILL ID {} {}", ids[1], ids[1] + 1000)).int(),
            Some(1)
        );
        let unreachable = format!("UNREACHABLE node {}: ", cluster.nodes[2].resp_addr());
        for (request, count) in
            [(format!("CLIENT UNBLOCK {}", ids[2]), 0), ("CLIENT KILL NAME worker".into(), 1)]
        {
            let error = text(&reply_to(&mut admin, &request));
            assert!(
                error.starts_with(&unreachable) && error.contains(&format!("reached {count} ")),
                "{error}"
            );
        }

        // A process that has ended has no clients.
        drop(cluster.nodes.pop());
        assert_eq!(reply_to(&mut admin, &format!("CLIENT KILL ID {}", spared[2])).int(), Some(0));
        assert_eq!(ids_in(&reply_to(&mut admin, "CLIENT LIST NAME spared")), sorted(&spared[..2]));
        assert_eq!(reply_to(&mut admin, "CLIENT KILL NAME spared").int(), Some(2));
    }
}
