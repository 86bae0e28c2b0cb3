//! A copy that has missed any changes, or has made others, ends up equal to its primary, and gets little besides those.

use super::attached::{LINES, RARE_LINES, any_of, entries, remove_due};
use super::large::{CHANGES, Pair, with_number};
use super::*;
use crate::state::keyspace::expiry::Expiry;
use crate::state::replication::catch_up;
use crate::state::transaction::{KeyLocks, TransactionId};
use crate::state::unix_ms;

impl Pair {
    pub(super) fn own<R>(&self, state: &State, visit: impl FnOnce(&mut Replication) -> R) -> R {
        visit(state.keyspace.enter(self.number).replication.as_mut().unwrap())
    }

    /// Gives the replica a full sync, and then cuts it off.
    pub(super) fn synced(mut self) -> Pair {
        for state in [&self.primary, &self.replica] {
            self.own(state, |own| own.history.set_limit(1 << 20, false));
        }
        self.begin();
        while self.send() {}
        self.own(&self.primary, |own| own.detach(2));
        self
    }

    /// Begins a catch-up, which has to compare the copies if the primary `forgets` its history.
    pub(super) fn resume(&mut self, forgets: bool) {
        self.stream = ReplicationStream::new(2, self.stream.number + 1);
        self.own(&self.primary, |own| {
            if forgets {
                own.history.forget();
            }
            own.attach_to_catch_up(self.number, Arc::clone(&self.stream), 0, 0);
        });
    }

    /// Takes one step of the catch-up; returns the bytes of its messages, or `None` if it is over.
    pub(super) fn step(&mut self) -> Option<usize> {
        let mut partition = self.primary.keyspace.enter(self.number);
        partition.catch_up(2)?;
        if !partition.is_dirty() {
            partition.continue_comparison(2, 200);
        }
        let bytes = if let Some(query) = partition.replication.as_ref()?.query(self.number, 2) {
            let mut answers = catch_up::answer(&self.replica, std::slice::from_ref(&query));
            let bytes = postcard::to_vec(&(&query, &answers.all[0])).unwrap().len();
            partition.take_answer(2, answers.abilities.0, &query, answers.all.remove(0));
            bytes
        } else {
            partition.continue_catch_up(self.number, 2, 200).map_or(0, |(_, bytes)| bytes)
        };
        drop(partition);
        self.follow();
        Some(bytes)
    }

    /// Does a whole catch-up, and cuts the replica off again. Returns the bytes that it has taken.
    pub(super) fn catch_up(&mut self, forgets: bool) -> usize {
        self.resume(forgets);
        let bytes = std::iter::from_fn(|| self.step()).sum();
        self.own(&self.primary, |own| own.detach(2));
        bytes
    }

    pub(super) fn checksums(&self) -> [u64; 2] {
        [&self.primary, &self.replica].map(|state| state.keyspace.enter(self.number).checksum())
    }
}

fn change_at_random(state: &State, rng: &mut fastrand::Rng, most: usize) {
    let mut client = peer(state, u64::MAX, Some(PartitionSet::from_iter([partition_of(b"{t}")])));
    for _ in 0..rng.usize(..=most) {
        let lines = if rng.u8(..100) == 0 { RARE_LINES } else { LINES };
        run(state, &mut client, &any_of(rng, state, lines));
    }
    remove_due(state, unix_ms());
}

#[test]
fn copies_that_have_gone_different_ways_become_equal() {
    for seed in 0..8 {
        let (mut pair, mut rng) = (Pair::new().synced(), fastrand::Rng::with_seed(seed));
        for round in 0..40 {
            change_at_random(&pair.primary, &mut rng, 8);
            // The replica is a former primary, with writes that nobody else has got.
            pair.own(&pair.replica, |own| own.role = Role::Primary);
            change_at_random(&pair.replica, &mut rng, 3);
            pair.own(&pair.replica, |own| own.role = Role::Replica);
            let before = entries(&pair.replica);
            pair.resume(rng.bool());
            let steps = if rng.u8(..3) == 0 { rng.usize(..8) } else { usize::MAX };
            for _ in 0..steps {
                if pair.step().is_none() {
                    break;
                }
                change_at_random(&pair.primary, &mut rng, 2);
            }
            pair.follow();
            if pair.own(&pair.primary, |own| own.is_syncing()) {
                pair.replica
                    .keyspace
                    .enter(pair.number)
                    .abandon_catch_up(pair.number, &pair.replica.lazyfree);
                assert_eq!(entries(&pair.replica), before, "seed {seed}, round {round}: it is not undone");
            } else {
                assert_eq!(entries(&pair.replica), entries(&pair.primary), "seed {seed}, round {round}");
                let [ours, theirs] = pair.checksums();
                assert_eq!(ours, theirs, "seed {seed}, round {round}");
            }
            pair.own(&pair.primary, |own| own.detach(2));
        }
    }
}

