//! A client's request that runs as a distributed transaction (`transaction/`): what comes before, between and after the
//! attempts at it.

mod keys;
pub(crate) mod redefine;
mod watch;

pub(crate) use keys::{cancel, wait_here};

use super::network;
use super::outcome::Failure;
use super::{PendingRequest, UNKNOWN, unserved_error};
use crate::command::script;
use crate::engine::client::WouldWait;
use crate::engine::place::distributed::{Distributed, RequestKind};
use crate::engine::place::forwarded::{Form, Part, Target};
use crate::engine::run::{blocking, multi};
use crate::engine::table::command::Command;
use crate::engine::table::spec::Find;
use crate::engine::{context, record};
use crate::state::clients::Unblock;
use crate::text::error_code::ErrorCode;
use crate::transaction::coordinator::{Coordinator, Outcome};
use crate::worker::Worker;
use crate::worker::proxy::REQUEST_TIMEOUT;
use shoal_protocol::resp::{Args, Output, OwnedArgs};
use smallvec::smallvec;
use std::time::{Duration, Instant};

/// Delay before another look at this node's scripts, while one runs.
const SCRIPTS_DELAY: Duration = Duration::from_millis(1);

impl PendingRequest<'_> {
    /// Runs a distributed request and returns its reply.
    pub async fn distribute(&mut self, mut distributed: Distributed) -> Vec<u8> {
        // The client may have selected another database since it sent a request that was first forwarded.
        let later_db = (self.client.db != self.request.db).then_some(self.client.db);
        self.client.select(self.request.db);
        for (_, args) in &distributed.requests {
            self.learn_script(args.as_args()).await;
        }
        let reply = match (distributed.kind, distributed.requests.first()) {
            (RequestKind::Watch, _) => Box::pin(self.watch(&mut distributed)).await,
            (RequestKind::Single, Some((row, args)))
                if let Some(how) = row.command.redefinition(args.as_args()) =>
            {
                Box::pin(self.redefine_databases(row, args.as_args(), how)).await
            }
            _ => self.run_distributed(&mut distributed).await,
        };
        later_db.into_iter().for_each(|db| self.client.select(db));
        multi::end_watches(&self.worker.state, std::mem::take(&mut distributed.watching));
        reply
    }

    /// Fetches the script that a request calls by its digest, if only other nodes know it.
    async fn learn_script(&mut self, args: Args<'_>) {
        let (state, Some(digest)) = (&self.worker.state, script::digest(args)) else { return };
        if !script::is_known(state, digest)
            && let Some(source) = Box::pin(self.find_script(digest)).await
        {
            script::learn(state, &source);
        }
    }

    /// Runs a command, script or transaction, and waits for its keys whenever it would block.
    async fn run_distributed(&mut self, distributed: &mut Distributed) -> Vec<u8> {
        let (worker, request, began) = (self.worker, self.request, Instant::now());
        let (net, mut has_waited) = (network::of(worker), false);
        loop {
            if let Some(reply) = self.pop_from_first_key(distributed).await {
                return reply;
            }
            let mut coordinator =
                Coordinator::new(&net, self.client, request.proto, request.caller.tracker.clone());
            let (id, reserved, blocked) = match coordinator.run(distributed, has_waited).await {
                Outcome::Waits { id, reserved, request } => (id, reserved, request),
                Outcome::Answered(reply) if coordinator.is_unconfirmed && reply.starts_with(b"-") => {
                    self.note_failure(Failure::Unknown);
                    return reply;
                }
                outcome => return self.reply_of(outcome),
            };
            let WouldWait { request: again, timeout, nothing } = blocked;
            distributed.shown = 1;
            // Use the request in its present form: from here on, only new entries count for it.
            let (row, args) = &mut distributed.requests[0];
            (*args, has_waited) = (again, true);
            let ends = timeout.and_then(|timeout| began.checked_add(timeout));
            let wait = keys::Wait { id, reserved, db: request.db, ends };
            let unblocked = Box::pin(wait.for_keys(&net, &self.client.shared, row, args.as_args())).await;
            // A node serves the keys; the deadline limits only the time during which none does.
            self.until = Instant::now() + REQUEST_TIMEOUT;
            if let Some(how) =
                unblocked.or(ends.filter(|ends| *ends <= Instant::now()).map(|_| Unblock::TimeUp))
            {
                let mut out = Output::new(request.proto);
                blocking::answer_unblocked(&worker.state, worker.stats(), how, nothing, &mut out);
                let counts = |context: &mut context::RequestContext| {
                    record::answered(context, row, args.as_args(), &[], 0, true)
                };
                worker.with_site(self.client, &mut Output::default(), counts);
                return out.take_bytes();
            }
        }
    }

    fn reply_of(&mut self, outcome: Outcome) -> Vec<u8> {
        match outcome {
            Outcome::Answered(reply) => reply,
            Outcome::Unserved(partitions) => self.counted_unserved(&partitions.iter().collect::<Vec<_>>()),
            Outcome::Unknown | Outcome::Waits { .. } => self.counted_unknown(),
        }
    }

    /// Counts and returns the error for a request whose `partitions` no node has served.
    fn counted_unserved(&mut self, partitions: &[u8]) -> Vec<u8> {
        self.note_failure(Failure::Unserved);
        self.counted(unserved_error(self.worker, partitions))
    }

    /// Counts and returns the error for a request that may have run.
    fn counted_unknown(&mut self) -> Vec<u8> {
        self.note_failure(Failure::Unknown);
        self.counted(UNKNOWN.to_vec())
    }

    /// Counts and returns an `error` that no command has made.
    fn counted(&self, error: Vec<u8>) -> Vec<u8> {
        super::count_error(self.worker, self.request, &error);
        error
    }

    /// The reply to a pop from several keys if the first has an element. The others do not matter then, so a busy queue
    /// is served in one round trip.
    async fn pop_from_first_key(&mut self, distributed: &Distributed) -> Option<Vec<u8>> {
        let ([(row, args)], RequestKind::Single) = (&*distributed.requests, distributed.kind) else {
            return None;
        };
        let (key, alone) = for_first_key(row.command, args.as_args())?;
        let partition = self.worker.state.keyspace.partition_of(self.request.db, key);
        let mut part = Part::new(Target::Partition(partition), row.command, alone.as_args());
        // In a transaction it does not block.
        (part.form, part.is_recorded, part.requests) = (Form::Transaction, true, smallvec![alone]);
        let answer = Box::pin(self.resolve(&part, None)).await;
        let reply = answer.strip_prefix(b"*1\r\n").unwrap_or(&answer);
        let is_nothing = [&b"*-1\r\n"[..], b"_\r\n"].contains(&reply);
        // The command itself has to word its errors, and ignores keys of another type once it has waited.
        let is_refused = ErrorCode::of_reply(&answer) == Some(ErrorCode::ExecAbort);
        if is_nothing || is_refused || answer.starts_with(b"*1\r\n-") {
            return None;
        }
        self.client.written.insert(partition);
        self.worker.with_site(self.client, &mut Output::default(), |context| {
            if distributed.shown == 0 {
                record::passed_on(context, row, args.as_args());
            }
            record::answered(context, row, args.as_args(), reply, 0, false);
        });
        Some(reply.to_vec())
    }
}

/// The first key of a request that pops from the first that has elements, and the request without the other keys.
fn for_first_key<'a>(command: &Command, args: Args<'a>) -> Option<(&'a [u8], OwnedArgs)> {
    let spec = command.keys.first().filter(|_| command.inspect.takes_from_first)?;
    let (mut first, mut last) = (None, 0);
    let is_valid = spec.visit(args, &mut |at| (first, last) = (first.or(Some(at)), at));
    let first = first.filter(|_| is_valid)?;
    let is_counted = matches!(spec.find, Find::Count { .. });
    let kept = args.iter().enumerate().filter(|(at, _)| *at <= first || *at > last);
    let alone = kept.map(|(at, arg)| if is_counted && at + 1 == first { b"1" } else { arg });
    Some((args.get(first)?, alone.collect()))
}

/// The result of `work` on this node's scripts, once no other thread uses them.
pub(crate) async fn when_free<R>(worker: &Worker, work: impl Fn() -> Result<R, script::Busy>) -> R {
    loop {
        match work() {
            Ok(result) => return result,
            Err(script::Busy) if worker.state.scripts.is_busy() => tokio::time::sleep(SCRIPTS_DELAY).await,
            Err(script::Busy) => worker.give_way().await,
        }
    }
}
