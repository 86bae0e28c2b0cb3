//! A member that loads its files forwards its clients' requests meanwhile.

use super::{KEYS, Three};
use crate::harness::asking::says;
use crate::harness::aspnet::{self, Site};
use crate::harness::disk::Host;
use crate::harness::{eventually, eventually_within, patiently};
use crate::scripting::scripts::pipeline;
use shoal_testkit::memcache_binary::{self, Packet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const LIBRARY: &str = "#!lua name=kit\nredis.register_function('answer', function() return 42 end)";
/// It holds its locks for longer than the others leave them to a node that is down.
const LONG_SCRIPT: &str =
    "EVAL \"for i = 1, 3000 do if redis.call('INCR', 'n' .. i % 9) > i then return 0 end end return 1\" 0";
/// The opcode of memcached's binary protocol.
const VERSION: u8 = 0x0b;
/// Loading takes minutes, until the test ends this delay.
const SLOWLY: [&str; 4] = ["--key-load-delay", "300000", "--loading-process-events-interval-bytes", "1024"];

fn spawn_slowly(host: &mut Host) {
    host.args.extend(SLOWLY.map(String::from));
    host.spawn();
    host.args.truncate(host.args.len() - SLOWLY.len());
}

fn is_loading(three: &Three, at: usize) -> bool {
    says(&mut three.connect(at), "INFO persistence").contains("\\nloading:1")
}

fn finish_loading(three: &Three, at: usize) {
    assert!(is_loading(three, at), "{}", three.logs());
    assert_eq!(says(&mut three.connect(at), "CONFIG SET key-load-delay 0"), "+OK");
    eventually_within(Duration::from_secs(60), "it has loaded", || !is_loading(three, at));
}

#[test]
fn a_cluster_that_starts_as_a_whole_says_loading() {
    let Some(mut three) = Three::start(&["--appendonly", "yes", "--appendfsync", "always"]) else { return };
    three.0.iter_mut().for_each(Host::kill);
    three.0.iter_mut().for_each(spawn_slowly);
    for at in 0..3 {
        for line in ["PING", "GET key1"] {
            assert!(says(&mut three.connect(at), line).starts_with("-LOADING"), "{line}");
        }
        let refused = three.0[at].server().connect_memcached().line("get key1").expect("a reply");
        assert!(refused.starts_with("SERVER_ERROR"), "{refused}");
    }
    (0..3).for_each(|at| finish_loading(&three, at));
    assert_eq!(three.existing(0), KEYS);
}

/// It refuses all keys, so a load balancer must send it no clients.
#[test]
fn a_member_that_cannot_forward_fails_health_checks_before_a_login() {
    let Some(mut three) = Three::start(&["--appendonly", "yes", "--appendfsync", "always"]) else { return };
    three.0[2].kill();
    spawn_slowly(&mut three.0[2]);
    assert_eq!(three.existing(2), KEYS);
    let memcached = three.0[2].server().memcached_addr();
    // The kit's clients would follow it with a request that needs the login.
    let send = |request: &[u8]| {
        let mut stream = TcpStream::connect(memcached).expect("it listens");
        stream.set_read_timeout(Some(Duration::from_secs(30))).expect("it is set");
        stream.write_all(request).expect("sent");
        BufReader::new(stream)
    };
    let version = || send(b"version\r\n").lines().next().expect("a reply").expect("text");
    let passes_binary = || {
        let mut header = [0; 8];
        send(&Packet::request(VERSION, b"", b"", b"").bytes()).read_exact(&mut header).expect("a reply");
        header[6..] == [0, 0]
    };
    assert!(version().starts_with("VERSION") && passes_binary());
    let ping = |three: &Three| says(&mut three.connect(2), "PING");
    assert_eq!(says(&mut three.connect(0), "ACL SETUSER default resetpass >secret"), "+OK");
    eventually("it asks for a login", || ping(&three).starts_with("-NOAUTH"));

    three.0[..2].iter_mut().for_each(Host::kill);
    eventually_within(Duration::from_secs(60), "it fails PING", || ping(&three).starts_with("-LOADING"));
    assert!(version().starts_with("SERVER_ERROR") && !passes_binary());
}

#[test]
fn a_node_without_a_cluster_asks_for_the_login_first() {
    let Some(mut host) = Host::new(&[]) else { return };
    let mut client = host.start();
    pipeline(&mut client, (0..KEYS).map(|nth| format!("SET key{nth} {nth}")));
    assert_eq!(says(&mut client, "SAVE"), "+OK");
    host.kill();
    host.args.extend(["--requirepass", "secret"].map(String::from));
    spawn_slowly(&mut host);
    let replies = pipeline(&mut host.server().connect(), ["PING", "AUTH secret", "PING"]);
    assert!(replies[0].starts_with("-NOAUTH") && replies[2].starts_with("-LOADING"), "{replies:?}");
}

mod long {
    use super::*;

    /// The others serve every key, so there is no reason to answer LOADING.
    #[test]
    fn requests_of_all_kinds_are_forwarded() {
        let Some(mut three) = Three::start(&["--appendonly", "yes"]) else { return };
        let mut other = three.connect(1);
        assert!(!other.call(&["FUNCTION", "LOAD", LIBRARY]).expect("a reply").is_error());
        assert_eq!(says(&mut other, "ACL SETUSER reader on >secret +get ~key*"), "+OK");
        // The founder leads, so the others are about to hold an election.
        three.0[0].kill();
        spawn_slowly(&mut three.0[0]);

        let (mut client, server) = (three.connect(0), three.0[0].server());
        let gets = pipeline(&mut client, (0..KEYS).map(|nth| format!("GET key{nth}")));
        assert_eq!(gets, Vec::from_iter((0..KEYS).map(|nth| format!("\"{nth}\""))), "{}", three.logs());
        for (line, reply) in [
            ("PING", "+PONG"),
            ("DBSIZE", ":600"),
            ("MSET a 1 b 2 c 3 d 4", "+OK"),
            ("MULTI", "+OK"),
            ("INCR a", "+QUEUED"),
            ("INCR b", "+QUEUED"),
            ("EXEC", "[:2 :3]"),
            ("EVAL \"return redis.call('INCR', KEYS[1]) + redis.call('INCR', 'd')\" 1 c", ":9"),
            ("EVAL \"return 7\" 0", ":7"),
            ("FCALL answer 0", ":42"),
            (LONG_SCRIPT, ":1"),
            ("KEYS key599", "[\"key599\"]"),
        ] {
            assert_eq!(patiently(&mut client, line).to_string(), reply, "{line}");
        }
        for line in ["SAVE", "CLUSTER STATUS", "CONFIG SET maxmemory-policy allkeys-lru"] {
            assert!(says(&mut client, line).starts_with("-LOADING"), "{line}");
        }
        let rights = pipeline(&mut three.connect(0), ["AUTH reader secret", "GET key1", "GET a"]);
        assert!(rights[..2] == ["+OK", "\"1\""] && rights[2].starts_with("-NOPERM"), "{rights:?}");

        let stored =
            server.connect_memcached().line("set item 0 0 1\r\nx\r\nget item key1").expect("a reply");
        assert_eq!(stored, "STORED\r\nVALUE item 0 1\r\nx\r\nVALUE key1 0 1\r\n1\r\nEND\r\n");
        let mut binary = memcache_binary::Client::connect(server.memcached_addr()).expect("it listens");
        assert_eq!(
            binary.exchange(&Packet::request(0, b"", b"item", b"").bytes()).expect("a reply")[0].value,
            b"x"
        );
        assert_eq!(Site::connect(aspnet::open_port(server)).put("session", 0, b"cart"), 200);

        let (mut subscriber, mut worker) = (three.connect(0), three.connect(0));
        says(&mut subscriber, "SUBSCRIBE news");
        worker.send(&["BLPOP", "jobs", "0"]).expect("sent");
        let mut hears = |text: &str| {
            for at in 0..3 {
                says(&mut three.connect(at), &format!("PUBLISH news {text}{at}"));
                let heard = subscriber.recv().expect("a message").to_string();
                assert!(heard.contains(&format!("{text}{at}")), "{heard}");
            }
        };
        hears("loading");

        // Its connections go on when it has become a member again.
        finish_loading(&three, 0);
        three.await_status(1, &["left to do: nothing", "0 with fewer"], 3);
        hears("back");
        assert_eq!(says(&mut client, "RPUSH jobs one"), ":1");
        assert_eq!(worker.recv().expect("a job").to_string(), "[\"jobs\" \"one\"]");
        assert_eq!(three.existing(0), KEYS);
    }

    /// Its keys must be filed as they were saved, although it forwards by the cluster's present sharding.
    #[test]
    fn its_copies_are_sound_although_the_sharding_has_changed() {
        let Some(mut three) = Three::start(&[]) else { return };
        let mut other = three.connect(1);
        assert_eq!(says(&mut other, "SAVE"), "+OK");
        three.0[2].kill();
        three.await_status(1, &["DOWN", "0 with fewer"], 2);
        let changes =
            ["CLUSTER REGION ADD 0 key1", "CACHE SET shop db=1 sharded=no", "SELECT 1", "SET price 5"];
        for (line, reply) in changes.iter().zip(pipeline(&mut other, changes)) {
            assert!(!reply.starts_with('-'), "{line}: {reply}");
        }
        spawn_slowly(&mut three.0[2]);
        assert_eq!(three.existing(2), KEYS);
        assert_eq!(pipeline(&mut three.connect(2), ["SELECT 1", "GET price"])[1], "\"5\"");

        // The others fall silent, and then nothing can be forwarded.
        three.0[..2].iter_mut().for_each(Host::kill);
        eventually("it refuses", || says(&mut three.connect(2), "PING").starts_with("-LOADING"));
        finish_loading(&three, 2);
        three.0[..2].iter_mut().for_each(Host::spawn);
        eventually_within(Duration::from_secs(60), "all keys are back", || three.existing(2) == KEYS);
    }

    /// The loading node must also tell members that are not on its disk which transactions it runs.
    #[test]
    fn a_member_that_has_joined_meanwhile_keeps_its_reservations() {
        let Some(mut three) = Three::start(&[]) else { return };
        assert_eq!(says(&mut three.connect(1), "SAVE"), "+OK");
        three.0[2].kill();
        three.await_status(1, &["DOWN", "0 with fewer"], 2);
        let Some(mut new) = Host::new(&["--join", &three.0[0].place.addr.to_string()]) else { return };
        new.spawn();
        three.0.push(new);
        three.await_status(1, &["left to do: nothing", "0 with fewer"], 3);

        spawn_slowly(&mut three.0[2]);
        assert_eq!(three.existing(2), KEYS);
        assert_eq!(says(&mut three.connect(2), LONG_SCRIPT), ":1", "{}", three.logs());
        assert!(is_loading(&three, 2), "{}", three.logs());
    }
}
