//! The state of a connection's request in flight: what it keeps from one call to the next, or while it is blocked.

use super::job::BackgroundJob;
use super::other_clients::OtherClients;
use crate::engine::keys::Located;
use crate::engine::run::blocking::{Nothing, Timeout};
use crate::engine::run::sliced::Progress;
use crate::memory::{Permit, REPLIES};
use crate::state::clients::waiting::Waiter;
use crate::state::sync::ticket::Ticket;
use crate::state::warm::{Fetches, Refusal};
use shoal_protocol::resp::OwnedArgs;
use std::sync::Arc;
use std::time::Instant;

/// The request in flight.
#[derive(Default)]
pub struct InFlight {
    /// Set while it is blocked. No other request runs meanwhile.
    pub(crate) blocked: Option<Blocked>,
    /// Whether its commands may block.
    pub(crate) waiting: Waiting,
    /// Set if it found nothing and would block.
    pub(crate) would_wait: Option<OwnedArgs>,
    /// A blocked request whose keys are now served elsewhere. It runs again before any other.
    pub(crate) again: Option<OwnedArgs>,
    /// Work that must be started for it, as it is blocked.
    pub(crate) errand: Option<BackgroundJob>,
    /// How far it has come, if it runs in slices.
    pub(crate) progress: Option<Box<Progress>>,
    /// What is fetched from upstream for it, and for those after it.
    pub(crate) fetches: Fetches,
    /// Why a request of memcached cannot have its item from upstream, until that is answered.
    pub(crate) refusal: Option<Refusal>,
    /// What CLIENT LIST, KILL, UNBLOCK and PAUSE have left to be done before their replies may be sent.
    pub(crate) other_clients: Option<Box<OtherClients>>,
    /// Its length in the input, if it is a plain array of bulk strings whose bytes can be forwarded unchanged. Code
    /// that replaces its arguments must clear this.
    pub(crate) len: Option<usize>,
    /// What the input behind it uses.
    pub(crate) following: crate::engine::place::order::Following,
    /// How far a listing of memcached's items has come in the cluster, once its latest page has arrived.
    pub(crate) listed: Option<Box<crate::engine::memcache::page::Position>>,
    /// What is known of its first key, if it is of memcached.
    pub(crate) located: Option<Located>,
    /// The memory for the large requests of the connection's turn.
    pub(crate) work_permit: Permit,
    /// The memory for their replies, until these are sent.
    pub(crate) reply_permit: Permit<REPLIES>,
    /// The bytes of long answers from other nodes that have not been sent to the client yet. For a peer's request:
    /// those of this node's earlier answers to the same pipeline.
    pub(crate) relayed_bytes: usize,
    /// While a forwarded request is awaited, how many of its batch follow it.
    pub(crate) later_requests: u32,
    /// Whether that request has been sent again for lack of memory.
    pub(crate) has_dropped_answer: bool,
    /// Whether it is a read that has been sent again, although it may have run.
    pub(crate) has_repeated_read: bool,
    /// The ticket of its latest wait, until it has been called again.
    pub(crate) ticket: Option<Ticket>,
    /// Where it stands in the lines for memory.
    pub(crate) precedence: crate::memory::Precedence,
    /// The times at which a request of an import was first and last refused memory.
    pub(crate) import_wait_ns: Option<std::ops::Range<u64>>,
    /// Whether a request of an import has been refused for lack of memory. The importer sees that only at the end of
    /// its batch, so the remaining requests are refused without waiting again.
    pub(crate) is_import_refused: bool,
    /// The node's horizon at a time when the request had arrived, if it has had to wait: see `place/locked.rs`.
    pub(crate) horizon: Option<crate::engine::place::locked::Horizon>,
    /// Set while it waits to subscribe, and later requests of all connections wait for it.
    pub(crate) put_off: Option<crate::state::pubsub::beginning::PutOff>,
    /// Whether it has waited for earlier messages in order to unsubscribe. Later ones do not hold it up.
    pub(crate) has_awaited_messages: bool,
    /// Whether it reads this node's copies.
    pub(crate) reads_copy: bool,
    /// Whether its script has just been aborted on a replica, and has to run again at the primaries.
    pub(crate) needs_primary: bool,
    /// Set if it is a read of memcached that a copy may answer.
    pub(crate) item_read: Option<crate::engine::place::leased::ItemRead>,
    /// Whether it covers only this node's share: see `place/share.rs`. It says nothing of commands in scripts and transactions.
    pub(crate) is_for_share: bool,
    /// Whether a script runs its current command.
    pub(crate) in_script: bool,
    /// Whether memory was used up when its script began.
    pub(crate) script_oom: bool,
    /// Whether messages in the inbox must be sent before its reply: see
    /// [`Client::hear_less`](super::Client::hear_less).
    pub(crate) hears_less: bool,
}

impl InFlight {
    /// Call this when a request has run or was forwarded, before the next one of its input.
    #[inline]
    pub(crate) fn end(&mut self) {
        // What its ticket holds back must not wait for a slow script behind it.
        self.ticket = None;
        if self.horizon.is_some() {
            self.horizon = self.horizon.and_then(|horizon| horizon.for_next());
        }
    }

    /// Gives back all its memory but that of so many bytes of `unsent` replies.
    #[inline]
    pub(crate) fn keep_memory_of(&mut self, unsent: usize) {
        self.work_permit.set(0);
        self.reply_permit.set(unsent);
    }
}

/// A blocked request.
pub(crate) struct Blocked {
    /// Its entry in the queues of the keys.
    pub(crate) waiter: Arc<Waiter>,
    /// Its deadline; `None` if it waits for ever.
    pub(crate) deadline: Option<Instant>,
    /// When to send it again, if no key changes before.
    pub(crate) again_at: Option<Instant>,
    /// The reply at the deadline.
    pub(crate) nothing: Nothing,
    /// The timeout it was given.
    pub(crate) timeout: Timeout,
    /// Whether the client wants no reply (CLIENT REPLY).
    pub(crate) is_silent: bool,
}

impl Blocked {
    /// When the wait ends if no key changes.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.deadline.into_iter().chain(self.again_at).min()
    }
}

/// What a blocking command does if it finds nothing to take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Waiting {
    /// It blocks.
    #[default]
    Allowed,
    /// It answers at once, as in a transaction or a script.
    Denied,
    /// It stores in [`InFlight::would_wait`] that it would block; the caller then waits for it.
    Noted {
        /// Whether the request has already waited.
        waited: bool,
    },
    /// It is already blocked, and this is an attempt to serve it.
    Served {
        /// Set if this attempt found nothing either.
        again: bool,
    },
}

impl Waiting {
    /// Whether the request has already waited.
    pub(crate) fn has_waited(self) -> bool {
        matches!(self, Waiting::Served { .. } | Waiting::Noted { waited: true })
    }
}
