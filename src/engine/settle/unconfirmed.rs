//! Replies that are written but not confirmed yet, and what replaces them if they never are.
//!
//! A reply waits until the replicas have the changes that it depends on. The reply to a change also waits for a check
//! of the lease ([`Conditions`](super::Conditions)). Both fail if the node loses its partitions meanwhile, as when it
//! is paused. The outcome of a change is then unknown. A read is instead forwarded to the node that serves its keys by
//! then, and so are the reads behind it. But if a change follows it in its pipeline, it fails too, as it would come after that.
//!
//! A read behind a forwarded one is listed as well, as that one may turn out to have taken effect later (`place/order.rs`).
//!
//! Any other read that waits for no replica is not listed here. The lease was checked while its partitions were locked, so its
//! reply was up to date at a moment between the request and the reply, however late that leaves.
//!
//! Invariant: no output is sent while replies are listed, so their offsets stay valid.

use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::memcache;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Requester, Target, Validation};
use crate::engine::place::order::{self, Grouping};
use crate::engine::table::command::{Merge, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::parts::{only_reads, part_only_reads, reach_of};
use crate::engine::table::{self, Row, rename, spec};
use crate::state::State;
use crate::state::clients::waiting::Waiter;
use bytes::Bytes;
use shoal_protocol::resp::{Args, Limits, Mark, Output, OwnedArgs, Proto, RequestParser};
use smallvec::SmallVec;
use std::ops::Range;

/// For how many replies a connection keeps room between two batches.
const MAX_KEPT_ENTRIES: usize = 4;

/// For how many reads behind a forwarded one a connection makes room at once.
const USUAL_READS: usize = 16;

/// The replies of this node to a connection that are not confirmed yet, in order.
#[derive(Default)]
pub(crate) struct Unconfirmed {
    entries: Vec<Entry>,
    /// The bytes of the requests that have changed nothing, kept in case they have to run again.
    requests: Vec<u8>,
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

impl Entry {
    fn is_read(&self) -> bool {
        matches!(self.did, Did::Read { .. })
    }
}

/// What a request did.
enum Did {
    /// It changed nothing. Its bytes are at `request` in [`Unconfirmed::requests`].
    Read { request: Range<usize>, form: Form, caller: Requester },
    /// It may have changed something.
    Change { is_silent: bool },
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
    has_script: bool,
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
        Before { transaction: is_exec.then(|| Transaction::of(context.client)), ..Before::new(context) }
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
            return self.changed(context, is_silent, false);
        }
        // The replies to WATCH and the like say nothing about the data.
        let reveals_data = !is_silent && (is_script || command.flags.has(flag::READONLY));
        if self.is_doubtful(context, is_script) && reveals_data {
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
            return self.changed(context, is_silent, false);
        };
        if !self.is_doubtful(context, transaction.has_script) || is_silent {
            context.client.conditions.lease.is_due = self.was_due;
        } else if transaction.is_watched {
            let did = Did::Watched(context.out.proto);
            self.list(context, false, did);
        } else {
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
            || client.unconfirmed.has_reads()
            || !client.pipeline.forwarded.is_empty()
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
        let Unconfirmed { entries, requests, .. } = &mut context.client.unconfirmed;
        let start = requests.len();
        write(requests);
        if start == 0 && self.forwarded > 0 {
            entries.reserve(USUAL_READS);
            requests.reserve(USUAL_READS * requests.len().min(64));
        }
        let request = start..requests.len();
        let caller = self.caller.take().unwrap_or_else(|| Requester::of(context.client, context.out.proto));
        let did = Did::Read { request, form, caller };
        self.list(context, is_partial, did);
    }

    /// Lists the reply to a request that may have changed something.
    #[inline]
    pub(crate) fn changed(self, context: &mut RequestContext, is_silent: bool, is_partial: bool) {
        self.list(context, is_partial, Did::Change { is_silent });
    }

    #[inline]
    fn list(self, context: &mut RequestContext, is_partial: bool, did: Did) {
        // The error of a `noreply` is in the output only until it is counted.
        let is_silent = matches!(did, Did::Change { is_silent: true });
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
    fn of(client: &Client) -> Box<Transaction> {
        let queue = || client.multi.iter().flat_map(|multi| &multi.queue);
        let commands = || queue().map(|(row, _)| row.command);
        let mut transaction = Transaction {
            has_script: commands().any(|command| command.flags.has(flag::SCRIPT)),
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
    /// Set if they are reads, and the later ones have to run again.
    pub(crate) cut: Option<Cut>,
    /// Whether a request of the batch has failed the check of the lease.
    pub(crate) has_lapsed: bool,
}

/// Where the answers to a batch of reads stop being valid. All reads behind that have to run again, unless they have kept their answers.
#[derive(Clone, Copy)]
pub(crate) struct Cut {
    /// The index of the forwarded request after which this node's own reads are outdated.
    pub(crate) after: usize,
    /// Whether that request has to run again too.
    pub(crate) is_void: bool,
    /// Whether they take locks this time, instead of another validation.
    pub(crate) needs_locks: bool,
}

impl Cut {
    /// Whether the answer to the forwarded request with this `index` is outdated.
    pub(crate) fn covers(self, index: usize) -> bool {
        index + usize::from(self.is_void) > self.after
    }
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

    /// How many requests were forwarded before the last of these reads.
    #[inline]
    pub(crate) fn forwarded_before_last(&self) -> usize {
        if !self.has_reads() {
            return 0;
        }
        self.entries.iter().rfind(|entry| entry.is_read()).map_or(0, |last| last.forwarded)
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
        order::note_unconfirmed(client, None);
        let this = &mut client.unconfirmed;
        let did = if only_reads(command) && !reply.is_empty() {
            let start = this.requests.len();
            args.write_request(&mut this.requests);
            let request = start..this.requests.len();
            Did::Read { request, form: Form::Single, caller }
        } else {
            Did::Change { is_silent: reply.is_empty() }
        };
        this.entries.push(Entry { reply, forwarded, is_partial: false, did });
    }

    /// Decides what replaces the replies and the forwarded requests of a batch. Returns that in order, each with its place among the
    /// unsent bytes of `out`. If the replies `are_confirmed`, only those behind a [`Cut`] are replaced.
    pub(crate) fn revise(
        self,
        state: &State,
        out: &Output,
        answered: Answered,
        are_confirmed: bool,
    ) -> Vec<(Range<usize>, Revised)> {
        debug_assert!(
            self.entries.last().is_none_or(|last| last.reply.end <= out.len()),
            "output was sent while replies were listed"
        );
        let Answered { requests, answers, unconfirmed, cut, .. } = answered;
        let Unconfirmed { mut entries, requests: bytes, .. } = self;
        if are_confirmed {
            // A change among reads can only be SPUBLISH, whose message leaves after all of them.
            entries.retain(|entry| entry.is_read() && cut.is_some_and(|cut| entry.forwarded > cut.after));
        }
        let changes = requests.iter().filter(|request| !is_read(request)).count()
            + entries.iter().filter(|entry| matches!(entry.did, Did::Change { .. })).count();
        let mut revision = Revision { state, changes, has_repeated: false };
        let mut revised = Vec::with_capacity(entries.len() + requests.len());
        let mut entries = entries.into_iter().peekable();
        let mut forwarded = requests.into_iter().zip(answers).enumerate().peekable();
        loop {
            let next = forwarded.peek().map_or(usize::MAX, |(index, _)| *index);
            if let Some(entry) = entries.next_if(|entry| entry.forwarded <= next) {
                revised.push((entry.reply.clone(), revision.of_entry(entry, &bytes)));
            } else if let Some((index, (request, (mark, answer)))) = forwarded.next() {
                let at = out.len_before(mark);
                let new = if cut.is_some_and(|cut| cut.covers(index)) && !answer.is_empty() {
                    Revised::Reply(answer)
                } else {
                    let is_outdated = cut.is_some_and(|cut| cut.covers(index));
                    let stands =
                        !is_outdated && (are_confirmed || unconfirmed.binary_search(&index).is_err());
                    revision.of_forwarded(request, answer, stands)
                };
                revised.push((at..at, new));
            } else {
                return revised;
            }
        }
    }
}

/// Whether a forwarded request has changed nothing, and can be sent again.
fn is_read(request: &Forwarded) -> bool {
    !request.parts.is_empty() && request.parts.iter().all(part_only_reads)
}

/// Goes through the requests of a batch in their order.
struct Revision<'s> {
    state: &'s State,
    /// How many changes are yet to come. A read cannot run again before the last of them.
    changes: usize,
    /// Whether a read is to run again, so that all behind it have to.
    has_repeated: bool,
}

impl Revision<'_> {
    fn of_entry(&mut self, entry: Entry, requests: &[u8]) -> Revised {
        let unknown = Revised::Unknown { is_partial: entry.is_partial };
        match entry.did {
            Did::Change { is_silent } => {
                self.changes -= 1;
                if is_silent { Revised::Silent } else { unknown }
            }
            // Its keys may have changed under the next primary.
            Did::Watched(proto) => {
                let mut out = Output::new(proto);
                out.null_array();
                Revised::Reply(out.take_bytes().into())
            }
            Did::Read { request, form, caller } => {
                let again = forwarded(self.state, caller, form, &requests[request], entry.is_partial);
                again.map_or(unknown, |again| self.again(again))
            }
        }
    }

    fn of_forwarded(&mut self, request: Forwarded, answer: Bytes, stands: bool) -> Revised {
        let is_read = is_read(&request);
        self.changes -= usize::from(!is_read);
        if request.is_silent || (stands && !(is_read && self.has_repeated)) {
            Revised::Reply(answer)
        } else if is_read {
            self.again(request)
        } else {
            Revised::Unknown { is_partial: request.merge == Merge::MoreItems }
        }
    }

    fn again(&mut self, mut read: Forwarded) -> Revised {
        if self.changes > 0 {
            return Revised::Unknown { is_partial: read.merge == Merge::MoreItems };
        }
        self.has_repeated = true;
        read.is_counted = false;
        read.validation.take_if(|validation| *validation == Validation::Followed);
        Revised::Again(Box::new(read))
    }
}

/// The request that has a primary answer the one in `bytes`, which has run here and changed nothing.
fn forwarded(
    state: &State,
    caller: Requester,
    form: Form,
    bytes: &[u8],
    is_partial: bool,
) -> Option<Forwarded> {
    let mut part = match form {
        Form::Memcached => memcache::part(Target::Partition(0), bytes, true),
        _ => parse(form, bytes)?,
    };
    let sharding = state.keyspace.sharding();
    let partitions = reach_of(state, &sharding, caller.db, &part);
    let single = (form == Form::Single).then(|| table::find(part.requests[0].as_args()).ok()).flatten();
    // For a client that is redirected, KEYS and the like cover only the node that is asked.
    let is_whole = single.is_some_and(|row| table::is_whole(row.command));
    let first = partitions.iter().next().unwrap_or_default();
    part.target = if is_whole { Target::Node(state.cluster.me()) } else { Target::Partition(first) };
    let only = (!is_whole && partitions.iter().count() == 1).then_some(first);
    part.is_recorded = !part.is_repeatable && only.is_some();
    // The primary takes these for parts of a split request, and so does not make them atomic.
    let mut keys = 0;
    if form == Form::Memcached {
        memcache::each_key(state, bytes, |_| keys += 1);
        part.places.extend((0..keys).filter(|_| keys > 1));
    } else if let Some(row) = single.filter(|row| matches!(row.command.spread, Spread::Keys(..))) {
        spec::visit(row.command, part.requests[0].as_args(), &mut |_, _| keys += 1);
    }
    let validation = Validation::of(keys).filter(|_| !is_partial);
    let is_plain = !is_partial && part.form.token().is_none();
    let grouping = Grouping {
        partition: only.filter(|_| is_plain && validation.is_none()),
        is_read: is_plain && part.is_repeatable && (only.is_some() || validation.is_some()),
    };
    let merge = if is_partial { Merge::MoreItems } else { Merge::Only };
    let request = Forwarded::new(Mark::default(), SmallVec::from([part]), merge, caller);
    Some(Forwarded { sharding, validation, grouping, ..request })
}

/// A part, without its target, for the command or the transaction in `bytes`.
fn parse(form: Form, mut bytes: &[u8]) -> Option<Part> {
    let mut parser = RequestParser::new();
    let limits = Limits { max_bulk: bytes.len(), ..Limits::default() };
    let mut requests = SmallVec::<OwnedArgs, 1>::new();
    let mut commands = Vec::new();
    while !bytes.is_empty() {
        let consumed = parser.parse(bytes, &limits).ok()??.consumed;
        let args = parser.args(bytes);
        commands.push(table::find(args).ok()?.command);
        requests.push(args.into());
        bytes = &bytes[consumed..];
    }
    let blocks = form == Form::Single && commands.first()?.needs_attempts(requests[0].as_args());
    Some(Part {
        target: Target::Partition(0),
        requests,
        form: if blocks { Form::Blocking(0) } else { form },
        is_repeatable: commands.iter().all(|command| only_reads(command)),
        is_recorded: false,
        places: Vec::new(),
    })
}
