//! Drives a request that may ask all nodes several times before its client's node builds the reply (`engine/place/rounds.rs`).

use super::PendingRequest;
use super::outcome::Failure;
use crate::engine::place::forwarded::{Form, Forwarded, Target};
use crate::engine::place::rounds::{Changes, Conclude, DELAY, Nodes, Rounds};
use crate::engine::table;
use crate::state::cluster::unknown::Cause;
use shoal_protocol::resp::Args;

/// The function that concludes `request`, if it has one.
pub(super) fn conclusion(request: &Forwarded) -> Option<Conclude> {
    let part = request
        .parts
        .first()
        .filter(|part| matches!((part.target, part.form), (Target::Partitions(_), Form::Single)))?;
    table::find(part.requests[0].as_args()).ok()?.command.inspect.conclude
}

impl PendingRequest<'_> {
    /// The reply to the request, whose first round has this `answer`.
    pub(super) async fn conclude(&mut self, conclude: Conclude, answer: Vec<u8>) -> Vec<u8> {
        let state = &*self.worker.state;
        let request = self.request;
        let mut changes = Changes::default();
        let rounds = Rounds {
            state,
            db: request.caller.db,
            proto: request.caller.proto,
            conclude,
            changes: &mut changes,
        };
        let Ok(reply) = rounds.lead(self, request.parts[0].requests[0].as_args(), answer).await;
        if changes.is_unconfirmed {
            state.cluster.unknown.note(Cause::Undecided);
            self.note_failure(Failure::Unknown);
        }
        self.client.conditions.append(changes.conditions);
        reply
    }
}

impl Nodes for PendingRequest<'_> {
    type Abort = std::convert::Infallible;

    async fn ask(&mut self, args: Args<'_>) -> Result<Vec<u8>, Self::Abort> {
        Ok(self.ask_all_anew(&args.into(), Vec::new()).await)
    }

    async fn pause(&self) {
        tokio::time::sleep(DELAY).await;
    }

    async fn give_way(&self) {
        tokio::task::yield_now().await;
    }
}
