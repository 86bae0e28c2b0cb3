//! Decides which requests other nodes answer, how these are split, and how one reply is made of several
//! answers.
//!
//! A request whose keys are all served by one other node goes there unmodified. If several nodes serve the
//! keys, commands that Redis defines key by key (MGET, DEL, ...) are split. Commands on the whole keyspace go
//! to all serving nodes. Requests that cannot be split without breaking their guarantees are
//! [`distributed`](super::distributed) transactions.
//!
//! This module sends nothing: it leaves a [`Forwarded`] with the connection, which sends it, waits, and
//! inserts the reply (`routing/mod.rs`).

mod transaction;
mod whole;

pub use transaction::forward_transaction;
pub(super) use whole::{end_whole, tells_of_this_node};

use super::call::sliced::is_sliced;
use super::call::{Flow, Needs, RequestContext};
use super::client::Client;
use super::command::{Command, Merge, Spread, flag};
use super::distributed::{Distributed, runs_script};
use super::error::CmdError;
use super::needs::moves_keys;
use super::needs::needs;
use super::spec::{KeySpec, Usage};
use super::table;
use super::table::Row;
use super::waves::{self, Turn};
use super::{record, script_run};
use crate::cluster::metadata::Assignment;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::config::id;
use crate::state::State;
use crate::state::acl::User;
use crate::state::caches::bit;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::{Cluster, Route};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet, partition_of, slot};
use crate::state::pubsub::tracking::Tracker;
use crate::state::replication::staging::is_worth_staging;
use crate::state::replication::{Replication, Role};
use shoal_protocol::resp::{Args, Mark, OwnedArgs, Proto};
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use whole::{shared, waits_for_transactions, whole};

/// How many bytes of answers from other nodes a connection may wait for at once, judging by earlier ones.
const MAX_ASKED_BYTES: usize = 16 << 20;

/// A request that is being answered elsewhere.
pub struct Forwarded {
    /// The position of its reply in the output.
    pub mark: Mark,
    /// The database.
    pub db: usize,
    /// The protocol version of its reply.
    pub proto: Proto,
    /// The requests to single nodes.
    pub parts: Parts,
    /// How to make one reply of the answers.
    pub merge: Merge,
    /// Whether the client wants no reply (CLIENT REPLY).
    pub is_silent: bool,
    /// Whether it counts as a request of the client once it is answered.
    pub(crate) is_counted: bool,
    /// It is sent once the requests of all earlier waves are answered: see `waves.rs`.
    pub(crate) wave: u16,
    /// The fingerprint of its script, if it is not known whether that keeps to its declared keys.
    pub(crate) untried: Option<u64>,
    /// Instead of parts: a request that runs here on keys that several nodes serve.
    pub distributed: Option<Box<Distributed>>,
    /// The client it is sent for.
    pub caller: Caller,
}

impl Forwarded {
    /// A request of the first wave that is answered and counted.
    pub(crate) fn new(
        mark: Mark,
        db: usize,
        proto: Proto,
        parts: Parts,
        merge: Merge,
        caller: Caller,
    ) -> Forwarded {
        Forwarded {
            mark,
            db,
            proto,
            parts,
            merge,
            is_silent: false,
            is_counted: true,
            wave: 0,
            untried: None,
            distributed: None,
            caller,
        }
    }
}

/// The client for which a request is forwarded.
#[derive(Clone, Default)]
pub struct Caller {
    /// The connection's id.
    pub client: u64,
    /// The user whose rights apply to what the request runs; `None` if the connection may do everything.
    pub user: Option<Arc<User>>,
    /// The tracker that records the keys read, if the client caches them.
    pub tracker: Option<Arc<Tracker>>,
    /// Whether reads leave the access clock alone (CLIENT NO-TOUCH).
    pub no_touch: bool,
    /// Whether it imports another server's data (CLIENT IMPORT-SOURCE).
    pub imports: bool,
}

impl Caller {
    pub(super) fn of(client: &Client) -> Caller {
        let tracked = client.tracking.as_ref().filter(|tracked| tracked.is_wanted());
        Caller {
            client: client.shared.id,
            user: (!client.is_free()).then(|| Arc::clone(&client.user)),
            tracker: tracked.map(|tracked| Arc::clone(&tracked.tracker)),
            no_touch: client.no_touch,
            imports: client.imports,
        }
    }
}