/// A replica may become the primary from which another copy catches up.
#[test]
fn a_replica_remembers_each_key_that_an_entry_changes() {
    let (mut pair, mut rng) = (Pair::new().synced(), fastrand::Rng::with_seed(1));
    pair.own(&pair.primary, |own| own.attach(Arc::clone(&pair.stream), 0));
    for _ in 0..1000 {
        let (before, sequence) = (entries(&pair.replica), pair.own(&pair.replica, |own| own.sequence));
        change_at_random(&pair.primary, &mut rng, 2);
        pair.follow();
        let after = entries(&pair.replica);
        let Some(named) = pair.own(&pair.replica, |own| own.history.changed_after(sequence)) else {
            continue;
        };
        for line in before.iter().chain(&after).filter(|line| before.contains(line) != after.contains(line)) {
            assert!(
                named.iter().any(|(db, key)| line.starts_with(&format!("{db} {} ", key.escape_ascii()))),
                "{line}"
            );
        }
    }
}

#[test]
fn a_large_value_is_sent_only_if_it_has_changed() {
    let mut pair = Pair::filled();
    (0..20).for_each(|key| pair.run(&format!("SET {{t}}{key} small")));
    let mut pair = pair.synced();
    for forgets in [false, true] {
        (0..10).for_each(|key| pair.run(&format!("DEL {{t}}{}", 2 * key + u8::from(forgets))));
        let bytes = pair.catch_up(forgets);
        assert!(bytes < 1200, "{bytes}");
    }
    for (nth, line) in CHANGES.iter().enumerate() {
        pair.run(&with_number(line, 450 + nth));
        pair.catch_up(true);
        pair.assert_equal(line);
    }
}

#[test]
fn the_bytes_grow_with_the_changes_and_not_with_the_data() {
    const KEYS: usize = 5000;
    let set = |pair: &mut Pair, key, value| pair.run(&format!("SET {{t}}key:{key:08} {value:032}"));
    let mut pair = Pair::new();
    (0..KEYS).for_each(|key| set(&mut pair, key, 0));
    pair.own(&pair.primary, |own| own.history.set_limit(1 << 20, false));
    let full = pair.catch_up(false);
    for (round, (forgets, percent, most_permille)) in (1..).zip([
        (false, 0, 1),
        (true, 0, 1),
        (false, 1, 11),
        (true, 1, 25),
        (true, 10, 200),
        (true, 100, 1100),
    ]) {
        (0..KEYS * percent / 100).for_each(|key| set(&mut pair, key, round));
        let bytes = pair.catch_up(forgets);
        assert!(bytes * 1000 <= full * most_permille, "{bytes} of {full} bytes for {percent} %");
        pair.assert_equal("caught up");
    }
}

#[test]
fn the_records_of_an_attempt_that_was_given_up_change_nothing() {
    let mut pair = Pair::new().synced();
    pair.run("SET {t}a 1");
    pair.resume(false);
    pair.step();
    while pair.primary.keyspace.enter(pair.number).continue_catch_up(pair.number, 2, 200).is_some() {}
    pair.run("SET {t}b 1");
    let late = take_sent(&pair.stream);
    pair.resume(false);
    pair.step();
    let mut rest = &late[..];
    while let Some((record, effects)) = Record::read(&mut rest) {
        pair.follower.apply(&pair.replica, record, effects);
    }
    assert!(entries(&pair.replica).is_empty());
    while pair.step().is_some() {}
    pair.assert_equal("the later attempt");
}

