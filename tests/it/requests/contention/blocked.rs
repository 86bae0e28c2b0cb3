//! Blocked clients hear of what transactions have done to their keys, and of what was undone.

use shoal_testkit::resp::Client;

use super::locks::{Held, NEVER_BUSY, far_keys};
use super::{order, three, total};
use crate::harness::cluster::{Cluster, SETTLES, key_at, signal};

/// A client of the node `at`, which `line` has blocked.
fn block(cluster: &Cluster, at: usize, line: &str) -> Client {
    cluster.await_that("nobody is blocked", || total(cluster, "total_blocking_keys") == 0);
    let mut client = cluster.nodes[at].connect();
    client.send_raw(format!("{line}\r\n").as_bytes()).expect("sent");
    cluster.await_that("it is blocked", || total(cluster, "total_blocking_keys") > 0);
    client
}

fn reply_to(mut client: Client) -> String {
    client.recv_within(SETTLES).expect("it stays connected").expect("it is woken").to_string()
}

/// The script may run on a copy of the stream, for which nobody waits.
#[test]
fn a_script_that_destroys_a_group_wakes_its_reader() {
    const SCRIPT: &str =
        "redis.call('incr', KEYS[2]) return redis.call('xgroup', 'destroy', KEYS[1], 'group')";
    let cluster = three(&[]);
    let [stream, other] = far_keys(&cluster, "key");
    for at in 0..3 {
        order(&cluster.nodes[0], &format!("XGROUP CREATE {stream} group $ MKSTREAM"));
        let reader = block(&cluster, at, &format!("XREADGROUP GROUP group ann BLOCK 0 STREAMS {stream} >"));
        order(&cluster.nodes[0], &format!("EVAL \"{SCRIPT}\" 2 {stream} {other}"));
        let reply = reply_to(reader);
        assert!(reply.starts_with("-NOGROUP"), "{reply}");
    }
}

mod long {
    use super::*;

    /// The list looks empty when the client's turn comes, so the undo must wake it when the element is back.
    #[test]
    fn a_client_gets_the_element_that_an_undone_script_had_taken() {
        let cluster = three(&NEVER_BUSY);
        let [list, other] = ["list", "other"].map(|name| key_at(&cluster.nodes[1], name));
        let target = format!("{{{list}}}target");
        let mover = block(&cluster, 1, &format!("BLMOVE {list} {target} LEFT LEFT 0"));
        // While its target is locked, the client cannot take the element.
        let held = Held::start(&cluster, "EVAL", "llen", [&target, &other], 0);
        order(&cluster.nodes[1], &format!("RPUSH {list} job"));
        // Only a script that has long held other keys need not leave the list to the client.
        let script = format!(
            "local began = os.clock() + redis.call('strlen', '{{{list}}}own') repeat until os.clock() - began > 1.1 \
             redis.log(redis.LOG_WARNING, 'has taken ' .. redis.call('lpop', '{list}')) while true do end"
        );
        let mut taker = cluster.nodes[2].connect();
        taker.send(&["EVAL", &script, "0"]).expect("sent");
        cluster.await_that("the list is empty", || cluster.logs().contains("has taken job"));
        assert_eq!(held.release(&cluster), ":0");
        // This waits until the target is unlocked.
        order(&cluster.nodes[1], &format!("DEL {target}"));
        signal(&cluster.nodes[2], "KILL");
        assert_eq!(reply_to(mover), r#""job""#);
    }
}