/// The parts of a request: nearly always one.
pub type Parts = SmallVec<[Part; 1]>;

/// The part of a request that goes to one node.
pub struct Part {
    /// The receiver.
    pub target: Target,
    /// The request, or the queued requests of a transaction.
    pub requests: SmallVec<[OwnedArgs; 1]>,
    /// The kind of request.
    pub form: Form,
    /// Whether it changes nothing, so that it may be sent again if it is unknown whether it ran.
    pub is_repeatable: bool,
    /// Whether its partitions keep records of it: then it may be sent again, too, and runs only once.
    pub is_recorded: bool,
    /// For [`Merge::Places`]: the positions of this part's keys in the whole request.
    pub places: Vec<usize>,
}

/// The kind of request in a [`Part`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    /// A command.
    Single,
    /// A command that may block, with a token that identifies it meanwhile.
    Blocking(u64),
    /// A transaction.
    Transaction,
    /// A memcached request: the bytes as the client sent them.
    Memcached,
}

impl Form {
    /// The token of a request that may block.
    pub fn token(self) -> Option<u64> {
        if let Form::Blocking(token) = self { Some(token) } else { None }
    }
}

/// The receiver of a [`Part`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The primary of this partition.
    Partition(u8),
    /// The primary of these partitions, for these partitions only: so each is counted or flushed exactly once
    /// even if it is moving.
    Partitions(PartitionSet),
    /// This node, whatever it serves.
    Node(NodeId),
}

impl Target {
    /// The partitions it names.
    pub fn partitions(self) -> Vec<u8> {
        match self {
            Target::Partition(partition) => vec![partition],
            Target::Partitions(partitions) => partitions.iter().collect(),
            Target::Node(_) => Vec::new(),
        }
    }
}

/// Groups partitions by their primary according to `map`; `None` for those without a primary.
pub fn by_primary(all: PartitionSet, map: &Metadata) -> BTreeMap<Option<NodeId>, PartitionSet> {
    let mut shares: BTreeMap<Option<NodeId>, PartitionSet> = BTreeMap::new();
    for partition in all.iter() {
        shares.entry(map.primary(partition)).or_default().insert(partition);
    }
    shares
}

/// Forwards a request if it must not run here. Returns `None` if it may run here. The caller holds its
/// partitions, `held`.
#[inline(always)]
pub fn forward(context: &mut RequestContext, row: &'static Row, args: Args, held: &Held<'_>) -> Option<Flow> {
    if context.state.cluster.is_on() { forward_in_turn(context, row, args, held) } else { None }
}

#[inline(never)]
fn forward_in_turn(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
) -> Option<Flow> {
    let asked = context.client.forwarded.len();
    match if asked > 0 { waves::turn(context, row, args, held) } else { Turn::Now } {
        Turn::Now => {}
        Turn::InWave(wave) => {
            defer(context, row, args, held, wave);
            return Some(Flow::Next);
        }
        Turn::Afterwards => return Some(Flow::Contended),
    }
    // Earlier replies would wait for this one, and the client may do nothing before it has read them.
    if row.command.flags.has(flag::BLOCKING)
        && !context.client.is_proxy
        && (asked > 0 || !context.out.is_empty())
    {
        return Some(Flow::Full);
    }
    let flow = decide(context, row, args, held);
    // A distributed request runs here and is shown to this node's monitors then.
    if context.client.forwarded.get(asked).is_some_and(|request| request.distributed.is_none()) {
        record::passed_on(context, row, args);
    }
    if flow.is_none() && context.client.would_overtake(&context.state.cluster) {
        context.client.reads_copy = false;
        return Some(Flow::Contended);
    }
    flow
}

/// Forwards a request for one partition in a later `wave`, even if this node serves it.
fn defer(context: &mut RequestContext, row: &'static Row, args: Args, held: &Held<'_>, wave: u16) {
    let (command, partition, was_owed) = (row.command, held[0].0, context.client.is_owed);
    note_written(context, command, held);
    let mut part = Part::new(Target::Partition(partition), command, args);
    part.is_recorded = command.may_change() && is_recorded(command);
    push(context, smallvec![part], Merge::Only).wave = wave;
    // Only later requests for the same partition have to wait for it.
    context.client.is_owed = was_owed;
    context.client.waves.note_deferred(partition, wave);
    record::passed_on(context, row, args);
}

