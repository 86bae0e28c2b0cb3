//! A pipeline that meets a failover takes a few round trips, and each of its requests runs once, in order.

use super::Meter;
use super::pipelines::{TURNS, turns};
use crate::harness::cluster::{Cluster, signal};
use crate::harness::node;
use crate::scripting::scripts::pipeline;

/// Sends each of the `pipelines` on a connection of its own, to a cluster one of whose nodes has just got this `fault`.
fn assert_in_bulk(fault: &str, pipelines: &[Vec<String>]) {
    let cluster =
        Cluster::start_with(3, &["--workers", "1", "--cluster-lease-time", "1000", "--read-from", "primary"]);
    let lone = node(&[]);
    let mut oracle = lone.connect();
    let mut clients = Vec::from_iter(pipelines.iter().map(|_| cluster.nodes[0].connect()));
    // A new connection forwards only a few requests at a time.
    for (client, lines) in clients.iter_mut().zip(pipelines) {
        assert_eq!(pipeline(client, lines), pipeline(&mut oracle, lines));
    }
    let traffic = Meter::new(&cluster.nodes[..1]).during(|| {
        signal(&cluster.nodes[2], fault);
        for (client, lines) in clients.iter_mut().zip(pipelines) {
            client.send_raw((lines.join("\r\n") + "\r\n").as_bytes()).expect("sent");
        }
        for (client, lines) in clients.iter_mut().zip(pipelines) {
            let replies = Vec::from_iter(lines.iter().map(|_| client.recv().expect("a reply").to_string()));
            assert_eq!(replies, pipeline(&mut oracle, lines), "{}", lines[0]);
        }
    });
    assert!(traffic.round_trips < TURNS as u64 * 3 / 4, "{fault}: {traffic:?}");
}

#[test]
fn the_rest_of_a_pipeline_is_sent_again_together() {
    assert_in_bulk("KILL", &[turns("INCR a#; GET a#; APPEND b# x; INCR a#")]);
}

mod long {
    use super::*;

    #[test]
    fn so_are_bulk_commands_scripts_and_transactions() {
        let keys = |suffix: &str| String::from_iter((0..2000).map(|n| format!(" k{n}{suffix}")));
        let pipelines = [
            turns("INCR a#; GET a#; APPEND b# x; INCR a#"),
            turns("MSET c# 1 d# 2 e# 3 f# 4; DEL c# d# e#; MGET c# d# e# f#"),
            turns("MULTI; INCR {#}count; GET {#}count; EXEC"),
            turns("EVAL \"return redis.call('INCR', KEYS[1])\" 1 hits#; EXPIRE hits# 600"),
            vec![format!("MSET{}", keys(" v")), format!("DEL{}", keys(""))],
        ];
        for fault in ["KILL", "STOP", "TERM"] {
            assert_in_bulk(fault, &pipelines);
        }
    }
}
