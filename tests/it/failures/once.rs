//! Requests that are on their way when a primary dies run once and in order, and their clients only wait.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Server, Value};

use crate::harness::asking::reply_to;
use crate::harness::cluster::{Cluster, key_at, signal, slots};
use crate::harness::slow_way::{Speed, Trap, distant};
use crate::harness::{eventually, raw, text};

pub const FOR_EVER: Duration = Duration::from_secs(3600);
const LATE: Duration = Duration::from_secs(1);
pub const PRIMARY: usize = 0;
const REPLICA: usize = 1;

/// Three nodes behind relays, by what they are to one partition.
pub struct Roles {
    cluster: Cluster,
    speeds: [Speed; 3],
    /// The indexes of its primary, its replica, and the node without a copy.
    order: [usize; 3],
}

impl Roles {
    pub fn of(slot: u16, directives: &[&str]) -> Roles {
        let speeds = [(); 3].map(|()| Speed::new(Duration::ZERO));
        let cluster = distant(&speeds, &[&["--workers", "1"], directives].concat());
        let all = slots(&cluster.nodes[0]).expect("a map");
        let (holders, _) = all.iter().rfind(|(_, first)| *first <= slot.into()).expect("every slot is held");
        let mut order = [0, 1, 2];
        order.sort_by_key(|at| {
            let id = text(&reply_to(&mut cluster.nodes[*at].connect(), "CLUSTER MYID"));
            holders.iter().position(|holder| *holder == id).unwrap_or(2)
        });
        Roles { cluster, speeds, order }
    }

    /// For the keys with the hash tag `a`.
    fn of_tag() -> Roles {
        Roles::of(shoal::internals::state::keyspace::partition::slot(b"a"), &[])
    }

    pub fn nodes(&self) -> [&Server; 3] {
        self.order.map(|at| &self.cluster.nodes[at])
    }

    /// Holds up data that contain `word` between the node without a copy and the one that has this `role`.
    pub fn trap(&self, role: usize, word: &'static str, time: Duration) {
        let ends = [role, 2].map(|role| (self.nodes()[role], &self.speeds[self.order[role]]));
        Trap { word, time, lets_pass: false }.lay(ends);
    }
}

fn send(client: &mut Client, lines: &[&str]) {
    let requests = lines.iter().flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>()));
    client.send_raw(&requests.collect::<Vec<u8>>()).expect("sent");
}

fn replies(client: &mut Client, count: usize) -> Vec<String> {
    (0..count).map(|_| client.recv().expect("a reply").to_string()).collect()
}

/// The same for a write on several partitions, and for memcached's quiet requests.
#[test]
fn a_removal_that_found_nothing_does_not_remove_what_came_after_it() {
    let roles = Roles::of_tag();
    let [primary, _, other] = roles.nodes();
    let (mut client, mut observer) = (other.connect(), primary.connect());
    let mut memcached = raw(other.memcached_addr());
    reply_to(&mut client, "SET {a}first withheld");
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    send(&mut client, &["GET {a}first", "DEL {a}other {a}key", "SET {a}key 1"]);
    eventually("they have run", || reply_to(&mut observer, "EXISTS {a}key") == Value::Int(1));
    memcached
        .write_all(b"mg {a}item v q\r\ndelete {a}item noreply\r\nset {a}item 0 0 1\r\nx\r\n")
        .expect("sent");
    eventually("they have run", || reply_to(&mut observer, "EXISTS {a}item") == Value::Int(1));
    signal(primary, "KILL");
    assert_eq!(replies(&mut client, 3)[1..], [":0", "+OK"]);
    let mut stored = [0; 8];
    memcached.read_exact(&mut stored).expect("a reply");
    assert_eq!((&stored, reply_to(&mut client, "EXISTS {a}key {a}item")), (b"STORED\r\n", Value::Int(2)));
}

#[test]
fn a_get_of_several_items_is_whole_and_does_not_see_the_write_that_follows_it() {
    let roles = Roles::of_tag();
    let [primary, _, other] = roles.nodes();
    let (mut memcached, mut observer) = (raw(other.memcached_addr()), primary.connect());
    reply_to(&mut observer, "SET {a}1 withheld");
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    memcached
        .write_all(b"set {a}sent 0 0 1 noreply\r\nx\r\nget {a}1 {a}2\r\nset {a}1 0 0 3\r\nnew\r\n")
        .expect("sent");
    eventually("it has arrived", || reply_to(&mut observer, "EXISTS {a}sent") == Value::Int(1));
    signal(primary, "KILL");
    let expected = "VALUE {a}1 0 8\r\nwithheld\r\nEND\r\nSTORED\r\n";
    let mut replies = vec![0; expected.len()];
    memcached.read_exact(&mut replies).expect("two replies");
    assert_eq!(String::from_utf8_lossy(&replies), expected);
}

