//! The receiving side of data links: answers other nodes' requests and applies their replication streams.
//!
//! A link stays on one worker, as a connection does. The requests of each of the peer's connections run in
//! order of arrival: if one finds a partition locked, it waits, and so do later requests of that connection.
//! A node that does not serve the requested keys refuses and does nothing: the sender has a newer map by
//! then, or soon will.

mod backlog;
mod bundled;
mod fetching;
mod held;
mod large;

use super::jobs::{Job, Jobs};
use crate::broadcast::{awaited, aware, load, monitor, settings, subscriptions, survey};
use crate::cluster::link::{Bundle, Frame, Handler, LARGE_BYTES, Link, Sender};
use crate::cluster::metadata::NodeId;
use crate::cluster::recovery;
use crate::engine;
use crate::engine::client;
use crate::engine::client::Client;
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::keys::tracking::Tracked;
use crate::engine::record::report::{self, Report};
use crate::engine::run::sliced::Progress;
use crate::replication::eviction;
use crate::replication::receiver::Applier;
use crate::routing;
use crate::routing::dedup::{Forgotten, recall};
use crate::routing::header::{FOLLOWS, IMPORTS, Kind, NO_TOUCH, RequestHeader, TRACKS};
use crate::routing::network;
use crate::state::State;
use crate::state::cluster::LeaseCheck;
use crate::state::pubsub::neighbour::Opener;
use crate::state::pubsub::tracking::Author;
use crate::state::replication::Waits;
use crate::state::transaction::{Ask, WaitId, encode};
use crate::state::warm::Fetches;
use crate::transaction::participant;
use crate::transport::data::{FORGOTTEN, NOT_BEFORE, NOT_UNDERSTOOD, kind, read_worker};
use crate::transport::{Purpose, accept, admit, log_refused_link};
use crate::worker::Worker;
use crate::worker::prefetch::Next;
use crate::worker::run_memcache;
use crate::worker::tasks::spawn_local;
use backlog::Backlog;
use held::Held;
use shoal_protocol::resp::{Output, OwnedArgs, RequestParser};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::net::TcpStream;

/// Admits a data link that a peer has opened, and has the worker that it is meant for serve it.
pub(crate) async fn receive(
    worker: Rc<Worker>,
    jobs: Arc<Jobs>,
    stream: std::net::TcpStream,
    is_relayed: bool,
) {
    let Ok(stream) = TcpStream::from_std(stream) else { return };
    let Ok(from) = stream.peer_addr() else { return };
    let mut connection = match admit(&worker.state, stream, is_relayed).await {
        // It is told why on its control link.
        Ok(connection) if recovery::is_expelled(&worker.state.cluster.map(), connection.peer.node) => return,
        Ok(connection) => connection,
        Err(error) => return log_refused_link(&worker.state, from, &error),
    };
    match read_worker(&worker.state, &mut connection).await {
        Ok(Some(opener)) => jobs.give(opener, Job::Link { connection, opener }),
        Ok(None) => worker.serve_link(accept(&worker.state, connection, Purpose::Data)),
        Err(why) => tracing::debug!("a link from {from} has ended at its start: {why}"),
    }
}

/// Serves a data link until it ends.
pub(crate) fn serve(worker: Rc<Worker>, link: Link) {
    let node = link.peer().node;
    let peer = Rc::new(RefCell::new(Peer::new(Rc::clone(&worker), node)));
    let applier = Rc::new(Applier::new(Rc::clone(&worker), node));
    let receiver = Receiver { worker, node, peer: Rc::clone(&peer), applier };
    spawn_local(async move {
        let end = link.run_with(receiver).await;
        tracing::debug!("a link with node {node:016x} has ended: {end}");
        peer.borrow_mut().leave();
    });
}

/// Passes each frame of a data link to the part that deals with it.
struct Receiver {
    worker: Rc<Worker>,
    node: NodeId,
    peer: Rc<RefCell<Peer>>,
    applier: Rc<Applier>,
}

impl Handler for Receiver {
    fn handle_bundle(&mut self, sender: &Sender, bundle: &mut Bundle) {
        bundled::take(&self.peer, sender, bundle);
    }

