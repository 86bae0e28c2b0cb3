//! What replies and acknowledgements wait for in the log.

use super::Log;
use super::lanes::Waiters;
use crate::state::sync::worker::present_worker;
use parking_lot::MutexGuard;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

/// Positions that the log has to reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Goal {
    /// This one is not waited for while the log cannot be written: nothing was promised of it.
    pub(crate) written: u64,
    pub(crate) synced: u64,
}

impl Goal {
    /// Both goals.
    pub(crate) fn and(self, other: Goal) -> Goal {
        Goal { written: self.written.max(other.written), synced: self.synced.max(other.synced) }
    }
}

/// A reference to a log. Each worker counts its own, as one count for all would be a cache line that all of them write.
#[derive(Clone)]
#[expect(clippy::redundant_allocation, reason = "the outer count is the worker's own")]
pub(crate) struct LogHandle(Arc<Arc<Log>>);

impl LogHandle {
    #[inline]
    pub(crate) fn of(log: &Arc<Log>) -> LogHandle {
        thread_local!(static OWN: RefCell<Option<LogHandle>> = const { RefCell::new(None) });
        OWN.with_borrow_mut(|own| match own {
            Some(own) if Arc::ptr_eq(own.log(), log) => own.clone(),
            // Other threads may outlive the node.
            _ if present_worker().is_none() => LogHandle(Arc::new(Arc::clone(log))),
            _ => own.insert(LogHandle(Arc::new(Arc::clone(log)))).clone(),
        })
    }

    #[inline]
    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.0
    }
}

impl Log {
    /// What has to be reached before anybody is told of the record at `position`, as `appendfsync` says.
    #[inline]
    pub(crate) fn usual_goal(&self, position: u64) -> Goal {
        if self.confirms() && self.can_promise() {
            Goal { synced: position, ..Goal::default() }
        } else {
            Goal { written: position, ..Goal::default() }
        }
    }

    /// The same for a record that other nodes' disks are about to rely on. It must not be lost, unless the log is never
    /// synced; then it outlives at least the process.
    pub(crate) fn strict_goal(&self, position: u64) -> Goal {
        if self.syncs() && self.can_promise() {
            Goal { synced: position, ..Goal::default() }
        } else {
            Goal { written: position, ..Goal::default() }
        }
    }

    /// Nothing waits for the first base, which may take minutes. What a failure has lost must not be confirmed, though.
    #[inline]
    fn can_promise(&self) -> bool {
        self.is_complete() || self.is_failing()
    }

    /// Whether `goal` is reached.
    #[inline]
    pub(crate) fn has_reached(&self, goal: Goal) -> bool {
        self.has_synced(goal.synced) && (self.has_written(goal.written) || self.is_failing())
    }

    /// Whether everything up to `position` is written.
    pub(crate) fn has_written(&self, position: u64) -> bool {
        self.written.load(Ordering::Acquire) >= position
    }

    /// Whether everything up to `position` is synced.
    #[inline]
    pub(crate) fn has_synced(&self, position: u64) -> bool {
        self.synced.load(Ordering::Acquire) >= position
    }

    fn outcome(&self, goal: Goal) -> Option<bool> {
        if self.has_reached(goal) { Some(true) } else { self.is_failing().then_some(false) }
    }

    /// Asks the writer to hurry for `goal`, which the caller will poll later.
    pub(crate) fn ask_for(&self, goal: Goal) {
        self.ask(self.lanes.own().waiters.lock(), goal);
    }

    /// Ready once `goal` is reached; yields false if the log cannot be written. The writer is asked to hurry.
    pub(crate) fn poll(&self, goal: Goal, task: &mut Context<'_>) -> Poll<bool> {
        let mut waiters = self.lanes.own().waiters.lock();
        if let Some(outcome) = self.outcome(goal) {
            return Poll::Ready(outcome);
        }
        waiters.all.push((goal, task.waker().clone()));
        self.ask(waiters, goal);
        Poll::Pending
    }

