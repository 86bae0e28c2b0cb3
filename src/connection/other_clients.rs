//! Completes the replies to CLIENT LIST, KILL, UNBLOCK, TRACKING and PAUSE with what other nodes say: see `engine/client/other_clients.rs`.

use super::Connection;
use crate::broadcast::clients::{self, Share};
use crate::broadcast::pause;
use crate::command::connection::tracking;
use crate::engine::client::other_clients::{OtherClients, PauseChange, Question, Total};

impl Connection {
    /// Asks the other nodes, and replaces the markers in the output. All other replies must be confirmed, as they move.
    pub(super) async fn reach_other_clients(&mut self, work: OtherClients) {
        clients::await_left(&self.worker.state, work.leaving).await;
        if !work.questions.is_empty() {
            self.ask_other_nodes(&work.questions).await;
        }
        for change in work.pauses {
            self.change_pause(change).await;
        }
    }

    async fn ask_other_nodes(&mut self, questions: &[Question]) {
        let (worker, state) = (&self.worker, &self.worker.state);
        let written = self.output.take_bytes();
        let mut rest = &written[..];
        for question in questions {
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

    async fn change_pause(&mut self, change: PauseChange) {
        let written = self.output.take_bytes();
        let at = memchr::memmem::find(&written, &change.marker);
        let (before, after) =
            at.map_or((&written[..], &[][..]), |at| (&written[..at], &written[at + change.marker.len()..]));
        let outcome = match change.wanted {
            // Its transaction has failed in a later attempt.
            _ if at.is_none() && !change.is_silent => Ok(()),
            Some((mode, timeout_ms)) => pause::begin(&self.worker, mode, timeout_ms).await,
            None => pause::end(&self.worker).await,
        };
        if let Err(error) = &outcome {
            self.worker.state.count_error(self.worker.stats(), error.text());
        }
        self.output.raw(before);
        match outcome {
            _ if at.is_none() => {}
            Ok(()) => self.output.ok(),
            Err(error) => self.output.error(error.text()),
        }
        self.output.raw(after);
        self.confirmed = self.output.mark();
    }
}