#[cold]
fn decide(context: &mut RequestContext, row: &'static Row, args: Args, held: &Held<'_>) -> Option<Flow> {
    let command = row.command;
    let wanders = if context.client.is_proxy { Some(false) } else { wanders(context, row, args) };
    if wanders == Some(true) || !context.client.is_proxy && concerns_all_nodes(context.state, command, args) {
        push_distributed(context, Distributed::single(row, args));
        return Some(Flow::Next);
    }
    if table::is_whole(command) || shared(command).is_some() {
        if !context.client.is_proxy
            && let Some((parts, merge)) = whole(context, command, args)
        {
            push(context, parts, merge);
            // It may be sent again, and must not find what later requests have written.
            context.client.is_barred |= is_sliced(command);
            return Some(Flow::Next);
        }
        return waits_for_transactions(context, command, held).then_some(Flow::Reserved);
    }
    if held.is_empty() {
        return None;
    }
    if held.iter().any(|(_, partition)| is_late(context.client, partition)) {
        context.client.refused = true;
        return Some(Flow::Next);
    }
    note_written(context, command, held);
    // MIGRATE reads its keys itself, wherever they are.
    if command.name == "migrate" && !context.client.is_proxy {
        let error = moved(context, command, args)?;
        context.answer_error(&error);
        return Some(Flow::Next);
    }
    let several = held.len() > 1 && Distributed::changes_several(row) && !context.client.is_proxy;
    let route = context.state.cluster.route(held);
    if !matches!(route, Route::Here | Route::Reserved) && may_read_copies(context, command, held) {
        context.client.reads_copy = true;
        return None;
    }
    match route {
        Route::Here | Route::At(_) | Route::Reserved
            if several && context.state.cluster.is_any_copied(held) =>
        {
            push_distributed(context, Distributed::single(row, args));
        }
        Route::Here if is_staged(context, command, args, held) => {
            let mut part = Part::new(Target::Partition(held[0].0), command, args);
            part.is_recorded = is_recorded(command);
            push(context, smallvec![part], Merge::Only);
            context.client.waves.note_forwarded(row, args, route);
        }
        Route::Here => return None,
        Route::Reserved if is_held_for_long(held) => context.answer_error(&script_run::busy_elsewhere()),
        Route::Reserved => return Some(Flow::Reserved),
        _ if context.client.is_proxy => context.client.refused = true,
        Route::At(_) if let Some(error) = moved(context, command, args) => {
            context.answer_error(&error);
        }
        // The client's node handles shard channels, as it receives the messages of all nodes.
        _ if super::pubsub::answers_by_messages(command) => return None,
        _ if command.name == "watch" => {
            // The command's function writes the error.
            if context.client.multi.is_some() {
                return None;
            }
            push_distributed(context, Distributed::watch(args));
        }
        Route::Nowhere if held.len() > 1 && !matches!(command.spread, Spread::Keys(..)) => {
            push_distributed(context, Distributed::single(row, args));
        }
        Route::At(_) if held.len() > 1 && command.may_change() && is_spread(command, args) => {
            scatter(context, command, args);
        }
        // What is popped would be lost with a node that dies before it answers: a forwarded request is only recorded if
        // it concerns one partition.
        Route::At(_) if held.len() > 1 && pops(command) => {
            push_distributed(context, Distributed::single(row, args));
        }
        Route::At(_) | Route::Nowhere => {
            let first = match (held.len() > 1)
                .then(|| needs(context.state.keyspace.sharding(), context.client.db, command, args, None))
            {
                Some(Needs::Keys(routed)) => routed[0].partition,
                _ => held[0].0,
            };
            let mut part = Part::new(Target::Partition(first), command, args);
            part.is_recorded = held.len() == 1 && command.may_change() && is_recorded(command);
            let untried = wanders.is_none().then(|| Distributed::called(row, args)).flatten();
            push(context, smallvec![part], Merge::Only).untried = untried;
            context.client.is_barred |= untried.is_some();
            context.client.waves.note_forwarded(row, args, route);
        }
        Route::Scattered if is_spread(command, args) => scatter(context, command, args),
        Route::Scattered => push_distributed(context, Distributed::single(row, args)),
    }
    Some(Flow::Next)
}

