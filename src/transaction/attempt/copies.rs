//! Commands that need values of several nodes, such as SUNIONSTORE, RENAME or LMOVE. The coordinator runs the command's
//! own function on scratch copies of its keys, under the rules of their caches, and has the effects applied to the real
//! keys. Only the part of a value that the command uses is fetched (`operands.rs`).
//!
//! Invariant: an excerpt is never stored in place of its value.

use super::operands::Operands;
use super::{Abort, Attempt, Pending, Reply, Request, Slot};
use crate::cluster::metadata::NodeId;
use crate::command::stream::read;
use crate::engine::client::Client;
use crate::engine::keys::{Fetched, Lacking, Routed};
use crate::engine::replay::{Replayer, ahead};
use crate::engine::run;
use crate::engine::run::ahead::moving::Move;
use crate::engine::table::needs::other_database;
use crate::engine::table::spec::Usage;
use crate::engine::table::uses::read_mode;
use crate::memory::{self, Copies, Permit};
use crate::state::keyspace::ScratchPartitions;
use crate::state::keyspace::events::recording;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet};
use crate::state::replication::Replication;
use crate::state::transaction::{
    Ask, CopiedKeys, Event, Mode, Output, PartitionChange, Use, Values, Wanted, Work,
};
use crate::store::db::Shelf;
use crate::store::hasher::hash;
use crate::store::partial::{self, Outline, Part};
use crate::transaction::ask;
use shoal_protocol::resp::{self, Args};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// After a command that ran for this long, in ns, other nodes may have closed their links to this worker.
const LINKS_AT_RISK_NS: u64 = 1_000_000_000;
/// Estimated memory of a decoded collection of short members, per byte of its encoding.
const DECODED_PER_BYTE: usize = 4;

/// The result of a run on copies.
struct Ran {
    /// The reply of the command, followed by those of its repeats.
    replies: Vec<Reply>,
    changes: BTreeMap<u8, PartitionChange>,
    /// The keys and parts of values that the command needed and did not have.
    lacking: Lacking,
    /// Whether the changes may overwrite a whole value with an excerpt of it. They must then be discarded.
    stores_excerpt: bool,
}

/// What has been fetched from one partition.
struct Copied {
    wanted: Wanted,
    keys: Rc<CopiedKeys>,
    outlines: Vec<(Vec<u8>, Outline)>,
}

impl Request<'_> {
    /// Whether the command removes data from `key`.
    fn takes_from(&self, key: &[u8]) -> bool {
        let mut is_source = false;
        for spec in self.row.command.keys.iter().filter(|spec| spec.usage.contains(&Usage::Delete)) {
            spec.visit(self.args, &mut |at| is_source |= self.args[at] == *key);
        }
        is_source
    }
}

/// A command that runs on copies. If they lack something, it fetches more and runs again.
pub(super) struct OnCopies<'a> {
    pub(crate) request: Request<'a>,
    /// The arguments of the commands that follow it, and run on the same copies.
    repeats: Vec<Args<'a>>,
    pub(crate) operands: Operands<'a>,
    /// The copies that have arrived, in ascending order of their partitions.
    copies: Vec<Copied>,
    /// The copies that are on their way.
    asked: Vec<(Slot, Wanted)>,
}

impl<'a> OnCopies<'a> {
    pub(super) fn new(request: Request<'a>) -> OnCopies<'a> {
        OnCopies {
            request,
            operands: Operands::of(request),
            repeats: Vec::new(),
            copies: Vec::new(),
            asked: Vec::new(),
        }
    }

    /// Adds the `next` command to this one's run if it repeats it, as in a loop of LMOVE; false otherwise.
    pub(super) fn repeat(&mut self, next: Request<'a>) -> bool {
        // The source must be the same, as only a source may be on a full node. For SMOVE, equal operands do not prove
        // that.
        let repeats =
            next.args.get(1) == self.request.args.get(1) && self.operands.extend(&Operands::of(next));
        if repeats {
            self.repeats.push(next.args);
        }
        repeats
    }

    pub(super) fn has_asked(&self, node: NodeId) -> bool {
        self.asked.iter().any(|(slot, _)| slot.node == node)
    }

    /// Whether the whole values that are `wanted` can serve other commands too.
    fn may_share(&self, wanted: &Wanted) -> bool {
        !self.operands.reads_streams
            && self.operands.needed.patterns.is_empty()
            && !wanted.parts.values().any(Part::is_for_moving)
    }
}

impl Attempt {
    /// Runs a command on copies of its keys.
    pub(super) async fn run_on_copies(&mut self, request: Request<'_>) -> Result<Pending, Abort> {
        let mut command = OnCopies::new(request);
        loop {
            self.ask_for_operands(&mut command).await?;
            self.flush(|node| command.has_asked(node)).await?;
            if let Some(reply) = self.try_on_copies(&mut command).await?.pop() {
                return Ok(Pending::Ready(reply));
            }
        }
    }

