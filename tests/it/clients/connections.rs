//! Tests with many requests, many connections, and clients that misbehave.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use shoal_testkit::resp::{Client, encode};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, Value};

use crate::commands::keyspace::info;
use crate::harness;

#[test]
fn requests_may_be_cut_anywhere() {
    let node = harness::node(&[]);
    let wire = [
        encode(&["SET", "k", "a value of some length"]),
        b"GET k\r\n".to_vec(),
        encode(&["GET", "k"]),
        encode(&["NOSUCH"]),
        encode(&["MGET", "k", "none", "k"]),
    ]
    .concat();
    let mut whole = harness::raw(node.resp_addr());
    whole.write_all(&wire).expect("sent");
    whole.shutdown(Shutdown::Write).expect("half closed");
    let mut expected = Vec::new();
    whole.read_to_end(&mut expected).expect("replies, then the end");
    assert!(expected.starts_with(b"+OK\r\n$22\r\n"));

    for cut in 1..wire.len() {
        let mut stream = harness::raw(node.resp_addr());
        stream.write_all(&wire[..cut]).expect("sent");
        // Usually long enough for the first part to be read alone.
        thread::sleep(Duration::from_micros(300));
        stream.write_all(&wire[cut..]).expect("sent");
        stream.shutdown(Shutdown::Write).expect("half closed");
        let mut got = Vec::new();
        stream.read_to_end(&mut got).expect("replies, then the end");
        assert_eq!(got, expected, "cut at {cut}");
    }
}

#[test]
fn a_client_that_sends_everything_before_it_reads() {
    let node = harness::node(&[]);
    let count = 50_000;
    let mut stream = harness::raw(node.resp_addr());
    let mut reader = stream.try_clone().expect("a TCP socket");
    let replies = thread::spawn(move || {
        // Lets the replies accumulate first.
        thread::sleep(Duration::from_millis(200));
        let mut got = Vec::new();
        reader.read_to_end(&mut got).map(|_| got)
    });
    for i in 0..count {
        stream.write_all(&encode(&["ECHO", &format!("number {i}")])).expect("sent");
    }
    stream.shutdown(Shutdown::Write).expect("half closed");
    let got = replies.join().expect("no panic").expect("replies, then the end");
    let expected: Vec<u8> = (0..count)
        .flat_map(|i| {
            let text = format!("number {i}");
            format!("${}\r\n{text}\r\n", text.len()).into_bytes()
        })
        .collect();
    assert!(got == expected, "{} bytes instead of {}", got.len(), expected.len());
}

/// `timeout` applies only to clients that neither send nor read.
#[test]
fn clients_answered_after_a_wait_are_not_idle() {
    let node = harness::node(&[]);
    let (mut worker, mut other) = (node.connect(), node.connect());
    let id = worker.line("CLIENT ID").expect("a reply").to_string();
    let mut idle = || {
        let listed = other.line(&format!("CLIENT LIST ID {}", id.trim_start_matches(':'))).expect("a reply");
        let listed = listed.to_string();
        let text = listed.split(' ').find_map(|field| field.strip_prefix("idle=")).expect("a field");
        text.parse::<u64>().expect("a number")
    };
    worker.send(&["BLPOP", "q", "0"]).expect("sent");
    harness::eventually("it has waited for long", || idle() >= 2);
    node.connect().line("RPUSH q job").expect("a reply");
    assert_eq!(worker.recv().expect("a reply").to_string(), r#"["q" "job"]"#);
    assert!(idle() < 2);
}

#[test]
fn big_values_come_back_whole() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    for size in [4095, 4096, 4097, 65_535, 65_536, 1 << 20, 20 << 20] {
        let value: Vec<u8> = (0..size).map(|i| (i * 31 % 251) as u8).collect();
        assert_eq!(client.call(&[&b"SET"[..], b"k", &value]).expect("a reply").to_string(), "+OK");
        assert_eq!(client.call(&["GET", "k"]).expect("a reply"), Value::Bulk(value), "{size} bytes");
    }
}

#[test]
fn a_thousand_connections_are_served_at_once() {
    let node = harness::node(&[]);
    let mut clients: Vec<Client> = (0..1000).map(|_| node.connect()).collect();
    for (i, client) in clients.iter_mut().enumerate() {
        client.send(&["SET", &format!("k{i}"), &i.to_string()]).expect("sent");
    }
    for client in &mut clients {
        assert_eq!(client.recv().expect("a reply").to_string(), "+OK");
    }
    for (i, client) in clients.iter_mut().enumerate() {
        let got = client.call(&["GET", &format!("k{}", 999 - i)]).expect("a reply");
        assert_eq!(got, Value::Bulk((999 - i).to_string().into()));
    }
}

