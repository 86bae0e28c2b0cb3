//! Runs several requests of a pipeline as one transaction (`routing/combined.rs`).
//!
//! That only saves round trips, so it gives up at anything that would make one request wait or fail for the sake of
//! another.

use super::{Coordinator, Done, Outcome, await_upstream};
use crate::engine::client::Watching;
use crate::engine::place::distributed::{Distributed, RequestKind, count_strays};
use crate::engine::place::used::UsedKeys;
use crate::engine::table::Row;
use crate::engine::table::command::Spread;
use crate::engine::table::facts::Fact;
use crate::process::thread_cpu_ns;
use crate::state::keyspace::partition::PartitionSet;
use crate::transaction::attempt::{Abort, Attempt, Budget, Committed, Way};
use crate::transaction::foresight::Foresight;
use crate::transaction::plan::Plan;
use shoal_protocol::resp::OwnedArgs;
use std::ops::Range;
use std::rc::Rc;

/// Maximum number of attempts. A retry after a conflict is worthwhile, as the key is then hot and the attempt can be
/// ordered.
const ATTEMPTS: usize = 3;
/// How many round trips the commands may take to fetch values.
const ROUND_TRIPS: usize = 4;
/// One more round trip is allowed for every this many requests.
const REQUESTS_PER_ROUND_TRIP: usize = 16;
/// Further round trips for each script that is known to stray.
const ROUND_TRIPS_PER_STRAY: usize = 16;
/// How long the commands may run at the coordinator.
const BUDGET_NS: u64 = 200_000_000;

type Commands = [(&'static Row, OwnedArgs)];

/// Requests that run as one transaction.
pub(crate) struct Combined {
    all: Distributed,
    /// The kind of each, and where its commands are among all.
    requests: Vec<(RequestKind, Range<usize>)>,
    /// Whether scripts must keep to the keys that they declare.
    is_strict: bool,
}

impl Combined {
    /// An empty one with room for `count` commands.
    pub(crate) fn new(count: usize, is_strict: bool) -> Combined {
        let all = Distributed::transaction(Vec::with_capacity(count), Watching::default());
        Combined { all, requests: Vec::with_capacity(count), is_strict }
    }

    pub(crate) fn push(
        &mut self,
        kind: RequestKind,
        commands: impl IntoIterator<Item = (&'static Row, OwnedArgs)>,
    ) {
        let start = self.all.requests.len();
        self.all.requests.extend(commands);
        self.requests.push((kind, start..self.all.requests.len()));
    }

    fn each(&self) -> impl Iterator<Item = (RequestKind, &Commands)> {
        self.requests.iter().map(|(kind, range)| (*kind, &self.all.requests[range.clone()]))
    }
}

impl Coordinator<'_> {
    /// Runs `combined`, and returns the outcomes of its requests; `None` if nothing was done.
    pub(crate) async fn run_combined(&mut self, combined: Combined) -> Option<Vec<Outcome>> {
        let Combined { all, requests, is_strict } = &combined;
        let strays = count_strays(&self.origin.net.worker().state, &all.requests);
        self.foresight = Foresight::of_combined(strays > 0);
        self.shown = usize::MAX;
        // A deferred command may have to run at a promoted replica, and one of 0.4.0 knows none for memcached.
        self.may_order = !all.requests.iter().any(|(row, _)| row.is(Fact::RunsItem));
        for _ in 0..ATTEMPTS {
            let mut attempt = Attempt::new(Rc::clone(&self.origin));
            attempt.is_divisible =
                !combined.each().any(|request| is_joint(&attempt, self.client.db, request));
            attempt.declared = is_strict.then(Default::default);
            attempt.budget = Some(Budget {
                round_trips: ROUND_TRIPS
                    + requests.len() / REQUESTS_PER_ROUND_TRIP
                    + strays * ROUND_TRIPS_PER_STRAY,
                until_cpu_ns: thread_cpu_ns() + BUDGET_NS,
            });
            let abort = match self.plan_and_run(&mut attempt, all).await {
                Err(abort) => abort,
                Ok(results) => match attempt.commit().await {
                    Committed::Yes => return Some(self.answer_each(&mut attempt, &combined, results).await),
                    Committed::No(abort) => abort,
                    Committed::Unknown if all.changes_nothing() => Abort::Unserved,
                    Committed::Unknown => return Some(requests.iter().map(|_| Outcome::Unknown).collect()),
                },
            };
            // Wait for the release, or the retried requests would conflict with this attempt's locks.
            if let Some(release) = attempt.abort() {
                release.await;
            }
            match abort {
                Abort::Conflict => {
                    attempt.state().cluster.coordinated.conflicts.add(1);
                    self.has_conflicted = true;
                }
                Abort::Unforeseen if self.foresight.has_guessed() => self.foresight.expect_less(),
                // Its results may be too large for an ordered attempt.
                Abort::Paused if attempt.way == Way::Ordered => self.may_order = false,
                Abort::Late => self.late_attempts += 1,
                _ => break,
            }
        }
        None
    }

    async fn plan_and_run(
        &mut self,
        attempt: &mut Attempt,
        combined: &Distributed,
    ) -> Result<Vec<Done>, Abort> {
        if attempt.state().cluster.is_closing() {
            return Err(Abort::Unserved);
        }
        let mut plan = Plan::of(attempt.state(), &attempt.sharding, self.client.db, combined);
        plan.join_neighbours(&attempt.sharding, self.client.db, combined);
        self.report = Default::default();
        let decider = self.begin(attempt, combined, &plan).await?;
        debug_assert!(decider.is_none(), "only a single command is delegated");
        self.run_commands(attempt, combined, false).await
    }

    /// Splits the `results` of the committed transaction into the replies to its `requests`.
    async fn answer_each(
        &mut self,
        attempt: &mut Attempt,
        combined: &Combined,
        results: Vec<Done>,
    ) -> Vec<Outcome> {
        // Only keys that one request needs together are a reason for the region of a prefix.
        attempt.used_by_strays.iter().for_each(|used| used.report(attempt.state()));
        for request in combined.each().filter(|(_, commands)| count_strays(attempt.state(), commands) == 0) {
            report_used(attempt, self.client.db, request);
        }
        self.note_committed(attempt, &combined.all);
        attempt.state().cluster.coordinated.combined.add(combined.requests.len() as u64);
        await_upstream(attempt, &combined.all).await;
        let mut results = results.into_iter();
        combined
            .each()
            .map(|(kind, commands)| self.answer(attempt, kind, commands, results.by_ref()))
            .collect()
    }
}

/// Whether a request names keys in several partitions, and needs them at one instant.
fn is_joint(attempt: &Attempt, db: usize, (kind, commands): (RequestKind, &Commands)) -> bool {
    if matches!(commands, [(row, _)] if row.only_key > 0) {
        return false;
    }
    let mut partitions = PartitionSet::default();
    for (row, args) in commands {
        if kind == RequestKind::Transaction || !matches!(row.command.spread, Spread::Keys(..)) {
            partitions.extend(&attempt.reach(row, args.as_args(), db));
        }
    }
    partitions.iter().count() > 1
}

/// Counts a `request` for the prefix of its keys, if it would be a distributed transaction by itself.
fn report_used(attempt: &Attempt, db: usize, request: (RequestKind, &Commands)) {
    if is_joint(attempt, db, request) {
        let mut used = UsedKeys::default();
        request.1.iter().for_each(|(row, args)| used.note(db, row.command, args.as_args()));
        used.report(attempt.state());
    }
}
