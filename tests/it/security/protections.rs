//! Settings that protect something are obeyed or refused, and never accepted without effect.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir, missing};

use crate::harness::asking::ask_node;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{self, BINARY, eventually, eventually_within};

fn title(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("it runs").trim_end_matches('\0').into()
}

#[test]
fn the_process_list_shows_no_arguments() {
    let node = harness::node(&["--masterauth", "hush", "--user", "app", "on", ">hush"]);
    assert_eq!(title(node.pid()), format!("{BINARY} {}", node.resp_addr()));
    let longer = "x".repeat(500);
    ask_node(&node, &("CONFIG SET proc-title-template {{{port}".to_string() + &longer));
    assert_eq!(title(node.pid()), format!("{{{}{longer}", node.resp_addr().port()));
    assert!(title(harness::node(&["--set-proc-title", "no"]).pid()).ends_with("\0--set-proc-title\0no"));

    ask_node(&node, "SAVE");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://:hush@{}", silent.local_addr().unwrap());
    for [tool, source] in [["compare", &url], ["restore", node.dir().join("dump.rdb").to_str().unwrap()]] {
        let mut child = harness::command().args([tool, source, &url]).spawn().unwrap();
        eventually("they are hidden", || title(child.id()) == format!("{BINARY} {tool}"));
        child.kill().and_then(|()| child.wait()).unwrap();
    }
}

