//! The requests of a pipeline take effect in the order sent, whatever nodes serve them.
//!
//! In each pipeline, a write to `{a}#` is held up on its way, and runs only after a failover. `#` is a key of another node.

use crate::failures::once::{FOR_EVER, PRIMARY, Roles};
use crate::harness::cluster::{Cluster, key_at, member_with, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{eventually, raw};
use crate::scripting::scripts::pipeline;
use shoal_testkit::memcache_binary::Packet;
use std::io::Write;

const UNLOCK: &str =
    "EVAL \"if redis.call('GET', KEYS[1]) == '1' then return redis.call('DEL', KEYS[1]) end\" 1 #";

/// A pipeline, with the command that prepares `#`.
enum Shape<'a> {
    Resp(&'a str, &'a str),
    Text(&'a str),
    Binary,
}

/// Checks that nobody sees a pipeline change `#` before its write, and that all do so in the end. `#` lies at the client's node or at a third.
fn assert_in_order(shapes: &[Shape]) {
    let roles = Roles::of(shoal::internals::state::keyspace::partition::slot(b"a"), &[MODERATE_LEASE]);
    let [primary, replica, other] = roles.nodes();
    let (mut observer, mut runs) = (replica.connect(), Vec::new());
    for (nth, (shape, home)) in shapes.iter().flat_map(|shape| [(shape, replica), (shape, other)]).enumerate()
    {
        let (key, unrelated) =
            (key_at(home, &format!("lock{nth}-")), key_at(replica, &format!("other{nth}-")));
        let fill = |lines: &str| {
            format!("{lines}; ")
                .replace('#', &key)
                .replace('@', &unrelated)
                .replace("; ", "\r\n")
                .into_bytes()
        };
        let (prepare, addr, bytes) = match shape {
            Shape::Resp(prepare, lines) => (*prepare, other.resp_addr(), fill(lines)),
            Shape::Text(lines) => ("SET # 1", other.memcached_addr(), fill(lines)),
            Shape::Binary => {
                let set =
                    Packet::request(0x11, &[0; 8], format!("{{a}}{key}").as_bytes(), b"withheld").bytes();
                let delete = Packet::request(0x14, &[], key.as_bytes(), &[]).bytes();
                ("SET # 1", other.memcached_addr(), [set, delete].concat())
            }
        };
        pipeline(&mut observer, [prepare.replace('#', &key)]);
        let before = pipeline(&mut observer, [format!("DUMP {key}")]);
        runs.push((raw(addr), bytes, key, before, replica.connect()));
    }
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    // A later request takes the same ways, so a change that had overtaken its write would be done by its reply.
    let let_pass = || pipeline(&mut other.connect(), [format!("INCR {}", key_at(replica, "later"))]);
    runs.iter_mut().for_each(|(socket, bytes, ..)| socket.write_all(bytes).expect("sent"));
    let_pass();
    for (_, _, key, _, reader) in &mut runs {
        reader.send_raw(format!("DUMP {key}\r\nEXISTS {{a}}{key}\r\n").as_bytes()).expect("sent");
    }
    let_pass();
    signal(primary, "KILL");
    for (_, bytes, key, before, reader) in &mut runs {
        let [dump, exists] = [(); 2].map(|()| reader.recv().expect("a reply").to_string());
        assert!(dump == before[0] || exists == ":1", "{}: {dump}, {exists}", bytes.escape_ascii());
        eventually("it has gone on", || pipeline(&mut observer, [format!("DUMP {key}")]) != *before);
        assert_eq!(pipeline(&mut observer, [format!("EXISTS {{a}}{key}")]), [":1"]);
    }
}

#[test]
fn a_lock_is_released_after_the_write_that_it_guards() {
    let script = format!("SET {{a}}# withheld; {UNLOCK}");
    assert_in_order(&[
        Shape::Resp("SET # 1", "SET {a}# withheld; DEL #"),
        Shape::Resp("SET # 1", "HSET {a}# field withheld; UNLINK #; GET @; GET @; GET @; GET @"),
        Shape::Resp("SET # 1", "DEL {a}#; RPUSH {a}# withheld; DEL #; PING"),
        Shape::Resp("SET # 1", "DEL {a}#; HSET {a}# field withheld; DEL #; GET @; GET @; GET @; GET @"),
        Shape::Resp("SET # 1", "SET {a}# withheld; PEXPIRE # 0"),
        Shape::Resp("SET # 1", "SET {a}# withheld; PEXPIREAT # 1"),
        Shape::Resp("SET # 1", "SET {a}# withheld; SET # 2 XX PXAT 1"),
        Shape::Resp("SET # 1", "SET {a}# withheld; GETEX # EXAT 1"),
        Shape::Resp("HSET # owner 1", "SET {a}# withheld; HEXPIRE # 0 FIELDS 1 owner"),
        Shape::Resp("SET # 1", "SET {a}# withheld; EVAL \"redis.call('DEL', ARGV[1])\" 0 #"),
        Shape::Resp("SET # 1", "SET {a}# withheld; GETDEL #"),
        Shape::Resp("SET # 1", "SET {a}# withheld; DELEX # IFEQ 1"),
        Shape::Resp("SET # 1", "SET {a}# withheld; MULTI; GET #; DEL #; EXEC"),
        Shape::Resp("SET # 1", &script),
        Shape::Resp("HSET # owner 1", "SET {a}# withheld; HDEL # owner"),
        Shape::Resp("ZADD # 1 owner", "SET {a}# withheld; ZREM # owner"),
        Shape::Text("set {a}# 0 0 8 noreply; withheld; delete # noreply"),
        Shape::Text("ms {a}# 8 q; withheld; md # q; mn"),
        Shape::Text("set {a}# 0 0 8; withheld; touch # -1"),
        Shape::Text("set {a}# 0 0 8; withheld; replace # 0 -1 1; 2"),
        Shape::Text("set {a}# 0 0 8; withheld; mg # T-1"),
        Shape::Text("set {a}# 0 0 8; withheld; gat -1 #"),
        Shape::Binary,
    ]);
}

#[test]
fn no_write_overtakes_another() {
    assert_in_order(&[
        Shape::Resp("SET # 1", "SET {a}# withheld; SET # 2"),
        Shape::Resp("SET # 1", "HSET {a}# field withheld; INCR #; INCR #"),
        Shape::Resp("SET # 1", "GET @; SET {a}# withheld; MSET # 2 @ 2"),
        Shape::Resp("RPUSH # 1", "RPUSH {a}# withheld; RPUSH # 2"),
        Shape::Resp("RPUSH # 1", "HSET {a}# body withheld; MULTI; RPUSH # job; EXPIRE # 600; EXEC"),
        Shape::Resp("RPUSH # 1", "LPUSH {a}log withheld; SET {a}# body; LPUSH # job"),
        Shape::Resp("ZADD # 1 one", "RPUSH {a}# withheld; ZADD # 1 job"),
        Shape::Text("set {a}# 0 0 8; withheld; incr # 1"),
        Shape::Text("get @ #; set {a}# 0 0 8; withheld; set # 0 0 1; 2"),
    ]);
}

#[test]
fn files_may_differ_in_pipeline_order_which_has_no_effect() {
    let first = member_with(None, &["--pipeline-order", "all", "--lfu-log-factor", "5"]);
    let second = member_with(Some(&first), &[]);
    let cluster = Cluster { nodes: vec![first, second] };
    cluster.await_that("the other directive is named", || cluster.status().contains("lfu-log-factor"));
    assert!(!cluster.status().contains("pipeline-order"), "{}", cluster.status());
}