/// No record can hold these answers, but their clients must not get UNKNOWN.
#[test]
fn wide_and_long_reads_do_not_see_the_writes_that_follow_them() {
    let (roles, long) = (Roles::of_tag(), format!("withheld{}", "x".repeat(2 << 20)));
    let [primary, _, other] = roles.nodes();
    let (mut observer, beside) = (primary.connect(), key_at(primary, "beside"));
    let (mut wide, mut deep) = (other.connect(), other.connect());
    observer.call(&["MSET", "{a}long", &long, "{a}short", "old", &beside, "old"]).expect("a reply");
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    send(&mut deep, &["INCR {a}deep", "GET {a}long", "SET {a}long new"]);
    eventually("it has arrived", || text(&reply_to(&mut observer, "GET {a}deep")) == "1");
    send(&mut wide, &["INCR {a}wide", &format!("MGET {{a}}short {beside}"), "SET {a}short new"]);
    // These are one transaction, whose keys stay locked until its answer arrives.
    eventually("it has arrived", || {
        let mut reader = primary.connect();
        send(&mut reader, &["GET {a}wide"]);
        reader.recv_within(Duration::from_millis(300)).expect("open").is_none()
    });
    signal(primary, "KILL");
    assert_eq!(replies(&mut wide, 3), [":1", "[\"old\" \"old\"]", "+OK"]);
    assert!(replies(&mut deep, 3) == [":1", &format!("\"{long}\""), "+OK"], "{}", roles.cluster.logs());
    assert_eq!(reply_to(&mut wide, "MGET {a}long {a}short").to_string(), "[\"new\" \"new\"]");
}

/// A read must not be sent again after a SET has changed its key, or after TAG.DEL, which may be sent again itself, has removed it.
#[test]
fn recorded_reads_keep_their_values_and_their_places() {
    let roles = Roles::of_tag();
    let [primary, _, other] = roles.nodes();
    let (mut several, mut tagged, mut observer) = (other.connect(), other.connect(), primary.connect());
    reply_to(&mut observer, "MSET {a}1 withheld {a}2 2");
    reply_to(&mut observer, "SET {a}tagged 3 TAGS 1 tag");
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    send(&mut several, &["MGET {a}1 {a}2", "SET {a}1 new"]);
    eventually("both have run", || text(&reply_to(&mut observer, "GET {a}1")) == "new");
    send(&mut tagged, &["INCR {a}sent", "GET {a}tagged", "TAG.DEL ANY tag"]);
    eventually("it has arrived", || reply_to(&mut observer, "EXISTS {a}sent") == Value::Int(1));
    signal(primary, "KILL");
    assert_eq!(replies(&mut several, 2), ["[\"withheld\" \"2\"]", "+OK"]);
    assert_eq!(replies(&mut tagged, 3), [":1", "\"3\"", ":1"]);
}

