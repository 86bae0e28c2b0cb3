//! Chooses how an attempt runs: under locks, on a mirror, in its turn, or at another node.

use super::{Coordinator, Done, Outcome, watches};
use crate::engine::admit::permission;
use crate::engine::place::distributed::Distributed;
use crate::engine::record;
use crate::engine::table::facts::Fact;
use crate::state::caches::bit;
use crate::state::transaction::{Call, Expect};
use crate::transaction::attempt::{Abort, Attempt, Pending, Way};
use crate::transaction::plan::{Order, Plan};
use crate::transaction::script;
use shoal_protocol::resp::Proto;

/// Fewer combined commands do not lock a contended key. One by one they share it with other clients, and more get done.
const WORTH_A_HOT_KEY: usize = 32;

impl Coordinator<'_> {
    /// Chooses the way of `attempt`, and does what precedes its commands. Returns the partition to delegate it to, if any.
    pub(super) async fn begin(
        &mut self,
        attempt: &mut Attempt,
        request: &Distributed,
        plan: &Plan<'_>,
    ) -> Result<Option<u8>, Abort> {
        let state = &*self.origin.net.worker().state;
        // Copies and deferred commands know nothing of upstream servers, and of who imports.
        let is_plain = attempt.way == Way::Locking && !state.warm.is_on() && !self.client.imports;
        attempt.is_hasty = attempt.way == Way::Locking && !self.has_conflicted && !plan.has_unnamed;
        attempt.is_exclusive = self.has_lost_locks;
        // A call can wait for the state of its library only while it holds no keys.
        for (row, args) in request.requests.iter().filter(|(row, _)| row.is(Fact::CallsFunction)) {
            Box::pin(script::borrow_library(attempt, row, args.as_args(), &mut self.foresight)).await?;
        }
        let may_order = is_plain && !attempt.holds_anything();
        match plan.order(state, request).filter(|order| may_order && self.allows(plan, order)) {
            Some(Order { locks, decider }) => {
                attempt.way = Way::Ordered;
                attempt.plan(locks.iter()).await?;
                if !attempt.is_hasty {
                    attempt.lock_all().await?;
                }
                if decider.is_some() {
                    return Ok(decider);
                }
            }
            None if attempt.is_combined()
                && request.requests.len() < WORTH_A_HOT_KEY
                && !plan.hot_keys(state).is_empty() =>
            {
                return Err(Abort::Unplanned);
            }
            None => attempt.plan(plan.locks().chain(self.learned.iter())).await?,
        }
        // What cannot be undone must not happen before the watches are known to hold.
        let is_undoable = attempt.way != Way::Protocol7
            && !plan.has_keyless
            && plan.indivisible == 0
            && !state.monitors.any();
        let checks = watches::queue(attempt, &request.watching, is_undoable);
        let saves_rounds = !plan.joined.is_empty() && (plan.has_scripts || plan.indivisible > 1);
        if is_plain && saves_rounds && self.may_copy() && self.foresight.queues() {
            Box::pin(attempt.mirror(self.client.db, &plan.joined)).await?;
        }
        watches::check(attempt, &request.watching, checks).await.map(|()| None)
    }

    /// Whether the client's request may run in this `order`, which leaves this node out of some things.
    fn allows(&self, plan: &Plan, order: &Order) -> bool {
        let is_tracked = self.origin.tracker.is_some() && plan.has_reads;
        let needs_client = self.client.shared.first_db() != 0 || self.client.request.script_oom;
        let may_delegate = self.may_copy() && !(plan.has_scripts && needs_client);
        self.may_order && !is_tracked && (order.decider.is_none() || may_delegate)
    }

    /// Whether commands may run on copies of the client's keys. Only the real key knows who has been told to refill a stale value, and
    /// a node tracks all keys that it copies.
    fn may_copy(&self) -> bool {
        let (caches, db) = (&self.origin.net.worker().state.caches, self.client.db);
        let has_stale = caches.named() & bit(db) != 0 && caches.rules(db).stale_ms > 0;
        !has_stale && self.origin.tracker.is_none()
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
        let (args, db) = (owned.as_args(), self.client.db);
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
        // Earlier requests of the connection have been answered.
        attempt.announce(self.client.has_messages_on_their_way());
        let delegated = match attempt
            .delegate(decider, keys, call, source, request.may_wait().then_some(has_waited))
            .await
        {
            Ok(delegated) => delegated,
            Err(Some(abort)) => return Err(abort),
            Err(None) if request.changes_nothing() => return Err(Abort::Unserved),
            Err(None) => return Ok(Outcome::Unknown),
        };
        self.report.read(&delegated.report);
        attempt.used.note(db, row.command, args);
        attempt.messages.keys = delegated.keys;
        self.note_committed(attempt, request);
        let done = Done::Ran {
            pending: Pending::Ready(delegated.reply),
            is_error_counted: delegated.is_error_counted,
        };
        Ok(self.answer(attempt, request, vec![done]))
    }
}
