//! What CLIENT LIST, KILL, UNBLOCK, TRACKING and PAUSE leave to be done for the clients of other nodes.
//!
//! Such a command first deals with this node's clients, in its place in a pipeline or transaction. It writes a marker and
//! its share of the reply. Before the connection sends or runs anything more, it asks the other nodes
//! (`broadcast/clients.rs`) and replaces both with the whole reply. So no partition is held while a node is awaited, and it
//! does not matter where the reply ends up in that of a transaction.
//!
//! In a transaction, CLIENT KILL and UNBLOCK therefore reach other nodes after all its other commands. CLIENT PAUSE begins
//! only then, so it never holds its own transaction.

use super::{Client, ReplyMode};
use crate::cluster::gateways;
use crate::cluster::metadata::NodeId;
use crate::engine::place::redirect;
use crate::engine::table::command::Cx;
use crate::ordered::VecSet;
use crate::state::State;
use crate::state::clients::pause::Paused;
use crate::state::clients::{ClientShared, client_flag, first_id};
use crate::state::pubsub::tracking::Tracker;
use shoal_protocol::resp::{Args, OwnedArgs, Proto};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// What a connection has to do before its replies may leave.
#[derive(Default)]
pub(crate) struct OtherClients {
    /// The requests for other nodes, in the order of their replies.
    pub(crate) questions: Vec<Question>,
    /// The changes of the cluster's pause, in order.
    pub(crate) pauses: Vec<PauseChange>,
    /// The clients that were killed or unblocked while they waited for a key of another node.
    pub(crate) leaving: Vec<Leaving>,
}

/// A request that other nodes run on their own clients.
pub(crate) struct Question {
    /// Random bytes that mark the reply's place in the output. This node's share of the reply follows them, in RESP2.
    pub(crate) marker: Vec<u8>,
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) total: Total,
    /// The protocol version of the whole reply.
    pub(crate) proto: Proto,
    /// For [`Total::Target`]: the tracker that the connection gets back after an error.
    pub(crate) tracker: Option<Arc<Tracker>>,
}

/// A CLIENT PAUSE or UNPAUSE.
pub(crate) struct PauseChange {
    /// Random bytes that stand for its reply in the output.
    pub(crate) marker: Vec<u8>,
    /// What to pause, and for how many ms; `None` ends the pause.
    pub(crate) wanted: Option<(Paused, i64)>,
    /// Whether the client wants no reply, so that the marker is dropped.
    pub(crate) is_silent: bool,
}

/// How the shares of all nodes make one reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Total {
    /// Their lines, one after the other.
    Lines,
    /// The sum of their counts. Once it has reached `enough`, all clients that were meant are found, and silent nodes do
    /// not matter.
    Count { enough: Option<usize> },
    /// OK if any has counted a client.
    Found,
    /// OK if any has listed the client to which invalidations are redirected.
    Target,
}

/// A client whose request may still wait at another node, and take an element there.
pub(crate) struct Leaving {
    client: Arc<ClientShared>,
    /// How many commands it had finished.
    commands: u64,
}

impl Leaving {
    /// Whether that request is over. The client may already wait with the next one.
    pub(crate) fn has_left(&self) -> bool {
        !self.client.has_flag(client_flag::WAITS_ELSEWHERE)
            || self.client.figures.commands.load(Relaxed) != self.commands
    }
}

/// Holds the replies of `caller` until `client`, which it is about to kill or unblock, waits at no other node. Otherwise an
/// element that the caller pushes next might still go to that client.
pub(crate) fn await_leaving(caller: &mut Client, client: &Arc<ClientShared>) {
    let commands = client.figures.commands.load(Relaxed);
    if client.has_flag(client_flag::WAITS_ELSEWHERE) {
        let leaving = Leaving { client: Arc::clone(client), commands };
        caller.request.other_clients.get_or_insert_default().leaving.push(leaving);
        caller.pipeline.ends_batch = true;
    }
}

/// Has `request` run on the other nodes that may have clients with these `ids`, or on all without `ids`. Returns true
/// if there are such nodes: the command must then write its share of the reply in RESP2.
pub(crate) fn ask(cx: &mut Cx, request: Args, ids: Option<&[u64]>, total: Total) -> bool {
    let mut nodes = if reaches_others(cx) { nodes_with(cx.state, ids) } else { Vec::new() };
    if reaches_others(cx) && may_be_at_gateways(cx.state, ids) {
        nodes.push(gateways::ALL);
    }
    let asks = !nodes.is_empty();
    if asks {
        add_question(cx, request, nodes, total);
    }
    asks
}

