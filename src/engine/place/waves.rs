//! The order of a pipeline's requests to different nodes, which are otherwise all sent at once.
//!
//! A request that must not overtake an earlier one goes into a later *wave*, and a wave is sent once the one before is
//! answered. Unrelated requests stay in the first, so most pipelines have a few waves, however long they are. Those that would
//! have more go on in further stages (`stages.rs`).
//!
//! - A *signal*, such as a push or a deletion, comes after earlier changes (`waves/signal.rs`).
//! - A change comes after earlier reads of its key that get no record or may fail their validation, as a retry of such a
//!   read would see it (`routing/run.rs`).
//! - A script may turn out to use any key. What follows a forwarded one waits for it, unless it goes to the same partition, which keeps
//!   the order. Only a confined script (`confined.rs`) lets more pass.
//!
//! Invariant: a request never goes into an earlier wave than one before it in the same [`lane`].

pub(crate) mod items;
pub(crate) mod signal;

use super::distributed::{Distributed, runs_script};
use super::forwarded::{Form, Forwarded, Part, Target};
use super::{confined, is_spread, redirect, stages};
use crate::cluster::metadata::NodeId;
use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::table::command::{Command, Group, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::footprint::is_unrecordable_read;
use crate::engine::table::needs::other_database;
use crate::engine::table::{self, Row, spec};
use crate::state::State;
use crate::state::cluster::{Cluster, Route};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{PartitionSet, Sharding, hash_tag};
use crate::state::transaction::fingerprint;
use hashbrown::HashMap;
use shoal_protocol::resp::Args;
use signal::Kind;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// What the forwarded requests of the present stage mean for those that follow.
#[derive(Default)]
pub(crate) struct Waves {
    /// Whether one of them is for several partitions.
    pub(crate) has_wide: bool,
    /// No request is in a later wave.
    pub(crate) last: u16,
    /// How many of them are in earlier stages.
    start: usize,
    /// `None` until it is needed, which it is not in most pipelines.
    order: Option<Box<Precedence>>,
    /// A summary of the changes that have run in place, kept only if replicas answer reads. They count as part of the
    /// first wave until the replicas have them.
    own: Option<OwnChanges>,
}

/// What the changes that have run in place have in common.
#[derive(Clone, Copy)]
struct OwnChanges {
    /// `Kind::Plain` if they differ.
    kind: Kind,
    /// `None` if they are in several.
    partition: Option<u8>,
}

/// What later requests of the stage have to wait for.
#[derive(Default)]
struct Precedence {
    /// How many of the forwarded requests the next three fields cover.
    seen: usize,
    /// The latest wave of each lane. Lanes with requests only in wave 0 are left out.
    lanes: HashMap<u64, u16>,
    /// By [`fingerprint`].
    keys: HashMap<u64, Key>,
    changes: BTreeMap<Kind, Changes>,
    scripts: Option<Scripts>,
    /// The partitions of the forwarded WATCH commands.
    watched: PartitionSet,
}

/// The forwarded scripts of a stage.
struct Scripts {
    /// Their fingerprint, if they all have the same.
    called: Option<u64>,
    /// Their node, if they all have the same.
    node: Option<NodeId>,
    /// Their partition, if they all have only that.
    partition: Option<u8>,
    /// The only key of the latest call.
    latest_key: Option<u64>,
    /// The forwarded requests before this index are known to call only confined scripts.
    confined_until: usize,
    /// The source or digest of the last script that was found to be confined, so that further calls of it need no
    /// check.
    confined: Vec<u8>,
}

/// What earlier requests of the stage mean for later ones on one key.
#[derive(Default)]
struct Key {
    /// The kind of its latest signal. Later plain changes of the key, such as a trim or an expiry, get the same kind,
    /// so that the next such signal does not wait for them. In RESP a deletion is not noted here: a value that is
    /// stored after it may be guarded by a lock, whose release has to wait for it.
    kind: Kind,
    /// The first wave in which it may change.
    free_from: u16,
}

/// The forwarded changes of one kind.
struct Changes {
    last_wave: u16,
    /// The partition of those in that wave, if they have only one.
    partition: Option<u8>,
}

/// When a request may run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum When {
    /// At once.
    Now,
    /// As a forwarded request of this wave, even if this node serves it.
    InWave(u16),
    /// As a distributed transaction, at the end of the stage.
    Distributed,
    /// Once all earlier requests are answered.
    Afterwards,
}

/// A command, or those of a transaction.
type Commands<'a> = [(&'static Row, Args<'a>)];

