//! The connections of a node, as seen by other connections and by housekeeping.
//!
//! A connection's own state belongs to its worker. What other threads may read is kept here in atomics, which
//! the worker updates as it goes. Requests to a connection (send a push, close) go into its inbox, and its
//! worker is woken.

pub(crate) mod guests;
pub(crate) mod limits;
pub(crate) mod monitors;
pub mod pause;
pub(crate) mod waiting;

use super::replication::Waits;
use super::sync::worker::PerWorker;
use crate::cluster::metadata::NodeId;
use crate::memory::{self, Copies, For};
use crossbeam::atomic::AtomicCell;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use waiting::Waiter;

/// For how many messages an empty inbox keeps room.
const MAX_KEPT_MAIL: usize = 4;

/// How often CLIENT UNBLOCK tries to end a wait while another thread tries to serve the client. That usually takes
/// microseconds, but a script may hold the keys.
const MAX_TRIES: usize = 10_000;

/// The address of the clients that are [`client_flag::EMBEDDED`].
pub(crate) const EMBEDDED_ADDR: &str = "embedded:0";

/// A message that a connection handles between commands.
pub enum Mail {
    /// Bytes to send, already in the client's protocol version.
    Push(Arc<[u8]>),
    /// The reply of a request that was blocked.
    Unblocked {
        /// The reply.
        reply: Vec<u8>,
        /// What other nodes must acknowledge before the reply may be sent.
        waits: Waits,
    },
    /// The awaited keys are no longer served here: repeat the request.
    AskAgain,
    /// Wait for so much less (DEBUG ADVANCE).
    TimePassed(std::time::Duration),
    /// Stop blocking (CLIENT UNBLOCK).
    Unblock(Unblock),
    /// Close after answering all requests that have begun: the node is stopping.
    Leave,
    /// Close at once, even with unsent replies.
    Close,
}

/// How others end a blocked request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unblock {
    /// With the reply for a timeout.
    TimeUp,
    /// With an error.
    Error,
    /// With an error, after which the connection closes: the node has begun to follow another server.
    Demoted,
}

/// Names that describe a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Labels {
    /// The name set by CLIENT SETNAME or HELLO; empty if there is none.
    pub(crate) name: Vec<u8>,
    /// The name of the client library, set by CLIENT SETINFO.
    pub(crate) lib_name: Vec<u8>,
    /// The version of the client library, set by CLIENT SETINFO.
    pub(crate) lib_version: Vec<u8>,
    /// The user that it is authenticated as.
    pub(crate) user: Vec<u8>,
}

impl Default for Labels {
    fn default() -> Labels {
        Labels { name: Vec::new(), lib_name: Vec::new(), lib_version: Vec::new(), user: b"default".to_vec() }
    }
}

