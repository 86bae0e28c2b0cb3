//! The stage that decides where a request runs: here, on one other node, on several, or at upstream servers.
//!
//! A request whose keys are all served by one other node goes there unmodified. If several nodes serve the
//! keys, reads that Redis defines key by key (MGET, EXISTS, ...) are split, and validated. Reads of the whole keyspace go
//! to all serving nodes. Other requests for several nodes are
//! [`distributed`] transactions. `order.rs` decides when a request of a pipeline may go, and `way.rs` where.
//!
//! This module sends nothing: it leaves a [`Forwarded`] with the connection, which sends it, waits, and
//! inserts the reply (`routing/mod.rs`).

mod copies;
pub(crate) mod distributed;
pub(crate) mod forwarded;
pub(crate) mod leased;
pub(crate) mod locked;
pub(crate) mod merge;
pub(crate) mod messages;
pub(crate) mod order;
pub(crate) mod redirect;
pub(crate) mod rounds;
mod share;
mod single;
mod transaction;
pub(crate) mod upstream;
pub(crate) mod used;
pub(crate) mod watch;
mod way;
mod whole;

pub(crate) use transaction::forward_transaction;
pub(super) use whole::tells_of_this_node;
pub(crate) use whole::{await_transactions, changes_at_once};

use super::client::Client;
use super::context::{Flow, RequestContext};
use super::record;
use super::run::blocking::behind;
use super::table::Row;
use super::table::command::{Command, Group, Merge, Spread, flag};
use super::table::facts::Fact;
use super::table::spec::{KeySpec, Usage};
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::cluster::Cluster;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Replication;
use crate::state::replication::staging::is_worth_staging;
use distributed::{Distributed, RequestKind, runs_script};
use forwarded::{Forwarded, Part, Parts, Requester, Target, Validation};
use messages::Placement;
use order::{Commands, Grouping, When};
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

/// Capacity of the list of forwarded requests once it outgrows a quarter of this, which saves a reallocation.
const USUAL_PIPELINE: usize = 16;
/// Maximum bytes reserved for a part of a split request before its keys are known.
const MAX_GUESSED_BYTES: usize = 16 << 10;

/// Forwards a request if it must not run here. Returns `None` if it may run here. The caller holds its
/// partitions, `held`.
#[inline(always)]
pub(crate) fn forward(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
) -> Option<Flow> {
    if context.state.cluster.is_on() {
        return forward_in_turn(context, row, args, held);
    }
    // Another worker may be about to serve blocked clients. Commands on strings take no element, and are spared the look.
    if row.command.group == Group::String || !behind::may_wait(held) {
        return None;
    }
    behind::of_command(context.state, context.client, row.command, args, held).map(Flow::Wait)
}

/// [`forward`] in a cluster. Decides when the request may run, given the earlier ones of its pipeline, and then where.
#[inline(never)]
fn forward_in_turn(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
) -> Option<Flow> {
    let is_own = !context.client.is_peer();
    if row.command.flags.has(flag::PUBSUB) && is_own {
        match messages::place(context, row, args) {
            Placement::Here => return None,
            Placement::Later => return Some(Flow::Contended),
            Placement::AsUsual => {}
        }
    }
    if is_own && messages::may_publish(row.command) {
        // A script that strays has keys, even if it declares none.
        let strays = || is_script_for_coordinator(context, row, args);
        if messages::follows_messages(context.client, held)
            || (context.client.has_unreleased_messages() && strays())
        {
            return Some(Flow::Contended);
        }
    }
    let (when, grouping) =
        if is_own { order_of(context, row, args, held) } else { (When::Now, Grouping::default()) };
    if when == When::Afterwards {
        return Some(Flow::Contended);
    }
    let earlier_count = context.client.pipeline.forwarded.len();
    // Send the earlier replies before a request blocks. They would be stuck behind it, and the client may need them to
    // do what unblocks it.
    if row.command.needs_attempts(args)
        && is_own
        && (!context.out.is_empty() || context.client.conditions.messages.is_some())
    {
        return Some(Flow::Full);
    }
    let flow = single::place(context, row, args, held, when == When::Deferred);
    // A distributed request is shown to the monitors when it runs.
    if let Some(pushed) = context.client.pipeline.forwarded.get_mut(earlier_count)
        && pushed.distributed.is_none()
    {
        if grouping != Grouping::default() {
            pushed.grouping = grouping;
        }
        record::passed_on(context, row, args);
    }
    if flow.is_none()
        && row.command.may_change()
        && messages::follows_subscriber(context, [row.command].into_iter())
    {
        context.client.request.reads_copy = false;
        return Some(Flow::Contended);
    }
    flow
}

/// When a command of this node's client may run, and with which others it may be sent.
#[inline(always)]
fn order_of(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
) -> (When, Grouping) {
    if held.is_empty() {
        return (order::when_keyless(context.client, row.command), Grouping::default());
    }
    if let [(only, _)] = **held
        && order::is_alone(context.client)
    {
        // A request that has been blocked may be followed by input that has arrived since.
        if row.command.flags.has(flag::BLOCKING) {
            order::note_unconfirmed(context.client, Some(only));
        }
        return (When::Now, Grouping::default());
    }
    let commands = Commands { all: &[(row, args)], held, are_queued: false };
    let grouping = commands.grouping(context.state, context.client.db);
    (order::when(context, grouping, &commands), grouping)
}