impl Waves {
    /// For a stage that begins with this `wave`, and with the forwarded request at `start`.
    pub(super) fn of_stage(wave: u16, start: usize) -> Waves {
        Waves { last: wave, start, ..Waves::default() }
    }

    /// The first wave of the stage.
    fn first(&self) -> u16 {
        self.last - self.last % stages::WAVES
    }

    /// Records that a WATCH was forwarded to this `partition`, or to any.
    pub(super) fn note_watch(&mut self, partition: Option<u8>) {
        let watched = &mut self.order.get_or_insert_default().watched;
        match partition {
            Some(partition) => watched.insert(partition),
            None => *watched = PartitionSet::ALL,
        }
    }

    /// Whether the partitions of the forwarded requests alone tell what a later request has to wait for. That is so if
    /// there are no later waves, scripts, watches, or requests for several partitions.
    #[inline]
    pub(super) fn are_simple(&self) -> bool {
        !self.has_wide
            && self.last == 0
            && self.order.as_ref().is_none_or(|order| order.scripts.is_none() && order.watched.is_empty())
    }

    /// Whether the answer to a WATCH is outstanding.
    pub(super) fn has_watch(&self) -> bool {
        self.order.as_ref().is_some_and(|order| !order.watched.is_empty())
    }

    /// Whether a request for the `held` partitions has to wait for a forwarded WATCH. A read in the same partition runs after it anyway.
    #[inline]
    pub(super) fn waits_for_watch(&self, command: &Command, held: &Held) -> bool {
        self.order.as_ref().is_some_and(|order| {
            let is_in_same_partition = || matches!(**held, [(only, _)] if order.watched.iter().eq([only]));
            let follows =
                || command.flags.has(flag::READONLY) && !runs_script(command) && is_in_same_partition();
            !order.watched.is_empty() && !command.is(Fact::Watches) && !follows()
        })
    }
}

/// Records that a command for the `held` partitions, which may be a script, is forwarded.
pub(super) fn note_forwarded(context: &mut RequestContext, row: &'static Row, args: Args, held: &Held) {
    let called @ Some(_) = Distributed::called(row, args) else { return };
    let node = node_of(&context.state.cluster, held);
    let partition = only_partition(held);
    let latest_key = only_key(context.client.db, &[(row, args)]);
    let waves = &mut context.client.pipeline.waves;
    let first =
        Scripts { called, node, partition, latest_key, confined_until: waves.start, confined: Vec::new() };
    let scripts = waves.order.get_or_insert_default().scripts.get_or_insert(first);
    scripts.called.take_if(|common| Some(*common) != called);
    scripts.node.take_if(|common| Some(*common) != node);
    scripts.partition.take_if(|common| Some(*common) != partition);
    scripts.latest_key = latest_key;
}

/// The node that serves all `held` partitions.
fn node_of(cluster: &Cluster, held: &Held) -> Option<NodeId> {
    match cluster.route(held) {
        Route::At(node) => Some(node),
        Route::Here => Some(cluster.me()),
        _ => None,
    }
}

/// Whether a command need not wait for any request before it, as PING and MULTI.
pub(super) fn is_inert(command: &Command) -> bool {
    command.is(Fact::Anywhere) || (command.group == Group::Transactions && command.keys.is_empty())
}

/// Notes that a request is about to change the `held` partitions of this node.
#[inline]
pub(super) fn note_own_change(context: &mut RequestContext, commands: &Commands, held: &Held) {
    if are_own_changes_noted(context) && !held.is_empty() {
        let kind = Kind::of_signal(context.state, context.client.db, commands).unwrap_or_default();
        note_own(context.client, kind, only_partition(held));
    }
}

/// Whether changes that run in place take effect only once the replicas have them.
#[inline]
fn are_own_changes_noted(context: &RequestContext) -> bool {
    context.state.cluster.read_leases.are_granted() && !context.client.is_peer()
}

/// Adds a change of this `kind` to [`Waves::own`]. `partition` is `None` if it has several.
#[inline]
fn note_own(client: &mut Client, kind: Kind, partition: Option<u8>) {
    let mut own = OwnChanges { kind, partition };
    // Earlier changes count only while the connection waits for their replicas.
    if let Some(earlier) = client.pipeline.waves.own
        && !client.conditions.waits.is_empty()
    {
        if earlier.kind != kind {
            own.kind = Kind::Plain;
        }
        if earlier.partition != partition {
            own.partition = None;
        }
    }
    client.pipeline.waves.own = Some(own);
}

/// Whether a request for the `held` partitions follows changes in other partitions of this node that replicas may still
/// lack.
#[inline]
pub(super) fn has_own_changes(client: &Client, held: &Held) -> bool {
    !held.is_empty() && own_changes_beside(client, only_partition(held)).is_some()
}