    fn handle(&mut self, sender: &Sender, frame: Frame) {
        match frame.kind {
            kind::REPLICATION => Applier::take(&self.applier, sender, frame),
            kind::KEY_COUNTS => crate::broadcast::key_counts::learn(&self.worker.state, &frame.payload),
            kind::AWARE_CLIENTS => aware::learn(&self.worker.state, self.node, sender, &frame),
            kind::IMPORT => crate::broadcast::import::learn(&self.worker.state, &frame.payload),
            kind::LOAD => load::learn(&self.worker.state, self.node, &frame.payload),
            kind::AWAITED => awaited::learn(&self.worker.state, self.node, &frame.payload),
            kind::NOTICES => subscriptions::take(&self.worker.state, sender, &frame, Opener::Neighbour),
            kind::SURVEY => {
                spawn_local(survey::asked(Rc::clone(&self.worker), sender.clone(), frame));
            }
            kind::MONITOR => {
                spawn_local(monitor::asked(Arc::clone(&self.worker.state), sender.clone(), frame));
            }
            kind::MAP => crate::broadcast::map::lend(&self.worker.state, sender, &frame),
            kind::HINT => sender.as_chatter(|| keep(&self.worker.state, self.node, sender, &frame)),
            // These must not queue behind requests that wait for what they may release.
            kind::TWO_PHASE => {
                spawn_local(take_part(Rc::clone(&self.worker), sender.clone(), frame));
            }
            kind::GUEST => {
                spawn_local(host(Rc::clone(&self.peer), sender.clone(), frame));
            }
            kind::PULL => {
                let state = Arc::clone(&self.worker.state);
                spawn_local(crate::export::pull::answer(state, sender.clone(), frame));
            }
            kind::SNAPSHOT => {
                let state = Arc::clone(&self.worker.state);
                spawn_local(crate::persistence::session::answer(state, sender.clone(), frame));
            }
            kind::FORWARD if RequestHeader::is_alone(&frame.payload) => {
                spawn_local(large::take(Rc::clone(&self.peer), sender.clone(), frame));
            }
            _ => Peer::take(&self.peer, sender, frame),
        }
    }

    fn is_urgent(&self, kind: u8) -> bool {
        matches!(kind, kind::REPLICATION | kind::HINT | kind::AWAITED)
    }

    fn end(&mut self, sender: &Sender) {
        self.peer.borrow_mut().end_batch(sender);
    }
}

/// Why a request is not run.
enum Refused {
    /// This node does not know the request's user.
    User,
    /// The peer cannot be told of invalidations yet.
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

/// Keeps what another node's replica does not acknowledge: see `state/replication/hints.rs`.
fn keep(state: &State, node: NodeId, sender: &Sender, frame: &Frame) {
    let cluster = &state.cluster;
    if state.hints.take(node, &frame.payload, &cluster.map(), cluster.now_ns()) {
        sender.reply(frame.id, &[]);
    } else {
        sender.refuse(frame.id, "not kept");
    }
}

/// Handles a message of a distributed transaction.
async fn take_part(worker: Rc<Worker>, sender: Sender, frame: Frame) {
    match postcard::from_bytes(&frame.payload) {
        Ok(ask) => {
            let is_periodic = matches!(ask, Ask::Renew(_));
            let answer = participant::answer(&network::of(&worker), ask).await;
            let reply = || {
                sender.reply_from(frame.id, std::io::Cursor::new(crate::memory::aside(|| encode(&answer))))
            };
            if is_periodic { sender.as_chatter(reply) } else { reply() }
        }
        Err(_) => sender.refuse(frame.id, NOT_UNDERSTOOD),
    }
}

/// Handles a message about a guest, which stays no longer than its link.
async fn host(peer: Rc<RefCell<Peer>>, sender: Sender, Frame { id, payload, .. }: Frame) {
    let (worker, ask) = (Rc::clone(&peer.borrow().worker), postcard::from_bytes(&payload));
    // It would keep the link's buffer for as long as the guest waits.
    drop(payload);
    match ask {
        Ok(Ask::Queue(asked)) if sender.closed().is_none() => {
            let guest = asked.id;
            peer.borrow_mut().guests.insert(guest);
            let answer = participant::guests::queue(&network::of(&worker), asked).await;
            // Nobody waits for the answer once the guest has said that it leaves.
            if peer.borrow().guests.contains(&guest) {
                sender.reply(id, &encode(&answer));
            }
        }
        Ok(Ask::Leave(guest)) => {
            peer.borrow_mut().guests.remove(&guest);
            participant::guests::leave(&worker, guest);
        }
        _ => sender.refuse(id, NOT_UNDERSTOOD),
    }
}

/// The requests that arrive over one link, from one worker of a peer.
struct Peer {
    worker: Rc<Worker>,
    /// The peer.
    node: NodeId,
    client: Client,
    out: Output,
    parser: RequestParser,
    held: Held,
    /// Requests that could not run yet.
    backlog: Backlog,
    /// How far those of them have come that run in slices, by the number of their frame.
    progress: HashMap<u64, Box<Progress>>,
    /// What is fetched from upstream for them, by connection.
    fetches: HashMap<u64, Fetches>,
    /// The peer's connections whose script is running and has paused to let others run.
    running: HashSet<u64>,
    /// The connection whose last request took so long that its next one lets others run first.
    barred: Option<u64>,
    /// Whether requests have been slow lately or had long answers, so that further ones may have to line up (`worker/line.rs`).
    is_strained: bool,
    /// Whether the last request could not run because a distributed transaction holds its keys, or because
    /// clients are paused.
    is_held_up: bool,
    /// The bytes of the answers since somebody last set this to 0.
    answered_bytes: usize,
    /// Whether the clock has been read for the current batch of requests.
    is_begun: bool,
    /// The lease under which the answers of the current batch were read.
    lease: LeaseCheck,
    /// The requests that they belong to.
    answered: Vec<u64>,
    /// The peer's connections with a refused request: requests sent after it are refused, too.
    refused: HashSet<u64>,
    /// The peer's requests in the queues of keys.
    guests: HashSet<WaitId>,
}

impl Peer {
    fn new(worker: Rc<Worker>, node: NodeId) -> Peer {
        let client = Client::for_peer(&worker.state);
        Peer {
            worker,
            node,
            client,
            out: Output::default(),
            parser: RequestParser::new(),
            held: Held::default(),
            backlog: Backlog::default(),
            progress: HashMap::new(),
            fetches: HashMap::new(),
            running: HashSet::new(),
            barred: None,
            is_strained: false,
            is_held_up: false,
            answered_bytes: 0,
            is_begun: false,
            lease: LeaseCheck::default(),
            answered: Vec::new(),
            refused: HashSet::new(),
            guests: HashSet::new(),
        }
    }

