//! Commits an attempt on contended keys, in three rounds:
//!
//! 1. Each node takes its locks, proposes a place, and sends its votes to the replicas.
//! 2. All horizons are raised to the highest proposal. Meanwhile the votes have arrived, which the answers confirm.
//! 3. The transaction runs in its turn: each partition's share there, or all of it at its decider.

use super::commit::{CommitError, results_of};
use super::{Abort, Attempt, Phase, Slot};
use crate::engine::record::report::Detail;
use crate::state::transaction::{
    Affected, Answer, Ask, Ballot, Call, Delegation, End, Mode, Output, Place, Record, Status, Stepped,
};
use crate::transaction::delegate::Delegated;
use crate::transaction::outcome::{self, Retries, Statuses, Verdict};
use crate::transaction::{ask, forgetting};

/// The largest value that travels to a decider, in bytes.
const MAX_CARRIED_BYTES: usize = 256 << 10;

impl Attempt {
    /// Commits an attempt whose commands have all been deferred.
    pub(super) async fn commit_shares(&mut self) -> Result<(), CommitError> {
        let ballot = Ballot { partitions: self.locks.partitions(), decider: None, is_ordered: true };
        self.announce(false);
        self.phase = Phase::Closed;
        let (place, shared) = self.propose(ballot).await?;
        self.note_contended(&shared);
        let statuses = match place {
            Some(place) => outcome::raise(self.net(), self.id, ballot.partitions, place).await,
            None => None,
        };
        let record = match statuses.and_then(|statuses| Verdict::of(&ballot, &statuses)) {
            Some(Verdict::Committed(record)) => record,
            Some(Verdict::Aborted) | None => {
                let (record, _) = self.recover(ballot).await?;
                let place = record.place.ok_or(CommitError::Unknown)?;
                let mut retries = Retries::default();
                while outcome::raise(self.net(), self.id, ballot.partitions, place).await.is_none() {
                    if !retries.again(self.net()).await {
                        return Err(CommitError::Unknown);
                    }
                }
                record
            }
        };
        let statuses = outcome::commit(self.net(), self.id, ballot.partitions, &record, Affected::default())
            .await
            .ok_or(CommitError::Unknown)?;
        forgetting::schedule(self.net(), self.id, ballot.partitions);
        self.note_shares(&statuses)
    }

    /// The first round. Returns the highest proposal, unless an answer is missing, and the keys that other ordered
    /// transactions use too.
    async fn propose(&mut self, ballot: Ballot) -> Result<(Option<Place>, Vec<u64>), Abort> {
        let nodes = self.nodes_where(|_, _| true);
        let mut highest = Some(Place::default());
        let mut all_shared = Vec::new();
        let mut result = Ok(());
        for (node, answer) in nodes.iter().zip(self.send_steps(&nodes, End::Vote(ballot)).await) {
            match answer {
                Answer::Unknown => {
                    highest = None;
                    continue;
                }
                Answer::Proposed { place, ref shared, .. } => {
                    highest = highest.map(|highest| highest.max(place));
                    all_shared.extend(shared);
                }
                _ => {}
            }
            result = result.and(self.note_answer(*node, answer));
        }
        result.inspect_err(|_| self.phase = Phase::Failed)?;
        Ok((highest, all_shared))
    }

    /// Puts the results of the deferred commands into their slots.
    fn note_shares(&mut self, statuses: &Statuses) -> Result<(), CommitError> {
        for node in self.nodes_where(|_, _| true) {
            let mut deferred = std::mem::take(&mut self.enlisted(node).deferred);
            deferred.sort_unstable();
            for share in deferred.chunk_by(|(one, _), (other, _)| one == other) {
                let stepped: Stepped = results_of(statuses, share[0].0)?;
                self.add_statistics(&stepped);
                self.enlisted(node)
                    .outputs
                    .extend(share.iter().map(|(_, index)| *index).zip(stepped.outputs));
            }
        }
        Ok(())
    }

