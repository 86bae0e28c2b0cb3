//! A caching client has the invalidations of a write before any later reply.

use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::shapes::Shape;
use super::{CALM, Site, after, exchange, on_redis_and_three_nodes, send};
use crate::cluster::gateways::gateway;
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::text;

/// If the invalidation came later, from the key's node, the client would read the old value from its cache meanwhile.
#[test]
fn a_caching_client_reads_its_own_writes() {
    on_redis_and_three_nodes(
        &[],
        &[
            own_invalidations_come_with_the_reply,
            noloop_gets_only_the_writes_of_others,
            a_key_that_is_read_again_stays_tracked,
        ],
    );
}

#[test]
fn so_it_does_the_answered_writes_of_others() {
    on_redis_and_three_nodes(&[], &[|site| site.nodes.iter().for_each(|at| hear_answered_writes(site, at))]);
    let cluster = Cluster::start_with(3, &CALM);
    hear_answered_writes(&Site::of(&cluster), &gateway(&cluster, &[]));
}

/// Has a client of the server `at` cache keys that another one writes.
fn hear_answered_writes(site: &Site, at: &Server) {
    let mut writer = site.nodes[0].connect();
    for mode in ["", "BCAST"] {
        let mut client = after(at, &["HELLO 3", &format!("CLIENT TRACKING ON {mode}")]);
        for (lines, keys) in writes(site) {
            fill(site, &mut client, mode);
            assert!(!exchange(&mut writer, &lines).iter().any(Value::is_error));
            let mut expected = keys.to_vec();
            expected.sort();
            assert_eq!(invalidated_by(&mut client, &["PING".into()]), expected, "{mode:?}: {lines:?}");
        }
    }
}

/// BCAST must not show a user who is confined to one cache the key names of the others.
#[test]
fn a_user_hears_only_of_its_own_keys() {
    let cluster = Cluster::start_with(3, &CALM);
    let site = Site::of(&cluster);
    let mut writer = after(site.nodes[0], &["ACL SETUSER shop on nopass ~key* db=1 +@all"]);
    let mut write = |db: usize, key: &str| {
        ask(&mut writer, &format!("SELECT {db}"));
        ask(&mut writer, &format!("INCR {key}"));
    };
    let heard = |client: &mut Client| invalidated_by(client, &["PING".into()]);
    for mode in ["BCAST", ""] {
        let tracking = format!("CLIENT TRACKING ON {mode}");
        for key in &site.keys {
            let read = format!("GET {key}");
            let mut confined = after(site.nodes[0], &["HELLO 3 AUTH shop any", "SELECT 1", &tracking, &read]);
            let mut free = after(site.nodes[0], &["HELLO 3", "SELECT 1", &tracking, &read]);
            let mut demoted = after(site.nodes[0], &["HELLO 3", &tracking, &read, "AUTH shop any"]);
            write(0, key);
            write(1, &format!("{{{key}}}foreign"));
            assert_eq!(keys_in(&free.recv().expect("an invalidation")), [key.as_str()], "{mode}");
            assert_eq!(demoted.recv().expect("an invalidation of all keys").items()[1], Value::Null);
            assert_eq!(heard(&mut confined), [""; 0], "{mode}");
            write(1, key);
            assert_eq!(keys_in(&confined.recv().expect("an invalidation")), [key.as_str()], "{mode}");
        }
    }
}

/// The keys of an invalidation, in either protocol.
pub fn keys_in(push: &Value) -> Vec<String> {
    let [.., Value::Array(keys)] = push.items() else { panic!("{push} names no keys") };
    keys.iter().map(text).collect()
}

/// Sends `lines`, and returns the keys that are invalidated before the last reply or, as Redis does it, in the same packet.
fn invalidated_by(client: &mut Client, lines: &[String]) -> Vec<String> {
    send(client, lines);
    let mut keys = Vec::new();
    let mut replies = 0;
    while replies < lines.len() {
        match client.recv().expect("a reply") {
            push @ Value::Push(_) => keys.extend(keys_in(&push)),
            reply => {
                assert!(!reply.is_error(), "{lines:?}: {reply}");
                replies += 1;
            }
        }
    }
    while let Some(push) = client.recv_within(Duration::ZERO).expect("a connection") {
        keys.extend(keys_in(&push));
    }
    keys.sort();
    keys
}

