//! Runs a client's request as a distributed transaction, and tries again until it is committed or no node serves its
//! keys for too long. Time spent running, or waiting for other transactions, has no limit.

use super::attempt::{Abort, Attempt, Committed, Origin, Pending, Reply, Request};
use super::foresight::Foresight;
use super::replies::HeldReplies;
use super::{Net, RETRY_DELAY, script};
use crate::cluster::metadata::NodeId;
use crate::engine::admit::permission;
use crate::engine::client::{self, Peer};
use crate::engine::client::{Client, Waiting, Watching, WouldWait};
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Routed;
use crate::engine::place::distributed::{Distributed, RequestKind, runs_script};
use crate::engine::place::rounds;
use crate::engine::pubsub::Message;
use crate::engine::record::{self, Cost};
use crate::engine::run::{self, script_run};
use crate::engine::table::command::flag;
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{self, is_keyless};
use crate::engine::table::{self, Row};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::keyspace::resharding::{SCRIPT_IS_RUNNING, UNSERVED};
use crate::state::pubsub::tracking::Tracker;
use crate::state::transaction::{Caller, Expect, Output as Checked, TransactionId, WatchedKey, Work};
use crate::state::unix_ms;
use crate::store::hasher::hash;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long attempts may fail for want of a node, in ns.
const UNSERVED_TIMEOUT_NS: u64 = 10_000_000_000;
/// How many attempts may fail for want of a node before the time they have run counts as time without one.
const FREE_FAILURES: u32 = 3;

const UNSAVED: CmdError = CmdError::new(
    "MISCONF A node that serves these keys is unable to persist to disk, and refuses writes. Please check the logs.",
);

/// How a request ended.
pub enum Outcome {
    /// It is committed, or refused, with this reply.
    Answered(Vec<u8>),
    /// It would block. Its partitions are still reserved, and the caller has to release them.
    Waits {
        /// The transaction that has reserved them.
        id: TransactionId,
        /// The partitions, by node.
        reserved: Vec<(NodeId, Vec<u8>)>,
        /// How it blocks.
        request: WouldWait,
    },
    /// Nothing was done, as no node served some of these partitions.
    Unserved(PartitionSet),
    /// It may or may not be committed.
    Unknown,
}

/// The result of a command that has run in an attempt.
enum Done {
    /// It ran on this node, and has been counted.
    Counted(Vec<u8>),
    /// It has yet to be counted; its error, if any, may have been.
    Ran { pending: Pending, is_error_counted: bool },
    /// It was refused with this error.
    Refused(CmdError),
}

/// Runs one request of a client.
pub struct Coordinator<'a> {
    origin: Rc<Origin>,
    client: &'a mut Client,
    proto: Proto,
    /// The partitions that earlier attempts have needed. The next one reserves them from the start, and in order.
    learned: PartitionSet,
    foresight: Foresight,
    /// The replies of the commands that have no keys and cannot be undone, by their place: they run only once.
    kept: BTreeMap<usize, Vec<u8>>,
    /// How many commands the monitors have been shown.
    shown: usize,
    /// The messages to publish if the present attempt is committed.
    messages: Vec<Message>,
    /// True if the last attempt may or may not have changed a search index.
    pub(crate) is_unconfirmed: bool,
}

