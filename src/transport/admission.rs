//! Whom the cluster port admits.
//!
//! A member can read and change everything. So without `cluster-secret`, a node that wants to join needs what a client
//! with all rights needs.

use super::attempts::variants;
use crate::cluster::link::{Admission, Identity};
use crate::config::{Config, id};
use crate::state::State;
use crate::state::cluster::protection::requires_certificates;
use crate::state::cluster::users::Users;
use crate::transport;

/// What this node requires of members, and of a node that has yet to join.
pub(super) fn of(state: &State) -> Option<Admission> {
    let identity = transport::identity(state)?;
    // A node that joins gets the cluster's key, which no later check could take back.
    let knows_users = identity.cluster == 0 || state.users() == Users::Current;
    let rules = state.acl.default_user().rules();
    let identities = if knows_users && rules.enabled && rules.is_free() && is_password_enough(&state.config) {
        variants(state, &Identity { is_open: rules.no_password, ..identity }, &transport::passwords(state))
    } else {
        variants(state, &Identity { is_open: false, password: Vec::new(), ..identity }, &[])
    };
    let protection = &state.cluster.protection;
    let optional_tls = protection.optional_tls.read().clone();
    let takes_plain_gateways = !requires_certificates(&state.config);
    Some(Admission { identities, optional_tls, plain_members: protection.unmarked(), takes_plain_gateways })
}

/// Whether a process that can open a link needs nothing but a password to be a client: no certificate, and no access to
/// a Unix socket.
fn is_password_enough(config: &Config) -> bool {
    let is_open = |port| config.int(port) != 0;
    let has_socket = |socket| config.path(socket).is_some();
    if is_open(id::PORT) {
        true
    } else if is_open(id::TLS_PORT) || is_open(id::MEMCACHED_TLS_PORT) {
        // Links and clients have the same authorities.
        requires_certificates(config) || config.choice(id::TLS_AUTH_CLIENTS) != "yes"
    } else {
        !has_socket(id::UNIXSOCKET) && !has_socket(id::MEMCACHED_UNIXSOCKET)
    }
}
