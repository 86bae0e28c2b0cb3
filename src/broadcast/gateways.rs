//! Asks all gateways a question of `survey.rs`.
//!
//! Gateways accept no connections. A member asks them over the links that they have opened, also on behalf of another gateway.

use super::clients::ask_member;
use super::survey::{self, Silence};
use crate::cluster::gateways;
use crate::cluster::metadata::NodeId;
use crate::ordered::{ColdSort, VecMap};
use crate::state::State;
use crate::state::cluster::gateways::Question;
use crate::worker::Worker;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a gateway may take to answer. It stays below one lease, and grows with `cluster-lease-time`.
pub(super) const TIMEOUT: Duration = Duration::from_millis(450);

/// What a gateway has answered.
#[derive(Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) node: NodeId,
    /// Its name in replies, which no member and no other gateway has.
    pub(super) name: String,
    /// `None` if it was late.
    bytes: Option<ByteBuf>,
}

impl Answer {
    pub(super) fn bytes(&self, state: &State) -> Result<&[u8], Silence> {
        self.bytes
            .as_deref()
            .map(Vec::as_slice)
            .ok_or_else(|| Silence::after(state.cluster.stretched(TIMEOUT)))
    }
}

/// The answers of all gateways but this node to an encoded `question`. If that `changes` something, it is never sent twice.
pub(super) async fn ask_all(
    worker: &Rc<Worker>,
    question: &[u8],
    changes: bool,
) -> Result<Vec<Answer>, Silence> {
    let state = &worker.state;
    if !state.cluster.is_gateway() {
        return Ok(ask_linked(state, question, state.cluster.me()).await);
    }
    let member = state.cluster.any_member().ok_or_else(|| Silence::without_link(state, gateways::ALL))?;
    let answer = ask_member(worker, member, &survey::for_gateways(question), changes).await?;
    answer.and_then(|all| postcard::from_bytes(&all).ok()).ok_or_else(|| Silence::without_link(state, member))
}

/// Asks the gateways that have a link to this member, except the `asker`. One whose link ends has gone, and is left out.
pub(super) async fn ask_linked(state: &State, question: &[u8], asker: NodeId) -> Vec<Answer> {
    let (cluster, question) = (&state.cluster, Question::Survey(question.to_vec()));
    let all = cluster.gateways.present(cluster.now_ns());
    let mut at_address = VecMap::<&str, usize>::new();
    all.iter().for_each(|(_, profile)| *at_address.entry(&profile.address).or_default() += 1);
    let asking = all.iter().filter(|(node, _)| *node != asker).map(|(node, profile)| {
        let is_shared = at_address[&profile.address.as_str()] > 1;
        let name =
            gateways::name_of(&if is_shared { format!("{node:016x}") } else { profile.address.clone() });
        let answer = timeout(cluster.stretched(TIMEOUT), cluster.gateways.ask(*node, &question));
        async move {
            let bytes = match answer.await {
                Ok(answer) => Some(ByteBuf::from(answer?)),
                Err(_) => None,
            };
            Some(Answer { node: *node, name, bytes })
        }
    });
    let mut answers = Vec::from_iter(join_all(asking).await.into_iter().flatten());
    answers.cold_sort_by(|one, other| one.name.cmp(&other.name));
    answers
}
