//! Which reads a node answers from its copies under read leases (`state/replication/read_leases.rs`).
//!
//! Such a read has the reply that the primary would give. If the primary would also change anything but the key's access bits, it is forwarded.

use super::distributed::runs_script;
use super::redirect;
use crate::config::notify;
use crate::engine::context::RequestContext;
use crate::engine::keys::Keys;
use crate::engine::run::script_run;
use crate::engine::table::command::{Command, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::uses::has_unnamed_keys;
use crate::engine::table::{Row, spec};
use crate::state::State;
use crate::state::caches::bit;
use crate::state::keyspace::partition::Partition;
use crate::state::keyspace::{Guard, Held};
use crate::state::replication::read_leases::ReadLease;
use crate::state::replication::{Role, Waits};
use crate::state::scripts::Scripts;
use crate::state::sync::ticket::Ticket;
use crate::state::transaction::{Clash, Mode, Place, fingerprint};
use crate::store::entry::{Entry, Mark};
use crate::store::hasher::hash;
use shoal_protocol::resp::{Args, OwnedArgs};

/// A command with any of these facts runs at the primary, even if it only reads.
const PRIMARY_ONLY_FACTS: [Fact; 6] = [
    Fact::NeedsPrimary,
    Fact::ChangesReadKeys,
    Fact::Introspects,
    Fact::ScansKey,
    Fact::DiffersByCopy,
    Fact::Dumps,
];

/// A key that expires within this time is read at the primary. It exceeds the difference between the members' clocks.
const CLOCK_MARGIN_MS: i64 = 100;

/// What a read of memcached shows of its item.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ItemRead {
    Value,
    /// Also its version, which only the primary can give it.
    Version,
}

/// Whether this node may answer a command or a script from the `held` partitions.
#[inline]
pub(super) fn may_run(context: &RequestContext, command: &Command, args: Args, held: &Held) -> bool {
    command.flags.any(flag::READONLY.or(flag::SCRIPT))
        && may_run_all(context, [(command, args)].into_iter(), held)
        && !may_tear(context, command, args, held)
}

