//! Runs a client's request as a distributed transaction, and tries again until it is committed or no node serves its
//! keys for too long. Time spent running, or waiting for other transactions, has no limit.

mod combined;
mod freeze;
mod locking;
mod watches;
mod way;

pub(crate) use combined::Combined;

use super::attempt::{Abort, Attempt, Committed, Memory, Origin, Pending, Postponed, Reply, Request, Way};
use super::foresight::Foresight;
use super::plan::Plan;
use super::replies::HeldReplies;
use super::{Net, RETRY_DELAY, script};
use crate::engine::admit::permission;
use crate::engine::client::{self, Peer};
use crate::engine::client::{Client, Requester, Waiting};
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Routed;
use crate::engine::place::distributed::{Distributed, RequestKind, concerns_connection, runs_script};
use crate::engine::place::pops;
use crate::engine::place::rounds;
use crate::engine::place::used::UsedKeys;
use crate::engine::record::report::{self, Detail, Report};
use crate::engine::record::{self, Cost};
use crate::engine::run::{self, script_run};
use crate::engine::table::command::flag;
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::is_keyless;
use crate::engine::table::uses::named_uses;
use crate::engine::table::{self, Row};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Caller, Expect, Locks, Mode};
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long a request is retried while no node serves one of its keys, in ns.
const UNSERVED_TIMEOUT_NS: u64 = 10_000_000_000;
/// For this many such failures, only the delay between attempts counts towards [`UNSERVED_TIMEOUT_NS`], so that a long
/// script gets its retries. After that, the running time counts too.
const UNTIMED_FAILURES: u32 = 3;

/// Delay before another attempt while the clients of a participant are paused.
const PAUSED_DELAY: Duration = Duration::from_millis(50);

const UNSAVED: CmdError = CmdError::new(
    "MISCONF A node that serves these keys is unable to persist to disk, and refuses writes. Please check the logs.",
);

/// How a request ended.
pub enum Outcome {
    /// It is committed, or refused, with this reply.
    Answered(Vec<u8>),
    /// It would block, or its client has stopped waiting. It has done nothing.
    Waits {
        /// The request to make again.
        request: OwnedArgs,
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
    /// It has yet to be counted in the statistics. A script may already have counted its error.
    Ran { pending: Pending, is_error_counted: bool },
    /// It was refused with this error.
    Refused(CmdError),
}

/// Runs one request of a client.
pub struct Coordinator<'a> {
    origin: Rc<Origin>,
    /// The client's connection, which may have gone on to later requests.
    connection: &'a mut Client,
    requester: Requester,
    /// The proxy client that the commands run with.
    client: Box<Client>,
    proto: Proto,
    /// Whether the request has a command like SELECT or AUTH. The connection then runs no later request meanwhile, so
    /// keyless commands can run with the real client instead of the proxy.
    uses_connection: bool,
    /// The locks that earlier attempts have needed. The next one takes them from the start.
    learned: Locks,
    /// Whether an attempt has lost a key or memory to another request. The next ones take all locks before they do any work.
    has_conflicted: bool,
    /// Whether an attempt has lost its locks, as when a key has expired.
    has_lost_locks: bool,
    /// How many attempts have ended because their time was too early.
    late_attempts: u32,
    /// For how long the next attempt may wait for the locks of whole partitions.
    patience: Duration,
    /// False once an ordered attempt has needed more than it had planned.
    may_order: bool,
    /// False once memory has run out while copies were fetched for several commands at once.
    may_postpone: bool,
    foresight: Foresight,
    /// The replies of keyless commands, by their index in the request. These cannot be undone, so a retry reuses their
    /// replies. If the request `uses_connection`, each comes with the requester as that command has left it.
    keyless_replies: BTreeMap<usize, (Vec<u8>, Option<Requester>)>,
    /// How many commands the monitors have been shown.
    shown: usize,
    /// The commands of scripts to count if the present attempt is committed.
    report: Report,
    /// False if the request is counted in the statistics in another way.
    pub(crate) is_counted: bool,
    /// True if the last attempt may or may not have changed a search index.
    pub(crate) is_unconfirmed: bool,
    /// True if earlier requests have waited long enough for keys that no node serves.
    pub(crate) is_overdue: bool,
}