/// Whether a request calls a script that would most likely be refused if it were forwarded: it has strayed lately, or this node
/// does not know it.
fn is_script_for_coordinator(context: &RequestContext, row: &Row, args: Args) -> bool {
    let Some(called) = Distributed::called(row, args) else { return false };
    // All keys of an unsharded database are in one partition.
    let is_sharded = || context.state.keyspace.sharding().home(context.client.db).is_none();
    super::run::script_run::is_unknown(context.state, row.command, args)
        || (context.state.scripts.has_strayed(called) && is_sharded())
}

/// Has a script, or a transaction with one, run as a distributed transaction: it has strayed from its partitions.
pub(super) fn strayed(context: &mut RequestContext, request: Distributed) {
    let script = request.requests.iter().position(|(row, _)| runs_script(row.command));
    distribute(context, Distributed { shown: script.map_or(0, |at| at + 1), ..request });
}

/// Whether a read that turns out to need a distributed transaction has to wait for the reads that are forwarded before it.
fn is_among_reads(client: &Client) -> bool {
    !client.pipeline.forwarded.is_empty()
}

/// Has a request run as a distributed transaction at the node of its client.
fn distribute(context: &mut RequestContext, request: Distributed) {
    if let Some(peer) = context.client.peer_mut() {
        peer.refused = true;
        peer.strayed = Some(Box::new(request));
    } else {
        push_distributed(context, request);
    }
}

/// Whether a client's request for the `held` partitions of this node has large arguments that must be staged at their
/// replicas first. Only forwarded requests are staged, so this node forwards it to itself.
#[inline]
fn is_staged(context: &RequestContext, command: &Command, args: Args, held: &Held<'_>) -> bool {
    is_worth_staging(args.extent())
        && args.iter().any(|arg| is_worth_staging(arg.len()))
        && !context.client.is_peer()
        && command.flags.any(flag::WRITE.or(flag::SCRIPT))
        && !command.flags.has(flag::BLOCKING)
        && held.len() == 1
        && context.state.cluster.is_any_copied(held)
}

/// Whether a request has keys and other nodes serve all of them.
#[cold]
pub(crate) fn runs_elsewhere(context: &RequestContext, command: &Command, args: Args) -> bool {
    if context.client.is_peer() || !context.state.cluster.is_on() {
        return false;
    }
    let mut has_keys = false;
    let mut has_local_key = false;
    for spec in command.keys {
        spec.visit(args, &mut |at| {
            has_keys = true;
            has_local_key |= context
                .state
                .cluster
                .leads(context.state.keyspace.partition_of(context.client.db, &args[at]));
        });
    }
    has_keys && !has_local_key
}

/// Whether a peer's request for the `held` partitions has to be refused, as it [is misrouted](is_misrouted) or [late](is_late).
#[inline(always)]
fn must_be_sent_again(context: &RequestContext, held: &Held<'_>) -> bool {
    is_misrouted(context.state, context.client)
        || held.iter().any(|(_, partition)| is_late(context.client, partition))
}

/// Whether a peer's request is outdated: it was sent when another node was primary, or this node in an earlier epoch,
/// or a retry of it has arrived already. It must not run, as its client may have been told that the outcome is unknown,
/// and have moved on.
pub(crate) fn is_late(client: &Client, partition: &Partition) -> bool {
    client.peer().is_some_and(|peer| {
        let was_repeated = |replication: &Replication| replication.completions.is_late(peer.attempt);
        partition.is_newer_than(peer.known) || partition.replication.as_deref().is_some_and(was_repeated)
    })
}

/// Whether a peer has placed a request by a different table of regions than this node has. The request might then run
/// in one partition, while a retry looks for its record in another.
#[inline]
pub(crate) fn is_misrouted(state: &State, client: &Client) -> bool {
    client
        .peer()
        .and_then(|peer| peer.regions)
        .is_some_and(|version| version != state.keyspace.regions_version())
}

/// Records for WAIT which partitions the connection may have written to.
fn note_written(context: &mut RequestContext, command: &Command, held: &Held<'_>) {
    if command.may_change() {
        held.iter().for_each(|(partition, _)| context.client.written.insert(*partition));
    }
}

/// Whether a command removes elements from its keys and returns them.
pub(crate) fn pops(command: &Command) -> bool {
    let takes =
        |spec: &KeySpec| [Usage::Access, Usage::Delete].iter().all(|usage| spec.usage.contains(usage));
    !command.keys.is_empty() && command.keys.iter().all(takes)
}

