//! Which locks of distributed transactions a request needs, or has to wait for.

use super::command::{Command, flag};
use super::facts::Fact;
use super::needs::{is_keyless, other_database, reach};
use super::spec::{self, Usage};
use crate::state::State;
use crate::state::caches::bit;
use crate::state::keyspace::partition::Sharding;
use crate::state::transaction::{Mode, Use};
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

/// The locks of one request.
pub(crate) type Uses = SmallVec<Use, 2>;

/// Whether a request may use keys that its arguments do not name. That says nothing about the commands of a script.
pub(crate) fn has_unnamed_keys(command: &Command, args: Args) -> bool {
    super::is_whole(command)
        || command.is(Fact::NamesPartition)
        || command.keys.iter().any(|spec| spec.is_open(args))
}

/// The mode in which keys of database `db` are read. A read that may renew, fetch or mark its key is not shared.
pub(crate) fn read_mode(state: &State, db: usize) -> Mode {
    let has_rules = state.caches.named() & bit(db) != 0 && {
        let rules = state.caches.rules(db);
        rules.sliding || rules.tombstone_ms > 0 || rules.stale_ms > 0
    };
    if has_rules || state.is_warming(db) { Mode::Write } else { Mode::Read }
}

/// The locks for a request in database `db`; for a script, those to read its declared keys.
pub(crate) fn uses(state: &State, sharding: &Sharding, db: usize, command: &Command, args: Args) -> Uses {
    if is_keyless(command) {
        Uses::new()
    } else if has_unnamed_keys(command, args) {
        // A simulated map has fewer partitions.
        let count = state.cluster.local_map().partitions.len();
        let reached = reach(sharding, db, state.keyspace.databases(), command, args);
        reached.iter().take_while(|number| usize::from(*number) < count).map(Use::whole).collect()
    } else {
        named_uses(state, sharding, db, command, args)
    }
}

/// The locks on the keys that the arguments of a request name, in their order.
pub(crate) fn named_uses(
    state: &State,
    sharding: &Sharding,
    db: usize,
    command: &Command,
    args: Args,
) -> Uses {
    let may_give_version = command.is(Fact::NeedsPrimary) && command.is(Fact::UsesExtras);
    let writes = (command.may_change() && !command.flags.has(flag::SCRIPT)) || may_give_version;
    let mut all = Uses::new();
    let read = read_mode(state, db);
    spec::visit(command, args, &mut |at, usage| {
        let is_source = command.keys.len() > 1 && usage.contains(&Usage::RO);
        let mode = if writes && !is_source { Mode::Write } else { read };
        all.extend(args.get(at).map(|key| Use::of(sharding.partition_of(db, key), db, key, mode)));
    });
    if let Some((other, key)) = other_database(command, args) {
        all.push(Use::of(sharding.partition_of(other, key), other, key, Mode::Write));
    }
    // Replicas replay a write within one partition only at the commit. So its sources are locked for writing too:
    // otherwise another reader could remove one as expired before then.
    if writes && all.iter().all(|lock| lock.partition == all[0].partition) {
        all.iter_mut().for_each(|lock| lock.mode = Mode::Write);
    }
    all
}
