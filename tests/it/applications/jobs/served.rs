//! After a push, a blocked client has its job as far as anybody can tell, although its node has yet to fetch it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::{ask_patiently, blocked, figure, keys, reply, send, sent};
use crate::cluster::gateways::gateway;
use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, SETTLES, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually_within, node};

/// For how long a request gets the chance to overtake a frozen consumer.
const HEAD_START: Duration = Duration::from_millis(30);

/// Three members, and a gateway for the consumers: it has no keys, so nothing else waits while it is frozen.
struct Site {
    cluster: Cluster,
    gateway: Server,
    /// A single node, whose replies are the right ones.
    lone: Server,
    /// What `@` and `#` stand for: keys of the first two members.
    keys: [String; 3],
}

impl Site {
    fn start() -> Site {
        let cluster = Cluster::start_with(3, &[LONGEST_LEASE, "--region-auto", "no"]);
        Site { gateway: gateway(&cluster, &[]), lone: node(&[]), keys: keys(&cluster, "q"), cluster }
    }

    fn named(&self, lines: &str) -> String {
        lines.replace('@', &self.keys[0]).replace('#', &self.keys[1]).replace("; ", "\r\n")
    }

    /// Blocks a client in `take`, and returns it once it is in the queues of its keys.
    fn block(&self, at: &Server, homes: &[Server], take: &str, keys: usize) -> Client {
        let waiting = || homes.iter().map(|node| figure(node, "total_blocking_keys")).sum::<usize>();
        eventually_within(SETTLES, "nobody waits", || waiting() == 0);
        let consumer = sent(at, &self.named(take));
        eventually_within(SETTLES, "it waits", || waiting() == keys);
        consumer
    }

    /// Sends the lines of `give` and then those of `then` to each member, while the client that waits in `take` is frozen.
    fn compare(&self, prepare: &str, take: &str, give: &str, then: &str) {
        let keys = if take.starts_with("BRPOP # @") { 2 } else { 1 };
        let play = |consumers: &Server, homes: &[Server], other: &Server| {
            exchange(&homes[0], &self.named(&format!("FLUSHALL; {prepare}")), || {});
            let mut consumer = self.block(consumers, homes, take, keys);
            let is_remote = homes.len() > 1;
            let freeze = |name| is_remote.then(|| signal(consumers, name));
            freeze("STOP");
            let thaw = || _ = freeze("CONT");
            // The push for a move is itself answered only afterwards.
            let mut replies = if take.contains("MOVE") {
                exchange(&homes[0], &self.named(give), thaw)
            } else {
                exchange(&homes[0], &self.named(give), || {})
            };
            replies.extend(exchange(other, &self.named(then), thaw));
            replies.push(reply(&mut consumer));
            replies.extend(exchange(other, &self.named("TYPE @; DUMP #; TTL @"), || {}));
            Vec::from_iter(replies.iter().map(Value::to_string))
        };
        let expected = play(&self.lone, std::slice::from_ref(&self.lone), &self.lone);
        for other in &self.cluster.nodes {
            assert_eq!(play(&self.gateway, &self.cluster.nodes, other), expected, "{take}; {give}; {then}");
        }
    }
}

/// The replies to a pipeline. `thaw` is called once they have come, or have had a head start.
fn exchange(node: &Server, lines: &str, thaw: impl FnOnce()) -> Vec<Value> {
    let (mut client, count) = (sent(node, lines), lines.lines().count());
    let early = std::iter::from_fn(|| client.recv_within(HEAD_START).expect("a connection"));
    let mut replies = Vec::from_iter(early.take(count));
    thaw();
    replies.extend((replies.len()..count).map(|_| reply(&mut client)));
    replies
}

#[test]
fn no_request_sees_or_takes_a_job_that_was_pushed_for_a_blocked_client() {
    let site = Site::start();
    for then in [
        "LPOP @",
        "LLEN @",
        "EXISTS # @",
        "DEL # @",
        "SET @ text",
        "RPUSHX @ next",
        "LPUSH @ next; LRANGE @ 0 -1",
        "RPUSH @ next; RPUSH @ last; LRANGE @ 0 -1",
        "RPUSH @ next; BLPOP @ 1",
        "BLPOP @ 0.01",
        "LMOVE @ # LEFT LEFT",
        "MULTI; LPOP @; EXEC",
        "MULTI; SET # 1; LPOP @; EXEC",
        "MULTI; SET # 1; RPUSH @ next; EXEC",
        "EVAL \"return redis.call('LPOP', KEYS[1])\" 1 @",
        "EVAL \"return redis.call('LPOP', ARGV[1])\" 1 {@}other @",
        "DBSIZE",
        "RANDOMKEY",
        "FLUSHDB",
    ] {
        site.compare("PING", "BLPOP @ 0", "RPUSH @ job", then);
    }
}

