//! What is known of a request before it runs: which locks it needs, and whether it should be ordered.

use crate::engine::place::changes_at_once;
use crate::engine::place::distributed::{Distributed, RequestKind, runs_script};
use crate::engine::table::command::{Command, Databases, Group, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{is_keyless, selected};
use crate::engine::table::uses::{Uses, has_unnamed_keys, named_uses, read_mode, uses};
use crate::engine::table::{Row, spec};
use crate::state::State;
use crate::state::keyspace::partition::{PartitionSet, Sharding};
use crate::state::transaction::{Locks, Mode, Use};
use shoal_protocol::resp::Args;

/// A request with more arguments is never ordered, as each node would run its share without a pause.
const MAX_ORDERED_ARGS: usize = 16 << 10;
/// A request with more bytes is never ordered, as each node would run its share without a pause.
const MAX_ORDERED_BYTES: usize = 1 << 20;

/// The locks that a request is certain to need.
#[derive(Default)]
pub(super) struct Plan<'r> {
    /// The locks of the commands. A script gets read locks on its declared keys, except those that it has changed in
    /// earlier runs.
    commands: Locks,
    watched: Locks,
    /// The keys of the client's database that are needed together: those of scripts, and of commands on several
    /// partitions.
    pub(crate) joined: Vec<&'r [u8]>,
    /// How many commands cannot be split by partitions.
    pub(crate) indivisible: usize,
    pub(crate) has_scripts: bool,
    /// Whether any command runs at the coordinator, where it cannot be undone.
    pub(crate) has_keyless: bool,
    /// Whether any command uses keys that it does not name.
    pub(crate) has_unnamed: bool,
    /// Whether any command only reads.
    pub(crate) has_reads: bool,
    may_wait: bool,
    args: usize,
    bytes: usize,
}

/// How a request on contended keys runs in its turn.
pub(super) struct InTurn {
    pub(crate) locks: Locks,
    /// The partition to which it is delegated; `None` if each partition runs its own commands.
    pub(crate) decider: Option<u8>,
}

/// The locks that a command is certain to need. In a sharded database, the keys that SORT's patterns name are locked
/// only once they are known. A pop that `may_wait` takes read locks until it finds an element, so that idle consumers
/// do not queue behind each other.
pub(super) fn certain_uses(
    state: &State,
    sharding: &Sharding,
    db: usize,
    (command, args): (&Command, Args),
    may_wait: bool,
) -> Uses {
    let has_key_patterns = sharding.home(db).is_none() && command.keys.iter().any(|spec| spec.is_open(args));
    let mut locks = if has_key_patterns {
        named_uses(state, sharding, db, command, args)
    } else if changes_at_once(command) && !command.is(Fact::Swaps) {
        // All nodes take part in a flush, wherever its keys lie, as any may have caching clients to invalidate.
        uses(state, &Sharding::default(), db, command, args)
    } else {
        uses(state, sharding, db, command, args)
    };
    if may_wait
        && command.inspect.takes_from_first
        && locks.iter().any(|lock| lock.partition != locks[0].partition)
    {
        for lock in &mut locks {
            lock.mode = read_mode(state, db);
        }
    }
    locks
}