impl<'a> Coordinator<'a> {
    /// Prepares a request that the `requester` has sent on this `connection`.
    pub(crate) fn new(net: &Net, connection: &'a mut Client, requester: Requester) -> Coordinator<'a> {
        let Requester { client, no_touch, imports, caches, proto, .. } = requester;
        let proxy = Box::new(requester.proxy(&net.worker().state, connection));
        Coordinator {
            origin: Rc::new(Origin {
                net: Rc::clone(net),
                age: net.unix_ns().max(1),
                caller: Caller { client, no_touch, imports, tracks: requester.tracker.is_some() },
                user: Arc::clone(&proxy.user),
                tracker: requester.tracker.clone(),
                caches,
                changes: Default::default(),
                memory: Memory::of(connection).into(),
            }),
            connection,
            requester,
            client: proxy,
            proto,
            uses_connection: false,
            learned: Locks::default(),
            has_conflicted: false,
            has_lost_locks: false,
            late_attempts: 0,
            patience: locking::FIRST_PATIENCE,
            may_order: true,
            may_postpone: true,
            foresight: Foresight::default(),
            keyless_replies: BTreeMap::new(),
            shown: 0,
            report: Report::default(),
            is_counted: true,
            is_unconfirmed: false,
            is_overdue: false,
        }
    }

    /// [`Coordinator::new`] for the request that `client` is running now.
    pub(crate) fn of(net: &Net, client: &'a mut Client, proto: Proto) -> Coordinator<'a> {
        let requester = Requester::of(client, proto);
        Coordinator::new(net, client, requester)
    }

    /// Replaces the proxy client, so that the next commands run as this `requester`.
    fn act_for(&mut self, requester: &Requester) {
        *self.client = requester.proxy(&self.origin.net.worker().state, self.connection);
        self.proto = requester.proto;
    }

    /// Runs a command, script or transaction. `has_waited` says that it has been blocked on its keys.
    pub(crate) async fn run(&mut self, request: &Distributed, has_waited: bool) -> Outcome {
        let net = Rc::clone(&self.origin.net);
        let cluster = &net.worker().state.cluster;
        let db = self.client.db;
        self.shown = request.shown;
        self.uses_connection = request.requests.iter().any(|(row, _)| concerns_connection(row.command));
        let mut failures = 0;
        let mut unserved_ns = 0;
        let mut delay = Duration::from_millis(1);
        loop {
            let began_ns = cluster.now_ns();
            let mut attempt = Attempt::new(Rc::clone(&self.origin));
            let ended = if cluster.is_closing() {
                Err(Abort::Unserved)
            } else {
                self.attempt(&mut attempt, request, has_waited).await
            };
            if !self.end_index_changes(&ended).await {
                return Outcome::Unknown;
            }
            let abort = match ended {
                Ok(outcome) => return outcome,
                Err(abort) => abort,
            };
            if let Some(request) = self.withdrawn(request) {
                return Outcome::Waits { request };
            }
            if self.uses_connection {
                self.connection.select(db);
                self.act_for(&self.requester.clone());
            }
            let needed = attempt.locks.partitions();
            if attempt.way != Way::Ordered {
                self.learned.extend(attempt.locks.iter());
            }
            // The request must not wait for a node whose keys were only guessed.
            if abort == Abort::Unserved && self.foresight.lookahead.give_up() {
                self.learned = Locks::default();
            }
            // Release the locks before an error is sent. The client's next request could otherwise meet those of its
            // own slow script, and get BUSY.
            if matches!(
                abort,
                Abort::NoMemory
                    | Abort::ChangesTooLarge
                    | Abort::RepliesTooLarge
                    | Abort::Unsaved
                    | Abort::HalfDone
                    | Abort::Unfetched(_)
            ) && let Some(release) = attempt.abort()
            {
                release.await;
            }
            let has_shared_rounds = attempt.has_shared_rounds;
            let was_ordered = attempt.way == Way::Ordered;
            let failure = attempt.failure.take();
            drop(attempt);
            let has_awaited_memory = self.origin.renew_memory(self.connection).await;
            match abort {
                Abort::Conflict => {
                    cluster.coordinated.conflicts.add(1);
                    self.has_conflicted = true;
                    net.sleep(Duration::ZERO).await;
                }
                Abort::Late => self.late_attempts += 1,
                Abort::Unplanned => self.may_order = false,
                Abort::Changed => {
                    let mut out = Output::new(self.proto);
                    out.null_array();
                    return self.conclude(request.kind, out.take_bytes(), 0);
                }
                // The results may be too large for an ordered attempt, which cannot drop them and start again.
                Abort::Paused if was_ordered => self.may_order = false,
                Abort::Paused if has_awaited_memory => {}
                Abort::Paused => {
                    // A node's memory for replies must not keep going to attempts that lose a lock at another node.
                    self.has_conflicted = true;
                    Box::pin(self.origin.pause(self.connection, PAUSED_DELAY)).await
                }
                Abort::RepliesTooLarge => return self.refuse(request, &error::REPLY_TOO_LARGE),
                Abort::ChangesTooLarge => return self.refuse(request, &error::TAKES_TOO_MUCH),
                // The release of its locks goes first.
                Abort::LookedAhead => net.sleep(Duration::ZERO).await,
                Abort::Unforeseen => self.foresight.expect_less(),
                Abort::NoMemory if has_shared_rounds => self.may_postpone = false,
                // One command at a time takes less memory.
                Abort::NoMemory if self.foresight.queues() && has_scripts(request) => {
                    self.foresight.expect_less()
                }
                // Other nodes may have done their part of the refused command, so a script cannot go on. It runs again as on a full server.
                Abort::NoMemory if !self.requester.script_oom && has_scripts(request) => {
                    self.requester.script_oom = true;
                }
                Abort::NoMemory => {
                    return self.refuse(request, &error::out_of_memory(&net.worker().state, db));
                }
                Abort::Unfetched(why) => return self.refuse(request, &why.into()),
                Abort::HalfDone => return self.refuse(request, &failure.expect("the attempt has kept it")),
                Abort::Unsaved => return self.refuse(request, &UNSAVED),
                Abort::Slow => return self.refuse(request, &script_run::busy_elsewhere()),
                Abort::Unserved if self.is_overdue || self.client.shared.has_given_up() => {
                    return Outcome::Unserved(needed);
                }
                Abort::Unserved => {
                    failures += 1;
                    self.has_lost_locks = true;
                    let counted_from_ns =
                        if failures > UNTIMED_FAILURES { began_ns } else { cluster.now_ns() };
                    net.sleep(delay).await;
                    delay = RETRY_DELAY.min(delay * 2);
                    unserved_ns += cluster.now_ns() - counted_from_ns;
                    let timeout = Duration::from_nanos(UNSERVED_TIMEOUT_NS);
                    if unserved_ns > UNSERVED_TIMEOUT_NS && !cluster.has_stood_still_within(timeout) {
                        return Outcome::Unserved(needed);
                    }
                }
            }
        }
    }

    /// The command of a blocking `request` whose client has left or was unblocked, so that it must not pop anything.
    fn withdrawn(&self, request: &Distributed) -> Option<OwnedArgs> {
        let (_, args) = request.requests.first()?;
        let is_withdrawn = self.client.shared.has_withdrawn()
            && request.may_wait()
            && run::blocking::asks_to_wait(args.as_args());
        if is_withdrawn { Some(args.clone()) } else { None }
    }

    /// Keeps or undoes an attempt's changes to search indexes, depending on how it has `ended`. Returns false if that
    /// leaves the request's outcome unknown.
    async fn end_index_changes(&mut self, ended: &Result<Outcome, Abort>) -> bool {
        let net = &self.origin.net;
        let mut changes = self.origin.changes.take();
        if changes.owner().is_some() {
            // An unknown outcome is left to the participants.
            if matches!(ended, Ok(Outcome::Unknown)) {
                return false;
            }
            let has_ended =
                Box::pin(changes.end(&net.worker().state, ended.is_ok(), || net.sleep(rounds::DELAY))).await;
            // If a change may still take effect, the request can neither be retried nor be reported as failed.
            let may_still_apply = ended.is_err() && changes.is_unconfirmed;
            if !has_ended || may_still_apply {
                return false;
            }
        }
        self.connection.conditions.append(changes.conditions);
        self.is_unconfirmed = changes.is_unconfirmed;
        true
    }

    /// Makes one attempt at `request`: plans it, runs its commands, and commits.
    async fn attempt(
        &mut self,
        attempt: &mut Attempt,
        request: &Distributed,
        has_waited: bool,
    ) -> Result<Outcome, Abort> {
        self.require_client()?;
        let plan = Plan::of(attempt.state(), &attempt.sharding, self.client.db, request);
        self.report = Report::default();
        attempt.is_divisible = request.is_bulk();
        if let Some(decider) = self.begin(attempt, request, &plan).await? {
            self.require_client()?;
            return Box::pin(self.delegate(attempt, request, decider, &plan.joined, has_waited)).await;
        }
        let results = self.run_commands(attempt, request, has_waited).await?;
        if let Some(request) = attempt.would_wait.take() {
            return Ok(Outcome::Waits { request });
        }
        if let Some(request) = self.withdrawn(request) {
            return Ok(Outcome::Waits { request });
        }
        // A blocking request is dropped when its client disconnects, which must not interrupt the commit.
        let committed = if request.may_wait() {
            attempt.detached(Attempt::commit).await.unwrap_or(Committed::Unknown)
        } else {
            attempt.commit().await
        };
        match committed {
            Committed::Yes => {}
            Committed::No(abort) => return Err(abort),
            Committed::Unknown if request.changes_nothing() => return Err(Abort::Unserved),
            Committed::Unknown => return Ok(Outcome::Unknown),
        }
        self.note_committed(attempt, request);
        await_upstream(attempt, request).await;
        Ok(self.answer(attempt, request.kind, &request.requests, results))
    }

    /// Fails if the client has given up, which it may do during any wait before the commit.
    fn require_client(&self) -> Result<(), Abort> {
        if self.client.shared.has_given_up() { Err(Abort::Unserved) } else { Ok(()) }
    }

    /// Publishes and counts what `attempt` has done.
    fn note_committed(&mut self, attempt: &mut Attempt, request: &Distributed) {
        attempt.release_messages(self.connection);
        self.origin.memory.borrow_mut().hand_over(self.connection);
        let state = attempt.state();
        let stats = attempt.net().worker().stats();
        // Batches of unrelated keys are no reason to gather their prefix at one node.
        if request.is_bulk() || attempt.is_combined() {
            state.count_batch(self.client.db, request.requests.len());
        } else {
            attempt.used.report(state);
        }
        if self.is_counted {
            report::count_scripted(state, stats, &mut self.client, &self.report);
            stats.hits.add(attempt.hits);
            stats.misses.add(attempt.misses);
        }
        let coordinated = &state.cluster.coordinated;
        let count = if attempt.way == Way::Ordered { &coordinated.ordered } else { &coordinated.locked };
        count.add(1);
        if !request.changes_nothing() {
            self.connection.written.extend(&attempt.locks.partitions());
        }
    }

    /// Runs or queues all commands of a `request`.
    async fn run_commands(
        &mut self,
        attempt: &mut Attempt,
        request: &Distributed,
        has_waited: bool,
    ) -> Result<Vec<Done>, Abort> {
        let waiting =
            if request.may_wait() { Waiting::Noted { waited: has_waited } } else { Waiting::Denied };
        // Postponing reorders commands, which subscribers to keyspace events would notice.
        let may_postpone = self.may_postpone
            && request.requests.len() > 1
            && attempt.way == Way::Locking
            && attempt.messages.keys.is_none();
        let mut held_replies = HeldReplies::default();
        let mut postponed = Postponed::default();
        let mut results = Vec::with_capacity(request.requests.len());
        for (index, (row, owned)) in request.requests.iter().enumerate() {
            let command = row.command;
            let args = owned.as_args();
            // That is a system call, and a command that was only queued has taken no time.
            if !matches!(results.last(), None | Some(Done::Ran { pending: Pending::Sent(_), .. })) {
                attempt.check_budget()?;
            }
            let mut done = if let Err(why) = self.admit(index, row, args) {
                Done::Refused(why)
            } else if is_keyless(command) {
                attempt.run_postponed(&mut postponed, &mut held_replies).await?;
                Done::Counted(self.run_here(attempt, index, row, args).await?)
            } else if runs_script(command) {
                attempt.run_postponed(&mut postponed, &mut held_replies).await?;
                self.run_script(attempt, row, owned).await?
            } else {
                let db = self.client.db;
                let proto = self.proto;
                let needs_memory = command.flags.has(flag::DENYOOM);
                let submitted = Request {
                    row,
                    args,
                    db,
                    proto,
                    expect: Expect::Reply,
                    in_script: false,
                    needs_memory,
                    waiting,
                };
                let pending = if may_postpone {
                    attempt.submit_or_postpone(submitted, &mut postponed, &mut held_replies).await?
                } else {
                    attempt.submit(submitted).await?
                };
                Done::Ran { pending, is_error_counted: false }
            };
            if request.kind == RequestKind::Transaction
                && let Done::Counted(bytes) | Done::Ran { pending: Pending::Ready(Reply { bytes, .. }), .. } =
                    &mut done
                && !held_replies.add(command, bytes)
            {
                return Err(Abort::RepliesTooLarge);
            }
            results.push(done);
        }
        attempt.run_postponed(&mut postponed, &mut held_replies).await?;
        self.require_client()?;
        if attempt.is_combined() && held_replies.has_dropped { Err(Abort::NoMemory) } else { Ok(results) }
    }

    /// Checks the client's rights for the command at `index` of the request, and shows it to the monitors once.
    fn admit(&mut self, index: usize, row: &'static Row, args: Args) -> Result<(), CmdError> {
        let is_new = index >= self.shown;
        self.shown = self.shown.max(index + 1);
        self.with_site(|context| permission::admit_queued(context, row, args))?;
        if is_new && !is_keyless(row.command) {
            self.with_site(|context| record::passed_on(context, row, args));
        }
        Ok(())
    }

    async fn run_script(
        &mut self,
        attempt: &mut Attempt,
        row: &'static Row,
        args: &OwnedArgs,
    ) -> Result<Done, Abort> {
        let worker = Rc::clone(self.origin.net.worker());
        let state = &*worker.state;
        let mut client =
            Box::new(Client::new(Arc::clone(&self.client.shared), Arc::clone(&self.client.user)));
        client.db = self.client.db;
        client.request.script_oom = self.requester.script_oom;
        client.authenticated = true;
        // Acting as a peer keeps the script from being shown to monitors a second time.
        client.caller = client::Caller::Peer(Peer::default());
        // Monitors see the script's commands as they run. Without monitors, they go into a report, so that only those
        // of the committed attempt count.
        if !state.monitors.any() {
            client.report.begin(Detail::wanted(state));
        }
        let declared = attempt.reach(row, args.as_args(), client.db);
        let reached_before = std::mem::take(&mut attempt.reached);
        if attempt.is_combined() {
            attempt.used = UsedKeys::default();
        }
        if let Some(declared) = &mut attempt.declared {
            *declared = named_uses(state, &attempt.sharding, client.db, row.command, args.as_args())
                .into_iter()
                .collect();
        }
        let ran = script::run(attempt, client, (row, args.clone()), self.proto, &mut self.foresight).await;
        let has_strayed = !declared.includes(&attempt.reached);
        attempt.reached.extend(&reached_before);
        if has_strayed {
            attempt.used.note_declared(row.command, args.as_args());
        }
        if has_strayed && attempt.is_combined() {
            attempt.is_divisible = false;
            attempt.used_by_strays.push(std::mem::take(&mut attempt.used));
        }
        // Learn which declared keys the script writes, so that its next run takes the right locks at once.
        let locks_show_writes = ran.is_ok() && attempt.way == Way::Locking && !attempt.is_exclusive;
        if locks_show_writes && let Some(called) = Distributed::called(row, args.as_args()) {
            let locks = named_uses(state, &attempt.sharding, self.client.db, row.command, args.as_args());
            let is_written = |at: &usize| attempt.locks.mode_of(locks[*at]) == Some(Mode::Write);
            state.cluster.contention.note_written(called, (0..locks.len()).filter(is_written));
        }
        if let Some(called) = Distributed::called(row, args.as_args()) {
            // A failed script may have stopped before it reached an undeclared key.
            let has_succeeded = ran.as_ref().is_ok_and(|ran| !ran.reply.bytes.starts_with(b"-"));
            if has_strayed {
                state.scripts.note_stray(called);
            } else if has_succeeded && attempt.sharding.has_regions(self.client.db) {
                state.scripts.note_settling(called);
            }
        }
        let ran = ran?;
        attempt.messages.publish(state, ran.messages)?;
        self.report.append(&ran.report);
        Ok(Done::Ran { pending: Pending::Ready(ran.reply), is_error_counted: ran.is_error_counted })
    }

    /// Runs a command without keys on this node.
    async fn run_here(
        &mut self,
        attempt: &mut Attempt,
        index: usize,
        row: &'static Row,
        args: Args<'_>,
    ) -> Result<Vec<u8>, Abort> {
        if let Some(reply) = self.adopt_keyless_result(index) {
            return Ok(reply.to_vec());
        }
        let worker = Rc::clone(self.origin.net.worker());
        let scripts = &worker.state.scripts;
        let needs_script_lock = row.command.flags.has(flag::SCRIPT);
        let _claim = loop {
            let script_lock = if needs_script_lock { scripts.try_lock() } else { None };
            if script_lock.is_some() == needs_script_lock
                && !run::would_wait_for_script(&worker.state, row.command)
            {
                break script_lock;
            }
            if scripts.is_busy() {
                return Err(Abort::Slow);
            }
            self.origin.net.give_way().await;
        };
        let mut out = Output::new(self.proto);
        let client = if self.uses_connection { &mut *self.connection } else { &mut *self.client };
        client.request.waiting = Waiting::Denied;
        let mut messages = worker.with_site(client, &mut out, |context| {
            let mut keys = context.keys(Held::new(), Routed::new());
            keys.coordinate(None);
            run::command(context, row, args, &mut keys);
            keys.take_messages()
        });
        client.request.waiting = Waiting::Allowed;
        self.connection.conditions.append(std::mem::take(&mut self.client.conditions));
        let reply = out.take_bytes();
        // PUBLISH and SELECT have to run again in a retry: messages belong to the attempt, and the database is reset.
        if row.is(Fact::Selects) {
            self.client.db = self.connection.db;
        } else if messages.is_empty() {
            let changed = self.uses_connection.then(|| Requester::of(self.connection, out.proto));
            self.keyless_replies.insert(index, (reply.clone(), changed));
            self.adopt_keyless_result(index);
        }
        for message in &mut messages {
            attempt.messages.place(message);
        }
        attempt.messages.publish(&worker.state, messages)?;
        Ok(reply)
    }

    /// If the keyless command at `index` has already run, adopts the requester that it has left, and returns its reply.
    fn adopt_keyless_result(&mut self, index: usize) -> Option<&[u8]> {
        if let Some(changed) = self.keyless_replies.get(&index)?.1.clone() {
            self.act_for(&changed);
        }
        Some(&self.keyless_replies[&index].0)
    }

    /// Counts the `commands` of a committed request, and puts its reply together.
    fn answer(
        &mut self,
        attempt: &mut Attempt,
        kind: RequestKind,
        commands: &[(&'static Row, OwnedArgs)],
        results: impl IntoIterator<Item = Done>,
    ) -> Outcome {
        let mut out = Output::new(self.proto);
        let mut nanos = 0;
        if kind == RequestKind::Transaction {
            out.array(commands.len());
        }
        let mut held_replies = HeldReplies::default();
        for ((row, args), done) in commands.iter().zip(results) {
            match done {
                Done::Counted(reply) => out.raw(&reply),
                Done::Refused(why) => {
                    out.error(why.text());
                    self.count(|context| record::refused(context, row, &why));
                }
                Done::Ran { pending, is_error_counted } => {
                    let Reply { mut bytes, nanos: command_nanos } = attempt.reply(pending);
                    if pops(row.command) || (row.command.may_change() && attempt.way == Way::Locking) {
                        // It was known to fit before the commit, and may have the only copy of popped elements.
                        held_replies.keep(&bytes);
                    } else if kind == RequestKind::Transaction {
                        held_replies.add(row.command, &mut bytes);
                    }
                    self.count(|context| {
                        record::answered(
                            context,
                            row,
                            args.as_args(),
                            &bytes,
                            command_nanos,
                            is_error_counted,
                        )
                    });
                    if kind == RequestKind::Single {
                        return Outcome::Answered(bytes);
                    }
                    out.raw(&bytes);
                    nanos += command_nanos;
                }
            }
        }
        self.conclude(kind, out.take_bytes(), nanos)
    }

    /// Returns `reply` as the outcome. For a transaction, it also counts the EXEC.
    fn conclude(&mut self, kind: RequestKind, reply: Vec<u8>, nanos: u64) -> Outcome {
        if kind == RequestKind::Transaction {
            let (row, args) = exec();
            let cost = Cost { nanos, reply: reply.len() };
            self.count(|context| {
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
        self.count(|context| record::refused(context, row, &why));
        Outcome::Answered(why.to_reply())
    }

    /// Has `work` record a command in the statistics, if the request is counted here.
    fn count(&mut self, work: impl FnOnce(&mut RequestContext)) {
        if self.is_counted {
            self.with_site(work);
        }
    }

    /// Calls `work` with a context for the client. Whatever it writes as a reply is dropped.
    fn with_site<R>(&mut self, work: impl FnOnce(&mut RequestContext) -> R) -> R {
        let result =
            self.origin.net.worker().with_site_in_batch(&mut self.client, &mut Output::new(self.proto), work);
        self.connection.commands += std::mem::take(&mut self.client.commands);
        result
    }
}

/// In warm mode, waits until the upstream servers have the changes of a committed `request`.
async fn await_upstream(attempt: &mut Attempt, request: &Distributed) {
    if attempt.state().upstreams.warm() != 0 && !request.changes_nothing() {
        Box::pin(attempt.await_upstream()).await;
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
