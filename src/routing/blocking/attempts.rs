//! Forwards the attempts of a blocking request, so that its connection sees one request with one answer.

use super::{Ended, Wait, shape};
use crate::command::connection::tracking::remember_elsewhere;
use crate::engine::admit::permission;
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Form, Part, Parts, Target};
use crate::engine::record::{self, report::Report};
use crate::engine::run::blocking::{Nothing, Vain};
use crate::engine::table::command::Group;
use crate::engine::table::parts::reach_of;
use crate::engine::table::{self, Row};
use crate::routing::peer::held;
use crate::routing::{PendingRequest, Run, ask_all, network, size};
use crate::state::clients::{Unblock, client_flag};
use crate::state::replication::Waits;
use crate::transaction::Task;
use crate::worker::{REQUEST_TIMEOUT, Worker};
use shoal_protocol::resp::{Args, Output, OwnedArgs};
use std::sync::Arc;
use std::time::Instant;

/// How many streams are read at once in the first chunk, and after long answers.
const FIRST_STREAMS: usize = 16;
/// How many streams are read at once while the answers are short.
const MAX_STREAMS: usize = 256;

/// Sends the attempts of one blocking request, whose command is `row` with `args`.
pub(super) struct Attempts<'a, 'p> {
    pending: &'a mut PendingRequest<'p>,
    row: &'static Row,
    args: Args<'a>,
}

impl PendingRequest<'_> {
    /// Runs the blocking request in `part` until it ends, and returns its reply.
    pub(in crate::routing) async fn block(&mut self, part: &Part) -> Vec<u8> {
        // Others must not wait for memory as long as this request waits for a key.
        self.client.request.keep_memory_of(0);
        let args = part.requests[0].as_args();
        let db = self.request.caller.db;
        let row = table::find(args).expect("it has been placed");
        let net = network::of(self.worker);
        let shared = Arc::clone(&self.client.shared);
        let attempts = Attempts { pending: self, row, args };
        let mut wait = Wait::new(&net, attempts, &shared, db, row.command, args.into());
        let Err(ended) = wait.run(db).await;
        wait.end();
        let mut out = Output::new(self.request.caller.proto);
        match ended {
            Ended::Answered(reply) => {
                // One stream may have failed while the reply has the entries of others.
                if !reply.starts_with(b"-") {
                    *self.failure = None;
                }
                return reply;
            }
            Ended::Unblocked(how) => {
                let nothing =
                    if row.command.group == Group::String { Nothing::Locked } else { Nothing::Array };
                nothing.reply_unblocked(how, &mut out);
                if how == Unblock::Demoted {
                    self.client.close();
                }
            }
            Ended::Gone => {
                self.client.report.is_counted = true;
                self.client.close();
            }
        }
        out.take_bytes()
    }

    /// Ends an attempt instead of retrying it, as its client has stopped waiting. If it has run, this returns its recorded
    /// answer.
    pub(in crate::routing) async fn withdraw(&mut self, part: &Part, run: Run) -> Vec<u8> {
        let args = part.requests[0].as_args();
        let first_key =
            table::find(args).ok().and_then(|row| shape::of(row.command, args)?.1.into_iter().next());
        if run.attempt.before > 0
            && let Some(awaited) = first_key
        {
            // Send a harmless TYPE under the attempt's number. If there is a record, that is returned instead. A status reply
            // comes from TYPE itself, as no blocking command gives one.
            let requests = [OwnedArgs::from_iter([&b"TYPE"[..], &*awaited.key])].into();
            let answer = self.resolve_run(&Part { requests, places: Vec::new(), ..*part }, run, None).await;
            if !answer.starts_with(b"+") {
                return answer;
            }
        }
        Vain::answer(args, None)
    }
}

impl Attempts<'_, '_> {
    /// The report on the latest attempt.
    pub(super) fn report(&self) -> &Report {
        &self.pending.client.report
    }