/// Whether a request is a script that uses keys beyond the partitions of those it declares, or that this node lacks;
/// `None` if that is not known.
fn wanders(context: &RequestContext, row: &Row, args: Args) -> Option<bool> {
    let Some(called) = Distributed::called(row, args) else { return Some(false) };
    if crate::engine::script_run::is_unknown(context.state, row.command, args) {
        return Some(true);
    }
    // All keys of an unsharded database are in one partition.
    let is_sharded = context.state.keyspace.sharding().home(context.client.db).is_none();
    context.state.scripts.wanders(called).map(|wanders| wanders && is_sharded)
}

/// Whether a request changes which partitions hold the keys of a database, or the rules for them.
fn concerns_all_nodes(state: &State, command: &Command, args: Args) -> bool {
    moves_keys(state.keyspace.sharding(), command, args) || redefines_databases(command, args)
}

/// Whether a request sets the sharding or the caches.
pub(crate) fn redefines_databases(command: &Command, args: Args) -> bool {
    match command.name {
        "config|set" => [id::SHARDED, id::CACHE].into_iter().any(|id| given_value(args, id).is_some()),
        name => matches!(name, "cache|set" | "cache|drop"),
    }
}

/// Has a script, or a transaction with one, run as a distributed transaction: it has strayed from its partitions.
pub(super) fn strayed(context: &mut RequestContext, request: Distributed) {
    if context.client.is_proxy {
        (context.client.refused, context.client.strayed) = (true, Some(Box::new(request)));
    } else {
        let script = request.requests.iter().position(|(row, _)| runs_script(row.command));
        push_distributed(context, Distributed { shown: script.map_or(0, |at| at + 1), ..request });
    }
}

/// Whether a script that has exceeded its time limit has reserved any of the `held` partitions.
fn is_held_for_long(held: &Held<'_>) -> bool {
    held.iter()
        .any(|(_, partition)| partition.ledger().and_then(|own| own.holder()).is_some_and(|own| own.is_slow))
}

/// Whether a client's request for the `held` partitions of this node has arguments that are first staged at their replicas.
/// That happens on the way of a forwarded request.
#[inline]
fn is_staged(context: &RequestContext, command: &Command, args: Args, held: &Held<'_>) -> bool {
    is_worth_staging(args.extent())
        && args.iter().any(|arg| is_worth_staging(arg.len()))
        && !context.client.is_proxy
        && command.flags.any(flag::WRITE.or(flag::SCRIPT))
        && !command.flags.has(flag::BLOCKING)
        && held.len() == 1
        && context.state.cluster.is_any_copied(held)
}

/// Whether a request has keys and other nodes serve all of them.
#[cold]
pub fn runs_elsewhere(context: &RequestContext, command: &Command, args: Args) -> bool {
    if context.client.is_proxy || !context.state.cluster.is_on() {
        return false;
    }
    let (mut any, mut here) = (false, false);
    for spec in command.keys {
        spec.visit(args, &mut |at| {
            any = true;
            here |= context
                .state
                .cluster
                .leads(context.state.keyspace.partition_of(context.client.db, &args[at]));
        });
    }
    any && !here
}

/// Whether requests for other nodes' keys are answered with a redirection instead of being forwarded.
pub fn redirects(state: &State) -> bool {
    state.cluster.is_on() && state.config.choice(id::REDIRECT) == "moved"
}

/// Whether `client` gets redirections.
pub(super) fn is_redirected(state: &State, client: &ClientShared) -> bool {
    redirects(state)
        && !client.has_flag(client_flag::EMBEDDED)
        && !crate::state::import::is_importer(client.id)
}

