//! Clocks that are wrong: one of them changes nothing and is reported, and all of them together are obeyed.

use std::time::{SystemTime, UNIX_EPOCH};

use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::{Server, TempDir};

use crate::harness::cluster::{Cluster, SETTLES, assert_nothing_lost, key_at, signal, write_through_all};
use crate::harness::machine::Machine;
use crate::harness::{self, text};

const HOUR: i64 = 3600;
const SESSIONS: usize = 90;
const LOG: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];
/// Without a log, a member starts from its last SAVE.
const SNAPSHOT: [&str; 2] = ["--save", ""];

/// A machine, and the place of its node.
struct Host {
    machine: Machine,
    place: Place,
    _dir: TempDir,
}

impl Host {
    /// So many hosts; `None` without a compiler.
    fn several(count: usize) -> Option<Vec<Host>> {
        let host = |_| {
            let dir = TempDir::new().expect("a directory");
            let place = Place::new(dir.to_path_buf()).expect("free ports");
            Some(Host { machine: Machine::new()?, place, _dir: dir })
        };
        (0..count).map(host).collect()
    }

    /// Starts its node, which joins that of the `first` host.
    fn start(&self, first: &Host, directives: &[&str]) -> Server {
        let (mut command, memcached) = (harness::command(), free_port().expect("a free port"));
        self.machine.host(&mut command);
        self.place.tell(command.args(harness::NO_REBUILD_DELAY));
        command.args(["--workers", "2", "--cluster-lease-time", "2000"]).args(directives);
        command.args(["--memcached-port", &memcached.to_string()]);
        if first.place.addr != self.place.addr {
            command.args(["--join", &first.place.addr.to_string()]);
        }
        let memcached = (self.place.addr.ip(), memcached).into();
        Server::other(command, Some(self.place.addr), Some(memcached)).expect("a node starts")
    }
}

/// A settled cluster on the `hosts`, with sessions of ten minutes.
fn with_sessions(hosts: &[Host], directives: &[&str]) -> Cluster {
    let cluster = Cluster { nodes: hosts.iter().map(|host| host.start(&hosts[0], directives)).collect() };
    cluster.settle(hosts.len());
    let mut client = cluster.nodes[0].connect();
    (0..SESSIONS).for_each(|number| run(&mut client, &format!("SET session:{number} 1 EX 600")));
    cluster
}

fn run(client: &mut Client, line: &str) {
    let reply = client.line(line).expect("a reply");
    assert!(!reply.is_error(), "{line}: {reply}");
}

/// The number that a reply is, or begins with.
fn number(client: &mut Client, line: &str) -> i64 {
    let reply = client.line(line).expect("a reply");
    let first = reply.items().first().unwrap_or(&reply);
    let parse = || text(first).split('-').next()?.parse().ok();
    first.int().or_else(parse).unwrap_or_else(|| panic!("{line}: {reply}"))
}

fn assert_sessions_live(node: &Server) {
    let mut client = node.connect();
    for session in 0..SESSIONS {
        let left_s = number(&mut client, &format!("TTL session:{session}"));
        assert!((300..=600).contains(&left_s), "session {session} has {left_s} s left");
    }
}

fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is later").as_secs() as i64
}

/// Asserts that `ask` returns the true Unix time in s.
fn assert_is_now(what: &str, ask: impl FnOnce() -> i64) {
    let (before_s, told_s) = (now_s(), ask());
    assert!((before_s - 1..=now_s() + 1).contains(&told_s), "{what} is {} s off", told_s - before_s);
}

