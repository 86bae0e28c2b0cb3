//! Completes the replies to CLIENT LIST, KILL, UNBLOCK and TRACKING with what other nodes say: see `engine/client/other_clients.rs`.

use super::Connection;
use crate::broadcast::clients::{self, Share};
use crate::command::connection::tracking;
use crate::engine::client::other_clients::{OtherClients, Total};

impl Connection {
    /// Asks the other nodes, and replaces the markers in the output. All other replies must be confirmed, as they move.
    pub(super) async fn reach_other_clients(&mut self, work: OtherClients) {
        let (worker, state) = (&self.worker, &self.worker.state);
        clients::await_left(state, work.leaving).await;
        if work.questions.is_empty() {
            return;
        }
        let written = self.output.take_bytes();
        let mut rest = &written[..];
        for question in &work.questions {
            let mut shares = clients::ask_all(worker, question).await;
            // The client may want no reply, or have got an error for its whole transaction.
            let Some(at) = memchr::memmem::find(rest, &question.marker) else { continue };
            self.output.raw(&rest[..at]);
            rest = &rest[at + question.marker.len()..];
            let (own, len) = Share::decode(rest);
            rest = &rest[len..];
            shares.push((state.cluster.me(), own));
            // A later command of the transaction may have changed the protocol version.
            let proto = std::mem::replace(&mut self.output.proto, question.proto);
            if let Err(error) = clients::add_up(question.total, shares, &mut self.output) {
                self.output.error(error.text());
                state.count_error(worker.stats(), error.text());
                match question.tracker.clone() {
                    Some(tracker) => tracking::begin(state, &mut self.client, tracker),
                    None if question.total == Total::Target => tracking::stop(state, &mut self.client),
                    None => {}
                }
            }
            self.output.proto = proto;
        }
        self.output.raw(rest);
        self.confirmed = self.output.mark();
    }
}
