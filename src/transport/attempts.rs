//! What a node tries when a peer refuses its secret or its choice of TLS, as happens while those change.
//!
//! Each attempt is a connection of its own with the usual handshake, so the peer may be of any version.

use crate::cluster::link::{Identity, LinkError, Tls};
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::cluster::protection::secrets;
use std::io::ErrorKind;
use std::time::Duration;

/// The identities with which a peer is tried, from the preferred one on.
pub(super) struct Attempts {
    pub(super) identity: Identity,
    /// The secrets and passwords that are left, the next one last.
    proofs: Vec<Identity>,
    /// The other choice of TLS, if it is allowed and has not been tried.
    other_tls: Option<Option<Tls>>,
    /// Why the first choice has failed.
    tls_error: Option<LinkError>,
}

impl Attempts {
    /// The attempts of `me` at `node`, or at whichever node listens at an address.
    pub(super) fn new(state: &State, me: &Identity, node: Option<NodeId>) -> Attempts {
        // Members prove their cluster's key, and no password.
        let passwords = if me.cluster == 0 { super::passwords(state) } else { Vec::new() };
        let mut proofs = variants(state, me, &passwords);
        proofs.reverse();
        let identity = proofs.pop().expect("there is a present secret");
        Attempts { identity, proofs, other_tls: other_tls(state, me, node), tls_error: None }
    }

    /// Goes on to an identity that may avoid `error`, or returns that.
    pub(super) fn advance(&mut self, error: LinkError) -> Result<(), LinkError> {
        let is_encrypted = self.identity.tls.is_some();
        let concerns_tls = match &error {
            LinkError::WrongSecret | LinkError::NoSecret { .. } => {
                let next = self.proofs.pop().ok_or(error)?;
                self.identity = Identity { tls: self.identity.tls.take(), ..next };
                return Ok(());
            }
            LinkError::Encryption { .. } | LinkError::Tls(_) => true,
            // In TLS 1.3 a client learns only after its handshake that its certificate was refused.
            LinkError::Ended => is_encrypted,
            LinkError::Io(error) => is_encrypted && error.kind() == ErrorKind::InvalidData,
            _ => false,
        };
        if !concerns_tls {
            return Err(error);
        }
        // If neither choice works, the operator needs to know what is wrong with the configured one.
        let Some(other) = self.other_tls.take() else { return Err(self.tls_error.take().unwrap_or(error)) };
        (self.identity.tls, self.tls_error) = (other, Some(error));
        Ok(())
    }
}

/// The time for all attempts, if one may take `limit` with leases of the usual length.
pub(super) fn time_for_attempts(
    state: &State,
    me: &Identity,
    node: Option<NodeId>,
    limit: Duration,
) -> Duration {
    let Attempts { proofs, other_tls, .. } = Attempts::new(state, me, node);
    state.cluster.stretched(limit) * (1 + proofs.len() as u32 + u32::from(other_tls.is_some()))
}

/// `me` with each secret, the present one first. In place of an empty one come the `passwords`, if there are any.
pub(super) fn variants(state: &State, me: &Identity, passwords: &[Vec<u8>]) -> Vec<Identity> {
    let mut all = Vec::new();
    for secret in secrets(&state.config) {
        let own = Identity { secret, ..me.clone() };
        if own.secret.is_empty() && !passwords.is_empty() {
            all.extend(
                passwords.iter().map(|password| Identity { password: password.clone(), ..own.clone() }),
            );
        } else {
            all.push(own);
        }
    }
    all
}

/// The opposite of what `tls-cluster` says, if `me` may use that with `node`. A node that has yet to join may not.
pub(super) fn other_tls(state: &State, me: &Identity, node: Option<NodeId>) -> Option<Option<Tls>> {
    let protection = &state.cluster.protection;
    if me.cluster == 0 {
        None
    } else if me.tls.is_some() {
        let unmarked = protection.unmarked();
        node.map_or(!unmarked.is_empty(), |node| unmarked.contains(&node)).then_some(None)
    } else {
        protection.optional_tls.read().clone().map(Some)
    }
}
