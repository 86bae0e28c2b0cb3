//! Servers that die, hang or send garbage.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;

use super::{assert_has, key_at, pipeline, proxy, servers, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::signal;
use crate::harness::{eventually, text};

#[test]
fn a_server_that_hangs_or_dies_costs_only_its_own_keys() {
    let Some(mut all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &["--workers", "1"]);
    let (sick, well, mut client) = (key_at(&node, &all[0]), key_at(&node, &all[1]), node.connect());

    signal(&all[0], "STOP");
    let mut waiting = node.connect();
    waiting.send(&["GET", &sick]).unwrap();
    eventually("it is passed on", || says(&mut client, "CLIENT LIST").contains("cmd=get"));
    assert_eq!(says(&mut client, &format!("GET {well}")), "\"here\"");
    says(&mut client, "CONFIG SET upstream-timeout 100");
    let unknown = format!("-UNKNOWN upstream {}: cannot receive: no answer for 100ms", all[0].resp_addr());
    // On a machine that stalls, the time may be up before anything is sent.
    eventually("a write is sent", || says(&mut client, &format!("APPEND {sick} !")).starts_with(&unknown));
    assert_has(&text(&client.line("INFO upstream").unwrap()), "state=failing");
    says(&mut client, "CONFIG SET upstream-timeout 60000");
    signal(&all[0], "CONT");
    assert!(text(&waiting.recv().unwrap()).starts_with("here"));
    eventually("the write has run, once", || says(&mut client, &format!("GET {sick}")) == "\"here!\"");

    let port = all.remove(0).resp_addr().port();
    let lines = format!("GET {sick};GET {well};MGET {well} {sick}");
    let replies = pipeline(&mut client, &lines);
    assert_eq!(replies.iter().map(|reply| reply.is_error()).collect::<Vec<_>>(), [true, false, true]);
    assert_has(&replies[0].to_string(), &format!("-ERR upstream 127.0.0.1:{port}: cannot"));
}

/// A server that gives the next of its `answers` to the first request of each connection, and reports that request.
fn scripted(answers: &'static [&'static str]) -> (String, mpsc::Receiver<String>) {
    let (listener, (report, requests)) = (TcpListener::bind("127.0.0.1:0").unwrap(), mpsc::channel());
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let mut open = Vec::new();
        for answer in answers {
            let (mut stream, mut request) = (listener.accept().unwrap().0, [0; 1024]);
            let len = stream.read(&mut request).unwrap();
            report.send(String::from_utf8_lossy(&request[..len]).into_owned()).unwrap();
            stream.write_all(answer.as_bytes()).unwrap();
            // The node has to notice garbage by itself.
            open.extend((!answer.is_empty()).then_some(stream));
        }
    });
    (address, requests)
}

/// Sends `numbered` requests until the server has had one for each of the `replies`, and checks those.
fn assert_replies(
    requests: &mpsc::Receiver<String>,
    replies: &[&str],
    mut numbered: impl FnMut(usize) -> String,
) {
    let mut number = 1000;
    for expected in replies {
        // During the backoff, requests fail without being sent.
        eventually("a new connection is opened", || {
            number += 1;
            let reply = numbered(number);
            let Ok(request) = requests.try_recv() else { return false };
            assert_eq!(request.matches("k1").count(), 1, "an earlier request is sent again: {request}");
            assert_has(&request, &format!("k{number}"));
            assert_has(&reply, expected);
            true
        });
    }
}

#[test]
fn garbage_from_a_redis_reaches_no_client_and_no_write_is_sent_twice() {
    let (address, requests) = scripted(&[
        "",
        "HTTP/1.1 400\r\n",
        "$-7\r\n",
        "$1\r\nabc\r\n",
        ">1\r\n:1\r\n",
        ":1\r\n:666\r\n",
        ":2\r\n",
    ]);
    let node = proxy(&format!("redis {address}"), &["--workers", "1"]);
    let mut client = node.connect();
    let replies = [
        "closed the connection; the command may have run",
        "type 'H'",
        "invalid number",
        "missing line end",
        "a message",
        ":1",
        ":2",
    ];
    assert_replies(&requests, &replies, |number| says(&mut client, &format!("INCR k{number}")));
}

#[test]
fn garbage_from_a_memcached_reaches_no_client() {
    let (address, requests) = scripted(&[
        "STORED\r\n",
        "VALUE k 0 1\r\ntoo long\r\nEND\r\n",
        "VALUE k 0 -1\r\n",
        "VALUE other 0 1\r\nx\r\nEND\r\nEND\r\n",
        "END\r\n",
    ]);
    let node = proxy(&format!("memcached {address}"), &["--workers", "1"]);
    let mut client = node.connect_memcached();
    let replies =
        ["SERVER_ERROR upstream", "another length", "no reply to the request", "another key", "END"];
    assert_replies(&requests, &replies, |number| client.line(&format!("get k{number}")).unwrap());
}

