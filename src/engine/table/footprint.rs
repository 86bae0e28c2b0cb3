//! What requests read or change, to tell whether their order matters.
//!
//! Keys are known by their hashes, and without their database: two requests may seem to meet although they do not, never
//! the other way round.

use super::command::{Command, Databases, flag};
use super::facts::Fact;
use super::needs::reach;
use crate::engine::keys::Located;
use crate::engine::place::forwarded::{Form, Part, Target};
use crate::engine::{memcache, table};
use crate::state::State;
use crate::state::caches::bit;
use crate::state::keyspace::partition::{PartitionSet, Sharding, partition_of};
use hashbrown::HashSet;
use shoal_protocol::resp::{Args, OwnedArgs};

/// Something that a request reads or changes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Footprint {
    /// The key with this partition and hash.
    Key(u8, u32),
    /// Any key of this partition.
    Partition(u8),
    /// Any key.
    All,
}

impl Footprint {
    /// The footprint of one key.
    pub(crate) fn of_key(key: &[u8]) -> Footprint {
        let key = Located::new(key);
        Footprint::Key(key.partition, key.hash)
    }
}

/// Appends the footprints of a request that one node runs.
pub(crate) fn of_request(sharding: &Sharding, command: &Command, args: Args, all: &mut Vec<Footprint>) {
    // A script may use keys that it does not declare: all of their partitions, which may be whole databases.
    let is_script = command.flags.has(flag::SCRIPT);
    if is_script && !sharding.is_default()
        || table::is_whole(command)
        || command.keys.iter().any(|spec| spec.is_open(args))
    {
        return all.push(Footprint::All);
    }
    let of = |key| if is_script { Footprint::Partition(partition_of(key)) } else { Footprint::of_key(key) };
    for spec in command.keys {
        spec.visit(args, &mut |at| all.extend(args.get(at).map(of)));
    }
}

/// Appends the footprints of a part.
pub(crate) fn of_part(state: &State, part: &Part, all: &mut Vec<Footprint>) {
    for args in part.requests.iter().map(|args| args.as_args()) {
        if part.form == Form::Memcached {
            memcache::footprints_of_bytes(state, &args[0], all);
        } else if let Ok(row) = table::find(args) {
            of_request(&state.keyspace.sharding(), row.command, args, all);
        }
    }
}

/// The partitions that a part may use, in database `db`.
pub(crate) fn partitions_of(state: &State, db: usize, part: &Part) -> PartitionSet {
    let sharding = state.keyspace.sharding();
    let home = sharding.home(db);
    let has_one_key = part.form == Form::Single && part.requests[0].as_args().len() <= 2;
    match part.target {
        // A key may lie in another partition there.
        Target::Partition(_) if !sharding.is_default() && may_change_other_database(part) => {
            PartitionSet::ALL
        }
        Target::Partition(only)
            if home.is_some() || has_one_key || part.is_recorded && part.places.len() <= 1 =>
        {
            PartitionSet::from_iter([only])
        }
        Target::Partition(_) if sharding.has_regions(db) => reach_of(state, &sharding, db, part),
        Target::Partition(_) => {
            let (mut all, mut footprints) = (Footprints::default(), Vec::new());
            of_part(state, part, &mut footprints);
            all.add(&footprints);
            all.partitions
        }
        Target::Partitions(partitions) => partitions,
        Target::Node(_) => PartitionSet::default(),
    }
}

/// Whether a part that changes several partitions names a database, as MOVE does.
fn may_change_other_database(part: &Part) -> bool {
    let names_one = |args: &OwnedArgs| {
        table::find(args.as_args()).is_ok_and(|row| row.command.databases != Databases::None)
    };
    !part.is_recorded
        && !part.is_repeatable
        && part.form != Form::Memcached
        && part.requests.iter().any(names_one)
}

/// The partitions of the keys that a part names in database `db`, under `sharding`.
pub(crate) fn reach_of(state: &State, sharding: &Sharding, db: usize, part: &Part) -> PartitionSet {
    let mut all = PartitionSet::default();
    for args in part.requests.iter().map(|args| args.as_args()) {
        if part.form == Form::Memcached {
            memcache::each_key(state, &args[0], |key| all.insert(sharding.partition_of(db, key)));
        } else if let Ok(row) = table::find(args) {
            all.extend(&reach(sharding, db, state.keyspace.databases(), row.command, args));
        }
    }
    all
}

/// Whether a command changes no data, whatever its arguments are.
pub(crate) fn only_reads(command: &Command) -> bool {
    command.flags.has(flag::READONLY) || !command.may_change()
}