/// The node gets a `/dev` of its own, so the machine's logger sees nothing.
#[test]
fn lines_reach_the_system_log() {
    if !Command::new("unshare").args(["-rm", "true"]).status().is_ok_and(|status| status.success()) {
        return missing("user namespaces");
    }
    let dev = TempDir::new().unwrap();
    let logger = UnixDatagram::bind(dev.join("log")).unwrap();
    logger.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let reader = std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        let mut lines = std::iter::from_fn(|| {
            let len = logger.recv(&mut bytes).ok()?;
            Some(String::from_utf8_lossy(&bytes[..len]).into_owned())
        });
        lines.find(|line| line.contains("marker"))
    });
    let addr = SocketAddr::from(([127, 0, 0, 1], free_port().unwrap()));
    let mut command = Command::new("unshare");
    command.args(["-rm", "sh", "-c", r#"mount --bind "$0" /dev && exec "$@""#]).arg(&*dev).arg(BINARY);
    command.args(["--port", &addr.port().to_string(), "--memcached-port", "0"]);
    command.args(["--syslog-enabled", "yes", "--syslog-ident", "cache", "--syslog-facility", "local3"]);
    let node = Server::other(command, Some(addr), None).expect("it starts");
    let script = r"redis.log(redis.LOG_DEBUG, 'quiet marker') redis.log(redis.LOG_WARNING, 'marker %s\n\0.')";
    node.connect().call(&["EVAL", script, "0"]).unwrap();
    let line = reader.join().unwrap().expect("a line");
    assert!(
        line.starts_with("<156>") && line.contains(&format!(r"cache[{}]: marker %s\n", node.pid())),
        "{line}"
    );
}

#[test]
fn what_cannot_be_enforced_is_refused() {
    let check = |line: &str| {
        harness::command().arg("--check-config").args(line.split(' ')).output().unwrap().status.success()
    };
    let node = harness::node(&[]);
    for (name, usual, other) in [
        ("socket-mark-id", "0", "7"),
        ("cluster-slave-no-failover", "no", "yes"),
        ("json.max-document-size", "0", "1mb"),
        ("ldap.servers", "", "ldap://directory"),
    ] {
        assert!(check(&format!("--{name} {usual}")) && !check(&format!("--{name} {other}")), "{name}");
        assert!(ask_node(&node, &format!("CONFIG SET {name} {other}")).starts_with("-ERR"), "{name}");
    }
    assert_eq!(ask_node(&node, "CONFIG SET aof-timestamp-enabled yes cluster-replica-no-failover no"), "+OK");
    for option in ["-k", "-e file", "-o drop_privileges", "-o sock_cookie_id=1", "-o ssl_min_version=4"] {
        assert!(!check(option), "{option}");
    }
    for option in ["-B ascii", "-B binary", "--aof-timestamp-enabled yes", "--bind-source-addr 127.0.0.1"] {
        assert!(check(option), "{option}");
    }
    assert!(!check("--bind-source-addr 192.0.2.1"));
    assert!(check(
        "-B auto -o no_drop_privileges,ssl_min_version=tlsv1.2,ssl_ciphers=HIGH,read_buf_mem_limit=64"
    ));
}

#[test]
fn a_follower_uses_its_source_address_and_serves_no_stale_data() {
    let source = harness::node(&[]);
    ask_node(&source, "SET k v");
    let node = harness::node(&["--replica-serve-stale-data", "no", "--bind-source-addr", "127.0.0.7"]);
    ask_node(&node, &format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port()));
    eventually_within(Duration::from_secs(60), "it follows", || {
        let reply = ask_node(&node, "GET k");
        assert!(reply.starts_with("-MASTERDOWN") || reply == "\"v\"", "{reply}");
        reply == "\"v\""
    });
    assert!(ask_node(&source, "CLIENT LIST").contains(" addr=127.0.0.7:"));
    let mut queued = node.connect();
    assert!(["MULTI", "GET k"].iter().all(|line| !queued.line(line).unwrap().is_error()));
    drop(source);
    eventually("the link is down", || ask_node(&node, "GET k").starts_with("-MASTERDOWN"));
    assert!(queued.line("EXEC").unwrap().to_string().contains("MASTERDOWN"));
    for (line, start) in [
        ("SET k w", "-READONLY"),
        ("PING", "-MASTERDOWN"),
        ("SCAN 0", "-MASTERDOWN"),
        ("EVAL 'return 1' 0", "-MASTERDOWN"),
        (r##"EVAL "#!lua flags=no-writes,allow-stale\nreturn 1" 0"##, ":1"),
        (
            r##"EVAL "#!lua flags=no-writes,allow-stale\nreturn redis.call('get','k')" 0"##,
            "-ERR Can not execute",
        ),
    ] {
        assert!(ask_node(&node, line).starts_with(start), "{line}: {}", ask_node(&node, line));
    }
    assert!(node.connect_memcached().line("get k").unwrap().starts_with("SERVER_ERROR MASTERDOWN"));
    let mut binary = memcache_binary::Client::connect(node.memcached_addr()).unwrap();
    assert_eq!(binary.exchange(&Packet::request(0, b"", b"k", b"").bytes()).unwrap()[0].status, 0x86);
    ask_node(&node, "CONFIG SET replica-serve-stale-data yes");
    assert_eq!(ask_node(&node, "GET k"), "\"v\"");
}

#[test]
fn keys_are_logged_only_if_asked() {
    let node = harness::node(&[]);
    // Once it answers, it has looked for a file to start from.
    assert_eq!(ask_node(&node, "PING"), "+PONG");
    fs::write(node.dir().join("dump.rdb"), b"REDIS0004\x00\x04hush\x01v\x00\x04hush\x01w\xff").unwrap();
    for hides in ["yes", "no"] {
        ask_node(&node, &format!("CONFIG SET hide-user-data-from-log {hides}"));
        ask_node(&node, "DEBUG RELOAD NOSAVE");
        let log = fs::read_to_string(node.dir().join("log")).unwrap();
        assert!(
            log.contains("key *redacted* is there twice") && log.contains("hush") == (hides == "no"),
            "{log}"
        );
    }
}

#[test]
fn the_slow_log_keeps_no_more_than_allowed() {
    let node = harness::node(&[]);
    ask_node(
        &node,
        "CONFIG SET slowlog-log-slower-than 0 slowlog-entry-max-argc 3 slowlog-entry-max-string-len 3",
    );
    ask_node(&node, "SET token hush NX");
    assert!(
        ask_node(&node, "SLOWLOG GET")
            .contains(r#"["SET" "tok... (2 more bytes)" "... (2 more arguments)"]"#)
    );
}

#[test]
fn a_failing_command_in_a_log_of_redis_stops_the_start_if_asked() {
    let dir = TempDir::new().unwrap();
    let commands = [["SET", "k", "v"], ["LPUSH", "k", "v"]].map(|words| shoal_testkit::resp::encode(&words));
    fs::write(dir.join("appendonly.aof"), commands.concat()).unwrap();
    let mut command = Command::new("timeout");
    command.args(["30", BINARY, "--port", &free_port().unwrap().to_string(), "--memcached-port", "0"]);
    command.args(["--appendonly", "yes", "--propagation-error-behavior", "panic"]).current_dir(&*dir);
    assert!(
        String::from_utf8_lossy(&command.output().unwrap().stderr).contains("lpush fails here: WRONGTYPE")
    );
}

#[test]
fn a_limited_user_speaks_the_binary_protocol() {
    let node = harness::node(&[
        "--requirepass",
        "other",
        "--user app on >word ~own:* %R~read:* +@all -@dangerous +info",
    ]);
    let mut stream = harness::raw(node.memcached_addr());
    for (opcode, extras, key, value, status) in [
        (0x21, 0, "PLAIN", "\0app\0word", 0),
        (0x01, 8, "own:1", "1", 0),
        (0x00, 0, "other", "", 0x20),
        (0x00, 0, "read:1", "", 1),
        (0x11, 8, "read:1", "1", 0x20),
        (0x0e, 0, "read:1", "1", 0x20),
        (0x04, 0, "read:1", "", 0x20),
        (0x05, 20, "read:1", "", 0x20),
        (0x1c, 4, "read:1", "", 0x20),
        (0x1d, 4, "read:1", "", 0x20),
        (0x08, 0, "", "", 0x20),
        (0x10, 0, "reset", "", 0x20),
        (0x0a, 0, "", "", 0),
        (0x00, 0, "own:1", "", 0),
    ] {
        stream
            .write_all(&Packet::request(opcode, &vec![0; extras], key.as_bytes(), value.as_bytes()).bytes())
            .unwrap();
        let mut header = [0; 24];
        stream.read_exact(&mut header).unwrap();
        stream.read_exact(&mut vec![0; header[11].into()]).unwrap();
        assert_eq!(header[7], status, "{opcode:#x} {key}");
    }
}

/// A script that has strayed before runs as a distributed transaction, which needs the check too.
#[test]
fn no_script_reads_stale_data_in_a_cluster() {
    let cluster = harness::cluster::Cluster::start_with(2, &[LONGEST_LEASE]);
    let (node, script) = (&cluster.nodes[0], "EVAL \"return redis.call('exists', 'k')\" 0");
    assert_eq!(ask_node(node, script), ":0");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    ask_node(node, "CONFIG SET replica-serve-stale-data no");
    ask_node(node, &format!("REPLICAOF 127.0.0.1 {}", silent.local_addr().unwrap().port()));
    cluster.await_that("the link is down", || ask_node(node, "GET k").starts_with("-MASTERDOWN"));
    assert!(ask_node(node, script).starts_with("-MASTERDOWN"));
}

#[test]
fn a_limit_below_the_queue_of_a_link_is_refused() {
    let node = harness::node(&["--cluster-link-sendbuf-limit", "1gb"]);
    for (limit, reply) in [("4mb", "+OK"), ("0", "+OK"), ("1mb", "queues 4mb")] {
        assert!(
            ask_node(&node, &format!("CONFIG SET cluster-link-sendbuf-limit {limit}")).contains(reply),
            "{limit}"
        );
    }
}

#[test]
fn writes_beyond_the_buffer_of_a_full_sync_wait_at_the_source() {
    let Ok(source) = Server::redis(&["--repl-diskless-sync-delay", "0", "--enable-debug-command", "yes"])
    else {
        return missing("redis-server");
    };
    assert_eq!(ask_node(&source, "DEBUG POPULATE 200000"), "+OK");
    let (node, patience) =
        (harness::node(&["--replica-full-sync-buffer-limit", "100kb"]), Duration::from_secs(120));
    ask_node(&node, &format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port()));
    eventually_within(patience, "the snapshot is cut", || {
        ask_node(&source, "INFO stats").contains("total_forks:1")
    });
    for nth in 0..8 {
        assert_eq!(ask_node(&source, &format!("SET later{nth} {}", "v".repeat(1 << 20))), "+OK");
    }
    eventually_within(patience, "it has loaded", || {
        let info = ask_node(&node, "INFO replication");
        if let Some((_, rest)) = info.split_once("state=loading,received=") {
            assert!(rest.split(',').next().unwrap().parse::<u64>().unwrap() < 2 << 20, "{info}");
        }
        info.contains("state=following")
    });
    eventually_within(patience, "it has all", || ask_node(&node, "DBSIZE") == ":200008");
    assert!(ask_node(&node, "INFO replication").contains("shoal_import_full_syncs:1"));
}

/// The slow log must also hide the password in `ACL DRYRUN user AUTH password`.
#[test]
fn no_log_or_monitor_shows_a_password_in_a_nested_or_mistyped_request() {
    let node = harness::node(&["--slowlog-log-slower-than", "0", "--loglevel", "debug"]);
    let mut client = node.connect();
    let mut monitor = node.connect();
    monitor.line("MONITOR").unwrap();
    for outer in [
        "",
        "ACL DRYRUN default",
        "COMMAND GETKEYS",
        "COMMAND GETKEYSANDFLAGS",
        "CLUSTER EACH ACL DRYRUN default",
    ] {
        for inner in [
            "AUTH hush",
            "AUHT hush",
            "'AUTH hush'",
            "HELLO 2 AUTH shop hush",
            "HELLO 2 shop hush",
            "ACL SETUSER shop >hush",
            "CONFIG SET masterauth hush",
            "CONFIG SET masterauth hush hush hush",
            "CONFIG SET maxmemory masterauth hush",
            "CONFIG SET 'masterauth hush' ''",
            "MIGRATE 127.0.0.1 1 missing 0 1 AUTH shop hush",
            "REPLICAOF redis://:hush@127.0.0.1 none",
            "SENTINEL SET mymaster auth-pass hush",
            "SENTINEL CONFIG SET sentinel-pass hush",
            "MODULE LOADEX ldap.so CONFIG password hush",
        ] {
            client.line(format!("{outer} {inner}").trim()).unwrap();
        }
    }
    let mut shown = ask_node(&node, "SLOWLOG GET -1");
    client.line("ECHO finished").unwrap();
    while !shown.contains("finished") {
        shown += &monitor.recv().unwrap().to_string();
    }
    shown += &fs::read_to_string(node.dir().join("log")).unwrap();
    assert!(shown.contains("DRYRUN") && !shown.contains("hush"), "{shown}");
}