/// Flags of a connection.
pub(crate) mod client_flag {
    /// Exempt from `maxmemory-clients`.
    pub(crate) const NO_EVICT: u32 = 1;
    /// Its reads do not update the keys' access times.
    pub(crate) const NO_TOUCH: u32 = 1 << 1;
    /// Reads from replicas (READONLY).
    pub(crate) const READONLY: u32 = 1 << 2;
    /// Connected through a Unix socket.
    pub(crate) const UNIX: u32 = 1 << 3;
    /// Closes once its replies are sent.
    pub(crate) const CLOSING: u32 = 1 << 4;
    /// Understands redirections (CLIENT CAPA redirect).
    pub(crate) const REDIRECT: u32 = 1 << 5;
    /// Imports data from another server (CLIENT IMPORT-SOURCE).
    pub(crate) const IMPORT_SOURCE: u32 = 1 << 6;
    /// Its request is held by CLIENT PAUSE.
    pub(crate) const PAUSED: u32 = 1 << 7;
    /// In MONITOR mode.
    pub(crate) const MONITOR: u32 = 1 << 8;
    /// Its request may be waiting for a key on other nodes.
    pub(crate) const WAITS_ELSEWHERE: u32 = 1 << 9;
    /// Connected by TLS.
    pub(crate) const TLS: u32 = 1 << 10;
    /// Receives events and sends no requests (memcached's `watch`).
    pub(crate) const WATCHER: u32 = 1 << 11;
    /// Used by the node itself to carry out another request: hidden from monitors and logs.
    pub(crate) const INTERNAL: u32 = 1 << 12;
    /// Runs the commands of a request to `admin-port`, which SLOWLOG and COMMANDLOG leave out.
    pub(crate) const ADMIN_PORT: u32 = 1 << 13;
    /// Is about to close, so its request takes nothing further at other nodes.
    pub(crate) const LEAVES: u32 = 1 << 19;
    /// Has made an attempt of its blocking request, and not gone back to waiting.
    pub(crate) const ATTEMPTS: u32 = 1 << 18;
    /// Its request counts as blocked, but has not had to wait for other clients or for missing replicas. So it goes on if the input ends.
    pub(crate) const PROCEEDS: u32 = 1 << 20;
    /// Its node stops, and waits until it has run what has arrived.
    pub(crate) const FINISHES: u32 = 1 << 24;
    /// Connected to `sentinel-port`.
    pub(crate) const SENTINEL: u32 = 1 << 21;
    /// Has shown there that it is StackExchange.Redis.
    pub(crate) const STACKEXCHANGE: u32 = 1 << 22;
    /// Has subscribed, and must be closed if it misses a message of another node.
    pub(crate) const RELIES_ON_MESSAGES: u32 = 1 << 30;
    /// It may lack a message, and is being closed.
    pub(crate) const HAS_GAP: u32 = 1 << 29;
    /// Connected to `cluster-client-port`.
    pub(crate) const CLUSTER_CLIENT: u32 = 1 << 15;
    /// Has gone while this node had no lease, so its requests could undo its newer writes at another node. They are not begun or
    /// retried. Also set if it has timed out and sent only reads, and for a provisional session that is not confirmed.
    pub(crate) const GAVE_UP: u32 = 1 << 23;
    /// Speaks memcached's protocol.
    pub(crate) const MEMCACHED: u32 = 1 << 27;
    /// Has sent PSYNC.
    pub(crate) const FOLLOWER: u32 = 1 << 25;
    /// Used by the typed API of the program that embeds the node, or for the State Server. What is configured for clients from outside does not
    /// apply to it: passwords, renamed commands, redirections, the idle timeout.
    pub(crate) const EMBEDDED: u32 = 1 << 28;
}

/// Figures of a connection, updated by its worker as it goes. Sizes in bytes.
#[derive(Default)]
pub(crate) struct Figures {
    /// The number of commands queued by MULTI, plus 1; 0 outside a transaction.
    pub(crate) queued: AtomicUsize,
    /// The memory used by queued commands.
    pub(crate) queued_bytes: AtomicUsize,
    /// The number of watched keys.
    pub(crate) watched: AtomicUsize,
    /// Input that has not been processed yet.
    pub(crate) input: AtomicUsize,
    /// Free space in the input buffer.
    pub(crate) input_spare: AtomicUsize,
    /// Replies that the socket has not accepted yet.
    pub(crate) output: AtomicUsize,
    /// The total memory that the connection uses.
    pub(crate) memory: AtomicUsize,
    /// What its unsent replies take of the budget of requests.
    pub(crate) held: AtomicUsize,
    /// How many bytes of them other nodes have answered.
    pub(crate) relayed: AtomicUsize,
    /// Since when its unsent replies exceed the soft limit, as Unix time in ms; 0 if they do not.
    pub(crate) over_soft_limit_since_ms: AtomicI64,
    /// The number of bytes read.
    pub(crate) net_in: AtomicU64,
    /// The number of bytes written.
    pub(crate) net_out: AtomicU64,
    /// The number of commands run.
    pub(crate) commands: AtomicU64,
    /// The socket's file descriptor.
    pub(crate) fd: AtomicUsize,
}

