//! The receiving end of forwarding: runs the requests of another node's clients.
//!
//! The requests of each of the peer's connections run in order of arrival: if one finds a partition locked, it waits, and so do
//! later requests of that connection. A node that does not serve the requested keys refuses and does nothing: the sender has a
//! newer map by then, or soon will.
//!
//! The replica could send the answer to a write straight to the client's node, and save a hop. But the primary still needs its
//! acknowledgement, so that saves only 2 to 14 % of the CPU time of SET on three nodes, and 2 % on twelve. Every answer would
//! also need a fallback for when the replica is silent.

mod backlog;
pub(crate) mod bundled;
mod fetching;
pub(crate) mod guests;
pub(super) mod held;
pub(crate) mod large;
mod relayed;

use super::dedup::{Forgotten, recall};
use super::header::{FOLLOWS, IMPORTS, Kind, NO_TOUCH, RequestHeader, TRACKS};
use super::here;
use crate::broadcast::settings;
use crate::cluster::link::{Frame, LARGE_BYTES, Sender};
use crate::cluster::metadata::NodeId;
use crate::engine;
use crate::engine::client::{self, Client};
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::keys::tracking::Tracked;
use crate::engine::record::report::{self, Report};
use crate::engine::run::sliced::Progress;
use crate::state::State;
use crate::state::cluster::LeaseCheck;
use crate::state::pubsub::tracking::Author;
use crate::state::replication::Waits;
use crate::state::sync::ticket::Ticket;
use crate::state::transaction::WaitId;
use crate::state::warm::Fetches;
use crate::transaction::participant;
use crate::transport::data::{FORGOTTEN, NOT_BEFORE, NOT_UNDERSTOOD};
use crate::worker::Worker;
use crate::worker::prefetch::Next;
use crate::worker::run_memcache;
use crate::worker::tasks::spawn_local;
use backlog::Backlog;
use held::Held;
use relayed::Relayed;
use shoal_protocol::resp::{Output, OwnedArgs, RequestParser};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// What has become of a request that was tried.
#[derive(PartialEq)]
#[must_use]
enum Tried {
    /// It is answered or refused, or another task will answer it.
    Done,
    /// It has to be tried again, once this ticket is called or else after others have run.
    Waits(Option<Ticket>),
}

/// Why a request is not run.
enum Refused {
    /// This node does not know the request's user.
    User,
    /// The request's keys are to be tracked, but the peer cannot be told of invalidations yet.
    Unheard,
}

impl Refused {
    fn answer(self, sender: &Sender, id: u64, report: &Report) {
        match self {
            Refused::User => {
                let error = b"-NOPERM the user is not known to the node that serves these keys\r\n";
                reply(sender, id, error, report);
            }
            Refused::Unheard => sender.refuse(id, "nobody listens"),
        }
    }
}

/// The requests that arrive over one link, from one worker of a peer.
pub(crate) struct Peer {
    worker: Rc<Worker>,
    /// The peer.
    node: NodeId,
    /// The proxy client that runs the requests of all the peer's connections.
    client: Client,
    out: Output,
    parser: RequestParser,
    held: Held,
    relayed: Relayed,
    /// Requests that could not run yet.
    backlog: Backlog,
    /// The progress of waiting requests that run in slices, by the id of their frame.
    progress: HashMap<u64, Box<Progress>>,
    /// What is fetched from upstream for them, by connection.
    fetches: HashMap<u64, Fetches>,
    /// The peer's connections whose script is running and has paused to let others run.
    running: HashSet<u64>,
    /// The connection whose last request took so long that its next one lets others run first.
    must_yield: Option<u64>,
    /// Whether recent requests were slow or had long answers. Only then does [`Peer::puts_off`] check whether a request
    /// has to let others run first (`worker/line.rs`).
    is_strained: bool,
    /// The bytes of the answers so far. `bundled.rs` resets it, and uses it to limit the work of one turn.
    answered_bytes: usize,
    /// Whether the clock has been read for the current batch of requests.
    is_begun: bool,
    /// The lease under which the answers of the current batch were read.
    lease: LeaseCheck,
    /// The ids of the requests that the current batch has answered. Their answers are taken back if that lease has
    /// lapsed.
    answered: Vec<u64>,
    /// The peer's connections with a refused request: requests sent after it are refused, too. Each has the
    /// value of `refusals` at that time.
    refused: HashMap<u64, usize>,
    /// The number of refusals so far, by which old entries of `refused` are dropped.
    refusals: usize,
    /// The peer's requests in the queues of keys.
    guests: BTreeSet<WaitId>,
}

