//! Leads the rounds of a request that is concluded at its client's node (`engine/place/rounds.rs`).

use super::{PendingRequest, is_overdue};
use crate::engine::place::forwarded::{Form, Forwarded, Target};
use crate::engine::place::rounds::{AGAIN_DELAY, Changes, Conclude, Round, Site};
use crate::engine::table;
use shoal_protocol::resp::Output;

const DISAGREED: &[u8] = b"-TRYAGAIN the nodes have not yet agreed on the definition of this index\r\n";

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
    pub(super) async fn conclude(&mut self, conclude: Conclude, mut answer: Vec<u8>) -> Vec<u8> {
        let (state, request) = (&*self.worker.state, self.request);
        let (first, mut later) = (&request.parts[0].requests[0], None);
        loop {
            let (mut out, mut changes) = (Output::new(request.proto), Changes::default());
            let mut site = Site { state, db: request.db, out: &mut out, changes: &mut changes };
            let round = site.conclude(conclude, later.as_ref().unwrap_or(first).as_args(), &answer);
            self.client.conditions.append(changes.conditions);
            later = match round {
                Round::Last => return out.take_bytes(),
                Round::Next(args) => Some(args),
                Round::Again if is_overdue(self.worker, self.until) => return DISAGREED.to_vec(),
                Round::Again => {
                    tokio::time::sleep(AGAIN_DELAY).await;
                    None
                }
            };
            answer = self.ask_all_anew(later.as_ref().unwrap_or(first), Vec::new()).await;
        }
    }
}
