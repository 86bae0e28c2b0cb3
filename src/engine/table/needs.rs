//! Which partitions a request needs: those to lock for it on one node, and those that it reaches in a cluster.

use super::command::{Command, Databases, Spread, flag};
use super::facts::Fact;
use super::spec::Usage;
use crate::engine::keys::{Located, Routed};
use crate::engine::place::tells_of_this_node;
use crate::engine::table;
use crate::state::State;
use crate::state::keyspace::partition::partition_of;
use crate::state::keyspace::partition::{PartitionSet, SLOTS, SLOTS_PER_PARTITION, Sharding};
use crate::text::glob::slot_bytes;
use shoal_protocol::resp::Args;
use std::ops::RangeInclusive;

/// The partitions a command needs.
pub(crate) enum Needs {
    /// None.
    Nothing,
    /// The partitions of these keys, of which there is at least one.
    Keys(Routed),
    /// All partitions.
    All,
}

impl Needs {
    /// The keys' partition, if they all share one.
    pub(crate) fn only_partition(&self) -> Option<u8> {
        let Needs::Keys(routed) = self else { return None };
        let first = routed.first()?.partition;
        routed.iter().all(|key| key.partition == first).then_some(first)
    }
}

/// Uses `known` if it belongs to `key`, else computes the key's location in a sharded database.
#[inline(always)]
pub(crate) fn located(key: &[u8], known: Option<Located>) -> Located {
    match known {
        Some(known) if known.is(key) => known,
        _ => Located::new(key),
    }
}

/// The partitions to lock for a command in database `db`. `known` is what was already computed for its first key, if
/// anything.
#[inline]
pub(crate) fn needs(
    sharding: &Sharding,
    db: usize,
    command: &Command,
    args: Args,
    known: Option<Located>,
) -> Needs {
    let needs = needs_by_slot(command, args, known);
    if sharding.is_default() { needs } else { with_homes(needs, sharding, db, command, args) }
}

/// The partitions to lock for a command if all databases are sharded.
pub(in crate::engine) fn needs_by_slot(command: &Command, args: Args, known: Option<Located>) -> Needs {
    let locate = |key| located(key, known);
    match command.keys {
        [] if command.flags.has(flag::ATOMIC) => Needs::All,
        [] => Needs::Nothing,
        specs => {
            if let at @ 1.. = super::spec::only_key(specs) {
                return args.get(at).map_or(Needs::Nothing, |key| Needs::Keys(Routed::inline([locate(key)])));
            }
            let mut routed = Routed::new();
            for spec in specs {
                if spec.is_open(args) {
                    return Needs::All;
                }
                spec.visit(args, &mut |at| {
                    if routed.len() == 1 {
                        routed.reserve(args.len() - at);
                    }
                    routed.push(locate(&args[at]));
                });
            }
            if routed.is_empty() { Needs::Nothing } else { Needs::Keys(routed) }
        }
    }
}

/// Corrects what a command `needs` for the keys that belong to regions.
fn with_homes(needs: Needs, sharding: &Sharding, db: usize, command: &Command, args: Args) -> Needs {
    let only = |partition: u8| Located::of_partition(partition);
    let mut routed = match (needs, sharding.home(db)) {
        (Needs::Keys(mut routed), Some(home)) => {
            routed.iter_mut().for_each(|key| key.partition = home);
            routed
        }
        (Needs::Keys(mut routed), None) if sharding.has_regions(db) => {
            // They were located in this order.
            let mut located = routed.iter_mut();
            for spec in command.keys {
                spec.visit(args, &mut |at| {
                    if let (Some(key), Some(located)) = (args.get(at), located.next()) {
                        located.partition = sharding.correct(db, key, located.partition);
                    }
                });
            }
            routed
        }
        (Needs::Keys(routed), None) => routed,
        // SORT with patterns, and scripts that declare no keys.
        (Needs::All | Needs::Nothing, Some(home)) if !command.keys.is_empty() => Routed::inline([only(home)]),
        (other, _) => return other,
    };
    // MOVE and COPY put their last key into another database.
    if let Some((other, key)) = other_database(command, args) {
        routed.push(only(sharding.partition_of(other, key)));
    }
    Needs::Keys(routed)
}

/// The database that a command on keys names, and the key that it uses there.
pub(crate) fn other_database<'a>(command: &Command, args: Args<'a>) -> Option<(usize, &'a [u8])> {
    if command.keys.is_empty() || command.databases == Databases::None {
        return None;
    }
    let (_, other) = *command.named_databases(args, usize::MAX).last()?;
    Some((other, args.get(command.keys.len())?))
}

/// The database that a request selects, if it is a valid SELECT.
pub(crate) fn selected(state: &State, command: &Command, args: Args) -> Option<usize> {
    let named =
        command.is(Fact::Selects).then(|| command.named_databases(args, state.keyspace.databases()))?;
    named.first().map(|(_, db)| *db)
}

/// Whether a request uses no keys, so that any node can run it as a part of a transaction or script.
pub(crate) fn is_keyless(command: &Command) -> bool {
    if table::is_whole(command) {
        return tells_of_this_node(command) && command.spread != Spread::Slot;
    }
    command.keys.iter().all(|spec| spec.usage.contains(&Usage::NotKey)) && !command.is(Fact::NamesPartition)
}

/// All partitions that a request may use in database `db`, of `databases`; for a script, those of its declared keys.
pub(crate) fn reach(
    sharding: &Sharding,
    db: usize,
    databases: usize,
    command: &Command,
    args: Args,
) -> PartitionSet {
    if is_keyless(command) {
        return PartitionSet::default();
    }
    if !table::is_whole(command) {
        return match needs(sharding, db, command, args, None) {
            Needs::Nothing => PartitionSet::default(),
            Needs::Keys(routed) => routed.iter().map(|key| key.partition).collect(),
            Needs::All => PartitionSet::ALL,
        };
    }
    match (command.spread, command.databases) {
        (Spread::Slot, _) => partition_of_slot(sharding, args).into_iter().collect(),
        (_, Databases::None) => partitions(sharding, db, (command.inspect.key_pattern)(args)).collect(),
        _ => {
            let named = command.named_databases(args, databases);
            named.into_iter().flat_map(|(_, db)| sharding.partitions(db)).collect()
        }
    }
}

/// The partition with the keys of database 0 in the slot that a request names; `None` if that is no slot.
pub(in crate::engine) fn partition_of_slot(sharding: &Sharding, args: Args) -> Option<u8> {
    let slot: u16 = std::str::from_utf8(args.get(2)?).ok()?.parse().ok().filter(|slot| *slot < SLOTS)?;
    Some(sharding.home(0).unwrap_or((slot / SLOTS_PER_PARTITION) as u8))
}

/// The partitions that may contain keys of database `db` that match `pattern`.
pub(crate) fn partitions(sharding: &Sharding, db: usize, pattern: Option<&[u8]>) -> RangeInclusive<u8> {
    match pattern.and_then(slot_bytes) {
        Some(pinned) if !sharding.has_regions(db) => partition_of(pinned)..=partition_of(pinned),
        _ => sharding.partitions(db),
    }
}

/// Whether a request swaps two databases whose keys lie in different partitions.
pub(crate) fn moves_keys(sharding: &Sharding, command: &Command, args: Args) -> bool {
    command.is(Fact::Swaps)
        && matches!(*command.named_databases(args, usize::MAX), [(_, one), (_, other)] if sharding.differs(one, other))
}
