//! Requests on all partitions whose last step is at the client's node: it makes the reply of the nodes' answers, and may
//! change the definitions of indexes. It may also ask the nodes again, so such a request runs in *rounds*.
//!
//! In a cluster, a change is accepted only if the definitions are still those on which it was decided. Otherwise the
//! round is concluded again, with the new ones. So of two clients that create the same index, one is told that it
//! exists.

use crate::cluster::metadata::{Outcome, Settings};
use crate::cluster::search;
use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::settle::Conditions;
use crate::engine::table::{self, command::Databases};
use crate::state::State;
use crate::state::search::{Definitions, Owner};
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::future::poll_fn;
use std::time::Duration;

/// Delay between checks whether new definitions have reached a node.
pub(crate) const DELAY: Duration = Duration::from_millis(1);
/// How long a request waits for that in total.
const TIMEOUT_NS: u64 = 10_000_000_000;

pub(crate) const DISAGREED: CmdError =
    CmdError::new("TRYAGAIN the nodes have not yet agreed on the definition of this index");
const UNCONFIRMED: CmdError = CmdError::new(
    "UNKNOWN other nodes did not confirm it in time: the indexes may or may not have changed; see CLUSTER STATUS",
);

/// Ends a round. It gets the request of that round, and the nodes' merged answer in RESP2.
pub(crate) type Conclude = fn(&mut Site, Args, &[u8]) -> Result<Round, CmdError>;

/// The rest of a [`Conclude`], which gets the same request and answer.
pub(crate) type Rest = Box<dyn FnOnce(&mut Site, Args, &[u8]) -> Result<Round, CmdError> + Send>;

/// What follows a round.
pub(crate) enum Round {
    /// The rest of its conclusion, after other clients have had a turn. Nothing is written yet.
    Paused(Rest),
    /// Nothing: the reply is written.
    Last,
    /// These changes are made to the definitions, and the reply is OK.
    Change(Settings),
    /// The nodes are sent this request.
    Next(OwnedArgs),
    /// The request begins again, as some node has other definitions than this one.
    Again,
}

/// Where a round is concluded.
pub(crate) struct Site<'a> {
    pub(crate) state: &'a State,
    pub(crate) definitions: &'a Definitions,
    pub(crate) db: usize,
    pub(crate) out: &'a mut Output,
}

/// Changes the definitions without rounds. On a single node, the caller must hold the first partition of the database,
/// so that no other change or snapshot begins meanwhile.
pub(crate) fn change_here(state: &State, client: &mut Client, changes: Settings) {
    if !state.cluster.is_on() {
        state.search.load(&changes);
    }
    client.conditions.share(state, changes);
}

/// The nodes of a cluster, as one request reaches them.
pub(crate) trait Nodes {
    /// Why the request cannot go on.
    type Abort;

    /// Has all run a request for their partitions, and merges their answers.
    async fn ask(&mut self, args: Args<'_>) -> Result<Vec<u8>, Self::Abort>;

    /// Sleeps for [`DELAY`].
    async fn pause(&self);

    /// Lets other tasks have a turn.
    async fn give_way(&self);
}

/// The rounds of one request in a cluster.
pub(crate) struct Rounds<'a> {
    pub(crate) state: &'a State,
    pub(crate) db: usize,
    pub(crate) proto: Proto,
    pub(crate) conclude: Conclude,
    pub(crate) changes: &'a mut Changes,
}

