//! Schedules the catch-ups of this node's replicas (`state/replication/catch_up.rs`).
//!
//! A node is asked about all its copies in one batch, so a short absence takes a few round trips in all. Comparisons take memory, so
//! only a few run at a time. Parts are sent at the [pace](super::pace) of their lane: first for the copies that lack little, and then
//! for one full sync after the other.

use super::room::is_last_copy;
use super::{ACK_TIMEOUT_NS, Action, Finished, Reconciler};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::ordered::{ColdSort, VecMap, VecSet};
use crate::state::State;
use crate::state::cluster::syncs::Left;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Role;
use crate::state::replication::catch_up::{Answer, Answers, CatchUp, Query};

/// How many copies of one node are compared at a time. They share their round trips.
const COMPARISONS_PER_NODE: usize = 8;
/// The most slices of checksum work that one [`Reconciler::look`] does for each node. New maps wait meanwhile.
const SLICES_PER_LOOK: usize = 32;
/// The same for a partition whose clients wait for it.
const UNSERVED_SLICES_PER_LOOK: usize = 128;
/// The size of a batch of queries. That is several times the largest query, and half of what a link takes.
const MAX_BATCH_BYTES: usize = 512 << 10;

/// The batches of queries to other nodes.
#[derive(Default)]
pub(super) struct Queries {
    in_flight: VecSet<NodeId>,
    /// Since when all batches to a node have failed.
    failing_since_ns: VecMap<NodeId, u64>,
}

/// A catch-up that is under way. Tasks are worked on in the derived order, so the order of the fields sets their priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Task {
    is_full: bool,
    /// False while the partition's promotion waits for this catch-up.
    is_served: bool,
    /// False once the catch-up is comparing or sending.
    awaits_turn: bool,
    /// The partition's rank by urgency.
    rank: usize,
    number: u8,
    needs_comparison: bool,
}

impl Reconciler {
    /// Attaches the joining nodes of a partition, and records those that have caught up. `finished` has the copies that had caught
    /// up at the last call; they still count if they are still attached.
    pub(super) fn attach_joining(
        &mut self,
        state: &State,
        map: &Metadata,
        number: u8,
        now_ns: u64,
        finished: &Finished,
    ) {
        let assignment = &map.partitions[usize::from(number)];
        for node in &assignment.joining {
            let copy = (number, assignment.period(), *node);
            let stream = self.stream(state, *node, now_ns);
            // A script may hold the partition for long, and waiting would hold up the work on all others.
            let Some(mut partition) = state.keyspace.enter_unless_scripted(number) else { continue };
            if stream.is_broken()
                || self.check_shortage(&mut partition, number, *node, is_last_copy(map, assignment))
            {
                continue;
            }
            let Some(replication) = &mut partition.replication else { continue };
            if replication.role != Role::Primary || replication.epoch != assignment.epoch {
                continue;
            }
            match replication.replica(*node) {
                // From now on replies wait for this replica, so it may be counted as in sync.
                Some(replica)
                    if replica.has_caught_up() || (replica.in_sync && finished.contains_key(&copy)) =>
                {
                    replica.count_in_sync();
                    self.reported.insert(copy);
                    self.finished.insert(copy, finished.get(&copy).map_or(now_ns, |since_ns| *since_ns));
                }
                Some(_) => {}
                None => {
                    debug_assert!(
                        !self.reported.contains(&copy),
                        "a promotion attaches the replicas that may count as in sync"
                    );
                    replication.attach_to_catch_up(number, stream, assignment.given_up, map.version);
                }
            }
        }
    }

