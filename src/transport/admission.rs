//! Whom the cluster port admits.
//!
//! A member can read and change everything. So without `cluster-secret`, a node that wants to join needs what a client
//! with all rights needs.

use crate::cluster::link::Identity;
use crate::config::{Config, id};
use crate::state::State;
use crate::transport;

/// This node's identity for the links that it accepts, with what it requires of a node that has yet to join.
pub(crate) fn identity(state: &State) -> Option<Identity> {
    let identity = transport::identity(state)?;
    // A member may not know the users of its cluster yet.
    let knows_users = identity.cluster == 0 || !state.cluster.is_learning();
    let rules = state.acl.default_user().rules();
    if knows_users && rules.enabled && rules.is_free() && is_password_enough(&state.config) {
        Some(Identity { is_open: rules.no_password, ..identity })
    } else {
        Some(Identity { is_open: false, password: Vec::new(), ..identity })
    }
}

/// Whether a process that can open a link needs nothing but a password to be a client: no certificate, and no access to
/// a Unix socket.
fn is_password_enough(config: &Config) -> bool {
    let is_open = |port| config.int(port) != 0;
    let has_socket = |socket| config.path(socket).is_some();
    if is_open(id::PORT) {
        true
    } else if is_open(id::TLS_PORT) || is_open(id::MEMCACHED_TLS_PORT) {
        // Encrypted links require a certificate of the same authorities.
        config.flag(id::TLS_CLUSTER) || config.choice(id::TLS_AUTH_CLIENTS) != "yes"
    } else {
        !has_socket(id::UNIXSOCKET) && !has_socket(id::MEMCACHED_UNIXSOCKET)
    }
}