    /// Runs a `command` whose copies have arrived, and queues its changes. Returns its reply and those of its repeats;
    /// no replies mean that it has to fetch more and run again.
    pub(super) async fn try_on_copies(&mut self, command: &mut OnCopies<'_>) -> Result<Vec<Reply>, Abort> {
        self.take_operands(command)?;
        let ran = self.decode_and_run(command).await?;
        if !ran.lacking.is_empty() {
            command.operands.add(ran.lacking)?;
            return Ok(Vec::new());
        }
        command.copies.clear();
        if ran.stores_excerpt {
            command.operands.need_whole();
            return Ok(Vec::new());
        }
        let request = command.request;
        let Ran { replies, changes, .. } = ran;
        if replies.iter().map(|reply| reply.nanos).sum::<u64>() > LINKS_AT_RISK_NS {
            self.renew_links().await;
        }
        // A command that blocks must change nothing.
        if self.would_wait.is_some() {
            return Ok(replies);
        }
        for (partition, change) in changes {
            let changed = change.keys.iter().map(|(db, key)| Use::of(partition, *db, key, Mode::Write));
            self.enlist(&Vec::from_iter(changed)).await?;
            let node = self.runner_of(partition);
            let share = PartitionSet::from_iter([partition]);
            self.fetched.forget(share);
            // A node that is out of memory still accepts a change that only removes data.
            let grows = request.needs_memory && change.keys.iter().any(|(_, key)| !request.takes_from(key));
            self.note_demands(node, share, grows, request.writes());
            self.queue(node, Work::Apply(partition, change));
        }
        Ok(replies)
    }

    /// Decodes the large copies in slices, so that other requests go on, and then runs the command.
    async fn decode_and_run(
        &mut self,
        OnCopies { request, repeats, operands, copies, .. }: &mut OnCopies<'_>,
    ) -> Result<Ran, Abort> {
        let command = request.row.command;
        let args = request.args;
        let worker = Rc::clone(self.net().worker());
        let state = &worker.state;
        // Each participant has checked that its copies fit here, but by an older figure and without knowing of the
        // others.
        let bytes: usize = copies.iter().map(|copy| copy.keys.effects.len()).sum();
        let memory = Permit::or_later(DECODED_PER_BYTE * bytes).map_err(|verdict| {
            if verdict == memory::Verdict::Wait { Abort::Paused } else { Abort::NoMemory }
        })?;
        let mut offers = Vec::new();
        let mut shelf = None;
        for Copied { keys: copy, .. } in
            copies.iter_mut().filter(|copy| copy.keys.effects.len() >= ahead::MIN_BYTES)
        {
            offers.push(Box::pin(ahead::decode_lent(state, &mut Rc::make_mut(copy).effects)).await);
            if let Some(moved) = Move::of(state, request.db, command, args)
                && shelf.is_none()
            {
                let effects = &mut Rc::make_mut(copy).effects;
                let source = (request.db, &args[1]);
                let ready = Box::pin(ahead::ready_lent(state, effects, source, moved.wants.copy)).await;
                shelf = ready.map(|ready| (copy.partition, Shelf::new(ready.into())));
            }
        }
        // The command finds its keys by this node's sharding, which must stay that of the attempt.
        let sharding_guard = state.keyspace.keep_sharding(&self.sharding).ok_or(Abort::Unserved)?;
        // The command reserves the memory that it needs itself.
        drop(memory);
        let ran = self.run_on_scratch(request, repeats, operands, copies, shelf.as_ref());
        let unused = shelf.and_then(|(_, shelf)| shelf.lock().copy.take());
        drop(unused.and_then(|unused| state.lazyfree.dispose(unused, true)));
        drop((sharding_guard, offers));
        Ok(ran)
    }

    /// The databases in which a `request` needs its keys.
    fn databases_of(&self, request: &Request) -> Vec<usize> {
        let named = request.row.command.named_databases(request.args, self.state().keyspace.databases());
        named.into_iter().map(|(_, other)| other).chain([request.db]).collect()
    }

