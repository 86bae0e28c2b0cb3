//! Writes the effects of commands for the replicas of the held partitions.

use super::Keys;
use crate::config::notify;
use crate::engine::replay;
use crate::engine::table;
use crate::engine::table::command::{Command, Databases};
use crate::engine::table::facts::Fact;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{DbKey, Partition};
use crate::state::replication::completions::Attempt;
use crate::state::replication::staging::is_worth_staging;
use crate::state::replication::{Replication, Waits, effect, exported, logged};
use crate::store::entry::{Entry, Mark};
use shoal_protocol::resp::{Args, Output, OwnedArgs};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The longest answer to a read that is recorded for retries. The record goes to every replica and the log, and all
/// replication to those nodes waits behind it.
const MAX_READ_BYTES: usize = 1 << 20;

impl<'a> Keys<'a> {
    /// Records the effects of a command for the replicas of the partitions it changed.
    #[inline(always)]
    pub(crate) fn note_effects(&mut self, command: &Command, args: Args) {
        if self.state.writes_effects() {
            self.note_changes(command, args);
        }
        self.apply_rules();
        if self.has_written() {
            self.add_pending_writes(Some((command, args)));
        }
    }

    #[inline(never)]
    fn note_changes(&mut self, command: &Command, args: Args) {
        if (command.databases != Databases::None || command.is(Fact::NamesCache))
            && self.state.cluster.read_leases.are_granted()
        {
            self.rare().has_other_databases = true;
        }
        if self.has_changed() {
            let sees_all = self.sees_more_than_replicas();
            let sharding = self.state.keyspace.sharding();
            let partition = replay::replayed_in(&sharding, self.db, command, args);
            // Replicas may lack one of the databases of MOVE and COPY.
            let is_known = command.databases == Databases::None || self.state.caches.unreplicated() == 0;
            let suits_followers = |number: &u8| {
                !self.state.exports.taps.is_on()
                    || self.index_of(*number).is_some_and(|at| self.export_command(at, command, args))
            };
            let replayed = if is_known && !sees_all { partition.filter(suits_followers) } else { None };
            self.write_effects(replayed, args);
        }
    }

    /// Records the new state of changed keys, if no command describes the change.
    #[inline]
    pub(crate) fn note_states(&mut self) {
        if self.state.writes_effects() && self.has_changed() {
            self.write_effects(None, Args::new(&[], &[]));
        }
        self.apply_rules();
        if self.has_written() {
            self.add_pending_writes(None);
        }
    }

    /// Ends a command that has stored a value under `key`. If that was `encoded` ahead, these bytes become its effect.
    pub(crate) fn send_encoded(&mut self, key: &[u8], encoded: Option<Vec<u8>>) {
        if let Some(encoded) = encoded
            && self.state.writes_effects()
        {
            let db = self.db;
            self.count_unsent(encoded.len());
            self.enter(key).0.note_states_with(db, key, encoded);
        }
    }