/// The flush waits for a node whose answers are held up. Its client must not get UNKNOWN when that node dies.
#[test]
fn a_flush_outlasts_a_failover() {
    let roles = Roles::of_tag();
    let [primary, replica, other] = roles.nodes();
    let (mut client, mut observer) = (other.connect(), replica.connect());
    let mut at_primary = primary.connect();
    reply_to(&mut at_primary, "SET {a}earlier withheld");
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    // No answer gets past that to this read.
    let mut reader = other.connect();
    send(&mut reader, &["GET {a}earlier", "INCR {a}reads"]);
    eventually("it is read", || reply_to(&mut at_primary, "EXISTS {a}reads") == Value::Int(1));
    send(&mut client, &["FLUSHALL"]);
    assert_eq!(client.recv_within(Duration::from_millis(200)).expect("it is connected"), None);
    signal(primary, "KILL");
    assert_eq!(replies(&mut client, 1), ["+OK"], "{}", roles.cluster.logs());
    reply_to(&mut observer, "SET {a}later 1");
    assert_eq!(reply_to(&mut client, "MGET {a}earlier {a}later").to_string(), r#"[nil "1"]"#);
}

/// A swap is a distributed transaction, whose last steps are held up here. If a node made it twice, it would swap back.
#[test]
fn a_swap_runs_once() {
    let roles = Roles::of_tag();
    let [primary, _, other] = roles.nodes();
    let mut client = other.connect();
    let pairs: String = (0..100).map(|at| format!(" key{at} 1")).collect();
    reply_to(&mut client, &format!("MSET{pairs}"));
    let ends = [PRIMARY, 2].map(|role| (roles.nodes()[role], &roles.speeds[roles.order[role]]));
    Trap { word: "SWAPDB", time: FOR_EVER, lets_pass: true }.lay(ends);
    send(&mut client, &["SWAPDB 0 1"]);
    let early = client.recv_within(Duration::from_millis(200)).expect("it is connected");
    signal(primary, "KILL");
    let reply = early.unwrap_or_else(|| client.recv().expect("a reply"));
    assert_eq!(reply.to_string(), "+OK", "{}", roles.cluster.logs());
    send(&mut client, &["DBSIZE", "SELECT 1", "DBSIZE"]);
    assert_eq!(replies(&mut client, 3), [":0", "+OK", ":100"]);
}

/// A new consumer must not get an empty reply, and a reader of `$` must get what is added before it has asked again.
#[test]
fn blocked_requests_go_on_waiting_and_miss_nothing() {
    let roles = Roles::of_tag();
    let [primary, replica, other] = roles.nodes();
    let mut producer = replica.connect();
    reply_to(&mut producer, "XGROUP CREATE {a}stream group $ MKSTREAM");
    let requests = [
        "XREADGROUP GROUP group new BLOCK 0 STREAMS {a}stream >",
        "XREAD BLOCK 0 STREAMS {a}stream $",
        "BLMOVE {a}list {a}taken LEFT LEFT 0",
        "BZPOPMIN {a}set 0",
    ];
    let mut waiting = requests.map(|_| other.connect());
    waiting.iter_mut().zip(requests).for_each(|(client, request)| send(client, &[request]));
    eventually("they wait", || {
        text(&reply_to(&mut other.connect(), "INFO clients")).contains("blocked_clients:4\r")
    });
    // Each of these is answered after all that went over the link before.
    (0..3).for_each(|_| drop(reply_to(&mut other.connect(), "XLEN {a}stream")));
    roles.trap(REPLICA, "BLOCK", LATE);
    signal(primary, "KILL");
    send(&mut producer, &["XADD {a}stream 1-1 name job", "RPUSH {a}list job", "ZADD {a}set 1 job"]);
    for (mut client, request) in waiting.into_iter().zip(requests) {
        send(&mut client, &["PING"]);
        let got = replies(&mut client, 2);
        assert!(got[0].contains("job") && got[1] == "+PONG", "{request}: {got:?}");
    }
}

/// One partition has the records of all their requests, and must keep more than the last few.
#[test]
fn pipelines_in_an_unsharded_database_get_no_error() {
    let (roles, is_over, rounds) =
        (Roles::of(0, &["--sharded", "no"]), AtomicBool::new(false), AtomicI64::new(0));
    let [primary, others @ ..] = roles.nodes();
    let work = |nth: usize| {
        let (mut client, mut count) = (others[nth % 2].connect(), 0);
        let pair = [format!("GET count{nth}"), format!("INCR count{nth}")];
        reply_to(&mut client, &format!("SET count{nth} 0"));
        while !is_over.load(Ordering::Relaxed) {
            send(&mut client, &[&*pair[0], &*pair[1]].repeat(50));
            for got in replies(&mut client, 100).chunks(2) {
                assert_eq!(got, [format!("\"{count}\""), format!(":{}", count + 1)]);
                count += 1;
            }
            rounds.fetch_add(1, Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..8).map(|nth| scope.spawn(move || work(nth))).collect();
        let await_rounds = || {
            let goal = rounds.load(Ordering::Relaxed) + 40;
            let has_failed = || clients.iter().any(|client| client.is_finished());
            roles
                .cluster
                .await_that("clients go on", || rounds.load(Ordering::Relaxed) > goal || has_failed());
        };
        let killed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            await_rounds();
            signal(primary, "KILL");
            await_rounds();
        }));
        is_over.store(true, Ordering::Relaxed);
        assert!(killed.is_ok());
    });
}

