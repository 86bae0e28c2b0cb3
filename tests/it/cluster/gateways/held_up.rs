//! A gateway whose messages are held up at a chosen step, so that a pause, a death or a change meets that step.

use std::time::Duration;

use shoal_testkit::Server;

use super::{converse, figure, gateway};
use crate::failures::once::FOR_EVER;
use crate::harness::asking::says;
use crate::harness::cluster::{SETTLES, key_at, signal};
use crate::harness::eventually_within;
use crate::harness::slow_way::{Speed, Trap, distant, distant_member};

/// Holds up data that contain `word` between a `gateway` and a node, which comes with the speed of the way to it.
fn trap(gateway: &Server, node: (&Server, &Speed), word: &'static str, time: Duration) {
    // No way leads to a gateway.
    Trap { word, time, lets_pass: false }.lay([(gateway, &Speed::new(Duration::ZERO)), node]);
}

/// Increments a key at each of so many `nodes`, in one transaction if they are several. The answers are lost, and the first node
/// fails over while the gateway stands still for this `pause`. Checks that each key has grown once, and returns the reply.
fn reply_after(pause: Duration, nodes: usize) -> String {
    let speeds = [(); 3].map(|()| Speed::new(Duration::ZERO));
    let mut cluster = distant(&speeds, &["--cluster-lease-time", "2000"]);
    let gateway = gateway(&cluster, &[]);
    let (mut client, mut keys) = (gateway.connect(), Vec::new());
    for (node, speed) in cluster.nodes.iter().zip(&speeds).take(nodes) {
        let key = key_at(node, "sum");
        assert_eq!(says(&mut client, &format!("SET {key} 7770000")), "+OK");
        trap(&gateway, (node, speed), "7770001", FOR_EVER);
        keys.push(key);
    }
    if let [key] = &keys[..] {
        client.send(&["INCR", key]).expect("sent");
    } else {
        assert_eq!(says(&mut client, "MULTI"), "+OK");
        keys.iter().for_each(|key| assert_eq!(says(&mut client, &format!("INCR {key}")), "+QUEUED"));
        client.send(&["EXEC"]).expect("sent");
    }
    cluster.await_that("it has run", || speeds[..nodes].iter().all(|speed| speed.sprung() > 0));
    signal(&gateway, "STOP");
    drop(cluster.nodes.remove(0));
    cluster.settle(2);
    std::thread::sleep(pause);
    signal(&gateway, "CONT");
    let reply = client.recv_within(SETTLES).expect("it is connected").expect("a reply").to_string();
    for key in keys {
        assert_eq!(
            says(&mut cluster.nodes[0].connect(), &format!("GET {key}")),
            "\"7770001\"",
            "after {reply}"
        );
    }
    reply
}

#[test]
fn a_cache_is_dropped_although_the_gateway_dies() {
    let speed = Speed::new(Duration::ZERO);
    let cluster = distant(&[(); 3].map(|()| speed.clone()), &[]);
    let gateway = gateway(&cluster, &[]);
    let (mut client, mut observer) = (gateway.connect(), cluster.nodes[1].connect());
    converse(&mut client, &[("CACHE SET pages db=1", "+OK"), ("CACHE SET survivor db=2", "+OK")]);
    converse(&mut observer, &[("SELECT 1", "+OK"), ("MSET a 1 b 2 c 3", "+OK")]);
    // Only the last step names the caches that remain. The nodes share a speed, and so the trap.
    trap(&gateway, (&cluster.nodes[0], &speed), "survivor", FOR_EVER);
    client.send(&["CACHE", "DROP", "pages"]).expect("sent");
    cluster.await_that("it has begun", || says(&mut observer, "DBSIZE") == ":0");
    assert!(says(&mut observer, "CACHE LIST").contains("pages"));
    drop(gateway);
    let is_dropped = |node: &Server| says(&mut node.connect(), "CACHE LIST") == "[\"survivor\"]";
    cluster.await_that("a node finishes it", || cluster.nodes.iter().all(is_dropped));
    // The next such change would wait for an unfinished one.
    assert_eq!(says(&mut observer, "CACHE DROP survivor"), "+OK");
}

mod long {
    use super::*;

