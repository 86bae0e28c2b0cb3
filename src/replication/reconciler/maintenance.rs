//! Maintenance of replicas: replicas that do not keep up are cut off, joining nodes get copies, and
//! partitions are handed over.

use super::pace::Urgency;
use super::room::{affordable_bytes, is_last_copy};
use super::{ACK_TIMEOUT_NS, ACK_TIMEOUT_NS_PER_BYTE, Action, Reconciler, SERVING_TIMEOUT_NS};
use crate::cluster::disks;
use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId, Outcome};
use crate::ordered::{ColdSort, VecSet};
use crate::state::State;
use crate::state::replication::{ReplicationStream, Role};

/// The longest time that a finished copy waits to be reported together with later ones, in ns. Each change of the map
/// makes every node write to its disk and visit all partitions, so one change per copy would delay clients more than
/// the copying does.
const REPORT_DELAY_NS: u64 = 1_000_000_000;
/// The longest time that a finished copy waits to be reported while copies are missing, in ns. It is short because the
/// plan assigns further copies only after the report.
const URGENT_REPORT_DELAY_NS: u64 = 200_000_000;
/// A promotion that takes longer than this is shown as waiting for a missing node, in ns.
const SLOW_PROMOTION_NS: u64 = 1_000_000_000;

/// How often completion records, notices and histories are tidied, in ns.
const TIDY_INTERVAL_NS: u64 = 500_000_000;
/// A node without commands and acknowledgements for this long is idle, in ns.
const IDLE_AFTER_NS: u64 = 1_000_000_000;

/// A lane's timeout is multiplied by this while the node acknowledges other lanes, or sends other traffic. The node is
/// alive then, and the lane may just be waiting: behind the backlog of an overloaded link, for a partition's lock, or
/// for a busy worker of a node that does not report when it is busy.
const LANE_TIMEOUT_FACTOR: u64 = 4;

/// About how many turns of its worker a new stream takes to open a link, send a record and read the answer. On an overloaded
/// primary these add up to seconds, which are not the replica's fault.
const TURNS_PER_ACK: u64 = 16;

/// How long the node of `stream` may take to acknowledge anything.
fn ack_timeout_ns(state: &State, stream: &ReplicationStream) -> u64 {
    // All lanes count, because several may share the receiving worker that is busy with a large record.
    let bytes = stream.sum_over_lanes(|lane| lane.awaited_bytes() as u64);
    let own_ns = TURNS_PER_ACK * state.cluster.busy.lag_ns();
    state.cluster.stretched_ns(ACK_TIMEOUT_NS) + bytes * ACK_TIMEOUT_NS_PER_BYTE + own_ns
}

