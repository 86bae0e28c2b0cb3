//! What is written after the end of warm mode, if that begins again.

use super::{COPY, PATIENT, check, evict, figure, node, redis, run, set_upstream, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::{self, eventually};

#[test]
fn the_servers_of_another_move_get_no_pending_writes() {
    for nodes in [vec![harness::node(&PATIENT)], std::mem::take(&mut Cluster::start_with(3, &PATIENT).nodes)]
    {
        let (old, other, node) = (redis(), redis(), &nodes[0]);
        run(&other, &["MSET early theirs set theirs deleted theirs"]);
        set_upstream(node, &upstream("redis", &[old.resp_addr()]));
        run(node, &[COPY, "SET early ours", "CONFIG SET upstream \"\"", "SET set ours", "DEL deleted"]);
        set_upstream(node, &upstream("redis", &[other.resp_addr()]));
        eventually("nothing is pending", || nodes.iter().all(|node| figure(node, "writes_pending") == 0.0));
        check(&mut node.connect(), &[("MGET early set deleted", r#"["ours" "ours" "theirs"]"#)]);
        check(&mut other.connect(), &[("MGET early set deleted", r#"["theirs" "theirs" "theirs"]"#)]);
        let back = format!("CONFIG SET upstream \"redis {}\"", old.resp_addr());
        super::assert_refused(node, &back, "deleted values could return");
    }
}

#[test]
fn a_key_that_expires_or_is_evicted_in_a_pause_does_not_return() {
    for writes in ["remove", "copy"] {
        let old = redis();
        let node = node("redis", &[old.resp_addr()]);
        run(&old, &["MSET expired old set old edited old read old", "RPUSH unfetched a b"]);
        run(&node, &[&format!("CONFIG SET upstream-writes {writes}"), "MGET expired set edited read"]);
        set_upstream(&node, "");
        run(
            &node,
            &["PEXPIRE expired 1", "SET set new", "APPEND edited er", "RPUSH unfetched c", "LPOP unfetched"],
        );
        let mut client = node.connect();
        eventually("it expires", || says(&mut client, "GET expired") == "nil");
        evict(std::slice::from_ref(&node), 0);
        set_upstream(&node, &upstream("redis", &[old.resp_addr()]));
        check(&mut client, &[("MGET expired set edited read", r#"[nil nil nil "old"]"#)]);
        // This is sent after all earlier pending writes of its partition.
        run(&node, &["SET {unfetched}later 1"]);
        check(&mut old.connect(), &[("LLEN unfetched", ":2")]);
        assert_eq!(figure(&node, "in_sync"), 0.0);
    }
}
