//! Transactions that meet at a stale value leave it to one of them to make a new one.

use super::locks::far_keys;
use super::{order, three};
use crate::harness::asking::says;
use crate::scripting::scripts::pipeline;

/// For the sake of its script, each transaction runs on a copy of the key. Only one may count as the first reader.
#[test]
fn only_one_transaction_with_a_script_gets_the_miss() {
    let cluster = three(&["--cache", "pages db=0 stale=1h"]);
    let [page, other] = far_keys(&cluster, "page");
    let get = format!("GET {page}");
    // A script itself never sees a stale value.
    let eval = format!("EVAL \"return redis.call('get', KEYS[1])\" 2 {page} {other}");
    let mut client = cluster.nodes[0].connect();
    // Another miss is due each second, so a slow machine may need several tries.
    cluster.await_that("the second reader gets the stale value", || {
        order(&cluster.nodes[0], &format!("SET {page} old PX 50"));
        cluster.await_that("it expires", || says(&mut client, &format!("EXISTS {page}")) == ":0");
        let mut read = || pipeline(&mut client, ["MULTI", get.as_str(), eval.as_str(), "EXEC"]).remove(3);
        assert_eq!(read(), "[nil nil]");
        read() == r#"["old" nil]"#
    });
}
