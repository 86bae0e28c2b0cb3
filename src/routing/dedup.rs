//! Requests that another node sends again, as their link ended before the answer arrived: finds out what became of them.
//! See `state/replication/completions.rs`.

use crate::engine::admit::disk::{Obstacle, obstacle_to_writes};
use crate::engine::client::Client;
use crate::engine::context::Flow;
use crate::engine::place::is_misrouted;
use crate::state::State;
use crate::state::cluster::awaited::Status;
use crate::state::replication::completions::{Began, Found};
use shoal_protocol::resp::Output;

/// A request that is sent again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Again {
    /// The partition that may have run it.
    pub partition: u8,
    /// The time since it was first sent, in ms.
    pub age_ms: u32,
    /// The version of the map by then. `None` in the first attempt.
    pub first_known: Option<u64>,
}

/// It is unknown whether a request that is sent again has run.
pub struct Forgotten;

/// Answers `client`'s request if that is sent again and has run, as running it would. `None` if it must run now.
pub fn recall(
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
    let Some(own) = &mut partition.replication else { return Ok(None) };
    // Under the lock, so that this is no older than what records have been dropped by.
    let status = state.cluster.senders().status(attempt.request);
    if status == Status::Done {
        return Err(Forgotten);
    }
    let version = again.first_known.filter(|_| status == Status::Awaited);
    let began = Began { version, age_ns: u64::from(again.age_ms) * 1_000_000 };
    match own.completions.find(attempt, began, state.cluster.now_ns()) {
        // The answer rests on an entry that cannot be synced here. Only a node that takes over can confirm it.
        Found::Answer(_) if state.log.is_failing() && state.log.confirms() => {
            match obstacle_to_writes(state, [again.partition].into_iter().collect()) {
                Some(Obstacle::Unsaved(_)) => Err(Forgotten),
                _ => Ok(Some(Flow::Reserved)),
            }
        }
        Found::Answer(answer) => {
            // It may rest on an entry that not all replicas have yet.
            own.add_waits(&mut client.conditions.waits, false);
            client.conditions.lease.is_due = true;
            if client.peer().is_some_and(|peer| peer.holds) {
                client.report.note_held(attempt.request);
            }
            out.raw(&answer);
            Ok(Some(Flow::Next))
        }
        // The sender has to learn that it has not run here, before it looks for the keys elsewhere.
        Found::Nothing if is_misrouted(state, client) => {
            client.peer_mut().into_iter().for_each(|peer| (peer.refused, peer.is_misrouted) = (true, true));
            Ok(Some(Flow::Next))
        }
        Found::Nothing => Ok(None),
        Found::Unknown => Err(Forgotten),
    }
}
