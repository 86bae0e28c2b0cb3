//! Snapshots of a lone node: their commands, what they hold, and who else can load them.

mod cluster;
mod faults;

use crate::harness::asking::says;
use crate::harness::cluster::signal;
use crate::harness::{eventually, node, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, TempDir};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const EXIT: Duration = Duration::from_secs(30);
const LIBRARY: &str =
    r##"FUNCTION LOAD "#!lua name=lib\nredis.register_function('answer', function() return 42 end)""##;
/// A Unix time in ms in the year 2100.
const LATE: &str = "4102444800000";

/// Writes keys of all types to databases 0 and 7, in their small and their large encodings.
const ALL_TYPES: &str = r#"
for _, len in ipairs{3, 1500} do
  for n = 1, len do
    local name = 'member ' .. n
    redis.call('RPUSH', 'list' .. len, name, n * 1000)
    redis.call('SADD', 'set' .. len, name)
    redis.call('SADD', 'ints' .. len, n * n)
    redis.call('HSET', 'hash' .. len, name, n)
    redis.call('ZADD', 'zset' .. len, n / 4, name)
    redis.call('XADD', 'stream' .. len, n .. '-1', 'field', name)
  end
  redis.call('SET', 'text' .. len, string.rep('again and ', len * 5))
  redis.call('XDEL', 'stream' .. len, '2-1')
  redis.call('XGROUP', 'CREATE', 'stream' .. len, 'group', '0')
  redis.call('XGROUP', 'CREATECONSUMER', 'stream' .. len, 'group', 'idle')
end
redis.call('ZADD', 'zset1500', 'inf', 'last')
redis.call('PFADD', 'estimate', 'a', 'b')
redis.call('SET', 'number', -70000, 'PXAT', ARGV[1])
redis.call('SELECT', 7)
redis.call('SET', '\0\255', '')
"#;

/// A field of INFO.
fn figure(client: &mut Client, name: &str) -> String {
    let info = text(&client.line("INFO").expect("a reply"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().into()
}

fn await_saved(client: &mut Client) {
    eventually("the snapshot is saved", || figure(client, "rdb_bgsave_in_progress") == "0");
}

/// Connects once `server` has loaded its data.
fn loaded(server: &Server) -> Client {
    let mut client = server.connect();
    eventually("the data is loaded", || !says(&mut client, "PING").starts_with("-LOADING"));
    client
}

fn node_in(dir: &Path, args: &[&str]) -> Server {
    node(&[&["--dir", &*dir.to_string_lossy()], args].concat())
}

/// Starts `program` in `dir`, if it is installed.
fn other_in(program: &str, dir: &Path) -> Option<Server> {
    match Server::like_redis(program, &["--dir", &dir.to_string_lossy()]) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            shoal_testkit::missing(program);
            None
        }
        started => Some(started.unwrap_or_else(|error| panic!("{program} does not load the file: {error}"))),
    }
}

fn directory() -> TempDir {
    TempDir::new().expect("a directory")
}

/// A `dbfilename` under which not even root can save: the name of its temporary file is too long.
fn unusable_name() -> String {
    "x".repeat(250)
}

fn files_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("a directory");
    entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into()).collect()
}

fn header(dir: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(dir.join("dump.rdb")).expect("a snapshot")[..9]).into()
}