/// Clients transfer money between accounts in transactions; a client that reads all accounts at once must
/// always get the same total.
#[test]
fn transactions_and_many_keys_are_seen_whole() {
    const ACCOUNTS: usize = 8;
    let node = harness::node(&[]);
    let name = |i: usize| format!("account:{i}");
    for i in 0..ACCOUNTS {
        node.connect().call(&["SET", &name(i), "1000"]).expect("a reply");
    }
    thread::scope(|scope| {
        for seed in 0..6_usize {
            let mut client = node.connect();
            scope.spawn(move || {
                for turn in 0..300 {
                    let (from, to) = ((seed + turn) % ACCOUNTS, (seed * 3 + turn * 5 + 1) % ACCOUNTS);
                    let amount = (turn % 7).to_string();
                    client.send(&["MULTI"]).expect("sent");
                    client.send(&["DECRBY", &name(from), &amount]).expect("sent");
                    client.send(&["INCRBY", &name(to), &amount]).expect("sent");
                    client.send(&["EXEC"]).expect("sent");
                    let exec = (0..4).map(|_| client.recv().expect("a reply")).last();
                    assert_eq!(exec.expect("four replies").items().len(), 2);
                }
            });
        }
        for _ in 0..2 {
            let mut client = node.connect();
            scope.spawn(move || {
                let mut request = vec!["MGET".to_string()];
                request.extend((0..ACCOUNTS).map(name));
                for _ in 0..500 {
                    let reply = client.call(&request).expect("a reply");
                    let number = |v: &Value| std::str::from_utf8(v.text()?).ok()?.parse::<i64>().ok();
                    let total: i64 = reply.items().iter().filter_map(number).sum();
                    assert_eq!(total, 1000 * ACCOUNTS as i64, "{reply}");
                }
            });
        }
    });
}

#[test]
fn counters_lose_nothing() {
    let node = harness::node(&[]);
    thread::scope(|scope| {
        for _ in 0..8 {
            let mut client = node.connect();
            scope.spawn(move || {
                for _ in 0..50 {
                    let batch = encode(&["INCR", "n"]).repeat(20);
                    client.send_raw(&batch).expect("sent");
                    (0..20).for_each(|_| assert!(client.recv().expect("a reply").int().is_some()));
                }
            });
        }
    });
    assert_eq!(node.connect().line("GET n").expect("a reply"), Value::Bulk(b"8000".to_vec()));
}

/// Otherwise the client's cache would return outdated values between the reply and the invalidation.
#[test]
fn invalidations_precede_the_reply() {
    let node = harness::node(&[]);
    let mut cache = Client::connect_resp(node.resp_addr(), 3).expect("a connection");
    let mut writer = node.connect();
    let keys: Vec<String> = (0..500).map(|n| format!("k{n}")).collect();
    cache.line("CLIENT TRACKING ON").expect("a reply");
    for round in 0..5 {
        for key in &keys {
            cache.call(&["GET", key]).expect("a reply");
        }
        cache.send(&["BLPOP", "queue", "0"]).expect("sent");
        harness::eventually("it waits", || {
            let clients = writer.line("INFO clients").expect("a reply");
            clients.text().is_some_and(|text| String::from_utf8_lossy(text).contains("blocked_clients:1\r\n"))
        });
        let mut requests: Vec<u8> = keys.iter().flat_map(|key| encode(&["SET", key, "new"])).collect();
        requests.extend(encode(&["RPUSH", "queue", "job"]));
        writer.send_raw(&requests).expect("sent");
        for told in 0..keys.len() {
            let message = cache.recv().expect("a message");
            assert!(matches!(message, Value::Push(_)), "round {round}, behind {told} messages: {message:?}");
        }
        assert_eq!(cache.recv().expect("a reply").items().len(), 2);
        (0..=keys.len()).for_each(|_| drop(writer.recv().expect("a reply")));
    }
}

/// A request of a few bytes must not make the node write until its memory is exhausted.
#[test]
fn elements_are_not_repeated_without_end() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    for make in ["SADD s a", "HSET h a b", "ZADD z 1 a"] {
        client.line(make).expect("a reply");
    }
    let ask = ["SRANDMEMBER s -999999999", "HRANDFIELD h -999999999 WITHVALUES", "ZRANDMEMBER z -999999999"];
    for request in ask {
        let reply = client.line(request).expect("a reply");
        assert_eq!(reply.text(), Some(&b"ERR value is out of range"[..]), "{request}");
    }
    client.line("CONFIG SET client-output-buffer-limit \"normal 100000 0 0\"").expect("a reply");
    for request in ask {
        let mut greedy = node.connect();
        greedy.send_raw(format!("{request}\r\n").as_bytes()).expect("sent");
        assert!(greedy.closes(), "{request}");
    }
}

