//! The waits that keep an old password from opening anything (`state/cluster/users.rs`).

use crate::cluster::metadata::NodeId;
use crate::engine::client::Client;
use crate::process::until_due;
use crate::state::State;
use crate::state::clients::client_flag;
use crate::state::cluster::users::{PATIENCE, TICK, Users};
use crate::transport::data::{is_down, kind, link};
use crate::worker::{REQUEST_TIMEOUT, Worker};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout, timeout_at};

/// Follows the version in [`kind::SETTLED`] if the answer need not wait for other settings than users.
pub(super) const ONLY_USERS: u8 = 1;
/// Delay before a member whose link has failed is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Watches whether this node knows the current users, for ever.
pub(crate) async fn run(state: Arc<State>) {
    loop {
        sleep(until_due(TICK)).await;
        state.watch_users();
    }
}

/// Waits until no node with a lease lacks the users of the map's `version`; false if that takes too long.
pub(super) async fn applied(worker: &Rc<Worker>, version: u64) -> bool {
    let here = applied_here(&worker.state, version).map(|()| Bytes::new());
    answers(worker, version, ONLY_USERS, here).await.is_some()
}

/// The answers of all members that are up, once each has applied what `subject` stands for of the map's `version`. This
/// node's answer is that of `here`. `None` if that takes too long.
pub(super) async fn answers(
    worker: &Rc<Worker>,
    version: u64,
    subject: u8,
    here: impl Future<Output = Bytes>,
) -> Option<Vec<Bytes>> {
    let (cluster, question) = (&worker.state.cluster, [&version.to_le_bytes()[..], &[subject]].concat());
    let all = async {
        // An earlier map may call a member down that has since got a lease.
        cluster.users.applied(version).await;
        let map = cluster.map();
        let others = map.members.keys().filter(|node| **node != cluster.me());
        let elsewhere = join_all(others.map(|node| answer_of(worker, *node, &question)));
        let (others, own) = tokio::join!(elsewhere, here);
        others.into_iter().flatten().chain([own]).collect()
    };
    timeout(REQUEST_TIMEOUT + 2 * cluster.lease_time(), all).await.ok()
}

/// Waits until this node has the users of the map's `version`, and no gateway lacks them under a lease of this node.
pub(super) async fn applied_here(state: &State, version: u64) {
    state.cluster.users.applied(version).await;
    super::settings::await_gateways(state, |applied| applied.users >= version).await;
}

/// The answer of `node` to a `question`; `None` once it is down.
async fn answer_of(worker: &Rc<Worker>, node: NodeId, question: &[u8]) -> Option<Bytes> {
    let ask = async || link(worker, node).await?.try_request(kind::SETTLED, question).ok()?.await.ok();
    // A member that this node cannot reach may still have its lease and its clients.
    let answered = async {
        loop {
            match ask().await {
                Some(answer) => return answer,
                None => sleep(RETRY_DELAY).await,
            }
        }
    };
    tokio::select! {
        biased;
        () = is_down(worker, node) => None,
        answer = answered => Some(answer),
    }
}

/// Waits until the requests of a provisional `client` may be sent, or have to fail. Returns false if it has been closed.
pub(super) async fn confirm(state: &State, client: &mut Client, mut until: Instant) -> bool {
    let known = || state.users_are(|users| matches!(users, Users::Current | Users::Recent));
    while timeout_at(until.into(), known()).await.is_err() {
        if !state.cluster.has_stood_still_within(PATIENCE) {
            // Routing sends nothing for such a client, and answers CLUSTERDOWN.
            client.shared.set_flag(client_flag::GAVE_UP, true);
            client.close();
            break;
        }
        until = Instant::now() + REQUEST_TIMEOUT;
    }
    state.check_session(&client.shared)
}