impl Peer {
    pub(crate) fn new(worker: Rc<Worker>, node: NodeId) -> Peer {
        let client = Client::for_peer(&worker.state);
        Peer {
            worker,
            node,
            client,
            out: Output::default(),
            parser: RequestParser::new(),
            held: Held::default(),
            relayed: Relayed::default(),
            backlog: Backlog::default(),
            progress: HashMap::new(),
            fetches: HashMap::new(),
            running: HashSet::new(),
            must_yield: None,
            is_strained: false,
            answered_bytes: 0,
            is_begun: false,
            lease: LeaseCheck::default(),
            answered: Vec::new(),
            refused: HashMap::new(),
            refusals: 0,
            guests: BTreeSet::new(),
        }
    }

    /// Runs a frame now, or queues it behind earlier ones of the same connection.
    pub(crate) fn take(this: &Rc<RefCell<Peer>>, sender: &Sender, frame: Frame) {
        let mut peer = this.borrow_mut();
        let client = RequestHeader::client_of(&frame.payload);
        if let Tried::Waits(ticket) = peer.try_in_order(client, |peer| peer.handle(this, sender, &frame)) {
            peer.queue(this, client, sender, frame, ticket);
        }
    }

    /// Has `handle` try a request of the peer's connection `client`, unless an earlier one is unfinished.
    #[inline]
    fn try_in_order(&mut self, client: u64, handle: impl FnOnce(&mut Peer) -> Tried) -> Tried {
        if self.is_waiting(client) {
            return Tried::Waits(None);
        }
        // The proxy client still has that of another connection.
        self.client.request.horizon = None;
        self.with_fetches(client, handle)
    }

    /// Whether an earlier request of the peer's connection `client` is unfinished, and later ones have to wait for it.
    #[inline]
    fn is_waiting(&self, client: u64) -> bool {
        self.running.contains(&client) || self.backlog.has(client)
    }

    /// Runs the request in a `frame`.
    fn handle(&mut self, this: &Rc<RefCell<Peer>>, sender: &Sender, frame: &Frame) -> Tried {
        match RequestHeader::read(&frame.payload) {
            Some((header, bytes)) => self.run(this, sender, frame.id, &header, bytes, None),
            None => self.refuse_unread(sender, frame.id),
        }
    }

    /// Runs the request `id`, which has these `bytes`. `found` has its arguments if they have been parsed ahead.
    #[inline]
    fn run(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        id: u64,
        header: &RequestHeader,
        bytes: &[u8],
        found: Option<Next>,
    ) -> Tried {
        if self.is_strained {
            // Answers must leave before more are made.
            if crate::memory::is_backed_up(sender.unsent_bytes() + self.held.bytes()) {
                return Tried::Waits(Some(Ticket::new(sender.next_write())));
            }
            if self.puts_off(header, bytes) {
                return Tried::Waits(None);
            }
        }
        if !self.progress.is_empty() {
            self.client.request.progress = self.progress.remove(&id);
        }
        let tried = self.run_slice(this, sender, id, header, bytes, found);
        if let Some(progress) = self.client.request.progress.take()
            && tried != Tried::Done
        {
            self.progress.insert(id, progress);
        }
        if std::mem::take(&mut self.client.pipeline.ends_batch) && tried == Tried::Done {
            self.must_yield = Some(header.client);
            self.is_strained = true;
        }
        tried
    }