/// If large buffers counted for less than they take, keys would be evicted before connections are closed.
#[test]
fn connections_count_for_the_memory_they_take() {
    let node = harness::node(&[]);
    let mut admin = node.connect();
    let idle: Vec<_> = (0..10).map(|_| harness::raw(node.resp_addr())).collect();
    admin.line("PING").expect("a reply");
    let before = info(&mut admin, "used_memory");
    let argument = [&b"$1000\r\n"[..], &[b'x'; 1000], b"\r\n"].concat();
    for mut stream in &idle {
        stream.write_all(&[&b"*250\r\n"[..], &argument.repeat(249)].concat()).expect("sent");
    }
    harness::eventually("all has been read and counted", || {
        let (taken, counted) =
            (info(&mut admin, "used_memory") - before, info(&mut admin, "mem_clients_normal"));
        taken > 2_490_000 && counted * 10 > taken * 9
    });
}

/// The time counts from when the limit is exceeded, not from the subscriber's last request.
#[test]
fn a_soft_limit_gives_the_time_it_names() {
    let node = harness::node(&["--client-output-buffer-limit", "pubsub 0 100000 2"]);
    let mut reader = harness::raw(node.resp_addr());
    reader.write_all(b"SUBSCRIBE news\r\n").expect("sent");
    let mut publisher = node.connect();
    let mut subscribers = || {
        let reply = publisher.line("PUBSUB NUMSUB news").expect("a reply");
        reply.items()[1].int().expect("a number")
    };
    harness::eventually("it listens", || subscribers() == 1);
    // Longer than the limit allows.
    thread::sleep(Duration::from_millis(2100));
    let message = "x".repeat(100_000);
    let mut other = node.connect();
    // More than the system buffers for a client that does not read.
    for _ in 0..200 {
        other.call(&["PUBLISH", "news", &message]).expect("a reply");
    }
    let began = std::time::Instant::now();
    harness::eventually("it is closed", || subscribers() == 0);
    assert!(began.elapsed() > Duration::from_secs(1), "closed after {:?}", began.elapsed());
}

/// A request as large as the memory limit for all clients must not run before its client is disconnected for it.
#[test]
fn a_request_that_is_too_large_for_all_is_not_run() {
    let node = harness::node(&["--maxmemory-clients", "3000000"]);
    for _ in 0..10 {
        let mut greedy = node.connect();
        assert_eq!(greedy.line("MSET k v k2 v").expect("a reply"), Value::Simple(b"OK".to_vec()));
        let value = vec![b'x'; 3_000_000];
        let sent = greedy.send(&[&b"MSET"[..], b"k", b"new", b"k2", &value]);
        assert!(sent.is_err() || greedy.closes());
        assert_eq!(node.connect().line("GET k").expect("a reply"), Value::Bulk(b"v".to_vec()));
    }
}

/// Many programs subscribe on one connection, do not wait for the reply, and publish on another. If two workers served the
/// connections, the message would often be lost. So one worker serves the first few: while it sleeps for one, the others wait.
#[test]
fn one_worker_serves_the_first_few_connections() {
    let node = harness::node(&["--workers", "2"]);
    let mut clients = [node.connect(), node.connect(), node.connect()];
    let (first, others) = clients.split_first_mut().expect("there are some");
    for other in others {
        // Linux may report the second request first.
        let waits = (0..10).any(|_| {
            first.send(&["DEBUG", "SLEEP", "0.1"]).expect("sent");
            other.line("PING").expect("a reply");
            let is_over = first.recv_within(Duration::from_millis(1)).expect("a connection").is_some();
            if !is_over {
                first.recv().expect("a reply");
            }
            is_over
        });
        assert!(waits, "another worker serves it");
    }
}

/// The error of a script may contain arbitrary bytes, including invalid UTF-8.
#[test]
fn errors_of_scripts_come_as_they_are() {
    let node = harness::node(&[]);
    let mut stream = harness::raw(node.resp_addr());
    for script in [&b"return redis.error_reply('\xffBAD x')"[..], b"error({err='\xffBAD x'})"] {
        stream
            .write_all(&[b"*3\r\n$4\r\nEVAL\r\n$", script.len().to_string().as_bytes(), b"\r\n"].concat())
            .expect("sent");
        stream.write_all(&[script, b"\r\n$1\r\n0\r\n"].concat()).expect("sent");
    }
    stream.write_all(b"INFO errorstats\r\n").expect("sent");
    stream.shutdown(Shutdown::Write).expect("half closed");
    let mut got = Vec::new();
    stream.read_to_end(&mut got).expect("replies, then the end");
    let has = |part: &[u8]| got.windows(part.len()).any(|window| window == part);
    assert!(got.starts_with(b"-\xffBAD x\r\n-\xffBAD x script: "), "{}", got.escape_ascii());
    assert!(has(b"\r\nerrorstat_\xffBAD:count=2\r\n"), "{}", got.escape_ascii());
}

