//! Asks the members for this node's coverage, and completes a wider one by *barriers* (`state/pubsub/beginning.rs`).
//!
//! A member answers a barrier once the messages that were under way there have arrived. That takes two rounds: in the first, a member
//! may answer while another still makes messages for the old coverage, and sends their transaction its way.

use crate::config::notify;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::pubsub::outbox::Arrivals;
use crate::state::transaction::Claim;
use crate::worker::Worker;
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a barrier waits for requests that are stuck. A subscription may follow four such waits, and has the deadline of any request.
const PASS_TIMEOUT: Duration = Duration::from_millis(1500);

/// Keeps this node's coverage in step with the demand, for ever.
pub(super) async fn run(worker: Rc<Worker>) {
    let (state, audience) = (&*worker.state, &worker.state.audience);
    let mut barriers = 0;
    loop {
        let chosen = state.choose_coverage();
        state.ask_for(chosen.coverage);
        let completing = async {
            if !audience.coverage.is_complete(chosen) {
                if audience.coverage.is_narrow() {
                    // By then, this node knows their eras, and has closed the subscribers that have a gap.
                    audience.contacts.wait_for(|_| state.has_heard_members()).await;
                    state.begin_era();
                }
                for _ in 0..2 {
                    barriers += 1;
                    audience.contacts.wait_for(|_| state.have_members_passed(barriers)).await;
                    pass(&worker).await;
                }
                audience.coverage.note_complete(chosen);
                audience.contacts.increase();
            }
            pending().await
        };
        tokio::select! {
            biased;
            () = audience.contacts.wait_for(|_| state.choose_coverage() != chosen) => {}
            () = completing => {}
        }
    }
}

/// Answers the barriers of other nodes, for ever.
pub(super) async fn answer(worker: Rc<Worker>) {
    let audience = &worker.state.audience;
    loop {
        audience.contacts.wait_for(|_| !audience.barriers().is_empty()).await;
        let barriers = audience.barriers();
        pass(&worker).await;
        barriers.iter().for_each(|(node, number)| node.answer_barrier(*number));
    }
}

/// Waits until the messages that are under way at this node have arrived, and those that have arrived here are delivered.
async fn pass(worker: &Worker) {
    let (state, audience) = (&*worker.state, &worker.state.audience);
    let passing = async {
        audience.beginnings.end_period().called().await;
        // A node without a lease runs no commands, but may hold its partitions to load them.
        let is_served = |number: &u8| state.cluster.leads(*number) && state.cluster.has_lease();
        for number in PartitionSet::ALL.iter().filter(is_served) {
            await_changes(worker, number).await;
        }
        for outbox in [&audience.uplink, &audience.own] {
            let mut arrivals = Arrivals::default();
            arrivals.add(outbox, outbox.end());
            poll_fn(|task| arrivals.poll(task)).await;
        }
        state.await_waiting().await;
    };
    let _ = timeout(PASS_TIMEOUT, passing).await;
}

/// Waits for the command that runs in the partition with this `number`. If events are on, also waits for its transactions: each
/// partition chooses among their events when it commits, and their coordinator may be a gateway, which gets no barrier.
async fn await_changes(worker: &Worker, number: u8) {
    let mut earlier = None;
    loop {
        let partition = worker.enter(number).await;
        let claims = if worker.state.notifies(notify::CHANNELS) { partition.claims() } else { &[] };
        let earlier = earlier.get_or_insert_with(|| Vec::from_iter(claims.iter().map(|claim| claim.id)));
        let is_awaited = |claim: &&Claim| claim.holds() && earlier.contains(&claim.id);
        let Some(mut ticket) = claims.iter().find(is_awaited).map(|claim| claim.waiting.ticket()) else {
            return;
        };
        drop(partition);
        ticket.called().await;
    }
}