fn write_all_types(client: &mut Client) {
    let done = client.call(&["EVAL", ALL_TYPES, "0", LATE]).expect("a reply");
    assert!(!done.is_error(), "{done}");
    assert_eq!(says(client, LIBRARY), r#""lib""#);
    assert!(!says(client, "XREADGROUP GROUP group reader COUNT 2 STREAMS stream1500 0").starts_with('-'));
    assert!(!says(client, "XREADGROUP GROUP group reader COUNT 2 STREAMS stream1500 >").starts_with('-'));
}

/// What tells whether the data of [`write_all_types`] is there.
fn contents(client: &mut Client) -> Vec<String> {
    let lines =
        ["DEBUG DIGEST", "PEXPIRETIME number", "FCALL answer 0", "XPENDING stream1500 group", "DBSIZE"];
    let replies = pipeline(client, lines);
    assert_eq!(replies[1..3], [format!(":{LATE}"), ":42".into()]);
    replies
}

/// Moves amounts between `ACCOUNTS` keys, in transactions and scripts, until `is_over`. The sum stays 0.
fn transfer(mut client: Client, seed: u64, is_over: &AtomicBool) {
    const SCRIPT: &str = "redis.call('DECRBY', KEYS[1], 7) redis.call('INCRBY', ARGV[1], 7)";
    let mut random = fastrand::Rng::with_seed(seed);
    while !is_over.load(Ordering::Relaxed) {
        let [from, to] = [(); 2].map(|()| format!("account:{}", random.usize(..ACCOUNTS)));
        let replies = match random.u8(..3) {
            0 => pipeline(&mut client, [format!("EVAL \"{SCRIPT}\" 1 {from} {to}")]),
            1 => pipeline(&mut client, ["MULTI", &format!("DECR {from}"), &format!("INCR {to}"), "EXEC"]),
            _ => pipeline(&mut client, ["MULTI", &format!("DECR {from}"), "HINCRBY vault amount 1", "EXEC"]),
        };
        assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
    }
}

const ACCOUNTS: usize = 300;

/// Creates the accounts. One of them is a field of a large hash.
fn open_accounts(client: &mut Client) {
    pipeline(client, (0..ACCOUNTS).map(|n| format!("SET account:{n} 0")));
    let fields: String = (0..5000).map(|n| format!(" field{n} {n}")).collect();
    assert_eq!(says(client, &format!("HSET vault amount 0{fields}")), ":5001");
}

/// Checks that the sum of the accounts is 0; returns whether anything has been moved.
fn audit(client: &mut Client) -> bool {
    let lines = (0..ACCOUNTS).map(|n| format!("GET account:{n}")).chain(["HGET vault amount".into()]);
    let amounts: Vec<i64> =
        pipeline(client, lines).iter().map(|reply| reply.trim_matches('"').parse().expect(reply)).collect();
    assert_eq!((amounts.iter().sum::<i64>(), says(client, "HLEN vault")), (0, ":5001".into()));
    amounts.iter().any(|amount| *amount != 0)
}

/// Calls `work` while a client of each of `nodes` transfers amounts.
fn amid_transfers(nodes: &[&Server], work: impl FnOnce()) {
    struct Over<'a>(&'a AtomicBool);
    impl Drop for Over<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _over = Over(is_over);
        for (seed, client) in nodes.iter().map(|node| node.connect()).enumerate() {
            scope.spawn(move || transfer(client, seed as u64, is_over));
        }
        let mut client = nodes[0].connect();
        eventually("amounts are moved", || says(&mut client, "HGET vault amount") != r#""0""#);
        work();
    });
}

#[test]
fn redis_and_valkey_load_a_snapshot_and_theirs_are_loaded() {
    for program in ["redis-server", "redis-server-8", "valkey-server"] {
        let dir = directory();
        let first = node_in(&dir, &[]);
        let mut client = first.connect();
        write_all_types(&mut client);
        let expected = contents(&mut client);
        assert_eq!((says(&mut client, "SAVE"), header(&dir)), ("+OK".into(), "REDIS0010".into()));
        let Some(other) = other_in(program, &dir) else { continue };
        let mut client = loaded(&other);
        assert_eq!(contents(&mut client), expected, "{program}");
        assert_eq!(pipeline(&mut client, ["FLUSHALL", "FUNCTION FLUSH"]), ["+OK", "+OK"]);
        write_all_types(&mut client);
        let expected = contents(&mut client);
        assert_eq!(
            pipeline(&mut client, ["CONFIG SET maxmemory-policy allkeys-lfu", "SAVE"]),
            ["+OK", "+OK"]
        );
        assert_eq!(contents(&mut loaded(&node_in(&dir, &[]))), expected, "{program}");
    }
}

#[test]
fn hash_fields_that_expire_are_saved_in_either_dialect() {
    let ask = ["HPEXPIRETIME small FIELDS 2 a b", "HPEXPIRETIME large FIELDS 2 a b"];
    let (long, expected) = ("x".repeat(100), [(); 2].map(|()| format!("[:{LATE} :-1]")));
    let write = |client: &mut Client| {
        for (key, value) in [("small", "1"), ("large", &long)] {
            let lines = [format!("HSET {key} a {value} b 2"), format!("HPEXPIREAT {key} {LATE} FIELDS 1 a")];
            assert_eq!(pipeline(client, lines), [":2", "[:1]"]);
        }
        assert_eq!(says(client, "SAVE"), "+OK");
    };
    for (dialect, program, version) in
        [("redis", "redis-server-8", "REDIS0012"), ("valkey", "valkey-server", "VALKEY080")]
    {
        let dir = directory();
        write(&mut node_in(&dir, &["--rdb-dialect", dialect]).connect());
        assert_eq!(header(&dir), version);
        let Some(other) = other_in(program, &dir) else { continue };
        let mut client = loaded(&other);
        assert_eq!(pipeline(&mut client, ask), expected);
        assert_eq!(says(&mut client, "FLUSHALL"), "+OK");
        write(&mut client);
        assert_eq!(pipeline(&mut loaded(&node_in(&dir, &[])), ask), expected);
    }
}

