//! What a node that is cut off from its cluster (`state/cluster/cut_off.rs`) does about a client's requests.
//!
//! Health checks fail at once. Other requests wait for a lease as usual, and their connection is closed if none comes.

use crate::engine::client::{Caller, Client};
use crate::engine::error::CmdError;
use crate::state::State;
use crate::state::clients::client_flag;

/// The reply to a health check.
pub(crate) const ERROR: CmdError = CmdError::new(
    "CLUSTERDOWN this node cannot reach a leader with a quorum: use another one, and see CLUSTER STATUS",
);

/// Whether `client` should look for another node. Clients within the process have no other, and proxy mode needs no lease.
fn concerns(state: &State, client: &Client) -> bool {
    state.is_cut_off()
        && matches!(client.caller, Caller::Socket)
        && !client.shared.is_detached
        && !client.shared.has_flag(client_flag::INTERNAL)
        && !state.upstreams.is_proxied(client.db)
}

/// Has the connection closed after its replies if it should look for another node; returns whether it should.
#[cold]
pub(crate) fn let_go(state: &State, client: &mut Client) -> bool {
    let goes = concerns(state, client);
    if goes {
        client.close();
    }
    goes
}
