//! What may let another client go ahead takes effect only after the earlier writes of its pipeline.
//!
//! In each pipeline, a write to `{a}#` is held up on its way, and runs only after a failover. `#` is a key of another node.

use crate::failures::once::{FOR_EVER, PRIMARY, Roles};
use crate::harness::cluster::{key_at, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{eventually, raw};
use crate::scripting::scripts::pipeline;
use shoal_testkit::memcache_binary::Packet;
use std::io::Write;

const UNLOCK: &str =
    "EVAL \"if redis.call('GET', KEYS[1]) == '1' then return redis.call('DEL', KEYS[1]) end\" 1 #";

/// A pipeline, with the command that prepares `#`. It begins by counting in `@`, which shows that it has been sent.
enum Shape<'a> {
    Resp(&'a str, &'a str),
    Text(&'a str),
    Binary,
}

/// Checks that no pipeline changes `#` while its write is held up, and that all do afterwards. `#` lies at the client's node or at a third.
fn assert_in_order(directives: &[&str], shapes: &[Shape]) {
    let directives = [&[MODERATE_LEASE], directives].concat();
    let roles = Roles::of(shoal::internals::state::keyspace::partition::slot(b"a"), &directives);
    let [primary, replica, other] = roles.nodes();
    let (mut observer, mut runs) = (replica.connect(), Vec::new());
    for (nth, (shape, home)) in shapes.iter().flat_map(|shape| [(shape, replica), (shape, other)]).enumerate()
    {
        let (key, sent) = (key_at(home, &format!("lock{nth}-")), key_at(replica, &format!("sent{nth}-")));
        let fill =
            |lines: &str| format!("{lines}; ").replace('#', &key).replace('@', &sent).replace("; ", "\r\n");
        let (prepare, addr, bytes) = match shape {
            Shape::Resp(prepare, lines) => {
                (*prepare, other.resp_addr(), fill(&format!("INCR @; {lines}")).into_bytes())
            }
            Shape::Text(lines) => {
                ("SET # 1", other.memcached_addr(), fill(&format!("set @ 0 0 1; 1; {lines}")).into_bytes())
            }
            Shape::Binary => {
                let set = |key: &str, value| Packet::request(0x11, &[0; 8], key.as_bytes(), value).bytes();
                let delete = Packet::request(0x14, &[], key.as_bytes(), &[]).bytes();
                (
                    "SET # 1",
                    other.memcached_addr(),
                    [set(&sent, b"1"), set(&format!("{{a}}{key}"), b"withheld"), delete].concat(),
                )
            }
        };
        pipeline(&mut observer, [prepare.replace('#', &key)]);
        let before = pipeline(&mut observer, [format!("DUMP {key}")]);
        runs.push((raw(addr), bytes, key, sent, before));
    }
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    for (socket, bytes, _, sent, _) in &mut runs {
        socket.write_all(bytes).expect("sent");
        eventually("it has begun", || pipeline(&mut observer, [format!("EXISTS {sent}")]) == [":1"]);
    }
    for (_, bytes, key, _, before) in &runs {
        assert_eq!(pipeline(&mut observer, [format!("DUMP {key}")]), *before, "{}", bytes.escape_ascii());
    }
    signal(primary, "KILL");
    for (_, _, key, _, before) in &runs {
        eventually("it has gone on", || pipeline(&mut observer, [format!("DUMP {key}")]) != *before);
    }
}

#[test]
fn a_lock_is_released_after_the_write_that_it_guards() {
    let script = format!("SET {{a}}# withheld; {UNLOCK}");
    assert_in_order(
        &[],
        &[
            Shape::Resp("SET # 1", "SET {a}# withheld; DEL #"),
            Shape::Resp("SET # 1", "HSET {a}# field withheld; UNLINK #; GET @; GET @; GET @; GET @"),
            Shape::Resp("SET # 1", "DEL {a}withheld; DEL #"),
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
            Shape::Text("delete {a}withheld; delete #"),
            Shape::Text("set {a}# 0 0 8; withheld; touch # -1"),
            Shape::Text("set {a}# 0 0 8; withheld; replace # 0 -1 1; 2"),
            Shape::Text("set {a}# 0 0 8; withheld; mg # T-1"),
            Shape::Text("set {a}# 0 0 8; withheld; gat -1 #"),
            Shape::Binary,
        ],
    );
}

#[test]
fn with_pipeline_order_all_no_write_overtakes_another() {
    let shapes = [
        Shape::Resp("SET # 1", "SET {a}# withheld; SET # 2"),
        Shape::Resp("SET # 1", "HSET {a}# field withheld; INCR #; INCR #"),
        Shape::Resp("RPUSH # 1", "RPUSH {a}# withheld; RPUSH # 2"),
        Shape::Text("set {a}# 0 0 8; withheld; incr # 1"),
    ];
    assert_in_order(&["--pipeline-order", "all"], &shapes);
    assert_in_order(&["--cache", "strict db=0 pipeline-order=all"], &shapes[..1]);
}
