//! What it costs when a node returns with its copies in memory.

use super::{Away, KEYS, Site};
use crate::harness::cluster::{Writer, assert_nothing_lost};
use crate::harness::disk::LOGGED;

#[test]
fn a_pause_costs_what_was_missed() {
    let Some(mut site) = Site::start(2, KEYS, &[]) else { return };
    let beside_large = site.add_large_value(1);
    site.absence(2, Away::Paused, |_| {});
    assert_eq!(site.assert_caught_up(1).comparisons, 0);

    site.absence(1, Away::Paused, |site| {
        site.change();
        site.run([beside_large]);
        site.await_that("the histories are counted", || site.figure(0, "shoal_history_bytes") > 0);
    });
    assert_eq!(site.assert_caught_up(5).comparisons, 0);
}

mod long {
    use super::*;

    #[test]
    fn ten_times_the_data_costs_at_most_twice_as_much() {
        let Some(mut site) = Site::start(2, KEYS, &[]) else { return };
        site.absence(2, Away::Paused, Site::change);
        let small = site.assert_caught_up(5);
        (0..9).for_each(|_| site.add_keys(KEYS));
        site.absence(2, Away::Paused, Site::change);
        let large = site.assert_caught_up(1);
        // A comparison would send little too, but read all data.
        assert!(large.bytes <= 2 * small.bytes && large.comparisons == 0, "{small:?}, then {large:?}");
    }

    #[test]
    fn a_new_primary_knows_what_was_missed_under_the_old_one() {
        let Some(mut site) = Site::start(3, KEYS, LOGGED) else { return };
        for how in [Away::Paused, Away::Stopped, Away::Killed] {
            site.serve_all_at(0);
            site.absence(2, how, |site| {
                site.change();
                site.serve_all_at(1);
            });
            site.assert_caught_up(5);
        }
    }

    #[test]
    fn nodes_with_several_workers_catch_up_while_clients_write() {
        let Some(mut site) = Site::start(2, KEYS, &["--workers", "4", "--appendonly", "yes"]) else { return };
        for (at, how) in [(0, Away::Paused), (1, Away::Killed), (2, Away::Stopped)] {
            // The clients of the node itself leave it with writes that nobody else has got.
            let writers = [0, 1, 2, 3, 4, 5].map(|nth: usize| {
                let name = format!("writer{at}-{nth}");
                (name.clone(), Writer::start(name, site.node(nth % 3).resp_addr(), 200))
            });
            for (name, _) in &writers {
                site.await_that("it has written all its keys", || {
                    site.run([format!("EXISTS {name}:0")]) == [":1"]
                });
            }
            site.fail_over(at, how);
            site.change();
            site.bring_back(at);
            site.await_rest();
            let written = writers.map(|(name, writer)| (name, writer.stop()));
            site.check();
            site.assert_caught_up(5);
            for (name, written) in &written {
                assert_nothing_lost(&mut site.connect(), name, written);
            }
        }
    }
}