#[test]
fn an_item_of_another_key_is_an_error_for_a_resp_client() {
    let (address, _requests) = scripted(&["VALUE other 0 1\r\nx\r\nEND\r\n"]);
    let node = proxy(&format!("memcached {address}"), &[]);
    assert_has(&says(&mut node.connect(), "GET k"), "another key");
}

#[test]
fn servers_that_are_no_cluster_get_no_request() {
    let Some(all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy(&upstream("redis-cluster", &all), &[]);
    let mut client = node.connect();
    for reply in pipeline(&mut client, "SET k v;GET k;MSET a 1 b 2;BLPOP q 0;WATCH k") {
        assert_has(&reply.to_string(), "-ERR upstream 127.0.0.1:");
        assert_has(&reply.to_string(), "cluster support disabled");
    }
    all.iter().for_each(|server| assert_eq!(says(&mut server.connect(), "DBSIZE"), ":0"));
    eventually("both fail", || says(&mut client, "INFO upstream").matches("state=failing").count() == 2);
}

#[test]
fn a_missing_login_is_named() {
    let Some(all) = servers("redis-server", 1, &["--requirepass", "pw"]) else { return };
    let node = proxy(&upstream("redis", &all), &[]);
    let error = format!("-ERR upstream {}: the server wants a login: set upstream-auth", all[0].resp_addr());
    let mut client = node.connect();
    for lines in ["SET k v", "GET k", "MULTI;INCR k;EXEC", "SELECT 1;GET k", "SELECT 2;HELLO 3;GET k"] {
        assert_eq!(pipeline(&mut client, lines).pop().unwrap().to_string(), error, "{lines}");
    }
    assert_has(&says(&mut node.connect(), "INFO upstream"), "state=failing");
}

#[test]
fn a_blocked_client_is_counted_and_ends_with_its_upstream() {
    let Some(all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy(&upstream("redis", &all[..1]), &[]);
    let await_blocked = |server: &shoal_testkit::Server, count: usize| {
        let field = format!("\nblocked_clients:{count}");
        eventually("so many wait", || text(&server.connect().line("INFO clients").unwrap()).contains(&field));
    };
    let (mut waits, mut other) = (node.connect(), node.connect());
    waits.send(&["BLPOP", "q", "0"]).unwrap();
    await_blocked(&all[0], 1);
    await_blocked(&node, 1);
    pipeline(&mut other, "CONFIG SET upstream-timeout 50000;RPUSH q a");
    assert_eq!(waits.recv().unwrap().to_string(), r#"["q" "a"]"#);

    waits.send(&["BLPOP", "q", "0"]).unwrap();
    await_blocked(&all[0], 1);
    says(&mut other, &format!("CONFIG SET upstream '{}'", upstream("redis", &all[1..])));
    assert_has(&waits.recv().unwrap().to_string(), "the upstream has been changed");
    await_blocked(&all[0], 0);
    await_blocked(&node, 0);
}

#[test]
fn a_misplaced_password_is_not_in_the_slow_log() {
    let node = crate::harness::node(&["--slowlog-log-slower-than", "0"]);
    let lines = "CONFIG SET upstream 'redis redis://:Hunter2@h:1';CACHE SET c db=4 upstream-auht=Hunter2;\
        CACHE SET c db=4 upstream=redis,:Hunter2@h:1;CONFIG SET cache 'c db=4 upstream-pass=Hunter2';\
        CONFIG SET upstream-auth app Hunter2;SLOWLOG GET -1";
    let replies = pipeline(&mut node.connect(), lines);
    let log = replies[5].to_string();
    assert!(log.contains("db=4") && !log.contains("Hunter2"), "{log}");
}

#[test]
fn the_failure_of_a_private_connection_only_starts_a_check() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let Some(all) = servers("redis-server", 1, &[]) else { return };
    let listed = upstream(&format!("redis {}:1000", listener.local_addr().unwrap()), &all);
    let node = proxy(&listed, &["--upstream-eject", "yes"]);
    thread::spawn(move || {
        let mut open = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 1024];
            let len = stream.read(&mut request).unwrap();
            // The check gets no answer, so a server that was taken down would stay so.
            match String::from_utf8_lossy(&request[..len]).lines().nth(2) {
                Some("BLPOP") => continue,
                Some("GET") => stream.write_all(b"+served\r\n").unwrap(),
                _ => {}
            }
            open.push(stream);
        }
    });
    let mut client = node.connect();
    assert_has(&says(&mut client, "BLPOP k 0"), "closed the connection");
    eventually("it is checked", || {
        says(&mut client, "INFO upstream").contains("state=ok,answered=0,failed=1,connects=2")
    });
    assert_eq!(says(&mut client, "GET k"), "+served");
}
