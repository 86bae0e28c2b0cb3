//! Whether a server is a primary or a replica. A Sentinel may be outdated, so its clients have to ask the server itself.

use super::{Client, ClientError, Info};
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::Reply;
use std::cell::Cell;
use std::io;

/// The requests that tell the role. Most users of applications may not run ROLE, and a Redis 5 lacks HELLO.
const REQUESTS: [&[&[u8]]; 3] = [&[b"ROLE"], &[b"HELLO", b"2"], &[b"INFO", b"replication"]];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Primary,
    Replica,
}

impl Role {
    /// The role in the `reply` to any of the requests.
    pub(crate) fn of(reply: &Reply) -> Option<Role> {
        let named = |word: &[u8]| match word {
            b"master" => Some(Role::Primary),
            b"slave" | b"replica" => Some(Role::Replica),
            _ => None,
        };
        match reply {
            Reply::Bulk(text) => named(Info(String::from_utf8_lossy(text).into()).field("role")?.as_bytes()),
            Reply::Array(items) => {
                // ROLE begins with it, and HELLO has it in a field.
                let field = items
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .find(|field| matches!(&field[0], Reply::Bulk(name) if name == b"role"));
                match field.map(|field| &field[1]).or(items.first())? {
                    Reply::Bulk(word) | Reply::Simple(word) => named(word),
                    _ => None,
                }
            }
            _ => None,
        }
    }
}

/// Asks one server for its role. It keeps to a request that works, as each refusal counts at the server.
#[derive(Default)]
pub(crate) struct RoleCheck {
    request: Cell<usize>,
    has_met_replica: Cell<bool>,
}

impl RoleCheck {
    /// The request to send, in RESP2.
    pub(crate) fn request(&self) -> &'static [&'static [u8]] {
        REQUESTS[self.request.get()]
    }

    /// Goes on to the next request, as the server has refused this one.
    pub(crate) fn note_refusal(&self) {
        self.request.set((self.request.get() + 1) % REQUESTS.len());
    }

    /// Whether a new connection has found a replica instead of the primary since the last call.
    pub(crate) fn take_demotion(&self) -> bool {
        self.has_met_replica.take()
    }

    /// Fails unless the server at a new connection has the `wanted` role.
    pub(super) async fn require(&self, client: &mut Client, wanted: Role) -> Result<(), ClientError> {
        let why = match self.ask(client).await? {
            Some(role) if role == wanted => return Ok(()),
            Some(Role::Replica) => {
                self.has_met_replica.set(true);
                "it is a replica, although a Sentinel has named it as the primary"
            }
            Some(Role::Primary) => "it is no longer a replica",
            None => "it does not tell whether it is the primary: allow ROLE",
        };
        Err(ClientError::Connect(io::Error::other(why)))
    }

    async fn ask(&self, client: &mut Client) -> Result<Option<Role>, ClientError> {
        for at in (0..REQUESTS.len()).cycle().skip(self.request.get()).take(REQUESTS.len()) {
            match client.call(REQUESTS[at]).await? {
                Reply::Error(text) if ErrorCode::of(&text) == ErrorCode::NoAuth => {
                    return Err(ClientError::Refused(text));
                }
                reply if let Some(role) = Role::of(&reply) => {
                    self.request.set(at);
                    return Ok(Some(role));
                }
                _ => {}
            }
        }
        Ok(None)
    }
}