#[test]
fn that_holds_for_each_way_to_wait_and_to_push() {
    let site = Site::start();
    for (take, give, then) in [
        ("BRPOP # @ 0", "LPUSH @ job", "RPOP @"),
        ("BRPOP # @ 0", "LPUSH @ job", "BRPOP # @ 0.01"),
        ("BLPOP @ 0", "MULTI; SET # 1; RPUSH @ job; EXEC", "LPOP @"),
        ("BLPOP @ 0", "EVAL \"return redis.call('RPUSH', ARGV[1], 'job')\" 1 # @", "LPOP @"),
        ("BLPOP @ 0", "MULTI; RPUSH @ job; EXPIRE @ 100; EXEC", "RPUSH @ next"),
        ("BLMPOP 0 1 @ LEFT COUNT 2", "RPUSH @ job", "RPUSH @ next"),
        ("BLMOVE @ # LEFT LEFT 0", "RPUSH @ job", "LLEN #"),
        ("BLMOVE @ # LEFT LEFT 0", "RPUSH @ job; LLEN #", "LLEN #"),
        ("BLMOVE @ # LEFT LEFT 0", "RPUSH @ job; SET other 1", "LLEN #"),
        ("BLMOVE @ # LEFT LEFT 0", "MULTI; RPUSH @ job; SET other 1; EXEC", "LLEN #"),
        ("BZPOPMIN @ 0", "ZADD @ 1 job", "ZADD @ 1 job"),
        ("XREAD BLOCK 0 STREAMS @ $", "XADD @ 1 job 1", "XADD @ MAXLEN 1 2 job 2"),
        ("XREAD BLOCK 0 STREAMS @ $", "XADD @ 1 job 1", "XADD @ MINID 2 2 job 2"),
        (
            "XREAD BLOCK 0 STREAMS @ $",
            "MULTI; XADD @ 1 job 1; XADD @ 2 job 2; EXEC",
            "XADD @ MAXLEN 2 3 job 3",
        ),
        (
            "XREAD BLOCK 0 STREAMS @ $",
            "XADD @ 1 job 1",
            "MULTI; XADD @ MAXLEN 2 2 job 2; XADD @ MAXLEN 2 3 job 3; EXEC",
        ),
    ] {
        site.compare("PING", take, give, then);
    }
    let (group, read) = ("XGROUP CREATE @ g $ MKSTREAM", "XREADGROUP GROUP g c BLOCK 0 STREAMS @ >");
    for then in ["XREADGROUP GROUP g other STREAMS @ >", "XPENDING @ g", "XACK @ g 1"] {
        site.compare(group, read, "XADD @ 1 job 1", then);
    }
}

/// Otherwise a queue with idle consumers would take a round trip for each job.
#[test]
fn a_push_at_the_other_end_does_not_wait_for_the_consumer() {
    let site = Site::start();
    let home = &site.cluster.nodes[0];
    for (take, give) in
        [("BRPOP @ 0", "LPUSH @ job"), ("XREAD BLOCK 0 STREAMS @ $", "XADD @ MAXLEN 100 * job 1")]
    {
        ask_patiently(home, "FLUSHALL");
        let mut consumer = site.block(&site.gateway, &site.cluster.nodes, take, 1);
        signal(&site.gateway, "STOP");
        let lengths = exchange(home, &site.named(&[give; 3].join("; ")), || {});
        // A push that had waited would have outlasted the promise, and counted its job.
        assert!(lengths[2].int().is_none_or(|length| length == 2), "{lengths:?}");
        let mut reader = sent(home, &site.named("DEL @"));
        assert!(reader.recv_within(HEAD_START).expect("a connection").is_none(), "the promise has lapsed");
        signal(&site.gateway, "CONT");
        assert!(reply(&mut consumer).to_string().contains("job") && reply(&mut reader).int() == Some(1));
    }
}

#[test]
fn the_job_of_a_consumer_whose_node_dies_goes_to_the_next_and_not_to_a_newcomer() {
    let site = Site::start();
    let home = &site.cluster.nodes[0];
    let _first = site.block(&site.gateway, &site.cluster.nodes, "BLPOP @ 0", 1);
    let mut second = blocked(home, &site.named("BLPOP @ 0"));
    signal(&site.gateway, "STOP");
    ask_patiently(home, &site.named("RPUSH @ job"));
    let stolen = exchange(home, &site.named("LPOP @"), || signal(&site.gateway, "KILL"));
    assert_eq!(stolen[0].text(), None);
    assert!(reply(&mut second).to_string().contains("job"));
}

/// The pusher's worker serves the blocked client only after it has unlocked the partition.
#[test]
fn no_other_worker_takes_a_job_before_its_client_is_served() {
    let (lone, is_over) = (node(&["--workers", "4"]), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let steal = || {
            let (mut thief, mut stolen) = (lone.connect(), 0);
            while !is_over.load(Ordering::Relaxed) {
                send(&mut thief, &["LPOP q"; 200].join("\r\n"));
                stolen += (0..200).filter(|_| reply(&mut thief).text().is_some()).count();
                is_over.fetch_or(stolen > 0, Ordering::Relaxed);
            }
            stolen
        };
        let thieves = [(); 2].map(|()| scope.spawn(steal));
        let (mut consumer, mut producer) = (lone.connect(), lone.connect());
        for _ in 0..300 {
            send(&mut consumer, "BLPOP q 5");
            let began = Instant::now();
            while info(&mut producer, "blocked_clients") == 0 && began.elapsed() < SETTLES {}
            send(&mut producer, "RPUSH q job");
            reply(&mut producer);
            reply(&mut consumer);
            if is_over.load(Ordering::Relaxed) {
                break;
            }
        }
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(thieves.map(|thief| thief.join().expect("no panic")), [0, 0]);
    });
}
