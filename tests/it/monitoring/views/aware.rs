//! Cluster-aware clients get each node's share of the keys, and all other clients the whole.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use std::collections::BTreeSet;

use super::PATIENT;
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::text;

const KEYS: usize = 200;

fn connect(node: &Server, library: &str) -> Client {
    let mut client = node.connect();
    assert_eq!(text(&reply_to(&mut client, &format!("CLIENT SETINFO LIB-NAME {library}"))), "OK");
    client
}

fn size(client: &mut Client) -> usize {
    reply_to(client, "DBSIZE").int().expect("a count") as usize
}

fn fill(client: &mut Client) {
    for number in 0..KEYS {
        assert_eq!(text(&reply_to(client, &format!("SET k{number} 1"))), "OK");
    }
}

/// The keys of a scan whose calls take turns on the connections of a `pool`.
fn scan(pool: &mut [&mut Client]) -> Vec<String> {
    let (mut cursor, mut keys) = ("0".to_string(), Vec::new());
    for turn in (0..pool.len()).cycle().take(10 * KEYS) {
        let reply = reply_to(pool[turn], &format!("SCAN {cursor} COUNT 10"));
        keys.extend(reply.items()[1].items().iter().map(text));
        cursor = text(&reply.items()[0]);
        if cursor == "0" {
            return keys;
        }
    }
    panic!("the scan does not end");
}

/// Such clients add up the replies of all primaries, so each must answer only for its share.
#[test]
fn a_library_that_has_asked_for_the_slots_counts_each_key_once() {
    let cluster = Cluster::start_with(3, &PATIENT);
    let first = &cluster.nodes[0];
    let mut earlier = connect(first, "lib");
    fill(&mut first.connect());
    cluster.await_that("the shares add up", || {
        reply_to(&mut connect(first, "lib"), "CLUSTER SLOTS");
        cluster.nodes.iter().map(|node| size(&mut connect(node, "lib"))).sum::<usize>() == KEYS
    });
    reply_to(&mut connect(first, "lib"), "CLUSTER SLOTS");
    let mut aware: Vec<Client> = cluster.nodes.iter().map(|node| connect(node, "lib")).collect();
    let keys: Vec<String> = aware.iter_mut().flat_map(|client| scan(&mut [client])).collect();
    assert_eq!((keys.len(), BTreeSet::from_iter(&keys).len()), (KEYS, KEYS));
    assert!(!node_text(first, "INFO clients").contains("cluster_aware_clients:0"));

    let mut subscriber = first.connect();
    reply_to(&mut subscriber, "PSUBSCRIBE news");
    let patterns = aware.iter_mut().map(|client| reply_to(client, "PUBSUB NUMPAT").int());
    assert_eq!(Vec::from_iter(patterns), [Some(1), Some(0), Some(0)]);

    assert_eq!(size(&mut earlier), KEYS);
    assert_eq!(size(&mut connect(first, "other")), KEYS);
    assert_eq!(scan(&mut [&mut earlier, &mut aware[0]]).len(), KEYS);
    assert_eq!(BTreeSet::from_iter(scan(&mut [&mut aware[0], &mut earlier])).len(), KEYS);

    assert_eq!(node_text(&cluster.nodes[1], "CONFIG SET cluster-detect-clients no"), "OK");
    assert_eq!(size(&mut aware[1]), KEYS);
    fill(&mut aware[0]);
    assert_eq!(size(&mut aware[0]), KEYS);
    assert_eq!(size(&mut connect(first, "lib")), KEYS);
}

