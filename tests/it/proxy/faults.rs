//! Servers that die, hang or send garbage.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;

use super::{ask, assert_has, key_at, pipeline, proxy, servers, upstream};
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
    eventually("it is passed on", || ask(&mut client, "CLIENT LIST").contains("cmd=get"));
    assert_eq!(ask(&mut client, &format!("GET {well}")), "\"here\"");
    ask(&mut client, "CONFIG SET upstream-timeout 100");
    let unknown = format!("-UNKNOWN upstream {}: cannot receive: no answer for 100ms", all[0].resp_addr());
    // On a machine that stalls, the time may be up before anything is sent.
    eventually("a write is sent", || ask(&mut client, &format!("APPEND {sick} !")).starts_with(&unknown));
    assert_has(&text(&client.line("INFO upstream").unwrap()), "state=failing");
    ask(&mut client, "CONFIG SET upstream-timeout 60000");
    signal(&all[0], "CONT");
    assert!(text(&waiting.recv().unwrap()).starts_with("here"));
    eventually("the write has run, once", || ask(&mut client, &format!("GET {sick}")) == "\"here!\"");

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
    let (address, requests) =
        scripted(&["", "HTTP/1.1 400\r\n", "$-7\r\n", ">1\r\n:1\r\n", ":1\r\n:666\r\n", ":2\r\n"]);
    let node = proxy(&format!("redis {address}"), &["--workers", "1"]);
    let mut client = node.connect();
    let replies = [
        "closed the connection; the command may have run",
        "type 'H'",
        "invalid number",
        "a message",
        ":1",
        ":2",
    ];
    assert_replies(&requests, &replies, |number| ask(&mut client, &format!("INCR k{number}")));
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
