//! A script in a distributed transaction. It runs on its own stack and in a spare Lua machine. Each command on
//! keys suspends the script until their node has answered, unless the command runs on the mirror (`attempt/mirror.rs`)
//! or is only queued (`foresight.rs`). A loop over undeclared keys first runs on guesses, to name them (`lookahead.rs`).

use super::Net;
use super::attempt::{Abort, Attempt, Pending, Reply, Request, Way};
use super::foresight::{Foresight, reply_of};
use crate::command::script::function::Undo;
use crate::command::script::{self, Busy};
use crate::engine::client::{Client, Waiting};
use crate::engine::context::RequestContext;
use crate::engine::keys::Routed;
use crate::engine::place::merge::merge;
use crate::engine::pubsub::Message;
use crate::engine::record::report::Report;
use crate::engine::run;
use crate::engine::run::script_run::{Ended, Remote, RemoteCall};
use crate::engine::table::Row;
use crate::engine::table::command::Merge;
use crate::script::stateful::Stateful;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::pubsub::census::Query;
use crate::state::scripts::Machines;
use crate::state::transaction::Expect;
use crate::worker::{Buffers, on_stack};
use serde_bytes::ByteBuf;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// A delegated script that pauses more often than this is undone, and runs at its coordinator instead. There it can be
/// found slow and be killed; at the decider, later transactions would wait for their turn without a limit.
const MAX_DELEGATED_PAUSES: u32 = 20;

/// The result of a script.
pub(super) struct Ran {
    pub(crate) reply: Reply,
    /// Whether the error in the reply, if any, has been counted.
    pub(crate) is_error_counted: bool,
    /// The messages to publish after the commit.
    pub(crate) messages: Vec<Message>,
    /// The statistics of the script's commands, to be counted at the commit.
    pub(crate) report: Report,
}

/// Owns the attempt while a script runs, and carries out the script's commands.
struct Scripted {
    attempt: RefCell<Attempt>,
    machines: Machines,
    /// Wakes the task that runs the script.
    waker: RefCell<Waker>,
    foresight: RefCell<Foresight>,
    /// Why the attempt has ended, if it has.
    abort: Cell<Option<Abort>>,
    pauses: Cell<u32>,
}