    /// Has the `decider` run and commit `call`, which has these `keys`. A script that is called by its digest has this
    /// `source`.
    pub(in crate::transaction) async fn delegate(
        &mut self,
        decider: u8,
        keys: &[&[u8]],
        call: Call,
        source: Option<Vec<u8>>,
        has_waited: Option<bool>,
    ) -> Result<Delegated, CommitError> {
        let others = self.locks.partitions().iter().filter(|number| *number != decider).collect();
        let slots = self.ask_for_copies(call.db, keys, keys.len(), others, MAX_CARRIED_BYTES);
        let commit = async move |attempt: &mut Attempt| {
            attempt.commit_at(decider, slots, call, source, has_waited).await
        };
        // A blocking request is dropped when its client disconnects, which must not interrupt the commit.
        if has_waited.is_some() {
            self.detached(commit).await.ok_or(CommitError::Unknown)?
        } else {
            commit(self).await
        }
    }

    /// The rounds of [`Attempt::delegate`]. The first one puts copies of the other partitions' keys into the `slots`.
    async fn commit_at(
        &mut self,
        decider: u8,
        slots: Vec<Slot>,
        call: Call,
        source: Option<Vec<u8>>,
        has_waited: Option<bool>,
    ) -> Result<Delegated, CommitError> {
        let ballot = Ballot { partitions: self.locks.partitions(), decider: Some(decider), is_ordered: true };
        let others = ballot.partitions.without(&ballot.voters());
        // The other partitions get their changes after the commit, so a node that cannot write has to refuse now.
        for lock in Vec::from_iter(self.locks.iter().filter(|lock| lock.mode == Mode::Write)) {
            let member = self.enlisted(self.runner_of(lock.partition));
            member.needs_memory = true;
            member.writes = true;
        }
        self.phase = Phase::Failed;
        let (place, shared) = match self.propose(ballot).await {
            // A locking attempt finds out which command is refused, if any.
            Err(Abort::NoMemory | Abort::Unsaved | Abort::Paused) => {
                return Err(CommitError::Aborted(Abort::Unplanned));
            }
            proposed => proposed?,
        };
        let place = place.ok_or(Abort::Unserved)?;
        let copy = |slot| if let Some(Output::Copies(copy)) = self.output(slot) { Some(copy) } else { None };
        let copies = slots.into_iter().map(copy).collect::<Option<_>>().ok_or(Abort::Unplanned)?;
        let statuses =
            outcome::raise(self.net(), self.id, ballot.partitions, place).await.ok_or(Abort::Unserved)?;
        if !others.iter().all(|number| matches!(statuses.get(&number), Some(Status::Voted(_)))) {
            return Err(CommitError::Aborted(Abort::Unserved));
        }
        let delegation = Delegation {
            id: self.id,
            decider,
            place,
            locks: self.locks.clone(),
            copies,
            call,
            source,
            has_waited,
            caller: self.origin.caller,
            user: self.user_name(),
            regions: self.sharding.version,
            reports_commands: Detail::wanted(self.state()) == Detail::Commands,
            is_held: self.messages.announcement.as_ref().is_some_and(|announcement| announcement.is_held),
        };
        self.phase = Phase::Closed;
        let statuses =
            match ask(self.net(), self.runner_of(decider), Ask::Delegate(Box::new(delegation))).await {
                Answer::Statuses(statuses) => statuses.into_iter().collect(),
                Answer::Unknown => self.recover(ballot).await?.1,
                refusal => {
                    self.phase = Phase::Failed;
                    let abort = if refusal == Answer::Refused { Abort::Unplanned } else { Abort::Unserved };
                    return Err(CommitError::Aborted(abort));
                }
            };
        let changes =
            statuses.get(&decider).and_then(Status::record).ok_or(CommitError::Unknown)?.changes.clone();
        // Contention is noted only after a commit. Otherwise pops that find nothing would keep an empty list hot.
        self.note_contended(&shared);
        self.finish(ballot, others, Record { place: Some(place), changes, ..Record::default() }).await;
        results_of(&statuses, decider)
    }
}