#[test]
fn the_log_tells_once_of_an_address_whose_listings_a_guess_has_shortened() {
    let cluster = Cluster::start_with(3, &[&PATIENT[..], &["--logfile", "guesses.log"]].concat());
    let first = &cluster.nodes[0];
    let warnings = || {
        let log = std::fs::read_to_string(first.dir().join("guesses.log")).expect("a log");
        log.matches("DBSIZE of a client at 127.0.0.1 covers only this node's share").count()
    };
    fill(&mut first.connect());
    let mut asker = connect(first, "asker");
    reply_to(&mut asker, "CLUSTER SLOTS");
    assert!(size(&mut asker) < KEYS && warnings() == 0);
    for library in ["one", "another"] {
        reply_to(&mut connect(first, library), "CLUSTER SLOTS");
        assert!(size(&mut connect(first, library)) < KEYS);
    }
    cluster.await_that("it is logged", || warnings() > 0);
    assert_eq!(warnings(), 1);
}

/// A plain client that begins by counting must not get one node's share because a cluster-aware one has just started.
#[test]
fn a_plain_client_that_follows_a_cluster_aware_one_sees_all_keys() {
    let cluster = Cluster::start_with(3, &PATIENT);
    let first = &cluster.nodes[0];
    fill(&mut first.connect());
    let total = |library| cluster.nodes.iter().map(|node| size(&mut connect(node, library))).sum::<usize>();
    cluster.await_that("all nodes recognise clients", || {
        reply_to(&mut connect(first, "probe"), "CLUSTER SLOTS");
        total("probe") == KEYS
    });
    for _ in 0..2 {
        reply_to(&mut connect(first, "lister"), "CLUSTER SLOTS");
    }
    assert_eq!(["lister"; 3].map(total), [KEYS, KEYS, 3 * KEYS]);

    reply_to(&mut connect(first, "reader"), "CLUSTER SLOTS");
    let mut aware = connect(first, "reader");
    reply_to(&mut aware, &format!("GET {}", key_at(first, "own")));
    assert_eq!(size(&mut connect(first, "reader")), KEYS);
    assert!(size(&mut aware) < KEYS);
}

#[test]
fn administrators_and_monitoring_see_all_keys_beside_redisson() {
    let cluster = Cluster::start_with(3, &PATIENT);
    fill(&mut cluster.nodes[0].connect());
    let redisson = |node: &Server| {
        let mut client = node.connect();
        reply_to(&mut client, "PING");
        reply_to(&mut client, "CLUSTER NODES");
        client
    };
    cluster.await_that("all nodes recognise clients", || {
        reply_to(&mut connect(&cluster.nodes[0], "lib"), "CLUSTER SLOTS");
        cluster.nodes.iter().all(|node| size(&mut connect(node, "lib")) < KEYS)
    });
    let _pools: Vec<Client> = cluster.nodes.iter().cycle().take(3 * 24).map(redisson).collect();
    cluster.await_that("Redisson counts each key once", || {
        cluster.nodes.iter().map(|node| size(&mut redisson(node))).sum::<usize>() == KEYS
    });
    reply_to(&mut cluster.nodes[0].connect(), "CONFIG SET notify-keyspace-events E$");
    let mut listeners =
        Vec::from_iter(cluster.nodes.iter().map(redisson).chain([cluster.nodes[0].connect()]));
    listeners.iter_mut().for_each(|listener| _ = reply_to(listener, "SUBSCRIBE __keyevent@0__:set"));
    cluster.await_that("Redisson hears each event once, as the last listener does", || {
        let mut writer = cluster.nodes[0].connect();
        redisson(&cluster.nodes[0]);
        fill(&mut writer);
        reply_to(&mut writer, "PUBLISH __keyevent@0__:set end");
        let count = |listener: &mut Client| {
            std::iter::repeat_with(|| text(&listener.recv().expect("an event").items()[2]))
                .take_while(|key| key != "end")
                .count()
        };
        let heard = Vec::from_iter(listeners.iter_mut().map(count));
        (heard[..3].iter().sum(), heard[3]) == (KEYS, KEYS)
    });
    for node in &cluster.nodes {
        for mut client in [node.connect(), connect(node, "redis-py"), connect(node, "SE.Redis")] {
            reply_to(&mut client, "CLUSTER NODES");
            assert_eq!(size(&mut client), KEYS);
        }
    }
}
