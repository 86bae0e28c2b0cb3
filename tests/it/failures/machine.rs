//! Tests on machines whose disks are slow to flush. Without a compiler, they print a message and do nothing.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::server::Place;
use shoal_testkit::{Server, TempDir};

use crate::harness;
use crate::harness::cluster::{
    Cluster, Writer, Written, assert_nothing_lost, signal, slots, write_through_all,
};
use crate::harness::machine::Machine;

/// Maximum waiting time for an expected event.
const PATIENCE: Duration = Duration::from_secs(30);

/// Starts a node on a machine of its own. It joins the cluster of `seed`, or founds one.
fn start(seed: Option<&Server>) -> (Machine, Server) {
    start_at(&Place::new(PathBuf::from(".")).expect("free ports"), seed, 0)
}

/// Like [`start`], but at `place`, and with a disk that takes `slow_ms` for each sync.
fn start_at(place: &Place, seed: Option<&Server>, slow_ms: i64) -> (Machine, Server) {
    let (machine, mut command) = (Machine::new().expect("there is a compiler"), harness::command());
    machine.slow_down(slow_ms);
    machine.host(&mut command);
    command.args(["--workers", "2"]);
    if let Some(seed) = seed {
        command.args(["--join", &seed.resp_addr().to_string()]);
    }
    place.tell(command.args(harness::NO_REBUILD_DELAY));
    (machine, Server::other(command, Some(place.addr), None).expect("a node starts"))
}

/// A settled cluster of three machines; `None` without a compiler.
fn three() -> Option<(Vec<Machine>, Cluster)> {
    if Machine::new().is_none() {
        shoal_testkit::missing("cc");
        return None;
    }
    let (first, founder) = start(None);
    let (second, other) = start(Some(&founder));
    let (third, another) = start(Some(&founder));
    let cluster = Cluster { nodes: vec![founder, other, another] };
    cluster.settle(3);
    Some((vec![first, second, third], cluster))
}

fn int(client: &mut Client, line: &str) -> i64 {
    let reply = client.line(line).expect("a reply");
    reply.int().unwrap_or_else(|| panic!("{line}: {reply}"))
}

fn await_that(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < until, "not soon: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn stop(writers: Vec<Writer>) -> Vec<Written> {
    writers.into_iter().map(Writer::stop).collect()
}

/// Starts and kills the node at `place` several times, each time a little later after it has created its
/// cluster file.
fn kill_while_it_begins(place: &Place, seed: Option<&Server>) {
    for after_ms in [0, 100, 300, 600, 900, 1200, 1500, 1800] {
        let (_machine, mut node) = start_at(place, seed, 200);
        await_that("it makes its file", || place.dir.join("shoal-cluster.redb").exists());
        std::thread::sleep(Duration::from_millis(after_ms));
        signal(&node, "KILL");
        node.wait(PATIENCE).expect("it ends");
    }
}

/// A place with its own directory, which lives as long as the second value.
fn place() -> (Place, TempDir) {
    let dir = TempDir::new().expect("a directory is made");
    (Place::new(dir.to_path_buf()).expect("free ports"), dir)
}

mod long {
    use super::*;

    /// There must be a leader even if a disk takes longer to store a vote than the election timeout, and failed nodes
    /// must be removed while changes take long.
    #[test]
    fn slow_disks_delay_what_is_agreed_on() {
        let Some((machines, mut cluster)) = three() else { return };
        let set_user = |node: &Server, name: &str| {
            let made =
                node.connect().line(&format!("ACL SETUSER {name} on nopass ~* +@all")).expect("a reply");
            assert_eq!(made.to_string(), "+OK");
        };
        let slow = |ms| machines.iter().for_each(|machine| machine.slow_down(ms));
        // The leader must confirm its leadership without waiting for its own disk, or no node would have a lease while
        // a change is being agreed on.
        for ms in [100, 700] {
            let (_, writers) = write_through_all(&cluster, "s", 100);
            slow(ms);
            let begun = Instant::now();
            cluster.nodes.iter().for_each(|node| set_user(node, "user"));
            let took = begun.elapsed();
            for written in stop(writers) {
                println!("{ms} ms: agreed on after {took:?}, longest silence {:?}", written.longest);
                assert!(written.errors.is_empty(), "{:?}{}", written.errors, cluster.logs());
                let most = (took / 3).max(Duration::from_secs(1));
                assert!(written.longest < most, "{:?} of {took:?}{}", written.longest, cluster.logs());
            }
        }
        let (_, writers) = write_through_all(&cluster, "v", 100);
        slow(300);
        std::thread::sleep(Duration::from_millis(500));
        // The first node founded the cluster, so it is probably the leader.
        let victim = cluster.nodes.remove(0);
        let id = victim.connect().line("CLUSTER MYID").expect("a reply");
        signal(&victim, "KILL");
        let begun = Instant::now();
        await_that("others serve what it served", || {
            let all = slots(&cluster.nodes[0]).expect("a map");
            all.iter().all(|(holders, _)| holders.first().map(String::as_bytes) != id.text())
        });
        println!("served by others after {:?}", begun.elapsed());
        drop(victim);
        slow(0);
        cluster.settle(2);
        set_user(&cluster.nodes[0], "another");
        for (at, written) in stop(writers).iter().enumerate() {
            println!("v{at}: longest silence {:?}, errors {:?}", written.longest, written.errors);
            for node in &cluster.nodes {
                assert_nothing_lost(&mut node.connect(), &format!("v{at}"), written);
            }
        }
    }