/// The kind of such changes, if there are any. `partition` is that of the request, or `None` if it has several.
#[inline]
fn own_changes_beside(client: &Client, partition: Option<u8>) -> Option<Kind> {
    let OwnChanges { kind, partition: changed } = client.pipeline.waves.own?;
    ((changed.is_none() || changed != partition) && client.conditions.waits.is_pending()).then_some(kind)
}

fn only_partition(held: &Held) -> Option<u8> {
    if let [(only, _)] = **held { Some(only) } else { None }
}

/// When a request for the `held` partitions may run, after others of its batch that were forwarded or that replicas may lack.
#[inline]
pub(super) fn when(context: &mut RequestContext, commands: &Commands, held: &Held) -> When {
    let pipeline = &context.client.pipeline;
    let has_no_constraints = pipeline.forwarded.is_empty()
        || pipeline.waves.last == 0
            && pipeline.waves.order.is_none()
            && !pipeline.waves.has_wide
            && !pipeline.has_long_answers;
    let is_signal =
        |&(row, args): &(&Row, Args)| signal::is_one(context.state, context.client.db, row.command, args);
    if has_no_constraints && !commands.iter().any(is_signal) {
        return When::Now;
    }
    plan(context, commands, held)
}

/// The slow path of [`when`]: finds the wave of a request, and begins a new stage if none of the present one will do.
#[inline(never)]
fn plan(context: &mut RequestContext, commands: &Commands, held: &Held) -> When {
    let (state, pipeline) = (context.state, &context.client.pipeline);
    let is_stage_full =
        pipeline.waves.first() > 0 && pipeline.forwarded.len() - pipeline.waves.start >= stages::MAX_REQUESTS;
    // Lanes and partitions depend on the sharding.
    if is_stage_full || !state.keyspace.is_sharded_as(&pipeline.sharding) {
        return When::Afterwards;
    }
    let is_forwardable = held.len() == 1
        || matches!(commands, [(row, args)] if is_spread(row.command, *args) && !row.command.may_change());
    let is_combinable =
        || !held.is_empty() && commands.iter().all(|(row, args)| stages::is_combinable(state, row, *args));
    // A request that is put off is forwarded, so it could no longer be redirected.
    let may_be_redirected =
        redirect::is_redirected(state, context.client) && state.cluster.route(held) != Route::Here;
    // Whether the request only has to follow earlier ones in the lanes of its keys.
    let is_in_lanes = is_forwardable
        && commands.iter().all(|(row, args)| is_plain(row.command, *args) || is_inert(row.command))
        && !may_be_redirected;
    let in_stage = wave_in_stage(context, commands, held, is_in_lanes);
    if in_stage == Some(0) && !(is_in_lanes && context.client.pipeline.queues_own()) {
        return When::Now;
    }
    // A request that fits no wave of this stage, or is not plain, is put off only if it can be combined with others.
    // Otherwise a later stage would gain nothing over ending the batch.
    let may_be_put_off = (is_in_lanes && in_stage.is_some()) || is_combinable();
    if !may_be_put_off || may_be_redirected {
        return When::Afterwards;
    }
    if !is_forwardable {
        return if stages::may_combine_next(context) { When::Distributed } else { When::Afterwards };
    }
    if in_stage.is_none() && !stages::begin_next(context) {
        return When::Afterwards;
    }
    let wave = in_stage.unwrap_or(context.client.pipeline.waves.first());
    context.client.pipeline.waves.last = context.client.pipeline.waves.last.max(wave);
    When::InWave(wave)
}

/// The first wave of the present stage in which a request may run, if any. Unless it `is_in_lanes`, it has to follow all earlier ones.
fn wave_in_stage(
    context: &mut RequestContext,
    commands: &Commands,
    held: &Held,
    is_in_lanes: bool,
) -> Option<u16> {
    if waits_for_script(context, commands, held) {
        return None;
    }
    let (db, waves) = (context.client.db, &context.client.pipeline.waves);
    let (first, last) = (waves.first(), waves.last);
    let changes = commands.iter().any(|(row, _)| row.command.may_change());
    let mut wave = first;
    if changes || last > first {
        if let Some(kind) = Kind::of_signal(context.state, db, commands) {
            let releases = commands.iter().any(|(row, args)| signal::releases(row.command, *args));
            let kind = if releases { kind.of_release(context.client) } else { kind };
            let own =
                if held.is_empty() { None } else { own_changes_beside(context.client, only_partition(held)) };
            wave = wave.max(wave_of_signal(context, kind, only_partition(held), own));
        }
        let (order, sharding) = current_order(context);
        each_key(commands, |key| wave = wave.max(order.wave_of_key(sharding, db, key, changes)));
    }
    let fits = if is_in_lanes { wave < first + stages::WAVES } else { wave == first && last == first };
    fits.then_some(wave)
}