    /// What to ask of each partition, and the locks for that.
    fn wanted(&self, request: &Request, operands: &Operands) -> (BTreeMap<u8, Wanted>, Vec<Use>) {
        let Request { row, args, db, .. } = *request;
        let needed = &operands.needed;
        let mut by_partition: BTreeMap<u8, Wanted> = BTreeMap::new();
        let keys = needed.keys.iter().map(|key| (db, &**key)).chain(other_database(row.command, args));
        let mut locks = Vec::new();
        for (db, key) in keys {
            let partition = self.sharding.partition_of(db, key);
            let wanted = by_partition.entry(partition).or_default();
            wanted.keys.push(key.to_vec());
            wanted.parts.extend(operands.part_of(key).map(|part| (key.to_vec(), part.clone())));
            locks.push(Use::of(partition, db, key, read_mode(self.state(), db)));
        }
        for pattern in &needed.patterns {
            let partitions = self.reach(row, args, db);
            locks.extend(partitions.iter().map(Use::whole));
            for partition in partitions.iter() {
                by_partition.entry(partition).or_default().patterns.push(pattern.to_vec());
            }
        }
        for (partition, wanted) in &mut by_partition {
            wanted.partition = *partition;
            wanted.reads.db = db;
            wanted.reads.no_touch = self.origin.caller.no_touch;
        }
        (by_partition, locks)
    }

    /// Queues requests for the copies that `command` needs. Those of an earlier run are used again if they suffice.
    pub(super) async fn ask_for_operands(&mut self, command: &mut OnCopies<'_>) -> Result<(), Abort> {
        let request = &command.request;
        let operands = &command.operands;
        let Request { args, db, .. } = *request;
        let needed = &operands.needed;
        let reads = if operands.reads_streams {
            read::by_partition(args, |key| self.sharding.partition_of(db, key))
        } else {
            None
        };
        // Each partition is sent the options and the patterns, which are encoded and decoded on their way.
        let options: usize = reads.iter().flat_map(BTreeMap::values).flatten().map(|word| word.len()).sum();
        let patterns: usize =
            needed.patterns.iter().map(|pattern| pattern.len() + size_of::<Vec<u8>>()).sum();
        if !memory::fits(Copies::Message, options + PARTITIONS * patterns) {
            return Err(Abort::NoMemory);
        }
        let (by_partition, locks) = self.wanted(request, operands);
        let dbs = self.databases_of(request);
        self.enlist(&locks).await?;
        let mut earlier = std::mem::take(&mut command.copies).into_iter().peekable();
        for (partition, wanted) in by_partition {
            let mut before = earlier.next_if(|copy| copy.keys.partition == partition);
            if let Some(copy) = before.take_if(|copy| copy.wanted == wanted) {
                command.copies.push(copy);
                continue;
            }
            // Asking for an excerpt costs less than decoding a large value again.
            let needs_whole_value = wanted.parts.len() < wanted.keys.len();
            if command.may_share(&wanted)
                && let Some(keys) = self.fetched.find(&wanted, &dbs)
                && (needs_whole_value || keys.effects.len() <= partial::SMALL_BYTES * wanted.keys.len())
            {
                command.copies.push(Copied { wanted, keys, outlines: Vec::new() });
                continue;
            }
            let values = match reads.as_ref().and_then(|reads| reads.get(&partition)) {
                Some(words) => Values::Read(words.iter().map(|word| word.to_vec()).collect()),
                None if wanted.parts.is_empty() => Values::Whole,
                None => Values::Excerpts,
            };
            let mut sent = wanted.clone();
            // Fetching the same keys again for one command must not count as another access.
            sent.reads.no_touch |= before.is_some_and(|copy| copy.wanted.keys == wanted.keys);
            let work = Work::Copy { wanted: sent, values, dbs: dbs.clone() };
            command.asked.push((self.queue(self.runner_of(partition), work), wanted));
        }
        Ok(())
    }

    /// Takes the copies that `command` has asked for.
    fn take_operands(&mut self, command: &mut OnCopies) -> Result<(), Abort> {
        let dbs = self.databases_of(&command.request);
        for (slot, wanted) in std::mem::take(&mut command.asked) {
            let (keys, outlines) = match self.output(slot) {
                Some(Output::Copies(keys)) => (Rc::new(keys), None),
                Some(Output::Outlined(keys, outlines)) => (Rc::new(keys), Some(outlines)),
                _ => return Err(Abort::Unserved),
            };
            if outlines.is_none() && command.may_share(&wanted) {
                self.fetched.keep(wanted.keys.clone(), &dbs, &keys);
            }
            command.copies.push(Copied { wanted, keys, outlines: outlines.unwrap_or_default() });
        }
        command.copies.sort_unstable_by_key(|copy| copy.keys.partition);
        Ok(())
    }

