//! Commits a transaction whose partitions are all served here, in one round of replication.
//!
//! Their replicas may be on different nodes, so their entries can be lost separately. Therefore all of them prepare at
//! once, as *partners*, and the transaction is committed when each has: nobody decides. The client is answered then, and
//! the entries that finish it go with later ones. The idea is that of CockroachDB's parallel commits.
//!
//! After a failure, anybody finds the outcome by asking all partners ([`settle`]).
//!
//! Invariant: a partner that has finished remembers the commit until all others have finished, too.

use super::{Participant, confirm, confirm_finish, led, try_answer};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::replication::completions::Attempt;
use crate::state::replication::{Replication, Waits, effect};
use crate::state::transaction::{Answer, Ask, Output, Stepped, TransactionId};
use crate::transaction::{Net, ask_primary, join_all};
use std::rc::Rc;

/// Results of more than this many bytes go to the coordinator before the commit, as their records would soon push others
/// out (`state/replication/completions.rs`).
const MAX_RECORDED_BYTES: usize = 256;

/// The number under which the results of the last step of `id` are recorded, whatever its outcome. It is even, like the
/// transaction's own, as odd ones are those of requests that block.
pub(super) fn results_number(id: TransactionId) -> u64 {
    id.number ^ 2
}

/// What is recorded of `stepped` for a coordinator that misses it; empty if it has no results, `None` if they are too
/// large.
fn results_of(stepped: &Stepped) -> Option<Vec<u8>> {
    let mut room = MAX_RECORDED_BYTES;
    let results = stepped.outputs.iter().map(|output| match output {
        Output::Reply { bytes, .. } => {
            room = room.checked_sub(bytes.len() + 1)?;
            Some(Output::Reply { bytes: bytes.clone(), nanos: 0 })
        }
        _ => None,
    });
    let outputs: Vec<Output> = results.collect::<Option<_>>()?;
    if outputs.is_empty() {
        return Some(Vec::new());
    }
    postcard::to_stdvec(&Answer::Concluded(Stepped { outputs, ..Stepped::default() })).ok()
}

/// Whether what a transaction has read of `partition` may yet be lost. Then it has to vote.
fn is_unconfirmed(partition: &Partition) -> bool {
    let mut waits = Waits::default();
    partition.replication.iter().for_each(|own| own.add_waits(&mut waits, false));
    !waits.is_empty()
}

impl Participant<'_> {
    /// Commits `id`, which has all of `held` and has `changed` some, as far as this node can alone. Its `decider` must be
    /// in this `epoch`. False if it takes two phases; nothing is done then.
    pub(super) fn commit_here(
        &mut self,
        (id, client): (TransactionId, u64),
        held: &mut Held,
        changed: PartitionSet,
        (decider, epoch): (u8, u64),
        stepped: &Stepped,
    ) -> bool {
        let results = results_of(stepped);
        let own = held.iter_mut().find(|(number, _)| *number == decider).and_then(|(_, own)| led(own));
        // The coordinator may have given up on this step, and have been told that it has not run.
        let is_late = |own: &Replication| {
            own.epoch != epoch
                || own.completions.is_late(Attempt { request: id.number, ..Attempt::default() })
        };
        let (Some(own), Some(results)) = (own.filter(|own| !is_late(own)), results) else { return false };
        if !results.is_empty() {
            own.complete(results_number(id), Some(&results));
        }
        let votes = |number: u8, own: &Partition| {
            number == decider || changed.contains(number) || is_unconfirmed(own)
        };
        let partners: Vec<u8> =
            held.iter().filter(|(number, own)| votes(*number, own)).map(|(number, _)| *number).collect();
        for (number, partition) in held {
            if !partners.contains(number) {
                self.release_unchanged(id, *number, partition);
            } else if partners.len() == 1 {
                self.commit_alone(id, *number, partition, &[]);
            } else {
                self.prepare(id, (*number, partition), decider, client, |out| {
                    effect::write_partners(out, &partners)
                });
                partition.with_ledger(|ledger| ledger.note_partners(partners.clone()));
            }
        }
        self.partners = if partners.len() > 1 { partners } else { Vec::new() };
        true
    }
}

/// Returns `answer` once the transaction `id` is committed, and has its `partners` finish it.
pub(super) async fn conclude(
    net: &Net,
    (id, partners): (TransactionId, Vec<u8>),
    answer: Answer,
    waits: Waits,
    lease_epoch: u64,
) -> Answer {
    let answer = confirm(net, answer, waits, lease_epoch).await;
    if answer == Answer::Unknown || partners.is_empty() {
        return answer;
    }
    let finish = Ask::Finish { id, partitions: partners.clone(), commit: true };
    let (finished, waits) = loop {
        match try_answer(net.worker(), &finish) {
            Some(done) => break done,
            None => net.give_way().await,
        }
    };
    let own = Rc::clone(net);
    net.spawn(Box::pin(async move {
        if confirm_finish(&own, finished, waits, lease_epoch).await.is_done() {
            let coordinated = &own.worker().state.cluster.coordinated;
            partners.into_iter().for_each(|partner| coordinated.note_known(id, partner));
        }
    }));
    answer
}

/// Finds out whether `id` is committed, and tells its `partners`. Does nothing if that depends on one that does not answer.
pub(in crate::transaction) async fn settle(net: &Net, id: TransactionId, partners: &[u8]) {
    let ask = |partner: &u8| ask_primary(net, *partner, Ask::Outcome { id, decider: *partner });
    let answers = join_all(partners.iter().map(ask)).await;
    let commit =
        answers.contains(&Answer::Committed) || answers.iter().all(|it| matches!(it, Answer::Prepared(_)));
    if commit || answers.contains(&Answer::Aborted) {
        // One that misses this finds it out by itself.
        let tell =
            |partner: &u8| ask_primary(net, *partner, Ask::Finish { id, partitions: vec![*partner], commit });
        join_all(partners.iter().map(tell)).await;
    }
}