impl Reconciler {
    /// Maintains the replicas of the partitions that this node serves. Call this whenever the map has
    /// changed, and periodically.
    pub fn look(&mut self, state: &State, now_ns: u64) -> Vec<Action> {
        let map = state.cluster.map();
        // Hints age only while the cluster is healthy: a new primary that is cut off or busy may ask for them only
        // after minutes.
        let cluster = &state.cluster;
        if cluster.has_lease() && cluster.local_map().is_all_served() && !cluster.is_any_busy(now_ns) {
            state.hints.expire(now_ns);
        } else {
            state.hints.prolong(now_ns.saturating_sub(self.looked_ns));
        }
        self.looked_ns = now_ns;
        if map.is_founded() {
            self.apply_after_leases(state, &map, now_ns);
            self.assign_deferred(state, &map, now_ns);

            let calls = state.stats.activity();
            if calls != self.calls {
                self.calls = calls;
                self.served_ns = Some(now_ns);
            }
            let mut proposals = if map.serves(self.me) { self.cut_off_down(&map) } else { Vec::new() };
            for cut in self.cut_off_stuck(state, &map, now_ns) {
                if !proposals.contains(&cut) {
                    proposals.push(cut);
                }
            }
            if now_ns.saturating_sub(self.tidied_ns) >= TIDY_INTERVAL_NS {
                self.tidied_ns = now_ns;
                Self::tidy_completions(state, now_ns);
                self.tidy_histories(state, &map, now_ns);
            }
            proposals.extend(self.drop_refused(state));
            proposals.extend(self.restore(state, &map, now_ns));
            let mut handed_over = Vec::new();
            let finished = std::mem::take(&mut self.finished);
            self.clear_oversized();
            self.review_kept(state, &map, now_ns);
            self.holding.follow(state, &map, self.me, self.unreplicated, &self.keeping.kept, now_ns);
            self.set_backlog_aside(state);
            let led = self.by_urgency(state, &map);
            for (_, number) in led.iter().copied() {
                let assignment = &map.partitions[usize::from(number)];
                self.promote(state, &map, number, now_ns);
                self.attach_joining(state, &map, number, now_ns, &finished);
                // A partition is not served during its hand-over, so this starts only when the change can be
                // proposed at once.
                if self.proposals.is_empty() {
                    handed_over.extend(self.demote(state, number, assignment, now_ns));
                }
            }
            self.continue_catch_ups(state, &map, led.iter().map(|(_, number)| *number), now_ns);
            if !handed_over.is_empty() {
                proposals.push(Change::Several(handed_over));
            }
            self.note_waiting(state, now_ns);
            proposals.extend(self.watch_disk(state, &map, now_ns));
            if self.proposals.is_empty() {
                let urgency = led.first().map_or(Urgency::Balancing, |(urgency, _)| *urgency);
                proposals.extend(self.report(urgency, now_ns));
                proposals.extend(self.review_memory(state, &map, now_ns));
                proposals.extend(self.report_disk(state, &map));
            }
            let asked = std::mem::take(&mut self.questions).into_iter();
            self.actions.extend(asked.map(|(node, questions)| Action::AskPositions { node, questions }));
            // Changes found while others are pending are dropped here, and found again by a later call.
            if self.proposals.is_empty() {
                self.proposals.extend(proposals);
                self.propose_next();
            }
        }
        std::mem::take(&mut self.actions)
    }

    /// Whether nothing is pending and clients have been silent for a while, so that [`Reconciler::look`] may run less
    /// often.
    pub(crate) fn is_idle(&self, state: &State) -> bool {
        let is_recent = |at_ns: u64| state.cluster.now_ns().saturating_sub(at_ns) < IDLE_AFTER_NS;
        let is_in_use = self.served_ns.is_some_and(is_recent)
            || self.streams.values().any(|progress| {
                progress.heard_ns.is_some_and(is_recent)
                    || progress.lanes.iter().any(|lane| lane.acked < lane.end)
            });
        !is_in_use
            && self.proposals.is_empty()
            && self.deferred.is_empty()
            && self.restoring.partitions.is_empty()
    }

    /// Drops the completion records and notices that nobody waits for, and notes which changes are confirmed. Busy partitions also do
    /// that as they are written.
    fn tidy_completions(state: &State, now_ns: u64) {
        for number in 0..=u8::MAX {
            let Some(mut partition) = state.keyspace.try_enter(number) else { continue };
            let is_in_use = partition.is_paused || partition.uncommitted.is_some();
            if !is_in_use {
                partition.confirm_changes();
            }
            let Some(replication) = &mut partition.replication else { continue };
            if !replication.completions.is_empty() {
                replication.completions.tidy(&state.cluster.senders(), now_ns);
            }
            if !is_in_use {
                replication.tidy_notices(number);
            }
        }
    }

    /// The partitions that this node leads, the most urgent first. Also sets the pace of each stream by the most urgent
    /// partition that is being moved through it.
    fn by_urgency(&mut self, state: &State, map: &Metadata) -> Vec<(Urgency, u8)> {
        let failing = disks::failing(map);
        let must_go = self.is_leaving || failing.contains(&self.me);
        let urgency = |assignment: &Assignment| {
            let copies = assignment.in_sync.iter().filter(|node| !failing.contains(node)).count();
            let is_urgent = must_go || copies < map.copies || is_last_copy(map, assignment);
            if assignment.is_moving() && is_urgent { Urgency::Missing } else { Urgency::Balancing }
        };
        // The role of a deferred partition may not match the map yet.
        let is_led = |(number, assignment): &(u8, &Assignment)| {
            assignment.primary() == Some(self.me)
                && !self.deferred.contains(number)
                && !self.restoring.has(*number)
        };
        let mut led: Vec<_> =
            map.numbered().filter(is_led).map(|(number, assignment)| (urgency(assignment), number)).collect();
        led.cold_sort();
        for (node, progress) in &mut self.streams {
            let all = led.iter().map(|(urgency, number)| (*urgency, &map.partitions[usize::from(*number)]));
            let mut moving = all.filter(|(_, assignment)| {
                assignment.joining.contains(node) || assignment.hand_over == Some(*node)
            });
            let urgency = moving.clone().next().map_or(Urgency::Balancing, |(urgency, _)| urgency);
            let room = progress.stream.room(moving.any(|(_, assignment)| is_last_copy(map, assignment)));
            for lane in &mut progress.lanes {
                lane.pace.set_limits(urgency, affordable_bytes(state, room));
            }
        }
        led
    }

