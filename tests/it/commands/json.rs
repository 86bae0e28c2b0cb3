//! JSON commands, where `transcripts/json.txt` has no reply of Redis to go by: limits, caches, replicas, and intended differences.

use crate::applications::messages::shapes::pipeline;
use crate::harness;
use crate::harness::asking::ask;
use crate::harness::cluster::{Cluster, key_at};
use shoal_testkit::resp::Client;

/// Sends requests, and checks how their replies begin. Single quotes in a reply stand for the double ones of JSON.
fn check(client: &mut Client, steps: &[(&str, &str)]) {
    for (line, expected) in steps {
        let reply = harness::patiently(client, line).to_string().replace("\\\"", "'");
        assert!(reply.starts_with(expected), "{line:.200}: {reply:.200}");
    }
}

#[test]
fn a_write_that_fails_for_one_match_changes_nothing() {
    let node = harness::node(&[]);
    check(
        &mut node.connect(),
        &[
            ("JSON.SET k $ [1,9223372036854775807,1,[1],[],[1]]", "+OK"),
            ("JSON.NUMINCRBY k $.* 1", "-ERR numeric overflow"),
            ("JSON.ARRINSERT k $.* 1 0", "-ERR index out of bounds"),
            ("JSON.MSET k $ [] k $[0] 1", "-ERR array index out of range"),
            ("JSON.GET k", r#""[1,9223372036854775807,1,[1],[],[1]]""#),
        ],
    );
}

#[test]
fn what_redis_loses_or_refuses_works() {
    let node = harness::node(&[]);
    check(
        &mut node.connect(),
        &[
            ("JSON.SET k $ [511.75,0.5,1.5]", "+OK"),
            ("JSON.GET k", r#""[511.75,0.5,1.5]""#),
            ("JSON.NUMINCRBY k [1] 0.1", r#""0.6""#),
            ("JSON.DEL k $[0,0]", ":1"),
            (r#"JSON.MSET k $[0] {} k $[0].a '"x1"' k $[1] 0.9762551055929201"#, "+OK"),
            (r#"JSON.GET k '$[?(@.a=~"\\d")].a'"#, r#""['x1']""#),
            ("JSON.GET k [1] [0]", r#""{'[1]':0.9762551055929201,'[0]':{'a':'x1'}}""#),
            ("JSON.SET k $ [[1,2],2,3]", "+OK"),
            ("JSON.GET k $[?(@==$[0][*])]", r#""[2]""#),
            ("JSON.SET k $ [[1]]", "+OK"),
            ("JSON.CLEAR k $..*", ":2"),
            ("JSON.GET k", r#""[[]]""#),
        ],
    );
}

#[test]
fn no_write_nests_deeper_than_can_be_loaded() {
    let node = harness::node(&["--enable-debug-command", "yes"]);
    let (deep, too_deep) = ("[".repeat(126) + "[],{}" + &"]".repeat(126), "-ERR recursion limit exceeded");
    let inner = format!("k ${}", "[0]".repeat(125));
    check(
        &mut node.connect(),
        &[
            (&format!("JSON.SET k $ [{deep}]"), "-recursion limit exceeded"),
            (&format!("JSON.SET k $ {deep}"), "+OK"),
            (&format!("JSON.SET {inner}[0] [[]]"), too_deep),
            (&format!("JSON.MSET {inner}[1].a []"), too_deep),
            (&format!(r#"JSON.MERGE {inner}[1] '{{"a":[]}}'"#), too_deep),
            ("JSON.ARRAPPEND k $..* []", too_deep),
            ("JSON.ARRINSERT k $..* 0 {}", too_deep),
            (&format!("JSON.ARRAPPEND {inner}[0] 1"), "[:1]"),
            ("DEBUG RELOAD", "+OK"),
            (r#"EVAL "return #redis.call('JSON.RESP', KEYS[1])" 1 k"#, ":2"),
        ],
    );
}

/// Valkey 9.1 with valkey-json wrote this dump. It is compressed, and has the numbers as they were sent.
#[test]
fn a_dump_of_valkey_is_restored() {
    let dump = b"\x07\x81E\xe2R8\xdf\x91,\x03\x05\xc36@j\x1f{\x22n\x22:[1E+2,0.10,1844\
        674407370955\x0d1616],\x22\xc3\xa9\x22:\x22ab\xe01\x01\x01\x22}\x00P\x00\
        \x98\xa6\x07b\x03\x178j";
    let node = harness::node(&[]);
    let mut client = node.connect();
    assert_eq!(client.call(&[&b"RESTORE"[..], b"k", b"0", dump]).expect("a reply").to_string(), "+OK");
    check(
        &mut client,
        &[("JSON.GET k n", r#""[100.0,0.1,1.8446744073709552e19]""#), (r#"JSON.STRLEN k '["é"]'"#, ":60")],
    );
}

#[test]
fn results_that_explode_are_refused() {
    let node = harness::node(&[]);
    let long = "x".repeat(1 << 20);
    check(
        &mut node.connect(),
        &[
            (&format!(r#"JSON.SET k $ '["{long}"{}]'"#, r#",[],"""#.repeat(10_000)), "+OK"),
            (&format!("JSON.GET k INDENT {long}"), "-OOM"),
            (&format!("JSON.GET k $[0{}]", ",0".repeat(10_000)), "-OOM"),
            (&format!(r#"JSON.SET k $.* '"{long}"'"#), "-OOM"),
            (&format!(r#"JSON.ARRAPPEND k $.* '"{long}"'"#), "-OOM"),
            (&format!(r#"JSON.STRAPPEND k $.* '"{long}"'"#), "-OOM"),
            (&format!("JSON.GET k $.{long}"), "-ERR the path is longer"),
            ("JSON.GET k $[1,2]", r#""[[],'']""#),
            ("JSON.SET k $ [[[]]]", "+OK"),
            (&format!("JSON.ARRAPPEND k $[0{0}][0{0}] 1", ",0".repeat(200)), "-ERR the path visits"),
        ],
    );
}

/// With a budget for each key or path, a request could run for a multiple of the limit before it is refused.
#[test]
fn the_paths_of_a_request_have_one_budget() {
    let node = harness::node(&[]);
    // Each lookup by position counts as many visits, so this takes little time.
    let (costly, refused) = (format!("$[{}0].x", "999,".repeat(50_000)), "-ERR the path visits");
    let array = |len| format!("[{}0]", "0,".repeat(len));
    let keys = Vec::from_iter((0..9).map(|n| format!("k{n} ")));
    let each = |rest: &str| String::from_iter(keys.iter().map(|key| format!("{key}{rest} ")));
    check(
        &mut node.connect(),
        &[
            (&format!("JSON.MSET {}", each(&format!("$ {}", array(200)))), "+OK"),
            (&format!("JSON.MGET k0 k1 {costly}"), r#"["[]" "[]"]"#),
            (&format!("JSON.MGET {} {costly}", each("")), refused),
            // A key that comes again is not searched again.
            (&format!("JSON.MGET {}{costly}", "k0 none k1 ".repeat(9)), r#"["[]" nil "[]" "[]" nil"#),
            ("JSON.MSET a $ [1] b $ [2,3]", "+OK"),
            ("JSON.MGET a b none b a a $[*]", r#"["[1]" "[2,3]" nil "[2,3]" "[1]" "[1]"]"#),
            (&format!("JSON.MSET {}", each(&costly.replace(".x", " 1"))), refused),
            (&format!("JSON.SET large $ {}", array(400_000)), "+OK"),
            ("JSON.GET large $[?(@>$[0])]", r#""[]""#),
            ("JSON.GET large $[?(@>$[:9999])]", refused),
        ],
    );
}

/// Neither their shape nor the number of their keys is a reason to refuse these.
#[test]
fn work_in_proportion_to_the_documents_is_not_refused() {
    let node = harness::node(&[]);
    // Lookups in a long array count as many visits, so these take little time.
    let row = format!("[{}0]", "0,".repeat(127));
    let rows = |count| format!("[{}]", vec![&*row; count].join(","));
    let any = format!("[?({})]", ["@[0]==1"; 100].join("||"));
    let each = |count, rest: &str| String::from_iter((0..count).map(|n| format!("k{n} {rest} ")));
    check(
        &mut node.connect(),
        &[
            (&format!("JSON.SET large $ {}", rows(6000)), "+OK"),
            (&format!("JSON.GET large ${any}"), r#""[]""#),
            ("JSON.DEL large $[?(@[0]<$[:100][0])]", ":0"),
            (&format!("JSON.SET uneven $ [{}{}0]", (rows(100) + ",").repeat(8), "0,".repeat(9000)), "+OK"),
            (&format!("JSON.GET uneven $[*]{any}"), r#""[]""#),
            (&format!("JSON.MSET {}", each(1000, &format!("$ {}", rows(6)))), "+OK"),
            (&format!("JSON.MGET {} ${any}", each(1000, "")), r#"["[]" "[]""#),
            (&format!("JSON.MSET {}", each(1000, &format!("${} 1", any.replace("1)", "0)")))), "+OK"),
            ("JSON.GET k999", r#""[1,1,1,1,1,1]""#),
            ("JSON.GET large $[?(@[0]<$[:500][0])]", "-ERR the path visits"),
        ],
    );
}

/// JSON.MGET with a costly path may take seconds, and must not hold its worker for that long.
#[test]
fn others_are_served_while_many_paths_are_evaluated() {
    let node = harness::node(&["--workers", "1"]);
    let mut slow = node.connect();
    let mut other = node.connect();
    let document = format!("[{}1]", "0,".repeat(20_000));
    let path = |nth: usize| format!("$[?({}@==1)]", format!("@=={}||", 10 + nth).repeat(20));
    let each = |words: &dyn Fn(usize) -> String| Vec::from_iter((0..10).map(words)).join(" ");
    for (request, reply, afterwards) in [
        (format!("JSON.MGET {} {}", each(&|nth| format!("k{nth}")), path(0)), "[1]", "[5,1]"),
        (format!("JSON.GET k0 {}", each(&path)), "[1]", "[5,1]"),
        // Its result is outdated by then, and must not undo the other write.
        (format!("JSON.MSET {}", each(&|nth| format!("k{nth} {} 2", path(0)))), "+OK", "[5,2]"),
    ] {
        harness::eventually("another client writes amid the request", || {
            ask(&mut other, &format!("JSON.MSET {}", each(&|nth| format!("k{nth} $ {document}"))));
            ask(&mut other, "SET steps 0");
            slow.send_raw(&pipeline(&["INCR steps", &request, "INCR steps"])).expect("sent");
            harness::eventually("it has begun", || ask(&mut other, "INCRBY steps 0").int() != Some(0));
            ask(&mut other, "JSON.SET k0 $[0] 5");
            let was_amid = ask(&mut other, "INCRBY steps 0").int() == Some(1);
            let replies = [(); 3].map(|()| {
                slow.recv_within(std::time::Duration::from_secs(120))
                    .expect("it stays open")
                    .expect("a reply")
                    .to_string()
            });
            assert!(replies[1].contains(reply), "{replies:?}");
            assert_eq!(harness::text(&ask(&mut other, "JSON.GET k0 $[0,-1]")), afterwards);
            was_amid
        });
    }
}

/// A search cannot be interrupted, and may take seconds for a megabyte.
#[test]
fn a_large_regular_expression_searches_no_long_string() {
    let node = harness::node(&[]);
    check(
        &mut node.connect(),
        &[
            (&format!(r#"JSON.SET k $ '["{}ann@"]'"#, "a ".repeat(20_000)), "+OK"),
            (r#"JSON.STRLEN k '$[?(@=~"[a-z]{1,255}@")]'"#, "[:40004]"),
            (&format!(r#"JSON.SET k $ '["{}"]'"#, "a".repeat(1_000_000)), "+OK"),
            (r#"JSON.STRLEN k '$[?(@=~"a{1000}b")]'"#, "-ERR the path visits"),
        ],
    );
}

#[test]
fn a_logged_write_is_replayed_although_its_path_would_be_refused() {
    let dir = shoal_testkit::TempDir::new().expect("a directory");
    let set = format!("JSON.SET k $[0{0}][0{0}] 1", ",0".repeat(200));
    let log = ["JSON.SET k $ [[0]]", &set]
        .map(|line| shoal_testkit::resp::encode(&Vec::from_iter(line.split(' '))));
    std::fs::write(dir.join("appendonly.aof"), log.concat()).expect("written");
    let node = harness::node(&["--dir", &dir.to_string_lossy(), "--appendonly", "yes"]);
    let mut client = node.connect();
    harness::eventually("it has loaded", || crate::commands::keyspace::info(&mut client, "loading") == 0);
    check(&mut client, &[("JSON.GET k", r#""[[1]]""#), (&set, "-ERR the path visits")]);
}

#[test]
fn documents_follow_the_rules_of_caches_tags_and_users() {
    let node = harness::node(&[]);
    check(
        &mut node.connect(),
        &[
            ("CACHE SET c db=1 ttl=1h tombstone=1h", "+OK"),
            ("SELECT 1", "+OK"),
            ("JSON.SET k $ {}", "+OK"),
            ("PERSIST k", ":1"),
            ("TAG.SET k t", ":1"),
            ("JSON.SET k $.a 1", "+OK"),
            ("TAG.GET k", r#"["t"]"#),
            ("JSON.SET k $ {}", "+OK"),
            ("TAG.GET k", "[]"),
            ("JSON.DEL k", ":1"),
            ("JSON.SET k $ 1", "+OK"),
            ("JSON.MERGE k $ 1", "+OK"),
            ("JSON.MSET k $ 1 j $ 1 k $ 2", "+OK"),
            ("JSON.MGET k j .", r#"[nil "1"]"#),
            ("JSON.SET k $ [3] NX", "+OK"),
            ("ACL SETUSER u on nopass +@json %R~k %W~j", "+OK"),
            ("AUTH u any", "+OK"),
            ("JSON.GET k", r#""[3]""#),
            ("JSON.DEL k", "-NOPERM"),
            ("JSON.SET j $ [1]", "+OK"),
            ("JSON.MGET k j .", "-NOPERM"),
            ("JSON.ARRPOP j", "-NOPERM"),
        ],
    );
}

#[test]
fn changes_publish_events_of_the_class_of_modules() {
    let node = harness::node(&["--notify-keyspace-events", "Kd"]);
    let (mut client, mut listener) = (node.connect(), node.connect());
    ask(&mut listener, "SUBSCRIBE __keyspace@0__:k");
    for line in [
        "SET k $ []",
        "ARRPOP k $",
        "CLEAR k",
        "TOGGLE k $",
        "MSET k $ [1]",
        "NUMMULTBY k [0] 2",
        "FORGET k [0]",
    ] {
        ask(&mut client, &format!("JSON.{line}"));
    }
    for event in ["json.set", "json.mset", "json.nummultby", "json.del"] {
        assert_eq!(harness::text(&listener.recv().expect("an event").items()[2]), event);
    }
}

/// Replicas are sent other commands than these: JSON.SET for each path, and JSON.ARRPOP without what needs RESP3.
#[test]
fn rewritten_commands_outlive_their_primary() {
    let mut cluster = Cluster::start(3);
    let [a, b, c] = [(2, "a"), (2, "b"), (1, "c")].map(|(at, name)| key_at(&cluster.nodes[at], name));
    let mut client = Client::connect_resp(cluster.nodes[0].resp_addr(), 3).expect("a connection");
    let read = (&*format!("JSON.MGET {a} {b} {c} ."), r#"["{'x':[2],'y':3}" "[4]" "5"]"#);
    check(
        &mut client,
        &[
            (&format!("JSON.MSET {a} $ {{}} {b} $ [0]"), "+OK"),
            (&format!("JSON.MSET {a} $.x [1,2] {c} $ 5 {b} $[0] 4 {a} $.y 3"), "+OK"),
            (&format!("JSON.ARRPOP {a} FORMAT EXPAND $.x 0"), "[:1]"),
            read,
        ],
    );
    cluster.settle(3);
    cluster.nodes.truncate(2);
    cluster.await_that("the replicas serve", || client.line(read.0).is_ok_and(|reply| !reply.is_error()));
    check(&mut client, &[read]);
}

/// The write removes an expired key, which is logged. A replay has no budget, so it would run the write in full.
#[test]
fn a_write_whose_path_is_refused_is_not_replayed() {
    let dir = shoal_testkit::TempDir::new().expect("a directory");
    let start = || {
        let log = ["--appendonly", "yes", "--appendfsync", "always"];
        let node =
            harness::node(&[log, ["--dir", dir.to_str().unwrap(), "--enable-debug-command", "yes"]].concat());
        harness::eventually("it has loaded", || {
            crate::commands::keyspace::info(&mut node.connect(), "loading") == 0
        });
        node
    };
    let set = format!("JSON.MSET {{k}}old $ 1 k $[0{0}][0{0}] 1", ",0".repeat(200));
    check(
        &mut start().connect(),
        &[
            ("DEBUG SET-ACTIVE-EXPIRE 0", "+OK"),
            ("JSON.SET k $ [[0]]", "+OK"),
            ("SET {k}old 1 PX 1", "+OK"),
            ("DEBUG SLEEP 0.005", "+OK"),
            (&set, "-ERR the path visits"),
            ("SET {k}last 1", "+OK"),
        ],
    );
    check(&mut start().connect(), &[("JSON.GET k", r#""[[0]]""#), ("EXISTS {k}old", ":0")]);
}