/// The redirection to the node that serves all keys of a request, if that is another node and redirections
/// are on.
pub fn moved(context: &RequestContext, command: &Command, args: Args) -> Option<CmdError> {
    // Clients know only of slots.
    let is_unsharded = context.state.keyspace.sharding().home(context.client.present_db()).is_some();
    // At the other node's own port, the client of a cache's port would be in another database.
    if !is_redirected(context.state, &context.client.shared)
        || context.client.is_proxy
        || is_unsharded
        || context.client.first_db != 0
    {
        return None;
    }
    let (mut first, mut partitions) = (None, Vec::new());
    for spec in command.keys {
        spec.visit(args, &mut |at| {
            first.get_or_insert(at);
            partitions.push(partition_of(&args[at]));
        });
    }
    let cluster = &context.state.cluster;
    let (first, map, lost) = (first?, cluster.map(), cluster.lost());
    let to_ask = |partition: u8| to_ask(&map.partitions[usize::from(partition)], &lost).first().copied();
    let node = to_ask(*partitions.first()?)?;
    let is_elsewhere = node != cluster.me() && map.serves(node);
    if !is_elsewhere || partitions.iter().any(|partition| to_ask(*partition) != Some(node)) {
        return None;
    }
    let member = map.members.get(&node)?;
    let port = member.client_port(context.client.shared.has_flag(client_flag::TLS));
    Some(CmdError::with(format!("MOVED {} {}:{port}", slot(&args[first]), member.host)))
}

/// Whether this node may answer a READONLY client from its copies: all needed partitions must be here,
/// complete and in sync. A client that caches keys always reads from the primary: the primary tells it of
/// changes, and it might otherwise cache an older value after that.
fn may_read_copies(context: &RequestContext, command: &Command, held: &Held<'_>) -> bool {
    if !context.client.shared.has_flag(client_flag::READONLY)
        || context.client.tracking.is_some()
        || command.may_change()
        || command.flags.has(flag::BLOCKING)
        // Only the primary gives versions, and fetches from upstream.
        || command.name == "item.get"
        || context.state.is_warming(context.client.db)
        || context.state.caches.unreplicated() & bit(context.client.db) != 0
        || !context.state.cluster.has_lease()
    {
        return false;
    }
    let (map, me) = (context.state.cluster.map(), context.state.cluster.me());
    held.iter().all(|(number, partition)| {
        partition.replication.as_ref().filter(|_| !partition.is_reserved()).is_some_and(|own| {
            match own.role {
                Role::Primary => true,
                Role::Replica => own.is_whole && map.partitions[usize::from(*number)].in_sync.contains(&me),
                Role::Promoting | Role::Demoting | Role::None => false,
            }
        })
    })
}

/// Whether a peer sent a request when another node was primary, or this node in an earlier epoch, or has sent it again
/// since. The client may have been told that the outcome is unknown and does not expect the request to run now.
pub(crate) fn is_late(client: &Client, partition: &Partition) -> bool {
    let was_repeated = |own: &Replication| own.completions.is_late(client.attempt);
    client.is_proxy
        && (partition.is_newer_than(client.known)
            || partition.replication.as_deref().is_some_and(was_repeated))
}

/// Records for WAIT which partitions the connection may have written to.
fn note_written(context: &mut RequestContext, command: &Command, held: &Held<'_>) {
    if command.may_change() {
        held.iter().for_each(|(partition, _)| context.client.written.insert(*partition));
    }
}

/// Whether a command removes elements from its keys and returns them.
fn pops(command: &Command) -> bool {
    let takes =
        |spec: &KeySpec| [Usage::Access, Usage::Delete].iter().all(|usage| spec.usage.contains(usage));
    !command.keys.is_empty() && command.keys.iter().all(takes)
}

/// Whether a partition records what a command does: it does not record messages.
fn is_recorded(command: &Command) -> bool {
    !command.flags.has(flag::PUBSUB)
}

impl Part {
    /// A part with a single request.
    pub fn new(target: Target, command: &Command, args: Args) -> Part {
        Part {
            target,
            requests: smallvec![OwnedArgs::from(args)],
            form: if command.flags.has(flag::BLOCKING) {
                Form::Blocking(fastrand::u64(..))
            } else {
                Form::Single
            },
            is_repeatable: !command.may_change() || is_sliced(command),
            is_recorded: false,
            places: Vec::new(),
        }
    }
}

fn push<'c>(context: &'c mut RequestContext, parts: Parts, merge: Merge) -> &'c mut Forwarded {
    let (mark, db, proto) = (context.out.mark(), context.client.db, context.out.proto);
    let caller = Caller::of(context.client);
    context.client.is_owed |= owes(&context.state.cluster, &parts);
    // Requests after a blocking one run once that is answered.
    context.client.is_barred |= parts.iter().any(|part| part.form.token().is_some());
    // Large answers must not pile up here.
    context.client.is_barred |=
        context.client.forwarded.len() * context.client.answer_bytes > MAX_ASKED_BYTES;
    context.client.forwarded.push(Forwarded::new(mark, db, proto, parts, merge, caller));
    // CLIENT CACHING applies only to the next command or transaction.
    if let Some(tracked) = &mut context.client.tracking {
        tracked.caching = false;
    }
    context.client.forwarded.last_mut().expect("it was added")
}