impl<'a> Coordinator<'a> {
    /// Prepares a request of `client`, whose reply is in `proto`. `tracker` records what it reads, if it caches that.
    pub fn new(
        net: &Net,
        client: &'a mut Client,
        proto: Proto,
        tracker: Option<Arc<Tracker>>,
    ) -> Coordinator<'a> {
        let Client { no_touch, imports, .. } = *client;
        let caller = Caller { client: client.shared.id, no_touch, imports, tracks: tracker.is_some() };
        let (net, age, user) = (Rc::clone(net), net.unix_ns().max(1), Arc::clone(&client.user));
        Coordinator {
            origin: Rc::new(Origin { net, age, caller, user, tracker, changes: Default::default() }),
            client,
            proto,
            learned: PartitionSet::default(),
            foresight: Foresight::default(),
            kept: BTreeMap::new(),
            shown: 0,
            messages: Vec::new(),
            is_unconfirmed: false,
        }
    }

    /// Runs a command, script or transaction. `has_waited` says that it has been blocked on its keys.
    pub async fn run(&mut self, request: &Distributed, has_waited: bool) -> Outcome {
        let net = Rc::clone(&self.origin.net);
        let (cluster, db) = (&net.worker().state.cluster, self.client.db);
        self.shown = request.shown;
        let (mut failures, mut unserved_ns, mut delay) = (0, 0, Duration::from_millis(1));
        loop {
            let began_ns = cluster.now_ns();
            let mut attempt = Attempt::new(Rc::clone(&self.origin));
            let ended = if cluster.is_closing() {
                Err(Abort::Unserved)
            } else {
                self.attempt(&mut attempt, request, has_waited).await
            };
            let mut changes = self.origin.changes.take();
            if ended.is_err()
                && (!Box::pin(changes.revert(&net.worker().state, || net.sleep(rounds::DELAY))).await
                    // That change may yet be made, so the request can neither be repeated nor be said not to have run.
                    || changes.is_unconfirmed)
            {
                return Outcome::Unknown;
            }
            self.client.conditions.append(changes.conditions);
            self.is_unconfirmed = changes.is_unconfirmed;
            let abort = match ended {
                Ok(outcome) => return outcome,
                Err(abort) => abort,
            };
            self.client.select(db);
            self.learned.extend(&attempt.reached);
            // A client that is refused must not find what is left of its script, which may count as slow.
            if matches!(abort, Abort::NoMemory | Abort::Unsaved | Abort::Unfetched(_))
                && let Some(release) = attempt.abort()
            {
                release.await;
            }
            drop(attempt);
            match abort {
                Abort::Conflict => net.sleep(Duration::ZERO).await,
                Abort::Unforeseen => self.foresight.retreat(),
                Abort::NoMemory if self.foresight.queues() && has_scripts(request) => {
                    self.foresight.retreat()
                }
                Abort::NoMemory => {
                    return self.refuse(request, &error::out_of_memory(&net.worker().state, db));
                }
                Abort::Unfetched(why) => return self.refuse(request, &why.into()),
                Abort::Unsaved => return self.refuse(request, &UNSAVED),
                Abort::Slow => return self.refuse(request, &script_run::busy_elsewhere()),
                Abort::Unserved => {
                    failures += 1;
                    let counted_from_ns = if failures > FREE_FAILURES { began_ns } else { cluster.now_ns() };
                    net.sleep(delay).await;
                    delay = RETRY_DELAY.min(delay * 2);
                    unserved_ns += cluster.now_ns() - counted_from_ns;
                    let timeout = Duration::from_nanos(UNSERVED_TIMEOUT_NS);
                    if unserved_ns > UNSERVED_TIMEOUT_NS && !cluster.has_stood_still_within(timeout) {
                        return Outcome::Unserved(self.learned);
                    }
                }
            }
        }
    }

    async fn attempt(
        &mut self,
        attempt: &mut Attempt,
        request: &Distributed,
        has_waited: bool,
    ) -> Result<Outcome, Abort> {
        let declared = self.declared(attempt, request);
        let mut planned = self.learned;
        planned.extend(&declared);
        attempt.plan(planned).await?;
        self.messages.clear();
        if !watches_hold(attempt, &request.watching).await? {
            let mut out = Output::new(self.proto);
            out.null_array();
            return Ok(self.conclude(request, out.take_bytes(), 0));
        }
        let mut all = Vec::with_capacity(request.requests.len());
        let mut held = HeldReplies::default();
        for (place, (row, args)) in request.requests.iter().enumerate() {
            let blocks = request.may_wait().then_some(Waiting::Noted { waited: has_waited });
            let mut done = self.run_one(attempt, place, row, args, blocks.unwrap_or(Waiting::Denied)).await?;
            if request.kind == RequestKind::Transaction
                && let Done::Counted(bytes) | Done::Ran { pending: Pending::Ready(Reply { bytes, .. }), .. } =
                    &mut done
            {
                held.add(row.command, bytes);
            }
            all.push(done);
        }
        if let Some(request) = attempt.would_wait.take() {
            return Ok(Outcome::Waits {
                id: attempt.id,
                reserved: attempt.take().into_reservations(),
                request,
            });
        }
        // Only a request that may block ends with its client's connection.
        match if request.may_wait() { attempt.commit_detached().await } else { attempt.commit().await } {
            Committed::Yes => {}
            Committed::No(abort) => return Err(abort),
            Committed::Unknown if request.changes_nothing() => return Err(Abort::Unserved),
            Committed::Unknown => return Ok(Outcome::Unknown),
        }
        let state = Arc::clone(&self.origin.net.worker().state);
        self.messages.drain(..).for_each(|message| message.publish(&state));
        attempt.used.report(&state);
        self.client.written.extend(&attempt.reached.iter().filter(|_| !request.changes_nothing()).collect());
        if state.upstreams.warm() != 0 && !request.changes_nothing() {
            Box::pin(attempt.await_upstream()).await;
        }
        Ok(self.answer(attempt, request, all))
    }

    /// The partitions that the commands and watches of a request name.
    fn declared(&self, attempt: &Attempt, request: &Distributed) -> PartitionSet {
        let (state, watching) = (&self.origin.net.worker().state, &request.watching);
        let own = watching.keys.iter().map(|(db, key)| (*db, &**key));
        let watched = own.chain(watching.elsewhere.iter().map(|watched| (watched.db, &*watched.key)));
        let mut all: PartitionSet = watched.map(|(db, key)| attempt.sharding.partition_of(db, key)).collect();
        let mut db = self.client.db;
        for (row, args) in &request.requests {
            all.extend(&attempt.certain_reach(row, args.as_args(), db));
            db = needs::selected(state, row.command, args.as_args()).unwrap_or(db);
        }
        all
    }

    /// Runs the command at `place` of the request.
    async fn run_one(
        &mut self,
        attempt: &mut Attempt,
        place: usize,
        row: &'static Row,
        owned: &OwnedArgs,
        waiting: Waiting,
    ) -> Result<Done, Abort> {
        let (command, args) = (row.command, owned.as_args());
        let is_new = place >= self.shown;
        self.shown = self.shown.max(place + 1);
        if let Err(why) = self.with_site(|context| permission::admit_queued(context, row, args)) {
            return Ok(Done::Refused(why));
        }
        if is_keyless(command) {
            return self.run_here(place, row, args).await.map(Done::Counted);
        }
        if is_new {
            self.with_site(|context| record::passed_on(context, row, args));
        }
        if runs_script(command) {
            return self.run_script(attempt, row, owned).await;
        }
        let (db, proto, needs_memory) = (self.client.db, self.proto, command.flags.has(flag::DENYOOM));
        let request =
            Request { row, args, db, proto, expect: Expect::Reply, in_script: false, needs_memory, waiting };
        Ok(Done::Ran { pending: attempt.submit(request).await?, is_error_counted: false })
    }

    async fn run_script(
        &mut self,
        attempt: &mut Attempt,
        row: &'static Row,
        args: &OwnedArgs,
    ) -> Result<Done, Abort> {
        let state = Arc::clone(&self.origin.net.worker().state);
        let mut client =
            Box::new(Client::new(Arc::clone(&self.client.shared), Arc::clone(&self.client.user)));
        (client.db, client.request.script_oom, client.authenticated) =
            (self.client.db, self.client.request.script_oom, true);
        // The monitors have been shown the script.
        client.caller = client::Caller::Peer(Peer::default());
        let (declared, before) =
            (attempt.reach(row, args.as_args(), client.db), std::mem::take(&mut attempt.reached));
        let ran = script::run(attempt, client, (row, args.clone()), self.proto, &mut self.foresight).await;
        let has_wandered = !declared.includes(&attempt.reached);
        attempt.reached.extend(&before);
        // A failed script may have stopped before it reached an undeclared key.
        let is_known = has_wandered || ran.as_ref().is_ok_and(|ran| !ran.reply.bytes.starts_with(b"-"));
        if let Some(called) = Distributed::called(row, args.as_args()).filter(|_| is_known) {
            state.scripts.note_wandering(called, has_wandered);
            if !has_wandered && attempt.sharding.has_regions(self.client.db) {
                state.scripts.note_settling(called);
            }
        }
        let ran = ran?;
        self.messages.extend(ran.messages);
        Ok(Done::Ran { pending: Pending::Ready(ran.reply), is_error_counted: ran.is_error_counted })
    }

    /// Runs a command without keys on this node.
    async fn run_here(&mut self, place: usize, row: &'static Row, args: Args<'_>) -> Result<Vec<u8>, Abort> {
        if let Some(reply) = self.kept.get(&place) {
            return Ok(reply.clone());
        }
        let worker = Rc::clone(self.origin.net.worker());
        let (scripts, needs_claim) = (&worker.state.scripts, row.command.flags.has(flag::SCRIPT));
        let _claim = loop {
            let claim = if needs_claim { scripts.try_claim() } else { None };
            if claim.is_some() == needs_claim && !run::would_wait_for_script(&worker.state, row.command) {
                break claim;
            }
            if scripts.is_busy() {
                return Err(Abort::Slow);
            }
            self.origin.net.give_way().await;
        };
        let (mut out, was) =
            (Output::new(self.proto), std::mem::replace(&mut self.client.request.waiting, Waiting::Denied));
        let messages = worker.with_site(self.client, &mut out, |context| {
            let mut keys = context.keys(Held::new(), Routed::new());
            keys.coordinate(None);
            run::command(context, row, args, &mut keys);
            keys.take_messages()
        });
        (self.client.request.waiting, self.proto) = (was, out.proto);
        let reply = out.take_bytes();
        if messages.is_empty() && !row.is(Fact::Selects) {
            self.kept.insert(place, reply.clone());
        }
        self.messages.extend(messages);
        Ok(reply)
    }

    /// Counts the commands of a committed request, and puts its reply together.
    fn answer(&mut self, attempt: &mut Attempt, request: &Distributed, all: Vec<Done>) -> Outcome {
        let (mut out, mut nanos) = (Output::new(self.proto), 0);
        if request.kind == RequestKind::Transaction {
            out.array(all.len());
        }
        let mut held = HeldReplies::default();
        for (done, (row, args)) in all.into_iter().zip(&request.requests) {
            match done {
                Done::Counted(reply) => out.raw(&reply),
                Done::Refused(why) => {
                    out.error(why.text());
                    self.with_site(|context| record::refused(context, row, &why));
                }
                Done::Ran { pending, is_error_counted } => {
                    let Reply { mut bytes, nanos: own } = attempt.reply(pending);
                    if request.kind == RequestKind::Transaction {
                        held.add(row.command, &mut bytes);
                    }
                    self.with_site(|context| {
                        record::answered(context, row, args.as_args(), &bytes, own, is_error_counted)
                    });
                    if request.kind == RequestKind::Single {
                        return Outcome::Answered(bytes);
                    }
                    out.raw(&bytes);
                    nanos += own;
                }
            }
        }
        self.conclude(request, out.take_bytes(), nanos)
    }

    /// Counts the EXEC of a transaction, which has this reply.
    fn conclude(&mut self, request: &Distributed, reply: Vec<u8>, nanos: u64) -> Outcome {
        if request.kind == RequestKind::Transaction {
            let (row, args) = exec();
            let cost = Cost { nanos, reply: reply.len() };
            self.with_site(|context| {
                record::count(context, row, cost);
                record::ran(context, row, args.as_args(), cost);
            });
        }
        Outcome::Answered(reply)
    }

    /// Answers a request that has not run.
    fn refuse(&mut self, request: &Distributed, why: &CmdError) -> Outcome {
        let (row, why) = match (request.kind, request.requests.first()) {
            (RequestKind::Single, Some((row, _))) => (*row, why.clone()),
            _ => (exec().0, error::exec_refused(why)),
        };
        self.with_site(|context| record::refused(context, row, &why));
        Outcome::Answered([b"-", why.text(), b"\r\n"].concat())
    }

    fn with_site<R>(&mut self, work: impl FnOnce(&mut RequestContext) -> R) -> R {
        self.origin.net.worker().with_site_in_batch(self.client, &mut Output::new(self.proto), work)
    }

    /// Reserves all partitions of all nodes, with their replicas up to date, if the databases `dbs` are empty then. They stay
    /// reserved until the result is dropped. The inner error is a database that has keys.
    pub(crate) async fn freeze_empty(
        &mut self,
        dbs: &[usize],
    ) -> Result<Result<impl Sized + use<>, usize>, String> {
        let args = OwnedArgs::from_iter([b"DBSIZE".as_slice()]);
        let (args, row) = (args.as_args(), table::find(args.as_args()).expect("a command"));
        let began_ns = self.origin.net.worker().state.cluster.now_ns();
        loop {
            let mut attempt = Attempt::new(Rc::clone(&self.origin));
            let frozen = async {
                attempt.plan(PartitionSet::ALL).await?;
                for (node, share) in attempt.enlist(PartitionSet::ALL).await? {
                    share
                        .iter()
                        .for_each(|partition| _ = attempt.queue(node, Work::Check(partition, Vec::new())));
                }
                attempt.flush(|_| true).await?;
                for db in dbs.iter().copied() {
                    let (proto, expect, waiting) = (Proto::Resp2, Expect::Reply, Waiting::Denied);
                    let request = Request {
                        row,
                        args,
                        db,
                        proto,
                        expect,
                        in_script: false,
                        needs_memory: false,
                        waiting,
                    };
                    let pending = attempt.submit(request).await?;
                    if attempt.wait_for(pending).await?.bytes != b":0\r\n" {
                        return Ok(Err(db));
                    }
                }
                Ok(Ok(()))
            };
            match frozen.await {
                Ok(result) => return Ok(result.map(|()| attempt)),
                Err(Abort::Conflict) => self.origin.net.sleep(Duration::ZERO).await,
                // As any request does, it waits for a failover, a move or a lease.
                Err(Abort::Unserved)
                    if self.origin.net.worker().state.cluster.now_ns() - began_ns < UNSERVED_TIMEOUT_NS =>
                {
                    drop(attempt);
                    self.origin.net.sleep(RETRY_DELAY).await;
                }
                Err(Abort::Slow) => return Err(SCRIPT_IS_RUNNING.to_string()),
                Err(_) => return Err(UNSERVED.to_string()),
            }
        }
    }
}