impl Rounds<'_> {
    /// Runs rounds until there is a reply. `answer` is what the `nodes` have answered to the request `first`.
    pub(crate) async fn lead<N: Nodes>(
        self,
        nodes: &mut N,
        first: Args<'_>,
        mut answer: Vec<u8>,
    ) -> Result<Vec<u8>, N::Abort> {
        let state = self.state;
        let mut out = Output::new(self.proto);
        // The request of the present round, unless that is `first`.
        let mut later = None;
        let until_ns = state.cluster.now_ns() + TIMEOUT_NS;
        let mut rest: Option<Rest> = None;
        let result = loop {
            if answer.starts_with(b"-") {
                return Ok(answer);
            }
            let definitions = state.search.now();
            if rest.is_none() && self.awaits_transaction(&definitions, first) {
                if state.cluster.now_ns() > until_ns {
                    break Err(DISAGREED);
                }
                nodes.pause().await;
                continue;
            }
            let mut site = Site { state, definitions: &definitions, db: self.db, out: &mut out };
            let conclude = rest.take().unwrap_or_else(|| Box::new(self.conclude));
            later = match conclude(&mut site, later.as_ref().map_or(first, OwnedArgs::as_args), &answer) {
                Err(error) => break Err(error),
                Ok(Round::Paused(more)) => {
                    rest = Some(more);
                    nodes.give_way().await;
                    continue;
                }
                Ok(Round::Last) => break Ok(()),
                Ok(Round::Change(mut changes)) => {
                    if let Some(owner) = self.changes.owner {
                        changes = definitions.undoable(owner, changes);
                    }
                    match self.changes.agree(state, &definitions, changes, || nodes.pause()).await {
                        Ok(false) => continue,
                        agreed => break agreed.map(|_| out.ok()),
                    }
                }
                Ok(Round::Next(args)) => Some(args),
                Ok(Round::Again) if state.cluster.now_ns() > until_ns => break Err(DISAGREED),
                Ok(Round::Again) => {
                    nodes.pause().await;
                    None
                }
            };
            answer = nodes.ask(later.as_ref().map_or(first, OwnedArgs::as_args)).await?;
        };
        result.unwrap_or_else(|error| out.error(error.text()));
        Ok(out.take_bytes())
    }

    /// Whether another transaction may still undo `definitions` that `request` uses. Waiting for it cannot deadlock: a
    /// transaction that waits here holds the partitions of their database, so the other one has released them, and only
    /// has to end its changes.
    fn awaits_transaction(&self, definitions: &Definitions, request: Args) -> bool {
        let uses_all = || table::find(request).is_ok_and(|row| row.command.databases == Databases::All);
        definitions
            .undecided()
            .any(|(db, owner)| Some(owner) != self.changes.owner && (db == self.db || uses_all()))
    }
}

/// What a request has changed in the definitions of a cluster.
#[derive(Default)]
pub(crate) struct Changes {
    /// The reply waits until all nodes have them.
    pub(crate) conditions: Conditions,
    /// True if the cluster may or may not have made a change.
    pub(crate) is_unconfirmed: bool,
    /// The transaction that makes them, if any.
    owner: Option<Owner>,
    /// Whether any has been made, or may have been.
    has_any: bool,
}

impl Changes {
    /// The changes that `owner` has made, for a node that ends them in place of its coordinator.
    pub(crate) fn left_by(owner: Owner) -> Changes {
        Changes { owner: Some(owner), has_any: true, ..Changes::default() }
    }

    /// Makes further changes undoable. The first change fixes the `owner`.
    pub(crate) fn belong_to(&mut self, owner: Owner) {
        if !self.has_any {
            self.owner = Some(owner);
        }
    }

    /// The transaction, if it has changed anything. It must then be decided where this says, and call [`Changes::end`].
    pub(crate) fn owner(&self) -> Option<Owner> {
        self.owner.filter(|_| self.has_any)
    }

    /// Proposes `changes` of these `definitions`, and waits until this node has later ones; false if another change came first.
    async fn agree<F: Future>(
        &mut self,
        state: &State,
        definitions: &Definitions,
        changes: Settings,
        pause: impl Fn() -> F,
    ) -> Result<bool, CmdError> {
        if changes.is_empty() {
            return Ok(true);
        }
        let proposal = state
            .cluster
            .propose_settings(changes.into_iter().chain([search::after(definitions.revision)]).collect());
        let Some(outcome) = poll_fn(|task| proposal.poll(task)).await else { return Err(self.unconfirmed()) };
        let is_made = matches!(outcome, Outcome::Set(_));
        if is_made {
            self.conditions.asked.push(proposal);
            self.has_any = true;
        }
        let until_ns = state.cluster.now_ns() + TIMEOUT_NS;
        while state.search.now().revision == definitions.revision {
            if state.cluster.now_ns() > until_ns {
                return Err(self.unconfirmed());
            }
            pause().await;
        }
        Ok(is_made)
    }

    /// Notes that the outcome of a change is unknown, and returns the error for that.
    fn unconfirmed(&mut self) -> CmdError {
        self.is_unconfirmed = true;
        self.has_any = true;
        UNCONFIRMED
    }

    /// Keeps the changes if their transaction `is_committed`, and otherwise undoes them; false if that is not
    /// confirmed.
    pub(crate) async fn end<F: Future>(
        &mut self,
        state: &State,
        is_committed: bool,
        pause: impl Fn() -> F,
    ) -> bool {
        let Some(owner) = self.owner() else { return true };
        loop {
            let definitions = state.search.now();
            let changes = definitions.decided(owner, is_committed);
            if changes.is_empty() {
                // Another node may have ended them. It finds no decision if the transaction has changed no key.
                return !is_committed;
            }
            match self.agree(state, &definitions, changes, &pause).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(_) => return false,
            }
        }
    }
}