/// Adds a request with these `parts` to the connection's forwarded ones, and reserves the place of its reply.
#[inline]
fn push<'c>(context: &'c mut RequestContext, parts: Parts, merge: Merge) -> &'c mut Forwarded {
    let mut caller = Requester::of(context.client, context.out.proto);
    caller.holds = messages::holds_events(context, &parts);
    context.client.pipeline.order.has_local_part |= owes(&context.state.cluster, &parts);
    // Requests after a blocking one run once that is answered.
    context.client.pipeline.ends_batch |= parts.iter().any(|part| part.form.token().is_some());
    // End the batch before its answers take too much memory, or this node's replies, which stay until its end.
    context.client.pipeline.ends_batch |=
        context.client.pipeline.is_filled_by(context.client.pipeline.forwarded.len())
            || context.out.len() > crate::memory::MIN_WINDOW_BYTES;
    if context.client.pipeline.forwarded.len() == USUAL_PIPELINE / 4 {
        context.client.pipeline.forwarded.reserve_exact(USUAL_PIPELINE / 4 * 3);
    }
    // CLIENT CACHING applies only to the next command or transaction.
    if let Some(tracked) = &mut context.client.tracking {
        tracked.caching = false;
    }
    context.client.pipeline.push(Forwarded::new(context.out.mark(), parts, merge, caller))
}

/// Whether this node serves any of these parts. They run in order, once the whole batch has been looked at.
pub(crate) fn owes(cluster: &Cluster, parts: &[Part]) -> bool {
    parts.iter().any(|part| match part.target {
        Target::Partition(partition) => cluster.leads(partition),
        Target::Node(node) => node == cluster.me(),
        Target::Partitions(partitions) => partitions.iter().any(|partition| cluster.leads(partition)),
    })
}

/// Adds a distributed request to the connection's forwarded ones. It ends the batch, unless it may be combined with what follows.
fn push_distributed(context: &mut RequestContext, distributed: Distributed) {
    // A blocking request is sent as attempts. `routing/blocking.rs` finds the partition of each, and decides whether
    // it needs a transaction, so the target here is a placeholder.
    if let ([(row, args)], true) = (&*distributed.requests, distributed.may_wait()) {
        push(
            context,
            SmallVec::from([Part::new(Target::Partition(0), row.command, args.as_args())]),
            Merge::Only,
        );
        return;
    }
    let is_queued = distributed.kind == RequestKind::Transaction;
    // Monitors are shown it when it runs, and the requests behind it at once.
    let is_combinable = !distributed.watches()
        && !context.state.monitors.any()
        && distributed
            .requests
            .iter()
            .all(|(row, args)| order::is_combinable(context.state, row, args.as_args(), is_queued));
    context.client.pipeline.order.may_publish |=
        distributed.requests.iter().any(|(row, _)| messages::may_publish(row.command));
    push(context, Parts::new(), Merge::Only).distributed = Some(Box::new(distributed));
    context.client.pipeline.order.has_local_part = true;
    context.client.pipeline.ends_batch |= !is_combinable;
}

/// Whether a command waits for all forwarded requests of its pipeline: INFO has to count them, ACL must not change their rights,
/// and the slow log has to show their client's name.
pub(crate) fn follows_forwarded(command: &Command) -> bool {
    (command.group == Group::Server && command.keys.is_empty()) || command.is(Fact::NamesClient)
}

/// Whether nodes can answer a request together, each for its own keys.
fn is_spread(command: &Command, args: Args) -> bool {
    matches!(command.spread, Spread::Keys(stride, _) if (args.len() - 1).is_multiple_of(stride))
}

/// Splits a read or a WATCH by the nodes that serve its keys.
fn scatter(context: &mut RequestContext, command: &Command, args: Args) {
    // WATCH takes the `else` branch. Its row is not `Spread::Keys`, as transactions and upstream servers need it whole.
    let (stride, merge) =
        if let Spread::Keys(stride, merge) = command.spread { (stride, merge) } else { (1, Merge::Concat) };
    let (args, common) = super::table::spec::own_and_common(command.keys, args);
    let map = context.state.cluster.local_map();
    let mut nodes = SmallVec::<NodeId, 8>::new();
    let mut parts = Parts::new();
    let count = (args.len() - 1) / stride;
    // Reserve 1.5 times the average share for each part, so that few of them have to grow.
    let members = map.members.len().max(1);
    let keys = (count * 3 / 2 / members + 1).min(count);
    let bytes = (args.extent() * 3 / 2 / members).min(MAX_GUESSED_BYTES);
    parts.reserve_exact(members.min(count));
    for key in 0..count {
        let at = 1 + key * stride;
        let partition = context.state.keyspace.partition_of(context.client.db, &args[at]);
        let node = map.primary(partition).unwrap_or_default();
        let index = nodes.iter().position(|other| *other == node).unwrap_or_else(|| {
            let mut part = Part::new(Target::Partition(partition), command, args.first(1));
            part.requests[0].reserve(keys * stride, bytes);
            parts.push(Part { places: Vec::with_capacity(keys), ..part });
            nodes.push(node);
            nodes.len() - 1
        });
        let part = &mut parts[index];
        (at..at + stride).for_each(|at| part.requests[0].push(&args[at]));
        part.places.push(key);
    }
    for arg in common {
        parts.iter_mut().for_each(|part| part.requests[0].push(arg));
    }
    let validation = Validation::of(count).filter(|_| !command.is(Fact::Watches));
    push(context, parts, merge).validation = validation;
}
