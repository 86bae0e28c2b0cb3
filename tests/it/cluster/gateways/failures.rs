//! A gateway while its nodes fail, are replaced or are not there.

use shoal_testkit::server::free_port;
use shoal_testkit::stalls::repeat_if_stalled;

use super::{gateway, gateway_of, log, next};
use crate::harness::asking::says;
use crate::harness::cluster::{
    Cluster, SETTLES, Writer, assert_no_errors, assert_nothing_lost, key_at, member, signal,
};
use crate::harness::{self, eventually_within};

/// Has each of the `signals` go to another node. Writers, consumers and subscribers at a gateway must notice nothing.
fn outlive(signals: &[&str]) {
    repeat_if_stalled(|| {
        let mut cluster = Cluster::start(3);
        let gateway = gateway(&cluster, &[]);
        let (mut client, mut subscriber, mut consumer) =
            (gateway.connect(), gateway.connect(), gateway.connect());
        assert_eq!(says(&mut subscriber, "SUBSCRIBE news"), "[\"subscribe\" \"news\" :1]");
        let writer = Writer::start("writer".into(), gateway.resp_addr(), 50);
        for (victim, name) in signals.iter().enumerate() {
            let queue = key_at(&cluster.nodes[victim], "queue");
            consumer.send(&["BLPOP", &queue, "0"]).expect("sent");
            signal(&cluster.nodes[victim], name);
            assert_eq!(says(&mut client, &format!("RPUSH {queue} job")), ":1", "{name}");
            assert_eq!(next(&mut consumer), format!("[\"{queue}\" \"job\"]"));
            assert_eq!(says(&mut client, "PUBLISH news during"), ":1", "{name}");
            assert_eq!(next(&mut subscriber), "[\"message\" \"news\" \"during\"]");
            if *name == "STOP" {
                signal(&cluster.nodes[victim], "CONT");
            } else {
                let mut node = cluster.nodes.remove(victim);
                node.wait(SETTLES).expect("it ends");
                cluster.nodes.insert(victim, node.start_again().expect("it starts"));
            }
            cluster.settle(3);
            assert_eq!(says(&mut client, "PUBLISH news after"), ":1", "{name}");
            assert_eq!(next(&mut subscriber), "[\"message\" \"news\" \"after\"]");
        }
        let written = writer.stop();
        assert_no_errors(&cluster, [&written]);
        assert_nothing_lost(&mut client, "writer", &written);
    });
}

#[test]
fn clients_outlive_the_node_that_the_gateway_has_joined_by() {
    outlive(&["KILL"]);
}

#[test]
fn it_starts_before_its_cluster() {
    let [port, cluster_port] = [(); 2].map(|()| free_port().expect("a free port").to_string());
    let gateway = gateway_of(&format!("127.0.0.1:{port}@{cluster_port}"), &[]);
    let mut client = gateway.connect();
    harness::eventually("it says why it waits", || log(&gateway).contains("cannot join by"));
    let mut stranger = gateway.connect();
    for line in ["AUTH word", "CONFIG SET timeout 1", "CLIENT PAUSE 9000", "SHUTDOWN"] {
        assert!(says(&mut stranger, line).starts_with("-LOADING"), "{line}");
    }
    let status = harness::command().args(["status", "-a", "word", &gateway.resp_addr().to_string()]).output();
    assert!(
        status.expect("it runs").stdout.starts_with(b"unavailable: this gateway does not serve (joining")
    );
    client.send(&["SET", "early", "1"]).expect("sent");
    let dir = shoal_testkit::TempDir::new().expect("a directory");
    let mut command = harness::command();
    command
        .args(["--port", &port, "--cluster-port", &cluster_port, "--memcached-port", "0", "--dir"])
        .arg(&*dir);
    let addr = format!("127.0.0.1:{port}").parse().expect("an address");
    let node = shoal_testkit::Server::other(command, Some(addr), None).expect("it starts");
    assert_eq!(next(&mut client), "+OK");
    assert_eq!(says(&mut node.connect(), "GET early"), "\"1\"");
    assert_eq!(says(&mut client, "CONFIG SET timeout 100"), "+OK");
}

mod long {
    use super::*;

    #[test]
    fn clients_outlive_a_hang_a_stop_and_a_kill() {
        outlive(&["STOP", "TERM", "KILL"]);
    }

    #[test]
    fn it_follows_the_cluster_through_the_replacement_of_all_nodes() {
        repeat_if_stalled(|| {
            let mut cluster = Cluster::start(3);
            let gateway = gateway(&cluster, &[]);
            let writer = Writer::start("writer".into(), gateway.resp_addr(), 50);
            for _ in 0..3 {
                cluster.nodes.push(member(cluster.nodes.last()));
                cluster.settle(4);
                let mut old = cluster.nodes.remove(0);
                let id = harness::text(&old.connect().line("CLUSTER MYID").expect("a reply"));
                signal(&old, "TERM");
                old.wait(SETTLES).expect("it ends");
                cluster.settle(3);
                let forget = || says(&mut gateway.connect(), &format!("CLUSTER FORGET {id}"));
                cluster.await_that("it is forgotten", || forget() == "+OK");
            }
            let written = writer.stop();
            assert_no_errors(&cluster, [&written]);
            assert_nothing_lost(&mut gateway.connect(), "writer", &written);
        });
    }

    #[test]
    fn a_gateway_that_is_cut_off_says_so_and_goes_on_later() {
        let cluster = Cluster::start(3);
        let gateway = gateway(&cluster, &[]);
        assert_eq!(says(&mut gateway.connect(), "SET key 1"), "+OK");
        cluster.nodes.iter().for_each(|node| signal(node, "STOP"));
        let ask = |line| gateway.connect().line(line).map(|reply| reply.to_string()).unwrap_or_default();
        eventually_within(SETTLES, "it is cut off", || ask("PING").starts_with("-CLUSTERDOWN"));
        assert!(ask("PUBLISH news lost").starts_with("-CLUSTERDOWN"));
        assert!(ask("CLUSTER STATUS").contains("verdict: unavailable: this gateway does not serve"));
        cluster.nodes.iter().for_each(|node| signal(node, "CONT"));
        cluster.await_that("it serves again", || ask("GET key") == "\"1\"");
    }

    #[test]
    fn it_follows_a_new_cluster_at_the_same_address() {
        let mut cluster = Cluster::start(2);
        let gateway = gateway(&cluster, &[]);
        assert_eq!(says(&mut gateway.connect(), "SET key old"), "+OK");
        cluster.nodes.iter().for_each(|node| signal(node, "KILL"));
        let mut first = cluster.nodes.remove(0);
        first.wait(SETTLES).expect("it ends");
        std::fs::remove_file(first.dir().join("shoal-cluster.redb")).expect("its metadata");
        cluster.nodes = vec![first.start_again().expect("it starts")];
        assert_eq!(says(&mut cluster.nodes[0].connect(), "SET key new"), "+OK");
        cluster.nodes.push(member(Some(&cluster.nodes[0])));
        let get = || gateway.connect().line("GET key").map(|reply| reply.to_string()).unwrap_or_default();
        cluster.await_that("it follows", || get() == "\"new\"");
    }
}
