//! Replies that are written but not confirmed yet, and what replaces them if they never are.
//!
//! A reply waits until the replicas have the changes that it depends on. The reply to a change also waits for a check
//! of the lease ([`Conditions`](super::Conditions)). Both fail if the node loses its partitions meanwhile, as when it
//! is paused. The outcome of a change is then unknown. A read is instead forwarded to the node that serves its keys by
//! then. But if a later request of the pipeline may have changed these keys, the read fails too, as it would see that
//! change.
//!
//! A read that waits for no replica is not listed here. The lease was checked while its partitions were locked, so its
//! reply was up to date at a moment between the request and the reply, however late that leaves.
//!
//! Invariant: no output is sent while replies are listed, so their offsets stay valid.

use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::memcache;
use crate::engine::place::confined::{is_confined, scripts_of};
use crate::engine::place::forwarded::{Form, Forwarded, Part, Requester, Target, Validation};
use crate::engine::table::command::{Merge, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::footprint::{self, Footprint, Footprints, only_reads, part_only_reads};
use crate::engine::table::{self, Row, rename};
use crate::state::State;
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::partition::Sharding;
use bytes::Bytes;
use shoal_protocol::resp::{Args, Limits, Mark, Output, OwnedArgs, Proto, RequestParser};
use smallvec::SmallVec;
use std::ops::Range;

/// For how many replies a connection keeps room between two batches.
const MAX_KEPT_ENTRIES: usize = 4;

/// The replies of this node to a connection that are not confirmed yet, in order.
#[derive(Default)]
pub(crate) struct Unconfirmed {
    entries: Vec<Entry>,
    /// The bytes of the requests that have changed nothing, kept in case they have to run again.
    requests: Vec<u8>,
    /// What the changes after the first of those requests have touched.
    footprints: Vec<Footprint>,
    /// Whether one of those requests, such as a script, may write if it runs again. All later requests then have to run
    /// again after it.
    has_rerunnable_script: bool,
    /// How many messages its scripts and transactions have published. These count as changes: they must not be sent twice.
    pub(crate) published: u32,
}

struct Entry {
    /// Where the reply is among the unsent output.
    reply: Range<usize>,
    /// How many requests were forwarded before.
    forwarded: usize,
    /// Whether the request's reply is still to be continued.
    is_partial: bool,
    did: Did,
}

/// What a request did.
enum Did {
    /// It changed nothing. Its bytes are at `request` in [`Unconfirmed::requests`].
    Read { request: Range<usize>, form: Form, caller: Requester },
    /// It may have changed what is at `footprints` in [`Unconfirmed::footprints`].
    Change { footprints: Range<usize>, is_silent: bool },
    /// It is a transaction that changed nothing, and whose watches have ended.
    Watched(Proto),
}

/// How things stood before a request ran.
pub(crate) struct Before {
    output_len: usize,
    forwarded: usize,
    waits: u32,
    was_due: bool,
    changes: u64,
    /// The client, if it caches keys: CLIENT CACHING ends with the request.
    caller: Option<Requester>,
    transaction: Option<Box<Transaction>>,
}

/// What must be known of a transaction after its queue is gone.
#[derive(Default)]
struct Transaction {
    /// Its requests, unless one is a write or concerns the connection.
    requests: Option<Vec<u8>>,
    footprints: Vec<Footprint>,
    has_script: bool,
    may_change: bool,
    is_watched: bool,
}

impl Before {
    /// Call this before a request runs in a cluster, and one of the other methods afterwards.
    #[inline]
    pub(crate) fn new(context: &mut RequestContext) -> Before {
        let client = &mut *context.client;
        Before {
            output_len: context.out.len(),
            forwarded: client.pipeline.forwarded.len(),
            waits: client.conditions.waits.additions(),
            was_due: std::mem::take(&mut client.conditions.lease.is_due),
            changes: context.stats.changes.get() + u64::from(client.unconfirmed.published),
            caller: client.tracking.is_some().then(|| Requester::of(client, context.out.proto)),
            transaction: None,
        }
    }

    /// [`Before::new`] for the RESP request `args`.
    #[inline]
    pub(crate) fn command(context: &mut RequestContext, args: Args) -> Before {
        let is_exec = context.client.multi.is_some() && is_exec(context, args);
        Before {
            transaction: is_exec.then(|| Transaction::of(&context.state.keyspace.sharding(), context.client)),
            ..Before::new(context)
        }
    }

    /// Lists the reply to the RESP request `args`, whose bytes are `raw`, if it has to be confirmed. `row` is the
    /// request's, if that is known.
    #[inline]
    pub(crate) fn ran_command(
        mut self,
        context: &mut RequestContext,
        row: Option<&'static Row>,
        args: Args,
        raw: &[u8],
    ) {
        if !self.has_run_here(context) {
            return self.end(context);
        }
        if let Some(transaction) = self.transaction.take() {
            return self.ran_transaction(context, &transaction);
        }
        let own = rename::resolve_for(context.state, &context.client.caller, args).ok().flatten();
        let args = own.as_ref().map_or(args, OwnedArgs::as_args);
        // The client's last command would not do: a request may take locks in several slices before its command begins.
        let row = row.filter(|_| own.is_none()).or_else(|| table::find(args).ok());
        let Some(command) = row.map(|row| row.command) else { return self.end(context) };
        let is_script = command.flags.has(flag::SCRIPT);
        let is_silent = context.out.len() == self.output_len;
        if !only_reads(command) && (!is_script || self.has_changed(context)) {
            let sharding = context.state.keyspace.sharding();
            return self.changed(context, is_silent, false, |all| {
                footprint::of_request(&sharding, command, args, all)
            });
        }
        // The replies to WATCH and the like say nothing about the data.
        let reveals_data = !is_silent && (is_script || command.flags.has(flag::READONLY));
        if self.is_doubtful(context, is_script) && reveals_data {
            context.client.unconfirmed.has_rerunnable_script |= !only_reads(command);
            let write = |out: &mut Vec<u8>| match own {
                Some(_) => args.write_request(out),
                None => out.extend_from_slice(raw),
            };
            return self.read(context, Form::Single, false, write);
        }
        context.client.conditions.lease.is_due = self.was_due;
    }

    fn ran_transaction(self, context: &mut RequestContext, transaction: &Transaction) {
        let is_silent = context.out.len() == self.output_len;
        let Some(requests) = transaction.requests.as_ref().filter(|_| !self.has_changed(context)) else {
            return self.changed(context, is_silent, false, |all| all.extend(&transaction.footprints));
        };
        if !self.is_doubtful(context, transaction.has_script) || is_silent {
            context.client.conditions.lease.is_due = self.was_due;
        } else if transaction.is_watched {
            let did = Did::Watched(context.out.proto);
            self.list(context, false, did);
        } else {
            context.client.unconfirmed.has_rerunnable_script |= transaction.may_change;
            self.read(context, Form::Transaction, false, |out| out.extend_from_slice(requests));
        }
    }

    /// Whether a request has used keys of this node.
    #[inline]
    pub(crate) fn has_run_here(&self, context: &RequestContext) -> bool {
        let conditions = &context.client.conditions;
        conditions.lease.is_due || conditions.waits.additions() != self.waits
    }

    fn has_changed(&self, context: &RequestContext) -> bool {
        context.stats.changes.get() + u64::from(context.client.unconfirmed.published) != self.changes
    }

    /// Whether the reply to a request that has changed nothing has to be confirmed.
    #[inline]
    pub(crate) fn is_doubtful(&self, context: &mut RequestContext, is_script: bool) -> bool {
        let (cluster, client) = (&context.state.cluster, &mut *context.client);
        let lease = &mut client.conditions.lease;
        // A script may unlock its partitions, and lock further ones.
        let is_in_time = if is_script { lease.passes(cluster) } else { lease.epoch == cluster.lease_epoch() };
        lease.is_due = !is_in_time;
        // End the batch after such a script. If later requests used its keys, it could not run again.
        client.pipeline.ends_batch |= !is_in_time && is_script;
        !is_in_time
            || client.conditions.waits.additions() != self.waits
            || client.unconfirmed.has_rerunnable_script
    }

    /// Ends a request whose reply need not be listed.
    #[inline]
    pub(crate) fn end(self, context: &mut RequestContext) {
        context.client.conditions.lease.is_due |= self.was_due;
    }

    /// Lists the reply to a request that has changed nothing, and whose bytes `write` appends.
    pub(crate) fn read(
        mut self,
        context: &mut RequestContext,
        form: Form,
        is_partial: bool,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let requests = &mut context.client.unconfirmed.requests;
        let start = requests.len();
        write(requests);
        let request = start..requests.len();
        let caller = self.caller.take().unwrap_or_else(|| Requester::of(context.client, context.out.proto));
        let did = Did::Read { request, form, caller };
        self.list(context, is_partial, did);
    }

    /// Lists the reply to a request that may have changed what `touched` appends.
    #[inline]
    pub(crate) fn changed(
        self,
        context: &mut RequestContext,
        is_silent: bool,
        is_partial: bool,
        touched: impl FnOnce(&mut Vec<Footprint>),
    ) {
        let footprints = context.client.unconfirmed.touch(touched);
        self.list(context, is_partial, Did::Change { footprints, is_silent });
    }

    #[inline]
    fn list(self, context: &mut RequestContext, is_partial: bool, did: Did) {
        // The error of a `noreply` is in the output only until it is counted.
        let is_silent = matches!(did, Did::Change { is_silent: true, .. });
        let reply = self.output_len..if is_silent { self.output_len } else { context.out.len() };
        context.client.unconfirmed.entries.push(Entry { reply, forwarded: self.forwarded, is_partial, did });
        self.end(context);
    }
}

/// Whether a request is EXEC, by whatever name.
fn is_exec(context: &RequestContext, args: Args) -> bool {
    let name = args.first(args.len().min(1));
    rename::resolve_for(context.state, &context.client.caller, name).is_ok_and(|own| {
        let row = table::find_any_count(own.as_ref().map_or(name, OwnedArgs::as_args));
        row.is_some_and(|row| row.command.flags.has(flag::EXEC))
    })
}

impl Transaction {
    #[cold]
    fn of(sharding: &Sharding, client: &Client) -> Box<Transaction> {
        let queue = || client.multi.iter().flat_map(|multi| &multi.queue);
        let commands = || queue().map(|(row, _)| row.command);
        let mut transaction = Transaction {
            has_script: commands().any(|command| command.flags.has(flag::SCRIPT)),
            may_change: !commands().all(only_reads),
            is_watched: !client.watching.keys.is_empty(),
            ..Transaction::default()
        };
        if commands().all(|command| {
            command.flags.has(flag::READONLY)
                || command.flags.has(flag::SCRIPT) && !command.keys.is_empty()
                || command.is(Fact::Anywhere)
        }) {
            let requests = transaction.requests.insert(Vec::new());
            queue().for_each(|(_, args)| args.as_args().write_request(requests));
        }
        for (row, args) in
            queue().filter(|(row, _)| client.unconfirmed.has_reads() && !only_reads(row.command))
        {
            footprint::of_request(sharding, row.command, args.as_args(), &mut transaction.footprints);
        }
        Box::new(transaction)
    }
}

/// Answers, each with its place in the output.
pub(crate) type Inserts = SmallVec<(Mark, Bytes), 1>;

/// The answers to the forwarded requests of a batch.
#[derive(Default)]
pub(crate) struct Answered {
    /// The requests.
    pub(crate) requests: Vec<Forwarded>,
    /// The answer to each, and its place in the output.
    pub(crate) answers: Inserts,
    /// The indexes of those that this node has answered itself, and has yet to confirm; ascending.
    pub(crate) unconfirmed: Vec<usize>,
    /// What the distributed transactions among them may have changed.
    pub(crate) footprints: Vec<Footprint>,
    /// Whether a request of the batch has failed the check of the lease.
    pub(crate) has_lapsed: bool,
}

/// What takes the place of a reply that was not confirmed, or of a forwarded request.
pub(crate) enum Revised {
    /// This reply.
    Reply(Bytes),
    /// The answer to this request, which has yet to be given its place.
    Again(Box<Forwarded>),
    /// An error. If the reply was to be continued, no further one may follow.
    Unknown { is_partial: bool },
    /// Nothing: the outcome is unknown, but the request has written no reply.
    Silent,
}

impl Unconfirmed {
    /// Forgets all replies, as they may be sent.
    #[inline]
    pub(crate) fn clear(&mut self) {
        if !self.entries.is_empty() {
            self.forget();
        }
    }

    fn forget(&mut self) {
        if self.entries.capacity() > MAX_KEPT_ENTRIES || self.has_reads() {
            *self = Unconfirmed::default();
        }
        self.entries.clear();
    }

    /// Whether any of the requests has changed nothing.
    #[inline]
    pub(crate) fn has_reads(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Keeps the footprints of a change if an earlier request may have to run again; returns where.
    #[inline]
    fn touch(&mut self, touched: impl FnOnce(&mut Vec<Footprint>)) -> Range<usize> {
        let start = self.footprints.len();
        if self.has_reads() {
            touched(&mut self.footprints);
        }
        start..self.footprints.len()
    }

    /// Notes that `len` bytes were inserted into the output at `at`, before the last reply.
    pub(crate) fn shift(&mut self, at: usize, len: usize) {
        if let Some(last) = self.entries.last_mut().filter(|last| last.reply.start >= at) {
            last.reply = last.reply.start + len..last.reply.end + len;
        }
    }

    /// Lists the `reply` to a request of `client` that was blocked.
    pub(crate) fn served(client: &mut Client, waiter: &Waiter, reply: Range<usize>) {
        let (command, args) = (table::by_number(waiter.row).command, waiter.request.as_args());
        let caller = Requester { db: waiter.db, ..Requester::of(client, waiter.proto) };
        let forwarded = client.pipeline.forwarded.len();
        let this = &mut client.unconfirmed;
        let did = if only_reads(command) && !reply.is_empty() {
            let start = this.requests.len();
            args.write_request(&mut this.requests);
            let request = start..this.requests.len();
            Did::Read { request, form: Form::Single, caller }
        } else {
            let footprints =
                this.touch(|all| footprint::of_request(&Sharding::default(), command, args, all));
            Did::Change { footprints, is_silent: reply.is_empty() }
        };
        this.entries.push(Entry { reply, forwarded, is_partial: false, did });
    }

    /// Decides what replaces the replies, which have not been confirmed, and the forwarded requests of the same batch.
    /// Returns that in order, each with its place among the unsent bytes of `out`.
    pub(crate) fn revise(
        self,
        state: &State,
        out: &Output,
        answered: Answered,
    ) -> Vec<(Range<usize>, Revised)> {
        debug_assert!(
            self.entries.last().is_none_or(|last| last.reply.end <= out.len()),
            "output was sent while replies were listed"
        );
        let Answered { mut requests, mut answers, unconfirmed, footprints, .. } = answered;
        let Unconfirmed { mut entries, requests: bytes, footprints: touched, .. } = self;
        let mut later = Later { state, changed: Footprints::default(), used: Footprints::default() };
        later.note_change(&footprints);
        let mut revised = Vec::with_capacity(entries.len() + requests.len());
        loop {
            if let Some(entry) = entries.pop_if(|entry| entry.forwarded >= requests.len()) {
                revised.push((entry.reply.clone(), later.revise_entry(entry, &bytes, &touched)));
            } else if let Some((request, (mark, answer))) = requests.pop().zip(answers.pop()) {
                let at = out.len_before(mark);
                let is_confirmed = unconfirmed.binary_search(&requests.len()).is_err();
                revised.push((at..at, later.revise_forwarded(request, answer, is_confirmed)));
            } else {
                revised.reverse();
                return revised;
            }
        }
    }
}

/// The requests that come later in the pipeline than the one being revised, except those that will run again.
struct Later<'s> {
    state: &'s State,
    /// What they may have changed.
    changed: Footprints,
    /// What they have changed or read.
    used: Footprints,
}

impl Later<'_> {
    fn note_change(&mut self, footprints: &[Footprint]) {
        self.changed.add(footprints);
        self.used.add(footprints);
    }

    fn revise_entry(&mut self, entry: Entry, requests: &[u8], footprints: &[Footprint]) -> Revised {
        let unknown = Revised::Unknown { is_partial: entry.is_partial };
        match entry.did {
            Did::Change { footprints: own, is_silent } => {
                self.note_change(&footprints[own]);
                if is_silent { Revised::Silent } else { unknown }
            }
            // Its keys may have changed under the next primary.
            Did::Watched(proto) => {
                let mut out = Output::new(proto);
                out.null_array();
                Revised::Reply(out.take_bytes().into())
            }
            Did::Read { request, form, caller } => {
                let sharding = self.state.keyspace.sharding();
                let Some(part) = part(self.state, &sharding, caller.db, form, &requests[request]) else {
                    return unknown;
                };
                let merge = if entry.is_partial { Merge::MoreItems } else { Merge::Only };
                let mut again = Forwarded::new(Mark::default(), SmallVec::from([part]), merge, caller);
                (again.is_counted, again.sharding) = (false, sharding);
                if is_bulk_read(&again.parts[0]) && !entry.is_partial {
                    again.validation = Validation::of(self.state, again.footprints(self.state).len());
                }
                if self.are_in_the_way(&again) { unknown } else { Revised::Again(Box::new(again)) }
            }
        }
    }

    fn revise_forwarded(&mut self, request: Forwarded, answer: Bytes, is_confirmed: bool) -> Revised {
        let reads = !request.parts.is_empty() && request.parts.iter().all(part_only_reads);
        let stands = is_confirmed || request.is_silent;
        if reads && !stands && !self.are_in_the_way(&request) {
            return Revised::Again(Box::new(Forwarded { is_counted: false, ..request }));
        }
        let footprints = self.footprints(&request);
        if reads {
            self.used.add(&footprints);
        } else {
            self.note_change(&footprints);
        }
        if stands {
            Revised::Reply(answer)
        } else {
            Revised::Unknown { is_partial: request.merge == Merge::MoreItems }
        }
    }

    /// Whether these later requests conflict with `request`, so that the client could notice if it ran again after
    /// them.
    fn are_in_the_way(&self, request: &Forwarded) -> bool {
        let later = if request.parts.iter().all(part_only_reads) { &self.changed } else { &self.used };
        // An unsharded database keeps the order of all its keys.
        let is_unsharded = self.state.keyspace.sharding().home(request.caller.db).is_some();
        is_unsharded && !later.is_empty() || later.meet(&self.footprints(request))
    }

    fn footprints(&self, request: &Forwarded) -> Vec<Footprint> {
        // Such a script may have strayed, or may stray when it runs again.
        if scripts_of(request).any(|(command, args)| !is_confined(self.state, command, args)) {
            return vec![Footprint::All];
        }
        request.footprints(self.state)
    }
}