/// Replies to a CLIENT TRACKING that redirects to the connection `id` of [another node](node_of), which is asked
/// whether that exists. If not, the client gets back its previous `tracker`.
pub(crate) fn check_target(cx: &mut Cx, id: u64, tracker: Option<Arc<Tracker>>) {
    let request = OwnedArgs::from_iter(["CLIENT", "LIST", "ID", &id.to_string()].map(str::as_bytes));
    add_question(cx, request.as_args(), Vec::from_iter(node_of(cx, id)), Total::Target).tracker = tracker;
    cx.out.bulk(b"");
}

/// Replies to a command that changes the cluster's pause as `wanted`.
pub(crate) fn change_pause(cx: &mut Cx, wanted: Option<(Paused, i64)>) {
    let change =
        PauseChange { marker: write_marker(cx), wanted, is_silent: cx.client.replies != ReplyMode::On };
    cx.client.pipeline.ends_batch = true;
    cx.client.request.other_clients.get_or_insert_default().pauses.push(change);
}

fn write_marker(cx: &mut Cx) -> Vec<u8> {
    let marker = format!("+{:032x}\r\n", fastrand::u128(..)).into_bytes();
    cx.out.raw(&marker);
    marker
}

/// Whether the client's commands concern the clients of other nodes. Cluster-aware clients ask every node themselves, and a
/// sentinel is a server of its own.
pub(crate) fn reaches_others(cx: &Cx) -> bool {
    cx.state.cluster.is_on()
        && !redirect::acts_as_shard(cx.state, &cx.client.shared)
        && !cx.client.is_peer()
        && !cx.client.shared.has_flag(client_flag::SENTINEL)
}

fn add_question<'c>(cx: &'c mut Cx, request: Args, nodes: Vec<NodeId>, total: Total) -> &'c mut Question {
    let marker = write_marker(cx);
    let args = request.iter().map(<[u8]>::to_vec).collect();
    let question = Question { marker, args, nodes, total, proto: cx.out.proto, tracker: None };
    cx.client.pipeline.ends_batch = true;
    cx.client.request.other_clients.get_or_insert_default().questions.push_mut(question)
}

/// The other members that may have clients with these `ids`; all of them without `ids`.
fn nodes_with(state: &State, ids: Option<&[u64]>) -> Vec<NodeId> {
    let (map, me) = (state.cluster.map(), state.cluster.me());
    let firsts: VecSet<u64> = map.members.keys().chain([&me]).map(|node| first_id(*node)).collect();
    // An id below all ranges says nothing about its node.
    let range_of = |id: &u64| firsts.iter().rfind(|first| *first <= id).copied();
    let ranges: Option<VecSet<u64>> = ids.and_then(|ids| ids.iter().map(range_of).collect());
    let may_have = |node: &NodeId| ranges.as_ref().is_none_or(|ranges| ranges.contains(&first_id(*node)));
    map.members.keys().copied().filter(|node| *node != me).filter(may_have).collect()
}

/// Whether other gateways may have clients with these `ids`, or any without `ids`.
fn may_be_at_gateways(state: &State, ids: Option<&[u64]>) -> bool {
    let (cluster, map) = (&state.cluster, state.cluster.map());
    let is_known = |id: &u64| {
        state.clients.get(*id).is_some() || map.members.keys().any(|node| first_id(*node) >> 32 == id >> 32)
    };
    // A gateway's count of the others may be a second old.
    (cluster.is_gateway() || cluster.gateway_count() > 0) && ids.is_none_or(|ids| !ids.iter().all(is_known))
}

/// The other member that gives out this `id`, if there is one. Invalidations are never redirected from or to a gateway.
pub(crate) fn node_of(cx: &Cx, id: u64) -> Option<NodeId> {
    if !reaches_others(cx) || cx.state.cluster.is_gateway() {
        return None;
    }
    nodes_with(cx.state, Some(&[id])).into_iter().find(|node| id >= first_id(*node))
}
