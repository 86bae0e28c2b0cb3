//! Copies the keys of a partition for a transaction that another node runs.

use crate::command::keys::matches;
use crate::command::stream_read::part_read;
use crate::state::access::AccessClock;
use crate::state::effect;
use crate::state::partition::Partition;
use crate::state::two_phase::{CopiedKeys, Values, Wanted};
use crate::store::entry::{Entry, Payload, ValueRef};
use crate::store::excerpt::{Part, excerpt};
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use crate::store::types::Limits;
use crate::store::types::stream::Stream;
use crate::store::value::Stored;
use shoal_protocol::resp::OwnedArgs;
use std::collections::BTreeMap;

/// The keys needed from a partition: those that are named, and the existing ones that match the patterns.
pub(super) fn wanted_of(partition: &Partition, wanted: &Wanted) -> Vec<Vec<u8>> {
    let mut keys = wanted.keys.clone();
    if !wanted.patterns.is_empty() {
        let all = partition.dbs.iter().flat_map(|db| db.iter()).map(Keyed::key);
        let is_wanted = |key: &&[u8]| wanted.patterns.iter().any(|pattern| matches(pattern, key));
        keys.extend(all.filter(is_wanted).map(<[u8]>::to_vec));
        keys.sort_unstable();
        keys.dedup();
    }
    keys
}

/// Copies `keys` in all databases, as far as `values` and `parts` ask for them.
pub(super) fn copy_keys(
    number: u8,
    partition: &Partition,
    keys: &[Vec<u8>],
    values: &Values,
    parts: &BTreeMap<Vec<u8>, Part>,
    limits: &Limits,
) -> CopiedKeys {
    let mut copies = CopiedKeys { partition: number, ..CopiedKeys::default() };
    let request: OwnedArgs =
        if let Values::Read(args) = values { args.iter().collect() } else { OwnedArgs::new() };
    let part_of = |entry: &Entry| {
        let ValueRef::Object(object) = entry.value() else { return None };
        match values {
            Values::Nothing | Values::Whole => None,
            Values::Read(_) => {
                let part = part_read(Stream::of(object)?, entry.key(), request.as_args())?;
                Some((part.into_object(), None))
            }
            Values::Excerpts => {
                let part = parts.get(entry.key());
                let (excerpt, gap) = excerpt(object, part.unwrap_or(&Part::default()), limits)?;
                Some((excerpt, Some(gap)))
            }
        }
    };
    for key in keys {
        let h = hash(key);
        for (db, table) in partition.dbs.iter().enumerate() {
            let Some(entry) = table.find(h, key) else { continue };
            match part_of(entry) {
                None => effect::write_put(&mut copies.effects, db, entry),
                Some((object, gap)) => {
                    let part = Entry::new(key, Payload::Object(object), entry.extras());
                    effect::write_put(&mut copies.effects, db, &part);
                    copies.gaps.extend(gap.map(|gap| (db, key.clone(), gap)));
                }
            }
        }
    }
    copies
}

/// Records an access to the `wanted` keys. Which of its copies a transaction reads is not known here, but keys
/// that only such transactions read must not be evicted first.
pub(super) fn touch_keys(partition: &mut Partition, wanted: &Wanted, clock: AccessClock, now_ms: i64) {
    let Some(table) = partition.dbs.get_mut(wanted.reads.db) else { return };
    for key in &wanted.keys {
        if let Some(entry) = table.find_mut(hash(key), key) {
            clock.touch(entry, now_ms);
        }
    }
}