    fn ask(&self, mut waiters: MutexGuard<Waiters>, goal: Goal) {
        let asked = waiters.asked.and(goal);
        if std::mem::replace(&mut waiters.asked, asked) == asked || self.has_reached(goal) {
            return;
        }
        if let Some(caller) = &waiters.caller {
            return caller.wake_by_ref();
        }
        drop(waiters);
        self.call_for(asked);
    }

    fn call_for(&self, goal: Goal) {
        self.order(|orders| orders.sync_to = orders.sync_to.max(goal.synced));
    }

    /// Calls the writer for the tasks of this worker, for ever. It runs behind those that are ready, so one write serves them all.
    pub(crate) async fn call_writer(&self) {
        let (waiters, mut called) = (&self.lanes.own().waiters, Goal::default());
        std::future::poll_fn(|task| {
            let mut waiters = waiters.lock();
            waiters.caller.get_or_insert_with(|| task.waker().clone());
            let asked = waiters.asked;
            drop(waiters);
            if std::mem::replace(&mut called, asked) != asked && !self.has_reached(asked) {
                self.call_for(asked);
            }
            Poll::Pending
        })
        .await
    }

    /// [`Log::poll`] as a future.
    pub(crate) async fn reach(&self, goal: Goal) -> bool {
        std::future::poll_fn(|task| self.poll(goal, task)).await
    }

    /// Wakes the tasks that have their outcome.
    pub(super) fn wake(&self) {
        let mut done = Vec::new();
        for lane in self.lanes.iter() {
            done.extend(lane.waiters.lock().all.extract_if(.., |(goal, _)| self.outcome(*goal).is_some()));
        }
        done.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::state::log::item::Item;
    use std::task::Waker;

    fn log(policy: &str) -> Log {
        let (log, mut config) = (Log::new(1), Config::default());
        config.set("appendfsync", policy).expect("a policy");
        log.configure(&config, false);
        log.set_on(true);
        log.note_complete(true);
        log
    }

    fn poll(log: &Log, goal: Goal) -> Poll<bool> {
        log.poll(goal, &mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_reply_asks_for_a_sync_and_fails_with_the_disk() {
        let log = log("always");
        let goal = log.usual_goal(log.append(Item::Drop(3)));
        assert_eq!(poll(&log, goal), Poll::Pending);
        let taken = log.take(Some(&mut Vec::new()));
        assert!(taken.orders.sync_to > 0 && taken.orders.sync_to <= taken.end);
        log.note_written(taken.end);
        assert_eq!(poll(&log, goal), Poll::Pending);
        log.note_failure(Some("full".into()));
        assert_eq!(poll(&log, goal), Poll::Ready(false));
        log.note_synced(taken.end);
        assert_eq!(poll(&log, goal), Poll::Ready(true));
    }

    #[test]
    fn without_always_a_write_is_waited_for_and_no_sync() {
        let log = log("everysec");
        assert_eq!(poll(&log, log.usual_goal(5)), Poll::Pending);
        log.note_written(5);
        assert!(log.has_reached(log.usual_goal(5)));
        assert!(!log.has_reached(log.strict_goal(5)));
    }

    #[test]
    fn a_worker_calls_the_writer_once_for_all_its_tasks() {
        let log = log("always");
        let mut caller = Box::pin(log.call_writer());
        let mut run_caller = || caller.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending();
        assert!(run_caller());
        log.ask_for(log.usual_goal(5));
        assert_eq!(poll(&log, log.usual_goal(7)), Poll::Pending);
        assert_eq!(log.orders().sync_to, 0);
        assert!(run_caller());
        assert_eq!(log.orders().sync_to, 7);
    }

    #[test]
    fn records_after_a_cut_are_taken_apart_from_those_before() {
        let (log, mut before, mut after) = (log("no"), Vec::new(), Vec::new());
        log.append(Item::Drop(1));
        log.cut();
        log.append(Item::Drop(2));
        let (first, second) = (log.take(Some(&mut before)), log.take(Some(&mut after)));
        assert_eq!((first.is_cut, first.end, before.last()), (true, before.len() as u64, Some(&1)));
        assert_eq!(
            (second.is_cut, second.end, after.last()),
            (false, first.end + after.len() as u64, Some(&2))
        );
    }
}
