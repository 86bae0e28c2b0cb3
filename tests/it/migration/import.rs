//! REPLICAOF and `shoal compare`, against real servers under write load.

pub mod cluster;
mod eviction;
mod faults;
mod fields;
mod followers;
mod indexes;
mod modules;
mod newer;
mod restarts;
mod standby;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::{Server, TempDir, missing};

use crate::harness::asking::ask_node;
use crate::harness::cluster::{Cluster, SETTLES};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{self, text};
use crate::security::tls::Authority;

/// Changes of all types, most of which give another result if they are applied twice. `#` stands for the round, `%` for
/// a number that repeats. A server refuses those that it lacks.
const CHANGES: &[&str] = &[
    "INCR n%",
    "APPEND text% #",
    "RPUSH list% a# b#",
    "LMOVE list% moved% LEFT RIGHT",
    "BLPOP moved% 0.001",
    "SADD set% # x#",
    "SPOP set%",
    "SUNIONSTORE union set1 set2",
    "ZINCRBY zset 1.5 m%",
    "HINCRBYFLOAT hash% f 0.1",
    "INCRBYFLOAT float 0.1",
    "SET gone# v PX 5",
    "SETEX kept% 1000 #",
    "GETEX kept% EX 2000",
    "PFADD hll #",
    "PFCOUNT hll",
    "XGROUP CREATE stream group 0 MKSTREAM",
    "XADD stream MAXLEN ~ 50 * f #",
    "XADD stream NOMKSTREAM MINID ~ 0 LIMIT 10 * limit #",
    "XTRIM stream LIMIT 200 MAXLEN ~ 40",
    "XREADGROUP GROUP group c% COUNT 1 STREAMS stream >",
    "XAUTOCLAIM stream group other 0 0 COUNT 1",
    "XADD once IDMP producer id# * f #",
    "XADD once IDMP producer id# * again #",
    "XADD once IDMPAUTO producer * f #",
    "HSET fields f% #",
    "HEXPIRE fields 1000 FIELDS 1 f%",
    "HSETEX fields PX 5 FIELDS 1 short #",
    "HGETDEL fields FIELDS 1 f1",
    "HSETEX brief% PX 2 FIELDS 2 a # b #",
    "HSET brief% kept #",
    "HEXPIRE brief1 1000 FIELDS 2 a kept",
    "HPERSIST brief1 FIELDS 2 b kept",
    "HINCRBY brief1 count 1",
    "EXPIRE brief2 1000 NX",
    "HDEL brief2 a b kept",
    "COPY brief3 brief-copy REPLACE",
    "HINCRBY brief-copy a 1",
    "MSETEX 2 a% # b% # EX 1000",
    "MULTI",
    "DECR left",
    "INCR right",
    "SELECT 3",
    "INCR n%",
    "SELECT 0",
    "EXEC",
    "EVAL \"redis.call('incr', KEYS[1]); redis.call('rpush', 'scripted', ARGV[1])\" 1 script% #",
    "COPY n% copy% DB 5 REPLACE",
    "INCR rounds",
];

/// Starts a source; `None` if the program is not installed.
fn source(program: &str, args: &[&str]) -> Option<Server> {
    let args = [&["--repl-diskless-sync-delay", "0"], args].concat();
    match Server::like_redis(program, &args) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            missing(program);
            None
        }
        started => Some(started.expect("it starts")),
    }
}

fn read(server: &Server, line: &str) -> String {
    text(&server.connect().line(line).expect("a reply"))
}

/// A field of INFO; empty if there is none.
fn info(server: &Server, field: &str) -> String {
    let all = read(server, "INFO");
    all.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap_or_default().to_string()
}

fn log(node: &Server) -> String {
    std::fs::read_to_string(node.dir().join("log")).unwrap_or_default()
}

/// Waits until a `field` of the node's INFO contains `part`.
fn await_info(node: &Server, field: &str, part: &str) {
    await_that(node, &format!("{field}: {part}"), || info(node, field).contains(part));
}

