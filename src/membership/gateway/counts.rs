//! Has a gateway's sponsor count its requests (`state/stats/handover.rs`).

use super::super::{Failure, Membership, decode, encode, kind};
use crate::engine::table;
use crate::process::until_due;
use crate::state::stats::handover::Counts;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// Short enough that a member's rates, which cover under two seconds, do not swing.
const INTERVAL: Duration = Duration::from_millis(250);

fn number_of(name: &str) -> Option<usize> {
    table::by_name(name.as_bytes()).map(|row| row.id)
}

impl Membership {
    pub(super) async fn keep_handing_over(self: Rc<Self>) {
        let (stats, mut handed_over) = (&self.state.stats, 0);
        loop {
            sleep(until_due(INTERVAL)).await;
            // An idle gateway need not look at each counter. Writes are included, as a wait is counted only once its reply is sent.
            let activity = stats.sum(|worker| &worker.writes) + stats.commands_processed();
            if activity != handed_over && self.hand_over_counts().await {
                handed_over = activity;
            }
        }
    }

    /// Returns whether a member has all that was counted. If its answer is lost, the next member counts those requests again. That
    /// is better than to lose the errors of an outage.
    pub(super) async fn hand_over_counts(&self) -> bool {
        let (state, mut taken) = (&self.state, self.heard.counts.lock().await);
        if !state.cluster.has_lease() {
            return false;
        }
        let member = state.cluster.sponsor.node();
        let names = Vec::from_iter(table::all().map(|row| row.command.name));
        let counts = Counts::of(&state.stats, &state.errors, &names, number_of);
        let growth = counts.since(&taken);
        let sending = async { self.ask(member, kind::COUNTS, &encode(&growth)?).await };
        let replaced = async {
            while state.cluster.sponsor.node() == member && state.cluster.has_lease() {
                sleep(super::HEDGE_DELAY).await;
            }
        };
        let is_taken = growth.is_empty()
            || tokio::select! {
                answer = sending => answer.is_ok(),
                () = replaced => false,
            };
        if is_taken {
            *taken = counts;
        }
        is_taken
    }

    /// At a member: takes in a gateway's counts.
    pub(in crate::membership) fn take_counts(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        decode::<Counts>(payload)?.add_to(&self.state.stats, &self.state.errors, number_of);
        Ok(Vec::new())
    }
}