fn has_scripts(request: &Distributed) -> bool {
    request.requests.iter().any(|(row, _)| runs_script(row.command))
}

/// EXEC, and its row.
fn exec() -> (&'static Row, OwnedArgs) {
    let args = OwnedArgs::from_iter([b"EXEC".as_slice()]);
    (table::find(args.as_args()).expect("a command"), args)
}

/// Reserves all that is planned if any key is watched; returns whether none has changed.
async fn watches_hold(attempt: &mut Attempt, watching: &Watching) -> Result<bool, Abort> {
    if watching.keys.is_empty() && watching.elsewhere.is_empty() {
        return Ok(true);
    }
    let mut by_partition: BTreeMap<u8, Vec<WatchedKey>> = BTreeMap::new();
    for watched in &watching.elsewhere {
        by_partition
            .entry(attempt.sharding.partition_of(watched.db, &watched.key))
            .or_default()
            .push(watched.clone());
    }
    let mut slots = Vec::new();
    for (partition, watched) in by_partition {
        let (node, _) = attempt.enlist(PartitionSet::from_iter([partition])).await?[0];
        slots.push(attempt.queue(node, Work::Check(partition, watched)));
    }
    attempt.flush(|_| true).await?;
    let keyspace = &attempt.origin.net.worker().state.keyspace;
    let holds_here = |(db, key): &(usize, Box<[u8]>)| {
        // If the partition of a key watched here has moved, the key may have changed there.
        let partition = attempt.sharding.partition_of(*db, key);
        attempt.is_here(partition) && {
            let table = &mut keyspace.enter(partition).dbs[*db];
            table.waive_tombstone(key, attempt.id.run());
            !table
                .find(hash(key), key)
                .is_some_and(|entry| entry.is_expired(unix_ms()) && !entry.is_placeholder())
        }
    };
    Ok(watching.keys.iter().all(holds_here)
        && !watching.changed.load(Ordering::Relaxed)
        && slots.into_iter().all(|slot| attempt.output(slot) == Some(Checked::Unchanged(true))))
}