/// The part that has another node answer the request in `bytes`, which is in database `db`.
fn part(state: &State, sharding: &Sharding, db: usize, form: Form, bytes: &[u8]) -> Option<Part> {
    let part = part_by_slot(state, form, bytes)?;
    let is_displaced = sharding.has_regions(db) && matches!(part.target, Target::Partition(_));
    let first = is_displaced.then(|| footprint::reach_of(state, sharding, db, &part).iter().next()).flatten();
    Some(Part { target: first.map_or(part.target, Target::Partition), ..part })
}

/// Whether a read is one that the primary takes for a part of a split request, and so does not make atomic.
fn is_bulk_read(part: &Part) -> bool {
    let is_spread = |row: &Row| matches!(row.command.spread, Spread::Keys(..));
    part.form == Form::Memcached
        || (part.form == Form::Single && table::find(part.requests[0].as_args()).is_ok_and(is_spread))
}

/// [`part`] in a sharded database.
fn part_by_slot(state: &State, form: Form, mut bytes: &[u8]) -> Option<Part> {
    if form == Form::Memcached {
        return memcache::read_again(state, bytes);
    }
    let mut parser = RequestParser::new();
    let limits = Limits { max_bulk: bytes.len(), ..Limits::default() };
    let mut requests = SmallVec::<OwnedArgs, 1>::new();
    let mut footprints = Vec::new();
    let mut commands = Vec::new();
    while !bytes.is_empty() {
        let consumed = parser.parse(bytes, &limits).ok()??.consumed;
        let args = parser.args(bytes);
        let command = table::find(args).ok()?.command;
        footprint::of_request(&Sharding::default(), command, args, &mut footprints);
        commands.push(command);
        requests.push(args.into());
        bytes = &bytes[consumed..];
    }
    let mut partitions = footprints.iter().filter_map(|footprint| match footprint {
        Footprint::Key(partition, _) | Footprint::Partition(partition) => Some(*partition),
        Footprint::All => None,
    });
    let first = partitions.next();
    let target = match first {
        // For a client that is redirected, KEYS and the like cover only the node that is asked.
        None if form == Form::Single && table::is_whole(commands.first()?) => {
            Target::Node(state.cluster.me())
        }
        _ => Target::Partition(first.unwrap_or_default()),
    };
    let form = if form == Form::Single {
        Part::new(target, commands.first()?, requests[0].as_args()).form
    } else {
        form
    };
    let is_repeatable = commands.iter().all(|command| only_reads(command));
    let is_recorded = !is_repeatable && partitions.all(|other| Some(other) == first);
    Some(Part { target, requests, form, is_repeatable, is_recorded, places: Vec::new() })
}
