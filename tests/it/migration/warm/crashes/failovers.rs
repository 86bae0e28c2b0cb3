//! A node dies while the keys of the cluster's snapshot are suspects.

use super::{await_status, started};
use crate::harness::asking::says;
use crate::harness::cluster::SETTLES;
use crate::harness::disk::Host;
use crate::harness::eventually_within;
use crate::migration::warm::relay::{Mode, Relay};
use crate::migration::warm::{await_sync, figure, redis, run, set_upstream};
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use std::slice::from_ref;

/// Enough keys for each node to serve some.
const KEYS: usize = 60;

/// The distinct replies to a `request`, with the number of each key for `#`.
fn for_all(server: &Server, request: &str) -> Vec<String> {
    let mut replies =
        pipeline(&mut server.connect(), (0..KEYS).map(|key| request.replace('#', &key.to_string())));
    replies.dedup();
    replies
}

fn await_writes(hosts: &[Host]) {
    eventually_within(SETTLES, "the writes arrive", || {
        hosts.iter().all(|host| figure(host.server(), "writes_pending") == 0.0)
    });
}

mod long {
    use super::*;

    #[test]
    fn the_next_primary_checks_the_keys() {
        let old = redis();
        let relay = Relay::to(old.resp_addr());
        let Some(mut hosts) = started(3, relay.addr) else { return };
        assert_eq!(for_all(hosts[0].server(), "MSET edited# 1 deleted# 1 replaced# 1"), ["+OK"]);
        hosts.iter().for_each(|host| await_sync(from_ref(host.server())));
        run(hosts[0].server(), &["SAVE"]);
        assert_eq!(for_all(hosts[0].server(), "INCR edited#"), [":2"]);
        assert_eq!(for_all(hosts[0].server(), "DEL deleted#"), [":1"]);
        await_writes(&hosts);
        relay.set(Mode::Dead);
        crate::migration::warm::crashes::crash(&mut hosts);
        assert_eq!(for_all(hosts[0].server(), "SET replaced# 7"), ["+OK"]);

        hosts.remove(0).kill();
        await_status(&hosts);
        let node = hosts[0].server();
        let refusals = for_all(node, "INCR edited#");
        assert!(refusals.iter().all(|reply| reply.contains("cannot be fetched")), "{refusals:?}");
        relay.set(Mode::Open);
        eventually_within(SETTLES, "the keys are checked", || {
            says(&mut node.connect(), "KEYS deleted*") == "[]" && for_all(node, "GET edited#") == [r#""2""#]
        });
        assert_eq!(for_all(node, "INCR edited#"), [":3"]);
        assert_eq!(for_all(node, "INCR replaced#"), [":8"]);
        await_writes(&hosts);
        assert_eq!(for_all(&old, "MGET edited# deleted# replaced#"), [r#"["3" nil "8"]"#]);
    }

    #[test]
    fn the_next_primary_withholds_only_the_keys_of_the_snapshot() {
        let old = redis();
        let Some(mut hosts) = started(3, old.resp_addr()) else { return };
        set_upstream(hosts[0].server(), "");
        assert_eq!(for_all(hosts[0].server(), "MSET early# 1 late# 1 replaced# 1"), ["+OK"]);
        run(hosts[0].server(), &["SAVE"]);
        set_upstream(hosts[0].server(), &format!("redis {}", old.resp_addr()));
        assert_eq!(for_all(hosts[0].server(), "MSET early# 50 late# 50 replaced# 50"), ["+OK"]);
        crate::migration::warm::crashes::crash(&mut hosts);
        assert_eq!(for_all(hosts[0].server(), "INCR early#"), [":2"]);
        assert_eq!(for_all(hosts[0].server(), "MSET replaced# 7 new# 7"), ["+OK"]);

        hosts.remove(0).kill();
        await_status(&hosts);
        for (key, reply) in [("early", ":3"), ("late", ":2"), ("replaced", ":8"), ("new", ":8")] {
            assert_eq!(for_all(hosts[0].server(), &format!("INCR {key}#")), [reply], "{key}");
        }
        eventually_within(SETTLES, "the later keys arrive", || {
            for_all(&old, "MGET replaced# new#") == [r#"["8" "8"]"#]
        });
        assert_eq!(for_all(&old, "MGET early# late#"), [r#"["50" "50"]"#]);
    }
}
