//! Requests on the whole keyspace, or for all nodes: which nodes answer them, and when they may run beside distributed
//! transactions.

use super::forwarded::{Part, Parts, Target, Validation, by_primary};
use super::locked;
use super::redirect::is_redirected;
use super::share::is_for_share;
use crate::engine::client::Caller;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::table;
use crate::engine::table::Row;
use crate::engine::table::command::{Command, Merge, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Reach;
use crate::engine::table::needs::{is_keyless, partition_of_slot, reach};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::sync::ticket::Ticket;
use crate::state::transaction::Mode;
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

/// How the answers to a request that all nodes answer together are merged; `None` for other requests.
pub(super) fn shared(command: &Command) -> Option<Merge> {
    match command.spread {
        Spread::Partitions(merge) | Spread::Nodes(merge) => Some(merge),
        Spread::Apart
        | Spread::Together
        | Spread::Keys(..)
        | Spread::Cursor
        | Spread::Slot
        | Spread::Subcommand => None,
    }
}

/// Whether a command changes all partitions under their locks, as a flush does.
pub(crate) fn changes_at_once(command: &Command) -> bool {
    command.flags.has(flag::WRITE.or(flag::ATOMIC)) && command.spread == Spread::Partitions(Merge::Same)
}

/// The parts of a request on the whole keyspace, and how their answers are merged; `None` if this node
/// answers it alone.
pub(super) fn whole(context: &mut RequestContext, row: &Row, args: Args) -> Option<(Parts, Merge)> {
    let (cluster, command) = (&context.state.cluster, row.command);
    let redirects = is_redirected(context.state, context.client);
    context.client.request.is_for_share = is_for_share(context.state, context.client, row, args);
    if context.client.request.is_for_share {
        return None;
    }
    let part = |target| Part::new(target, command, args);
    let in_partition = |partition| {
        let is_here = redirects || cluster.leads(partition) && cluster.has_lease();
        (!is_here).then(|| (SmallVec::from([part(Target::Partition(partition))]), Merge::Only))
    };
    let (keyspace, db) = (&context.state.keyspace, context.client.db);
    let reached = || reach(&keyspace.sharding(), db, keyspace.databases(), command, args);
    let in_partitions = |merge| {
        // A read goes only to the partitions that it reaches.
        let partitions = Some(reached()).filter(|reached| !command.may_change() && !reached.is_empty());
        let shares = by_primary(partitions.unwrap_or(PartitionSet::ALL), &cluster.map()).into_values();
        Some((shares.map(|share| part(Target::Partitions(share))).collect(), merge))
    };
    let on_nodes = |merge| {
        let mut nodes = cluster.serving_nodes();
        // A gateway runs scripts too, and would otherwise find one that was flushed.
        if cluster.is_gateway() && command.flags.has(flag::SCRIPT) {
            nodes.push(cluster.me());
        }
        let is_alone = nodes == [cluster.me()];
        (!is_alone).then(|| (nodes.into_iter().map(|node| part(Target::Node(node))).collect(), merge))
    };
    // WAIT asks all nodes after a change on all nodes.
    if shared(command) == Some(Merge::Same) || command.is(Fact::Sliced) && command.may_change() {
        context.client.written = PartitionSet::ALL;
    }
    match command.spread {
        Spread::Cursor => {
            // An invalid cursor is refused here.
            let partition = first_scanned(context, command, args)?;
            let merge = Merge::Scan(crate::engine::scan::count(args));
            Some((SmallVec::from([part(Target::Partition(partition))]), merge))
        }
        Spread::Slot => in_partition(partition_of_slot(&keyspace.sharding(), args)?),
        Spread::Subcommand => match (command.inspect.reach)(context.state, context.client, args) {
            Reach::Node => None,
            Reach::Key(key) => in_partition(keyspace.partition_of(db, key)),
            Reach::Partitions => in_partitions(Merge::Same),
            Reach::Nodes => on_nodes(Merge::Same),
        },
        Spread::Partitions(merge) => in_partitions(merge),
        Spread::Nodes(merge) => on_nodes(merge),
        Spread::Apart | Spread::Together | Spread::Keys(..) => None,
    }
}

/// The partition in which a SCAN begins: that of its cursor, or the first later one that may contain matching keys.
fn first_scanned(context: &RequestContext, command: &Command, args: Args) -> Option<u8> {
    let keyspace = &context.state.keyspace;
    let cursor = crate::engine::scan::cursor(args.get(1)?).ok()?;
    let reached = reach(&keyspace.sharding(), context.client.db, keyspace.databases(), command, args);
    Some(crate::engine::scan::partition_at(cursor)?.max(reached.iter().next()?))
}

/// The validation of a read of all keys, such as KEYS, that is forwarded in these `parts`. Nothing tells when the keys of upstream
/// servers have changed.
pub(super) fn validation_of_whole(
    context: &RequestContext,
    command: &Command,
    parts: &[Part],
) -> Option<Validation> {
    if !command.flags.has(flag::ATOMIC) || context.state.is_warming(context.client.db) {
        return None;
    }
    let covered = parts.iter().filter_map(|part| part.target.cover()).map(|cover| cover.iter().count());
    Validation::of(covered.sum())
}

/// Has a command on the whole keyspace wait for distributed transactions; `None` if it need not.
pub(super) fn await_whole(
    context: &mut RequestContext,
    command: &Command,
    args: Args,
    held: &Held<'_>,
) -> Option<Flow> {
    let writes = command.flags.has(flag::WRITE);
    // A request in slices waits for each partition by itself.
    if !table::is_whole(command) || command.is(Fact::Sliced) || (!writes && is_keyless(command)) {
        return None;
    }
    // SCAN ends before any later partition that is being changed.
    if command.spread == Spread::Cursor {
        let first = context.state.keyspace.try_enter(first_scanned(context, command, args)?)?;
        let ticket = locked::await_visit(&first, Mode::Read)?;
        drop(first);
        return Some(wait_or_refuse(context, held, ticket));
    }
    // A validated part would be read again after such a wait, so it only reports ordered transactions.
    let is_validated = matches!(&context.client.caller, Caller::Peer(peer) if peer.is_validated);
    let reading =
        if command.flags.has(flag::ATOMIC) && !is_validated { Mode::OrderedRead } else { Mode::Read };
    await_transactions(context, if writes { Mode::Write } else { reading }, held)
}

/// Has a request wait that uses all partitions which it covers in this `mode`; `None` if it need not. A write waits for all
/// distributed transactions, as they may be about to change keys. A read waits only for those with [unfinished changes](Partition::is_in_use).
pub(crate) fn await_transactions(context: &mut RequestContext, mode: Mode, held: &Held<'_>) -> Option<Flow> {
    let (state, cover) = (context.state, context.client.cover());
    let of = |partition: &Partition| partition.await_free(if partition.is_led() { mode } else { Mode::Read });
    let of_number = |number| match state.keyspace.try_enter(number) {
        Some(partition) => of(&partition),
        None => (mode == Mode::Write).then(Ticket::behind_lock),
    };
    let ticket = if held.is_empty() {
        cover.iter().find_map(of_number)
    } else {
        held.iter().find_map(|(_, partition)| of(partition))
    }?;
    state.cluster.reserving.hold_back(ticket.hold());
    Some(wait_or_refuse(context, held, ticket))
}

/// A peer has a deadline, so it is refused if the wait for `ticket` may be long.
fn wait_or_refuse(context: &mut RequestContext, held: &Held<'_>, ticket: Ticket) -> Flow {
    if context.client.is_peer() && (is_refiling_stuck(context, held) || !context.state.cluster.has_lease()) {
        context.client.refuse();
        return Flow::Next;
    }
    Flow::Wait(ticket)
}

/// Whether any partition of such a request [is stuck](crate::state::cluster::Cluster::is_stuck).
fn is_refiling_stuck(context: &RequestContext, held: &Held<'_>) -> bool {
    let is_stuck = |partition: &Partition| partition.is_led() && context.state.cluster.is_stuck(partition);
    let is_stuck_at =
        |number| context.state.keyspace.glance(number).is_some_and(|partition| is_stuck(&partition));
    held.iter().any(|(_, partition)| is_stuck(partition)) || context.client.cover().iter().any(is_stuck_at)
}

/// Whether a request names no keys and reports only on this node, as INFO does.
pub(crate) fn tells_of_this_node(command: &Command) -> bool {
    command.keys.is_empty() && shared(command).is_none() && command.spread != Spread::Cursor
}