    /// Whether a request with these `bytes` has to let others run first.
    #[cold]
    fn puts_off(&mut self, header: &RequestHeader, bytes: &[u8]) -> bool {
        let is_put_off = self.must_yield.take() == Some(header.client)
            || (header.kind != Kind::Memcached && self.worker.puts_off(bytes));
        self.is_strained = is_put_off || engine::run::strain::is_break_due();
        is_put_off
    }

    /// Runs a request, or its next slice if it runs in slices.
    fn run_slice(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        id: u64,
        header: &RequestHeader,
        bytes: &[u8],
        found: Option<Next>,
    ) -> Tried {
        let parsed = if found.is_some() { Some(Vec::new()) } else { self.parse(header.kind, bytes) };
        let Some(requests) = parsed else {
            return self.refuse_unread(sender, id);
        };
        if self.is_behind_refused(header) {
            sender.refuse(id, NOT_BEFORE);
            return Tried::Done;
        }
        if let Err(refused) = act_for_requester(&self.worker.state, self.node, &mut self.client, header) {
            self.note_refused(header.client);
            refused.answer(sender, id, &self.client.report);
            return Tried::Done;
        }
        self.client.request.relayed_bytes = self.relayed.begin(header.client, header.flags & FOLLOWS != 0);
        self.client.report.may_be_brief = true;
        self.out.proto = header.proto;
        let is_first_of_batch = !std::mem::replace(&mut self.is_begun, true);
        self.lease.begin(&self.worker.state.cluster);
        match recall(&self.worker.state, &mut self.client, &mut self.out, header.again) {
            Ok(None) => {}
            Ok(Some(flow)) => return self.finish(sender, id, header.client, flow),
            Err(Forgotten) => {
                sender.refuse(id, FORGOTTEN);
                return Tried::Done;
            }
        }
        let (worker, client, out, parser) = (&self.worker, &mut self.client, &mut self.out, &self.parser);
        let args = || found.as_ref().map_or_else(|| parser.args(bytes), |found| found.args);
        let foreseen = found.as_ref().map_or(&Prefetched { row: None, key: None }, |found| found.foreseen);
        let run = |context: &mut RequestContext| match header.kind {
            Kind::Memcached => run_memcache::run_one(context, bytes),
            Kind::Transaction => here::run_all(context, true, &requests),
            Kind::Single => engine::call(context, args(), foreseen),
        };
        if is_first_of_batch {
            worker.buffers.borrow_mut().clock.sync();
        }
        let is_memcached = header.kind == Kind::Memcached;
        let flow =
            worker.with_site_in_batch(client, out, |context| report::capture(context, is_memcached, run));
        if flow == Flow::OnStack {
            let is_transaction = header.kind == Kind::Transaction;
            let requests = if is_transaction { requests } else { vec![OwnedArgs::from(args())] };
            return self.run_on_stack(this, sender, id, header.client, is_transaction, requests);
        }
        self.finish(sender, id, header.client, flow)
    }

    /// Answers a request that has run for the present client.
    fn finish(&mut self, sender: &Sender, id: u64, asker: u64, flow: Flow) -> Tried {
        // The lease must hold when the data is read, not when the answer leaves. `end_batch` checks it.
        if flow == Flow::Next && !self.client.is_refused() {
            self.lease.is_due = true;
            self.answered.push(id);
            if self.client.peer().is_some_and(|peer| peer.may_have_guest) {
                self.dismiss_if_served(asker);
            }
        }
        self.answered_bytes += self.out.len();
        self.relayed.add(self.out.len());
        self.is_strained |= self.out.len() >= Output::SHARE_MIN;
        if self.client.bars_followers() {
            self.note_refused(asker);
        }
        conclude(&self.worker, sender, id, &mut self.client, &mut self.out, flow, &mut self.held)
    }

