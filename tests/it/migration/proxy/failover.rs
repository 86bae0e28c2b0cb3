//! Servers that take over from others: by Sentinel, under the same address, by ejection, and as replicas for reads.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use super::pubsub::await_gap;
use super::{COMMANDS, assert_has, assert_same_replies, key_at, pipeline, proxy, servers, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::signal;
use crate::harness::disk::figure;
use crate::harness::{eventually, eventually_within, text};

/// A primary and its replica, each also on the socket `s`.
fn pair() -> Option<Vec<Server>> {
    let all = servers("redis-server", 2, &["--repl-diskless-sync-delay", "0", "--unixsocket", "s"])?;
    follow(&all[1], &all[0]);
    eventually("it follows", || says(&mut all[1].connect(), "ROLE").contains("connected"));
    Some(all)
}

fn follow(replica: &Server, primary: &Server) {
    assert_eq!(
        says(&mut replica.connect(), &format!("REPLICAOF 127.0.0.1 {}", primary.resp_addr().port())),
        "+OK"
    );
}

/// A Sentinel of the `primary`, with a further `line` in its file.
fn sentinel(dir: &TempDir, primary: &Server, line: &str) -> Server {
    let (port, watched) = (free_port().unwrap(), primary.resp_addr().port());
    let file = dir.join(port.to_string());
    std::fs::write(
        &file,
        format!("port {port}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {watched} 1\n{line}\n"),
    )
    .unwrap();
    let mut command = Command::new("redis-server");
    command.arg(file).arg("--sentinel");
    Server::other(command, Some(SocketAddr::from(([127, 0, 0, 1], port))), None).expect("it starts")
}

/// Checks that a SCAN finds all keys, although this `failover` to the `replica` comes after its first step.
fn assert_scan_is_whole(client: &mut Client, replica: &Server, failover: impl FnOnce()) {
    pipeline(client, &Vec::from_iter((0..300).map(|n| format!("SET {n}:scanned v"))).join(";"));
    eventually("the replica has them", || says(&mut replica.connect(), "EXISTS 299:scanned") == ":1");
    let (mut cursor, mut keys, mut failover) = ("0".to_string(), BTreeSet::new(), Some(failover));
    while keys.is_empty() || cursor != "0" {
        let step = client.line(&format!("SCAN {cursor} MATCH *:scanned COUNT 100")).unwrap();
        keys.extend(step.items()[1].items().iter().map(text));
        cursor = text(&step.items()[0]);
        failover.take().into_iter().for_each(|failover| failover());
    }
    assert_eq!(keys.len(), 300);
}

/// Reads a `key` until the `replica` has answered.
pub(super) fn await_replica_read(client: &mut Client, key: &str, replica: &Server) {
    eventually("the replica is read", || {
        assert!(client.line(&format!("STRLEN {key}")).unwrap().int().is_some());
        says(&mut replica.connect(), "INFO commandstats").contains("strlen:calls=1")
    });
}

#[test]
fn the_primary_that_the_sentinels_name_is_followed() {
    let (Some(all), Some(reference)) = (pair(), servers("redis-server", 1, &[])) else { return };
    let dir = TempDir::new().unwrap();
    let sentinels = [sentinel(&dir, &all[0], "")];
    // The first address is of no Sentinel.
    let node = proxy(
        &upstream(&format!("redis-sentinel main 127.0.0.1:{}", free_port().unwrap()), &sentinels),
        &["--workers", "1"],
    );
    assert_same_replies(&node, &reference[0], &format!("{COMMANDS};RENAME only b;SELECT 3;GET b"));
    let (mut client, mut subscriber, mut blocked) = (node.connect(), node.connect(), node.connect());
    says(&mut subscriber, "SUBSCRIBE news");
    blocked.send(&["BLPOP", "queue", "0"]).unwrap();
    eventually("it waits", || says(&mut all[0].connect(), "INFO clients").contains("blocked_clients:1"));
    assert_scan_is_whole(&mut client, &all[1], || {
        // A Sentinel looks for replicas every 10 s, and does nothing for 30 s after the machine has stalled.
        let limit = Duration::from_secs(60);
        eventually_within(limit, "it fails over", || {
            says(&mut sentinels[0].connect(), "SENTINEL FAILOVER main") == "+OK"
        });
        await_gap(&mut subscriber, &node, &all[1]);
    });
    assert!(blocked.recv().unwrap().is_error());
    assert_eq!([&mut client, &mut all[1].connect()].map(|client| says(client, "INCR after")), [":1", ":2"]);
    assert!(!says(&mut client, "INFO upstream").contains(&format!("{},", all[0].resp_addr())));

    says(&mut client, &format!("CONFIG SET upstream '{}'", upstream("redis-sentinel other", &sentinels)));
    assert_has(&says(&mut client, "GET k"), "knows no primary named 'other'");
}

#[test]
fn an_outdated_sentinel_is_ignored_and_each_gets_the_password_if_it_asks() {
    let Some(all) = servers("redis-server", 2, &["--requirepass", "pw"]) else { return };
    let dir = TempDir::new().unwrap();
    let sentinels = [
        sentinel(&dir, &all[0], ""),
        sentinel(&dir, &all[1], "sentinel config-epoch main 5\nrequirepass pw"),
    ];
    pipeline(&mut all[1].connect(), "AUTH pw;SET k v");
    let node = proxy(&upstream("redis-sentinel main", &sentinels), &["--upstream-auth", "pw"]);
    let mut client = node.connect();
    assert_eq!(says(&mut client, "EXISTS k"), ":1");
    // Each of these asks the next Sentinel.
    (0..4).for_each(|_| assert_eq!(says(&mut client, "DBSIZE"), ":1"));
    assert!(!says(&mut client, "INFO upstream").contains("failing"));
    // A new pool does not wait for a silent Sentinel, but takes its late answer.
    signal(&sentinels[1], "STOP");
    says(&mut client, "CONFIG SET upstream-timeout 50000");
    assert_eq!(says(&mut client, "EXISTS k"), ":0");
    signal(&sentinels[1], "CONT");
    eventually("it is heard", || says(&mut client, "EXISTS k") == ":1");
    drop(sentinels);
    assert_eq!(says(&mut client, "DBSIZE"), ":1");
}

#[test]
fn after_readonly_the_address_leads_to_the_new_primary() {
    let Some(all) = pair() else { return };
    let dir = TempDir::new().unwrap();
    let address = dir.join("primary");
    symlink(all[0].dir().join("s"), &address).unwrap();
    let node = proxy(&format!("redis {}", address.display()), &["--workers", "1"]);
    let (mut client, watched) = (node.connect(), "WATCH n;MULTI;INCR n;EXEC");
    pipeline(&mut client, watched);
    let mut subscriber = node.connect();
    says(&mut subscriber, "SUBSCRIBE news");
    assert_scan_is_whole(&mut client, &all[1], || {
        says(&mut all[1].connect(), "REPLICAOF NO ONE");
        follow(&all[0], &all[1]);
        std::fs::remove_file(&address).unwrap();
        symlink(all[1].dir().join("s"), &address).unwrap();
        assert_has(&says(&mut node.connect(), "INCR n"), "-READONLY");
        assert_eq!(says(&mut node.connect(), "INCR n"), ":2");
    });
    assert_eq!(pipeline(&mut client, watched)[3].to_string(), "[:3]");
    await_gap(&mut subscriber, &node, &all[1]);
}

#[test]
fn a_server_that_hangs_gets_no_further_request_and_is_checked_in_the_background() {
    let Some(all) = servers("memcached", 1, &[]) else { return };
    let node = proxy(&upstream("memcached", &all), &["--upstream-timeout", "200", "--workers", "2"]);
    let connects = || {
        let server = figure(&mut node.connect(), "upstream_server0");
        server.split(',').find(|field| field.starts_with("connects=")).map(String::from)
    };
    signal(&all[0], "STOP");
    eventually("it hangs", || says(&mut node.connect(), "GET k").contains("no answer"));
    for _ in 0..3 {
        let before = connects();
        eventually("it is checked", || connects() != before);
        // A write that had been sent would get UNKNOWN.
        assert_has(&says(&mut node.connect(), "SET k v"), "-ERR upstream");
    }
    signal(&all[0], "CONT");
    eventually("it is back", || says(&mut node.connect(), "INFO upstream").contains("state=ok"));
}

#[test]
fn a_failing_server_is_ejected_until_it_answers_but_not_in_warm_mode() {
    let Some(all) = servers("redis-server", 2, &["--unixsocket", "s"]) else { return };
    let [socket, away] = ["s", "away"].map(|name| all[0].dir().join(name));
    let listed = upstream(&format!("redis {}", socket.display()), &all[1..]);
    let [node, warm] =
        ["proxy", "warm"].map(|mode| proxy(&listed, &["--upstream-eject", "yes", "--upstream-mode", mode]));
    let (key, mut client) = (key_at(&node, &all[0]), node.connect());
    std::fs::rename(&socket, &away).unwrap();
    says(&mut all[0].connect(), "CLIENT KILL TYPE normal");
    eventually("it is ejected", || says(&mut client, &format!("SET {key} moved")) == "+OK");
    assert_eq!(says(&mut all[1].connect(), &format!("GET {key}")), "\"moved\"");
    (0..3).for_each(|_| assert!(warm.connect().line(&format!("GET {key}")).unwrap().is_error()));
    let replies = pipeline(&mut client, "DBSIZE;SCAN 0;SCRIPT LOAD return;FLUSHDB");
    assert_eq!(Vec::from_iter(replies.iter().map(|reply| reply.is_error())), [false, false, false, true]);
    std::fs::rename(&away, &socket).unwrap();
    eventually("it is back without the old value", || says(&mut client, &format!("GET {key}")) == "nil");
}

#[test]
fn replicas_answer_only_reads_that_may_be_stale() {
    let Some(mut all) = pair() else { return };
    let [node, warm] = ["proxy", "warm"].map(|mode| {
        proxy(&upstream("redis", &all[..1]), &["--upstream-read-replicas", "yes", "--upstream-mode", mode])
    });
    let mut client = node.connect();
    says(&mut warm.connect(), "GET other");
    await_replica_read(&mut client, "k", &all[1]);
    for lines in ["SET k v;GET k", "WATCH k", "GET k", "UNWATCH", "HSCAN h 0"] {
        pipeline(&mut client, lines);
    }
    let calls = says(&mut all[1].connect(), "INFO commandstats");
    assert!(!calls.contains("_get:") && !calls.contains("_hscan:"), "{calls}");
    assert_has(&says(&mut warm.connect(), "INFO upstream"), "servers=1");
    drop(all.pop());
    assert_eq!(says(&mut client, "GET k"), "\"v\"");
}

/// An outdated Sentinel may name a replica, whose old values must not be served.
#[test]
fn a_demoted_server_is_not_used() {
    for denied in ["", "-role"] {
        let Some(all) = servers("redis-server", 1, &[]) else { return };
        let dir = TempDir::new().unwrap();
        let sentinels = [sentinel(&dir, &all[0], "")];
        pipeline(&mut all[0].connect(), &format!("SET k old;ACL SETUSER app on >pw ~* &* +@all {denied}"));
        let [node, warm] = ["proxy", "warm"].map(|mode| {
            proxy(
                &upstream("redis-sentinel main", &sentinels),
                &["--upstream-mode", mode, "--upstream-auth", "app pw", "--upstream-timeout", "500"],
            )
        });
        let mut client = Client::connect_resp(node.resp_addr(), 3).unwrap();
        eventually("it is used", || says(&mut client, "GET k") == "\"old\"");
        // This closes no connection.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        says(&mut all[0].connect(), &format!("REPLICAOF 127.0.0.1 {}", silent.local_addr().unwrap().port()));
        eventually("it is left", || says(&mut client, "GET k").contains("it is a replica"));
        for line in ["GET k", "DBSIZE", "WATCH k", "XREAD BLOCK 1 STREAMS s 0", "SUBSCRIBE news"] {
            assert_has(&says(&mut node.connect(), line), "-ERR ");
        }
        assert_has(&says(&mut warm.connect(), "GET k"), "-ERR ");
        says(&mut all[0].connect(), "REPLICAOF NO ONE");
        eventually("it is well", || !says(&mut client, "INFO upstream").contains("failing"));
        eventually("it is used again", || says(&mut client, "GET k") == "\"old\"");
    }
}

#[test]
fn sentinels_have_a_login_of_their_own_and_their_replicas_are_read() {
    let Some(all) = pair() else { return };
    let dir = TempDir::new().unwrap();
    let sentinels = [sentinel(&dir, &all[0], "requirepass other\nuser watcher on >hush &* +@all")];
    let listed = upstream("redis-sentinel main", &sentinels);
    let node = proxy(&listed, &["--upstream-timeout", "300", "--upstream-read-replicas", "yes"]);
    let mut client = node.connect();
    eventually("it says so", || says(&mut client, "GET k").contains("set upstream-sentinel-auth"));
    says(&mut client, "CONFIG SET upstream-sentinel-auth wrong");
    eventually("it names the login", || says(&mut client, "GET k").contains("check upstream-sentinel-auth"));
    says(&mut client, "CONFIG SET upstream-sentinel-auth 'watcher hush' upstream-timeout 60000");
    assert_eq!(says(&mut client, "SET k v"), "+OK");
    await_replica_read(&mut client, "k", &all[1]);
    assert!(!says(&mut client, "INFO upstream").contains("failing"));

    says(&mut client, "CONFIG SET upstream ''");
    says(
        &mut client,
        &format!(
            "CACHE SET c db=1 upstream={} upstream-sentinel-auth=watcher,hush",
            listed.replace(' ', ",")
        ),
    );
    assert_eq!(pipeline(&mut node.connect(), "SELECT 1;APPEND k w")[1].to_string(), ":2");
    assert_eq!(says(&mut client, "SAVE"), "+OK");
    let saved = std::fs::read(node.dir().join("dump.rdb")).unwrap();
    assert!(!format!("{} {}", saved.escape_ascii(), says(&mut client, "CACHE LIST")).contains("hush"));
}

/// A primary that is too busy to tell its role must not be taken for demoted.
#[test]
fn a_primary_that_stalls_keeps_its_idle_connections() {
    let Some(all) = servers("redis-server", 1, &[]) else { return };
    let dir = TempDir::new().unwrap();
    let sentinels = [sentinel(&dir, &all[0], "")];
    let node = proxy(
        &upstream("redis-sentinel main", &sentinels),
        &["--upstream-timeout", "2000", "--workers", "1"],
    );
    // The role is asked for in RESP2, so on another connection than this client's.
    let mut client = Client::connect_resp(node.resp_addr(), 3).unwrap();
    let mut connection = || {
        eventually("it is read", || says(&mut client, "STRLEN k") == ":0");
        let list = text(&all[0].connect().line("CLIENT LIST").unwrap());
        list.lines().rfind(|line| line.contains("cmd=strlen")).unwrap().split(' ').next().map(String::from)
    };
    let before = connection();
    let is_failing = || says(&mut node.connect(), "INFO upstream").contains("failing");
    signal(&all[0], "STOP");
    eventually_within(Duration::from_secs(60), "the question fails", is_failing);
    signal(&all[0], "CONT");
    eventually("it is well", || !is_failing());
    assert_eq!(connection(), before);
}