/// Requests of all kinds, each with the keys that it changes if all keys exist.
fn writes<'s>(site: &'s Site) -> Vec<(Vec<String>, &'s [String])> {
    let mut writes = Vec::new();
    for keys in site.key_sets() {
        let sets: Vec<String> = keys.iter().map(|key| format!("SET {key} 2")).collect();
        writes.extend(Shape::ALL.map(|shape| (shape.lines(keys, &sets), keys)));
        writes.push((vec![format!("MSET {} 2", keys.join(" 2 "))], keys));
        writes.push((vec![format!("DEL {}", keys.join(" "))], keys));
    }
    for keys in site.keys.windows(2) {
        writes.push((vec![format!("RENAME {} {}", keys[0], keys[1])], keys));
        writes.push((vec![format!("RENAME {} {}", keys[1], keys[0])], keys));
    }
    writes
}

/// Has the `client` set all keys and cache them.
fn fill(site: &Site, client: &mut Client, mode: &str) {
    invalidated_by(client, &[format!("MSET {} 1", site.keys.join(" 1 "))]);
    let mut lines = vec![format!("MGET {}", site.keys.join(" "))];
    if mode == "OPTIN" {
        lines.insert(0, "CLIENT CACHING YES".into());
    }
    assert_eq!(invalidated_by(client, &lines), [""; 0], "{mode:?}: these come late or twice");
}

pub fn own_invalidations_come_with_the_reply(site: &Site) {
    for mode in ["", "OPTIN", "OPTOUT", "BCAST", "BCAST PREFIX key"] {
        let mut client = after(site.nodes[0], &["HELLO 3", &format!("CLIENT TRACKING ON {mode}")]);
        for (lines, keys) in writes(site) {
            fill(site, &mut client, mode);
            let mut expected = keys.to_vec();
            expected.sort();
            assert_eq!(invalidated_by(&mut client, &lines), expected, "{mode:?}: {lines:?}");
        }
    }
}

fn noloop_gets_only_the_writes_of_others(site: &Site) {
    let mut other = site.nodes[0].connect();
    for mode in ["NOLOOP", "BCAST NOLOOP"] {
        let mut client = after(site.nodes[0], &["HELLO 3", &format!("CLIENT TRACKING ON {mode}")]);
        for (lines, keys) in writes(site) {
            // With BCAST, Redis takes the writes of a script for those of another client.
            let is_script = lines[0].starts_with("EVAL") || lines[0].starts_with("FCALL");
            if is_script && mode.starts_with("BCAST") {
                continue;
            }
            fill(site, &mut client, mode);
            assert_eq!(invalidated_by(&mut client, &lines), [""; 0], "{mode}: {lines:?}");
            // A late invalidation would come before that of a later write to the same partition.
            let neighbour = format!("{{{}}}neighbour", keys[0]);
            assert_eq!(
                invalidated_by(&mut client, &[format!("GET {neighbour}")]),
                [""; 0],
                "{mode}: {lines:?}"
            );
            ask(&mut other, &format!("INCR {neighbour}"));
            assert_eq!(keys_in(&client.recv().expect("an invalidation")), [neighbour], "{mode}: {lines:?}");
        }
    }
}

/// The invalidation of a client's own write must not end the tracking that a later read in its pipeline has begun.
fn a_key_that_is_read_again_stays_tracked(site: &Site) {
    let mut client = after(site.nodes[0], &["HELLO 3", "CLIENT TRACKING ON"]);
    let mut other = site.nodes[2].connect();
    for keys in site.keys.chunks(1) {
        let read = vec![format!("GET {}", keys[0])];
        let write = [format!("INCR {}", keys[0])];
        for shape in Shape::ALL {
            let lines = [read.clone(), shape.lines(keys, &write), read.clone()].concat();
            assert_eq!(invalidated_by(&mut client, &lines), keys, "{shape:?}");
            ask(&mut other, &write[0]);
            assert_eq!(keys_in(&client.recv().expect("an invalidation")), keys, "{shape:?}");
        }
    }
}