    /// Refuses a request that cannot be parsed, and resets the parser, which may have stopped midway.
    fn refuse_unread(&mut self, sender: &Sender, id: u64) -> Tried {
        self.parser = RequestParser::new();
        sender.refuse(id, NOT_UNDERSTOOD);
        Tried::Done
    }

    /// Records that a request of a connection was refused, or may have to run again for another reason.
    fn note_refused(&mut self, client: u64) {
        // How many refusals an entry outlasts at least. Entries must expire, as nothing tells this node when a
        // connection closes.
        const KEPT: usize = 5000;
        self.refusals += 1;
        if self.refusals.is_multiple_of(KEPT) {
            // Requests follow each other closely on a link, so those behind an old refusal have arrived.
            self.refused.retain(|client, at| *at + KEPT > self.refusals || self.backlog.has(*client));
        }
        self.refused.insert(client, self.refusals);
    }

    /// Whether an earlier request of the same connection was refused. Until that one is sent again, later
    /// ones do not run.
    fn is_behind_refused(&mut self, asked: &RequestHeader) -> bool {
        if self.refused.is_empty() {
            return false;
        }
        let follows = asked.flags & FOLLOWS != 0;
        if !follows {
            self.refused.remove(&asked.client);
        }
        follows && self.refused.contains_key(&asked.client)
    }

    /// Runs a request that may pause midway, on behalf of the present client.
    /// During a pause, requests of other connections continue.
    fn run_on_stack(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        id: u64,
        asker: u64,
        is_transaction: bool,
        requests: Vec<OwnedArgs>,
    ) -> Tried {
        let client = std::mem::replace(&mut self.client, Client::for_peer(&self.worker.state));
        let out = std::mem::take(&mut self.out);
        let worker = Rc::clone(&self.worker);
        let mut running = Box::pin(here::run_on_stack(worker, client, out, is_transaction, requests));
        if let Poll::Ready((client, out, flow)) =
            running.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            self.client = client;
            self.out = out;
            return self.finish(sender, id, asker, flow);
        }
        let worker = Rc::clone(&self.worker);
        let sender = sender.clone();
        let lease_epoch = self.lease.epoch;
        self.running.insert(asker);
        let this = Rc::downgrade(this);
        spawn_local(async move {
            let (mut client, mut out, flow) = running.await;
            if let Some(peer) = this.upgrade() {
                let mut peer = peer.borrow_mut();
                peer.running.remove(&asker);
                peer.backlog.wake();
                if client.bars_followers() {
                    peer.note_refused(asker);
                }
            }
            let mut held = Held::default();
            if !worker.state.cluster.has_lease_since(lease_epoch)
                || conclude(&worker, &sender, id, &mut client, &mut out, flow, &mut held) != Tried::Done
            {
                sender.lose(id);
            }
            held.end(&worker, &sender);
        });
        Tried::Done
    }

    /// Ends a batch before any of its answers leaves. If this node has lost its lease meanwhile, none does.
    pub(crate) fn end_batch(&mut self, sender: &Sender) {
        self.is_begun = false;
        if !self.lease.end(&self.worker.state.cluster) {
            sender.take_back(&self.answered);
        }
        self.answered.clear();
        self.held.end(&self.worker, sender);
    }

    /// Parses the `bytes` of a request. Returns the commands of a transaction; the parser has the arguments of a single one.
    fn parse(&mut self, kind: Kind, bytes: &[u8]) -> Option<Vec<OwnedArgs>> {
        let limits = super::limits(&self.worker.state);
        let mut requests = Vec::new();
        match kind {
            Kind::Memcached => {}
            Kind::Transaction => {
                let mut rest = bytes;
                while !rest.is_empty() {
                    let parsed = self.parser.parse(rest, &limits).ok()??;
                    requests.push(OwnedArgs::from(self.parser.args(rest)));
                    rest = &rest[parsed.consumed..];
                }
            }
            Kind::Single => drop(self.parser.parse(bytes, &limits).ok()??),
        }
        Some(requests)
    }

    /// Cleans up after the link has ended: cancels everything that waits.
    pub(crate) fn leave(&mut self) {
        self.backlog.clear();
        self.progress.clear();
        self.fetches.clear();
        std::mem::take(&mut self.guests)
            .into_iter()
            .for_each(|guest| participant::guests::expel(&self.worker, guest));
    }
}

