//! A server that returns from its ejection must not bring old values back.

use std::collections::BTreeMap;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{key_at, pipeline, proxy, servers, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::signal;
use crate::harness::{eventually, text};

const KEYS: usize = 60;

fn key(n: usize) -> String {
    format!("{}:key", n * 7919)
}

/// Waits until so many servers are well, and the others are ejected.
fn await_members(client: &mut Client, count: usize) {
    let all = format!("MGET {}", Vec::from_iter((0..KEYS).map(key)).join(" "));
    eventually("the pool has changed", || {
        !client.line(&all).unwrap().is_error()
            && says(client, "INFO upstream").matches("state=ok").count() == count
    });
}

#[test]
fn a_read_gives_the_last_value_or_none_through_any_outages() {
    for (kind, program, distribution) in
        [("memcached", "memcached", "ketama"), ("redis", "redis-server", "modula")]
    {
        let Some(all) = servers(program, 4, &[]) else { return };
        let options = [
            "--upstream-eject",
            "yes",
            "--upstream-timeout",
            "300",
            "--upstream-distribution",
            distribution,
            "--workers",
            "2",
        ];
        let node = proxy(&upstream(kind, &all), &options);
        let (mut clients, mut rng) = ([node.connect(), node.connect()], fastrand::Rng::with_seed(5));
        // `None` after a request whose outcome is unknown.
        let mut last: BTreeMap<String, Option<String>> = BTreeMap::new();
        let (mut stopped, mut hits) = ([false; 4], 0);
        // Two outages overlap, and one is repeated.
        for (round, server) in [None, Some(0), Some(1), Some(1), Some(2), Some(0), Some(2), Some(0), Some(0)]
            .into_iter()
            .enumerate()
        {
            if let Some(server) = server {
                stopped[server] ^= true;
                signal(&all[server], if stopped[server] { "STOP" } else { "CONT" });
            }
            await_members(&mut clients[0], stopped.iter().filter(|is_stopped| !**is_stopped).count());
            for (key, expected) in &last {
                let found = clients[rng.usize(..2)].line(&format!("GET {key}")).unwrap();
                if let (false, Some(found), Some(expected)) = (found.is_error(), found.text(), expected) {
                    assert_eq!(found, expected.as_bytes(), "{kind}, round {round}: {key}");
                    hits += 1;
                }
            }
            for key in (0..KEYS).map(key) {
                let (line, value) = match rng.u8(..4) {
                    0 if round > 0 => {
                        (format!("{} {key}", ["DEL", "GETDEL"][rng.usize(..2)]), "deleted".into())
                    }
                    1 if round > 0 => continue,
                    _ => (format!("SET {key} {round}"), round.to_string()),
                };
                let is_done = !clients[rng.usize(..2)].line(&line).unwrap().is_error();
                last.insert(key, is_done.then_some(value));
            }
        }
        assert!(hits > KEYS, "{kind}: only {hits} values were found");
    }
}

/// A proxy that has ejected the first of `all` servers, and has changed a key of that to `new`. The function lets it reach the server again.
fn after_ejection(all: &[Server]) -> (Server, String, impl FnOnce()) {
    let [socket, away] = ["s", "away"].map(|name| all[0].dir().join(name));
    let node =
        proxy(&upstream(&format!("redis {}", socket.display()), &all[1..]), &["--upstream-eject", "yes"]);
    let key = key_at(&node, &all[0]);
    std::fs::rename(&socket, &away).unwrap();
    says(&mut all[0].connect(), "CLIENT KILL TYPE normal");
    eventually("it is ejected", || says(&mut node.connect(), &format!("SET {key} new")) == "+OK");
    (node, key, move || std::fs::rename(&away, &socket).unwrap())
}

fn await_log(node: &Server, part: &str) {
    eventually("it tells the operator", || {
        std::fs::read_to_string(node.dir().join("log")).unwrap().contains(part)
    });
}

#[test]
fn a_server_that_does_not_delete_stays_out_and_holds_up_nobody() {
    let Some(all) = servers("redis-server", 2, &["--unixsocket", "s"]) else { return };
    let (node, key, reconnect) = after_ejection(&all);
    let (mut client, mut admin) = (node.connect(), all[0].connect());
    pipeline(&mut admin, "CONFIG SET min-replicas-to-write 1");
    reconnect();
    await_log(&node, "NOREPLICAS");
    pipeline(&mut admin, "CLIENT PAUSE 600000 WRITE;CONFIG SET min-replicas-to-write 0");
    eventually("the deletion waits", || says(&mut admin, "INFO clients").contains("blocked_clients:1"));
    assert_eq!(says(&mut client, &format!("GET {key}")), "\"new\"");
    says(&mut admin, "CLIENT UNPAUSE");
    eventually("it is back", || says(&mut client, &format!("GET {key}")) == "nil");
}

#[test]
fn a_server_that_has_missed_too_much_stays_out_until_it_is_emptied() {
    let Some(all) = servers("redis-server", 2, &["--unixsocket", "s"]) else { return };
    let (node, key, reconnect) = after_ejection(&all);
    let mut client = node.connect();
    // The hash tag gives them the same server.
    let padding = "x".repeat(1 << 20);
    (0..70).for_each(|n| drop(client.call(&["DEL", &format!("{{{key}}}{n}{padding}")]).unwrap()));
    reconnect();
    await_log(&node, "Flush the whole pool");
    let replies = pipeline(&mut client, &format!("GET {key};INFO upstream"));
    assert!(text(&replies[0]) == "new" && text(&replies[1]).contains("state=ejected"), "{replies:?}");
    assert_eq!(says(&mut client, "FLUSHALL"), "+OK");
    eventually("it is back", || says(&mut client, "INFO upstream").matches("state=ok").count() == 2);
    assert_eq!(says(&mut client, &format!("GET {key}")), "nil");
}

#[test]
fn a_memcached_returns_only_once_a_delayed_flush_has_taken_effect() {
    let Some(all) = servers("memcached", 2, &[]) else { return };
    let node = proxy(&upstream("memcached", &all), &["--upstream-eject", "yes", "--upstream-timeout", "300"]);
    let mut client = node.connect();
    let [set, get] = ["SET {} old", "GET {}"]
        .map(|line| Vec::from_iter((0..KEYS).map(|n| line.replace("{}", &key(n)))).join(";"));
    pipeline(&mut client, &set);
    signal(&all[0], "STOP");
    await_members(&mut client, 1);
    pipeline(&mut client, &set.replace("old", "new"));
    // About half of these are the first server's, and 200,000 fill the log.
    for some in Vec::from_iter(0..600_000u64).chunks(5000) {
        let keys = some.iter().map(|n| format!("{n}{:x<230}", n * 7919));
        client.call(&Vec::from_iter(std::iter::once("DEL".into()).chain(keys))).unwrap();
    }
    signal(&all[0], "CONT");
    await_log(&node, "Flush the whole pool");
    all.iter()
        .for_each(|server| assert_eq!(server.connect_memcached().line("flush_all 4").unwrap(), "OK\r\n"));
    await_members(&mut client, 2);
    assert!(pipeline(&mut client, &get).iter().all(|value| value.to_string() != "\"old\""));
}

#[test]
fn a_server_returns_for_an_idle_database_after_a_change_of_settings() {
    let Some(all) = servers("redis-server", 2, &["--unixsocket", "s"]) else { return };
    let (node, key, reconnect) = after_ejection(&all);
    let mut admin = node.connect();
    says(&mut admin, "SELECT 3");
    assert_eq!(says(&mut admin, "CONFIG SET upstream-timeout 900"), "+OK");
    says(&mut all[0].connect(), &format!("SET {key} old"));
    reconnect();
    eventually("it is cleared", || says(&mut all[0].connect(), &format!("GET {key}")) == "nil");
    eventually("it is back", || says(&mut admin, "INFO upstream").matches("state=ok").count() == 2);
}

#[test]
fn the_operator_is_told_of_deletions_that_are_forgotten() {
    for reason in ["its pool has changed", "this node stops"] {
        let Some(all) = servers("redis-server", 2, &["--unixsocket", "s"]) else { return };
        let (node, ..) = after_ejection(&all);
        if reason.ends_with("stops") {
            signal(&node, "TERM");
        } else {
            assert_eq!(says(&mut node.connect(), "CONFIG SET upstream-eject no"), "+OK");
        }
        await_log(&node, &format!("{reason}: flush that server"));
    }
}
