//! Requests on all partitions whose last step is at the client's node: it makes the reply of the nodes' answers, and may
//! change the definitions of indexes. It may also ask the nodes again, so such a request runs in *rounds*.
//!
//! The rounds are led by `routing/rounds.rs`, `transaction/attempt/submit.rs` and, on a single node, `engine/run/walk.rs`.

use crate::cluster::metadata::Settings;
use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::settle::Conditions;
use crate::state::State;
use crate::state::search::Definitions;
use shoal_protocol::resp::{Args, Output, OwnedArgs};
use std::time::Duration;

/// The delay before a request is sent [again](Round::Again).
pub(crate) const AGAIN_DELAY: Duration = Duration::from_millis(2);

/// Ends a round. It gets the request of that round, and the nodes' merged answer in RESP2.
pub(crate) type Conclude = fn(&mut Site, Args, &[u8]) -> Result<Round, CmdError>;

/// What follows a round.
pub(crate) enum Round {
    /// Nothing: the reply is written.
    Last,
    /// The nodes are sent this request.
    Next(OwnedArgs),
    /// The request begins again, as some node has other definitions than this one.
    Again,
}

/// Where a round is concluded.
pub(crate) struct Site<'a> {
    pub(crate) state: &'a State,
    pub(crate) db: usize,
    pub(crate) out: &'a mut Output,
    pub(crate) changes: &'a mut Changes,
}

impl Site<'_> {
    /// Concludes a round in which several nodes have answered. An error is written as the reply.
    pub(crate) fn conclude(&mut self, conclude: Conclude, args: Args, answer: &[u8]) -> Round {
        if answer.starts_with(b"-") {
            self.out.raw(answer);
            return Round::Last;
        }
        conclude(self, args, answer).unwrap_or_else(|error| {
            self.out.error(error.text());
            Round::Last
        })
    }

    /// Changes the definitions of indexes as `decide` says: here at once, and everywhere before the reply leaves.
    pub(crate) fn redefine(
        &mut self,
        decide: impl FnOnce(&Definitions) -> Result<Settings, CmdError>,
    ) -> Result<(), CmdError> {
        let Site { state, changes, .. } = self;
        let undo = state.search.change(decide, |settings| changes.conditions.share(state, settings))?;
        changes.undo.splice(..0, undo);
        Ok(())
    }
}

/// What a request has changed in the definitions.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) conditions: Conditions,
    undo: Settings,
}

impl Changes {
    /// Takes them back, for a transaction that begins again or fails.
    pub(crate) fn revert(&mut self, state: &State) {
        if !self.undo.is_empty() {
            let undo = Ok::<_, std::convert::Infallible>(std::mem::take(&mut self.undo));
            let Ok(_) = state.search.change(|_| undo, |settings| self.conditions.share(state, settings));
        }
    }
}

/// Has `conclude` end a request that has run on this node alone.
pub(crate) fn conclude_alone<R>(
    state: &State,
    client: &mut Client,
    out: &mut Output,
    conclude: impl FnOnce(&mut Site) -> R,
) -> R {
    let mut changes = Changes::default();
    let result = conclude(&mut Site { state, db: client.db, out, changes: &mut changes });
    client.conditions.append(changes.conditions);
    result
}