    /// The change may still be made, so a script that ran again could fail on its own index.
    #[test]
    fn a_change_of_an_index_that_no_leader_confirms_has_an_unknown_outcome() {
        let script = "EVAL \"return redis.call('ft.create', 'scripted', 'schema', 'n', 'tag')\" 0";
        for request in [script, "FT.CREATE plain SCHEMA n TAG"] {
            let Some((machines, cluster)) = three() else { return };
            let mut client = cluster.nodes[0].connect();
            assert_eq!(client.line("CONFIG SET unknown-outcome close").expect("a reply").to_string(), "+OK");
            machines.iter().for_each(|machine| machine.slow_down(6000));
            client.send_raw(format!("{request}\r\n").as_bytes()).expect("sent");
            let reply = client.recv_within(PATIENCE);
            assert!(reply.is_err(), "{request}: {reply:?}");
            let info = harness::text(&cluster.nodes[0].connect().line("INFO cluster").expect("a reply"));
            assert!(info.contains("undecided=1"), "{request}: {info}");
        }
    }

    /// Partitions that a stopping node cannot hand over in time are taken over by nodes with copies. The end of
    /// the connections must not cause the stopping node to remove these copies from the in-sync ones.
    #[test]
    fn a_node_that_has_no_time_to_hand_over_loses_nothing() {
        let Some((machines, mut cluster)) = three() else { return };
        let mut client = cluster.nodes[0].connect();
        let large = "v".repeat(100_000);
        for i in 0..300 {
            let set = client.call(&["SET", &format!("large{i}"), &large]).expect("a reply");
            assert_eq!(set.to_string(), "+OK");
        }
        for slow_ms in [100, 700] {
            machines.iter().for_each(|machine| machine.slow_down(slow_ms));
            let name = format!("e{slow_ms}-");
            let mut victim = cluster.nodes.remove(0);
            let hurried = victim.connect().line("CONFIG SET shutdown-timeout 1").expect("a reply");
            assert_eq!(hurried.to_string(), "+OK");
            let (_, writers) = write_through_all(&cluster, &name, 100);
            std::thread::sleep(Duration::from_millis(200));
            signal(&victim, "TERM");
            let begun = Instant::now();
            assert_eq!(victim.wait(PATIENCE).expect("it ends").code(), Some(0));
            // Process managers kill processes that take 10 s or more to stop.
            println!("{slow_ms} ms: it ended after {:?}", begun.elapsed());
            assert!(begun.elapsed() < Duration::from_secs(10), "{:?}{}", begun.elapsed(), cluster.logs());
            machines.iter().for_each(|machine| machine.slow_down(0));
            cluster.settle(cluster.nodes.len());
            for (at, written) in stop(writers).iter().enumerate() {
                println!("{name}{at}: longest silence {:?}, errors {:?}", written.longest, written.errors);
                let is_clear =
                    |error: &String| error.starts_with("-UNKNOWN") || error.starts_with("-CLUSTERDOWN");
                // The node closes the connection of a client that receives UNKNOWN in place of its pending
                // replies.
                let is_left = |at: usize| {
                    written.errors[at].contains("the server closed")
                        && at > 0
                        && is_clear(&written.errors[at - 1])
                };
                let is_told = |at: usize| is_clear(&written.errors[at]) || is_left(at);
                assert!((0..written.errors.len()).all(is_told), "{:?}{}", written.errors, cluster.logs());
                for node in &cluster.nodes {
                    assert_nothing_lost(&mut node.connect(), &format!("{name}{at}"), written);
                }
            }
            let mut client = cluster.nodes[0].connect();
            for i in 0..300 {
                let size = int(&mut client, &format!("STRLEN large{i}"));
                assert_eq!(size, 100_000, "large{i}{}", cluster.logs());
            }
            if slow_ms == 100 {
                let (machine, node) = start(Some(&cluster.nodes[0]));
                cluster.nodes.push(node);
                cluster.settle(3);
                drop(machine);
            }
        }
    }

    /// A node creates its cluster file before the cluster accepts it. If it is killed in between, or while it
    /// creates the file, it must still be able to start and join.
    #[test]
    fn a_node_that_is_killed_while_it_joins_joins_when_it_is_back() {
        if Machine::new().is_none() {
            return shoal_testkit::missing("cc");
        }
        let ((place, _dir), founder) = (place(), start(None).1);
        kill_while_it_begins(&place, Some(&founder));
        let (_machine, node) = start_at(&place, Some(&founder), 0);
        Cluster { nodes: vec![founder, node] }.settle(2);
    }

    /// A node that is killed while it founds its cluster must not lead a cluster without members, in which no
    /// node serves anything.
    #[test]
    fn a_node_that_is_killed_while_it_founds_a_cluster_founds_one_when_it_is_back() {
        if Machine::new().is_none() {
            return shoal_testkit::missing("cc");
        }
        let (place, _dir) = place();
        let (_machine, first) = start_at(&place, None, 200);
        let (_other, node) = start(Some(&first));
        drop(first);
        kill_while_it_begins(&place, None);
        let (_machine, founder) = start_at(&place, None, 0);
        Cluster { nodes: vec![founder, node] }.settle(2);
    }
}
