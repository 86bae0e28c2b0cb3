//! Finds out whether a retried request has already run. Another node retries when its link ends before the answer arrives.
//! See `state/replication/completions.rs`.

use crate::engine::admit::disk::{Obstacle, obstacle_to_writes};
use crate::engine::client::Client;
use crate::engine::context::Flow;
use crate::engine::place::is_misrouted;
use crate::state::State;
use crate::state::cluster::awaited::{Status, belongs_to};
use crate::state::cluster::gateways::FORGET_NS;
use crate::state::replication::completions::Found;
use shoal_protocol::resp::Output;

/// What a retry carries, so that the record of an earlier attempt can be found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Again {
    /// The partition that may have run it.
    pub partition: u8,
    /// The time since it was first sent, in ms.
    pub(crate) age_ms: u32,
    /// The version of the map when it was first sent. `None` in the first attempt, and once its record may have been dropped.
    pub(crate) first_known: Option<u64>,
}

/// It is unknown whether a retried request has run.
pub(crate) struct Forgotten;

/// If `client`'s request is a retry and has already run, writes its recorded answer to `out`. Returns `None` if the request
/// must run now, and a flow if it has been answered or refused, or has to wait.
pub(crate) fn recall(
    state: &State,
    client: &mut Client,
    out: &mut Output,
    again: Again,
) -> Result<Option<Flow>, Forgotten> {
    let Some(attempt) = client.peer().map(|peer| peer.attempt).filter(|attempt| attempt.before > 0) else {
        return Ok(None);
    };
    let Some(mut partition) = state.keyspace.try_enter(again.partition) else {
        return Ok(Some(Flow::Contended));
    };
    if !partition.is_led() || partition.is_newer_than(client.known()) || !state.cluster.has_lease() {
        client.refuse();
        return Ok(Some(Flow::Next));
    }
    let Some(replication) = &mut partition.replication else { return Ok(None) };
    // Read under the partition's lock, so that the status is at least as new as the one by which records were dropped.
    if state.cluster.senders().status(attempt.request) == Status::Done {
        return Err(Forgotten);
    }
    // A process that has been replaced does not know that its records are kept only for a time.
    let is_named = || {
        state
            .cluster
            .local_map()
            .members
            .values()
            .any(|member| belongs_to(attempt.request, member.incarnation))
    };
    let is_kept = u64::from(again.age_ms) * 1_000_000 <= FORGET_NS / 2 || is_named();
    let disk = state.snapshots.waiting.wakes();
    match replication.completions.find(attempt, again.first_known.filter(|_| is_kept)) {
        // The answer depends on a log entry that cannot be synced here. Only a node that takes over can confirm it.
        Found::Answer(_) if state.log.is_failing() && state.log.confirms() => {
            match obstacle_to_writes(state, [again.partition].into_iter().collect()) {
                Some(Obstacle::Unsaved(_)) => Err(Forgotten),
                _ => Ok(Some(Flow::Wait(disk.ticket()))),
            }
        }
        Found::Answer(answer) => {
            // The answer may depend on an entry that not all replicas have yet.
            replication.add_waits(&mut client.conditions.waits, false);
            client.conditions.lease.is_due = true;
            if client.peer().is_some_and(|peer| peer.holds) {
                client.report.note_held(attempt.request);
            }
            out.raw(&answer);
            Ok(Some(Flow::Next))
        }
        // The sender has to learn that it has not run here, before it looks for the keys elsewhere.
        Found::Nothing if is_misrouted(state, client) => {
            if let Some(peer) = client.peer_mut() {
                peer.refused = true;
                peer.is_misrouted = true;
            }
            Ok(Some(Flow::Next))
        }
        Found::Nothing => Ok(None),
        Found::Unknown => Err(Forgotten),
    }
}