    /// Takes the next steps of all catch-ups in the partitions that are `led` here, the most urgent first.
    pub(super) fn continue_catch_ups(
        &mut self,
        state: &State,
        map: &Metadata,
        led: impl Iterator<Item = u8>,
        now_ns: u64,
    ) {
        let mut all = VecMap::<NodeId, Vec<Task>>::new();
        for (rank, number) in led.enumerate() {
            let is_served = !self.promoting.contains_key(&number);
            if is_served && map.partitions[usize::from(number)].joining.is_empty() {
                continue;
            }
            let Some(mut partition) = state.keyspace.enter_unless_scripted(number) else { continue };
            let Partition { replication, dbs, .. } = &mut *partition;
            for replica in replication.iter_mut().flat_map(|own| &mut own.replicas) {
                let Some(catch_up) = &mut replica.catch_up else { continue };
                if replica.stream.is_broken() {
                    continue;
                }
                catch_up.bound_memory(dbs, &state.lazyfree);
                let awaits_turn = !catch_up.is_comparing() && !catch_up.has_begun();
                let task = Task {
                    is_full: catch_up.cause().is_some(),
                    awaits_turn,
                    is_served,
                    rank,
                    number,
                    needs_comparison: catch_up.needs_comparison(),
                };
                all.entry(replica.stream.node).or_default().push(task);
            }
        }
        self.queries.failing_since_ns.retain(|node, _| all.contains_key(node));
        let mut left = VecMap::new();
        for (node, mut tasks) in all {
            tasks.cold_sort();
            compare(state, node, &tasks, self.pace.part());
            // A promotion sends its parts itself, as fast as it can.
            for task in tasks.iter().filter(|task| task.is_served) {
                let is_last = is_last_copy(map, &map.partitions[usize::from(task.number)]);
                let is_done = self.send_parts(state, task.number, node, is_last, now_ns);
                // Full syncs run one after the other.
                if !is_done && task.is_full {
                    break;
                }
            }
            self.ask(state, node, &tasks);
            if let Some(left_for_node) = left_to_do(state, node, &tasks) {
                left.insert(node, left_for_node);
            }
        }
        self.is_catching_up = !left.is_empty();
        state.cluster.syncs.lock().left = left;
    }

    /// Sends `node` as many parts of a partition as the pace allows; returns whether the last one has been sent.
    /// `is_last_copy` says that the new copy is about to be the partition's only one.
    fn send_parts(
        &mut self,
        state: &State,
        number: u8,
        node: NodeId,
        is_last_copy: bool,
        now_ns: u64,
    ) -> bool {
        while let Some(mut partition) = state.keyspace.enter_unless_scripted(number) {
            let Some(catch_up) = partition.catch_up(node) else { return true };
            let Some(pace) = self.streams.get_mut(&node).and_then(|progress| progress.pace_of(&partition))
            else {
                break;
            };
            // A hand-over may have been reported because no record was in flight, so none may be sent after that.
            let is_demoting = partition.replication.as_ref().is_some_and(|own| own.role == Role::Demoting);
            if is_demoting
                || !catch_up.can_send()
                || !pace.has_room(now_ns)
                || partition.lacks_room(node, is_last_copy).is_some()
                || !partition.ask_for_rest(state.cluster.now_ns())
            {
                break;
            }
            if let Some((end, bytes @ 1..)) = send_part(state, &mut partition, number, node, pace.part()) {
                pace.sent(end, bytes, now_ns);
                self.copied_bytes += bytes as u64;
            }
        }
        false
    }

    /// Sends `node` the queries of its `tasks`, unless it has yet to answer earlier ones.
    fn ask(&mut self, state: &State, node: NodeId, tasks: &[Task]) {
        if self.queries.in_flight.contains(&node) {
            return;
        }
        let query = |task: &Task| {
            state.keyspace.enter_unless_scripted(task.number)?.replication.as_ref()?.query(task.number, node)
        };
        let fits = |bytes: &mut usize, query: Query| {
            *bytes += postcard::serialized_size(&query).unwrap_or(0);
            (*bytes <= MAX_BATCH_BYTES).then_some(query)
        };
        let queries: Vec<Query> = tasks.iter().filter_map(query).scan(0, fits).collect();
        if !queries.is_empty() {
            self.queries.in_flight.insert(node);
            self.actions.push(Action::Query { node, queries });
        }
    }

