//! Tests of what administrators of the memcached port set and see: passwords, statistics, watchers.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::server::free_port;

use crate::clients::memcache::{Binary, Both};
use crate::harness;

/// The lines are those of memcached 1.6.45, except for times and numbers.
#[test]
fn watchers_see_events() {
    let mut both = Both::start(&["--maxmemory", "32mb", "--maxmemory-policy", "allkeys-lru"]);
    both.memcached("mg none\nwatch\nmg none", "EN\nERROR cannot pipeline other commands before watch\nEN");
    let watch = |topics: &str| {
        let mut watcher = harness::raw(both.node.memcached_addr());
        // Requests after `watch` are ignored.
        assert_eq!(first_line(&mut watcher, &format!("watch {topics}\r\nget k\r\n")), "OK");
        BufReader::new(watcher)
    };
    let next = |watcher: &mut BufReader<TcpStream>| {
        let mut line = String::new();
        watcher.read_line(&mut line).expect("a line");
        let is_own = |word: &&str| !["ts=", "gid=", "cfd=", "rport="].iter().any(|own| word.starts_with(own));
        line.split_whitespace().filter(is_own).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(first_line(&mut harness::raw(both.node.memcached_addr()), "watch nonsense\r\n"), "ERROR");
    let (mut fetchers, mut mutations) = (watch("fetchers"), watch("mutations evictions"));
    let (mut deletions, mut connections) = (watch("deletions"), watch("connevents"));
    both.memcached("set k,1 5 100 3\nbar", "STORED");
    both.memcached("get k,1 none", "VALUE k,1 5 3\nbar\nEND");
    both.memcached("add k,1 0 0 1\n1", "NOT_STORED");
    both.memcached("cas none 0 0 1 9\n1", "NOT_FOUND");
    both.memcached("append k,1 0 0 1\n!", "STORED");
    both.memcached("delete k,1\ndelete k,1\nmd k,1", "DELETED\nNOT_FOUND\nNF");
    both.memcached("ms k2 2\nab\nmd k2 I\nmd k2", "HD\nHD\nHD");
    assert_eq!(next(&mut deletions), "type=deleted key=k%2C1 cmd=delete clsid=1 size=4");
    assert_eq!(next(&mut deletions), "type=deleted key=k2 cmd=md clsid=1 size=2");
    for line in [
        "type=item_get key=k%2C1 status=not_found clsid=0 size=0",
        "type=item_get key=k%2C1 status=found clsid=1 size=3",
        "type=item_get key=none status=not_found clsid=0 size=0",
        "type=item_get key=k%2C1 status=found clsid=1 size=3",
        "type=item_get key=none status=not_found clsid=0 size=0",
        "type=item_get key=k%2C1 status=found clsid=1 size=3",
    ] {
        assert_eq!(next(&mut fetchers), line);
    }
    for line in [
        "type=item_store key=k%2C1 status=stored cmd=set ttl=100 clsid=1 size=3",
        "type=item_store key=k%2C1 status=not_stored cmd=add ttl=0 clsid=1 size=1",
        "type=item_store key=none status=not_found cmd=cas ttl=0 clsid=1 size=1",
        "type=item_store key=k%2C1 status=stored cmd=append ttl=0 clsid=1 size=4",
    ] {
        assert_eq!(next(&mut mutations), line);
    }
    assert_eq!(first_line(&mut harness::raw(both.node.memcached_addr()), "version\r\n"), "VERSION 1.6.45");
    assert_eq!(next(&mut connections), "type=conn_new rip=127.0.0.1 transport=tcp");
    assert_eq!(next(&mut connections), "type=conn_close rip=127.0.0.1 transport=tcp reason=normal");
    harness::raw(both.node.memcached_addr()).write_all(b"GET / HTTP/1.1\r\n").expect("sent");
    assert_eq!(next(&mut connections), "type=conn_new rip=127.0.0.1 transport=tcp");
    assert_eq!(next(&mut connections), "type=conn_close rip=127.0.0.1 transport=tcp reason=error");
    assert_eq!(both.stat("log_watchers"), 4);

    // The value exceeds the available buffer space.
    let value = "v".repeat(100_000);
    for i in 0..400 {
        both.memcached(&format!("set big{i} 0 0 100000\n{value}"), "STORED");
    }
    let evicted =
        std::iter::repeat_with(|| next(&mut mutations)).find(|line| line.starts_with("type=eviction"));
    let evicted = evicted.expect("it has no end");
    let is_whole = evicted.contains(" fetch=no ttl=-1 la=") && evicted.ends_with(" clsid=1 size=100000");
    assert!(is_whole, "{evicted}");
}

#[test]
fn slow_watchers_are_told_how_much_they_missed() {
    let mut both = Both::start(&[]);
    let mut watcher = harness::raw(both.node.memcached_addr());
    assert_eq!(first_line(&mut watcher, "watch fetchers\r\n"), "OK");
    // Far more events than the node and the sockets can buffer for the client.
    let keys = vec!["k".repeat(240); 100].join(" ");
    for _ in 0..600 {
        both.memcached(&format!("get {keys}"), "END");
    }
    let skipped = both.stat("log_watcher_skipped");
    assert!(skipped > 0);
    let (mut told, mut missed) = (60_000 - skipped, 0);
    let mut lines = BufReader::new(watcher).lines();
    while told > 0 || missed < skipped {
        if told == 0 {
            // The number of dropped events is reported with the next line that fits.
            thread::sleep(Duration::from_millis(200));
            both.memcached("get k", "END");
        }
        let line = lines.next().expect("it stays open").expect("a line");
        match line.strip_prefix("skipped=") {
            Some(count) => missed += count.parse::<u64>().expect("a number"),
            None => told -= 1,
        }
    }
    assert_eq!(missed, skipped);
}

#[test]
fn listening_sockets_are_listed_with_the_connections() {
    let mut both = Both::start(&["--bind", "127.0.0.1", "--workers", "2"]);
    let address = both.node.memcached_addr();
    // Each worker has its own socket.
    harness::eventually("both workers listen", || {
        let conns = both.memcached.line("stats conns").expect("an answer");
        let count = |text: &str| conns.matches(text).count();
        count(&format!(":addr tcp:{address}\r\n")) == 2
            && count(":state conn_listening\r\n") == 2
            && count(":addr") == 2 + count(":listen_addr")
    });
    both.memcached("verbosity 5", "OK");
    let settings = both.memcached.line("stats settings").expect("an answer");
    assert!(settings.contains("STAT verbosity 2\r\n"), "{settings}");
}

#[test]
fn the_crawler_is_the_housekeeping() {
    let mut both = Both::start(&[]);
    let setting = |both: &mut Both| {
        let all = both.memcached.line("stats settings").expect("an answer");
        all.lines().find_map(|line| line.strip_prefix("STAT lru_crawler ")).expect("a setting").to_owned()
    };
    both.memcached("lru_crawler disable\nlru_crawler crawl all", "OK\nCLIENT_ERROR lru crawler disabled");
    both.memcached("lru_crawler metadump all", "CLIENT_ERROR lru crawler disabled");
    assert_eq!(setting(&mut both), "no");
    both.redis("SET k v PX 1", "+OK");
    thread::sleep(Duration::from_millis(500));
    both.redis("DBSIZE", ":1");
    both.memcached("lru_crawler enable\nlru_crawler crawl all", "OK\nOK");
    assert_eq!(setting(&mut both), "yes");
    harness::eventually("what is due is gone", || both.stat("crawler_reclaimed") == 1);
    both.redis("DBSIZE", ":0");
}

/// Sends a request and reads one line of the reply.
fn first_line(client: &mut TcpStream, request: &str) -> String {
    client.write_all(request.as_bytes()).expect("sent");
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        let mut byte = [0];
        client.read_exact(&mut byte).expect("an answer");
        line.push(byte[0]);
    }
    String::from_utf8_lossy(&line).trim_end().to_string()
}

