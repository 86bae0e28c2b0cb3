//! What the parts of forwarded requests read or change.

use super::command::{Command, flag};
use super::facts::Fact;
use super::needs::reach;
use crate::engine::place::forwarded::{Form, Part, Target};
use crate::engine::{memcache, table};
use crate::state::State;
use crate::state::keyspace::partition::{PartitionSet, Sharding};
use shoal_protocol::resp::OwnedArgs;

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