    /// Runs a frame now, or queues it behind earlier ones of the same connection.
    fn take(this: &Rc<RefCell<Peer>>, sender: &Sender, frame: Frame) {
        let mut peer = this.borrow_mut();
        let client = match frame.kind {
            kind::CANCEL if let ([_, client], []) = frame.payload.as_chunks() => {
                return peer.abandon(u64::from_le_bytes(*client));
            }
            kind::FORWARD => RequestHeader::client_of(&frame.payload),
            _ => 0,
        };
        if peer.is_waiting(client)
            || !peer.with_fetches(client, |peer| Peer::handle(this, peer, sender, &frame))
        {
            peer.queue(this, client, sender, frame);
        }
    }

    /// Whether an earlier request of the peer's connection `client` is unfinished, and later ones have to wait for it.
    #[inline]
    fn is_waiting(&self, client: u64) -> bool {
        self.running.contains(&client) || self.backlog.has(client)
    }

    /// Handles a frame; false if it must be tried again.
    fn handle(this: &Rc<RefCell<Peer>>, peer: &mut Peer, sender: &Sender, frame: &Frame) -> bool {
        match frame.kind {
            kind::FORWARD => match RequestHeader::read(&frame.payload) {
                Some((header, bytes)) => peer.run(this, sender, frame.id, &header, bytes, None),
                None => {
                    peer.refuse_unread(sender, frame.id);
                    true
                }
            },
            kind::SETTLED => {
                settings::tell_settled(&peer.worker, sender, frame);
                true
            }
            kind::SYNC_LOG => {
                let (sender, frame, state) = (sender.clone(), frame.clone(), Arc::clone(&peer.worker.state));
                spawn_local(async move {
                    sender.reply(
                        frame.id,
                        &crate::replication::wait_logged::asked(&state, &frame.payload).await,
                    );
                });
                true
            }
            kind::COUNT => {
                let (sender, frame, state) = (sender.clone(), frame.clone(), Arc::clone(&peer.worker.state));
                spawn_local(async move {
                    let count = crate::replication::wait::asked(&state, &frame.payload).await;
                    sender.reply(frame.id, &count);
                });
                true
            }
            kind::EVICT => {
                let request = frame.payload.to_vec();
                spawn_local(eviction::relieve(Rc::clone(&peer.worker), peer.node, request));
                true
            }
            _ => {
                sender.refuse(frame.id, &format!("unknown kind of request: {}", frame.kind));
                true
            }
        }
    }