#[test]
fn a_password_is_wanted_here_too() {
    let node = harness::node(&["--requirepass", "secret"]);
    let mut client = harness::raw(node.memcached_addr());
    let mut ask = |request: &str| first_line(&mut client, request);
    assert_eq!(ask("get k\r\n"), "CLIENT_ERROR unauthenticated");
    assert_eq!(ask("set k 0 0 1\r\nx\r\n"), "CLIENT_ERROR bad authentication token format");
    assert_eq!(ask("set k 0 0 13\r\ndefault wrong\r\n"), "CLIENT_ERROR authentication failure");
    assert_eq!(ask("version\r\n"), "CLIENT_ERROR unauthenticated");
    assert_eq!(ask("set k 0 0 22\r\ndefault secret garbage\r\n"), "CLIENT_ERROR authentication failure");
    // Whether a login succeeded is said even to those who want no reply.
    assert_eq!(ask("set k 0 0 14 noreply\r\ndefault secret\r\n"), "STORED");
    assert_eq!(ask("get k\r\n"), "END");
    assert!(node.connect_memcached().closes_after(b"quit\r\n").expect("no answer"));
    let mut redis = node.connect();
    redis.line("AUTH secret").expect("a reply");
    redis.line("ACL SETUSER carol on \">pass word\" ~* +get").expect("a reply");
    let mut carol = harness::raw(node.memcached_addr());
    assert_eq!(first_line(&mut carol, "set k 0 0 15\r\ncarol pass word\r\n"), "STORED");
    // Not even an error is a reply to `noreply`.
    assert_eq!(first_line(&mut carol, "set k 0 0 1 noreply\r\nx\r\nget k\r\n"), "END");
    assert_eq!(first_line(&mut carol, "set k 0 0 1\r\nx\r\n"), "CLIENT_ERROR permission denied");
}

