//! What the keys of a transaction have in common, and the counts by which regions are made and dissolved (`regions/`).
//!
//! A command is *rigid* if spreading its database would leave the nodes as busy: it writes a hot key, as a queue does, or belongs to a
//! transaction that no prefix would keep together, and that would take several times as long.

use super::distributed::runs_script;
use super::is_spread;
use crate::engine::context::RequestContext;
use crate::engine::table::command::{Command, Cx, flag};
use crate::engine::table::needs::other_database;
use crate::engine::table::{self, spec};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet, has_hash_tag, partition_of};
use crate::store::hasher::hash;
use arrayvec::ArrayVec;
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

/// The bytes at which a prefix may end.
const SEPARATORS: &[u8] = b":/|.#_-";

/// The keys that the commands of a transaction have named.
#[derive(Default)]
pub(crate) struct UsedKeys {
    /// The keys' database and their longest common prefix, which is empty if no region could hold them all.
    common: Option<(usize, SmallVec<u8, 48>)>,
    /// The hashes of the first few distinct keys.
    hashes: ArrayVec<u32, 16>,
    /// The length of a key that a script has declared, and with which the common prefix begins.
    namespace_len: Option<usize>,
    commands: u64,
}

impl UsedKeys {
    /// Notes the keys of a command in database `db`.
    pub(crate) fn note(&mut self, db: usize, command: &Command, args: Args) {
        self.commands += 1;
        if table::is_whole(command) || other_database(command, args).is_some() {
            self.common = Some((db, SmallVec::new()));
        }
        visit_keys(command, args, |key| self.note_key(db, key));
    }

    fn note_key(&mut self, db: usize, key: &[u8]) {
        let start = &key[..key.len().min(crate::cluster::regions::MAX_PREFIX_BYTES)];
        let (first_db, prefix) = self.common.get_or_insert_with(|| (db, start.into()));
        if prefix.is_empty() {
            return;
        }
        let common = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
        prefix.truncate(if db == *first_db && !has_hash_tag(key) { common } else { 0 });
        let key_hash = hash(key);
        if !self.hashes.contains(&key_hash) && !self.hashes.is_full() {
            self.hashes.push(key_hash);
        }
    }

    /// Notes the declared keys of a script that has just run. Some declare only the namespace of their keys, such as `jobs` for
    /// `jobs:waiting`. A call goes to the partition of that key, so the region has to include it.
    pub(crate) fn note_declared(&mut self, command: &Command, args: Args) {
        let Some((_, common)) = &self.common else { return };
        let is_namespace = |key: &&[u8]| {
            let rest = common.strip_prefix(*key).filter(|_| !key.is_empty());
            rest.and_then(<[u8]>::first).is_some_and(|byte| SEPARATORS.contains(byte))
        };
        spec::visit(command, args, &mut |at, _| {
            let len = args.get(at).filter(is_namespace).map(<[u8]>::len);
            self.namespace_len = self.namespace_len.into_iter().chain(len).min();
        });
    }

    /// The database and the prefix of a region for the keys.
    fn prefix(&self) -> Option<(usize, &[u8])> {
        let (db, common) = self.common.as_ref()?;
        let to_separator = || Some(common.iter().rposition(|byte| SEPARATORS.contains(byte))? + 1);
        let len = self.namespace_len.filter(|len| *len < common.len()).or_else(to_separator)?;
        Some((*db, &common[..len]))
    }

    /// Counts a committed transaction for its database, and for its prefix if it has one.
    pub(crate) fn report(&self, state: &State) {
        if let Some((db, _)) = self.common
            && state.makes_regions()
        {
            let prefix =
                self.prefix().filter(|_| self.hashes.len() > 1).map_or(&[][..], |(_, prefix)| prefix);
            state.regions.count(db, prefix, &self.hashes, self.commands, state.cluster.now_ns());
        }
    }
}

/// Counts the `commands` of a request that runs here for the regions of their first keys. They `are_queued` in a transaction, or one.
#[inline]
pub(super) fn count_for_regions<'a>(
    context: &RequestContext,
    commands: impl Iterator<Item = (&'a Command, Args<'a>)>,
    held: &Held<'_>,
    are_queued: bool,
) {
    if let Some((_, partition)) = held.iter().find(|(_, partition)| partition.counts_requests()) {
        count_in(partition, context.client.db, &SmallVec::<_, 8>::from_iter(commands), are_queued);
        context.state.regions.growth.look();
    }
}

/// Counts the `calls` that a script has made in database `db`. They show how much of its node's load that database is.
pub(crate) fn count_calls(cx: &Cx, db: usize, calls: u64) {
    if let Some((_, partition)) = cx.keys.held().iter().find(|(_, partition)| partition.counts_requests()) {
        partition.count_calls(db, calls);
    }
    if cx.client.is_peer() {
        cx.stats.reported_calls.add(calls);
    }
}

#[inline(never)]
fn count_in(partition: &Partition, db: usize, commands: &[(&Command, Args)], are_queued: bool) {
    let (is_gathered, mut needs_whole) = (partition.has_gathered(db), None);
    for (command, args) in commands.iter().copied() {
        let (mut first, mut keys) = (None, 0);
        visit_keys(command, args, |key| {
            first = first.or(Some(key));
            keys += 1;
        });
        // A script that declares no key counts for the whole database.
        let Some(key) = first.or(runs_script(command).then_some(b"")) else { continue };
        let mut is_atomic = are_queued || runs_script(command) || (keys > 1 && !is_spread(command, args));
        if is_gathered {
            is_atomic = is_atomic && *needs_whole.get_or_insert_with(|| need_whole_database(db, commands))
                || command.flags.has(flag::WRITE) && partition.is_rewritten(key);
        }
        partition.count_request(db, key, is_atomic);
    }
}

/// Whether the keys of `commands` would lie in several partitions, whatever prefixes had regions.
fn need_whole_database(db: usize, commands: &[(&Command, Args)]) -> bool {
    let (mut used, mut partitions) = (UsedKeys::default(), PartitionSet::default());
    for (command, args) in commands.iter().copied() {
        used.note(db, command, args);
        visit_keys(command, args, |key| partitions.insert(partition_of(key)));
    }
    partitions.iter().nth(1).is_some() && used.prefix().is_none()
}

fn visit_keys<'a>(command: &Command, args: Args<'a>, mut visit: impl FnMut(&'a [u8])) {
    for spec in command.keys {
        spec.visit(args, &mut |at| args.get(at).into_iter().for_each(&mut visit));
    }
}