#[test]
fn a_comparison_that_overlooks_a_difference_starts_over() {
    let mut pair = Pair::new();
    pair.run("SET {t}deleted 1");
    let mut pair = pair.synced();
    pair.run("RENAME {t}deleted {t}added");
    pair.resume(true);
    (0..2).for_each(|_| _ = pair.step());
    let query = pair.own(&pair.primary, |own| own.query(pair.number, 2)).unwrap();
    let mut answer = catch_up::answer(&pair.replica, std::slice::from_ref(&query)).all.remove(0);
    let Answer::Ranges { singles, .. } = &mut answer else { panic!("{answer:?}") };
    // The short hashes of both names happen to be the same.
    assert!(singles[0].take().is_some());
    pair.primary.keyspace.enter(pair.number).take_answer(2, Default::default(), &query, answer);
    while pair.step().is_some() {}
    pair.assert_equal("compared again");
}

/// An expiry is not undone, and later entries have been sent since the history got the key's name.
#[test]
fn a_key_that_expires_in_a_transaction_that_is_rolled_back_leaves_the_replica() {
    for role in [Role::Primary, Role::Promoting, Role::Demoting] {
        let mut pair = Pair::new();
        pair.run("SET {t}a 1");
        let mut pair = pair.synced();
        pair.own(&pair.primary, |own| own.attach(Arc::clone(&pair.stream), 0));
        let id = TransactionId { node: 3, number: 1 };
        let mut partition = pair.primary.keyspace.enter(pair.number);
        partition.ledger_mut().lock(id, 1, KeyLocks::default(), 0);
        partition.resume(pair.number, id);
        let mut expiry = Expiry::new(&pair.primary, pair.primary.stats.worker(0), unix_ms());
        expiry.remove_key(&mut partition, 0, crate::store::hasher::hash(b"{t}a"), b"{t}a");
        partition.note_states();
        partition.set_effects_aside();
        partition.suspend();
        partition.effect(|out| effect::write_remove(out, 5, b"{t}missing"));
        partition.tell_copies(pair.number);
        drop(partition);
        pair.follow();

        pair.own(&pair.primary, |own| own.detach(2));
        pair.own(&pair.primary, |own| own.role = role);
        let before = pair.own(&pair.primary, |own| own.sequence);
        pair.primary.keyspace.enter(pair.number).roll_back();
        assert_eq!(pair.own(&pair.primary, |own| own.sequence) > before, role == Role::Promoting);
        pair.own(&pair.primary, |own| own.role = Role::Primary);
        assert_ne!(entries(&pair.replica), entries(&pair.primary));
        pair.catch_up(false);
        assert_eq!(entries(&pair.replica), entries(&pair.primary), "{role:?}");
    }
}

/// The replica has the entry of the transaction's vote, so both histories reach back beyond the change, and name no key.
#[test]
fn a_change_of_whole_databases_that_commits_during_a_catch_up_reaches_the_replica() {
    let changes: [fn(&mut Partition, &State); 2] = [
        |partition, state| {
            let table = partition.clear(0);
            partition.uncommitted.as_mut().unwrap().save_table(&state.lazyfree, 0, table);
        },
        |partition, _| partition.swap(0, 1),
    ];
    for change in changes {
        let mut pair = Pair::new();
        pair.run("SET {t}a 1");
        let mut pair = pair.synced();
        pair.own(&pair.primary, |own| own.attach(Arc::clone(&pair.stream), 0));
        let id = TransactionId { node: 3, number: 1 };
        let mut partition = pair.primary.keyspace.enter(pair.number);
        partition.ledger_mut().lock(id, 1, KeyLocks::default(), 0);
        partition.resume(pair.number, id);
        change(&mut partition, &pair.primary);
        partition.set_effects_aside();
        partition.suspend();
        partition.effect(|out| effect::write_remove(out, 5, b"{t}missing"));
        partition.tell_copies(pair.number);
        drop(partition);
        pair.follow();

        pair.resume(false);
        pair.step();
        let mut partition = pair.primary.keyspace.enter(pair.number);
        assert!(partition.catch_up(2).unwrap().is_ready());
        partition.resume(pair.number, id);
        partition.ledger_mut().remove(id);
        let effects = partition.keep_changes(&pair.primary);
        partition.effect(|out| out.extend(effects));
        partition.tell_copies(pair.number);
        drop(partition);
        while pair.step().is_some() {}
        assert_eq!(entries(&pair.replica), entries(&pair.primary));
    }
}
