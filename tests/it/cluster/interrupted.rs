//! Changes that take several steps are finished, whatever becomes of the node or the client that has begun them.

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, SETTLES, member, signal};
use crate::harness::disk::Host;
use crate::harness::leases::{LONG_LEASE, MODERATE_LEASE};
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use std::time::Duration;

const DATABASES: usize = 6;
const KEYS: usize = 800;

/// Three nodes with keys in several databases.
fn filled(directives: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(3, &[&[MODERATE_LEASE], directives].concat());
    let (mut client, value) = (cluster.nodes[0].connect(), "x".repeat(1000));
    for db in 0..DATABASES {
        let sets = (0..KEYS).map(|key| format!("SET k{key} {value}"));
        pipeline(&mut client, [format!("SELECT {db}")].into_iter().chain(sets));
    }
    cluster
}

/// How many regions were made in each of these ways.
fn regions(node: &Server) -> [usize; 2] {
    let list = says(&mut node.connect(), "CLUSTER REGION LIST");
    ["by hand", "by setting"].map(|made| list.matches(made).count())
}

fn sharded(node: &Server) -> String {
    text(&node.connect().line("CONFIG GET sharded").expect("a reply").items()[1])
}

/// Sends a `request` to the second node, and returns once it has a region of its own.
fn begin(cluster: &Cluster, request: &str) -> Client {
    let mut client = cluster.nodes[1].connect();
    client.send_raw(format!("{request}\r\n").as_bytes()).expect("it is connected");
    cluster.await_that("keys move", || regions(&cluster.nodes[0])[0] > 0);
    client
}

fn end_second(cluster: &mut Cluster, how: &str) {
    let mut node = cluster.nodes.remove(1);
    signal(&node, how);
    node.wait(SETTLES).expect("it ends");
}

fn await_sharding(cluster: &Cluster, value: &str, unsharded: usize) {
    let is_so = |node: &Server| sharded(node) == value && regions(node) == [0, unsharded];
    cluster.await_that("the change is finished", || cluster.nodes.iter().all(is_so));
    let mut client = cluster.nodes[0].connect();
    let exists = (0..KEYS).fold("EXISTS".to_string(), |line, key| format!("{line} k{key}"));
    for db in 0..DATABASES {
        let found = pipeline(&mut client, [format!("SELECT {db}"), exists.clone()]);
        assert_eq!(found[1], format!(":{KEYS}"), "{}", cluster.logs());
    }
}