/// Asserts that all that `node` derives from the time is right, for a `key` that it serves.
fn assert_time_is_right(node: &Server, key: &str) {
    let client = &mut node.connect();
    assert_is_now("TIME", || number(client, "TIME"));
    assert_is_now("a lifetime", || {
        run(client, &format!("SET {key} 1 EX 100"));
        number(client, &format!("EXPIRETIME {key}")) - 100
    });
    assert_is_now("a lifetime of memcached", || {
        assert!(
            node.connect_memcached().line(&format!("touch {key} 200")).expect("a reply").contains("TOUCHED")
        );
        number(client, &format!("EXPIRETIME {key}")) - 200
    });
    assert_is_now("the lifetime of a field", || {
        run(client, &format!("HSETEX {{{key}}}:hash EX 100 FIELDS 1 field 1"));
        number(client, &format!("HEXPIRETIME {{{key}}}:hash FIELDS 1 field")) - 100
    });
    assert_is_now("the id of an entry", || {
        number(client, &format!("XADD {{{key}}}:stream * field 1")) / 1000
    });
}

/// Whether all nodes warn of the clock of the node at `wrong`, and of no other.
fn all_warn_of(cluster: &Cluster, wrong: Option<usize>) -> bool {
    cluster.nodes.iter().all(|node| {
        let status = text(&node.connect().line("CLUSTER STATUS").expect("a reply"));
        let warnings: Vec<&str> =
            status.lines().filter(|line| line.starts_with("WARNING: the clock")).collect();
        let names = |at: usize| warnings[0].contains(&format!("({})", cluster.nodes[at].resp_addr()));
        warnings.len() == usize::from(wrong.is_some()) && wrong.is_none_or(names)
    })
}

/// Checks that a clock which is an hour wrong for some seconds ends no session, and is reported.
fn each_clock_is_wrong_in_turn(size: usize) {
    let Some(hosts) = Host::several(size) else { return shoal_testkit::missing("cc") };
    let cluster = with_sessions(&hosts, &[]);
    let (names, writers) = write_through_all(&cluster, "written", 100);
    for (at, (host, node)) in hosts.iter().zip(&cluster.nodes).enumerate() {
        let key = key_at(node, "key");
        let lock = format!("ITEM.LOCK {{{key}}}:locked 600000");
        run(&mut node.connect(), &format!("SET {{{key}}}:locked 1"));
        run(&mut node.connect(), &lock);
        for error_s in [HOUR, -HOUR] {
            host.machine.set_clock(error_s);
            cluster.await_that("the clock is reported", || {
                assert_time_is_right(node, &key);
                let info = text(&node.connect().line("INFO cluster").expect("a reply"));
                let offset = info.lines().find_map(|line| line.strip_prefix("shoal_clock_offset_ms:"));
                let offset_ms: i64 = offset.and_then(|ms| ms.parse().ok()).expect("a number");
                (offset_ms - error_s * 1000).abs() < 1000 && all_warn_of(&cluster, Some(at))
            });
            assert_sessions_live(node);
        }
        let again = node.connect().line(&lock).expect("a reply");
        assert!(again.to_string().starts_with("-LOCKED"), "the lock has ended: {again}");
        host.machine.set_clock(0);
    }
    cluster.await_that("all clocks are right", || all_warn_of(&cluster, None));
    assert!(
        cluster.logs().contains("s ahead of the cluster's time") && cluster.logs().contains("is right again")
    );

    hosts.iter().for_each(|host| host.machine.set_clock(HOUR));
    let mut client = cluster.nodes[0].connect();
    let has_ended = |client: &mut Client, session| number(client, &format!("EXISTS session:{session}")) == 0;
    cluster
        .await_that("all clocks are obeyed", || (0..SESSIONS).all(|session| has_ended(&mut client, session)));

    // Keys also expire unasked after the time has been set back.
    hosts.iter().for_each(|host| host.machine.set_clock(0));
    let is_back = |node: &Server| number(&mut node.connect(), "TIME") <= now_s();
    cluster.await_that("the time is back", || cluster.nodes.iter().all(is_back));
    run(&mut client, "SELECT 1");
    (0..SESSIONS).for_each(|number| run(&mut client, &format!("SET brief:{number} 1 PX 300")));
    cluster.await_that("they expire", || number(&mut client, "DBSIZE") == 0);
    for (name, writer) in names.iter().zip(writers) {
        let written = writer.stop();
        assert!(written.errors.is_empty(), "{:?}{}", written.errors, cluster.logs());
        assert_nothing_lost(&mut cluster.nodes[0].connect(), name, &written);
    }
}

