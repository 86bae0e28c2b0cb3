//! Chooses how an attempt runs: under locks, on a mirror, in its turn, or at another node.

use super::{Coordinator, Done, Outcome, watches};
use crate::engine::admit::permission;
use crate::engine::place::distributed::{Distributed, count_strays};
use crate::engine::record;
use crate::engine::table::command::flag;
use crate::engine::table::facts::Fact;
use crate::state::State;
use crate::state::keyspace::evict;
use crate::state::transaction::{Call, Expect};
use crate::transaction::attempt::{Abort, Attempt, CommitError, Pending, Way};
use crate::transaction::plan::{InTurn, Plan};
use crate::transaction::script;
use shoal_protocol::resp::Proto;
use std::rc::Rc;

/// Minimum number of combined commands for which a hot key is locked. Fewer run one by one, as they can then share the
/// key with other clients, which gives more throughput.
const MIN_COMMANDS_TO_LOCK_HOT_KEY: usize = 32;

/// After this many attempts have ended with [`Abort::Late`], the next one ignores that its time is too early. Only a
/// script that strays gets this far: one that uses other keys each time, or runs for long while many keys expire.
const MAX_LATE_ATTEMPTS: u32 = 3;

impl Coordinator<'_> {
    /// Chooses the way of `attempt`, and does what precedes its commands. Returns the partition to delegate it to, if
    /// any.
    pub(super) async fn begin(
        &mut self,
        attempt: &mut Attempt,
        request: &Distributed,
        plan: &Plan<'_>,
    ) -> Result<Option<u8>, Abort> {
        let origin = Rc::clone(&self.origin);
        let state = &*origin.net.worker().state;
        // Copies and deferred commands support neither warm mode nor importing clients.
        let is_plain = !state.warm.is_on() && !self.client.imports;
        attempt.is_optimistic = !self.has_conflicted && !plan.has_unnamed;
        attempt.is_exclusive = self.has_lost_locks;
        attempt.is_blocking = request.may_wait();
        // A function call may wait for its library only while it holds no locks, so libraries are borrowed first.
        for (row, args) in request.requests.iter().filter(|(row, _)| row.is(Fact::CallsFunction)) {
            Box::pin(script::borrow_library(attempt, row, args.as_args(), &mut self.foresight)).await?;
        }
        let may_mirror = is_plain && self.may_copy() && self.foresight.queues();
        let may_look_ahead = plan.has_scripts && may_mirror && may_look_ahead(attempt);
        self.foresight.lookahead.begin(may_look_ahead.then_some(self.client.db));
        let may_order = is_plain && !attempt.holds_anything();
        match plan.order(state, request).filter(|order| may_order && self.allows(plan, order)) {
            Some(InTurn { locks, decider }) => {
                attempt.way = Way::Ordered;
                attempt.plan(locks.iter()).await?;
                if !attempt.is_optimistic {
                    attempt.lock_all().await?;
                }
                if decider.is_some() {
                    return Ok(decider);
                }
            }
            None if attempt.is_combined()
                && count_strays(state, &request.requests) == 0
                && request.requests.len() < MIN_COMMANDS_TO_LOCK_HOT_KEY
                && !plan.hot_keys(state).is_empty() =>
            {
                return Err(Abort::Unplanned);
            }
            None => {
                let sharding = attempt.sharding.clone();
                let guessed = self.foresight.lookahead.locks(&sharding, self.client.db);
                attempt.plan(plan.locks().chain(self.learned.iter()).chain(guessed)).await?;
                attempt.time.may_abort = self.late_attempts < MAX_LATE_ATTEMPTS;
                let is_on_all_keys =
                    request.requests.iter().any(|(row, _)| row.command.flags.has(flag::ATOMIC));
                attempt.awaits_commit = is_on_all_keys || makes_room(state, self.client.db, request);
                if is_on_all_keys {
                    Box::pin(self.lock_whole(attempt)).await?;
                } else if self.late_attempts > 0 {
                    attempt.lock_all().await?;
                }
            }
        }
        // What cannot be undone must not happen before the watches are known to hold.
        let is_undoable = !plan.has_keyless && plan.indivisible == 0 && !state.monitors.any();
        let checks = watches::queue(attempt, &request.watching, is_undoable);
        if may_mirror && (plan.has_scripts || plan.indivisible > 1) {
            let guessed = Vec::from_iter(self.foresight.lookahead.keys());
            if !plan.joined.is_empty() || !guessed.is_empty() {
                Box::pin(attempt.mirror(self.client.db, &plan.joined, &guessed)).await?;
            }
        }
        watches::check(attempt, &request.watching, checks).await.map(|()| None)
    }

    /// Whether the request may run in this `order`. Deferred commands do not track reads, and a decider knows only a
    /// part of the client's state.
    fn allows(&self, plan: &Plan, order: &InTurn) -> bool {
        let is_tracked = self.origin.tracker.is_some() && plan.has_reads;
        let needs_client = self.client.shared.first_db() != 0 || self.requester.script_oom;
        let may_delegate = self.may_copy() && !(plan.has_scripts && needs_client);
        self.may_order && !is_tracked && (order.decider.is_none() || may_delegate)
    }

    /// Whether commands may run on copies of the client's keys. They may not in a cache with stale values, as only the
    /// real key knows who has been told to refill it. Nor may they for a tracking client: its node must record a read
    /// before the key's node does, or it could miss the invalidation.
    fn may_copy(&self) -> bool {
        !self.origin.net.worker().state.caches.keeps_stale(self.client.db) && self.origin.tracker.is_none()
    }

    /// Has the `decider` run the only command of `request`, which has these `keys`.
    pub(super) async fn delegate(
        &mut self,
        attempt: &mut Attempt,
        request: &Distributed,
        decider: u8,
        keys: &[&[u8]],
        has_waited: bool,
    ) -> Result<Outcome, Abort> {
        let (row, owned) = &request.requests[0];
        let args = owned.as_args();
        let db = self.client.db;
        if let Err(why) = self.with_site(|context| permission::admit_queued(context, row, args)) {
            return Ok(self.refuse(request, &why));
        }
        if std::mem::replace(&mut self.shown, 1) == 0 {
            self.with_site(|context| record::passed_on(context, row, args));
        }
        let source = script::source(attempt.net(), args).await?;
        let call = Call {
            db,
            args: owned.clone(),
            resp3: self.proto == Proto::Resp3,
            in_script: false,
            expect: Expect::Reply,
        };
        // The connection's earlier requests have been answered, but what a script publishes must not overtake their
        // messages.
        attempt.announce(self.connection.has_messages_on_their_way());
        let has_waited = if request.may_wait() { Some(has_waited) } else { None };
        let delegated = match attempt.delegate(decider, keys, call, source, has_waited).await {
            Ok(delegated) => delegated,
            Err(CommitError::Aborted(abort)) => return Err(abort),
            Err(CommitError::Unknown) if request.changes_nothing() => return Err(Abort::Unserved),
            Err(CommitError::Unknown) => return Ok(Outcome::Unknown),
        };
        self.report.read(&delegated.report);
        attempt.used.note(db, row.command, args);
        attempt.messages.keys = delegated.keys;
        self.note_committed(attempt, request);
        let done = Done::Ran {
            pending: Pending::Ready(delegated.reply),
            is_error_counted: delegated.is_error_counted,
        };
        Ok(self.answer(attempt, request.kind, &request.requests, [done]))
    }
}

/// Whether the scripts of `attempt` may run on guessed replies. Monitors would be shown made-up commands, and a key that the script
/// turns out not to need could lie in a partition that nobody serves.
fn may_look_ahead(attempt: &Attempt) -> bool {
    let state = attempt.state();
    !attempt.is_combined()
        && attempt.loans.is_empty()
        && !state.monitors.any()
        && state.cluster.local_map().is_all_served()
}

/// Whether `request` is a DEL or the like, and a write behind it could be refused or evict keys unless its memory is free by then.
fn makes_room(state: &State, db: usize, request: &Distributed) -> bool {
    request.is_bulk()
        && request
            .requests
            .iter()
            .all(|(row, _)| row.command.may_change() && !row.command.flags.has(flag::DENYOOM))
        && (evict::is_over_for(state, db) || state.cluster.loads.is_any_nearly_full())
}