    /// If the running command has changed anything, replicas and upstream run `args` in its place. This is for commands
    /// that are not deterministic, or also use other partitions. `key` must be the key in `args`.
    pub(crate) fn replay_as<'k>(&mut self, args: impl ExactSizeIterator<Item = &'k [u8]>, key: &[u8]) {
        if self.has_written() {
            let words: Vec<&[u8]> = args.collect();
            self.copy_as(words.iter().copied(), key);
            return self.replicate_as(words.into_iter(), key);
        }
        self.replicate_as(args, key);
    }

    /// Announces a new expiry that no command describes, and that keeps the key's version. Replicas are not sent a long
    /// string again for it: a pipeline of such requests would take gigabytes.
    pub(crate) fn announce_expiry(&mut self, key: &[u8], expires_at: Option<i64>) {
        let is_only_change = self.state.writes_effects() && !self.has_changed();
        self.announce(notify::GENERIC, if expires_at.is_some() { "expire" } else { "persist" }, key);
        if is_only_change && self.amend(key, &[], false) {
            return;
        }
        // PEXPIREAT would not carry the mark that a client has won the right to refresh the value. Such a value is sent
        // whole, if there is memory for that.
        let keeps_mark = |entry: &Entry| entry.is_marked(Mark::Won) && self.may_resend(key);
        let is_long = |entry: &Entry| entry.is_long_string() && !keeps_mark(entry);
        if !is_only_change || !self.peek(key).is_some_and(is_long) {
            return;
        }
        match expires_at.map(|at_ms| at_ms.to_string()) {
            Some(at_ms) => self.replicate_as([b"PEXPIREAT", key, at_ms.as_bytes()].into_iter(), key),
            None => self.replicate_as([b"PERSIST", key].into_iter(), key),
        }
        let db = self.db;
        self.enter(key).0.note_attachment(db, key);
    }

    /// Sends replicas the marks of `key`, which their readers are shown, although the key has not changed.
    pub(crate) fn replicate_marks(&mut self, key: &[u8]) {
        let db = self.db;
        self.enter(key).0.note_change(db, key);
        self.amend(key, &[], false);
    }

    /// Replicates a memcached change of a long string without sending the string. The effect has only its metadata and
    /// the bytes `added`, which are prepended if `in_front` and else appended. A Redis command would not do, as it
    /// cannot carry the marks and the version. Returns false if the change has to be replicated in another way.
    pub(crate) fn amend(&mut self, key: &[u8], added: &[u8], in_front: bool) -> bool {
        let db = self.db;
        let (partition, h) = self.enter(key);
        if partition.is_followed() || partition.may_replicas_lack_keys() {
            return false;
        }
        // The effect takes the place of the only change that has been noted.
        let Some(own) = partition.replication.as_mut().filter(|own| own.noted() == 1) else {
            return false;
        };
        let Some(entry) = partition.dbs[db].find(h, key).filter(|entry| entry.is_long_string()) else {
            return false;
        };
        if is_worth_staging(added.len()) {
            return false;
        }
        own.retract();
        effect::write_amend(own.effects(), db, entry, added, in_front);
        true
    }

    /// Lets replicas run this command for the latest change of `key`. Unlike [`Keys::replay_as`], it does not concern upstream.
    pub(crate) fn replicate_as<'k>(&mut self, args: impl ExactSizeIterator<Item = &'k [u8]>, key: &[u8]) {
        let (db, now_ms) = (self.db, self.effect_time());
        let Some((at, _)) = self.held_at(key) else { return };
        if self.sees_more_than_replicas() {
            return;
        }

        let before = effects_bytes(&mut self.held[at].1);
        if self.held[at].1.is_followed() {
            let args = OwnedArgs::from_iter(args);
            let args = args.as_args();
            if table::find(args).is_ok_and(|row| self.export_command(at, row.command, args)) {
                self.held[at].1.note_command(db, now_ms, args.iter());
            } else {
                self.held[at].1.note_states();
            }
        } else {
            self.held[at].1.note_command(db, now_ms, args);
        }
        let after = effects_bytes(&mut self.held[at].1);
        self.count_unsent(after.saturating_sub(before));
    }

    /// Lets replicas run a `command` that makes the latest change of its key, if they would otherwise be sent a long string.
    pub(crate) fn spare_long_string(&mut self, command: &[&[u8]]) {
        let key = command[1];
        if self.peek(key).is_some_and(Entry::is_long_string) {
            self.replicate_as(command.iter().copied(), key);
        }
    }

    /// Whether the command sees expired keys that its replicas would not see, so that they cannot replay it. A
    /// connection that imports data sees them. Replicas can be told to do the same only while the cluster follows a
    /// source.
    fn sees_more_than_replicas(&self) -> bool {
        self.is_importing() && !self.state.import.is_following()
    }

    /// Whether the command has already run at another server, whose data is imported.
    pub(crate) fn is_importing(&self) -> bool {
        self.sight == super::Sight::All
    }

    /// Whether the command has already run at a primary, or before a restart.
    pub(crate) fn is_replaying(&self) -> bool {
        self.is_replaying
    }

    /// The Unix time in ms at which replicas run a command. If they must see expired keys, its bits are inverted, which
    /// makes it negative.
    pub(crate) fn effect_time(&self) -> i64 {
        if self.is_importing() && self.state.import.is_following() { !self.now_ms } else { self.now_ms }
    }

    fn has_changed(&self) -> bool {
        self.held.iter().any(|(_, p)| p.replication.as_ref().is_some_and(|r| r.has_changed()))
    }

    #[cold]
    fn write_effects(&mut self, replayed: Option<u8>, args: Args) {
        let (db, now_ms) = (self.db, self.effect_time());
        let mut values_bytes = 0;
        for (number, partition) in &mut self.held {
            match replayed {
                Some(at) if at == *number => partition.note_command(db, now_ms, args.iter()),
                // A transaction may hold all partitions, of which each command changes few.
                _ if !partition.replication.as_ref().is_some_and(|own| own.has_changed()) => {}
                _ => {
                    let before = effects_bytes(partition);
                    partition.note_states();
                    values_bytes += effects_bytes(partition).saturating_sub(before);
                }
            }
        }
        self.count_unsent(values_bytes);
    }

    /// Counts an effect of so many `bytes` against the memory of later commands of the same transaction or script.
    #[inline]
    fn count_unsent(&mut self, bytes: usize) {
        /// Shorter ones are hardly longer than their requests, which are counted already.
        const LEAST_BYTES: usize = 4 << 10;
        if bytes > LEAST_BYTES {
            self.rare().unsent_bytes += bytes;
        }
    }

    /// Lets [`Keys::record`] record an answer for each partition, as if that had been asked alone: OK, or the number of
    /// keys that [`Keys::count_share`] has counted.
    pub(crate) fn answer_in_shares(&mut self) {
        if self.held.len() > 1 {
            self.rare().shares = Some(BTreeMap::new());
        }
    }

    /// Counts `key` in the answer of its partition.
    #[inline]
    pub(crate) fn count_share(&mut self, key: &[u8]) {
        if let Some(shares) = self.rare.as_mut().and_then(|rare| rare.shares.as_mut()) {
            *shares.entry(self.state.keyspace.partition_of(self.db, key)).or_default() += 1;
        }
    }

    /// The most bytes of records that one of its partitions has.
    pub(crate) fn recorded_bytes(&self) -> usize {
        let all = self.held.iter().filter_map(|(_, partition)| partition.replication.as_ref());
        all.map(|replication| replication.completions.buffered_bytes()).max().unwrap_or(0)
    }

    /// Records `out`, the answer to a forwarded request, with the request's changes, so that a retry gets the same
    /// answer.
    ///
    /// A request that has changed nothing can just run again. It is recorded only if later requests follow it
    /// ([`Attempt::is_followed`]). Returns false if such a read needs a record, but its answer is too long for one.
    pub(crate) fn record(&mut self, attempt: Attempt, out: &Output) -> bool {
        let cover = self.rare.as_ref().and_then(|rare| rare.cover);
        let mut is_recorded = true;
        let has_one_partition = self.held.len() == 1;
        // Without its record, a retry gets UNKNOWN.
        let fits =
            out.len() < Output::SHARE_MIN || self.state.has_room_for_record(out.len(), self.recorded_bytes());
        if out.len() > Output::SHARE_MIN
            && fits
            && has_one_partition
            && cover.is_none_or(|cover| cover.contains(self.held[0].0))
        {
            let has_changed = self.dirty > 0
                || self.held[0].1.replication.as_deref_mut().is_some_and(has_effects_or_messages);
            let is_wanted = has_changed || attempt.is_followed && out.len() <= MAX_READ_BYTES;
            if is_wanted && self.record_quoting(attempt.request, out).is_some() {
                return true;
            }
        }
        let shares = self.rare.as_ref().and_then(|rare| rare.shares.as_ref());
        for (number, partition) in &mut self.held {
            let is_covered = cover.is_none_or(|cover| cover.contains(*number));
            let Some(own) = partition.replication.as_mut().filter(|_| is_covered) else { continue };
            let has_changed = self.dirty > 0 || has_effects_or_messages(own);
            if !has_changed && (out.len() > MAX_READ_BYTES || !fits) {
                is_recorded = !attempt.is_followed;
            } else if has_changed || attempt.is_followed {
                let join = || Cow::Owned(out.chunks().collect::<Vec<_>>().concat());
                let answer = match (out.contiguous(), shares) {
                    (Some([b':', ..]), Some(shares)) if !has_one_partition => {
                        let share = shares.get(number).copied().unwrap_or_default();
                        Some(Cow::Owned(format!(":{share}\r\n").into_bytes()))
                    }
                    // A failover may keep the change of one partition and lose that of another, so none records the
                    // whole answer.
                    (_, None) if !has_one_partition => None,
                    _ if !fits => None,
                    (answer, _) => Some(answer.map_or_else(join, Cow::Borrowed)),
                };
                own.complete(attempt.request, answer.as_deref());
                own.tidy_completions(&self.state.cluster);
            }
        }
        is_recorded
    }

    /// Ends a command, transaction or script: sends its effects, and adds to `waits` what its answer has to
    /// wait for.
    pub(super) fn commit(&mut self, waits: &mut Waits) {
        let at_once = self.state.cluster.acknowledges_at_once(self.db)
            && !self.rare.as_ref().is_some_and(|rare| rare.has_other_databases);
        if self.held.len() > 1 && self.state.exports.taps.is_on() {
            exported::mark_as_one_request(&mut self.held);
        }
        if self.held.len() > 1 && self.state.log.is_on() {
            logged::commit_together(&self.state.log, &mut self.held);
        }
        for (number, partition) in &mut self.held {
            if let Some(replication) = &mut partition.replication {
                replication.commit(*number);
                let is_change = self.dirty > 0
                    || self.rare.as_ref().is_some_and(|rare| rare.has_pending_write || rare.has_notices);
                replication.add_waits_of(waits, at_once, is_change);
            }
        }
    }

    /// Returns the held partitions to a caller that continues with them. Serves no blocked clients and sends
    /// nothing.
    pub(crate) fn into_held(self) -> Held<'a> {
        self.held
    }

    /// Returns the held partitions and the keys that are ready for blocked clients.
    pub(crate) fn into_held_and_ready(mut self) -> (Held<'a>, Vec<DbKey>) {
        self.stats.changes.add(self.dirty);
        self.count_memory();
        let ready = self.take_woken();
        (self.held, ready)
    }

    /// Takes the keys that are ready for blocked clients.
    pub(crate) fn take_woken(&mut self) -> Vec<DbKey> {
        self.rare.as_mut().map_or_else(Vec::new, |rare| std::mem::take(&mut rare.ready.keys))
    }
}

/// Whether the running request has effects or messages in a partition.
#[inline]
fn has_effects_or_messages(own: &mut Replication) -> bool {
    !own.effects().is_empty() || own.notice().is_some()
}

/// The length of the effects that the current command has written in `partition`.
fn effects_bytes(partition: &mut Partition) -> usize {
    partition.replication.as_mut().map_or(0, |own| own.effects().len())
}
