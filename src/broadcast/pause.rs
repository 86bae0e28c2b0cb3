//! Carries out CLIENT PAUSE and UNPAUSE for a whole cluster (`state/clients/pause.rs`).
//!
//! The leader merges the request into the metadata (`membership/users.rs`). As for a change of users, the reply then waits until
//! each member has that map or is down, and each gateway has it or has lost its lease. Whoever gets a lease later has the map first.

use super::users;
use crate::cluster::metadata::Outcome;
use crate::engine::error::CmdError;
use crate::state::clients::pause::{Paused, Period};
use crate::state::{State, unix_ms};
use crate::worker::Worker;
use bytes::Bytes;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Follows the version in [`kind::SETTLED`](crate::transport::data::kind::SETTLED) if the answer is to wait for the pause.
pub(super) const SUBJECT: u8 = 2;
/// The answer of a member that obeys the cluster's pause, as do its gateways. That of 0.4.0 is empty.
const OBEYED: &[u8] = &[1];
/// In place of the version of a pause's map: the question is only whether pauses are obeyed.
const PROBE: u64 = 0;

const OUTDATED: CmdError = CmdError::new(
    "ERR a node or gateway of an earlier release does not follow the cluster's pause; finish the upgrade first",
);
const UNREACHABLE: CmdError =
    CmdError::new("CLUSTERDOWN not all nodes answer, so nothing is paused; see CLUSTER STATUS");
const UNCONFIRMED: CmdError =
    CmdError::new("UNKNOWN not all nodes have confirmed the change of the pause, which may yet take effect");

/// Pauses all nodes for `timeout_ms`.
pub(crate) async fn begin(worker: &Rc<Worker>, mode: Paused, timeout_ms: i64) -> Result<(), CmdError> {
    // Most failures show here, before anything is paused. And the wait for a node that has just died does not use up the timeout.
    are_all_upgraded(worker).await?.then_some(()).ok_or(OUTDATED)?;
    let period = Period::new(mode, unix_ms().saturating_add(timeout_ms));
    share(worker, period).await?.then_some(()).ok_or(UNCONFIRMED)
}

/// Ends the pause at all nodes.
pub(crate) async fn end(worker: &Rc<Worker>) -> Result<(), CmdError> {
    // A node that does not obey pauses has none to end.
    share(worker, Period::default()).await.map(drop)
}

/// Whether no member that is up runs 0.4.0, nor any of their gateways. Fails if some do not answer.
pub(crate) async fn are_all_upgraded(worker: &Rc<Worker>) -> Result<bool, CmdError> {
    confirm(worker, PROBE, UNREACHABLE).await
}

/// Returns whether all nodes obey the `period`.
async fn share(worker: &Rc<Worker>, period: Period) -> Result<bool, CmdError> {
    match worker.state.cluster.agree_on(vec![period.entry()]).await {
        Some(Outcome::Set(version)) => confirm(worker, version, UNCONFIRMED).await,
        _ => Err(UNCONFIRMED),
    }
}

/// Waits until every node with a lease has the map's `version`, and returns whether all obey its pause. Fails with `late` if that takes too long.
async fn confirm(worker: &Rc<Worker>, version: u64, late: CmdError) -> Result<bool, CmdError> {
    let answers = users::answers(worker, version, SUBJECT, applied_here(&worker.state, version)).await;
    Ok(answers.ok_or(late)?.iter().all(|answer| *answer == OBEYED))
}

/// Waits until this node and its gateways have the pause of the map's `version`. Returns the answer for whoever has asked.
pub(super) async fn applied_here(state: &State, version: u64) -> Bytes {
    // The users of a map are applied after its pause.
    users::applied_here(state, version).await;
    state.pause.is_noticed().await;
    // Its worker notices the pause while such a script goes on writing.
    let now_ms = unix_ms();
    if let Some((_, until_ms)) = state.pause.asked().at(now_ms).filter(|_| version != PROBE) {
        let _ = timeout(Duration::from_millis(until_ms.abs_diff(now_ms)), state.scripts.end_of_busy()).await;
    }
    if state.cluster.gateways.all_obey_pauses(state.cluster.now_ns()) { OBEYED.into() } else { Bytes::new() }
}
