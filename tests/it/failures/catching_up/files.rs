//! A node returns with a log or a snapshot.

use super::{Away, KEYS, Site, VALUE_BYTES};
use crate::harness::asking::says;
use crate::harness::disk::{Host, LOGGED};
use crate::harness::eventually;
use crate::scripting::scripts::pipeline;
use std::fs;
use std::path::PathBuf;

const ALWAYS: &[&str] = &["--appendonly", "yes", "--appendfsync", "always"];
const SAMPLE: &str = "log-1-resumed";

#[test]
fn a_restart_with_a_log_costs_what_was_missed() {
    let Some(mut site) = Site::start(2, KEYS, LOGGED) else { return };
    site.absence(2, Away::Killed, Site::change);
    let first = site.assert_caught_up(5);

    // The log has what the catch-up has brought, so that is not sent again.
    site.absence(2, Away::Stopped, |_| {});
    let second = site.assert_caught_up(1);
    assert!(second.bytes < first.bytes / 2, "{first:?}, then {second:?}");
}

#[test]
fn a_restart_from_a_snapshot_costs_what_has_changed_since() {
    let Some(mut site) = Site::start(2, KEYS, &[]) else { return };
    let beside_large = site.add_large_value(2);
    site.run(["SAVE"]);
    site.change();
    site.run([beside_large]);
    site.forget_histories();
    site.absence(2, Away::Killed, |_| {});
    assert!(site.assert_caught_up(10).comparisons > 0);
}

/// The sample is from one of three members, which has missed some writes in a pause. With `SHOAL_WRITE_SAMPLE` set, the test
/// first writes it.
#[test]
fn a_stored_log_with_a_catch_up_opens() {
    let Some(mut host) = Host::new(LOGGED) else { return };
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        write_sample();
    }
    host.restore_log(SAMPLE);
    let mut client = host.start();
    eventually("it has loaded", || says(&mut client, "DBSIZE") == ":5");
    let lines = ["MGET {a}kept {a}changed {a}deleted {a}added {a}later", "LRANGE {a}list 0 -1"];
    assert_eq!(pipeline(&mut client, lines), [r#"["old" "new" nil "new" "new"]"#, r#"["a" "b" "c"]"#]);
}

fn write_sample() {
    const RESUME: u8 = 10;
    let mut site = Site::start(3, 0, ALWAYS).expect("there is a compiler");
    site.run(["MSET {a}kept old {a}changed old {a}deleted old", "RPUSH {a}list a"]);
    site.absence(2, Away::Paused, |site| {
        site.run(["MSET {a}changed new {a}added new", "DEL {a}deleted", "RPUSH {a}list b"]);
    });
    assert_eq!(site.cost().full_syncs, 0);
    site.run(["RPUSH {a}list c", "SET {a}later new"]);
    let read = || fs::read(newest_file(&site.hosts[2])).expect("a log");
    site.await_that("all is logged", || read().windows(8).any(|bytes| bytes == b"{a}later"));
    let log = read();
    assert!(first_items(&log).iter().any(|at| log[*at] == RESUME), "the log has no catch-up");
    site.hosts[2].kill();
    site.hosts[2].keep_log(SAMPLE);
}

pub(super) fn newest_file(host: &Host) -> PathBuf {
    let modified = |path: &PathBuf| path.metadata().and_then(|file| file.modified()).expect("it is there");
    host.records().into_iter().max_by_key(modified).expect("a log")
}

/// The offset of the first item of each record. FORMATS.md has the layout.
fn first_items(log: &[u8]) -> Vec<usize> {
    const HEAD_BYTES: usize = 12;
    let mut offsets = Vec::new();
    let mut at = "SHOALLOG0001".len();
    while at + HEAD_BYTES < log.len() {
        offsets.push(at + HEAD_BYTES);
        at += HEAD_BYTES + log[at..at + 5].iter().rfold(0, |len, byte| len * 256 + usize::from(*byte));
    }
    offsets
}

mod long {
    use super::*;

    /// Cuts a log in the middle of a record, about ten values before its end.
    fn tear(host: &Host) {
        let path = newest_file(host);
        let log = fs::read(&path).expect("a log");
        let item = first_items(&log).into_iter().rfind(|at| at + 10 * VALUE_BYTES < log.len());
        fs::write(path, &log[..=item.expect("the log has the keys")]).expect("it is cut");
    }

    #[test]
    fn a_torn_log_costs_what_it_has_lost() {
        let Some(mut site) = Site::start(2, KEYS, LOGGED) else { return };
        site.change();
        site.check();
        // The first cut is among entries, and the second in the catch-up that has made up for them.
        for cuts in 1..=2 {
            site.absence(2, Away::Killed, |site| {
                tear(&site.hosts[2]);
                site.change();
            });
            site.assert_caught_up(5);
            assert_eq!(site.hosts[2].log().matches("is truncated at offset").count(), cuts);
        }
        site.absence(2, Away::Stopped, |_| {});
        site.assert_caught_up(1);
    }

    #[test]
    fn a_rolling_restart_costs_what_was_missed() {
        let Some(mut site) = Site::start(2, KEYS, ALWAYS) else { return };
        for at in 0..3 {
            site.absence(at, Away::Stopped, Site::change);
            site.assert_caught_up(5);
        }
        site.absence(0, Away::Killed, |_| {});
        site.assert_caught_up(1);
    }

    #[test]
    fn a_primary_that_has_restarted_too_sends_only_what_was_missed() {
        let Some(mut site) = Site::start(2, KEYS, ALWAYS) else { return };
        site.absence(2, Away::Killed, |site| {
            site.change();
            site.take_away(1, Away::Killed);
            site.bring_back(1);
        });
        site.assert_caught_up(5);
    }
}
