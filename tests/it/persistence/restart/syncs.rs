//! With `appendfsync everysec`, only transactions across partitions wait for the disk, and a power cut leaves them whole.

use super::Three;
use crate::commands::keyspace::info;
use crate::harness::cluster::key_at;
use crate::harness::disk::{Host, LOGGED};
use crate::harness::eventually;
use crate::harness::leases::LONGEST_LEASE;
use crate::scripting::scripts::pipeline;
use std::time::Duration;

fn start() -> Option<Three> {
    Three::start(&[LOGGED, &[LONGEST_LEASE, "--region-auto", "no"]].concat())
}

fn syncs(host: &Host) -> usize {
    std::fs::read_to_string(host.dir.join("synced")).unwrap_or_default().lines().count()
}

#[test]
fn a_combined_pipeline_waits_for_no_disk() {
    let Some(three) = start() else { return };
    let mut client = three.connect(0);
    let script = |n| format!("EVAL \"return redis.call('INCRBY', KEYS[1], {})\" 1 count{n}", n % 2 + 1);
    let lines = Vec::from_iter((0..40).map(script));
    // Nodes have to know that all run this release.
    eventually("a pipeline makes no sync", || {
        let before: usize = three.0.iter().map(syncs).sum();
        pipeline(&mut client, &lines);
        three.0.iter().map(syncs).sum::<usize>() == before
    });
    let before = info(&mut client, "shoal_requests_combined");
    three.0.iter().for_each(|host| host.set("stuck", true));
    assert!(pipeline(&mut client, &lines).iter().all(|reply| reply.starts_with(':')));
    assert!(info(&mut client, "shoal_requests_combined") > before);

    let [one, other] = [1, 2].map(|at| key_at(three.0[at].server(), "joint"));
    pipeline(&mut client, ["MULTI".into(), format!("INCR {one}"), format!("INCR {other}")]);
    client.send(&["EXEC"]).expect("sent");
    assert!(client.recv_within(Duration::from_millis(200)).expect("it stays open").is_none());
    three.0.iter().for_each(|host| host.set("stuck", false));
    assert_eq!(client.recv().expect("a reply").to_string(), "[:1 :1]");
}

mod long {
    use super::*;

    /// One node's disk has the commits and all that follows, and the others' only the votes.
    #[test]
    fn a_transaction_is_remembered_until_all_disks_have_its_commit() {
        let Some(mut three) = start() else { return };
        let keys = [1, 2].map(|at| key_at(three.0[at].server(), "joint"));
        let mut client = three.connect(0);
        let lines = ["MULTI".into(), format!("INCR {}", keys[0]), format!("INCR {}", keys[1]), "EXEC".into()];
        let mut count = 0;
        eventually("a transaction makes one sync at each participant", || {
            let before = [1, 2].map(|at| syncs(&three.0[at]));
            count += 1;
            pipeline(&mut client, &lines);
            pipeline(&mut client, keys.iter().map(|key| format!("GET {key}")));
            three.0[1..].iter().zip(before).all(|(host, before)| syncs(host) == before + 1)
        });
        [0, 2].into_iter().for_each(|at| three.0[at].set("stuck", true));
        let mut writer = three.connect(1);
        let before = syncs(&three.0[1]);
        eventually("the sound disk has gone on", || {
            pipeline(&mut writer, [format!("INCR {{{}}}later", keys[0])]);
            syncs(&three.0[1]) >= before + 2
        });
        three.0.iter_mut().for_each(Host::cut_power);
        [0, 2].into_iter().for_each(|at| three.0[at].set("stuck", false));
        three.0.iter_mut().for_each(Host::spawn);
        three.existing(0);
        let counts = pipeline(&mut three.connect(0), keys.iter().map(|key| format!("INCRBY {key} 0")));
        assert_eq!(counts, [format!(":{count}"), format!(":{count}")], "{}", three.logs());
    }
}