impl<'r> Plan<'r> {
    /// The plan for a `request` that begins in database `first_db`.
    pub(super) fn of(
        state: &State,
        sharding: &Sharding,
        first_db: usize,
        request: &'r Distributed,
    ) -> Plan<'r> {
        let watched_keys = request.watching.all();
        let watched = watched_keys
            .map(|(db, key)| Use::of(sharding.partition_of(db, key), db, key, Mode::Read))
            .collect();
        let mut plan = Plan { watched, may_wait: request.may_wait(), ..Plan::default() };
        let mut db = first_db;
        for (row, args) in &request.requests {
            let args = args.as_args();
            if is_keyless(row.command) {
                plan.has_keyless = true;
                db = selected(state, row.command, args).unwrap_or(db);
            } else if !plan.add(state, sharding, db, row, args) {
                plan.indivisible += 1;
                if db == first_db {
                    spec::visit(row.command, args, &mut |at, _| plan.joined.extend(args.get(at)));
                }
            }
        }
        if request.requests.len() > 1 {
            plan.joined.sort_unstable();
            plan.joined.dedup();
        }
        plan
    }

    /// Adds to `joined` the other keys of `request` that lie in the same partitions. A command on such a key would
    /// otherwise take its partition out of the mirror.
    pub(super) fn join_neighbours(&mut self, sharding: &Sharding, db: usize, request: &'r Distributed) {
        let partitions =
            PartitionSet::from_iter(self.joined.iter().map(|key| sharding.partition_of(db, key)));
        let is_neighbour = |key: &&[u8]| partitions.contains(sharding.partition_of(db, key));
        for (row, args) in &request.requests {
            let args = args.as_args();
            spec::visit(row.command, args, &mut |at, _| {
                self.joined.extend(args.get(at).filter(is_neighbour))
            });
        }
        self.joined.sort_unstable();
        self.joined.dedup();
    }

    /// Adds a command on keys; returns whether each of its partitions can run its own part of it.
    fn add(&mut self, state: &State, sharding: &Sharding, db: usize, row: &Row, args: Args) -> bool {
        let command = row.command;
        let mut locks = certain_uses(state, sharding, db, (command, args), self.may_wait);
        if let Some(script) = Distributed::called(row, args) {
            let is_written = state.cluster.contention.written_by(script);
            for (at, lock) in locks.iter_mut().enumerate() {
                if is_written(at) {
                    lock.mode = Mode::Write;
                }
            }
        }
        let has_unnamed = has_unnamed_keys(command, args) || command.databases != Databases::None;
        self.has_scripts |= runs_script(command);
        self.has_unnamed |= has_unnamed;
        self.has_reads |= command.flags.has(flag::READONLY) || runs_script(command);
        self.args += args.len();
        self.bytes += args.extent();
        let is_spread =
            matches!(command.spread, Spread::Keys(stride, _) if (args.len() - 1).is_multiple_of(stride));
        let has_one_partition = || locks.iter().all(|lock| lock.partition == locks[0].partition);
        let is_divisible = !locks.is_empty() && (is_spread || has_one_partition());
        self.commands.extend(locks);
        is_divisible && !has_unnamed && !self.may_wait && !runs_script(command)
    }

    /// All locks that the request needs if it runs before the vote.
    pub(super) fn locks(&self) -> impl Iterator<Item = Use> {
        self.commands.iter().chain(self.watched.iter())
    }

    /// The fingerprints of the request's hot keys, in ascending order.
    pub(super) fn hot_keys(&self, state: &State) -> Vec<u64> {
        // A watched key cannot be shared with other ordered transactions, so it is no reason to order this one.
        let unwatched = self.commands.iter().filter(|lock| self.watched.mode_of(*lock).is_none());
        state.cluster.contention.hot_among(unwatched.filter_map(|lock| lock.key), state.cluster.now_ns())
    }

    /// How to order the `request`; `None` if it has no hot key, or cannot be ordered.
    pub(super) fn order(&self, state: &State, request: &Distributed) -> Option<InTurn> {
        let hot = self.hot_keys(state);
        let is_large = self.args > MAX_ORDERED_ARGS || self.bytes > MAX_ORDERED_BYTES;
        if hot.is_empty() || is_large || self.has_unnamed {
            return None;
        }
        let is_hot = |lock: &Use| lock.key.is_some_and(|key| hot.binary_search(&key).is_ok());
        let decider = if self.indivisible == 0 { None } else { Some(self.decider(state, request, is_hot)?) };
        // An ordered transaction cannot take further locks, so it asks for all that it is likely to write. A pop will
        // probably find its element in the hot key, and a script that has not run here before may change any of its
        // keys.
        let (row, args) = &request.requests[0];
        let is_new_script = !row.command.flags.has(flag::READONLY)
            && Distributed::called(row, args.as_args())
                .is_some_and(|script| !state.cluster.contention.knows(script));
        let with_ordered_mode = |lock: Use| {
            let takes_turns = decider.is_none_or(|decider| decider == lock.partition);
            let may_pop = self.may_wait && takes_turns;
            let writes = lock.mode == Mode::Write || is_new_script || may_pop;
            let mode = match (writes, takes_turns) {
                (true, true) => Mode::Ordered,
                (true, false) => Mode::Write,
                (false, true) if is_hot(&lock) => Mode::OrderedRead,
                (false, _) => Mode::Read,
            };
            Use { mode, ..lock }
        };
        Some(InTurn {
            locks: self.commands.iter().map(with_ordered_mode).chain(self.watched.iter()).collect(),
            decider,
        })
    }

    /// The partition to which the `request` can be delegated: the only one in which it changes hot keys, or else reads
    /// them.
    fn decider(&self, state: &State, request: &Distributed, is_hot: impl Fn(&Use) -> bool) -> Option<u8> {
        let ([(row, args)], RequestKind::Single) = (&*request.requests, request.kind) else { return None };
        if Distributed::called(row, args.as_args()).is_some_and(|script| state.scripts.has_strayed(script)) {
            return None;
        }
        // Streams are too large to be copied.
        if self.may_wait && row.command.group == Group::Stream {
            return None;
        }
        let hot_partitions = |mode| {
            let locks = self.commands.iter().filter(|lock| lock.mode == mode && is_hot(lock));
            PartitionSet::from_iter(locks.map(|lock| lock.partition))
        };
        let mut candidates = hot_partitions(Mode::Write);
        if candidates.is_empty() {
            candidates = hot_partitions(Mode::Read);
        }
        if candidates.iter().count() == 1 { candidates.iter().next() } else { None }
    }
}