/// The sample of Redis 6.2 has ziplists and the first version of streams. Shoal's has the same keys, and its own fields.
#[test]
fn sample_files_open_whole() {
    for sample in ["redis-6.2.rdb", "shoal-1.rdb"] {
        let dir = directory();
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/samples");
        std::fs::copy(samples.join(sample), dir.join("dump.rdb")).expect("a sample");
        let node = node_in(&dir, &[]);
        let mut client = loaded(&node);
        for (line, expected) in [
            ("LRANGE list 0 -1", r#"["a" "1000" "c"]"#),
            ("HGETALL hash", r#"["f" "v"]"#),
            ("ZRANGE zset 0 -1 WITHSCORES", r#"["a" "1.5" "b" "inf"]"#),
            ("SMEMBERS ints", r#"["1" "70000"]"#),
            ("SMEMBERS set", r#"["a"]"#),
            ("XPENDING stream group", r#"[:1 "1-1" "1-1" [["reader" "1"]]]"#),
            ("STRLEN text", ":100"),
            ("PEXPIRETIME text", &format!(":{LATE}")),
            ("SELECT 7", "+OK"),
            ("GET number", r#""-5""#),
        ] {
            assert_eq!(says(&mut client, line), expected, "{sample}: {line}");
        }
        if sample == "shoal-1.rdb" {
            let lines = ["FCALL answer 0", "CONFIG GET sharded", "TAG.GET number"];
            assert_eq!(pipeline(&mut client, lines), [":42", r#"["sharded" "yes 7 no"]"#, r#"["odd"]"#]);
            let item = node.connect_memcached().line("mg item v f c").expect("a reply");
            assert_eq!(item, "VA 2 f99 c1234\r\nhi\r\n");
        }
    }
}

#[test]
fn mutated_sample_files_are_refused_or_sound() {
    let mut random = fastrand::Rng::with_seed(0x5eed);
    for sample in [&include_bytes!("../samples/redis-6.2.rdb")[..], include_bytes!("../samples/shoal-1.rdb")]
    {
        for _ in 0..1500 {
            // Without its checksum, a file may pass.
            let mut data = [&sample[..sample.len() - 8], &[0; 8]].concat();
            let at = random.usize(..data.len());
            data[at] = if random.bool() { random.u8(..) } else { random.u8(..30) };
            shoal::internals::store::rdb::file::check(&data);
        }
    }
}

#[test]
fn a_snapshot_is_of_the_instant_of_bgsave() {
    let dir = directory();
    let first = node_in(&dir, &["--rdb-key-save-delay", "1000000"]);
    let mut client = first.connect();
    write_all_types(&mut client);
    let expected = contents(&mut client);
    assert_eq!(says(&mut client, "BGSAVE"), "+Background saving started");
    assert_eq!(pipeline(&mut client, ["BGSAVE", "SAVE"]), ["-ERR Background save already in progress"; 2]);
    assert_eq!(pipeline(&mut client, ["BGSAVE CANCEL"]), ["+Background saving cancelled"]);
    await_saved(&mut client);
    assert!(files_in(&dir).is_empty());

    let lines = ["CONFIG SET rdb-key-save-delay 50000", "BGSAVE"];
    assert_eq!(pipeline(&mut client, lines), ["+OK", "+Background saving started"]);
    let changes = [
        "LPOP list1500 700",
        "SPOP set1500 5",
        "HDEL hash1500 \"member 1\"",
        "HSET hash3 new 1",
        "ZPOPMIN zset1500",
        "XADD stream1500 * a b",
        "XACK stream1500 group 1-1",
        "APPEND text1500 more",
        "SETRANGE text3 0 x",
        "INCR number",
        "PERSIST number",
        "RENAME ints1500 other",
        "PEXPIRE ints3 1",
        "SET new 1",
        "FUNCTION FLUSH",
        "SWAPDB 0 7",
        "FLUSHALL ASYNC",
        "SET list3 again",
    ];
    let replies = pipeline(&mut client, changes);
    assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
    await_saved(&mut client);
    assert_eq!(
        [figure(&mut client, "rdb_last_bgsave_status"), figure(&mut client, "rdb_saves")],
        ["ok", "1"]
    );
    assert_ne!(figure(&mut client, "rdb_changes_since_last_save"), "0");
    assert_eq!(contents(&mut loaded(&node_in(&dir, &[]))), expected);
}

#[test]
fn no_snapshot_holds_half_of_a_transaction() {
    let dir = directory();
    let first = node_in(&dir, &["--rdb-key-save-delay", "200"]);
    let mut client = first.connect();
    open_accounts(&mut client);
    amid_transfers(&[&first, &first], || {
        for _ in 0..3 {
            assert_eq!(says(&mut client, "SAVE"), "+OK");
            assert!(audit(&mut loaded(&node_in(&dir, &[]))));
        }
        assert_eq!(says(&mut client, "DEBUG RELOAD"), "+OK");
    });
    assert!(audit(&mut client));
}

#[test]
fn a_node_saves_as_it_stops_only_if_it_is_asked_to() {
    for (args, how, is_saved) in [
        (&[][..], "TERM", false),
        (&[], "SHUTDOWN", false),
        (&[], "SHUTDOWN SAVE", true),
        (&["--save", "900 1"], "TERM", true),
        (&["--save", "900 1"], "SHUTDOWN NOW", true),
        (&["--save", "900 1"], "SHUTDOWN NOSAVE", false),
        (&["--save", "900 1", "--shutdown-on-sigterm", "nosave"], "TERM", false),
        (&["--shutdown-on-sigint", "save"], "INT", true),
    ] {
        let dir = directory();
        let mut first = node_in(&dir, args);
        let mut client = first.connect();
        assert_eq!(says(&mut client, "SET key value"), "+OK");
        if how.starts_with("SHUTDOWN") {
            assert!(client.line(how).is_err())
        } else {
            signal(&first, how)
        }
        assert!(first.wait(EXIT).expect("it stops").success());
        assert_eq!(files_in(&dir), ["dump.rdb"][..is_saved.into()], "{args:?} {how}");
        if is_saved {
            assert_eq!(says(&mut loaded(&node_in(&dir, &[])), "GET key"), r#""value""#);
        }
    }
}

#[test]
fn rules_and_flushall_save_snapshots() {
    let dir = directory();
    let first = node_in(&dir, &["--save", "1 2", "--dbfilename", "other.rdb"]);
    let again = || says(&mut loaded(&node_in(&dir, &["--dbfilename", "other.rdb"])), "DBSIZE");
    let mut client = first.connect();
    let started = says(&mut client, "LASTSAVE");
    assert_eq!(says(&mut client, "MSET a 1 b 2"), "+OK");
    eventually("the rule is met", || says(&mut client, "LASTSAVE") != started);
    assert_eq!([again(), figure(&mut client, "rdb_changes_since_last_save")], [":2", "0"]);
    assert_eq!(pipeline(&mut client, ["CONFIG SET save \"900 1\"", "FLUSHALL"]), ["+OK", "+OK"]);
    assert_eq!(again(), ":0");
    let replies = pipeline(&mut client, ["MULTI", "BGSAVE", "SET c 3", "EXEC"]);
    assert_eq!(replies[3], "[+Background saving scheduled +OK]");
    eventually("it is saved", || figure(&mut client, "rdb_changes_since_last_save") == "0");
    assert_eq!(
        pipeline(&mut client, ["SET d 4", "DEBUG RELOAD NOSAVE", "KEYS *"]),
        ["+OK", "+OK", r#"["c"]"#]
    );
}

#[test]
fn an_embedded_node_has_its_data_when_it_has_started() {
    let dir = directory();
    let start = || {
        let mut config = shoal::config::Config::default();
        for (name, value) in
            [("port", "0"), ("memcached-port", "0"), ("save", "900 1"), ("dir", &dir.to_string_lossy())]
        {
            config.set(name, value).expect("a directive");
        }
        shoal::Node::start(config)
    };
    for count in [":1", ":2"] {
        let node = start().expect("it starts");
        assert_eq!(says(&mut Client::over(node.connect().expect("a connection")), "INCR starts"), count);
        node.leave();
    }
    std::fs::write(dir.join("dump.rdb"), "REDIS0010").expect("room for it");
    assert!(start().is_err_and(|error| error.to_string().contains("at offset 9: unexpected end of file")));
}
