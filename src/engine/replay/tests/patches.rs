//! A long value that differs is sent as a patch, which the replica can undo.

use super::large::{CHANGES, Pair, REPLACEMENTS, values, with_number};
use super::*;
use crate::state::replication::catch_up;

fn change_at_random(state: &State, rng: &mut fastrand::Rng, most: usize, replaces: bool) {
    let mut client = peer(state, u64::MAX, None);
    for _ in 0..rng.usize(..=most) {
        let lines = if replaces && rng.u8(..40) == 0 { REPLACEMENTS } else { CHANGES };
        run(state, &mut client, &with_number(lines[rng.usize(..lines.len())], rng.usize(1..700)));
    }
}

/// The values take 300 KB.
#[test]
fn one_change_costs_little() {
    let mut pair = Pair::filled().synced();
    let others = ["PEXPIRE {t}l 100000", "PEXPIRE {t}x 100000", "PEXPIRE {t}j 100000", "PEXPIRE {t}b 100000"];
    for (nth, line) in CHANGES.iter().chain(&others).enumerate() {
        pair.run(&with_number(line, 450 + nth));
        let bytes = pair.catch_up(nth % 2 == 1);
        // An item sets 266 bits of this filter, and all entries become pending in that group, until it is destroyed.
        let changes_much = line.starts_with("BF.") || line.contains(" other");
        assert!(bytes < 4000 || changes_much, "{line}: {bytes}");
        pair.assert_equal(line);
    }
}

#[test]
fn values_that_have_gone_different_ways_become_equal_or_stay_as_they_were() {
    for seed in 0..12 {
        let (mut pair, mut rng) = (Pair::filled().synced(), fastrand::Rng::with_seed(seed));
        let replaces = seed % 2 == 1;
        // It gives the seeds of the comparisons.
        fastrand::seed(seed);
        for round in 0..12 {
            let what = format!("seed {seed}, round {round}");
            change_at_random(&pair.primary, &mut rng, 40, replaces);
            // The times at which consumers were seen are no change, and are sent only with one.
            pair.run("XADD {t}x NOMKSTREAM * f v");
            // The replica is a former primary, with writes that nobody else has got.
            pair.own(&pair.replica, |own| own.role = Role::Primary);
            change_at_random(&pair.replica, &mut rng, 20, replaces);
            pair.own(&pair.replica, |own| own.role = Role::Replica);
            let before = (values(&pair.replica, pair.number), pair.checksums()[1]);
            pair.resume(rng.bool());
            let steps = if rng.bool() { rng.usize(..150) } else { usize::MAX };
            let is_syncing = |pair: &Pair| pair.own(&pair.primary, |own| own.is_syncing());
            // A command that only marks a consumer as seen is not replicated, so none may follow the last part.
            for _ in 0..steps {
                if pair.step().is_none() || !is_syncing(&pair) {
                    break;
                }
                change_at_random(&pair.primary, &mut rng, 1, replaces);
            }
            if is_syncing(&pair) {
                pair.replica
                    .keyspace
                    .enter(pair.number)
                    .abandon_catch_up(pair.number, &pair.replica.lazyfree);
                assert!((values(&pair.replica, pair.number), pair.checksums()[1]) == before, "{what}");
            } else {
                pair.assert_equal(&what);
                assert_eq!(pair.checksums()[0], pair.checksums()[1], "{what}");
            }
            pair.own(&pair.primary, |own| own.detach(2));
        }
    }
}

/// Also a long value that first changes while other keys are being sent.
#[test]
fn a_value_that_changes_during_the_catch_up_is_patched() {
    let mut pair = Pair::filled().synced();
    (0..100).for_each(|key| pair.run(&format!("SET {{t}}{key} small")));
    pair.resume(false);
    let mut bytes: usize = (0..5).filter_map(|_| pair.step()).sum();
    pair.run("LSET {t}l 300 changed");
    bytes += std::iter::from_fn(|| pair.step()).sum::<usize>();
    assert!(bytes < 6000, "{bytes}");
    pair.assert_equal("changed meanwhile");
}

#[test]
fn a_replica_of_the_previous_release_gets_whole_values() {
    let old: catch_up::Answers =
        postcard::from_bytes(&postcard::to_vec(&vec![Answer::Later]).unwrap()).unwrap();
    let mut pair = Pair::filled().synced();
    pair.run("LSET {t}l 300 changed");
    pair.resume(false);
    let query = pair.own(&pair.primary, |own| own.query(pair.number, 2)).unwrap();
    let answers = postcard::to_vec(&catch_up::answer(&pair.replica, std::slice::from_ref(&query))).unwrap();
    let mut answers: Vec<Answer> = postcard::from_bytes(&answers).unwrap();
    pair.primary.keyspace.enter(pair.number).take_answer(2, old.abilities.0, &query, answers.remove(0));
    // Each patch and each value that is sent whole would be expected.
    while pair.send() {
        assert_eq!(pair.own(&pair.replica, |own| own.staged.expected_in(0)), 0);
    }
    assert_eq!(pair.last_bytes, size_of::<u64>(), "the last record has only an epoch");
    pair.assert_equal("without a further query");
}