/// Otherwise strangers could make the node keep 8 MB for each connection.
#[test]
fn unauthenticated_clients_cannot_send_long_lines() {
    let node = harness::node(&["--requirepass", "secret"]);
    let line = format!("get {}", "x ".repeat(2000));
    assert!(node.connect_memcached().closes_after(line.as_bytes()).expect("no answer"));
}

/// `memcached-auth-file` protects only the memcached port, like the corresponding option of memcached.
#[test]
fn a_file_says_who_may_come_in() {
    let mut both = Both::start(&[]);
    // New connections must authenticate.
    both.memcached("version", "VERSION 1.6.45");
    let file = both.node.dir().join("users");
    let set = format!("CONFIG SET memcached-auth-file {}", file.display());
    let error = both.redis.line(&set).expect("a reply").to_string();
    assert!(error.contains("cannot read") || error.contains("No such file"), "{error}");
    std::fs::write(&file, "nonsense\n").expect("written");
    let error = both.redis.line(&set).expect("a reply").to_string();
    assert!(error.contains("line 1 is not user:password"), "{error}");
    both.redis("CONFIG GET memcached-auth-file", "[\"memcached-auth-file\" \"\"]");
    assert_eq!(first_line(&mut harness::raw(both.node.memcached_addr()), "version\r\n"), "VERSION 1.6.45");

    std::fs::write(&file, "foo:bar\nbaz:q:x\n").expect("written");
    both.redis(&set, "+OK");
    both.memcached("get k", "END");
    let (mut foo, mut baz, mut other) = (
        harness::raw(both.node.memcached_addr()),
        harness::raw(both.node.memcached_addr()),
        harness::raw(both.node.memcached_addr()),
    );
    assert_eq!(first_line(&mut foo, "get k\r\n"), "CLIENT_ERROR unauthenticated");
    assert_eq!(first_line(&mut foo, "version\r\n"), "CLIENT_ERROR unauthenticated");
    assert_eq!(first_line(&mut foo, "set k 0 0 7\r\nfoo baz\r\n"), "CLIENT_ERROR authentication failure");
    assert_eq!(
        first_line(&mut foo, "set k 0 0 11\r\ndefault any\r\n"),
        "CLIENT_ERROR authentication failure"
    );
    assert_eq!(first_line(&mut foo, "set k 0 0 7\r\nfoo bar\r\n"), "STORED");
    assert_eq!(first_line(&mut foo, "set k 0 0 2\r\nhi\r\n"), "STORED");
    assert_eq!(first_line(&mut baz, "set k 0 0 7\r\nbaz q:x\r\n"), "STORED");
    assert_eq!(first_line(&mut baz, "mg k v\r\n"), "VA 2");
    both.redis("GET k", "\"hi\"");
    assert_eq!(both.stat("auth_errors"), 2);

    // After the file is reloaded, authenticated connections stay logged in.
    std::fs::write(&file, "new:one\n").expect("written");
    both.redis(&set, "+OK");
    assert_eq!(first_line(&mut foo, "delete k\r\n"), "DELETED");
    assert_eq!(first_line(&mut other, "set k 0 0 7\r\nfoo bar\r\n"), "CLIENT_ERROR authentication failure");
    assert_eq!(first_line(&mut other, "set k 0 0 7\r\nnew one\r\n"), "STORED");
    // A rejected change does not affect the listener.
    let port = free_port().expect("a free port");
    let error =
        both.redis.line(&format!("CONFIG SET port {port} memcached-auth-file /none")).expect("a reply");
    assert!(error.to_string().contains("memcached-auth-file"), "{error}");
    both.node.connect();
    both.redis("CONFIG SET memcached-auth-file \"\"", "+OK");
    assert_eq!(first_line(&mut harness::raw(both.node.memcached_addr()), "version\r\n"), "VERSION 1.6.45");
}