/// The node needs the address of a member in its file, as well as the cluster's name. Otherwise it would wait for ever,
/// although CLUSTER MEET answers OK.
#[test]
fn a_meeting_goes_on_after_a_restart() {
    let cluster = Cluster { nodes: vec![member(None)] };
    let (seed, closed) = (&cluster.nodes[0], free_port().expect("a free port").to_string());
    assert_eq!(says(&mut seed.connect(), "SET k v"), "+OK");
    let Some(mut host) = Host::new(&["--cluster-announce-bus-port", &closed]) else { return };
    let meet = ["CLUSTER", "MEET", "127.0.0.1", &seed.resp_addr().port().to_string()].map(String::from);
    host.start().send(&meet).expect("it is connected");
    cluster.await_that("it is refused", || host.log().contains("cannot be reached"));
    host.kill();
    host.spawn();
    let mut client = host.server().connect();
    client.send(&meet).expect("it is connected");
    let reply = client.recv_within(Duration::from_millis(500)).expect("it is connected");
    assert!(reply.is_none_or(|reply| reply.is_error()));
    host.kill();
    host.args.clear();
    let path = host.dir.join("shoal-cluster.seeds");
    let sample = include_str!("../samples/shoal-cluster-1.seeds")
        .replace("127.0.0.1:6379", &seed.resp_addr().to_string());
    assert_eq!(std::fs::read_to_string(&path).expect("it names the seed"), sample);
    // If a file that cannot be read counted as missing, the node would wait for ever too.
    std::fs::write(&path, b"\xff").expect("written");
    assert!(host.refuses_to_start().contains("shoal-cluster.seeds"), "{}", host.log());
    std::fs::write(&path, sample).expect("written");
    host.spawn();
    cluster.await_that("it has joined", || says(&mut host.server().connect(), "GET k") == r#""v""#);
}

mod long {
    use super::*;

    /// The databases whose turn has not come must not stay on one node for good.
    #[test]
    fn databases_are_spread_although_the_node_stops() {
        let mut cluster = filled(&["--sharded", "no"]);
        let mut client = cluster.nodes[1].connect();
        client.send(&["CONFIG", "SET", "sharded", "yes"]).expect("it is connected");
        cluster.await_that("it has begun", || regions(&cluster.nodes[0]) != [0, 16]);
        end_second(&mut cluster, "TERM");
        assert_eq!(says(&mut cluster.nodes[0].connect(), "CONFIG SET sharded yes"), "+OK");
        assert_eq!(regions(&cluster.nodes[0]), [0, 0]);
        await_sharding(&cluster, "yes", 0);
    }

    #[test]
    fn databases_are_gathered_although_the_node_dies() {
        let mut cluster = filled(&[]);
        let _client = begin(&cluster, "CONFIG SET sharded no");
        end_second(&mut cluster, "KILL");
        await_sharding(&cluster, "no", 16);
    }

    #[test]
    fn a_later_command_wins_over_that_of_a_paused_node() {
        let cluster = filled(&[]);
        let mut client = begin(&cluster, "CONFIG SET sharded no");
        signal(&cluster.nodes[1], "STOP");
        let mut other = cluster.nodes[0].connect();
        other.send(&["CONFIG", "SET", "sharded", "yes"]).expect("it is connected");
        let reply = other.recv_within(2 * SETTLES).expect("it is connected").map(|reply| reply.to_string());
        assert_eq!(reply.as_deref(), Some("+OK"), "{}", cluster.logs());
        signal(&cluster.nodes[1], "CONT");
        let reply = client.recv().expect("a reply").to_string();
        assert!(reply.starts_with("-UNKNOWN"), "{reply}");
        await_sharding(&cluster, "yes", 0);
    }

    #[test]
    fn a_client_need_not_wait_and_another_node_may_die() {
        let mut cluster = filled(&[]);
        drop(begin(&cluster, "CONFIG SET sharded no"));
        drop(cluster.nodes.pop());
        await_sharding(&cluster, "no", 16);
    }

    #[test]
    fn a_command_that_only_its_node_may_run_is_undone() {
        let mut cluster = filled(&[]);
        let _client = begin(&cluster, "CONFIG SET sharded no maxclients 77");
        end_second(&mut cluster, "KILL");
        cluster.await_that("it is given up", || cluster.logs().contains("is undone"));
        await_sharding(&cluster, "yes", 0);
        assert!(!says(&mut cluster.nodes[0].connect(), "CONFIG GET maxclients").contains("\"77\""));
    }

    #[test]
    fn a_cache_is_unsharded_although_the_node_dies() {
        let mut cluster = filled(&[]);
        assert_eq!(says(&mut cluster.nodes[0].connect(), "CACHE SET jobs db=1"), "+OK");
        let _client = begin(&cluster, "CACHE SET jobs sharded=no");
        end_second(&mut cluster, "KILL");
        await_sharding(&cluster, "yes", 1);
        let mut client = cluster.nodes[1].connect();
        let replies = pipeline(&mut client, ["CACHE DROP jobs", "CACHE LIST", "CLUSTER REGION LIST"]);
        assert_eq!(replies, ["+OK", "[]", "[]"]);
    }

    /// The keys that move to the new node must be flushed too, although it did not run when the flush was ordered.
    #[test]
    fn a_delayed_flush_reaches_a_node_that_joins() {
        let mut cluster = Cluster::start(2);
        let mut client = cluster.nodes[0].connect();
        pipeline(&mut client, (0..KEYS).map(|key| format!("SET k{key} 1")));
        assert_eq!(
            cluster.nodes[0].connect_memcached().line("flush_all 10").expect("a reply").trim_end(),
            "OK"
        );
        cluster.nodes.push(member(Some(&cluster.nodes[0])));
        cluster.await_that("all keys are flushed", || says(&mut client, "DBSIZE") == ":0");
    }

    /// A third of the partitions have no primary when the flush is due. They move back later, and must not be flushed again.
    #[test]
    fn a_delayed_flush_runs_once_in_partitions_that_fail_over() {
        let cluster = Cluster::start_with(3, &[LONG_LEASE]);
        let mut client = cluster.nodes[0].connect();
        let sets = || (0..KEYS).map(|key| format!("SET k{key} 1"));
        pipeline(&mut client, sets());
        let ordered = cluster.nodes[0].connect_memcached().line("flush_all 3").expect("a reply");
        assert_eq!(ordered.trim_end(), "OK");
        signal(&cluster.nodes[2], "STOP");
        cluster.await_that("all keys are flushed", || says(&mut client, "DBSIZE") == ":0");
        pipeline(&mut client, sets());
        signal(&cluster.nodes[2], "CONT");
        cluster.settle(3);
        assert_eq!(says(&mut client, "DBSIZE"), format!(":{KEYS}"));
    }
}