    /// Loads the `copies` into scratch partitions, and runs the command and its `repeats` there. `shelf` holds the
    /// value of the first key, if that was prepared ahead for a move, with the number of its partition.
    fn run_on_scratch(
        &mut self,
        request: &Request,
        repeats: &[Args],
        operands: &Operands,
        copies: &[Copied],
        shelf: Option<&(u8, Shelf)>,
    ) -> Ran {
        let now_ms = self.time.fix();
        let worker = self.origin.net.worker();
        let state = &*worker.state;
        let stats = worker.stats();
        let mut began_ns = worker.state.cluster.now_ns();
        // There must be at least one partition to look into.
        let numbers = copies.iter().map(|copy| copy.keys.partition).chain(copies.is_empty().then_some(0));
        let scratch = ScratchPartitions::new(numbers, state.keyspace.max_databases());
        let mut replayer = Replayer::new(state);
        let mut fetched = Fetched::new(&operands.needed);
        fetched.named = operands.named_by_samples();
        for Copied { keys: copy, outlines, .. } in copies {
            fetched.outlines.extend(outlines.iter().cloned());
            if let Some(guard) = scratch.enter_one(copy.partition) {
                let loaded = replayer.apply(state, stats, copy.partition, guard, &copy.effects);
                debug_assert!(loaded.is_ok(), "a participant sends valid effects");
            }
        }
        if let Some((number, shelf)) = shelf
            && let Some(mut copy) = scratch.enter_one(*number)
        {
            copy.dbs[request.db].list_shelf(hash(&request.args[1]), &request.args[1], shelf, 0);
        }
        // Only what the command changes from here on is recorded.
        for (_, mut copy) in scratch.enter() {
            copy.replication = Some(Box::new(Replication::scratch()));
        }
        let mut client = Client::for_participant(state, self.id.node, &self.origin.caller);
        client.user = Arc::clone(&self.origin.user);
        client.db = request.db;
        client.request.in_script = request.in_script;
        client.request.waiting = request.waiting;
        let mut out = resp::Output::new(request.proto);
        let mut replies = Vec::new();
        let cache = stats.cache(request.db);
        let counts =
            [&stats.hits, &stats.misses, &stats.expired, &cache.hits, &cache.misses, &cache.expiries]
                .map(|count| (count, count.get()));
        let ((held, fetched), events) = worker.with_site(&mut client, &mut out, |context| {
            let mut keys = context.keys(scratch.enter(), Routed::new()).copied(fetched);
            keys.set_time(now_ms);
            keys.run_in(self.id);
            recording(|| {
                for args in [request.args].iter().chain(repeats) {
                    let _written = run::execute(context, request.row, *args, &mut keys);
                    keys.forget_routed();
                    let now_ns = state.cluster.now_ns();
                    replies.push(Reply { bytes: context.out.take_bytes(), nanos: now_ns - began_ns });
                    began_ns = now_ns;
                }
                keys.into_copies()
            })
        });
        let mut changes = BTreeMap::new();
        let mut stores_excerpt = false;
        let empty = PartitionChange { client: self.origin.caller.client, ..PartitionChange::default() };
        let has_large = copies.iter().any(|copy| copy.keys.effects.len() >= ahead::MIN_BYTES);
        for (number, mut copy) in held {
            let Some(replication) = copy.replication.take() else { continue };
            let has_put = replication.has_put;
            let (effects, keys) = replication.into_effects();
            stores_excerpt |= has_put
                && keys
                    .iter()
                    .any(|(_, key)| operands.may_store_excerpt(key, fetched.outlines.contains_key(key)));
            // Freeing a large collection here would hold up the worker.
            if has_large || effects.len() >= ahead::MIN_BYTES {
                copy.empty(&state.lazyfree);
            }
            if !effects.is_empty() {
                changes.insert(number, PartitionChange { effects, keys, ..empty.clone() });
            }
        }
        let lacking = fetched.into_lacking();
        let is_final = !stores_excerpt && lacking.is_empty();
        if !is_final {
            // The command will run again, and only its last run counts in the statistics.
            for (count, before) in counts {
                count.lower_to(before);
            }
        } else {
            self.messages.note_events(&self.sharding, &events);
        }
        // A miss is an event without a change.
        for event in events {
            let number = self.sharding.partition_of(event.db, &event.key);
            changes.entry(number).or_insert_with(|| empty.clone()).events.push(event);
        }
        if is_final && self.messages.boundaries.is_some() {
            changes.values_mut().for_each(|change| change.events.push(Event::boundary()));
            self.messages.note_boundary(changes.keys().copied().collect());
        }
        self.would_wait = client.request.would_wait.take();
        Ran { replies, changes, lacking, stores_excerpt }
    }

    /// Sends an empty message to each participant. That uncovers the links that were closed while this worker was busy,
    /// so that the next step opens new ones.
    async fn renew_links(&self) {
        for node in self.nodes.keys() {
            ask(self.net(), *node, Ask::Release { id: self.id, partitions: Vec::new() }).await;
        }
    }
}
