//! Turns a command of a transaction into work for the nodes of its keys, and their results into its reply.
//!
//! Most commands go to one node as they are. Those that Redis defines key by key (MGET, DEL, ...) are split, and those
//! on the whole keyspace go to all nodes. The rest run here, on copies of what they use (`copies.rs`).

use super::mirror::{MIRROR, runs_on_copy};
use super::{Abort, Attempt, Shares, Slot, Way};
use crate::cluster::metadata::NodeId;
use crate::config::{id, notify};
use crate::engine::client::Waiting;
use crate::engine::error::CmdError;
use crate::engine::place::merge::{self, Scanned};
use crate::engine::place::rounds::{Conclude, DELAY, DISAGREED, Nodes, Rounds};
use crate::engine::scan;
use crate::engine::table::Row;
use crate::engine::table::command::{Merge, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{self, reach};
use crate::engine::table::spec;
use crate::engine::table::uses::has_unnamed_keys;
use crate::state::keyspace::partition::{PartitionSet, partition_of};
use crate::state::search::Owner;
use crate::state::transaction::{Call, Expect, Output, Work};
use crate::transaction::plan::certain_uses;
use shoal_protocol::resp::{Args, OwnedArgs, Proto};

/// The COUNT of a SCAN's steps grows no further than this, as a script must be able to `unpack` a page.
const MAX_SCAN_COUNT: usize = 2048;

/// A command of a transaction.
#[derive(Clone, Copy)]
pub(in crate::transaction) struct Request<'a> {
    pub(crate) row: &'static Row,
    pub(crate) args: Args<'a>,
    pub(crate) db: usize,
    pub(crate) proto: Proto,
    pub(crate) expect: Expect,
    pub(crate) in_script: bool,
    /// Whether it is refused by a node that is out of memory.
    pub(crate) needs_memory: bool,
    /// What it does if it would block.
    pub(crate) waiting: Waiting,
}

impl Request<'_> {
    /// Whether it is a write command.
    pub(super) fn writes(&self) -> bool {
        self.row.command.flags.has(flag::WRITE)
    }
}

/// The reply to a command, and how long that has run.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(in crate::transaction) struct Reply {
    #[serde(with = "serde_bytes")]
    pub(crate) bytes: Vec<u8>,
    pub(crate) nanos: u64,
}

/// A reply that may have yet to arrive.
pub(in crate::transaction) enum Pending {
    Ready(Reply),
    /// The reply of one node.
    Sent(Slot),
    /// The replies of several nodes, each with the positions that its keys have in the command.
    Split(Merge, Proto, Vec<(Slot, Vec<usize>)>),
    /// The reply of a postponed command, by its index.
    Postponed(usize),
    /// No reply will come, as a script has gone on without it.
    Unwanted,
}

impl Pending {
    /// The reply with these `bytes`, which no node has to be asked for.
    pub(in crate::transaction) fn of(bytes: Vec<u8>) -> Pending {
        Pending::Ready(Reply { bytes, nanos: 0 })
    }

    /// Whether the reply, or a part of it, comes from `node`.
    pub(in crate::transaction) fn awaits(&self, node: NodeId) -> bool {
        match self {
            Pending::Sent(slot) => slot.node == node,
            Pending::Split(_, _, slots) => slots.iter().any(|(slot, _)| slot.node == node),
            Pending::Ready(_) | Pending::Postponed(_) | Pending::Unwanted => false,
        }
    }
}

impl Attempt {
    /// All partitions that a request may use.
    pub(in crate::transaction) fn reach(&self, row: &Row, args: Args, db: usize) -> PartitionSet {
        reach(&self.sharding, db, self.state().keyspace.databases(), row.command, args)
    }

    /// Submits a command with keys. It runs after all that were submitted before.
    pub(in crate::transaction) async fn submit(&mut self, request: Request<'_>) -> Result<Pending, Abort> {
        match self.dispatch(request).await? {
            Some(pending) => Ok(pending),
            None => Box::pin(self.run_on_copies(request)).await,
        }
    }

