//! A shop keeps sessions, pages and queues in one cluster.

use super::quotas::{MB, fill};
use super::{check, figure, in_db};
use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, signal};
use crate::harness::eventually;
use crate::scripting::scripts::pipeline;
use std::sync::atomic::{AtomicBool, Ordering};

const USERS: usize = 500;

#[test]
fn pages_overflow_and_a_node_dies_but_nobody_is_logged_out_and_no_job_is_lost() {
    let directives = [
        ["--maxmemory", "64mb"],
        ["--maxmemory-policy", "allkeys-lru"],
        ["--cache", "sessions db=1 maxmemory=2mb policy=noeviction ttl=20m sliding=yes tombstone=1m"],
        ["--cache", "pages db=2 maxmemory=1mb policy=allkeys-lfu stale=30s"],
        ["--cache", "queues db=3 policy=noeviction sharded=no"],
    ];
    let mut cluster = Cluster::start_with(3, directives.as_flattened());
    let mut jobs = in_db(&cluster.nodes[0], 3);
    check(&mut jobs, &[("RPUSH jobs 0", ":1")]);
    // The node that dies is the one that serves the queue.
    let home = cluster.nodes.iter().position(|node| info(&mut node.connect(), "shoal_keys_served") > 0);
    let victim = cluster.nodes.remove(home.expect("a node serves it"));
    let [mut sessions, mut pages, mut jobs] = [1, 2, 3].map(|db| in_db(&cluster.nodes[db % 2], db));
    pipeline(&mut sessions, (0..USERS).map(|user| format!("HSET session{user} user {user}")));
    check(&mut sessions, &[("SET gone user", "+OK"), ("DEL gone", ":1")]);
    let is_over = AtomicBool::new(false);
    let pushed = std::thread::scope(|scope| {
        let producer = scope.spawn(|| {
            let running = (1..).take_while(|_| !is_over.load(Ordering::Relaxed));
            running
                .inspect(|job| check(&mut jobs, &[(&format!("RPUSH jobs {job}"), &format!(":{}", job + 1))]))
                .count()
        });
        let refused = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let before = fill(&mut pages, "before", 4000);
            signal(&victim, "KILL");
            before + fill(&mut pages, "after", 4000)
        }));
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(refused.ok(), Some(0));
        producer.join().expect("every job is accepted")
    });
    let users = pipeline(&mut sessions, (0..USERS).map(|user| format!("HGET session{user} user")));
    assert_eq!(users, (0..USERS).map(|user| format!("\"{user}\"")).collect::<Vec<_>>());
    check(&mut sessions, &[("SET gone user", "+OK"), ("GET gone", "nil")]);
    let queued = jobs.line("LRANGE jobs 0 -1").expect("a reply");
    assert!(queued.items().iter().map(crate::harness::text).eq((0..=pushed).map(|job| job.to_string())));
    cluster.settle(2);
    // A node takes what the dead one's partitions hold, up to a further quota and a margin. How much that is depends on what was evicted.
    eventually("the quota grows with the copies", || {
        fill(&mut pages, "later", 2000);
        (MB * 5 / 4..=2 * MB + MB / 16).contains(&figure(&mut pages, "pages", "memory"))
    });
    check(&mut pages, &[("CONFIG SET cluster-evict-delay 0", "+OK")]);
    eventually("each node keeps the quota, copies included", || figure(&mut pages, "pages", "memory") <= MB);
    assert!(figure(&mut pages, "pages", "keys") > 300 && figure(&mut pages, "pages", "evictions") > 3000);
    assert_eq!(figure(&mut pages, "sessions", "keys"), USERS as i64);
}
