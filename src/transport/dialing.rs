//! Connects to the machines of other nodes, at the pace that `state/cluster/dialing.rs` sets for all tasks together.

use super::names::{self, Host};
use super::outgoing;
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::state::State;
use crate::state::cluster::dialing::{Route, Turn};
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The least time that one task gives an attempt before it makes another.
const ATTEMPT_TIME: Duration = Duration::from_millis(50);

/// Connects to `address`, where `node` is expected.
pub(super) async fn dial(state: &State, address: &str, node: Option<NodeId>) -> io::Result<TcpStream> {
    let route = Route::Direct(node, address.to_string());
    paced(state, &route, connect(state, &route, address)).await
}

/// Makes an `attempt` on `route` in its turn, unless that of another task has just failed.
pub(super) async fn paced<T>(
    state: &State,
    route: &Route,
    attempt: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    await_turn(state, route).await?;
    let outcome = attempt.await;
    state.cluster.dialing.note(route, outcome.as_ref().err(), state.cluster.now_ns());
    outcome
}

/// The kernel repeats a lost attempt only after a second, although the network may be back long before. So further attempts
/// are made beside the first.
async fn connect(state: &State, route: &Route, address: &str) -> io::Result<TcpStream> {
    let source = state.config.text(id::BIND_SOURCE_ADDR);
    let host = if matches!(route, Route::Direct(Some(_), _)) { Host::Node } else { Host::Server };
    let addresses = names::resolve_address(host, address).await?;
    let attempt = || outgoing::connect(&source, &addresses[..]);
    let next_turn = || async {
        sleep(ATTEMPT_TIME).await;
        await_turn(state, route).await
    };
    let again = async {
        next_turn().await?;
        loop {
            tokio::select! {
                biased;
                done = attempt() => return done,
                turn = next_turn() => turn?,
            }
        }
    };
    tokio::select! {
        biased;
        done = attempt() => done,
        done = again => done,
    }
}

async fn await_turn(state: &State, route: &Route) -> io::Result<()> {
    let dialing = &state.cluster.dialing;
    loop {
        let seen = dialing.outcomes.get();
        match dialing.turn(route, state.cluster.now_ns()) {
            Turn::Try => return Ok(()),
            Turn::Fail(error) => return Err(error),
            Turn::Wait(delay) => _ = timeout(delay, dialing.outcomes.wait_for(|now| now != seen)).await,
        }
    }
}