/// The part of a connection's state that other threads may use.
pub struct ClientShared {
    /// Unique in the cluster, and increasing for the lifetime of the process.
    pub(crate) id: u64,
    /// Whether it has no connection: then it runs requests of other nodes, or of this node itself.
    pub(crate) is_detached: bool,
    /// The client's address, `ip:port`.
    pub(crate) addr: String,
    /// The local address that the client connected to.
    pub(crate) laddr: String,
    /// When it connected, as Unix time in ms.
    pub(crate) created_ms: i64,
    /// When it sent its last request, as Unix time in ms.
    pub(crate) active_ms: AtomicI64,
    /// Its names.
    pub(crate) labels: Mutex<Labels>,
    /// What must still hold when this node knows its cluster's users again.
    pub(super) assumptions: super::cluster::users::Assumptions,
    /// The selected database.
    pub(crate) db: AtomicUsize,
    /// See [`ClientShared::first_db`].
    pub(crate) first_db: AtomicUsize,
    /// If it is redirected, the placement of partitions when it connected or last began a scan: see `engine/place/share.rs`.
    pub(crate) placement: AtomicU64,
    /// The number of its last command.
    pub(crate) command: AtomicUsize,
    /// Whether pushes are encoded as RESP3.
    pub(crate) resp3: AtomicBool,
    /// Flags from [`client_flag`].
    pub(crate) flags: AtomicU32,
    /// Its figures.
    pub(crate) figures: Figures,
    /// The number of channels, patterns and shard channels it is subscribed to.
    pub(crate) subscriptions: [AtomicUsize; 3],
    /// Its request that waits for a key of this node, if there is one.
    pub waiter: Mutex<Option<Arc<Waiter>>>,
    /// How its wait at other nodes must end, if it must.
    unblock: AtomicCell<Option<Unblock>>,
    inbox: Mutex<VecDeque<Mail>>,
    inbox_bytes: AtomicUsize,
    pushes_sent: AtomicUsize,
    pushes_received: AtomicUsize,
    mail: AtomicBool,
    closed: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl ClientShared {
    /// The database in which it began, and which it calls 0: that of a cache if it came by the cache's port.
    #[inline(always)]
    pub(crate) fn first_db(&self) -> usize {
        self.first_db.load(Ordering::Relaxed)
    }

    /// The socket's file descriptor.
    pub(crate) fn fd(&self) -> usize {
        self.figures.fd.load(Ordering::Relaxed)
    }

    /// Puts a message into the connection's inbox and wakes its worker.
    pub(crate) fn send(&self, mut mail: Mail) {
        if let Mail::Push(bytes) = &mail
            && (self.is_closed() || self.would_overflow(bytes.len()))
        {
            if self.closed.swap(true, Ordering::Relaxed) {
                return;
            }
            tracing::warn!("closing client {} ({}): memory runs out for its messages", self.id, self.addr);
            mail = Mail::Close;
        }
        if let Mail::Push(bytes) = &mail {
            self.inbox_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
            self.pushes_sent.fetch_add(1, Ordering::Relaxed);
        }
        self.inbox.lock().push_back(mail);
        if !self.mail.swap(true, Ordering::AcqRel) {
            self.wake();
        }
    }

    /// Whether a push of `len` bytes is too much. One request can cause any number of them before their connection has a turn,
    /// in which they are copied to its output.
    #[inline]
    fn would_overflow(&self, len: usize) -> bool {
        /// Near the limit of the process, an inbox may still hold so many bytes.
        const MIN_BYTES: usize = 64 << 10;
        let bytes = self.inbox_bytes() + len;
        let is_large = bytes > memory::ALWAYS_ALLOWED || (bytes > MIN_BYTES && memory::is_short());
        is_large && Copies::Reply.of(bytes) > memory::room(For::Work)
    }

    /// Sets or clears flags from [`client_flag`].
    pub(crate) fn set_flag(&self, flag: u32, on: bool) {
        if on {
            self.flags.fetch_or(flag, Ordering::Relaxed);
        } else {
            self.flags.fetch_and(!flag, Ordering::Relaxed);
        }
    }

    /// See [`client_flag::GAVE_UP`].
    pub(crate) fn has_given_up(&self) -> bool {
        self.has_flag(client_flag::GAVE_UP)
    }

    /// Whether any of these flags from [`client_flag`] is set.
    pub(crate) fn has_flag(&self, flag: u32) -> bool {
        self.flags.load(Ordering::Relaxed) & flag != 0
    }

    /// Whether it has any subscription.
    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscriptions.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Whether its request waits for a key, on this or another node.
    pub(crate) fn is_blocked(&self) -> bool {
        self.has_flag(client_flag::WAITS_ELSEWHERE) || self.waiter.lock().is_some()
    }

    /// Whether it is blocked for as long as others please.
    pub(crate) fn waits_for_others(&self) -> bool {
        !self.has_flag(client_flag::PROCEEDS) && self.is_blocked()
    }

    /// Ends its wait for a key, so that it gets no element from then on; returns false if it is not waiting.
    /// `is_free` says that the caller holds no partition, and can wait until an attempt to serve the client is over.
    pub(crate) fn unblock(&self, how: Unblock, is_free: bool) -> bool {
        if self.has_flag(client_flag::WAITS_ELSEWHERE) {
            self.unblock.store(Some(how));
            self.wake();
            return true;
        }
        let Some(waiter) = self.waiter.lock().clone() else { return false };
        let mut tries = 0;
        while !waiter.cancel() {
            tries += 1;
            if waiter.is_over() || !is_free || tries > MAX_TRIES {
                return false;
            }
            std::thread::yield_now();
        }
        self.send(Mail::Unblock(how));
        true
    }

    /// Whether it comes from this machine, by a loopback address or a Unix socket.
    pub(crate) fn is_local(&self) -> bool {
        self.addr.starts_with("127.") || self.addr.starts_with("[::1]") || self.has_flag(client_flag::UNIX)
    }

    /// How its wait at other nodes must end. For the connection's own worker, which is woken when this is
    /// set.
    pub(crate) fn take_unblock(&self) -> Option<Unblock> {
        self.unblock.take()
    }

    /// Whether its request that may block at other nodes is to take nothing any more.
    pub(crate) fn has_withdrawn(&self) -> bool {
        self.has_flag(client_flag::WAITS_ELSEWHERE)
            && (self.has_flag(client_flag::LEAVES) || self.unblock.load().is_some())
    }

    /// Whether it was killed, or its socket shows that it sends no more. A blocked client counts as gone then, as in Redis.
    pub(crate) fn has_hung_up(&self) -> bool {
        self.is_closed() || crate::process::has_hung_up(self.fd(), false)
    }

    /// The size of the pushes in the inbox, in bytes.
    pub(crate) fn inbox_bytes(&self) -> usize {
        self.inbox_bytes.load(Ordering::Relaxed)
    }

    /// The number of pushes ever put into the inbox.
    pub(crate) fn pushes_sent(&self) -> usize {
        self.pushes_sent.load(Ordering::Relaxed)
    }

    /// The number of pushes taken out of the inbox.
    pub(crate) fn pushes_received(&self) -> usize {
        self.pushes_received.load(Ordering::Relaxed)
    }

    /// Whether the connection is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// Whether the inbox has messages.
    #[inline]
    pub(crate) fn has_mail(&self) -> bool {
        self.mail.load(Ordering::Acquire)
    }

    /// Takes the next message; for the connection's own worker.
    pub(crate) fn receive(&self) -> Option<Mail> {
        // The flag is cleared before the queue is read, so that a message added in between sets it again.
        self.mail.store(false, Ordering::Release);
        let mut inbox = self.inbox.lock();
        let mail = inbox.pop_front()?;
        if !inbox.is_empty() {
            self.mail.store(true, Ordering::Release);
        } else if inbox.capacity() > MAX_KEPT_MAIL {
            *inbox = VecDeque::new();
        }
        drop(inbox);
        if let Mail::Push(bytes) = &mail {
            self.inbox_bytes.fetch_sub(bytes.len(), Ordering::Relaxed);
            self.pushes_received.fetch_add(1, Ordering::Relaxed);
        }
        Some(mail)
    }

    /// Wakes the connection's worker.
    pub(crate) fn wake(&self) {
        if let Some(waker) = &*self.waker.lock() {
            waker.wake_by_ref();
        }
    }

    /// Sets the `waker` to call when a message arrives.
    pub(crate) fn wake_with(&self, waker: &Waker) {
        *self.waker.lock() = Some(waker.clone());
    }
}

/// Where the ids of the clients of `node` begin. They stay below 2^53, as clients in JavaScript cannot tell greater ones
/// apart. Other nodes rely on this to find a client, also those of other releases.
pub(crate) fn first_id(node: NodeId) -> u64 {
    (node % (1 << 20)) << 32
}

/// All connections, by id.
#[derive(Default)]
pub struct Clients {
    pub(crate) memory_waits: limits::MemoryWaits,
    pub(crate) freezes: Mutex<super::cluster::cut_off::Freezes>,
    /// The number of connections that wait for a key.
    pub(crate) blocked: AtomicUsize,
    /// The memory that connections use, in bytes. A worker's count wraps if it frees what another has added.
    memory: PerWorker<AtomicUsize>,
    stand_ins: PerWorker<OnceLock<Arc<ClientShared>>>,
    last_id: AtomicU64,
    /// The function that shuts down a socket, given its file descriptor.
    hang_up: OnceLock<fn(usize)>,
    /// Invariant: the socket of every connection in this map is open, and its file descriptor has not been
    /// reused.
    by_id: Mutex<BTreeMap<u64, Arc<ClientShared>>>,
}

impl Clients {
    pub(crate) fn new(workers: usize) -> Clients {
        Clients { memory: PerWorker::new(workers), stand_ins: PerWorker::new(workers), ..Clients::default() }
    }