/// A partition that is taken over may have its part of the transaction prepared, but not yet among its keys.
#[test]
fn commands_on_all_keys_see_an_acknowledged_transaction_whole() {
    let speeds = [(); 3].map(|()| Speed::new(Duration::ZERO));
    let cluster = distant(&speeds, &["--cluster-lease-time", "1000"]);
    let (mut writer, mut readers) =
        (cluster.nodes[0].connect(), [(); 3].map(|()| cluster.nodes[1].connect()));
    let sets: Vec<String> = (0..30).map(|nth| format!("SET key{nth} 1")).collect();
    speeds.iter().for_each(|speed| speed.set(Duration::from_millis(30), Duration::ZERO));
    send(
        &mut writer,
        &[&["MULTI"], &sets.iter().map(String::as_str).collect::<Vec<_>>()[..], &["EXEC"]].concat(),
    );
    assert_eq!(replies(&mut writer, 32)[31].matches("+OK").count(), 30);
    signal(&cluster.nodes[2], "KILL");
    let [keys, size, scan] = &mut readers;
    send(keys, &["KEYS *"]);
    send(size, &["DBSIZE"]);
    let (mut cursor, mut scanned) = (None, 0);
    while cursor.as_deref() != Some("0") {
        let reply = reply_to(scan, &format!("SCAN {} COUNT 1000", cursor.unwrap_or("0".into())));
        (cursor, scanned) = (Some(text(&reply.items()[0])), scanned + reply.items()[1].items().len());
    }
    let listed = keys.recv().expect("a reply").items().len();
    assert_eq!((listed, size.recv().expect("a reply"), scanned), (30, Value::Int(30), 30));
}

mod long {
    use super::*;

    /// A busy partition must keep the record until the retry, and a long answer needs one too. The second request must
    /// not wait for the dead node until its link times out.
    #[test]
    fn a_write_runs_once_however_late_its_retry_busy_its_partition_and_long_its_answer() {
        let (roles, job) = (Roles::of_tag(), format!("job{}", "x".repeat(2 << 20)));
        let [primary, replica, other] = roles.nodes();
        let (mut client, mut busy) = (other.connect(), replica.connect());
        assert_eq!(
            primary.connect().call(&["RPUSH", "{a}jobs", &job, "next"]).expect("a reply"),
            Value::Int(2)
        );
        roles.trap(PRIMARY, "jobxxx", FOR_EVER);
        send(&mut client, &["LPOP {a}jobs", "INCR {a}count"]);
        eventually("both have run", || text(&reply_to(&mut busy, "GET {a}count")) == "1");
        for _ in 0..20 {
            send(&mut busy, &["SET {a}other 1"; 100]);
            assert_eq!(replies(&mut busy, 100), ["+OK"; 100]);
        }
        roles.trap(REPLICA, "{a}jobs", LATE);
        signal(primary, "KILL");
        assert!(text(&client.recv().expect("a reply")) == job, "{}", roles.cluster.logs());
        send(&mut client, &["GET {a}count", "LLEN {a}jobs"]);
        assert_eq!(replies(&mut client, 3), [":1", "\"1\"", ":1"]);
    }

    /// The read, and the write that has changed nothing, must not run again after the lock is released.
    #[test]
    fn what_changed_nothing_does_not_overtake_the_rest_of_its_pipeline() {
        for (roles, tag) in [(Roles::of(0, &["--sharded", "no"]), ""), (Roles::of_tag(), "{a}")] {
            let (primary, mut holder) = (roles.nodes()[0], roles.nodes()[2].connect());
            let mut successor = primary.connect();
            reply_to(&mut successor, &format!("MSET {tag}lock 1 {tag}value the-holders"));
            roles.trap(PRIMARY, "the-holders", FOR_EVER);
            send(
                &mut holder,
                &[&format!("GET {tag}value"), &format!("SETNX {tag}lock 2"), &format!("DEL {tag}lock")],
            );
            eventually("the lock is free", || {
                reply_to(&mut successor, &format!("EXISTS {tag}lock")) == Value::Int(0)
            });
            reply_to(&mut successor, &format!("SET {tag}value the-successors"));
            signal(primary, "KILL");
            assert_eq!(replies(&mut holder, 3), ["\"the-holders\"", ":0", ":1"]);
            assert_eq!(reply_to(&mut holder, &format!("EXISTS {tag}lock")), Value::Int(0));
        }
    }
}