    /// Asks for the locks of a command, and queues it for the nodes of its keys; `None` if it has to run on copies
    /// instead.
    pub(super) async fn dispatch(&mut self, mut request: Request<'_>) -> Result<Option<Pending>, Abort> {
        let command = request.row.command;
        let args = request.args;
        self.flush_if_full().await?;
        let locks = certain_uses(
            self.state(),
            &self.sharding,
            request.db,
            (command, args),
            request.waiting != Waiting::Denied,
        );
        if let Some(declared) = self.declared.as_ref().filter(|_| request.in_script)
            && locks.iter().any(|lock| declared.mode_of(*lock).is_none())
        {
            return Err(Abort::Unplanned);
        }
        if self.mirror.is_some() && !runs_on_copy(command) {
            self.leave_mirror(locks.iter().map(|lock| lock.partition).collect())?;
        }
        let mut shares = self.enlist(&locks).await?;
        if let [(MIRROR, _)] = *shares {
            // A reply from the mirror costs no round trip, so there is no need to guess it.
            request.expect = Expect::Reply;
        }
        self.note_accesses(&request);
        self.track(&request);
        self.used.note(request.db, command, args);
        self.messages.note_command(&self.sharding, request.db, command, args);
        if shares.is_empty() {
            // The arguments name no key. Run the command here to get its error.
            let me = self.state().cluster.me();
            shares.push((me, PartitionSet::default()));
            self.nodes.entry(me).or_default();
        }
        let has_key_patterns =
            self.sharding.home(request.db).is_none() && command.keys.iter().any(|spec| spec.is_open(args));
        if has_key_patterns || needs::moves_keys(&self.sharding, command, args) {
            return Ok(None);
        }
        let pending = match (command.spread, &*shares) {
            (Spread::Partitions(merge), _) if let Some(conclude) = command.inspect.conclude => {
                Box::pin(self.run_in_rounds(request, (merge, conclude), &shares)).await
            }
            (_, [(node, share)]) if request.waiting == Waiting::Denied => {
                let slot = self.call(*node, *share, &request, args.into());
                Ok(if request.expect == Expect::Reply { Pending::Sent(slot) } else { Pending::Unwanted })
            }
            (Spread::Keys(stride, merge), _) if (args.len() - 1).is_multiple_of(stride) => {
                Ok(self.split(request, stride, merge, &shares))
            }
            (Spread::Partitions(merge), _) => self.call_all(request, merge, &shares).await,
            (Spread::Cursor, _) => Box::pin(self.scan(request, &shares)).await,
            _ => return Ok(None),
        };
        pending.map(Some)
    }

    /// Queues a command for `node`, where it may use these `partitions`.
    fn call(&mut self, node: NodeId, partitions: PartitionSet, request: &Request, args: OwnedArgs) -> Slot {
        // A read that may raise a `keymiss` event counts as a change, as events are published only at the commit.
        let notifies_misses = self.state().config.int(id::NOTIFY_KEYSPACE_EVENTS) & notify::KEY_MISS != 0;
        self.fetched.forget(partitions);
        self.note_demands(node, partitions, request.needs_memory, request.writes());
        if notifies_misses || request.row.command.may_change() {
            self.enlisted(node).changing.extend(&partitions);
        }
        if request.row.command.may_change() {
            self.messages.note_boundary(partitions);
            self.changes_whole |= has_unnamed_keys(request.row.command, request.args);
        }
        let resp3 = request.proto == Proto::Resp3;
        let Request { db, in_script, expect, .. } = *request;
        let call = Call { db, args, resp3, in_script, expect };
        match partitions.iter().next() {
            Some(partition) if self.way == Way::Ordered => self.queue(node, Work::Defer(partition, call)),
            _ => self.queue(node, Work::Call(call)),
        }
    }

    /// Notes whether the next step on `node` needs memory or writes, for either of which the node may refuse it. The
    /// work concerns these `partitions`.
    pub(super) fn note_demands(
        &mut self,
        node: NodeId,
        partitions: PartitionSet,
        needs_memory: bool,
        writes: bool,
    ) {
        let member = self.enlisted(node);
        member.needs_memory |= needs_memory;
        member.writes |= writes;
        if node == MIRROR
            && needs_memory
            && let Some(mirror) = &mut self.mirror
        {
            mirror.growing.extend(&partitions);
        }
    }

    /// Splits a command with `stride` arguments per key by the nodes of its keys.
    fn split(&mut self, request: Request, stride: usize, merge: Merge, shares: &Shares) -> Pending {
        let part = |(node, share): &(NodeId, PartitionSet)| {
            (*node, *share, request.args.first(1).into(), Vec::new())
        };
        let mut parts: Vec<(NodeId, PartitionSet, OwnedArgs, Vec<usize>)> = shares.iter().map(part).collect();
        let (per_key, common) = spec::own_and_common(request.row.command.keys, request.args);
        for (place, at) in (1..per_key.len()).step_by(stride).enumerate() {
            let partition = self.sharding.partition_of(request.db, &request.args[at]);
            let found = parts.iter_mut().find(|(_, share, ..)| share.contains(partition));
            let (_, _, args, places) = found.expect("all keys were enlisted");
            for arg in request.args.from(at).first(stride).iter() {
                args.push(arg);
            }
            places.push(place);
        }
        for arg in common {
            for (_, _, args, _) in &mut parts {
                args.push(arg);
            }
        }
        self.call_each(request, merge, parts)
    }

