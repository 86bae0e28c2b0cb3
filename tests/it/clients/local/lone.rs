//! A single private node: its start, its end, its time and its files.

use super::{Local, await_end, files_in, refusal, signal};
use crate::harness::eventually;
use crate::security::tls::{Authority, tunnel};
use shoal_testkit::TempDir;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;

#[test]
fn twenty_start_at_once_touch_no_file_and_end_when_their_parents_are_killed() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.join("dump.rdb"), "not a snapshot").unwrap();
    let mut all = [(); 20].map(|()| Local::spawn(&dir, &[])).map(Local::serving);
    assert_eq!(BTreeSet::from_iter(all.iter().map(|local| local.access(0).0)).len(), 20);
    assert!(Client::connect(all[0].access(0).1).unwrap().line("GET k").unwrap().is_error());
    assert!(all[0].client(0).line("SAVE").unwrap().is_error());
    for local in &mut all {
        assert_eq!(local.plain_reply(0, "INCR k"), ":1");
        let mut parent =
            Command::new("sleep").arg("60").stdout(local.child.stdin.take().unwrap()).spawn().unwrap();
        parent.kill().unwrap();
        parent.wait().unwrap();
        assert!(local.ends());
    }
    assert_eq!((files_in(&dir), fs::read(dir.join("dump.rdb")).unwrap()), (1, b"not a snapshot".into()));
}

#[test]
fn it_ends_in_every_way_and_also_while_it_is_busy() {
    let dir = TempDir::new().unwrap();
    let endings: [fn(&mut Local); 3] = [
        |local| local.send("\u{feff}quit\r"),
        |local| signal(&local.status["pid"], "-TERM"),
        |local| assert!(local.client(0).line("SHUTDOWN").is_err()),
    ];
    for end in endings {
        let mut local = Local::start(&dir, &["--unixsocket", "cache.sock"]);
        assert_eq!(local.status["socket"], dir.join("cache.sock").to_str().unwrap());
        end(&mut local);
        assert!(local.ends());
        assert_eq!(files_in(&dir), 0);
    }
    for dir_args in [&[][..], &["--dir", "."]] {
        let mut local = Local::start(&dir, &[&["--busy-reply-threshold", "10"], dir_args].concat());
        let mut clients = [local.client(0), local.client(0)];
        clients[0].send(&["EVAL", "redis.call('set', 'k', 1) while true do end", "0"]).unwrap();
        eventually("the script runs", || clients[1].line("GET k").unwrap().is_error());
        local.close();
        await_end(&local.status["pid"]);
    }
}

#[test]
fn time_moves_for_lifetimes_locks_timeouts_and_the_rest_of_a_pipeline() {
    let dir = TempDir::new().unwrap();
    let mut local = Local::start(&dir, &[]);
    let seconds = |local: &Local| {
        local.client(0).call(&["EVAL", "return 0 + redis.call('time')[1]", "0"]).unwrap().int().unwrap()
    };
    let began = seconds(&local);
    for line in [
        "SET brief 1 EX 3000",
        "SET lasting 1 EX 5000",
        "HSETEX h EX 3000 FIELDS 1 f 1",
        "ITEM.LOCK l 3000000 CREATE",
    ] {
        assert!(!local.client(0).line(line).unwrap().is_error(), "{line}");
    }
    let waits = [
        "BLPOP q 3000",
        "XREAD BLOCK 3000000 STREAMS s $",
        "BLPOP q 5000",
        "ITEM.LOCK l 1000 WAIT 9000000 CREATE",
    ];
    let [mut pop, mut read, mut patient, mut locker] = waits.map(|line| {
        let mut client = local.client(0);
        client.send(&Vec::from_iter(line.split(' '))).unwrap();
        client
    });
    eventually("they wait", || local.plain_reply(0, "INFO clients").contains("blocked_clients:4"));

    local.order("advance 3600000").unwrap();
    assert!((3600..4000).contains(&(seconds(&local) - began)));
    assert_eq!(
        [local.plain_reply(0, "EXISTS brief lasting"), local.plain_reply(0, "HEXISTS h f")],
        [":1", ":0"]
    );
    for timed_out in [pop.recv().unwrap(), read.recv().unwrap()] {
        assert!(timed_out.items().is_empty() && !timed_out.is_error(), "{timed_out}");
    }
    assert_eq!(locker.recv().unwrap().items().len(), 2);
    local.plain_reply(0, "RPUSH q job");
    assert_eq!(patient.recv().unwrap().items().len(), 2);

    pop.send_raw(b"DEBUG ADVANCE 3600000\r\nEXISTS lasting\r\n").unwrap();
    assert_eq!([(); 2].map(|()| pop.recv().unwrap().to_string()), ["+OK", ":0"]);
}