/// The first wave for a signal of this `kind`. `partition` is `None` if it has several. `own` is the kind of the
/// earlier changes that have run in place in other partitions, and that replicas may still lack.
fn wave_of_signal(context: &mut RequestContext, kind: Kind, partition: Option<u8>, own: Option<Kind>) -> u16 {
    let after = |(_, changes): (&Kind, &Changes)| {
        // A partition takes its requests in order.
        let is_apart = partition.is_none() || changes.partition != partition;
        changes.last_wave + u16::from(is_apart)
    };
    let awaited = current_order(context).0.changes.iter().filter(|(other, _)| kind.waits_for(**other));
    let after_forwarded = awaited.map(after).max().unwrap_or(0);
    // Changes in place belong to wave 0.
    let after_own = u16::from(own.is_some_and(|other| kind.waits_for(other)));
    after_forwarded.max(after_own)
}

/// Whether a request has to wait for the scripts that were forwarded. If it is a script itself, its key is noted for the next one.
fn waits_for_script(context: &mut RequestContext, commands: &Commands, held: &Held) -> bool {
    let db = context.client.db;
    let pipeline = &mut context.client.pipeline;
    let Some(scripts) = pipeline.waves.order.as_mut().and_then(|order| order.scripts.as_mut()) else {
        return false;
    };
    if held.is_empty() {
        return commands.iter().any(|(row, _)| runs_script(row.command) || table::is_whole(row.command));
    }
    // A script may store a job or queue it, so even a confined one may be overtaken at another node only by what looks
    // like bulk loading: further calls of the same script, and plain commands on the key of the latest call.
    let is_bulk = commands.iter().all(|&(row, args)| {
        let key = only_key(db, &[(row, args)]);
        if runs_script(row.command) {
            scripts.latest_key = key;
            scripts.called.is_some() && scripts.called == Distributed::called(row, args)
        } else {
            is_plain(row.command, args) && key.is_some() && key == scripts.latest_key
        }
    });
    // A partition keeps the order of its requests. If the script can stray, being on the same node is not enough: a
    // failover may lose its entry and keep a later one of another partition, and its retry could then see that later
    // change.
    if scripts.partition.is_some() && scripts.partition == only_partition(held) {
        return false;
    }
    let may_pass =
        is_bulk || (scripts.node.is_some() && scripts.node == node_of(&context.state.cluster, held));
    !(may_pass && scripts.are_confined(context.state, &pipeline.forwarded))
}

impl Scripts {
    /// Whether they are all confined. They are among these `forwarded` requests.
    fn are_confined(&mut self, state: &State, forwarded: &[Forwarded]) -> bool {
        for (command, args) in forwarded[self.confined_until..].iter().flat_map(confined::scripts_of) {
            if command.is(Fact::CallsFunction) || self.confined != args[1] {
                if !confined::is_confined(state, command, args) {
                    return false;
                }
                self.confined = args[1].to_vec();
            }
        }
        self.confined_until = forwarded.len();
        true
    }
}

/// Whether a command uses only the keys that it names, and may run later as a forwarded request.
pub(super) fn is_plain(command: &Command, args: Args) -> bool {
    !command.flags.has(flag::SCRIPT)
        && !command.needs_attempts(args)
        && matches!(command.spread, Spread::Apart | Spread::Together | Spread::Keys(..))
        && other_database(command, args).is_none()
        && !command.keys.is_empty()
        && !command.keys.iter().any(|spec| spec.is_open(args))
        && ![Fact::Watches, Fact::Transfers, Fact::Subscribes].into_iter().any(|fact| command.is(fact))
}

/// Brings the [`Precedence`] up to date with the forwarded requests, and returns it. This is done on demand, as most
/// pipelines never need it.
fn current_order<'c>(context: &'c mut RequestContext) -> (&'c Precedence, &'c Sharding) {
    let pipeline = &mut context.client.pipeline;
    let order = &mut **pipeline.waves.order.get_or_insert_default();
    let seen = std::mem::replace(&mut order.seen, pipeline.forwarded.len());
    for request in &pipeline.forwarded[seen.max(pipeline.waves.start)..] {
        request
            .parts
            .iter()
            .for_each(|part| order.add(context.state, request, part, pipeline.has_long_answers));
    }
    (order, &pipeline.sharding)
}