    /// Publishes which partitions this node leads but cannot serve yet.
    fn note_waiting(&self, state: &State, now_ns: u64) {
        let slow = self
            .promoting
            .iter()
            .filter(|(_, promotion)| now_ns.saturating_sub(promotion.since_ns) > SLOW_PROMOTION_NS);
        let all = self.restoring.partitions.keys().chain(slow.map(|(number, _)| number));
        state.cluster.loads.note_waiting(all.copied().collect());
    }

    /// The change that makes finished copies count as in sync. `None` if there are none, or if the report can wait for
    /// a catch-up that is still running.
    fn report(&mut self, urgency: Urgency, now_ns: u64) -> Option<Change> {
        let first_ns = *self.finished.values().min()?;
        let delay_ns = if urgency == Urgency::Missing { URGENT_REPORT_DELAY_NS } else { REPORT_DELAY_NS };
        let can_wait = self.is_catching_up && !self.is_leaving && now_ns - first_ns < delay_ns;
        if can_wait {
            return None;
        }
        let caught_up = std::mem::take(&mut self.finished).into_keys().collect();
        Some(Change::InSync { primary: self.me, caught_up })
    }

    /// Marks streams that make no progress as broken; returns the changes that cut off their nodes.
    fn cut_off_stuck(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Vec<Change> {
        let cluster = &state.cluster;
        let me = self.me;
        let incarnation = self.incarnation;
        let serves_clients = !self.is_leaving
            && self.served_ns.is_some_and(|served_ns| now_ns - served_ns < SERVING_TIMEOUT_NS);
        let mut cuts = Vec::new();
        for (node, progress) in &mut self.streams {
            let timeout_ns = ack_timeout_ns(state, &progress.stream);
            let is_heard = progress.heard_ns.is_some_and(|at_ns| now_ns - at_ns < timeout_ns);
            let timeout_ns = if is_heard { timeout_ns * LANE_TIMEOUT_FACTOR } else { timeout_ns };
            let heard_ns = &mut progress.heard_ns;
            for (lane, progress) in progress.stream.lanes().zip(&mut progress.lanes) {
                // A node that refuses the records of one partition is not stuck.
                let acked = lane.answered();
                // Flush the records that have waited for a batch since the last call. No task may be left to ask for
                // them.
                let previous_end = std::mem::replace(&mut progress.end, lane.end());
                lane.hurry(previous_end);
                progress.pace.arrived(acked, now_ns, serves_clients);
                if lane.take_traffic() || acked != progress.acked {
                    *heard_ns = Some(now_ns);
                }
                if acked != progress.acked || acked >= lane.end() {
                    progress.acked = acked;
                    progress.since_ns = now_ns;
                } else if !lane.is_broken()
                    && cluster.has_timed_out(*node, progress.since_ns + timeout_ns, now_ns)
                {
                    let cause = if cluster.is_busy(me, now_ns) {
                        ": a worker of this node hangs"
                    } else if cluster.is_busy(*node, now_ns) {
                        ": one of its workers hangs"
                    } else {
                        ""
                    };
                    tracing::warn!("node {} no longer acknowledges replication{cause}", map.name(*node));
                    lane.break_off();
                }
            }
            let involved =
                |assignment: &Assignment| assignment.primary() == Some(me) && assignment.involves(*node);
            if progress.stream.is_broken()
                && !self.cut_off.contains(node)
                && map.partitions.iter().any(involved)
            {
                cuts.push(Change::Cut { primary: me, incarnation, replica: *node });
            }
        }
        cuts
    }

    /// The changes that cut off replicas that are down. Such a replica counts as in sync until its primary asks for
    /// this, which proves that the primary's copy is alive. A partition that is being restored waits for its replicas
    /// instead.
    fn cut_off_down(&self, map: &Metadata) -> Vec<Change> {
        let led = map.numbered().filter(|(number, assignment)| {
            assignment.primary() == Some(self.me) && !self.restoring.has(*number)
        });
        let replicas: VecSet<NodeId> =
            led.flat_map(|(_, assignment)| assignment.replicas()).copied().collect();
        let is_down = |node: &NodeId| !map.serves(*node) && !self.cut_off.contains(node);
        let cut = |replica| Change::Cut { primary: self.me, incarnation: self.incarnation, replica };
        replicas.into_iter().filter(is_down).map(cut).collect()
    }

    /// Records the outcome of cutting off `replica`. This node stops waiting for the replica only once the
    /// map says so: until then, this node may itself have been replaced without knowing, and the outcome does
    /// not tell.
    pub(super) fn note_cut(&mut self, replica: NodeId, outcome: Option<Outcome>) {
        match outcome {
            Some(Outcome::Refused(_)) | None => {}
            // The replica may have a new copy by now, which may have to be cut off as well.
            Some(_) if self.has_map_since_proposal => {}
            Some(_) => {
                self.cut_off.insert(replica);
            }
        }
    }

    /// Sends more keys of unreplicated caches before a hand-over. Returns `None` while the hand-over must wait for
    /// that, and `Some` if there is nothing to send now.
    fn move_unreplicated(
        &mut self,
        state: &State,
        number: u8,
        assignment: &Assignment,
        now_ns: u64,
    ) -> Option<()> {
        if self.unreplicated == 0 {
            return Some(());
        }
        let to = assignment.hand_over?;
        loop {
            let mut partition = state.keyspace.enter_unless_scripted(number)?;
            let replication =
                partition.replication.as_mut().filter(|replication| replication.epoch == assignment.epoch)?;
            let is_ready = replication.role == Role::Primary
                && replication.replica(to).is_some_and(|replica| replica.in_sync);
            if !is_ready || !partition.has_keys_to_move() {
                return Some(());
            }
            let pace = self.streams.get_mut(&to)?.pace_of(&partition)?;
            if !pace.has_room(now_ns) || !partition.ask_for_rest(state.cluster.now_ns()) {
                return None;
            }
            let (end, bytes) = partition.continue_move(number, to, pace.part())?;
            pace.sent(end, bytes, now_ns);
            self.copied_bytes += bytes as u64;
        }
    }

    /// Stops serving a partition that is to be handed over, between two distributed transactions, and returns
    /// the change that reports it as handed over once every entry is acknowledged.
    fn demote(&mut self, state: &State, number: u8, assignment: &Assignment, now_ns: u64) -> Option<Change> {
        let to = assignment.hand_over?;
        self.move_unreplicated(state, number, assignment, now_ns)?;
        // Wait for read leases to end, because the next primary would not know of them.
        if state.cluster.read_leases.pledges.is_read(number, now_ns) {
            return None;
        }
        let mut partition = state.keyspace.enter_unless_scripted(number)?;
        // The partition was unlocked since the move, and may just have got its first key without replicas.
        let is_in_use =
            partition.has_keys_to_move() || partition.ledger().is_some_and(|ledger| ledger.is_in_use(now_ns));
        let replication =
            partition.replication.as_mut().filter(|replication| replication.epoch == assignment.epoch)?;
        if replication.role == Role::Primary
            && replication.replicas.iter().any(|replica| replica.stream.node == to && replica.in_sync)
        {
            replication.is_closing = true;
            if !is_in_use {
                replication.role = Role::Demoting;
            }
        }
        let handed_over = Change::HandedOver { partition: number, period: assignment.period(), to };
        (replication.role == Role::Demoting && replication.has_all_arrived()).then_some(handed_over)
    }
}