/// A figure of the only other connection named `name`.
fn figure(admin: &mut Client, name: &str, figure: &str) -> Option<u64> {
    let list = admin.line("CLIENT LIST").expect("a reply").to_string();
    let line = list.trim_matches('"').split("\\n").find(|line| line.contains(&format!(" name={name} ")))?;
    let value = line.split(' ').find_map(|field| field.strip_prefix(&format!("{figure}=")))?;
    Some(value.parse().expect("a number"))
}

/// If each connection kept the memory of its largest reply, a few idle ones could fill the node.
#[test]
fn memory_of_long_replies_is_freed() {
    let node = harness::node(&[]);
    let (mut admin, mut reader) = (node.connect(), node.connect());
    let element = "e".repeat(1000);
    for _ in 0..100 {
        let elements = vec![&*element; 100];
        admin.call(&[&["RPUSH", "list"], &elements[..]].concat()).expect("a reply");
    }
    reader.line("CLIENT SETNAME reader").expect("a reply");
    assert_eq!(reader.line("LRANGE list 0 -1").expect("a reply").items().len(), 10_000);
    reader.line("PING").expect("a reply");
    let memory = figure(&mut admin, "reader", "tot-mem").expect("still there");
    assert!(memory < 100_000, "{memory} bytes");
}

/// The node must notice that a blocked client is gone even behind a megabyte of input, or that client takes the next job.
#[test]
fn disconnected_client_takes_no_element_despite_long_input() {
    let node = harness::node(&[]);
    let (mut admin, mut worker) = (node.connect(), harness::raw(node.resp_addr()));
    worker.write_all(b"CLIENT SETNAME worker\r\nBLPOP jobs 0\r\n").expect("sent");
    let ping = encode(&["PING", &"x".repeat(500_000)]);
    (0..4).for_each(|_| worker.write_all(&ping).expect("sent"));
    let is_there = |admin: &mut Client| figure(admin, "worker", "id").is_some();
    harness::eventually("the worker is connected", || is_there(&mut admin));
    drop(worker);
    harness::eventually("the worker is gone", || !is_there(&mut admin));
    assert_eq!(admin.line("RPUSH jobs job").expect("a reply").to_string(), ":1");
    assert_eq!(admin.line("LLEN jobs").expect("a reply").to_string(), ":1");
}

/// The second line of an HTTP request ends the connection. The first, `GET / HTTP/1.1`, must not get an error before that.
#[test]
fn http_requests_get_no_reply() {
    let node = harness::node(&[]);
    for request in ["GET / HTTP/1.1\r\nHost: x\r\n\r\n", "PING\r\nPOST / HTTP/1.1\r\n"] {
        let mut browser = harness::raw(node.resp_addr());
        browser.write_all(request.as_bytes()).expect("sent");
        let mut reply = Vec::new();
        browser.read_to_end(&mut reply).expect("the end");
        assert_eq!(String::from_utf8_lossy(&reply), "", "{request}");
    }
}

#[test]
fn connections_over_maxclients_are_refused_with_an_error() {
    let node = harness::node(&["--maxclients", "1"]);
    // The connection that showed that the node was ready may take a moment to end.
    let mut one = node.connect();
    harness::eventually("there is room for one", || {
        let is_served = one.line("PING").is_ok_and(|reply| reply.to_string() == "+PONG");
        if !is_served {
            one = node.connect();
        }
        is_served
    });
    let mut told = String::new();
    harness::raw(node.resp_addr()).read_to_string(&mut told).expect("a message, then the end");
    assert_eq!(told, "-ERR max number of clients reached\r\n");
}

/// The listeners of the workers must not take descriptors that `maxclients` counts on, or the last clients would wait for ever.
#[test]
fn many_workers_leave_descriptors_for_all_clients() {
    let port = free_port().expect("a free port");
    let mut command = Command::new("sh");
    let line = r#"ulimit -S -n 64; exec "$0" --port "$1" --memcached-port 0 --workers 16 --maxclients 100"#;
    command.args(["-c", line, harness::BINARY, &port.to_string()]);
    let addr = SocketAddr::from(([127, 0, 0, 1], port));
    let node = Server::other(command, Some(addr), None).expect("a running node");
    let mut clients: Vec<Client> = (0..90).map(|_| node.connect()).collect();
    for client in &mut clients {
        assert_eq!(client.line("PING").expect("a reply").to_string(), "+PONG");
    }
}

