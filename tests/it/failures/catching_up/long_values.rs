//! A long value that has changed a little costs little, in traffic and in memory.

use super::{Away, Site};
use crate::harness::asking::says;
use crate::harness::disk::{Host, LOGGED, await_rewrite};
use crate::harness::eventually;
use crate::scripting::scripts::pipeline;
use std::fs;

const SAMPLE: &str = "log-1-patched";
/// How many elements one request adds.
const BATCH: usize = 500;

/// A type of value. In its requests, `#` stands for the number of an element.
struct Shape {
    key: &'static str,
    /// Requests that make it before it is filled, and that complete it.
    before: &'static [&'static str],
    after: &'static [&'static str],
    /// The request that adds elements, and the words for each. Without those, it adds one.
    adds: (&'static str, &'static str),
    changes: &'static [&'static str],
}

const PLAIN: Shape = Shape { key: "", before: &[], after: &[], adds: ("", ""), changes: &[] };
const LIST: Shape = Shape {
    key: "list",
    adds: ("RPUSH list", "job:#"),
    changes: &["LSET list # changed", "LPOP list", "LSET list -# changed", "RPUSH list new:#"],
    ..PLAIN
};
const HASH: Shape = Shape {
    key: "hash",
    adds: ("HSET hash", "f:# v:#"),
    changes: &[
        "HSET hash f:# changed",
        "HDEL hash f:#",
        "HSET hash new:# v",
        "HEXPIRE hash 9000 FIELDS 1 f:#",
    ],
    ..PLAIN
};
const SET: Shape = Shape {
    key: "set",
    adds: ("SADD set", "member:#"),
    changes: &["SREM set member:#", "SADD set new:#"],
    ..PLAIN
};
const ZSET: Shape = Shape {
    key: "zset",
    adds: ("ZADD zset", "# job:#"),
    changes: &["ZINCRBY zset 1 job:#", "ZREM zset job:#", "ZADD zset # new:#", "ZPOPMIN zset"],
    ..PLAIN
};
const STREAM: Shape = Shape {
    key: "stream",
    before: &["XGROUP CREATE stream idle 0 MKSTREAM", "XGROUP CREATE stream busy 0"],
    adds: ("XADD stream #-1 job #", ""),
    after: &["XREADGROUP GROUP busy one COUNT 20000 STREAMS stream >"],
    changes: &[
        "XDEL stream #-1",
        "XADD stream * job new",
        "XREADGROUP GROUP busy two COUNT 1 STREAMS stream >",
        "XAUTOCLAIM stream busy three 0 # COUNT 1",
        "XACK stream busy #-1",
    ],
};
const STRING: Shape = Shape {
    key: "string",
    before: &["SETRANGE string 2000000 x"],
    adds: ("BITFIELD string", "SET i64 #00 #"),
    changes: &["SETRANGE string #0 changed", "APPEND string #"],
    ..PLAIN
};
const DOCUMENT: Shape = Shape {
    key: "document",
    before: &[r#"JSON.SET document $ '{"jobs":[],"done":{}}'"#],
    adds: ("JSON.ARRAPPEND document $.jobs", r#"'{"id":"job:#"}'"#),
    changes: &[
        "JSON.SET document $.jobs[#].tries 1",
        "JSON.ARRPOP document $.jobs 0",
        "JSON.SET document $.done.job# true",
    ],
    ..PLAIN
};
const FILTER: Shape = Shape {
    key: "filter",
    before: &["BF.RESERVE filter 0.01 2500000"],
    adds: ("BF.MADD filter", "item:#"),
    changes: &["BF.ADD filter new:#"],
    ..PLAIN
};
const SHAPES: [Shape; 8] = [LIST, HASH, SET, ZSET, STREAM, STRING, DOCUMENT, FILTER];

impl Shape {
    /// Gives its key so many elements.
    fn fill(&self, site: &Site, len: usize) {
        let (request, words) = self.adds;
        let step = if words.is_empty() { 1 } else { BATCH };
        let adding = |first: usize| {
            let elements = (first..first + step).map(|n| format!(" {}", with_number(words, n)));
            with_number(request, first) + &elements.collect::<String>()
        };
        site.run(self.before);
        for first in (0..len).step_by(100 * BATCH) {
            site.run((first..len.min(first + 100 * BATCH)).step_by(step).map(adding));
        }
        site.run(self.after);
    }

    /// Makes so many changes, all over its `len` elements.
    fn change(&self, site: &Site, len: usize, count: usize) {
        let mut rng = fastrand::Rng::with_seed(count as u64);
        let lines = self.changes.iter().cycle().take(count);
        site.run(lines.map(|line| with_number(line, rng.usize(..len - count))));
    }
}

/// The numbers begin at 1, as a list's last index is -1.
fn with_number(words: &str, number: usize) -> String {
    words.replace('#', &(number + 1).to_string())
}

impl Site {
    /// The length of a value in a dump. That is compressed, so sending the value takes at least as much.
    fn dumped_bytes(&self, key: &str) -> usize {
        let dump = self.connect().call(&["DUMP", key]).expect("a reply");
        dump.text().expect("a dump").len()
    }
}

/// One element in 2,000 changes. A log that has the patches gives the same copies.
#[test]
fn a_long_value_of_any_type_is_patched() {
    const LEN: usize = 40_000;
    let Some(mut site) = Site::start(3, 0, LOGGED) else { return };
    // The log is replayed with other limits, so that its nodes end elsewhere.
    site.order("CONFIG SET stream-node-max-entries 70 list-max-listpack-size 300");
    SHAPES.iter().for_each(|shape| shape.fill(&site, LEN));
    let bytes: usize = SHAPES.iter().map(|shape| site.dumped_bytes(shape.key)).sum();
    site.absence(2, Away::Paused, |site| {
        SHAPES.iter().for_each(|shape| shape.change(site, LEN, LEN / 2000));
        site.run(SHAPES.iter().map(|shape| format!("EXPIRE {} 9000", shape.key)));
    });
    let cost = site.cost();
    assert!(cost.full_syncs == 0 && cost.bytes < bytes / 20, "{cost:?} for {bytes} bytes");

    site.order("CONFIG SET stream-node-max-entries 100 list-max-listpack-size -2");
    site.absence(2, Away::Killed, |_| {});
    let cost = site.cost();
    assert!(cost.full_syncs == 0 && cost.bytes < 50_000, "{cost:?}");
}

/// The sample is from one of three members, which has missed some writes in a pause. With `SHOAL_WRITE_SAMPLE` set, the test
/// first writes it.
#[test]
fn a_stored_log_with_patches_opens() {
    let Some(mut host) = Host::new(LOGGED) else { return };
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        write_sample();
    }
    host.restore_log(SAMPLE);
    let mut client = host.start();
    eventually("it has loaded", || says(&mut client, "DBSIZE") == ":9");
    for (line, expected) in [
        ("LLEN list", ":7999"),
        ("LRANGE list 3999 4000", r#"["job:4001" "changed"]"#),
        ("HMGET hash f:1 f:2 f:3", r#"["changed" nil "v:3"]"#),
        ("SMISMEMBER set member:1 member:2 new", "[:0 :1 :1]"),
        ("ZMSCORE zset job:1 job:2", r#"["2" "2"]"#),
        ("XLEN stream", ":6000"),
        ("XRANGE stream 5 5", "[]"),
        ("XACK stream busy 6-1 7-1", ":1"),
        ("GETRANGE string 1999997 -1", r#""newx""#),
        ("JSON.STRLEN document .jobs[3000].id", ":3"),
        ("BF.MEXISTS filter item:1 new other", "[:1 :1 :0]"),
        ("BF.MEXISTS whole new other", "[:1 :0]"),
    ] {
        assert_eq!(pipeline(&mut client, [line]), [expected], "{line}");
    }
}

/// The values are just long enough to be patched.
fn write_sample() {
    let mut site = Site::start(3, 0, LOGGED).expect("there is a compiler");
    let filter = Shape { before: &["BF.RESERVE filter 0.01 60000"], ..FILTER };
    let stream = Shape { after: &["XREADGROUP GROUP busy one COUNT 100 STREAMS stream >"], ..STREAM };
    let tables = [(HASH, 2500), (SET, 2500), (ZSET, 1500), (filter, BATCH)];
    let sequences = [(LIST, 8000), (stream, 6000), (STRING, BATCH), (DOCUMENT, 5000)];
    tables.iter().chain(&sequences).for_each(|(shape, len)| shape.fill(&site, *len));
    site.check();
    let mut client = site.node(2).connect();
    assert!(!says(&mut client, "BGREWRITEAOF").starts_with('-'));
    await_rewrite(&mut client);
    site.absence(2, Away::Paused, |site| {
        site.run(["LPOP list", "LSET list 4000 changed", "HSET hash f:1 changed", "HDEL hash f:2"]);
        site.run(["SREM set member:1", "SADD set new", "ZINCRBY zset 1 job:1", "BF.ADD filter new"]);
        site.run(["XDEL stream 5-1", "XADD stream * job new", "XACK stream busy 6-1"]);
        site.run(["SETRANGE string 1999997 new", r#"JSON.SET document $.jobs[3000].id '"new"'"#]);
        site.run(["BF.RESERVE whole 0.25 400000", "BF.ADD whole new"]);
    });
    site.hosts[2].kill();
    let log = fs::read(super::files::newest_file(&site.hosts[2])).expect("a log");
    for key in SHAPES.map(|shape| shape.key) {
        // The effect 40 has a number of seven bytes, the database, and the key.
        let rest = [&[0, key.len() as u8], key.as_bytes()].concat();
        assert!(log.windows(8 + rest.len()).any(|it| it[0] == 40 && it[8..] == rest), "{key} is not patched");
    }
    site.hosts[2].keep_log(SAMPLE);
}

mod long {
    use super::*;
    use crate::cluster::gateways::gateway_of;
    use crate::harness::disk::figure;
    use crate::harness::text;
    use shoal_testkit::resp::{Client, encode};
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::atomic::{AtomicBool, AtomicUsize};
    use std::time::Duration;

    /// Calls `step` again and again on another thread, for as long as `work` takes.
    fn during<R>(work: impl FnOnce() -> R, mut step: impl FnMut() + Send) -> R {
        struct Ends<'a>(&'a AtomicBool);
        impl Drop for Ends<'_> {
            fn drop(&mut self) {
                self.0.store(true, Relaxed);
            }
        }
        let has_ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _ends = Ends(&has_ended);
            scope.spawn(|| {
                while !has_ended.load(Relaxed) {
                    step();
                }
            });
            work()
        })
    }

    /// Changes two million elements a thousand times while a replica is away. The patch must take less than so many `percent` of the
    /// value, and the replica at most a quarter more memory.
    fn costs_less(shape: &Shape, percent: usize) {
        const LEN: usize = 2_000_000;
        let Some(mut site) = Site::start(3, 0, &[]) else { return };
        shape.fill(&site, LEN);
        site.serve_all_at(0);
        let bytes = site.dumped_bytes(shape.key);
        site.check();
        let (before, mut most, mut client) = (site.figure(2, "used_memory"), 0, site.node(2).connect());
        site.fail_over(2, Away::Paused);
        shape.change(&site, LEN, 1000);
        site.bring_back(2);
        // A node that finds its lease gone closes its connections.
        let addr = site.node(2).resp_addr();
        let measure = || match client.line("INFO memory") {
            Ok(info) => most = most.max(used_memory(&text(&info))),
            Err(_) => client = Client::connect(addr).expect("it listens"),
        };
        during(|| site.await_rest(), measure);
        site.check();
        let cost = site.cost();
        println!(
            "{}: {} of {bytes} bytes, and at most {most} of memory after {before}",
            shape.key, cost.bytes
        );
        assert!(cost.full_syncs == 0 && cost.bytes * 100 < bytes * percent, "{cost:?} for {bytes} bytes");
        assert!(before / 2 < most && most < before + before / 4, "{most} bytes after {before}");
    }

    fn used_memory(info: &str) -> usize {
        info.lines().find_map(|line| line.strip_prefix("used_memory:")?.parse().ok()).unwrap_or(0)
    }

    #[test]
    fn a_thousand_changes_of_a_list() {
        costs_less(&LIST, 5);
    }

    #[test]
    fn a_thousand_changes_of_a_hash() {
        costs_less(&HASH, 5);
    }

    #[test]
    fn a_thousand_changes_of_a_set() {
        costs_less(&SET, 5);
    }

    #[test]
    fn a_thousand_changes_of_a_sorted_set() {
        costs_less(&ZSET, 5);
    }

    #[test]
    fn a_thousand_changes_of_a_stream_and_its_groups() {
        let all_pending =
            &["XGROUP CREATE stream all 0", "XREADGROUP GROUP all one COUNT 500000 STREAMS stream >"];
        let after = [STREAM.after, all_pending].concat().leak();
        let changes = [STREAM.changes, &["XACK stream all #-1"]].concat().leak();
        costs_less(&Shape { after, changes, ..STREAM }, 5);
    }

    #[test]
    fn a_thousand_changes_of_a_string() {
        costs_less(&STRING, 5);
    }

    #[test]
    fn a_thousand_changes_of_a_document() {
        costs_less(&DOCUMENT, 5);
    }

    /// Each item sets seven bits, far apart.
    #[test]
    fn a_thousand_changes_of_a_filter() {
        costs_less(&Shape { before: &["BF.RESERVE filter 0.01 25000000"], ..FILTER }, 15);
    }

    /// Pushes so many jobs of 1 KB, which have this `name`.
    fn push_jobs(site: &Site, name: &str, count: usize) {
        let pushes = (0..count).map(|n| format!("RPUSH jobs {name}:{n:01000}"));
        site.run(["SELECT 3".to_string()].into_iter().chain(pushes));
    }

    /// Pages fill what a queue leaves of the memory. While a node is away, a job is done, and then all are.
    fn evicts_nothing(queues: &str) {
        const JOBS: usize = 30_000;
        let directives = ["--maxmemory", "50mb", "--maxmemory-policy", "allkeys-lru", "--cache", queues];
        let Some(mut site) = Site::start(3, 0, &[LOGGED, &directives].concat()) else { return };
        push_jobs(&site, "old", JOBS);
        let evicted = |site: &Site| {
            let of =
                |at| figure(&mut site.node(at).connect(), "evicted_keys").parse::<usize>().expect("a number");
            site.present().map(of).sum::<usize>()
        };
        let mut pages = 0..;
        while evicted(&site) == 0 {
            site.run(pages.by_ref().take(100).map(|n| format!("SET page{n} {n:04000}")));
        }
        site.check();
        let count = |site: &Site| site.run(["DBSIZE"])[0][1..].parse::<usize>().expect("a number");
        // A full node evicts a few pages for the histories and the buffers of an absence.
        let before = count(&site);
        site.absence(2, Away::Stopped, |site| drop(site.run(["SELECT 3", "LPOP jobs"])));
        assert!(count(&site) * 100 >= before * 97, "{} of {before} pages are left", count(&site));

        site.absence(1, Away::Stopped, |site| {
            site.run(["SELECT 3", "DEL jobs"]);
            push_jobs(site, "new", JOBS - 1);
        });
        assert!(count(&site) * 100 >= before * 94, "{} of {before} pages are left", count(&site));

        // With a quota, the memory of a queue that grows is no page's.
        if queues.contains("maxmemory") {
            site.run(["SELECT 3", "LTRIM jobs 0 999"]);
            site.absence(0, Away::Stopped, |site| push_jobs(site, "more", JOBS - 1000));
            assert!(count(&site) * 100 >= before * 91, "{} of {before} pages are left", count(&site));
        }
    }

    #[test]
    fn a_restart_beside_a_long_queue_evicts_nothing() {
        evicts_nothing("queues db=3 policy=noeviction sharded=no");
    }

    #[test]
    fn a_restart_beside_a_long_queue_with_a_quota_evicts_nothing() {
        evicts_nothing("queues db=3 maxmemory=36mb policy=noeviction sharded=no");
    }

    /// The survivors differ by more entries than they keep. Either of them may be promoted.
    #[test]
    fn a_failover_sends_only_what_a_survivor_lacks() {
        const PUSHES: usize = 200;
        let queues = ["--cache", "queues db=3 policy=noeviction sharded=no"];
        let Some(mut site) = Site::start(3, 0, &[LOGGED, &queues].concat()) else { return };
        push_jobs(&site, "old", 60_000);
        let push = encode(&["RPUSH", "jobs", &"x".repeat(40_000)]);
        for stalled in [1, 2] {
            site.serve_all_at(0);
            let mut writers = Vec::from_iter((0..PUSHES).map(|_| site.node(0).connect()));
            writers.iter_mut().for_each(|writer| assert_eq!(says(writer, "SELECT 3"), "+OK"));
            let logged = |site: &Site| site.figure(3 - stalled, "aof_current_size");
            let before = logged(&site);
            site.mark();
            site.take_away(stalled, Away::Paused);
            writers.iter_mut().for_each(|writer| writer.send_raw(&push).expect("sent"));
            site.await_that("the other replica has some", || logged(&site) > before + 1_000_000);
            site.take_away(0, Away::Killed);
            site.bring_back(stalled);
            site.await_that("it is served", || {
                pipeline(&mut site.connect(), ["SELECT 3", "EXPIRE jobs 9000"]) == ["+OK", ":1"]
            });
            let cost = site.cost();
            assert!(cost.bytes < PUSHES * push.len() + 1_000_000, "{cost:?}{}", site.report());
            site.bring_back(0);
            site.check();
        }
    }

    /// A gateway's client pushes and pops throughout, and no job is lost or doubled.
    #[test]
    fn a_busy_queue_of_five_million_jobs_goes_through_a_rolling_restart() {
        const LEN: usize = 5_000_000;
        const JOB: &str = "a-job-with-some-arguments:#";
        let Some(mut site) = Site::start(2, 0, LOGGED) else {
            return;
        };
        Shape { adds: ("RPUSH list", JOB), ..LIST }.fill(&site, LEN);
        let (bytes, done) = (site.dumped_bytes("list"), AtomicUsize::new(0));
        let gateway = gateway_of(&site.hosts[0].place.addr.to_string(), &[]);
        let mut client = gateway.connect();
        let work = || {
            let numbers = done.load(Relaxed)..done.load(Relaxed) + 20;
            let jobs = String::from_iter(numbers.clone().map(|n| format!(" {}", with_number(JOB, LEN + n))));
            let replies = pipeline(&mut client, [format!("RPUSH list{jobs}"), "LPOP list 20".into()]);
            let popped = Vec::from_iter(numbers.clone().map(|n| format!("{:?}", with_number(JOB, n))));
            assert_eq!(replies, [format!(":{}", LEN + 20), format!("[{}]", popped.join(" "))]);
            done.store(numbers.end, Relaxed);
            // This sets the load, of at most 10,000 jobs a second.
            std::thread::sleep(Duration::from_millis(2));
        };
        let restart = |at| {
            let first = done.load(Relaxed);
            site.fail_over(at, Away::Stopped);
            site.await_that("jobs are done meanwhile", || done.load(Relaxed) > first + 10_000);
            site.bring_back(at);
            site.await_rest();
            let (cost, pushed_bytes) = (site.cost(), (done.load(Relaxed) - first) * (JOB.len() + 8));
            assert_eq!(cost.full_syncs, 0, "{}", site.report());
            println!("{} bytes for {pushed_bytes} that were pushed, of {bytes}", cost.bytes);
            cost.bytes.saturating_sub(pushed_bytes)
        };
        let sent: usize = during(|| (0..3).map(restart).sum(), work);
        assert!(sent < bytes / 20, "{sent} of {bytes} bytes");
        site.check();
    }
}
