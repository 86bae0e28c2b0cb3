//! Runs several requests of a pipeline as one transaction (`routing/combined.rs`).
//!
//! That only saves round trips, so it gives up at anything that would make one request wait or fail for the sake of
//! another.

use super::{Coordinator, Done, Outcome};
use crate::engine::client::Watching;
use crate::engine::place::distributed::{Distributed, RequestKind};
use crate::engine::table::command::Spread;
use crate::process::thread_cpu_ns;
use crate::state::keyspace::partition::PartitionSet;
use crate::transaction::attempt::{Abort, Attempt, Budget, Committed, UsedKeys};
use crate::transaction::foresight::Foresight;
use crate::transaction::plan::Plan;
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

impl Coordinator<'_> {
    /// Runs the `requests`, and returns their outcomes; `None` if nothing was done.
    pub(crate) async fn run_combined(&mut self, requests: &[&Distributed]) -> Option<Vec<Outcome>> {
        let mut combined = Distributed::transaction(Vec::new(), Watching::default());
        combined.requests.extend(requests.iter().flat_map(|request| request.requests.iter().cloned()));
        let strays = combined.count_strays(&self.origin.net.worker().state);
        self.foresight = Foresight::of_combined(strays > 0);
        for _ in 0..ATTEMPTS {
            let mut attempt = Attempt::new(Rc::clone(&self.origin));
            attempt.is_divisible =
                !requests.iter().any(|request| is_joint(&attempt, self.client.db, request));
            attempt.budget = Some(Budget {
                round_trips: ROUND_TRIPS
                    + requests.len() / REQUESTS_PER_ROUND_TRIP
                    + strays * ROUND_TRIPS_PER_STRAY,
                until_cpu_ns: thread_cpu_ns() + BUDGET_NS,
            });
            let abort = match self.plan_and_run(&mut attempt, &combined).await {
                Err(abort) => abort,
                Ok(results) => match attempt.commit().await {
                    Committed::Yes => {
                        return Some(self.answer_each(&mut attempt, &combined, requests, results));
                    }
                    Committed::No(abort) => abort,
                    Committed::Unknown if combined.changes_nothing() => Abort::Unserved,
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
    fn answer_each(
        &mut self,
        attempt: &mut Attempt,
        combined: &Distributed,
        requests: &[&Distributed],
        results: Vec<Done>,
    ) -> Vec<Outcome> {
        // Only keys that one request needs together are a reason for a region.
        attempt.used = UsedKeys::default();
        attempt.used_by_strays.iter().for_each(|used| used.report(attempt.state()));
        for request in requests.iter().filter(|request| request.count_strays(attempt.state()) == 0) {
            report_used(attempt, self.client.db, request);
        }
        self.note_committed(attempt, combined);
        attempt.state().cluster.coordinated.combined.add(requests.len() as u64);
        let mut results = results.into_iter();
        let answer = |request: &&Distributed| {
            self.answer(attempt, request, results.by_ref().take(request.requests.len()).collect())
        };
        requests.iter().map(answer).collect()
    }
}

/// Whether a `request` names keys in several partitions, and needs them at one instant.
fn is_joint(attempt: &Attempt, db: usize, request: &Distributed) -> bool {
    let mut partitions = PartitionSet::default();
    for (row, args) in &request.requests {
        if request.kind == RequestKind::Transaction || !matches!(row.command.spread, Spread::Keys(..)) {
            partitions.extend(&attempt.reach(row, args.as_args(), db));
        }
    }
    partitions.iter().count() > 1
}

/// Counts a `request` for the prefix of its keys, if it would be a distributed transaction by itself.
fn report_used(attempt: &Attempt, db: usize, request: &Distributed) {
    if is_joint(attempt, db, request) {
        let mut used = UsedKeys::default();
        request.requests.iter().for_each(|(row, args)| used.note(db, row.command, args.as_args()));
        used.report(attempt.state());
    }
}