/// Whether this node serves any of these parts. They run in order, once the whole batch has been looked at.
pub fn owes(cluster: &Cluster, parts: &[Part]) -> bool {
    parts.iter().any(|part| match part.target {
        Target::Partition(partition) => cluster.leads(partition),
        Target::Node(node) => node == cluster.me(),
        Target::Partitions(partitions) => partitions.iter().any(|partition| cluster.leads(partition)),
    })
}

fn push_distributed(context: &mut RequestContext, distributed: Distributed) {
    push(context, Parts::new(), Merge::Only).distributed = Some(Box::new(distributed));
    // Later requests may depend on its result.
    context.client.is_barred = true;
}

/// Whether nodes can answer a request together, each for its own keys.
fn is_spread(command: &Command, args: Args) -> bool {
    matches!(command.spread, Spread::Keys(stride, _) if (args.len() - 1).is_multiple_of(stride))
}

/// Splits a request by the nodes that serve its keys.
fn scatter(context: &mut RequestContext, command: &Command, args: Args) {
    let Spread::Keys(stride, merge) = command.spread else { return };
    let map = context.state.cluster.map();
    let mut parts: Vec<(NodeId, Part)> = Vec::new();
    let count = (args.len() - 1) / stride;
    for key in 0..count {
        let at = 1 + key * stride;
        let partition = context.state.keyspace.partition_of(context.client.db, &args[at]);
        let node = map.primary(partition).unwrap_or_default();
        let found = parts.iter().position(|(other, _)| *other == node);
        let index = found.unwrap_or_else(|| {
            let part = Part::new(Target::Partition(partition), command, args.first(1));
            parts.push((node, Part { is_recorded: command.may_change(), ..part }));
            parts.len() - 1
        });
        let part = &mut parts[index].1;
        (at..at + stride).for_each(|at| part.requests[0].push(&args[at]));
        part.places.push(key);
    }
    push(context, parts.into_iter().map(|(_, part)| part).collect(), merge);
}

/// The nodes with complete copies of a partition, in the order in which clients should ask them: the primary
/// first, unless it is `lost`. One of the others will soon take its place, and holds requests until then.
pub fn to_ask(assignment: &Assignment, lost: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut nodes = assignment.in_sync.clone();
    nodes.sort_by_key(|node| lost.contains(node));
    nodes
}

/// The value that a CONFIG SET request gives a `directive`, if any.
pub(crate) fn given_value(args: Args<'_>, directive: crate::config::table::Id) -> Option<&[u8]> {
    let at = (2..args.len()).step_by(2).find(|at| crate::engine::parse::is(&args[*at], directive.name()))?;
    args.get(at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_shared_out_and_sent_as_they_are() {
        let mut map = Metadata::default();
        for partition in [0, 63, 64, 255] {
            map.partitions[partition].in_sync = vec![1 + (partition as NodeId & 1)];
        }
        let mut all = PartitionSet::default();
        [0, 63, 64, 100, 255].into_iter().for_each(|partition| all.insert(partition));
        let shares = by_primary(all, &map);
        let of = |node| shares[&node].iter().collect::<Vec<u8>>();
        assert_eq!((of(None), of(Some(1)), of(Some(2))), (vec![100], vec![0, 64], vec![63, 255]));
        assert_eq!(PartitionSet::from_bytes(&all.to_bytes()), all);
    }

    #[test]
    fn the_primary_is_asked_first_unless_it_is_lost() {
        let assignment = Assignment { in_sync: vec![3, 1, 2], ..Assignment::default() };
        assert_eq!(to_ask(&assignment, &BTreeSet::from([1])), [3, 2, 1]);
        assert_eq!(to_ask(&assignment, &BTreeSet::from([3])), [1, 2, 3]);
        assert_eq!(to_ask(&assignment, &BTreeSet::from([1, 2, 3])), [3, 1, 2]);
    }
}
