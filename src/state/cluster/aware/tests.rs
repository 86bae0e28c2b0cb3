use super::*;

const NODES: [NodeId; 3] = [1, 2, 3];

/// What node 1 knows once a client has asked node 2 at 100 ms, and a later connection of that client.
fn asked(is_named: bool) -> (AwareClients, Evidence) {
    let (mut clients, identity) = (AwareClients::default(), Identity { hash: 7, is_named });
    clients.learn(2, Report::of_asking(identity, &NODES, 100, 100), 100);
    (
        clients,
        Evidence { identity, created_ms: 101, has_asked: false, is_expected: true, sampled: 0, foreign: 0 },
    )
}

/// All nodes report these `connections`.
fn review_all(clients: &mut AwareClients, connections: &[Evidence], now_ms: i64) {
    for report in clients.review(1, connections, now_ms) {
        clients.learn(2, report, now_ms);
        clients.learn(3, report, now_ms);
    }
}

#[test]
fn earlier_and_plain_connections_do_not_count() {
    let (mut clients, fresh) = asked(true);
    let (outdated, plain) =
        (Evidence { sampled: 40, foreign: 10, ..fresh }, Evidence { sampled: 40, foreign: 20, ..fresh });
    let all = [fresh, outdated, plain, Evidence { created_ms: 99, ..fresh }];
    assert_eq!(all.map(|one| clients.includes(1, &one, &NODES, 200)), [true, true, false, false]);
    review_all(&mut clients, &all, 200);
    assert_eq!(all.map(|one| clients.includes(1, &one, &NODES, 200)), [false, true, false, false]);
}

#[test]
fn a_client_counts_while_it_is_at_all_primaries() {
    let (mut clients, fresh) = asked(true);
    for now_ms in (500..60_000).step_by(500) {
        review_all(&mut clients, &[fresh], now_ms);
        assert!(clients.includes(1, &fresh, &NODES, now_ms));
        assert!(!clients.includes(1, &fresh, &[1, 2, 3, 4], now_ms));
    }
    review_all(&mut clients, &[], 60_000);
    assert!(!clients.includes(1, &fresh, &NODES, 60_000));
    review_all(&mut clients, &[], 2 * MEMORY_MS);
    assert!(clients.is_empty());
}

#[test]
fn a_client_that_connects_late_has_to_route_by_slot() {
    let (mut clients, fresh) = asked(true);
    for (sampled, counts) in [(0, false), (TELLING_REQUESTS, true)] {
        review_all(&mut clients, &[Evidence { sampled, ..fresh }], 60_000);
        review_all(&mut clients, &[Evidence { sampled, ..fresh }], 60_000);
        assert_eq!(clients.includes(1, &fresh, &NODES, 60_000), counts);
    }
}

#[test]
fn a_client_without_a_name_needs_a_pool_at_each_node() {
    let (mut clients, fresh) = asked(false);
    review_all(&mut clients, &[fresh; 3], 200);
    assert!(!clients.includes(1, &fresh, &NODES, 200));
    review_all(&mut clients, &[fresh; 24], 300);
    assert!(clients.includes(1, &fresh, &NODES, 300));
}

#[test]
fn a_connection_that_has_shown_nothing_counts_only_near_an_asking() {
    let (mut clients, fresh) = asked(true);
    let opened = [101, 5_000, 11_000].map(|created_ms| Evidence { created_ms, ..fresh });
    review_all(&mut clients, &opened, 9_000);
    review_all(&mut clients, &opened, 9_500);
    assert_eq!(opened.map(|one| clients.includes(1, &one, &NODES, 11_000)), [true, true, false]);
    clients.note_plain(1, &Evidence { created_ms: 0, ..fresh }, 11_000);
    assert_eq!(opened.map(|one| clients.includes(1, &one, &NODES, 11_000)), [true, false, false]);
    clients.note_plain(1, &fresh, 11_000);
    assert_eq!(opened.map(|one| clients.includes(1, &one, &NODES, 11_000)), [false; 3]);
}

#[test]
fn a_client_that_routes_by_slot_still_counts_when_it_reconnects_to_one_node() {
    let (mut clients, fresh) = asked(true);
    for now_ms in [60_000, 60_500] {
        review_all(&mut clients, &[Evidence { sampled: TELLING_REQUESTS, ..fresh }], now_ms);
    }
    let later = Evidence { created_ms: 61_000, ..fresh };
    let mut restarted = AwareClients::default();
    for report in clients.review(1, &[Evidence { sampled: TELLING_REQUESTS, ..fresh }], 60_900) {
        [2, 3].into_iter().for_each(|node| restarted.learn(node, report, 60_900));
    }
    assert!(restarted.includes(1, &later, &NODES, 61_000));
    clients.review(1, &[], 61_000);
    assert!(!clients.includes(1, &later, &NODES, 61_000));
}
