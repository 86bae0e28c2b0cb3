//! Who has sent a request, as it was when the request was read.
//!
//! A connection goes on with its pipeline while a request waits for other nodes, and may log in again or select another database. So
//! a request that runs later never runs with the connection's [`Client`]. It gets one of its own, made from its [`Requester`].

use super::Client;
use crate::engine::keys::tracking::Tracked;
use crate::engine::place::watch::Watch;
use crate::state::State;
use crate::state::acl::User;
use crate::state::pubsub::tracking::Tracker;
use shoal_protocol::resp::Proto;
use std::sync::Arc;

/// All that a request takes from its connection.
#[derive(Clone, Default)]
pub(crate) struct Requester {
    /// The connection's id.
    pub(crate) client: u64,
    /// The user whose rights apply to what the request runs; `None` if the connection may do everything.
    pub(crate) user: Option<Arc<User>>,
    /// The database.
    pub(crate) db: usize,
    /// The protocol version of the reply.
    pub(crate) proto: Proto,
    /// The tracker that records the keys read, if the client caches them.
    pub(crate) tracker: Option<Arc<Tracker>>,
    /// Whether CLIENT TRACKING is on, even if not for this request's keys.
    pub(crate) caches: bool,
    /// Whether reads leave the access clock alone (CLIENT NO-TOUCH).
    pub(crate) no_touch: bool,
    /// Whether it imports another server's data (CLIENT IMPORT-SOURCE).
    pub(crate) imports: bool,
    /// Whether memory was used up when its script was admitted.
    pub(crate) script_oom: bool,
    /// Whether the messages of the request wait for a release: see `settle/messages.rs`.
    pub(crate) holds: bool,
    /// Its watches, as far as the request concerns them.
    pub(crate) watch: Option<Box<Watch>>,
}

impl Requester {
    /// The sender of the request that `client` is running now.
    #[inline]
    pub(crate) fn of(client: &Client, proto: Proto) -> Requester {
        let tracked = client.tracking.as_ref().filter(|tracked| tracked.is_wanted());
        Requester {
            client: client.shared.id,
            user: (!client.is_free()).then(|| Arc::clone(&client.user)),
            db: client.db,
            proto,
            tracker: tracked.map(|tracked| Arc::clone(&tracked.tracker)),
            caches: client.tracking.is_some(),
            no_touch: client.no_touch,
            imports: client.imports,
            script_oom: client.request.script_oom,
            holds: false,
            watch: None,
        }
    }

    /// Whether a command does the same for both, apart from the keys that it tracks and watches.
    pub(crate) fn is_like(&self, other: &Requester) -> bool {
        let settings = |of: &Requester| {
            (
                of.user.as_ref().map(Arc::as_ptr),
                of.db,
                of.proto,
                of.caches,
                of.no_touch,
                of.imports,
                of.script_oom,
            )
        };
        settings(self) == settings(other)
    }

    /// A client that runs the request. It takes from the `connection` only what no command changes.
    #[inline]
    pub(crate) fn proxy(&self, state: &State, connection: &Client) -> Client {
        let user = Arc::clone(self.user.as_ref().unwrap_or(state.acl.peer()));
        let mut proxy = Client::new(Arc::clone(&connection.shared), user);
        proxy.author = connection.author;
        proxy.is_unpaused = connection.is_unpaused;
        proxy.authenticated = true;
        proxy.db = self.db;
        proxy.tracking = self.tracker.clone().map(Tracked::wanted);
        proxy.no_touch = self.no_touch;
        proxy.imports = self.imports;
        proxy.request.script_oom = self.script_oom;
        proxy
    }
}