    /// Has each node run a command for its share of the partitions.
    async fn call_all(
        &mut self,
        request: Request<'_>,
        merge: Merge,
        shares: &Shares,
    ) -> Result<Pending, Abort> {
        // No node begins unless all can.
        self.lock_all().await?;
        let parts = shares.iter().map(|(node, share)| (*node, *share, request.args.into(), Vec::new()));
        if !request.writes() || shares.len() == 1 {
            return Ok(self.call_each(request, merge, parts.collect()));
        }
        // Each node decides for its own keys whether the command is allowed, so a write stands only if they agree.
        let pending = self.call_each(Request { expect: Expect::Reply, ..request }, merge, parts.collect());
        self.flush(|node| pending.awaits(node)).await?;
        let Pending::Split(_, _, slots) = &pending else { unreachable!("a reply is expected") };
        let errors = Vec::from_iter(slots.iter().filter_map(|(slot, _)| self.error_in(*slot)));
        match errors.first() {
            Some(error) if errors.len() < slots.len() => Err(self.fail(error.clone())),
            _ => Ok(Pending::Ready(self.reply(pending))),
        }
    }

    /// The error that has arrived in `slot`, if any.
    fn error_in(&self, slot: Slot) -> Option<CmdError> {
        let Output::Reply { bytes, .. } = self.nodes.get(&slot.node)?.outputs.get(&slot.index)? else {
            return None;
        };
        error_of(bytes)
    }

    /// Ends the attempt with the `error` of a write that is half done.
    fn fail(&mut self, error: CmdError) -> Abort {
        self.failure = Some(error);
        Abort::HalfDone
    }

    /// [`Attempt::call_all`] for a command whose reply this node puts together, in as many rounds as that takes
    /// (`engine/place/rounds.rs`).
    async fn run_in_rounds(
        &mut self,
        request: Request<'_>,
        (merge, conclude): (Merge, Conclude),
        shares: &Shares,
    ) -> Result<Pending, Abort> {
        let origin = std::rc::Rc::clone(&self.origin);
        let mut nodes = Participants { attempt: self, request, merge, shares, nanos: 0, has_gone_on: false };
        let answer = nodes.ask(request.args).await?;
        let state = &origin.net.worker().state;
        let mut changes = origin.changes.take();
        if let Some(decider) = shares.iter().find_map(|(_, share)| share.iter().next()) {
            changes.belong_to(Owner { id: nodes.attempt.id, decider });
        }
        let rounds = Rounds { state, db: request.db, proto: request.proto, conclude, changes: &mut changes };
        let reply = rounds.lead(&mut nodes, request.args, answer).await;
        nodes.attempt.has_changed_indexes = changes.owner().is_some();
        let is_unconfirmed = changes.is_unconfirmed;
        origin.changes.set(changes);
        let reply = Reply { bytes: reply?, nanos: nodes.nanos };
        // A flush removes its keys in the first round, and the drop of an index in the second.
        let may_be_half_done =
            request.writes() && (reply.bytes == DISAGREED.to_reply() || nodes.has_gone_on && !is_unconfirmed);
        match error_of(&reply.bytes).filter(|_| may_be_half_done) {
            Some(error) => Err(self.fail(error)),
            None => Ok(Pending::Ready(reply)),
        }
    }

    /// Queues the `parts` of a split command. Each has its node, partitions and arguments, and the positions of its
    /// keys.
    fn call_each(
        &mut self,
        request: Request,
        merge: Merge,
        parts: Vec<(NodeId, PartitionSet, OwnedArgs, Vec<usize>)>,
    ) -> Pending {
        // Replies are merged in RESP2.
        let per_node = Request { proto: Proto::Resp2, ..request };
        let slots = parts
            .into_iter()
            .map(|(node, share, args, places)| (self.call(node, share, &per_node, args), places));
        let slots = slots.collect();
        if request.expect == Expect::Reply {
            Pending::Split(merge, request.proto, slots)
        } else {
            Pending::Unwanted
        }
    }