fn await_that(node: &Server, what: &str, mut holds: impl FnMut() -> bool) {
    let until = Instant::now() + SETTLES / 2;
    while !holds() {
        assert!(Instant::now() < until, "{what}: not soon:\n{}{}", read(node, "INFO replication"), log(node));
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn follow(node: &Server, source: &Server) {
    assert_eq!(ask_node(node, &format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port())), "+OK");
}

fn cut_over(node: &Server) {
    let mut client = node.connect();
    client.send(&["REPLICAOF", "NO", "ONE"]).expect("sent");
    let reply = client.recv_within(SETTLES).expect("a reply").map(|reply| reply.to_string());
    assert_eq!(reply.as_deref(), Some("+OK"), "{}", log(node));
    assert!(!log(node).contains("incomplete"), "{}", log(node));
}

/// The exit code and the output of `shoal compare`.
fn compare(args: &[&str]) -> (Option<i32>, String) {
    let output = harness::command().arg("compare").args(args).output().expect("it runs");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn assert_same(source: &Server, node: &Server) {
    let (code, said) = compare(&[&source.resp_addr().to_string(), &node.resp_addr().to_string()]);
    assert!(code == Some(0) && !said.lines().any(|line| line.starts_with("0 keys")), "{said}{}", log(node));
}

/// A client that makes [`CHANGES`], round after round.
struct Load {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicI64>,
    thread: JoinHandle<()>,
}

impl Load {
    fn start(source: &Server) -> Load {
        let (stop, rounds, mut client) =
            (Arc::new(AtomicBool::new(false)), Arc::new(AtomicI64::new(0)), source.connect());
        let (stopped, done) = (Arc::clone(&stop), Arc::clone(&rounds));
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let round = done.load(Ordering::Relaxed);
                for change in CHANGES {
                    let line = change.replace('#', &round.to_string()).replace('%', &(round % 7).to_string());
                    client.line(&line).expect("a reply");
                }
                done.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        let load = Load { stop, rounds, thread };
        load.go_on();
        load
    }

    /// Waits for some more rounds.
    fn go_on(&self) {
        let wanted = self.rounds.load(Ordering::Relaxed) + 10;
        for round in wanted - 9..=wanted {
            harness::eventually("the load goes on", || self.rounds.load(Ordering::Relaxed) >= round);
        }
    }

    /// Stops writing; returns the number of rounds.
    fn stop(self) -> String {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("it ends");
        self.rounds.load(Ordering::Relaxed).to_string()
    }

    /// Stops writing, cuts over at once, and checks that nothing is lost or doubled.
    fn end(self, source: &Server, node: &Server) {
        let rounds = self.stop();
        cut_over(node);
        assert_eq!(read(node, "GET rounds"), rounds);
        assert_same(source, node);
    }
}

const LIBRARY: &str = "#!lua name=lib\n\
    redis.register_function{function_name='one', callback=function() return 1 end, flags={'no-writes'}}";

#[test]
fn one_node_follows_each_server_and_cuts_over() {
    for (program, diskless) in [("redis-server", "no"), ("redis-server-8", "yes"), ("valkey-server", "yes")] {
        let Some(source) = source(program, &["--repl-diskless-sync", diskless]) else { continue };
        source.connect().call(&["FUNCTION", "LOAD", LIBRARY]).expect("a reply");
        let (node, load) = (harness::node(&["--rename-command", "flushall", ""]), Load::start(&source));
        ask_node(&node, "SET old 1");
        follow(&node, &source);
        assert_eq!(ask_node(&node, "SET a 1"), "-READONLY You can't write against a read only replica.");
        assert!(ask_node(&node, "EVAL \"return redis.call('set', 'a', 1)\" 0").starts_with("-READONLY"));
        await_info(&node, "master_link_status", "up");
        assert_eq!([info(&node, "role"), info(&node, "slave_priority")], ["slave", "0"]);
        assert!(
            ask_node(&node, "ROLE").contains("connected")
                && read(&node, "CLUSTER STATUS").contains("following")
        );
        assert_eq!([ask_node(&node, "EXISTS old"), ask_node(&node, "FCALL one 0")], [":0", ":1"]);
        let mut subscriber = node.connect();
        subscriber.line("SUBSCRIBE news").expect("a reply");
        let mut client = source.connect();
        for line in
            ["SWAPDB 3 4", "PUBLISH news hello", "FUNCTION DELETE lib", "SELECT 5", "FLUSHDB", "SET last 1"]
        {
            client.line(line).expect("a reply");
        }
        assert_eq!(client.line("WAIT 1 9000").expect("a reply").int(), Some(1), "{program}: {}", log(&node));
        assert!(subscriber.recv().expect("a message").to_string().contains("hello"));
        assert!(ask_node(&node, "FCALL one 0").contains("not found"));
        load.go_on();
        load.end(&source, &node);
        assert_eq!([ask_node(&node, "SET a 1"), info(&node, "role")], ["+OK", "master"]);
    }
}

#[test]
fn three_nodes_follow_and_any_of_them_cuts_over() {
    let Some(source) = source("redis-server-8", &[]) else { return };
    let (cluster, load) = (Cluster::start_with(3, &[LONG_LEASE]), Load::start(&source));
    follow(&cluster.nodes[1], &source);
    for node in &cluster.nodes {
        assert!(ask_node(node, "SET a 1").starts_with("-READONLY"));
        await_info(node, "master_link_status", "up");
        assert!(read(node, "CLUSTER STATUS").contains("following: offset"));
    }
    load.go_on();
    load.end(&source, &cluster.nodes[2]);
    assert!(cluster.nodes.iter().all(|node| ask_node(node, "SET a 1") == "+OK"));
}

/// A command that was run at the source before a key expired must find the key here, at its copies too, however late
/// it arrives.
#[test]
fn keys_expire_only_when_the_source_says_so() {
    let Some(source) = source("redis-server", &[]) else { return };
    let mut cluster = Cluster::start(3);
    let key = harness::cluster::key_at(&cluster.nodes[2], "k");
    follow(&cluster.nodes[0], &source);
    await_info(&cluster.nodes[0], "master_link_status", "up");
    let mut client = source.connect();
    harness::cluster::signal(&cluster.nodes[0], "STOP");
    for line in [
        "MULTI",
        "SET % 1 PX 1",
        "INCR %",
        "PERSIST %",
        "EXEC",
        "SET late 1 PX 100",
        "INCR late",
        "PERSIST late",
    ] {
        client.line(&line.replace('%', &key)).expect("a reply");
    }
    std::thread::sleep(Duration::from_millis(120));
    harness::cluster::signal(&cluster.nodes[0], "CONT");
    cut_over(&cluster.nodes[0]);
    drop(cluster.nodes.pop());
    assert_eq!(read(&cluster.nodes[0], &format!("GET {key}")), "2");
    assert_eq!(read(&cluster.nodes[0], "GET late"), read(&source, "GET late"));
}

#[test]
fn the_directives_log_in_over_tls_and_show_no_password() {
    let authority = Authority::new("authority");
    authority.sign("both");
    let (cert, key, ca) = (authority.path("both.crt"), authority.path("both.key"), authority.path("ca.crt"));
    let files = ["--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-ca-cert-file", &ca];
    let port = free_port().expect("a free port").to_string();
    let Some(source) = source("redis-server", &[&files[..], &["--tls-port", &port]].concat()) else { return };
    ask_node(&source, "ACL SETUSER mover on >s3cret ~* &* +@all");
    ask_node(&source, "SET k v");
    let login = ["--tls-replication", "yes", "--masteruser", "mover", "--masterauth", "s3cret-wrong"];
    let node = harness::node(&[&files[..], &login, &["--replicaof", "127.0.0.1", &port]].concat());
    await_info(&node, "shoal_import_error", "WRONGPASS");
    assert_eq!(ask_node(&node, "CONFIG SET masterauth s3cret"), "+OK");
    await_info(&node, "master_link_status", "up");
    let url = format!("rediss://mover:s3cret@localhost:{port}");
    let compared =
        compare(&["--cacert", &ca, "--cert", &cert, "--key", &key, &url, &node.resp_addr().to_string()]);
    assert_eq!(compared, (Some(0), "1 keys compared: 0 differ\n".into()));
    let (code, untrusted) = compare(&[&url, &node.resp_addr().to_string()]);
    assert_eq!(code, Some(2), "{untrusted}");
    assert!(
        ![log(&node), read(&node, "INFO everything"), read(&node, "CLUSTER STATUS"), untrusted]
            .concat()
            .contains("s3cret")
    );
}

#[test]
fn a_source_without_psync_is_scanned() {
    let Some(source) = source("redis-server", &["--rename-command", "psync", ""]) else { return };
    let node = harness::node(&[]);
    ask_node(&source, "DEBUG POPULATE 2000");
    follow(&node, &source);
    let mut client = source.connect();
    for round in 0..300 {
        client.line(&format!("DEL key:{round}")).and_then(|_| client.line("RPUSH list x")).expect("a reply");
    }
    await_info(&node, "master_link_status", "up");
    assert!(info(&node, "shoal_import_warning").contains("misses FLUSHALL"));
    // The events of these changes are lost.
    for line in
        ["MULTI", "CLIENT KILL TYPE pubsub", "DEL key:1000", "SELECT 2", "SET other 1 EX 1000", "EXEC"]
    {
        client.line(line).expect("a reply");
    }
    await_info(&node, "shoal_import_full_syncs", "2");
    client.line("INCR last").expect("a reply");
    cut_over(&node);
    assert_same(&source, &node);
}

#[test]
fn a_node_does_not_follow_itself() {
    let Some(mut host) = harness::disk::Host::new(&[]) else { return };
    let port = host.place.addr.port().to_string();
    host.args.extend(["--replicaof".into(), "127.0.0.1".into(), port.clone()]);
    host.start();
    let node = host.server();
    await_info(node, "role", "master");
    assert!(host.log().contains("--join"));
    assert!(ask_node(node, &format!("REPLICAOF 127.0.0.1 {port}")).contains("--join"));
    assert_eq!(ask_node(node, "SET a 1"), "+OK");
}

#[test]
fn compare_names_each_difference() {
    let Some(source) = source("redis-server", &[]) else { return };
    let node = harness::node(&[]);
    let run = |server: &Server, lines: &[&str]| {
        let mut client: Client = server.connect();
        lines.iter().for_each(|line| assert!(!client.line(line).expect("a reply").is_error(), "{line}"));
    };
    run(
        &source,
        &[
            "SADD same a b c",
            "HSET h f 1",
            "SET t 1 EX 100",
            "RPUSH l a b",
            "SET type 1",
            "ZADD z 1 a",
            "XADD s 1 f v",
        ],
    );
    run(
        &node,
        &[
            "SADD same c b a",
            "HSET h f 2",
            "SET t 1 EX 200",
            "RPUSH l b a",
            "SADD type 1",
            "ZADD z 2 a",
            "XADD s 1 f w",
        ],
    );
    source.connect().call(&["SET", "a\n\x1b", "1"]).expect("a reply");
    run(&node, &["SELECT 9", "SET extra 1"]);
    let (code, said) = compare(&[&format!("redis://{}", source.resp_addr()), &node.resp_addr().to_string()]);
    let lines: Vec<&str> = said.lines().map(|line| line.split(" in 9").next().unwrap_or_default()).collect();
    let expected = [
        r#"db 0 "a\n\x1b": missing in the target"#,
        r#"db 0 "h": the hash differs"#,
        r#"db 0 "l": the list differs"#,
        r#"db 0 "s": the stream differs"#,
        r#"db 0 "t": expires"#,
        r#"db 0 "type": a string in the source, a set in the target"#,
        r#"db 0 "z": the sorted set differs"#,
        r#"db 9 "extra": only in the target"#,
        "9 keys compared: 8 differ",
    ];
    assert_eq!((code, &lines[..]), (Some(1), &expected[..]));
    assert_eq!([compare(&["--help"]).0, compare(&["one"]).0], [Some(0), Some(2)]);
}

/// No key event tells of reading, claiming and acknowledging. Without that progress, finished jobs would be delivered again.
#[test]
fn consumer_groups_keep_their_progress_without_psync() {
    let Some(source) = source("redis-server", &["--rename-command", "psync", ""]) else { return };
    let (node, mut client) = (harness::node(&[]), source.connect());
    let mut run = |line: &str| assert!(!client.line(line).expect("a reply").is_error(), "{line}");
    run("SELECT 2");
    (1..=4).for_each(|id| run(&format!("XADD jobs {id} f v")));
    run("XGROUP CREATE jobs g 0");
    run("XGROUP CREATECONSUMER jobs g a");
    run("XGROUP CREATECONSUMER jobs g b");
    follow(&node, &source);
    await_info(&node, "master_link_status", "up");
    run("XREADGROUP GROUP g a COUNT 3 STREAMS jobs >");
    let mut reader = node.connect();
    reader.line("SELECT 2").expect("a reply");
    await_that(&node, "the group is polled", || {
        reader.line("XPENDING jobs g").expect("a reply").to_string().contains("3-0")
    });
    run("XACK jobs g 1");
    run("XCLAIM jobs g b 0 2");
    cut_over(&node);
    assert_same(&source, &node);
}

#[test]
fn compare_covers_functions() {
    let Some(source) = source("redis-server", &[]) else { return };
    let node = harness::node(&[]);
    for (server, own) in [(&source, "theirs"), (&node, "ours")] {
        for (name, result) in [("same", ""), ("changed", own), (own, "")] {
            let code = format!(
                "#!lua name={name}\nredis.register_function('{name}', function() return '{result}' end)"
            );
            assert!(!server.connect().call(&["FUNCTION", "LOAD", &code]).expect("a reply").is_error());
        }
    }
    let run = || compare(&[&source.resp_addr().to_string(), &node.resp_addr().to_string()]);
    let expected = [
        r#"library "changed": the code differs"#,
        r#"library "ours": only in the target"#,
        r#"library "theirs": missing in the target"#,
        "4 libraries compared: 3 differ",
        "0 keys compared: 0 differ\n",
    ];
    assert_eq!(run(), (Some(1), expected.join("\n")));
    ask_node(&source, "ACL SETUSER default -function");
    let (code, said) = run();
    assert!(code == Some(0) && said.starts_with("functions are not compared"), "{said}");
}

mod long {
    use super::*;

    #[test]
    fn moved_data_outlives_all_nodes_and_its_backup_loads_in_redis() {
        let Some(redis) = source("redis-server-8", &[]) else { return };
        let dirs = [(); 4].map(|()| TempDir::new().expect("a directory"));
        let places: Vec<Place> =
            dirs[..3].iter().map(|dir| Place::new(dir.to_path_buf()).expect("ports")).collect();
        let start = |(at, place): (usize, &Place)| {
            let mut command = harness::command();
            place.tell(&mut command);
            command.args(["--workers", "2", "--appendonly", "yes", "--appendfsync", "always"]);
            command.args([LONG_LEASE, "--rdb-dialect", "redis"]);
            if at > 0 {
                command.args(["--join", &places[0].addr.to_string()]);
            }
            Server::other(command, Some(place.addr), None).expect("it starts")
        };
        let start_all = || {
            let cluster = Cluster { nodes: places.iter().enumerate().map(start).collect() };
            cluster.settle(3);
            cluster
        };
        let (cluster, load) = (start_all(), Load::start(&redis));
        follow(&cluster.nodes[0], &redis);
        await_info(&cluster.nodes[1], "master_link_status", "up");
        load.go_on();
        load.end(&redis, &cluster.nodes[1]);
        cluster.nodes.iter().for_each(|node| harness::cluster::signal(node, "KILL"));
        drop(cluster);

        let cluster = start_all();
        await_that(&cluster.nodes[2], "the keys are served", || {
            ask_node(&cluster.nodes[2], "DBSIZE").starts_with(':')
        });
        assert_same(&redis, &cluster.nodes[2]);
        assert_eq!(info(&cluster.nodes[0], "role"), "master");
        let mut backup = std::process::Command::new("redis-cli");
        backup.args(["-p", &places[1].addr.port().to_string(), "--rdb"]).arg(dirs[3].join("dump.rdb"));
        assert!(backup.output().expect("it runs").status.success());
        let restored =
            source("redis-server-8", &["--dir", &dirs[3].display().to_string()]).expect("it is installed");
        await_info(&restored, "loading", "0");
        assert_same(&redis, &restored);
    }
}