    /// Has further connections get ids that no other node gives out, so that an id names one client in the whole cluster.
    /// They begin at a random place in the node's range: the id of a client from before a restart must name no stranger.
    pub(crate) fn number_for(&self, node: NodeId) {
        self.last_id.fetch_max(first_id(node) + fastrand::u64(..1 << 31), Ordering::Relaxed);
    }

    /// Registers a connection.
    pub(crate) fn add(&self, addr: String, laddr: String, now_ms: i64) -> Arc<ClientShared> {
        let client = self.create(false, addr, laddr, now_ms);
        self.by_id.lock().insert(client.id, Arc::clone(&client));
        client
    }

    /// A client without a connection, for requests of other nodes or of this node itself. It is not listed
    /// among the connections.
    pub(crate) fn detached(&self) -> Arc<ClientShared> {
        self.create(true, String::new(), String::new(), 0)
    }

    /// A client without a connection, for what the program that embeds the node runs on its own threads.
    pub(crate) fn detached_for_program(&self) -> Arc<ClientShared> {
        self.create(true, EMBEDDED_ADDR.into(), EMBEDDED_ADDR.into(), 0)
    }

    /// A client without a connection, which stands for an HTTP request from `addr` to `laddr` in ACL LOG.
    pub(crate) fn detached_at(&self, addr: String, laddr: String, now_ms: i64) -> Arc<ClientShared> {
        self.create(true, addr, laddr, now_ms)
    }