#[test]
fn stats_count_what_was_done() {
    let mut both = Both::start(&[]);
    both.memcached("set a 0 0 1\n1\nget a b\nincr a 1", "STORED\nVALUE a 0 1\n1\nEND\n2");
    both.memcached("cas a 0 0 1 5\nx\ncas b 0 0 1 5\nx\ndelete b", "EXISTS\nNOT_FOUND\nNOT_FOUND");
    both.memcached("ms m 1\nx\nmg m v\nmd m x\nmd m\nme m", "HD\nVA 1\nx\nHD\nHD\nEN");
    for (name, expected) in [
        ("curr_items", 1),
        ("total_items", 3),
        ("cmd_get", 3),
        ("cmd_set", 4),
        ("cmd_meta", 1),
        ("get_hits", 2),
        ("get_misses", 1),
        ("incr_hits", 1),
        ("cas_badval", 1),
        ("cas_misses", 1),
        ("delete_hits", 2),
        ("delete_misses", 1),
        ("threads", 2),
        ("evictions", 0),
    ] {
        assert_eq!(both.stat(name), expected, "{name}");
    }
    both.memcached("stats reset", "RESET");
    assert_eq!((both.stat("cmd_get"), both.stat("curr_items")), (0, 1));
    let info = both.redis.line("INFO stats").expect("a reply").to_string();
    assert!(info.contains("keyspace_hits:"), "{info}");
}

#[test]
fn a_password_is_wanted_in_the_binary_protocol() {
    let node = harness::node(&["--requirepass", "secret"]);
    let answer = |status, value: &str| vec![(status, value.to_owned())];
    let connect = || {
        // Unauthenticated clients may not use the no-op that delimits replies, so the replies are counted.
        let stream = harness::raw(node.memcached_addr());
        move |packet: Packet| {
            (&stream).write_all(&packet.bytes()).expect("sent");
            let mut header = [0; 24];
            (&stream).read_exact(&mut header).expect("an answer");
            let mut body = vec![0; usize::from(header[11])];
            (&stream).read_exact(&mut body).expect("an answer");
            vec![(u16::from_be_bytes([header[6], header[7]]), String::from_utf8_lossy(&body).into_owned())]
        }
    };
    let ask = connect();
    assert_eq!(ask(Packet::request(0x0b, b"", b"", b"")), answer(0, "1.6.45"));
    assert_eq!(ask(Packet::request(0x20, b"", b"", b"")), answer(0, "PLAIN"));
    let refused = answer(0x20, "Auth failure.");
    for (mechanism, credentials) in
        [("PLAIN", &b"\0default\0wrong"[..]), ("PLAIN", b"default"), ("CRAM-MD5", b"\0default\0secret")]
    {
        assert_eq!(ask(Packet::request(0x21, b"", mechanism.as_bytes(), credentials)), refused);
    }
    assert_eq!(ask(Packet::request(0x22, b"", b"PLAIN", b"x")), refused);
    let right = Packet::request(0x21, b"", b"PLAIN", b"\0default\0secret");
    assert_eq!(ask(right), answer(0, "Authenticated"));
    assert_eq!(ask(Packet::request(0x01, &[0; 8], b"k", b"v")), answer(0, ""));
    let ask = connect();
    assert_eq!(ask(Packet::request(0x00, b"", b"k", b"")), refused);
}