    /// Runs the request `id`, which has these `bytes` and may have been `found` in them; false if it must be tried again.
    #[inline]
    fn run(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        id: u64,
        header: &RequestHeader,
        bytes: &[u8],
        found: Option<Next>,
    ) -> bool {
        if self.is_strained && self.puts_off(sender, header, bytes) {
            return false;
        }
        if !self.progress.is_empty() {
            self.client.request.progress = self.progress.remove(&id);
        }
        let is_done = self.run_slice(this, sender, id, header, bytes, found);
        if let Some(progress) = self.client.request.progress.take().filter(|_| !is_done) {
            self.progress.insert(id, progress);
        }
        if std::mem::take(&mut self.client.pipeline.is_barred) && is_done {
            self.barred = Some(header.client);
            self.is_strained = true;
        }
        is_done
    }

    /// Whether a request with these `bytes` has to let others run first.
    #[cold]
    fn puts_off(&mut self, sender: &Sender, header: &RequestHeader, bytes: &[u8]) -> bool {
        // Many readers of one stream are woken at once, and their answers must leave before more are made.
        let unsent = sender.unsent_bytes() + self.held.bytes();
        if unsent > 0 && !crate::memory::has_room(4 * unsent) && backlog::is_attempt(header, bytes) {
            self.is_held_up = true;
            return true;
        }
        let is_put_off = self.barred.take() == Some(header.client)
            || (header.kind != Kind::Memcached && self.worker.puts_off(bytes));
        self.is_strained = is_put_off || engine::run::strain::is_break_due();
        is_put_off
    }

