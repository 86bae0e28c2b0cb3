//! What the simulation's model of gateways and their sponsors (`tests/sim/gateways.rs`) needs of a node's state.

pub use crate::membership::gateway::choice::Choice;

use crate::cluster::gateways::Listing;
use crate::cluster::link::{Connection, Link, Sender};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::membership::gateway;
use crate::state::State;
use crate::state::cluster::gateways::{Abilities, Applied, Profile, Question};
use crate::transaction::participant;
use crate::transport::{self, Purpose};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// Makes a control link of either end of a `connection`.
pub fn control_link(state: &State, connection: Connection) -> Link {
    transport::accept(state, connection, Purpose::Control)
}

/// Takes the requests to change the list of gateways that this node has made.
pub fn take_listings(state: &State) -> Vec<Listing> {
    match pin!(state.cluster.gateways.listings.drain()).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(requests) => requests,
        Poll::Pending => Vec::new(),
    }
}

// A gateway's side.

/// Makes a node the gateway `node`. Call this before its worker starts.
pub fn prepare(state: &State, node: NodeId) {
    gateway::prepare(state, node);
}

/// Has a gateway go by a newer `map`, whose settings and users it has already.
pub fn adopt(state: &State, map: Metadata) {
    let version = map.version;
    gateway::adopt(state, map);
    state.cluster.users.note_applied(version);
    state.cluster.note_settled(version);
}

/// A gateway's sponsor; 0 before its first lease.
pub fn sponsor(state: &State) -> NodeId {
    state.cluster.sponsor.node()
}

/// Makes `node` the sponsor.
pub fn set_sponsor(state: &State, node: NodeId) {
    state.cluster.sponsor.set(node);
}

/// Grows when the sponsor should be asked without delay.
pub fn urgency(state: &State) -> u64 {
    state.cluster.sponsor.urgent.get()
}

/// A gateway's answer to a member's `question`. It takes part in no surveys.
pub fn answer(state: &State, question: &[u8]) -> Option<Vec<u8>> {
    match postcard::from_bytes(question).ok()? {
        Question::News => {
            state.cluster.sponsor.urgent.increase();
            Some(Vec::new())
        }
        Question::Probe => Some(Vec::new()),
        Question::IsRunning(number) => postcard::to_vec(&participant::is_running(state, number)).ok(),
        Question::Survey(_) => None,
    }
}

// A member's side.

/// Notes a report of the gateway that has opened `link`.
pub fn note_report(state: &State, link: &Sender) {
    state.cluster.gateways.note_profile(link, Profile::default(), state.cluster.now_ns());
}

/// Notes a lease of `length_ns` for the gateway that has opened `link`.
pub fn note_lease(state: &State, link: &Sender, length_ns: u64) {
    let cluster = &state.cluster;
    cluster.gateways.note_lease(link, Applied::default(), Abilities::OWN, length_ns, cluster.now_ns());
}

/// Whether `gateway` has a lease of this member.
pub fn sponsors(state: &State, gateway: NodeId) -> bool {
    state.cluster.gateways.leases(state.cluster.now_ns()).iter().any(|(node, _)| *node == gateway)
}

/// Tells the gateways that have a lease of this member of a new map.
pub fn tell_news(state: &State) {
    state.cluster.gateways.tell_news(state.cluster.now_ns());
}

/// Drops the gateways that have been silent for too long.
pub fn forget_silent(state: &State) {
    state.cluster.gateways.forget_silent(state.cluster.now_ns());
}

/// Notes that the last control link of `gateway` has ended.
pub fn note_gone(state: &State, gateway: NodeId) {
    state.note_gateway_gone(gateway);
}

/// Notes that `gateway` has let its lease lapse, and answers no member.
pub fn note_hung(state: &State, gateway: NodeId) {
    state.note_gateway_hung(gateway);
}