/// Clients that block or subscribe, and one that commands them, on different workers.
fn crowd(node: &Server) -> Vec<Client> {
    (0..12).map(|_| node.connect()).collect()
}

/// The client's worker may learn of it only later, but an element that is pushed after the reply must stay.
#[test]
fn who_is_unblocked_or_killed_takes_nothing_more() {
    let node = harness::node(&["--workers", "2"]);
    let mut clients = crowd(&node);
    for turn in 0..100 {
        let mut waiting = clients.remove(0);
        let mut admin = node.connect();
        let id = waiting.line("CLIENT ID").expect("a reply").int().expect("a number");
        let mut are_blocked = |count: u8| {
            let info = admin.line("INFO clients").expect("a reply");
            let info = String::from_utf8_lossy(info.text().unwrap_or_default());
            info.contains(&format!("\nblocked_clients:{count}"))
        };
        // A client that was killed counts until its worker has closed the connection.
        harness::eventually("the last one has gone", || are_blocked(0));
        waiting.send(&["BLPOP", "queue", "0"]).expect("sent");
        harness::eventually("it waits", || are_blocked(1));
        let end = if turn % 2 == 0 { "CLIENT UNBLOCK" } else { "CLIENT KILL ID" };
        admin.send_raw(format!("{end} {id}\r\nRPUSH queue x\r\nLPOP queue\r\n").as_bytes()).expect("sent");
        let replies = [(); 3].map(|()| admin.recv().expect("a reply").to_string());
        assert_eq!(replies, [":1", ":1", &Value::Bulk(b"x".to_vec()).to_string()], "{end}");
        if turn % 2 == 0 {
            assert!(waiting.recv().expect("a reply").items().is_empty());
        }
        clients.push(node.connect());
    }
}

/// If a message that is on its way came after the confirmation, the client would take it for the reply to its next request.
#[test]
fn nothing_is_heard_after_unsubscribing() {
    let node = harness::node(&["--workers", "2"]);
    let mut listeners = crowd(&node);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for mut publisher in listeners.split_off(8) {
            let is_over = &is_over;
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    publisher.line("PUBLISH news hello").expect("a reply");
                }
            });
        }
        let mut stray = 0;
        for turn in 0..800 {
            let listener = &mut listeners[turn % 8];
            let end = if turn % 3 == 0 { "RESET" } else { "UNSUBSCRIBE news" };
            listener.line("SUBSCRIBE news").expect("a reply");
            listener.send_raw(format!("{end}\r\n").as_bytes()).expect("sent");
            let is_last = |reply: &Value| {
                reply.to_string() == "+RESET"
                    || reply.items().first().and_then(Value::text) == Some(b"unsubscribe")
            };
            while !is_last(&listener.recv().expect("a reply")) {}
            stray += u32::from(listener.line("PING").expect("a reply").to_string() != "+PONG");
        }
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(stray, 0);
    });
}

/// If its connection were reset while it is still sending, a client often could not read why it was refused.
#[test]
fn refused_clients_may_finish_what_they_send() {
    let node = harness::node(&[]);
    for _ in 0..20 {
        let mut stream = harness::raw(node.resp_addr());
        stream.write_all(b"*1\r\r\n").expect("sent");
        for _ in 0..64 {
            stream.write_all(&[b'x'; 1024]).expect("sent");
            thread::sleep(Duration::from_micros(50));
        }
        let mut got = Vec::new();
        stream.read_to_end(&mut got).expect("a reply, then the end");
        assert_eq!(got, b"-ERR Protocol error: invalid CRLF in request\r\n");
    }
}

/// A test suite that fails while it has paused housekeeping must not leave a node on which no key expires.
#[test]
fn housekeeping_is_paused_for_a_connection() {
    let node = harness::node(&[]);
    let (mut tester, mut other) = (node.connect(), node.connect());
    tester.line("DEBUG PAUSE-CRON 1").expect("a reply");
    other.line("SET k v PX 1").expect("a reply");
    thread::sleep(Duration::from_millis(500));
    let keys = |client: &mut Client| client.line("DBSIZE").expect("a reply").to_string();
    assert_eq!(keys(&mut other), ":1");
    drop(tester);
    harness::eventually("the key expires", || keys(&mut other) == ":0");
}