#[test]
fn wrong_orders_and_arguments_are_named() {
    let dir = TempDir::new().unwrap();
    let mut local = Local::start(&dir, &["--user", "app on >secret +@all"]);
    assert_eq!(local.plain_reply(0, "AUTH app secret"), "OK");
    let long = "x".repeat(1 << 20);
    for (line, cause) in
        [("advance", "number"), ("advance -1", "number"), (&long, "none of"), ("kill 0", "--nodes")]
    {
        assert!(local.order(line).unwrap_err().contains(cause), "{cause}");
    }
    assert!(local.plain_reply(0, "DEBUG ADVANCE -1").contains("cannot go back"));
    assert!(local.plain_reply(0, "DEBUG ADVANCE 9223372036854775807").contains("100 years"));

    let taken = local.access(0).1.port().to_string();
    let cases: [(&[&str], &str); 9] = [
        (&["--nodes", "0"], "--nodes"),
        (&["--shared"], "--shared <DIR>"),
        (&["--maxmemory", "much"], "maxmemory"),
        (&["--appendonly", "yes"], "`dir`"),
        (&["--daemonize", "yes"], "daemonize"),
        (&["-"], "standard input"),
        (&["--port", &taken], "in use"),
        (&["--nodes=3", "--port", &taken], "in use"),
        (&["--nodes=3", "--aclfile", "missing.acl"], "missing.acl"),
    ];
    for (args, cause) in cases {
        let error = refusal(&dir, args);
        assert!(error.contains(cause), "{args:?}: {error}");
    }
    assert_eq!(files_in(&dir), 0);
}

#[test]
fn with_a_directory_it_saves_its_data_or_says_that_it_could_not() {
    let dir = TempDir::new().unwrap();
    for (name, saving) in [("snapshot", ["--save", "3600 1"]), ("log", ["--appendonly", "yes"])] {
        fs::create_dir(dir.join(name)).unwrap();
        for count in [":1", ":2"] {
            let mut local = Local::start(&dir, &[["--dir", name], saving].concat());
            assert_eq!(local.plain_reply(0, "INCR k"), count);
            assert!(local.close());
        }
    }
    let mut local = Local::start(&dir, &["--dir", "snapshot", "--save", "3600 1"]);
    local.plain_reply(0, "INCR k");
    fs::remove_dir_all(dir.join("snapshot")).unwrap();
    assert!(!local.close());
    assert!(local.answer().is_err());
}

#[test]
fn with_a_certificate_the_free_ports_speak_tls() {
    let authority = Authority::new("local");
    authority.sign("node");
    for nodes in ["1", "2"] {
        let args = [
            "--tls-cert-file",
            "node.crt",
            "--tls-key-file",
            "node.key",
            "--tls-auth-clients",
            "no",
            "--nodes",
            nodes,
        ];
        let mut local = Local::start(authority.path("").as_ref(), &args);
        assert!(local.status["url"].as_str().unwrap().starts_with("rediss://"));
        let (password, address) = local.access(0);
        let mut client = Client::connect(tunnel(address, authority.client(None))).unwrap();
        assert_eq!(client.call(&["AUTH", password]).unwrap().to_string(), "+OK");
        assert!(local.close());
    }
}

#[test]
fn its_own_defaults_reach_neither_a_file_nor_a_user_that_is_open_to_all() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.join("users.acl"), "user app on >secret ~* +@all\n").unwrap();
    fs::write(dir.join("app.conf"), "aclfile users.acl\n").unwrap();
    let mut local = Local::start(&dir, &["app.conf"]);
    assert!(local.plain_reply(0, "DEBUG ADVANCE 1").contains("not allowed"));
    assert!(local.client(0).line("CONFIG REWRITE").unwrap().is_error());
    assert!(local.close());
    assert_eq!(fs::read_to_string(dir.join("app.conf")).unwrap(), "aclfile users.acl\n");
}

/// With `--port 0` and a Unix socket, the other ports need the password too.
#[test]
fn no_port_is_open_beside_a_unix_socket() {
    fn first_line(mut stream: impl Read + Write, request: &str) -> String {
        stream.write_all(format!("{request}\r\n").as_bytes()).unwrap();
        BufReader::new(stream).lines().next().unwrap().unwrap()
    }
    let dir = TempDir::new().unwrap();
    let start =
        |more: &[&str]| Local::start(&dir, &[&["--port", "0", "--unixsocket", "socket"], more].concat());
    let by_socket = |request: &str| first_line(UnixStream::connect(dir.join("socket")).unwrap(), request);
    let port = free_port().unwrap();
    let by_port = |request| first_line(TcpStream::connect(("127.0.0.1", port)).unwrap(), request);
    for (directive, value, request, refusal) in [
        ("--memcached-port", port.to_string(), "get k", "CLIENT_ERROR"),
        ("--sentinel-port", port.to_string(), "ACL LIST", "NOAUTH"),
        ("--admin-port", port.to_string(), "GET /api/keys HTTP/1.1\r\nHost: localhost\r\n", "401"),
        ("--cache", format!("pages db=1 port={port}"), "GET k", "NOAUTH"),
    ] {
        let mut local = start(&[directive, &value]);
        assert!(by_port(request).contains(refusal), "{directive}");
        let url = local.status["url"].as_str().unwrap();
        let (password, _) = url.strip_prefix("unix://:").unwrap().split_once('@').unwrap();
        assert_eq!(by_socket(&format!("AUTH {password}")), "+OK");
        assert!(local.close());
    }
    let _local = start(&[]);
    assert_eq!(by_socket(&format!("CONFIG SET port {port}")), "+OK");
    assert!(by_port("GET k").starts_with("-DENIED"));
}