    /// The client for which this worker runs the commands of distributed transactions, and replays effects. Nobody reads what they store in
    /// it, so one serves for all. It has the id 0, which no connection has.
    pub(crate) fn stand_in(&self) -> Arc<ClientShared> {
        Arc::clone(self.stand_ins.own().get_or_init(|| self.detached_as(0)))
    }

    /// A client without a connection that has this `id`.
    pub(crate) fn detached_as(&self, id: u64) -> Arc<ClientShared> {
        Clients::create_as(id, true, String::new(), String::new(), 0)
    }

    fn create(&self, is_detached: bool, addr: String, laddr: String, now_ms: i64) -> Arc<ClientShared> {
        Clients::create_as(self.last_id.fetch_add(1, Ordering::Relaxed) + 1, is_detached, addr, laddr, now_ms)
    }

    fn create_as(id: u64, is_detached: bool, addr: String, laddr: String, now_ms: i64) -> Arc<ClientShared> {
        Arc::new(ClientShared {
            is_detached,
            id,
            addr,
            laddr,
            created_ms: now_ms,
            active_ms: AtomicI64::new(now_ms),
            labels: Mutex::default(),
            assumptions: Mutex::default(),
            db: AtomicUsize::new(0),
            first_db: AtomicUsize::new(0),
            placement: AtomicU64::new(0),
            command: AtomicUsize::new(usize::MAX),
            resp3: AtomicBool::new(false),
            flags: AtomicU32::new(0),
            figures: Figures::default(),
            subscriptions: Default::default(),
            waiter: Mutex::default(),
            unblock: AtomicCell::default(),
            inbox: Mutex::default(),
            inbox_bytes: AtomicUsize::new(0),
            pushes_sent: AtomicUsize::new(0),
            pushes_received: AtomicUsize::new(0),
            mail: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            waker: Mutex::default(),
        })
    }

