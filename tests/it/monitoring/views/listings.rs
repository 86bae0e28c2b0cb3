//! memcached's listings cover the cluster, as frameworks clear a cache by deleting what one address lists.

use super::PATIENT;
use crate::harness::cluster::{Cluster, member_with, signal};
use crate::scripting::scripts::pipeline;
use std::collections::BTreeSet;

/// The keys in a `listing`, each of which follows `start`.
fn keys<'l>(listing: &'l str, start: &str) -> Vec<&'l str> {
    listing.lines().filter_map(|line| line.strip_prefix(start)?.split(' ').next()).collect()
}

#[test]
fn any_node_lists_each_item_once() {
    let cluster = Cluster::start_with(3, &PATIENT);
    // One partition takes several pages.
    let all =
        BTreeSet::from_iter((0..20_000).map(|n| format!("{}{n}", if n % 2 == 0 { "{one}" } else { "" })));
    pipeline(
        &mut cluster.nodes[0].connect(),
        all.iter().map(|key| format!("SET {key} x")).chain(["SADD no-item x".into()]),
    );
    for node in &cluster.nodes {
        let mut client = node.connect_memcached();
        for (request, start, end) in [
            ("lru_crawler metadump all", "key=", "\nEND\r\n"),
            ("lru_crawler mgdump all", "mg ", "\nEN\r\n"),
            ("stats cachedump 1 0", "ITEM ", "\nEND\r\n"),
        ] {
            let listing = client.line(request).expect("a reply").replace("%7B", "{").replace("%7D", "}");
            let mut listed = keys(&listing, start);
            listed.sort_unstable();
            assert!(listed.iter().eq(&all) && listing.ends_with(end), "{request}: {} keys", listed.len());
            assert!(listing.lines().count() <= all.len() + 2, "{request}");
        }
        assert_eq!(keys(&client.line("stats cachedump 1 777").expect("a reply"), "ITEM ").len(), 777);
        assert_eq!(client.line("stats page 0 0 0 5").expect("a reply"), "ERROR\r\n");
        cluster.await_that("the count has all keys", || {
            client.line("stats items").expect("a reply").contains("items:1:number 20001\r\n")
        });
    }
}

#[test]
fn a_listing_is_complete_through_a_join_and_a_failover() {
    let mut cluster = Cluster::start_with(3, &PATIENT);
    let all = BTreeSet::from_iter((0..5000).map(|n| format!("k{n}")));
    pipeline(&mut cluster.nodes[0].connect(), all.iter().map(|key| format!("SET {key} x")));
    let mut client = cluster.nodes[0].connect_memcached();
    let mut list = || {
        let listing = client.line("lru_crawler mgdump all").expect("a reply");
        let listed = BTreeSet::from_iter(keys(&listing, "mg "));
        assert!(listed.iter().eq(&all) && listing.ends_with("\nEN\r\n"), "{} keys", listed.len());
    };
    cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &PATIENT));
    cluster.await_that("the new node has its share", || {
        list();
        cluster.is_spread(4) && cluster.status().contains("left to do: nothing")
    });
    // The listing waits for this node's first partition.
    signal(&cluster.nodes[1], "STOP");
    std::thread::scope(|scope| {
        scope.spawn(&mut list);
        signal(&cluster.nodes[1], "KILL");
    });
    list();
}

#[test]
fn a_listing_follows_the_earlier_writes_of_its_connection() {
    let cluster = Cluster::start_with(3, &PATIENT);
    let sets = String::from_iter((0..30).map(|n| format!("set k{n} 0 0 1 noreply\r\nx\r\n")));
    let listing = cluster.nodes[0]
        .connect_memcached()
        .line(&format!("{sets}lru_crawler mgdump all\r\nget k1"))
        .expect("a reply");
    assert_eq!(keys(&listing, "mg ").len(), 30);
    assert!(listing.ends_with("EN\r\nVALUE k1 0 1\r\nx\r\nEND\r\n"), "{listing}");
}