/// The same for a transaction with this `queue`.
pub(super) fn may_exec(context: &RequestContext, queue: &[(&'static Row, OwnedArgs)], held: &Held) -> bool {
    let all = queue.iter().filter(|(row, _)| !row.is(Fact::Anywhere));
    may_run_all(context, all.map(|(row, args)| (row.command, args.as_args())), held)
        && !sees_uncommitted(context.state, held)
}

/// Whether a command that runs here now [might see](sees_uncommitted) a write which a replica lacks. For a bulk read only its own keys
/// count, and a peer's is validated by the client's node instead.
#[inline]
pub(super) fn may_tear(context: &RequestContext, command: &Command, args: Args, held: &Held) -> bool {
    if !is_atomic_read(context, command, args, held) {
        return false;
    }
    if !matches!(command.spread, Spread::Keys(..)) {
        return sees_uncommitted(context.state, held);
    }
    let mut has_any = false;
    if !context.client.is_peer() && sees_uncommitted(context.state, held) {
        spec::visit(command, args, &mut |at, _| {
            let own = context.state.keyspace.partition_of(context.client.db, &args[at]);
            let found = held.binary_search_by_key(&own, |(number, _)| *number);
            has_any =
                has_any || found.is_ok_and(|index| is_unconfirmed(context.state, &held[index].1, &args[at]));
        });
    }
    has_any
}

/// Whether this node is the primary of `partition`, and a replica may still answer with an older state of `key`.
pub(crate) fn is_unconfirmed(state: &State, partition: &Partition, key: &[u8]) -> bool {
    state.cluster.read_leases.are_granted()
        && partition.is_led()
        && partition.unchanged_since_ns(Some(hash(key))).is_none()
}

/// Whether a command sees the keys of several `held` partitions at one instant, in a database that replicas may read.
#[inline]
pub(super) fn is_atomic_read(context: &RequestContext, command: &Command, args: Args, held: &Held) -> bool {
    held.len() > 1
        && command.flags.any(flag::READONLY.or(flag::SCRIPT))
        && command.inspect.longest_wait(args).is_none()
        && context.state.cluster.read_leases.may_have_readers(context.client.db)
}

/// Whether an atomic read of the `held` partitions might see a write that has not reached all replicas yet. A client
/// could then read a later write at one replica and miss this one at another, so two readers would disagree on their
/// order. The read has to keep its keys locked until the write has arrived, which only a distributed transaction can
/// do.
#[inline]
pub(super) fn sees_uncommitted(state: &State, held: &Held) -> bool {
    held.len() > 1 && state.cluster.read_leases.are_granted() && {
        let mut waits = Waits::default();
        held.iter().for_each(|(_, partition)| partition.add_uncommitted(&mut waits));
        waits.is_pending()
    }
}

/// Whether this node may answer `all` these commands from the `held` partitions.
fn may_run_all<'a>(
    context: &RequestContext,
    mut all: impl Iterator<Item = (&'a Command, Args<'a>)> + Clone,
    held: &Held,
) -> bool {
    let (state, db, now_ms) = (context.state, context.client.db, context.clock.unix_ms);
    has_copies(context, held)
        && all.clone().all(|(command, args)| only_reads(state, command, args))
        && !redirect::is_redirected(state, context.client)
        && has_leases(context, held)
        && all.all(|(command, args)| are_clean(state, db, command, args, held, now_ms))
}

/// Whether a script that has begun on copies may run a command. It holds their locks, so it need not look at the leases again.
pub(crate) fn may_call(keys: &Keys, command: &Command, args: Args) -> bool {
    command.is(Fact::Anywhere)
        || (only_reads(keys.state(), command, args)
            && are_clean(keys.state(), keys.db, command, args, keys.held(), keys.now_ms))
}

/// Whether this node may answer a `read` of memcached from the `held` partition.
pub(crate) fn may_read_item(
    context: &RequestContext,
    key: &[u8],
    read: ItemRead,
    held: &[(u8, Guard); 1],
) -> bool {
    // The primary chooses which reader refreshes an item.
    let accepts = |item: &Entry| {
        (read == ItemRead::Value || item.cas() != 0)
            && !item.is_marked(Mark::Stale)
            && !item.is_marked(Mark::Won)
    };
    has_copies(context, held)
        && has_leases(context, held)
        && is_clean(context.state, context.client.db, key, &held[0].1, context.clock.unix_ms, accepts)
}

/// The ticket of a request that reports the use of `key`, such as OBJECT IDLETIME, if it has to wait. It must if this replica has
/// read the key, and has not told the primary yet. That report is then sent early.
pub(crate) fn await_report(context: &RequestContext, key: &[u8], partition: &Partition) -> Option<Ticket> {
    let (cluster, db) = (&context.state.cluster, context.client.db);
    let now_ns = cluster.now_ns();
    let lease = lease_of(partition).filter(|lease| {
        lease.covers(db, now_ns) && lease.reads.iter().any(|read| (read.db, read.key) == (db, key))
    })?;
    cluster.read_leases.haste.ring();
    Some(cluster.read_leases.reported.ticket().within(lease.left(now_ns)))
}

#[inline]
fn lease_of(partition: &Partition) -> Option<&ReadLease> {
    partition.replication.as_ref()?.read_lease.as_deref()
}

/// Whether all `held` partitions are here, and the client's database may be read from copies.
#[inline]
fn has_copies(context: &RequestContext, held: &[(u8, Guard)]) -> bool {
    context.state.cluster.read_leases.allows(context.client.db)
        && held.iter().all(|(_, partition)| {
            partition
                .replication
                .as_ref()
                .is_some_and(|own| matches!(own.role, Role::Primary | Role::Replica))
        })
}

/// Whether a request only reads the keys that it names, in the same way at every copy.
#[inline]
fn only_reads(state: &State, command: &Command, args: Args) -> bool {
    if runs_script(command) {
        return (command.flags.has(flag::READONLY) || script_run::promises_no_writes(state, command, args))
            && !script_run::may_keep_state(state, command, args)
            && !state
                .cluster
                .read_leases
                .needs_primary(Scripts::fingerprint(&args[1]), state.cluster.now_ns());
    }
    command.flags.has(flag::READONLY)
        && !command.may_change()
        && !command.keys.is_empty()
        && !command.needs_attempts(args)
        && !PRIMARY_ONLY_FACTS.into_iter().any(|fact| command.is(fact))
        && !has_unnamed_keys(command, args)
}

/// Whether only primaries may answer the client's reads.
#[inline]
fn needs_primary(context: &RequestContext) -> bool {
    let (state, client) = (context.state, &*context.client);
    client.imports
        // Only the primary knows who has read a key.
        || client.tracking.is_some()
        // WATCH may have seen a write that is not here yet, and EXEC would not fail for it.
        || client.watching.has_keys()
        || state.is_warming(client.db)
        || state.notifies(notify::KEY_MISS)
}

/// Whether this is a gateway that may send the client's plain reads to a replica in its zone.
#[inline]
pub(crate) fn may_ask_copy(context: &RequestContext) -> bool {
    let cluster = &context.state.cluster;
    cluster.nearby.get().is_some() && cluster.read_leases.allows(context.client.db) && !needs_primary(context)
}

/// Whether a request only reads, and is no script: a replica could find out too late that one needs the primary.
pub(super) fn is_plain_read(state: &State, command: &Command, args: Args) -> bool {
    !runs_script(command) && only_reads(state, command, args)
}

/// Whether the client may read the `held` partitions now. If only a lease is missing, it is asked for.
#[inline]
fn has_leases(context: &RequestContext, held: &[(u8, Guard)]) -> bool {
    let (state, client) = (context.state, &*context.client);
    if client.peer().is_some_and(|peer| !peer.reads_copy) || needs_primary(context) {
        return false;
    }
    let now_ns = state.cluster.now_ns();
    let is_leased = |partition: &Partition| match lease_of(partition) {
        Some(lease) => {
            lease.is_used.set(true);
            lease.covers(client.db, now_ns)
        }
        None if partition.is_led() => true,
        None => {
            state.cluster.read_leases.demand.ring();
            false
        }
    };
    state.cluster.has_lease_at(now_ns)
        && held.iter().all(|(_, partition)| is_leased(partition) && !partition.is_misfiled())
}

/// Whether every key of a request [is clean](is_clean).
#[inline]
fn are_clean(state: &State, db: usize, command: &Command, args: Args, held: &Held, now_ms: i64) -> bool {
    let mut are_all = true;
    let fits = spec::visit(command, args, &mut |at, _| {
        let index = match held.len() {
            1 => Ok(0),
            _ => {
                held.binary_search_by_key(&state.keyspace.partition_of(db, &args[at]), |(number, _)| *number)
            }
        };
        are_all = are_all
            && index.is_ok_and(|index| is_clean(state, db, &args[at], &held[index].1, now_ms, |_| true));
    });
    fits && are_all
}

/// Whether a replica may answer a read of `key`: its state in `partition` is committed, and the primary would not
/// change it on a read. If the key exists, `accepts` must also be true for its entry.
#[inline]
fn is_clean(
    state: &State,
    db: usize,
    key: &[u8],
    partition: &Partition,
    now_ms: i64,
    accepts: impl Fn(&Entry) -> bool,
) -> bool {
    let (h, table) = (hash(key), &partition.dbs[db]);
    let is_locked = partition.ledger().is_some_and(|ledger| {
        !ledger.claims.is_empty()
            && ledger.clash(Some(fingerprint(db, key)), Mode::Read, Place::LAST) != Clash::None
    });
    if is_locked || lease_of(partition).is_some_and(|lease| lease.is_dirty(h) || !lease.reads.has_room(key)) {
        state.cluster.read_leases.haste.ring();
        return false;
    }
    // A client that tracks this prefix by broadcast may cache what any of its connections reads, and its invalidation
    // may arrive before this replica has the write.
    if state.tracking.is_broadcast(key) {
        return false;
    }
    let Some(entry) = table.find(h, key) else {
        // The primary chooses which reader of a stale value refills it.
        return !table.has_stale(h, key);
    };
    // Only the primary decides that a key has expired, or renews a sliding TTL.
    let is_due = entry
        .expires_at()
        .into_iter()
        .chain(entry.field_expiry())
        .any(|at_ms| at_ms <= now_ms + CLOCK_MARGIN_MS);
    let slides = state.caches.named() & bit(db) != 0
        && state.caches.rules(db).renewal(entry.expires_at(), now_ms).is_some()
        && state.caches.rules_for(db, key).sliding;
    !is_due && !slides && accepts(entry)
}