    /// Sets the function that shuts down a socket, given its file descriptor. Only the first call counts.
    pub(crate) fn hang_up_with(&self, hang_up: fn(usize)) {
        let _ = self.hang_up.set(hang_up);
    }

    /// Closes a connection and removes it at once. The socket is shut down before the caller is told so, not
    /// only when the connection's worker gets to it: clients check whether a connection is still open before
    /// they send a request, which would then be answered by a reset.
    pub(crate) fn kill(&self, client: &ClientShared) {
        let mut by_id = self.by_id.lock();
        if let Some(client) = by_id.remove(&client.id) {
            client.closed.store(true, Ordering::Relaxed);
            if let Some(hang_up) = self.hang_up.get() {
                hang_up(client.fd());
            }
        }
        drop(by_id);
        client.unblock(Unblock::TimeUp, false);
        client.send(Mail::Close);
    }

    /// [`Clients::kill`] for a connection whose last command takes jobs. If it has taken one, the reply still leaves.
    pub(crate) fn kill_consumer(&self, client: &ClientShared) {
        let waiter = client.waiter.lock().clone();
        if waiter.is_some_and(|waiter| waiter.cancel()) {
            self.kill(client);
            client.send(Mail::Unblock(Unblock::TimeUp));
        } else {
            self.remove(client.id);
            client.send(Mail::Leave);
        }
    }

    /// Ends all waits for keys and for replicas, as another server decides about the keys from now on.
    pub(crate) fn demote(&self) {
        for client in self.all() {
            if client.waiter.lock().as_ref().is_none_or(|waiter| waiter.awaits_others) {
                client.unblock(Unblock::Demoted, false);
            }
        }
    }

    /// Removes a connection.
    pub(crate) fn remove(&self, id: u64) {
        if let Some(client) = self.by_id.lock().remove(&id) {
            client.closed.store(true, Ordering::Relaxed);
        }
    }

    /// Asks all connections to close after answering what they have begun.
    pub(crate) fn dismiss(&self) {
        self.by_id.lock().values().for_each(|client| client.send(Mail::Leave));
    }

    /// The number of connections.
    pub(crate) fn len(&self) -> usize {
        self.by_id.lock().len()
    }

    /// Whether there are no connections.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The connection `id`.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<ClientShared>> {
        self.by_id.lock().get(&id).cloned()
    }

    /// All connections, oldest first.
    pub fn all(&self) -> Vec<Arc<ClientShared>> {
        self.by_id.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    thread_local! {
        static ENDED: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
    }

    /// A killed client may check its connection before it sends a request. It must find it closed, even if the
    /// connection's worker has not got to it yet.
    #[test]
    fn killed_client_is_disconnected_at_once() {
        let clients = Clients::default();
        clients.hang_up_with(|fd| ENDED.with_borrow_mut(|ended| ended.push(fd)));
        let connect = |fd| {
            let client = clients.add(String::new(), String::new(), 0);
            client.figures.fd.store(fd, Ordering::Relaxed);
            client
        };
        let (killed, gone) = (connect(7), connect(8));
        clients.kill(&killed);
        assert_eq!(ENDED.take(), [7]);
        assert!(killed.is_closed() && matches!(killed.receive(), Some(Mail::Close)));
        // Their file descriptors may have been reused by now.
        clients.kill(&killed);
        clients.remove(gone.id);
        clients.kill(&gone);
        clients.kill(&clients.detached());
        assert!(ENDED.take().is_empty() && clients.is_empty());
    }
}