#[test]
fn administrators_see_memcached_requests_too() {
    let node = harness::node(&[]);
    let mut admin = node.connect();
    admin.line("CONFIG SET slowlog-log-slower-than 0").expect("a reply");
    let mut monitor = node.connect();
    monitor.line("MONITOR").expect("a reply");
    let mut client = node.connect_memcached();
    assert_eq!(client.exchange(b"set k 0 0 5\r\nh\"llo\r\n").expect("a reply"), b"STORED\r\n");
    let shown = monitor.recv().expect("a line").to_string();
    assert!(shown.contains(r#"] "set" "k" "0" "0" "5" "h\"llo""#), "{shown}");
    let slow = admin.line("SLOWLOG GET 5").expect("a reply").to_string();
    assert!(slow.contains(r#"["set" "k" "0" "0" "5""#), "{slow}");
    // Requests of the binary protocol are shown in the words of the text protocol, except those with
    // passwords.
    let mut client = memcache_binary::Client::connect(node.memcached_addr()).expect("a running node");
    let set = Packet::request(0x01, &[0, 0, 0, 7, 0, 0, 0, 60], b"b", b"value");
    let authenticate = Packet::request(0x21, &[], b"PLAIN", b"\0default\0secret");
    let get = Packet::request(0x00, &[], b"b", b"");
    for packet in [set, authenticate, get] {
        client.exchange(&packet.bytes()).expect("an answer");
    }
    let mut shown = String::new();
    while !shown.contains(r#"] "get" "b""#) {
        shown += &monitor.recv().expect("a line").to_string();
    }
    assert!(shown.contains(r#"] "set" "b" "7" "60" "5" "value""#) && !shown.contains("secret"), "{shown}");
    let slow = admin.line("SLOWLOG GET 20").expect("a reply").to_string();
    assert!(slow.contains(r#"["set" "b" "7" "60" "5" "value"]"#), "{slow}");
    assert!(slow.contains(r#"["get" "b"]"#) && !slow.contains("secret"), "{slow}");
}

#[test]
fn flush_all_and_shutdown_are_settings() {
    let mut both = Both::start(&["--memcached-flush-all", "no"]);
    both.memcached("set k 0 0 1\nx", "STORED");
    both.memcached(
        "flush_all\nflush_all noreply\nget k",
        "CLIENT_ERROR flush_all not allowed\nVALUE k 0 1\nx\nEND",
    );
    let mut binary = Binary::connect(&both.node);
    assert_eq!(binary.exchange(0x08, b"", "", b""), vec![(0x20, "Auth failure.".to_owned())]);
    both.memcached(
        "shutdown\nshutdown x",
        "SERVER_ERROR: shutdown not enabled\nSERVER_ERROR: shutdown not enabled",
    );
    both.redis("CONFIG SET memcached-flush-all yes memcached-shutdown yes", "+OK");
    both.memcached("flush_all\nget k", "OK\nEND");
    let invalid = "CLIENT_ERROR invalid shutdown mode";
    both.memcached("shutdown x\nshutdown graceful now", &format!("{invalid}\n{invalid}"));
    assert!(both.memcached.closes_after(b"shutdown graceful\r\n").expect("no answer"));
    let ended = both.node.wait(Duration::from_secs(20)).expect("it ends");
    assert!(ended.success(), "{ended}");
}

/// memcached's test suite changes the clock of the server instead of waiting.
#[test]
fn the_clock_can_be_moved_where_debugging_is_allowed() {
    let mut both = Both::start(&["--enable-debug-command", "yes"]);
    both.memcached("set k 0 50 1\nx\ndebugtime 40\nget k", "STORED\nOK\nVALUE k 0 1\nx\nEND");
    both.memcached("debugtime 20\nget k", "OK\nEND");
    both.memcached("set k 0 50 1\nx\ndebugtime -60\nget k", "STORED\nOK\nVALUE k 0 1\nx\nEND");
    both.memcached("debugtime\ndebugtime x", "ERROR\nERROR");
    Both::start(&["--enable-debug-command", "no"]).memcached("debugtime 20", "ERROR");
}

/// `bytes` leaves out the memory of the node itself, and a connection that is sending a value is not reported as
/// reading commands.
#[test]
fn an_empty_node_has_no_bytes_and_who_sends_a_value_is_seen() {
    let mut both = Both::start(&[]);
    assert_eq!(both.stat("bytes"), 0);
    let mut sending = harness::raw(both.node.memcached_addr());
    assert_eq!(first_line(&mut sending, "version\r\nset k 0 0 1\r\n").split(' ').next(), Some("VERSION"));
    // Statistics become visible shortly after the reply.
    let mut looks = 0;
    let conns = loop {
        let conns = both.memcached.line("stats conns").expect("an answer");
        looks += 1;
        if conns.contains(":state conn_nread\r\n") || looks == 1000 {
            break conns;
        }
    };
    assert_eq!(conns.matches(":state conn_nread").count(), 1, "{conns}");
    assert_eq!(conns.matches(":state conn_parse_cmd").count(), 1, "{conns}");
    assert!(conns.contains(&format!(":listen_addr tcp:{}\r\n", both.node.memcached_addr())), "{conns}");
    assert_eq!(first_line(&mut sending, "x\r\n"), "STORED");
    assert!(both.stat("bytes") > 0);
}
