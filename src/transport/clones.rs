//! Refuses a second process that runs as a member, as happens when a machine is cloned with its `dir`.
//!
//! A clone looks like a member that has restarted at another address, except that the process in the map still answers. So that
//! one is asked first. It has to happen before any request: the clone of a leader would lead in the same term.

use super::Purpose;
use crate::cluster::link::{CLONED, CallError, Connection, Link};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::state::State;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::time::Duration;
use tokio::time::timeout;

/// A kind of request that every release refuses at once, on control links and data links.
const PING: u8 = 0x2f;
/// How long the process in the map may take to answer. It grows with the length of leases.
const PING_TIMEOUT: Duration = Duration::from_millis(300);
/// For how long a clone's link stays open to tell it why it is refused.
const REFUSAL_TIME: Duration = Duration::from_secs(2);

/// Whether `map` has another process than `incarnation` for `node`, and that still runs.
pub(crate) async fn is_clone(state: &State, map: &Metadata, node: NodeId, incarnation: u64) -> bool {
    let Some(known) =
        map.members.get(&node).map(|member| member.incarnation).filter(|known| *known != incarnation)
    else {
        return false;
    };
    if node == state.cluster.me() {
        return state.cluster.incarnation() == Some(known);
    }
    let links = state.cluster.protection.links();
    let links = links.iter().filter(|link| (link.node(), link.sender.peer().incarnation) == (node, known));
    let pings: FuturesUnordered<_> =
        links.filter_map(|link| link.sender.try_request(PING, &[]).ok()).collect();
    let answered = pings.any(|answer| std::future::ready(matches!(answer, Err(CallError::Refused(_)))));
    timeout(state.cluster.stretched(PING_TIMEOUT), answered).await.unwrap_or(false)
}

/// Refuses all that a clone asks on a control link.
pub(crate) async fn refuse(state: &State, connection: Connection) {
    let link = Link::new(connection, Purpose::Control.limits(state));
    let _ = timeout(REFUSAL_TIME, link.run(|sender, frame| sender.refuse(frame.id, CLONED))).await;
}