    #[test]
    fn a_lost_answer_is_recalled_after_a_short_pause() {
        assert_eq!(reply_after(Duration::ZERO, 1), ":7770001");
    }

    /// The nodes keep a gateway's records while its links are open, however long it is silent.
    #[test]
    fn a_request_does_not_run_again_after_a_long_pause() {
        assert_eq!(reply_after(Duration::from_secs(90), 1), ":7770001");
    }

    /// By now the partitions have forgotten its commit, and call it aborted.
    #[test]
    fn a_transaction_does_not_run_again_after_a_long_pause() {
        let reply = reply_after(Duration::from_secs(90), 2);
        assert!(reply.starts_with("-UNKNOWN") || reply == "[:7770001 :7770001]", "{reply}");
    }

    /// A node keeps what each gateway tells of itself, and the answers that it awaits. Both are made large, to stand out in its memory.
    #[test]
    fn nodes_free_what_they_have_kept_for_gateways_that_have_died() {
        const GATEWAYS: u64 = 20;
        const BYTES: u64 = 100_000;
        let speed = Speed::new(Duration::ZERO);
        let cluster = distant(&[(); 3].map(|()| speed.clone()), &["--cluster-lease-time", "2000"]);
        let (node, large) = (&cluster.nodes[0], "x".repeat(BYTES as usize));
        let (key, mut writer) = (key_at(node, "job"), node.connect());
        let used = || Vec::from_iter(cluster.nodes.iter().map(|node| figure(node, "used_memory")));
        let before = used();
        let gateways =
            Vec::from_iter((0..GATEWAYS).map(|_| gateway(&cluster, &["--availability-zone", &large])));
        let mut clients = Vec::from_iter(gateways.iter().map(Server::connect));
        for (gateway, client) in gateways.iter().zip(&mut clients) {
            assert_eq!(says(&mut writer, &format!("SET {key} lost{large}")), "+OK");
            trap(gateway, (node, &speed), "lostx", FOR_EVER);
            client.send(&["GETDEL", &key]).expect("sent");
            cluster.await_that("it has run", || says(&mut writer, &format!("EXISTS {key}")) == ":0");
        }
        let growth = || used().iter().zip(&before).map(|(now, before)| now.saturating_sub(*before)).max();
        assert!(growth() > Some(3 * GATEWAYS * BYTES / 2), "this would show no leak");
        drop(gateways);
        // A gateway is forgotten after a minute, and its answers go some seconds later.
        eventually_within(Duration::from_secs(180), "it is freed", || growth() < Some(GATEWAYS * BYTES / 2));
    }

    #[test]
    fn changes_of_settings_and_users_wait_for_a_gateway_that_reaches_only_a_witness() {
        // The gateway's lease has to outlast the delays below.
        let lease = ["--cluster-lease-time", "5000"];
        let [to_nodes, to_witness] = [(); 2].map(|()| Speed::new(Duration::ZERO));
        let cluster = distant(&[to_nodes.clone(), to_nodes.clone()], &lease);
        let node = &cluster.nodes[0];
        let witness = distant_member(Some(node), &to_witness, &[lease, ["--witness", "yes"]].concat());
        cluster.await_that("it votes", || cluster.status().contains("3 up, 2 needed"));
        let gateway = gateway(&cluster, &[]);
        trap(&gateway, (node, &to_nodes), "", FOR_EVER);
        let (mut admin, mut client) = (node.connect(), gateway.connect());
        // This waits until the gateway has changed its sponsor, or its last lease of a node has ended.
        assert_eq!(says(&mut admin, "ACL SETUSER first on nopass"), "+OK");
        cluster
            .await_that("it follows the witness", || says(&mut gateway.connect(), "AUTH first any") == "+OK");

        trap(&gateway, (&witness, &to_witness), "7770001", Duration::from_millis(500));
        assert_eq!(says(&mut admin, "CONFIG SET hash-max-listpack-entries 7770001"), "+OK");
        assert!(says(&mut client, "CONFIG GET hash-max-listpack-entries").contains("7770001"));
        assert_eq!(says(&mut admin, "ACL SETUSER app7770001 on nopass"), "+OK");
        assert_eq!(says(&mut client, "AUTH app7770001 any"), "+OK");
    }
}