    /// Takes the `answers` of `node` to an [`Action::Query`]; `None` if it has not answered.
    pub fn told_answers(
        &mut self,
        state: &State,
        node: NodeId,
        queries: &[Query],
        answers: Option<Answers>,
        now_ns: u64,
    ) -> Vec<Action> {
        self.queries.in_flight.remove(&node);
        let Some(answers) = answers else {
            let since_ns = *self.queries.failing_since_ns.entry(node).or_insert(now_ns);
            if state.cluster.has_timed_out(
                node,
                since_ns + state.cluster.stretched_ns(ACK_TIMEOUT_NS),
                now_ns,
            ) && let Some(progress) = self.streams.get(&node)
            {
                tracing::warn!("node {} does not say what its copies lack", state.cluster.map().name(node));
                progress.stream.break_off();
            }
            return Vec::new();
        };
        self.queries.failing_since_ns.remove(&node);
        let bytes = postcard::serialized_size(&(queries, &answers)).unwrap_or(0) as u64;
        state.cluster.syncs.lock().bytes += bytes;
        if answers.all.iter().all(|answer| *answer == Answer::Later) {
            return Vec::new();
        }
        self.copied_bytes += bytes;
        for (query, answer) in queries.iter().zip(answers.all) {
            if let Some(mut partition) = state.keyspace.enter_unless_scripted(query.partition) {
                partition.take_answer(node, answers.abilities.0, query, answer);
            }
        }
        self.look(state, now_ns)
    }
}

/// What is left of these `tasks` for `node`; `None` if all are done.
fn left_to_do(state: &State, node: NodeId, tasks: &[Task]) -> Option<Left> {
    let mut left: Option<Left> = None;
    for partition in tasks.iter().filter_map(|task| state.keyspace.enter_unless_scripted(task.number)) {
        let Some(catch_up) = partition.catch_up(node) else { continue };
        let left = left.get_or_insert_default();
        left.keys += catch_up.keys_left(&partition.dbs);
        match catch_up.cause() {
            Some(cause) => left.full[cause as usize] += 1,
            None if catch_up.is_ready() => left.catching_up += 1,
            None => left.comparing += 1,
        }
    }
    left
}

/// Computes checksums for the first of the `tasks` that need a comparison with `node`. `size` is that of a part.
fn compare(state: &State, node: NodeId, tasks: &[Task], size: usize) {
    let enter = |task: &Task| {
        let partition = state.keyspace.enter_unless_scripted(task.number)?;
        partition.catch_up(node).is_some_and(CatchUp::needs_comparison).then_some(partition)
    };
    let mut slices = 0;
    for task in tasks.iter().filter(|task| task.needs_comparison).take(COMPARISONS_PER_NODE) {
        while slices < if task.is_served { SLICES_PER_LOOK } else { UNSERVED_SLICES_PER_LOOK }
            && let Some(mut partition) = enter(task)
            && partition.ask_for_rest(state.cluster.now_ns())
        {
            if partition.catch_up(node).is_some_and(CatchUp::is_waiting) {
                state.cluster.syncs.lock().comparisons += 1;
            }
            if !partition.continue_comparison(node, size) {
                break;
            }
            slices += 1;
        }
    }
}

/// Calls [`Partition::continue_catch_up`], and updates the statistics of bytes sent and catch-ups finished.
pub(super) fn send_part(
    state: &State,
    partition: &mut Partition,
    number: u8,
    node: NodeId,
    size: usize,
) -> Option<(u64, usize)> {
    let cause = partition.catch_up(node)?.cause();
    let (end, bytes) = partition.continue_catch_up(number, node, size)?;
    let mut syncs = state.cluster.syncs.lock();
    syncs.bytes += bytes as u64;
    let has_ended = partition.catch_up(node).is_none();
    if has_ended {
        match cause {
            Some(cause) => syncs.full_syncs[cause as usize] += 1,
            None => syncs.catch_ups += 1,
        }
    }
    Some((end, bytes))
}