/// Runs the script of a request. `client` stands in for the real client; it is boxed, as it would otherwise make up
/// most of every future around this one.
pub(super) async fn run(
    attempt: &mut Attempt,
    mut client: Box<Client>,
    (row, args): (&'static Row, OwnedArgs),
    proto: Proto,
    foresight: &mut Foresight,
) -> Result<Ran, Abort> {
    let net: Net = Rc::clone(attempt.net());
    let worker = Rc::clone(net.worker());
    let machines = worker.state.scripts.borrow_spare();
    if let Err(abort) = prepare(attempt, &machines, row, args.as_args(), foresight).await {
        worker.state.scripts.return_spare(machines);
        return Err(abort);
    }
    let scripted = Rc::new(Scripted {
        attempt: RefCell::new(attempt.take()),
        machines,
        waker: RefCell::new(Waker::noop().clone()),
        foresight: RefCell::new(std::mem::take(foresight)),
        abort: Cell::new(None),
        pauses: Cell::new(0),
    });
    let remote = Rc::clone(&scripted);
    let script_worker = Rc::clone(&worker);
    let work = move |buffers: &mut Buffers, suspend: &dyn Fn()| {
        buffers.clock.sync();
        let state = &*script_worker.state;
        let stats = script_worker.stats();
        let clock = &mut buffers.clock;
        let mut out = Output::new(proto);
        let began_ns = clock.now_ns();
        let mut context =
            RequestContext { state, stats, client: &mut client, out: &mut out, clock, pause: Some(suspend) };
        let mut keys = context.keys(Held::new(), Routed::new());
        keys.coordinate(Some(remote));
        let result = run::execute(&mut context, row, args.as_args(), &mut keys);
        context.clock.lap();
        let reply = Reply { nanos: context.clock.now_ns() - began_ns, bytes: context.out.take_bytes() };
        Ran {
            reply,
            is_error_counted: result.is_err_and(|why| why.is_counted()),
            messages: keys.take_messages(),
            report: std::mem::take(&mut context.client.report),
        }
    };
    let ran = {
        // The closure is boxed, as at most 1 KB can be moved onto a coroutine's stack.
        let mut running = pin!(on_stack::run_waiting(Rc::clone(&worker), Box::new(work)));
        poll_fn(|task| {
            scripted.waker.borrow_mut().clone_from(task.waker());
            running.as_mut().poll(task)
        })
        .await
    };
    let scripted = Rc::into_inner(scripted).expect("the script has ended");
    worker.state.scripts.return_spare(scripted.machines);
    *attempt = scripted.attempt.into_inner();
    *foresight = scripted.foresight.into_inner();
    match scripted.abort.get() {
        Some(abort) => Err(abort),
        None if foresight.lookahead.is_looking() => Err(Abort::LookedAhead),
        None => Ok(ran),
    }
}

/// The source of the script that a request calls by its digest, for another node; `None` for other requests.
pub(super) async fn source(net: &Net, args: Args<'_>) -> Result<Option<Vec<u8>>, Abort> {
    let Some(digest) = script::digest(args) else { return Ok(None) };
    let state = &net.worker().state;
    loop {
        match script::source(state, digest) {
            Ok(Some(source)) => return Ok(Some(source)),
            // Run the request here instead, which gives the NOSCRIPT error.
            Ok(None) => return Err(Abort::Unplanned),
            Err(Busy) if state.scripts.is_busy() => return Err(Abort::Slow),
            Err(Busy) => net.give_way().await,
        }
    }
}

/// Borrows the library of the function that a request calls, if that keeps state.
pub(super) async fn borrow_library(
    attempt: &mut Attempt,
    row: &Row,
    args: Args<'_>,
    foresight: &mut Foresight,
) -> Result<(), Abort> {
    let machines = attempt.state().scripts.borrow_spare();
    let prepared = prepare(attempt, &machines, row, args, foresight).await;
    attempt.state().scripts.return_spare(machines);
    prepared
}

/// Gets what the script of a request needs in order to run.
async fn prepare(
    attempt: &mut Attempt,
    machines: &Machines,
    row: &Row,
    args: Args<'_>,
    foresight: &mut Foresight,
) -> Result<(), Abort> {
    let net = Rc::clone(attempt.net());
    let state = &net.worker().state;
    let undo = loop {
        match script::prepare(state, machines, &mut attempt.loans, row.command, args) {
            Ok(undo) => break undo,
            Err(Busy) if state.scripts.is_busy() => return Err(Abort::Slow),
            // The request that has the library may be waiting for this one.
            Err(Busy) if attempt.holds_anything() => return Err(Abort::Conflict),
            Err(Busy) => net.give_way().await,
        }
    };
    // Each node has its own state of a library, and a call on several partitions gets that of its client's node.
    let may_borrow = attempt.way != Way::Delegated && !attempt.is_combined();
    if !may_borrow && !attempt.loans.is_empty() {
        return Err(Abort::Unplanned);
    }
    if undo == Undo::Partial {
        // The library's state cannot be fully restored for a retry. So avoid retries: lock everything first, and guess
        // no replies.
        attempt.plan_whole(PartitionSet::ALL).await?;
        Box::pin(attempt.flush(|_| true)).await?;
        foresight.stop();
    }
    Ok(())
}

impl Scripted {
    /// Waits for `work`, with the script suspended meanwhile.
    fn wait<T>(&self, suspend: &dyn Fn(), work: impl Future<Output = Result<T, Abort>>) -> Result<T, Ended> {
        let mut work = pin!(work);
        loop {
            let polled = work.as_mut().poll(&mut Context::from_waker(&self.waker.borrow()));
            match polled {
                Poll::Ready(Ok(result)) => return Ok(result),
                Poll::Ready(Err(abort)) => {
                    self.abort.set(Some(abort));
                    return Err(Ended);
                }
                Poll::Pending => suspend(),
            }
        }
    }
}

/// A command of a script that has been submitted.
struct Submitted {
    pending: Pending,
    expect: Expect,
    /// The position of its key among the keys of the script's call, if [`count_by_key`] has split that. Otherwise 0.
    place: usize,
}

async fn submit(
    attempt: &mut Attempt,
    foresight: &mut Foresight,
    request: Request<'_>,
    place: usize,
) -> Result<Submitted, Abort> {
    let expect = foresight.expect(request.row, place, request.args, request.expect);
    Ok(Submitted { pending: attempt.submit(Request { expect, ..request }).await?, expect, place })
}

/// The reply that the script gets, which may be a guess; `None` if the script ignores the reply.
async fn reply_to(
    attempt: &mut Attempt,
    foresight: &mut Foresight,
    request: Request<'_>,
    Submitted { pending, expect, place }: Submitted,
) -> Result<Option<Reply>, Abort> {
    Ok(match (pending, expect) {
        (Pending::Unwanted, Expect::Number(number)) => {
            Some(Reply { bytes: reply_of(number, request.proto), nanos: 0 })
        }
        (Pending::Unwanted, _) => None,
        (pending, _) => {
            let reply = attempt.wait_for(pending).await?;
            foresight.note(request.row, place, &reply.bytes);
            Some(reply)
        }
    })
}

/// Runs or queues a command, unless the script looks ahead. Returns its reply as [`reply_to`] does.
async fn run_command(
    attempt: &mut Attempt,
    foresight: &mut Foresight,
    request: Request<'_>,
) -> Result<Option<Reply>, Abort> {
    let new_lock = foresight.lookahead.new_lock(attempt, &request);
    if foresight.lookahead.takes_over(&request, new_lock) {
        return foresight.lookahead.guess(&request, new_lock);
    }
    let submitted = submit(attempt, foresight, request, 0).await?;
    let is_awaited = submitted.expect == Expect::Reply;
    let reply = reply_to(attempt, foresight, request, submitted).await?;
    if let Some(reply) = &reply {
        foresight.lookahead.note(&request, new_lock.filter(|_| is_awaited), &reply.bytes);
    }
    Ok(reply)
}

/// Runs a command that counts keys, such as DEL, for one key at a time. No node could check a guess of the sum.
async fn count_by_key(
    attempt: &mut Attempt,
    foresight: &mut Foresight,
    request: Request<'_>,
) -> Result<Reply, Abort> {
    let mut all = Vec::new();
    for (place, key) in request.args.from(1).iter().enumerate() {
        let args = OwnedArgs::from_iter([&request.args[0], key]);
        all.push(submit(attempt, foresight, Request { args: args.as_args(), ..request }, place).await?);
    }
    attempt.flush(|node| all.iter().any(|it| it.pending.awaits(node))).await?;
    let mut counts = Vec::new();
    let mut nanos = 0;
    for submitted in all {
        let reply = reply_to(attempt, foresight, request, submitted).await?.unwrap_or_default();
        nanos += reply.nanos;
        counts.push(reply.bytes);
    }
    Ok(Reply { bytes: merge(Merge::Sum, &[], request.proto, counts), nanos })
}

impl Remote for Scripted {
    fn machines(&self) -> &Machines {
        &self.machines
    }

    fn has_borrowed(&self, library: &Arc<Stateful>) -> bool {
        self.attempt.borrow().loans.contains(library)
    }

    fn call(&self, call: RemoteCall, suspend: &dyn Fn()) -> Result<Option<(Vec<u8>, u64)>, Ended> {
        let RemoteCall { row, args, db, proto, expect, needs_memory, is_unnoticed } = call;
        let foresight = &mut *self.foresight.borrow_mut();
        if !is_unnoticed {
            foresight.lookahead.forbid();
        }
        let request =
            Request { row, args, db, proto, expect, in_script: true, needs_memory, waiting: Waiting::Denied };
        let attempt = &mut *self.attempt.borrow_mut();
        let reply = async {
            let run = if foresight.counts_by_key(row, args, expect) {
                Box::pin(count_by_key(attempt, foresight, request)).await.map(Some)
            } else {
                run_command(attempt, foresight, request).await
            };
            run.map(|reply| reply.map(|reply| (reply.bytes, reply.nanos)))
        };
        self.wait(suspend, reply)
    }

    fn census(&self, queries: Vec<Query>, suspend: &dyn Fn()) -> Result<Vec<ByteBuf>, Ended> {
        let net = Rc::clone(self.attempt.borrow().net());
        self.wait(suspend, async { super::census(&net, queries).await.ok_or(Abort::Unserved) })
    }

    fn pause(&self, is_slow: bool, suspend: &dyn Fn()) -> Result<(), Ended> {
        let attempt = &mut *self.attempt.borrow_mut();
        self.pauses.set(self.pauses.get().saturating_add(1));
        let paused = async {
            attempt.check_budget()?;
            self.foresight.borrow_mut().lookahead.note_pause()?;
            if attempt.way == Way::Delegated && self.pauses.get() > MAX_DELEGATED_PAUSES {
                return Err(Abort::Unplanned);
            }
            // Send the queued commands: if one fails, that ends a script which might otherwise loop for ever.
            if is_slow {
                attempt.flush(|_| true).await?;
            }
            attempt.net().sleep(Duration::ZERO).await;
            Ok(())
        };
        self.wait(suspend, paused)
    }

    fn is_looking_ahead(&self) -> bool {
        self.foresight.borrow().lookahead.is_looking()
    }

    fn place(&self, message: &mut Message) {
        self.attempt.borrow().messages.place(message);
    }

    fn waited_ms(&self) -> i64 {
        (self.attempt.borrow().waited_ns / 1_000_000) as i64
    }
}