impl Precedence {
    /// Takes account of one `part` of a forwarded `request`.
    fn add(&mut self, state: &State, request: &Forwarded, part: &Part, has_long_answers: bool) {
        let Forwarded { wave, ref sharding, .. } = *request;
        let db = request.caller.db;
        let in_resp = if part.form == Form::Memcached { &[][..] } else { &part.requests[..] };
        let all = in_resp.iter().map(|args| args.as_args());
        let commands: SmallVec<_, 2> = all.filter_map(|args| Some((table::find(args).ok()?, args))).collect();
        // The record of a read only refers to a long string, but would copy a whole collection to the replicas. It is
        // cheaper to make later changes wait for such a read, which then needs no record.
        let is_long_read = has_long_answers
            && part.is_repeatable
            && commands.iter().any(|(row, _)| row.command.group != Group::String);
        let delays_changes =
            is_long_read || request.validation.is_some() || is_unrecordable_read(state, db, part);
        let note = |key: &[u8]| {
            if wave > 0 {
                let previous = self.lanes.insert(lane(sharding, db, key), wave);
                debug_assert!(
                    part.form == Form::Memcached || previous.is_none_or(|previous| previous <= wave),
                    "a request overtakes an earlier one of its lane"
                );
            }
            if delays_changes {
                self.keys.entry(fingerprint(db, key)).or_default().free_from = wave.saturating_add(1);
            }
        };
        let raw = (part.form == Form::Memcached).then(|| part.requests[0].as_args());
        match &raw {
            Some(raw) => crate::engine::memcache::each_key(state, &raw[0], note),
            None => each_key(&commands, note),
        }
        if !part.is_repeatable {
            let partition = match part.target {
                Target::Partition(only) if part.is_recorded && part.places.len() <= 1 => Some(only),
                _ => None,
            };
            let kind = match &raw {
                Some(raw) => {
                    self.note_kind(Kind::of_item(state, db, &raw[0]), items::only_key(state, db, &raw[0]))
                }
                None => {
                    let deletes = matches!(*commands, [(row, args)] if signal::releases(row.command, args));
                    let key = if deletes { None } else { only_key(db, &commands) };
                    self.note_kind(Kind::of_signal(state, db, &commands), key)
                }
            };
            let own = || Changes { last_wave: wave, partition };
            let changes = self.changes.entry(kind).or_insert_with(own);
            if wave > changes.last_wave {
                *changes = own();
            } else if wave == changes.last_wave && partition != changes.partition {
                changes.partition = None;
            }
        }
    }

    /// Returns the kind of a change. `signal` is its own kind if it is a signal, and `key` its key if it has only one.
    /// A signal leaves its kind with its key, and later plain changes of that key inherit it.
    fn note_kind(&mut self, signal: Option<Kind>, key: Option<u64>) -> Kind {
        match (signal, key) {
            (Some(kind), Some(key)) => {
                self.keys.entry(key).or_default().kind = kind;
                kind
            }
            (None, Some(key)) => self.keys.get(&key).map_or(Kind::Plain, |key| key.kind),
            (kind, None) => kind.unwrap_or_default(),
        }
    }

    /// The first wave for a request that reads or `changes` this `key`.
    fn wave_of_key(&self, sharding: &Sharding, db: usize, key: &[u8], changes: bool) -> u16 {
        let free_from =
            if changes { self.keys.get(&fingerprint(db, key)).map(|key| key.free_from) } else { None };
        self.lanes.get(&lane(sharding, db, key)).copied().max(free_from).unwrap_or(0)
    }
}

/// The *lane* of a key: a set of keys whose requests keep their order. That is an unsharded database, a region, the
/// keys with one hash tag, or else the single key. One lane per partition would be too coarse: unrelated keys would
/// share lanes, and push each other into ever later waves.
fn lane(sharding: &Sharding, db: usize, key: &[u8]) -> u64 {
    sharding.home_of(db, key).map_or_else(|| fingerprint(0, hash_tag(key)), u64::from)
}

/// The fingerprint of the key of these `commands`, if they name exactly one.
fn only_key(db: usize, commands: &Commands) -> Option<u64> {
    let mut first = None;
    let mut is_only = true;
    each_key(commands, |key| {
        let key = fingerprint(db, key);
        is_only &= *first.get_or_insert(key) == key;
    });
    first.filter(|_| is_only)
}

fn each_key(commands: &Commands, mut visit: impl FnMut(&[u8])) {
    for (row, args) in commands {
        spec::visit(row.command, *args, &mut |at, _| args.get(at).into_iter().for_each(&mut visit));
    }
}
