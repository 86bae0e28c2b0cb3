//! CLIENT TRACKING REDIRECT may name a connection at any node, as a load balancer spreads the connections of one client.

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::tracking::keys_in;
use super::{Site, after, on_redis_and_three_nodes};
use crate::harness::asking::{ask, says};
use crate::harness::{eventually, text};

#[test]
fn invalidations_are_redirected_across_nodes() {
    on_redis_and_three_nodes(
        &[],
        &[
            invalidations_reach_a_connection_at_another_node,
            an_id_that_no_node_has_is_refused,
            a_client_is_told_that_its_target_has_gone,
            a_flush_reaches_the_target,
        ],
    );
}

/// A connection that waits for invalidations in this version of RESP, and its id.
fn target(node: &Server, resp: u8) -> (Client, i64) {
    let mut client = after(node, &[&format!("HELLO {resp}")]);
    let id = ask(&mut client, "CLIENT ID").int().expect("a number");
    if resp == 2 {
        ask(&mut client, "SUBSCRIBE __redis__:invalidate");
    }
    (client, id)
}

fn close(node: &Server, target: Client, id: i64) {
    drop(target);
    eventually("its node has noticed", || {
        text(&ask(&mut node.connect(), &format!("CLIENT LIST ID {id}"))).is_empty()
    });
}

pub fn invalidations_reach_a_connection_at_another_node(site: &Site) {
    let mut writer = site.nodes[2].connect();
    for (from, to, resp, head) in
        [(0, 1, 2, r#"["message" "__redis__:invalidate""#), (1, 0, 3, r#">["invalidate""#)]
    {
        for (mode, flags, prefixes) in
            [("", r#"["on"]"#, "[]"), ("BCAST PREFIX key", r#"["on" "bcast"]"#, r#"["key"]"#)]
        {
            let (mut target, id) = target(site.nodes[to], resp);
            let mut client = after(site.nodes[from], &[&format!("CLIENT TRACKING ON REDIRECT {id} {mode}")]);
            assert_eq!(ask(&mut client, "CLIENT GETREDIR"), Value::Int(id));
            let info = format!(r#"["flags" {flags} "redirect" :{id} "prefixes" {prefixes}]"#);
            assert_eq!(says(&mut client, "CLIENT TRACKINGINFO"), info);
            for key in &site.keys {
                for is_own in [false, true] {
                    ask(&mut client, &format!("GET {key}"));
                    ask(if is_own { &mut client } else { &mut writer }, &format!("INCR {key}"));
                    let heard = target.recv().expect("an invalidation").to_string();
                    assert_eq!(heard, format!(r#"{head} ["{key}"]]"#), "{mode:?}");
                }
            }
            ask(&mut client, "CLIENT TRACKING OFF");
            assert_eq!(says(&mut client, "CLIENT GETREDIR"), ":-1");
        }
    }
}

fn an_id_that_no_node_has_is_refused(site: &Site) {
    let (target, gone) = target(site.nodes[1], 2);
    close(site.nodes[1], target, gone);
    let mut client = site.nodes[0].connect();
    for id in [gone, gone + 1_000_000, i64::MAX] {
        let reply = says(&mut client, &format!("CLIENT TRACKING ON REDIRECT {id}"));
        assert_eq!(reply, "-ERR The client ID you want redirect to does not exist");
        assert_eq!(says(&mut client, "CLIENT GETREDIR"), ":-1");
    }
}

fn a_client_is_told_that_its_target_has_gone(site: &Site) {
    for key in &site.keys {
        let (target, id) = target(site.nodes[1], 2);
        let mut client = after(
            site.nodes[0],
            &["HELLO 3", &format!("CLIENT TRACKING ON REDIRECT {id}"), &format!("GET {key}")],
        );
        close(site.nodes[1], target, id);
        ask(&mut site.nodes[2].connect(), &format!("INCR {key}"));
        assert_eq!(
            client.recv().expect("a push").to_string(),
            format!(r#">["tracking-redir-broken" :{id}]"#)
        );
        let info = says(&mut client, "CLIENT TRACKINGINFO");
        assert!(info.contains("broken_redirect"), "{info}");
    }
}

fn a_flush_reaches_the_target(site: &Site) {
    let (mut target, id) = target(site.nodes[1], 3);
    // A pool has one target for its connections at all nodes.
    let mut pool =
        site.nodes.map(|node| after(node, &["HELLO 3", &format!("CLIENT TRACKING ON REDIRECT {id}")]));
    for (client, key) in pool.iter_mut().zip(&site.keys) {
        ask(client, &format!("GET {key}"));
        ask(client, &format!("INCR {key}"));
        assert_eq!(keys_in(&target.recv().expect("an invalidation")), [key.as_str()]);
    }
    ask(&mut pool[1], "CLIENT TRACKING OFF");
    ask(&mut pool[2], "FLUSHALL");
    assert_eq!(target.recv().expect("an invalidation").items()[1], Value::Null);
}
