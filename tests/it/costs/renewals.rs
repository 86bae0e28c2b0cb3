//! A small change of a large value sends neither replicas nor the log that value, even if its reply has it.

use std::io::{Read, Write};

use super::traffic;
use crate::failures::once::{FOR_EVER, PRIMARY, Roles};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, raw};
use crate::scripting::scripts::pipeline;

const BYTES: usize = 100_000;

/// ASP.NET Core reads a session in this way.
const SCRIPT: &str = "EVAL \"local all = redis.call('HMGET', KEYS[1], 'sliding', 'data') redis.call('EXPIRE', KEYS[1], 600) return all\" 1";

/// Checks that `run` sends a value between nodes at most so many `times`. A connection may first have to learn that its answers are long.
fn assert_travels(cluster: &Cluster, what: &str, times: usize, mut run: impl FnMut()) {
    let mut counts = Vec::new();
    while counts.last().is_none_or(|last| *last > (times * BYTES + BYTES / 2) as u64) {
        assert!(counts.len() < 3, "{what}: {counts:?} bytes");
        counts.push(traffic(cluster, &mut run).bytes);
    }
}

#[test]
fn a_large_value_travels_only_to_its_reader() {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let (key, value) = (format!("{{{}}}", key_at(&cluster.nodes[1], "page")), "x".repeat(BYTES));
    let (mut client, mut memcached) = (cluster.nodes[0].connect(), cluster.nodes[0].connect_memcached());
    client.call(&["SET", &key, &value]).expect("a reply");
    client.call(&["HSET", &format!("{key}hash"), "sliding", "1", "data", &value]).expect("a reply");
    client.call(&["ASPNET.SET", &format!("{key}session"), &value, "20"]).expect("a reply");
    pipeline(&mut client, (0..BYTES / 500).map(|n| format!("SADD {key}set {n:0500}")));
    for (times, lines) in [
        (1, "GETEX # EX 600"),
        (1, "GET #; EXPIRE # 600"),
        (1, "MULTI; GET #; EXPIRE # 600; EXEC"),
        (1, "EVAL \"return redis.call('GETEX', KEYS[1], 'EX', 600)\" 1 #"),
        (1, format!("{SCRIPT} #hash").as_str()),
        (2, "MULTI; HGETALL #hash; GET #; EXPIRE #hash 600; EXEC"),
        (1, "HGETEX #hash EX 600 FIELDS 1 data"),
        (1, "ASPNET.GET #session"),
        (1, "SMEMBERS #set; EXPIRE #set 600"),
        (0, "HEXPIRE #hash 700 FIELDS 1 data; TAG.SET # a; TAG.SET # b; SPOP #set; APPEND # x"),
    ] {
        assert_travels(&cluster, lines, times, || {
            let replies = pipeline(&mut client, lines.replace('#', &key).split("; ")).concat();
            // A run of one letter is shown as its length.
            let values = replies.matches(&format!("*{BYTES}")).count() + replies.len() / BYTES;
            assert!(values == times && !replies.contains('-'), "{lines}: {replies:.100}");
        });
    }
    for (times, lines, start) in [
        (0, "touch # 600", "TOUCHED"),
        (1, "gat 600 #", "VALUE"),
        (1, "gats 600 #", "VALUE"),
        (0, "append # 0 0 1\r\nx", "STORED"),
        (0, "prepend # 0 0 1\r\nx", "STORED"),
        (0, "md # I T600", "HD"),
        (1, "mg # v T600", "VA"),
    ] {
        assert_travels(&cluster, lines, times, || {
            assert!(
                memcached.line(&lines.replace('#', &key)).expect("a reply").starts_with(start),
                "{lines}"
            );
        });
    }
}

/// The replica is never sent these answers, and their values are gone by the time that it is asked for them.
#[test]
fn a_successor_answers_with_the_values_that_were_read() {
    let roles = Roles::of(shoal::internals::state::keyspace::partition::slot(b"a"), &[]);
    let ([primary, _, other], value) = (roles.nodes(), format!("withheld{}", "xy".repeat(2500)));
    let (mut observer, mut client, mut memcached) =
        (primary.connect(), other.connect(), raw(other.memcached_addr()));
    let hash = format!("HSET {{a}}hash sliding 1 data {value}!");
    pipeline(&mut observer, [format!("MSET {{a}}text {value} {{a}}item {value}"), hash]);
    pipeline(&mut client, [format!("{SCRIPT} {{a}}hash")]);
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    let lines = format!(
        "{SCRIPT} {{a}}hash; GETEX {{a}}text EX 600; GET {{a}}text; MULTI; GET {{a}}text; SETRANGE {{a}}text 0 W; \
         HGET {{a}}hash data; GET {{a}}text; EXEC; DEL {{a}}text {{a}}hash; "
    );
    client.send_raw(lines.replace("; ", "\r\n").as_bytes()).expect("sent");
    memcached.write_all(b"gat 600 {a}item\r\ndelete {a}item\r\n").expect("sent");
    for line in ["EXISTS {a}text", "EXISTS {a}item"] {
        eventually(line, || pipeline(&mut observer, [line]) == [":0"]);
    }
    signal(primary, "KILL");
    let got =
        Vec::from_iter((0..10).map(|_| client.recv().expect("a reply").to_string().replace(&value[1..], "")));
    assert_eq!(got[..3], [r#"["1" "w!"]"#, r#""w""#, r#""w""#]);
    assert_eq!(got[8..], [r#"["w" :5008 "w!" "W"]"#, ":2"]);
    let expected = format!("VALUE {{a}}item 0 5008\r\n{value}\r\nEND\r\nDELETED\r\n");
    let mut got = vec![0; expected.len()];
    memcached.read_exact(&mut got).expect("replies");
    assert_eq!(String::from_utf8_lossy(&got), expected);
}

#[test]
fn a_successor_has_an_item_as_memcached_requests_have_left_it() {
    let cluster = Cluster::start(3);
    let (key, value) = (key_at(&cluster.nodes[2], "item"), "x".repeat(5000));
    let mut client = cluster.nodes[0].connect_memcached();
    let mut say = |lines: &str| client.line(&lines.replace('#', &key)).expect("replies");
    say(&format!(
        "set # 7 600 5000\r\n{value}\r\nappend # 0 0 1\r\n>\r\nprepend # 0 0 1\r\n<\r\nmd # I E99\r\nmg # T0"
    ));
    signal(&cluster.nodes[2], "KILL");
    assert_eq!(say("mg # v f c t"), format!("VA 5002 f7 c99 t-1 Z X\r\n<{value}>\r\n"));
}

/// Replicas run XIDMPRECORD themselves, and are not sent the whole stream for it.
#[test]
fn a_successor_knows_a_recorded_message() {
    let cluster = Cluster::start(3);
    let (key, mut client) = (key_at(&cluster.nodes[2], "jobs"), cluster.nodes[0].connect());
    let id = "99999999999999-1";
    pipeline(
        &mut client,
        [format!("XADD {key} {id} job 1"), format!("XIDMPRECORD {key} producer first {id}")],
    );
    signal(&cluster.nodes[2], "KILL");
    let again = format!("XADD {key} IDMP producer first * job 1");
    assert_eq!(pipeline(&mut client, [again]), [format!("\"{id}\"")]);
}
