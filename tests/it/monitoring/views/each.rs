//! CLUSTER EACH, MONITOR EACH, and the figures of CLUSTER STATUS.

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::{PATIENT, field, pairs};
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::{self, eventually, text};

fn address(node: &Server) -> String {
    node.resp_addr().to_string()
}

/// The figures that CLUSTER STATUS at `asked` has of the node at `address`.
fn figures(asked: &Server, address: &str) -> Vec<String> {
    let status = node_text(asked, "CLUSTER STATUS");
    let row =
        status.lines().find(|line| line.starts_with(&format!("{address} "))).expect("a row for each node");
    row.split_whitespace().skip(1).map(String::from).collect()
}

/// The next line of a monitor that contains `part`.
fn line_with(monitor: &mut Client, part: &str) -> String {
    std::iter::repeat_with(|| text(&monitor.recv().expect("a line")))
        .find(|line| line.contains(part))
        .expect("endless")
}

fn each_node_answers_for_itself(cluster: &Cluster) {
    let (asked, other) = (&cluster.nodes[0], &cluster.nodes[2]);
    let mut named = other.connect();
    assert_eq!(text(&reply_to(&mut named, "CLIENT SETNAME far")), "OK");
    assert_eq!(text(&reply_to(&mut named, "CONFIG SET maxmemory-clients 64mb")), "OK");
    for resp in [2, 3] {
        let mut client = Client::connect_resp(asked.resp_addr(), resp).expect("a running node");
        let infos = reply_to(&mut client, "CLUSTER EACH INFO server");
        assert_eq!((pairs(&infos).len(), matches!(infos, Value::Map(_))), (3, resp == 3));
        let lists = reply_to(&mut client, "CLUSTER EACH CLIENT LIST");
        for node in &cluster.nodes {
            let info = field(&infos, &address(node));
            assert!(text(&info).contains(&format!("process_id:{}\r", node.pid())), "{info}");
            assert_eq!(matches!(info, Value::Verbatim(_)), resp == 3);
            assert_eq!(text(&field(&lists, &address(node))).contains("name=far"), node.pid() == other.pid());
        }
    }
    let mut client = asked.connect();
    reply_to(&mut client, "CLUSTER EACH CONFIG SET slowlog-log-slower-than 0");
    reply_to(&mut named, "ECHO slow");
    let logs = reply_to(&mut client, "CLUSTER EACH SLOWLOG GET 1");
    assert!(field(&logs, &address(other)).to_string().contains("slow"), "{logs}");

    let key = key_at(other, "k");
    assert_eq!(text(&reply_to(&mut client, &format!("SET {key} v"))), "OK");
    let sizes = reply_to(&mut client, "CLUSTER EACH DBSIZE");
    assert_eq!([asked, other].map(|node| field(&sizes, &address(node)).int()), [Some(0), Some(1)]);
    cluster.await_that("the figures have arrived", || figures(asked, &address(other))[2] == "1");
    assert_eq!(figures(asked, &address(asked))[2], "0");

    assert_eq!(node_text(asked, "ACL SETUSER viewer on nopass +cluster|each +time"), "OK");
    assert_eq!(text(&reply_to(&mut client, "AUTH viewer x")), "OK");
    let times = reply_to(&mut client, "CLUSTER EACH TIME");
    assert!(pairs(&times).iter().all(|(_, time)| time.items().len() == 2), "{times}");
    assert!(text(&reply_to(&mut client, "CLUSTER EACH CLIENT LIST")).starts_with("NOPERM"));
}

#[test]
fn a_lone_node_answers_and_refuses_what_is_no_view() {
    let node = harness::node(&["--rename-command", "slowlog", "", "--slowlog-log-slower-than", "0"]);
    let mut client = node.connect();
    assert_eq!(text(&field(&reply_to(&mut client, "CLUSTER EACH PING"), &address(&node))), "PONG");
    for (request, error) in [
        ("CLUSTER EACH FLUSHALL", "ERR CLUSTER EACH does not run FLUSHALL"),
        ("CLUSTER EACH CLUSTER EACH PING", "ERR CLUSTER EACH does not run CLUSTER EACH"),
        ("CLUSTER EACH SLOWLOG GET", "ERR unknown command"),
        ("CLUSTER EACH TIME x", "ERR wrong number of arguments for 'time'"),
        ("CLUSTER EACH CONFIG SET hz 10 sharded no", "ERR all nodes share that directive"),
        ("CLUSTER EACH CONFIG SET requirepass secret", "ERR all nodes share that directive"),
        ("CLUSTER EACH MONITOR", "ERR use MONITOR EACH"),
        ("MONITOR x", "ERR wrong number of arguments for 'monitor'"),
    ] {
        let reply = text(&reply_to(&mut client, request));
        assert!(reply.starts_with(error), "{request}: {reply}");
    }
    let log = reply_to(&mut client, "COMMANDLOG GET -1 slow").to_string();
    assert!(log.contains("requirepass") && !log.contains("secret"), "{log}");
    reply_to(&mut client, "SET k v");
    assert_eq!(figures(&node, &address(&node))[2], "1");
}

/// Other requests get BUSY then.
#[test]
fn the_status_comes_while_a_script_is_slow() {
    let node = harness::node(&["--busy-reply-threshold", "10"]);
    let mut runner = node.connect();
    runner.send(&["EVAL", "while true do end", "1", "k"]).expect("sent");
    eventually("it is busy", || node_text(&node, "PING").starts_with("BUSY"));
    let status = node_text(&node, "CLUSTER STATUS");
    assert!(status.contains("a script has exceeded busy-reply-threshold"), "{status}");
    assert_eq!(node_text(&node, "SCRIPT KILL"), "OK");
}

mod long {
    use super::*;

    #[test]
    fn one_node_shows_all_and_names_those_that_do_not_answer() {
        let mut cluster = Cluster::start_with(3, &PATIENT);
        let addresses: Vec<String> = cluster.nodes.iter().map(address).collect();
        each_node_answers_for_itself(&cluster);
        let mut monitor = cluster.nodes[0].connect();
        assert_eq!(reply_to(&mut monitor, "MONITOR EACH").to_string(), "+OK");
        let long = "x".repeat(200_000);
        for (node, address) in cluster.nodes.iter().zip(&addresses) {
            node.connect().call(&["ECHO", &long]).expect("a reply");
            assert!(line_with(&mut monitor, "ECHO").ends_with(&format!("] [{address}] \"ECHO\" \"{long}\"")));
        }

        // One node dies and another hangs, so there is no majority.
        drop(cluster.nodes.pop());
        line_with(&mut monitor, &format!("UNREACHABLE node {}", addresses[2]));
        signal(&cluster.nodes[1], "STOP");
        let answers = reply_to(&mut cluster.nodes[0].connect(), "CLUSTER EACH PING");
        assert_eq!(text(&field(&answers, &addresses[0])), "PONG");
        for address in &addresses[1..] {
            let answer = field(&answers, address);
            assert!(answer.to_string().starts_with(&format!("-UNREACHABLE node {address}: ")), "{answer}");
            eventually("its figures are gone", || figures(&cluster.nodes[0], address) == ["-"; 6]);
        }
        assert_eq!(figures(&cluster.nodes[0], &addresses[0])[1], "none");
    }
}