/// Whether a part changes no data.
pub(crate) fn part_only_reads(part: &Part) -> bool {
    let reads = |args: &OwnedArgs| table::find(args.as_args()).is_ok_and(|row| only_reads(row.command));
    part.is_repeatable
        || part.form != Form::Memcached && part.form.token().is_none() && part.requests.iter().all(reads)
}

/// Whether a part may change data. TAG.DEL does, although it may be sent again like a read.
pub(crate) fn part_changes(part: &Part) -> bool {
    let is_sliced = || {
        table::find(part.requests[0].as_args())
            .is_ok_and(|row| row.is(Fact::Sliced) && row.command.may_change())
    };
    !part_only_reads(part)
        || matches!(part.target, Target::Partitions(_)) && part.form == Form::Single && is_sliced()
}

/// Whether a part is a read whose answer cannot be recorded. Later changes of its keys have to wait for it, or a retry
/// would see them.
pub(crate) fn is_unrecordable_read(state: &State, db: usize, part: &Part) -> bool {
    // A cache without replicas would pay for this with every pipeline, and loses its keys with its node anyway.
    !part_changes(part)
        && is_replicated(state, db)
        && !is_recordable(state, db, part, partitions_of(state, db, part))
}

/// Whether one record can have the whole answer to a part that reads these `partitions`.
pub(crate) fn is_recordable(state: &State, db: usize, part: &Part, partitions: PartitionSet) -> bool {
    // A `get` of several items may be continued, and most commands on all keys lock their partitions one by one.
    let is_read_at_once = || {
        if part.form == Form::Single
            && table::find(part.requests[0].as_args()).is_ok_and(|row| row.only_key > 0)
        {
            return true;
        }
        let mut footprints = Vec::new();
        of_part(state, part, &mut footprints);
        !footprints.contains(&Footprint::All) && (footprints.len() == 1 || part.form != Form::Memcached)
    };
    matches!(part.target, Target::Partition(only) if partitions == PartitionSet::from_iter([only]))
        // The values of a cache without replicas go to no other node, nor to the log.
        && is_replicated(state, db)
        && (part.is_recorded || is_read_at_once())
}

fn is_replicated(state: &State, db: usize) -> bool {
    state.caches.unreplicated() & bit(db) == 0
}

/// The footprints of several requests.
#[derive(Default)]
pub(crate) struct Footprints {
    all: HashSet<Footprint>,
    /// The partitions that any of them names.
    partitions: PartitionSet,
}

impl Footprints {
    /// Adds those of another request.
    pub(crate) fn add(&mut self, more: &[Footprint]) {
        for footprint in more {
            self.all.insert(*footprint);
            match *footprint {
                Footprint::Key(partition, _) | Footprint::Partition(partition) => {
                    self.partitions.insert(partition)
                }
                Footprint::All => self.partitions = PartitionSet::ALL,
            }
        }
    }

    /// Whether they may name a key of `partition`.
    pub(crate) fn reach(&self, partition: u8) -> bool {
        self.partitions.contains(partition)
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether they may have a key in common with `others`.
    pub(crate) fn meet(&self, others: &[Footprint]) -> bool {
        others.iter().any(|other| match *other {
            Footprint::Key(partition, _) => [*other, Footprint::Partition(partition), Footprint::All]
                .iter()
                .any(|own| self.all.contains(own)),
            Footprint::Partition(partition) => self.reach(partition),
            Footprint::All => !self.all.is_empty(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::resp::OwnedArgs;

    fn of(line: &str) -> Vec<Footprint> {
        let (args, mut all): (OwnedArgs, _) = (line.split(' ').collect(), Vec::new());
        of_request(
            &Sharding::default(),
            table::find(args.as_args()).expect("a command").command,
            args.as_args(),
            &mut all,
        );
        all
    }

    #[test]
    fn requests_meet_if_they_may_share_a_key() {
        for (one, other, meet) in [
            ("get a", "set a 1", true),
            ("get {a}1", "set {a}2 1", false),
            ("mget a b", "mset c 1 b 2", true),
            ("mget a b", "mset c a d b", false),
            ("get {a}1", "eval text 1 {a}2", true),
            ("get a", "eval text 1 b", false),
            ("get a", "flushall", true),
            ("sort a by w*", "set b 1", true),
            ("dbsize", "publish a b", false),
        ] {
            for (one, other) in [(one, other), (other, one)] {
                let mut all = Footprints::default();
                all.add(&of(one));
                assert_eq!(all.meet(&of(other)), meet, "{one} and {other}");
            }
        }
    }
}