    /// Runs the `requests`, and returns their answers. The list may end early with an error. A request on several partitions runs as
    /// a distributed transaction. The future is boxed, as it is large.
    pub(super) fn make(&mut self, requests: Vec<OwnedArgs>, has_waited: bool) -> Task<'_, Vec<Vec<u8>>> {
        Box::pin(async move {
            if let Some(refusal) = self.refusal() {
                return vec![refusal];
            }
            loop {
                let client = &mut *self.pending.client;
                // Only the last attempt is counted in the statistics.
                client.report = Report::default();
                let earlier = std::mem::take(&mut client.conditions.waits);
                let lease = client.conditions.lease;
                client.shared.set_flag(client_flag::ATTEMPTS, true);
                let answers = self.forward_all(&requests, has_waited).await;
                let client = &mut *self.pending.client;
                let waits = std::mem::replace(&mut client.conditions.waits, earlier);
                // The client never sees these empty answers, so a later failover must not make its reply UNKNOWN.
                if answers.iter().all(|answer| Vain::is(answer)) {
                    client.conditions.lease = lease;
                    client.request.keep_memory_of(0);
                    client.report.is_counted = false;
                    return answers;
                }
                if self.row.command.may_change() {
                    client.conditions.waits.append(waits);
                    return answers;
                }
                // Confirm the read here. If the connection had to repeat it, it would use `$` again, and miss entries.
                if are_confirmed(self.pending.worker, waits).await {
                    return answers;
                }
                tokio::time::sleep(crate::routing::RETRY_DELAY).await;
            }
        })
    }

    /// The error for a request whose user has lost the rights to it while it waited.
    fn refusal(&mut self) -> Option<Vec<u8>> {
        let PendingRequest { worker, client, .. } = &mut *self.pending;
        if client.is_free() {
            return None;
        }
        let why = permission::admit_waiting(&worker.state, client, self.row, self.args).err()?;
        worker.with_site(client, &mut Output::default(), |context| record::refused(context, self.row, &why));
        client.report.is_counted = true;
        Some(why.to_reply())
    }

    /// Forwards `requests` in chunks, and checks the memory in between. Each node limits its own answers, but these add up.
    async fn forward_all(&mut self, requests: &[OwnedArgs], has_waited: bool) -> Vec<Vec<u8>> {
        let mut answers = Vec::new();
        let mut bytes = 0;
        let mut at_once = FIRST_STREAMS;
        while answers.len() < requests.len() {
            if !crate::memory::may_copy(bytes) {
                answers.push(size::too_large(self.pending.request));
                break;
            }
            let rest = &requests[answers.len()..];
            let more = self.forward(&rest[..at_once.min(rest.len())], has_waited).await;
            bytes += more.iter().map(Vec::len).sum::<usize>();
            answers.extend(more);
            at_once = if bytes < crate::memory::SMALL_BYTES { MAX_STREAMS } else { FIRST_STREAMS };
        }
        answers
    }

    async fn forward(&mut self, requests: &[OwnedArgs], has_waited: bool) -> Vec<Vec<u8>> {
        let worker = self.pending.worker;
        let command = self.row.command;
        let state = &*worker.state;
        let mut all = self.pending.request_of(Parts::new());
        // The deadline limits only the time during which no node serves the keys.
        self.pending.until = Instant::now() + REQUEST_TIMEOUT;
        for args in requests.iter().map(OwnedArgs::as_args) {
            if shape::is_split(state, all.caller.db, command, args) {
                let request = Distributed { has_waited, ..Distributed::single(self.row, args) };
                return vec![self.pending.distribute_instead(request).await];
            }
            // The change that has woken the request has also ended the tracking of its key.
            if let Some(tracker) = &all.caller.tracker {
                remember_elsewhere(state, tracker, args);
            }
            let part = Part { form: Form::Single, ..Part::new(Target::Partition(0), command, args) };
            let partition = reach_of(state, &all.sharding, all.caller.db, &part).iter().next().unwrap_or(0);
            if command.may_change() {
                self.pending.client.written.insert(partition);
            }
            all.parts.push(Part {
                target: Target::Partition(partition),
                is_recorded: command.may_change(),
                ..part
            });
        }
        let (asked, mut numbers) =
            ask_all(worker, self.pending.client, std::slice::from_ref(&all), state.cluster.version());
        let mut pending = self.pending.with(&all);
        let mut answers = Vec::new();
        for (part, asked) in all.parts.iter().zip(asked) {
            let answer = pending.resolve(part, asked).await;
            numbers.note_answer(&answer);
            answers.push(answer);
        }
        answers
    }
}

async fn are_confirmed(worker: &Worker, mut waits: Waits) -> bool {
    waits.is_empty() || held::are_confirmed(worker, &mut waits).await
}
