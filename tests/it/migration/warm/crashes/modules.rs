//! Documents and Bloom filters of a snapshot. A node stands in for a Redis with these modules.

use super::{crash, host};
use crate::harness::asking::says;
use crate::harness::{self, eventually};
use crate::migration::warm::{await_sync, check, contents, figure, run};
use shoal_testkit::Server;
use std::slice::{from_mut, from_ref};

/// Each of these edits a key of its own, whose name takes the place of `#`.
const EDITS: [&str; 14] = [
    "JSON.SET # $.n 3",
    "JSON.SET # .new 3",
    "JSON.MSET # $.n 3",
    r#"JSON.MERGE # $ '{"n":3}'"#,
    "JSON.DEL # $.n",
    "JSON.CLEAR # $.a",
    "JSON.NUMINCRBY # $.n 3",
    "JSON.ARRAPPEND # $.a 3",
    "JSON.ARRPOP # $.a",
    "JSON.TOGGLE # $.b",
    r#"EVAL "return redis.call('JSON.SET', KEYS[1], '$.n', 3)" 1 #"#,
    "BF.ADD # 3",
    "BF.MADD # 3 4",
    "BF.INSERT # ITEMS 3",
];
/// What a document and a filter get before the snapshot, and after it.
const SAVED: [&str; 2] = [r#"JSON.SET # $ '{"a":[1],"b":true,"n":1}'"#, "BF.ADD # 1"];
const LATER: [&str; 2] = ["JSON.SET # $.later 2", "BF.ADD # 2"];

fn write_all(server: &Server, requests: [&str; 2]) {
    for (key, edit) in EDITS.iter().enumerate() {
        run(server, &[&requests[usize::from(edit.starts_with("BF"))].replace('#', &key.to_string())]);
    }
}

fn edit_all(server: &Server) {
    EDITS.iter().enumerate().for_each(|(key, edit)| run(server, &[&edit.replace('#', &key.to_string())]));
}

fn assert_same(server: &Server, expected: &Server) {
    for (key, edit) in EDITS.iter().enumerate() {
        let [found, expected] = [server, expected].map(|it| contents(&mut it.connect(), &key.to_string()));
        assert_eq!(found, expected, "{edit}");
    }
}

#[test]
fn edits_build_on_the_later_writes() {
    for rights in ["+@all", "-dump -restore"] {
        let (old, expected) = (harness::node(&[]), harness::node(&[]));
        run(&old, &[&format!("ACL SETUSER default {rights}")]);
        let Some(mut host) = host("redis", old.resp_addr()) else { return };
        host.start();
        write_all(host.server(), SAVED);
        await_sync(from_ref(host.server()));
        run(host.server(), &["SAVE"]);
        write_all(host.server(), LATER);
        crash(from_mut(&mut host));
        edit_all(host.server());
        await_sync(from_ref(host.server()));
        write_all(&expected, SAVED);
        write_all(&expected, LATER);
        edit_all(&expected);
        assert_same(&old, &expected);
        assert_same(host.server(), &expected);
    }
}

#[test]
fn edits_of_keys_that_cannot_be_checked_are_withheld() {
    let (old, expected) = (harness::node(&[]), harness::node(&[]));
    for server in [&old, &expected] {
        write_all(server, SAVED);
        write_all(server, LATER);
    }
    let Some(mut host) = host("redis", old.resp_addr()) else { return };
    let upstream = host.args.split_off(6);
    host.start();
    write_all(host.server(), SAVED);
    run(host.server(), &["SAVE"]);
    host.kill();
    host.args.extend(upstream);
    let mut client = host.start();
    edit_all(host.server());
    assert_same(&old, &expected);
    eventually("all are withheld", || figure(host.server(), "writes_pending") == EDITS.len() as f64);
    // These are no edits: a document that is stored anew is no longer withheld.
    check(
        &mut client,
        &[("JSON.SET 0 $ 7", "+OK"), ("JSON.DEL 1", ":1"), ("JSON.MSET 2 . [0] 2 $[0] 8", "+OK")],
    );
    eventually("whole documents are replaced and deleted", || {
        says(&mut old.connect(), "JSON.MGET 0 1 2 .") == r#"["7" nil "[8]"]"#
    });
}