/// Makes `client` act for the client that sent the request.
fn act_for_requester(
    state: &State,
    node: NodeId,
    client: &mut Client,
    asked: &RequestHeader,
) -> Result<(), Refused> {
    client.report.begin(asked.detail());
    client.db = (asked.db as usize).min(state.keyspace.max_databases() - 1);
    client.author = Author { node, client: asked.client };
    match asked.user {
        b"" if Arc::ptr_eq(&client.user, state.acl.peer()) => {}
        b"" => client.user = Arc::clone(state.acl.peer()),
        // What the request runs is checked against the rights of this user.
        name => client.user = state.acl.user(name).ok_or(Refused::User)?,
    }
    let RequestHeader { cover, known, attempt, holds, reads_copy, is_validated, .. } = *asked;
    let regions = Some(asked.regions);
    client.caller = client::Caller::Peer(client::Peer {
        cover,
        known,
        regions,
        attempt,
        holds,
        reads_copy,
        is_validated,
        ..client::Peer::default()
    });
    client.tracking = None;
    client.no_touch = asked.flags & NO_TOUCH != 0;
    client.imports = asked.flags & IMPORTS != 0;
    if asked.flags & TRACKS != 0 {
        let tracker = state.reader_for(node).ok_or(Refused::Unheard)?;
        client.tracking = Some(Tracked { tracker, caching: false });
    }
    Ok(())
}

/// Sends an `answer` with its report.
fn reply(sender: &Sender, id: u64, answer: &[u8], report: &Report) {
    sender.reply_with(id, |out| {
        out.extend_from_slice(answer);
        report.write(|bytes| out.extend_from_slice(bytes));
    });
}

/// Sends the answer or refusal for a request that ran for `client`. An answer that has to wait for replicas or the log
/// is added to `held` if it is short, and otherwise gets a task of its own.
fn conclude(
    worker: &Rc<Worker>,
    sender: &Sender,
    id: u64,
    client: &mut Client,
    out: &mut Output,
    flow: Flow,
    held: &mut Held,
) -> Tried {
    if let Some(peer) = client.peer_mut().filter(|peer| peer.refused) {
        out.clear();
        sender.refuse(id, super::why_refused(peer));
        client.conditions.waits = Waits::default();
        return Tried::Done;
    }
    if flow != Flow::Next {
        out.clear();
        return Tried::Waits(worker.ticket_for(flow));
    }
    worker.stats().reported.add(1);
    let mut waits = std::mem::take(&mut client.conditions.waits);
    let asked = std::mem::take(&mut client.conditions.asked);
    if asked.is_empty()
        && let Some(answer) = out.contiguous().filter(|answer| answer.len() < LARGE_BYTES)
    {
        if waits.is_empty() {
            reply(sender, id, answer, &client.report);
        } else {
            held.add(id, waits, answer, &client.report);
        }
        out.clear();
        return Tried::Done;
    }
    client.report.write(|bytes| out.raw(bytes));
    let reply = large::Answer(std::mem::replace(out, Output::new(out.proto)));
    if waits.is_empty() && asked.is_empty() {
        sender.reply_from(id, reply);
        return Tried::Done;
    }
    let (sender, worker) = (sender.clone(), Rc::clone(worker));
    let counted = held.count(reply.0.len());
    spawn_local(async move {
        let agreed = asked.is_empty() || Box::pin(settings::agreed(&worker, asked)).await;
        let arrived = agreed && held::are_confirmed(&worker, &mut waits).await;
        drop(counted);
        if arrived { sender.reply_from(id, reply) } else { sender.lose(id) }
    });
    Tried::Done
}
