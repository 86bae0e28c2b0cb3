//! What the keys of a distributed transaction have in common. A prefix that many of them share may become a region.

use crate::engine::table::command::Command;
use crate::engine::table::needs::other_database;
use crate::engine::table::{self, spec};
use crate::state::State;
use crate::state::keyspace::partition::has_hash_tag;
use crate::store::hasher::hash;
use arrayvec::ArrayVec;
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

/// The bytes at which a prefix may end.
const SEPARATORS: &[u8] = b":/|.#_-";

/// The keys that the commands of a transaction have named.
#[derive(Default)]
pub(in crate::transaction) struct UsedKeys {
    /// The keys' database and their longest common prefix, which is empty if no region could hold them all.
    common: Option<(usize, SmallVec<u8, 48>)>,
    /// The hashes of the first few distinct keys.
    hashes: ArrayVec<u32, 16>,
    /// The length of a key that a script has declared, and with which the common prefix begins.
    namespace_len: Option<usize>,
}

impl UsedKeys {
    /// Notes the keys of a command in database `db`.
    pub(in crate::transaction) fn note(&mut self, db: usize, command: &Command, args: Args) {
        if table::is_whole(command) || other_database(command, args).is_some() {
            self.common = Some((db, SmallVec::new()));
        }
        for spec in command.keys {
            spec.visit(args, &mut |at| {
                if let Some(key) = args.get(at) {
                    self.note_key(db, key);
                }
            });
        }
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
    pub(in crate::transaction) fn note_declared(&mut self, command: &Command, args: Args) {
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

    /// Counts a committed transaction for its prefix, if it has one.
    pub(in crate::transaction) fn report(&self, state: &State) {
        if self.hashes.len() > 1
            && let Some((db, prefix)) = self.prefix()
            && state.makes_regions()
        {
            state.regions.count(db, prefix, &self.hashes, state.cluster.now_ns());
        }
    }
}
