//! When a missing node's copies are made elsewhere, and what happens if the others are lost before that.

use super::{Away, KEYS, Site, numbered};
use crate::harness::asking::ask_node;
use crate::harness::disk::LOGGED;
use crate::harness::text;
use shoal::internals::state::keyspace::partition::partition_of;

#[test]
fn copies_are_rebuilt_after_the_delay_and_their_node_still_gets_them_back() {
    let Some(mut site) = Site::start(2, 2000, &[]) else { return };
    site.fail_over(2, Away::Paused);
    site.change();
    assert_no_rebuild(&site);

    site.order("CONFIG SET cluster-rebuild-delay 1");
    site.check();
    // This also shows that the counters would notice a full sync in the other tests.
    let cost = site.cost();
    assert!(cost.full_syncs >= site.homes[2].len() && cost.bytes > site.node_bytes() * 9 / 10, "{cost:?}");

    site.mark();
    site.bring_back(2);
    site.check();
    site.assert_caught_up(5);
}

#[test]
fn a_copy_that_is_behind_stands_in_for_a_node_that_is_forgotten() {
    lose_the_copies_in_sync(Away::Paused, |site, id| site.order(&format!("CLUSTER FORGET {id} FORCE")));
}

/// Checks that nothing has been done about the copies of node 2.
#[track_caller]
fn assert_no_rebuild(site: &Site) {
    assert_eq!(site.cost().full_syncs, 0, "{}", site.report());
    assert_eq!([0, 1].map(|at| site.partitions(at)), site.homes[..2]);
}

/// Node 2 misses writes, and node 1 dies before its return. `give_up` gets the dead node's id, and ends the wait for its data.
/// The nodes have logs, unless node 2 is only paused.
fn lose_the_copies_in_sync(how: Away, give_up: fn(&mut Site, &str)) {
    const COUNT: usize = 300;
    let cache = ["--cache", "pages db=1 maxmemory=10mb policy=allkeys-lru"];
    let Some(mut site) =
        Site::start(2, 0, &[&cache[..], if how == Away::Paused { &[] } else { LOGGED }].concat())
    else {
        return;
    };
    let in_both = |site: &Site, line: &str| {
        ["SELECT 0", "SELECT 1"].map(|select| {
            site.run([select.to_string()].into_iter().chain(numbered(COUNT, line))).split_off(1)
        })
    };
    let (id, behind) = (site.id(1), format!(" {} ", site.hosts[2].place.addr));
    in_both(&site, "SET item# old");
    site.check();
    site.fail_over(2, how);
    // Until then, a paused node would find the writes in its sockets.
    site.await_that("node 1 sends it nothing more", || {
        let status = text(&site.node(1).connect().line("CLUSTER STATUS").expect("a reply"));
        let row = status
            .lines()
            .find(|line| line.contains(&behind) && line.contains("DOWN"))
            .expect("it is a member");
        Vec::from_iter(row.split_whitespace()).windows(3).any(|partitions| partitions == ["0"; 3])
    });
    in_both(&site, "SET item# new");
    site.take_away(1, Away::Killed);
    site.bring_back(2);
    site.await_that("it keeps the copies that cannot catch up", || {
        let lost = 256 - site.homes[0].len();
        site.figure(0, "shoal_partitions_unserved") == lost && site.figure(2, "shoal_kept_copies") == lost
    });
    give_up(&mut site, &id);
    site.check();

    let [plain, evicting] = in_both(&site, "GET item#");
    for (n, key) in numbered(COUNT, "item#").iter().enumerate() {
        let has_survived = site.homes[0].contains(&partition_of(key.as_bytes()));
        let expected = if has_survived { [r#""new""#; 2] } else { [r#""old""#, "nil"] };
        assert_eq!([plain[n].as_str(), evicting[n].as_str()], expected, "{key}{}", site.report());
    }
    assert_eq!(site.figure(2, "shoal_partitions_begun_empty"), 256 - site.homes[0].len());
    assert!(site.hosts[2].log().contains("goes on from one that"), "{}", site.report());
}

mod long {
    use super::*;

    #[test]
    fn a_copy_that_is_behind_stands_in_for_a_node_that_returns_empty() {
        lose_the_copies_in_sync(Away::Paused, |site, _| site.bring_back(1));
    }

    #[test]
    fn a_log_that_is_behind_stands_in_for_a_node_that_returns_without_its_disk() {
        lose_the_copies_in_sync(Away::Stopped, |site, id| {
            site.hosts[1].wipe();
            site.bring_back(1);
            site.order(&format!("CLUSTER FORGET {id} FORCE"));
        });
    }

    #[test]
    fn no_rebuild_begins_while_the_node_loads_its_files() {
        let Some(mut site) = Site::start(2, KEYS, LOGGED) else { return };
        site.fail_over(2, Away::Killed);
        site.change();
        site.hosts[2].args.extend(["--key-load-delay", "300000"].map(String::from));
        site.hosts[2].spawn();
        site.await_that("it has reached the others", || ask_node(site.node(2), "EXISTS key1") == ":1");
        site.order("CONFIG SET cluster-rebuild-delay 1");
        let since = site.figure(0, "uptime_in_seconds");
        site.await_that("the delay is long over", || site.figure(0, "uptime_in_seconds") > since + 3);
        assert_eq!(site.figure(2, "loading"), 1);
        assert_no_rebuild(&site);

        assert_eq!(ask_node(site.node(2), "CONFIG SET key-load-delay 0"), "+OK");
        site.away[2] = None;
        site.check();
        site.assert_caught_up(5);
    }
}