    /// SCAN: goes from node to node until it has found as many keys as it asks for. Each step may be a round trip, and
    /// all keys are locked meanwhile. So COUNT doubles with each step, also across the calls of a script's loop.
    async fn scan(&mut self, request: Request<'_>, shares: &Shares) -> Result<Pending, Abort> {
        let per_node = Request { proto: Proto::Resp2, expect: Expect::Reply, ..request };
        let mut scanned = Scanned::default();
        let mut args = OwnedArgs::from(request.args);
        let cursor = scan::cursor(&request.args[1]).ok();
        let mut partition = cursor.map_or(0, |cursor| scan::partition_at(cursor).unwrap_or(u8::MAX));
        if cursor == Some(0) {
            self.min_scan_count = 0;
        }
        loop {
            let (node, share) =
                *shares.iter().find(|(_, share)| share.contains(partition)).unwrap_or(&shares[0]);
            let mut count = scan::count(request.args);
            if request.row.is(Fact::RepeatsCount) {
                if self.min_scan_count > count {
                    count = self.min_scan_count;
                    args.push(b"COUNT");
                    args.push(itoa::Buffer::new().format(count).as_bytes());
                }
                self.min_scan_count = count.saturating_mul(2).min(MAX_SCAN_COUNT);
            }
            let pending = Pending::Sent(self.call(node, share, &per_node, args));
            let reply = self.wait_for(pending).await?;
            if !scanned.add(&reply.bytes) {
                return Ok(Pending::Ready(reply));
            }
            // A step with the maximum COUNT ends the call. The exception is one that stopped at another node's
            // partition, as it may have seen only a few keys.
            match scanned.next_cursor(request.args).and_then(|cursor| scan::continued(request.args, cursor)) {
                Some((next_partition, next_args))
                    if count != MAX_SCAN_COUNT || !share.contains(next_partition) =>
                {
                    partition = next_partition;
                    args = next_args;
                }
                _ => return Ok(Pending::of(scanned.reply(request.proto))),
            }
        }
    }

    /// Records for client-side caching which keys a command is about to read. The nodes of the keys record this node as
    /// their reader.
    fn track(&self, request: &Request) {
        let command = request.row.command;
        let state = self.state();
        let Some(tracker) = &self.origin.tracker else { return };
        if !command.flags.has(flag::READONLY) {
            return;
        }
        for spec in command.keys {
            spec.visit(request.args, &mut |at| {
                let key = &request.args[at];
                let home = self.sharding.partition_of(request.db, key);
                let number = if self.is_here(home) { home } else { partition_of(key) };
                let mut partition = state.keyspace.enter(number);
                state.tracking.remember(&mut partition, key, tracker.reader());
            });
        }
    }

    /// Sends what is needed for a reply, and returns it.
    pub(in crate::transaction) async fn wait_for(&mut self, pending: Pending) -> Result<Reply, Abort> {
        if matches!(pending, Pending::Sent(_) | Pending::Split(..)) {
            self.flush(|node| pending.awaits(node)).await?;
        }
        Ok(self.reply(pending))
    }

    /// Takes the reply of a command whose work has been done.
    pub(in crate::transaction) fn reply(&mut self, pending: Pending) -> Reply {
        let mut take = |slot: Slot| match self.output(slot) {
            Some(Output::Reply { bytes, nanos }) => Reply { bytes, nanos },
            _ => {
                Reply { bytes: b"-ERR the reply of another node cannot be understood\r\n".to_vec(), nanos: 0 }
            }
        };
        match pending {
            Pending::Ready(reply) => reply,
            Pending::Sent(slot) => take(slot),
            Pending::Split(how, proto, slots) => {
                let replies: Vec<Reply> = slots.iter().map(|(slot, _)| take(*slot)).collect();
                let nanos = replies.iter().map(|reply| reply.nanos).sum();
                let places: Vec<&[usize]> = slots.iter().map(|(_, places)| &**places).collect();
                let answers = replies.into_iter().map(|reply| reply.bytes).collect();
                Reply { bytes: merge::merge(how, &places, proto, answers), nanos }
            }
            Pending::Postponed(index) => std::mem::take(&mut self.postponed_replies[index]),
            Pending::Unwanted => Reply::default(),
        }
    }
}

/// The error that `reply` is, if any.
fn error_of(reply: &[u8]) -> Option<CmdError> {
    Some(CmdError::quoting(&[reply.strip_prefix(b"-")?.trim_ascii_end()]))
}

/// The nodes that a request in rounds is sent to, and for how long they have run it.
struct Participants<'a> {
    attempt: &'a mut Attempt,
    request: Request<'a>,
    merge: Merge,
    shares: &'a Shares,
    nanos: u64,
    /// Whether they have got a request other than the client's.
    has_gone_on: bool,
}

impl Nodes for Participants<'_> {
    type Abort = Abort;

    async fn ask(&mut self, args: Args<'_>) -> Result<Vec<u8>, Abort> {
        self.has_gone_on |= args.iter().ne(self.request.args.iter());
        let request = Request { args, expect: Expect::Reply, ..self.request };
        let pending = self.attempt.call_all(request, self.merge, self.shares).await?;
        let reply = self.attempt.wait_for(pending).await?;
        self.nanos += reply.nanos;
        Ok(reply.bytes)
    }

    async fn pause(&self) {
        self.attempt.net().sleep(DELAY).await;
    }

    async fn give_way(&self) {
        self.attempt.net().sleep(std::time::Duration::ZERO).await;
    }
}