    fn run_slice(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        id: u64,
        header: &RequestHeader,
        bytes: &[u8],
        found: Option<Next>,
    ) -> bool {
        let Some(requests) =
            (if found.is_some() { Some(Vec::new()) } else { self.parse(header.kind, bytes) })
        else {
            self.refuse_unread(sender, id);
            return true;
        };
        if self.is_behind_refused(header) {
            sender.refuse(id, NOT_BEFORE);
            return true;
        }
        if let Err(refused) = take_on(&self.worker.state, self.node, &mut self.client, header) {
            self.note_refused(header.client);
            refused.answer(sender, id, &self.client.report);
            return true;
        }
        self.client.report.may_be_brief = true;
        self.out.proto = header.proto;
        let begins = !std::mem::replace(&mut self.is_begun, true);
        self.lease.begin(&self.worker.state.cluster);
        match recall(&self.worker.state, &mut self.client, &mut self.out, header.again) {
            Ok(None) => {}
            Ok(Some(flow)) => return self.finish(sender, id, header.client, flow),
            Err(Forgotten) => {
                sender.refuse(id, FORGOTTEN);
                return true;
            }
        }
        let (worker, client, out, parser) = (&self.worker, &mut self.client, &mut self.out, &self.parser);
        let args = || found.as_ref().map_or_else(|| parser.args(bytes), |found| found.args);
        let foreseen = found.as_ref().map_or(&Prefetched { row: None, key: None }, |found| found.foreseen);
        let run = |context: &mut RequestContext| match header.kind {
            Kind::Memcached => run_memcache::run_one(context, bytes),
            Kind::Transaction => routing::here::run_all(context, true, &requests),
            Kind::Single => engine::call(context, args(), foreseen),
        };
        if begins {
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

    /// Answers a request that has run for the present client; false if it must be tried again.
    fn finish(&mut self, sender: &Sender, id: u64, asker: u64, flow: Flow) -> bool {
        // The lease is checked for when the data was read, however long the answer then waits: see `settle`.
        if flow == Flow::Next && !self.client.is_refused() {
            self.lease.is_due = true;
            self.answered.push(id);
        }
        self.answered_bytes += self.out.len();
        self.is_strained |= self.out.len() >= Output::SHARE_MIN;
        self.is_held_up = matches!(flow, Flow::Reserved | Flow::Paused);
        if self.client.bars_followers() {
            self.note_refused(asker);
        }
        conclude(&self.worker, sender, id, &mut self.client, &mut self.out, flow, &mut self.held)
    }

    /// Refuses a request that cannot be parsed, and resets the parser, which may have stopped midway.
    fn refuse_unread(&mut self, sender: &Sender, id: u64) {
        self.parser = RequestParser::new();
        sender.refuse(id, NOT_UNDERSTOOD);
    }

    /// Records that a request of a connection was refused, or may have to run again for another reason.
    fn note_refused(&mut self, client: u64) {
        // Nothing tells this node when one of these connections closes.
        const MAX_REFUSED: usize = 10_000;
        if self.refused.len() >= MAX_REFUSED {
            self.refused.clear();
        }
        self.refused.insert(client);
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
        follows && self.refused.contains(&asked.client)
    }

    /// Runs a request that may pause midway, on behalf of the present client; false if it must be tried
    /// again. During a pause, requests of other connections continue.
    fn run_on_stack(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        id: u64,
        asker: u64,
        is_transaction: bool,
        requests: Vec<OwnedArgs>,
    ) -> bool {
        let client = std::mem::replace(&mut self.client, Client::for_peer(&self.worker.state));
        let out = std::mem::take(&mut self.out);
        let worker = Rc::clone(&self.worker);
        let mut running =
            Box::pin(routing::here::run_on_stack(worker, client, out, is_transaction, requests));
        if let Poll::Ready((client, out, flow)) =
            running.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            (self.client, self.out) = (client, out);
            return self.finish(sender, id, asker, flow);
        }
        let (worker, sender, lease_epoch) = (Rc::clone(&self.worker), sender.clone(), self.lease.epoch);
        self.running.insert(asker);
        let this = Rc::downgrade(this);
        spawn_local(async move {
            let (mut client, mut out, flow) = running.await;
            if let Some(peer) = this.upgrade() {
                let mut peer = peer.borrow_mut();
                peer.running.remove(&asker);
                if client.bars_followers() {
                    peer.note_refused(asker);
                }
            }
            let mut held = Held::default();
            if !worker.state.cluster.has_lease_since(lease_epoch)
                || !conclude(&worker, &sender, id, &mut client, &mut out, flow, &mut held)
            {
                sender.lose(id);
            }
            held.end(&sender);
        });
        true
    }

    /// Ends a batch before any of its answers leaves. If this node has lost its lease meanwhile, none does.
    fn end_batch(&mut self, sender: &Sender) {
        self.is_begun = false;
        if !self.lease.end(&self.worker.state.cluster) {
            sender.take_back(&self.answered);
        }
        self.answered.clear();
        self.held.end(sender);
    }

    /// Parses the `bytes` of a request. Returns the commands of a transaction; the parser has the arguments of a single one.
    fn parse(&mut self, kind: Kind, bytes: &[u8]) -> Option<Vec<OwnedArgs>> {
        let limits = routing::limits(&self.worker.state);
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
    fn leave(&mut self) {
        self.backlog = Backlog::default();
        self.progress.clear();
        self.fetches.clear();
        self.guests.drain().for_each(|guest| participant::guests::leave(&self.worker, guest));
    }
}

/// Makes `client` act for the client that sent the request.
fn take_on(state: &State, node: NodeId, client: &mut Client, asked: &RequestHeader) -> Result<(), Refused> {
    client.report.begin(asked.detail());
    client.db = (asked.db as usize).min(state.keyspace.max_databases() - 1);
    client.author = Author { node, client: asked.client };
    match asked.user {
        b"" if Arc::ptr_eq(&client.user, state.acl.peer()) => {}
        b"" => client.user = Arc::clone(state.acl.peer()),
        // What the request runs is checked against the rights of this user.
        name => client.user = state.acl.user(name).ok_or(Refused::User)?,
    }
    let (RequestHeader { cover, known, attempt, holds, .. }, regions) = (*asked, Some(asked.regions));
    client.caller = client::Caller::Peer(client::Peer {
        cover,
        known,
        regions,
        attempt,
        holds,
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

/// Sends the answer to a request that ran for `client`, or has it `held`; false if the request must be tried again.
fn conclude(
    worker: &Rc<Worker>,
    sender: &Sender,
    id: u64,
    client: &mut Client,
    out: &mut Output,
    flow: Flow,
    held: &mut Held,
) -> bool {
    if let Some(peer) = client.peer_mut().filter(|peer| peer.refused) {
        out.clear();
        sender.refuse(id, routing::why_refused(peer));
        client.conditions.waits = Waits::default();
        return true;
    }
    if flow != Flow::Next {
        out.clear();
        return false;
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
        return true;
    }
    client.report.write(|bytes| out.raw(bytes));
    let reply = large::Answer(std::mem::replace(out, Output::new(out.proto)));
    if waits.is_empty() && asked.is_empty() {
        sender.reply_from(id, reply);
        return true;
    }
    let (sender, worker) = (sender.clone(), Rc::clone(worker));
    spawn_local(async move {
        let agreed = asked.is_empty() || Box::pin(settings::agreed(&worker, asked)).await;
        let arrived = agreed && held::are_confirmed(&mut waits).await;
        if arrived { sender.reply_from(id, reply) } else { sender.lose(id) }
    });
    true
}