#[test]
fn a_lone_node_obeys_its_clock() {
    let Some(hosts) = Host::several(1) else { return shoal_testkit::missing("cc") };
    let node = hosts[0].start(&hosts[0], &[]);
    let mut client = node.connect();
    run(&mut client, "SET session 1 EX 600");
    hosts[0].machine.set_clock(HOUR);
    harness::eventually("it expires", || number(&mut client, "EXISTS session") == 0);
}

mod long {
    use super::*;

    #[test]
    fn one_of_three_clocks_changes_nothing_and_all_are_obeyed() {
        each_clock_is_wrong_in_turn(3);
    }

    #[test]
    fn one_of_two_clocks_changes_nothing_and_both_are_obeyed() {
        each_clock_is_wrong_in_turn(2);
    }

    #[test]
    fn a_node_that_starts_first_with_a_wrong_clock_expires_nothing_from_its_files() {
        for (directives, error_s) in [(&LOG[..], HOUR), (&SNAPSHOT, HOUR), (&SNAPSHOT, -HOUR)] {
            let Some(hosts) = Host::several(3) else { return shoal_testkit::missing("cc") };
            let mut cluster = with_sessions(&hosts, directives);
            run(&mut cluster.nodes[0].connect(), "SAVE");
            cluster.nodes.iter().for_each(|node| signal(node, "STOP"));
            cluster.nodes.clear();
            hosts[0].machine.set_clock(error_s);
            for host in &hosts {
                cluster.nodes.push(host.start(&hosts[0], directives));
                let is_waiting = || cluster.logs().contains("the clocks of the running members disagree");
                if cluster.nodes.len() == 2 {
                    cluster.await_that("two clocks decide nothing", is_waiting);
                }
            }
            cluster.await_that("the clock is reported", || all_warn_of(&cluster, Some(0)));
            cluster.settle(3);
            assert_sessions_live(&cluster.nodes[0]);
            assert_time_is_right(&cluster.nodes[0], &key_at(&cluster.nodes[0], "key"));
        }
    }

    #[test]
    fn a_node_that_loads_its_files_goes_by_the_time_of_the_others() {
        let Some(hosts) = Host::several(3) else { return shoal_testkit::missing("cc") };
        let mut cluster = with_sessions(&hosts, &SNAPSHOT);
        run(&mut cluster.nodes[0].connect(), "SAVE");
        let mut node = cluster.nodes.remove(2);
        signal(&node, "KILL");
        node.wait(SETTLES).expect("it ends");
        hosts[2].machine.set_clock(HOUR);
        cluster.nodes.push(hosts[2].start(&hosts[0], &[SNAPSHOT, ["--key-load-delay", "100000"]].concat()));
        let client = &mut cluster.nodes[2].connect();
        cluster.await_that("it forwards", || !client.line("GET session:0").expect("a reply").is_error());
        assert_is_now("TIME", || number(client, "TIME"));
        assert_is_now("a lifetime from a transaction", || {
            let script = "for _, key in ipairs(KEYS) do redis.call('SET', key, 1, 'EX', 100) end";
            assert!(!client.call(&["EVAL", script, "3", "a", "b", "c"]).expect("a reply").is_error());
            number(client, "EXPIRETIME a") - 100
        });
        hosts[2].machine.set_clock(-HOUR);
        cluster.await_that("the clock is reported", || all_warn_of(&cluster, Some(2)));
        cluster.settle(3);
        assert_sessions_live(&cluster.nodes[2]);
    }
}
