//! The fast path of forwarding. Plain requests are sent together, as a *flight*, as soon as their connection has run. Their
//! answers are put in place once all have arrived, which needs no future and no timer. If anything unusual happens, the general
//! path ([`super::answer`]) takes over the requests in flight.
//!
//! A read of keys on several nodes, such as MGET, may have a part for this node. That runs once the others have answered. If
//! the flight is taken over after all, its answer is dropped and it runs again, as any read may.

use super::here::try_read;
use super::merge::merge;
use super::pending::validation;
use super::run::Numbers;
use super::stages;
use super::{
    Asked, Asks, Inserts, MIN_SHARED_BYTES, account, ask_all, into_vec, keep_capacity, large, without_report,
};
use crate::command::script;
use crate::config::{id, notify};
use crate::engine::client::Client;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target, recycle};
use crate::engine::place::owes;
use crate::engine::record::report::{Detail, Report};
use crate::engine::settle::messages;
use crate::engine::table::command::Merge;
use crate::memory::ALWAYS_ALLOWED;
use crate::state::State;
use crate::state::caches::bit;
use crate::state::replication::Waits;
use crate::store::prefetch::prefetch;
use crate::worker::Worker;
use shoal_protocol::resp::Output;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// The forwarded requests of a connection, on their way.
pub(crate) struct Flight {
    /// One for each part; `None` if it is this node's, or could not be sent.
    pub(super) asked: Asks,
    pub(super) numbers: Numbers,
    /// The number of leading parts that need no more polling.
    arrived: usize,
    local: LocalParts,
    /// Whether any of the requests has a validation.
    is_validated: bool,
}

/// The parts of a flight that were not sent.
enum LocalParts {
    /// All parts were sent.
    Nothing,
    /// The unsent parts are all reads of this node's keys, and have yet to run.
    Due,
    /// This node's parts have run.
    Read(Box<Reads>),
    /// Some part could neither be sent nor run here at once, so the general path has to take over.
    Failed,
}

/// This node's answers in the order of their parts, and what they wait for.
struct Reads {
    answers: VecDeque<(Vec<u8>, Report)>,
    waits: Waits,
}

impl Flight {
    /// Whether all that `client` has forwarded can go in one flight.
    pub(crate) fn takes(worker: &Worker, client: &mut Client) -> bool {
        worker.state.cluster.is_settled()
            && !worker.state.audience.beginnings.are_pending()
            && stages::is_one(&mut client.pipeline)
            && client.pipeline.forwarded.iter().all(|request| is_plain(&worker.state, request))
    }

    /// Sends what `client` has forwarded, all of which a flight [takes](Flight::takes).
    #[cfg_attr(not(debug_assertions), inline)]
    #[cfg_attr(debug_assertions, inline(never))] // `make instructions` finds it by its name.
    pub(crate) fn begin(worker: &Rc<Worker>, client: &mut Client) -> Flight {
        let is_validated = validation::begin(&worker.state, client);
        let (asked, numbers) =
            ask_all(worker, client, &client.pipeline.forwarded, client.pipeline.routed_under);
        let is_local = |(request, part): (&Forwarded, &Part)| {
            request.merge != Merge::Only && owes(&worker.state.cluster, std::slice::from_ref(part))
        };
        let local = if asked.iter().all(Option::is_some) {
            LocalParts::Nothing
        } else if unsent(&client.pipeline.forwarded, &asked).all(is_local) {
            LocalParts::Due
        } else {
            LocalParts::Failed
        };
        Flight { asked, numbers, arrived: 0, local, is_validated }
    }

    /// Ready with true once all answers can be passed on as they are, and with false at the first that cannot.
    pub(crate) fn poll(&mut self, worker: &Worker, client: &Client, task: &mut Context<'_>) -> Poll<bool> {
        if matches!(self.local, LocalParts::Failed) {
            return Poll::Ready(false);
        }
        for asked in &mut self.asked[self.arrived..] {
            if let Some(Asked { reply, .. }) = asked
                && ready!(reply.poll_ref(task)).is_err()
            {
                return Poll::Ready(false);
            }
            self.arrived += 1;
        }
        if matches!(self.local, LocalParts::Due) {
            self.local = self.read_local(worker, client);
        }
        let is_complete = match &mut self.local {
            LocalParts::Read(reads) => ready!(reads.waits.poll(task)),
            local => matches!(local, LocalParts::Nothing),
        };
        Poll::Ready(is_complete && (!self.is_validated || self.is_valid(worker, client, task)))
    }

    /// Whether all reads [pass](validation::passes). All answers must have arrived.
    #[inline(never)]
    fn is_valid(&mut self, worker: &Worker, client: &Client, task: &mut Context<'_>) -> bool {
        let reads = if let LocalParts::Read(reads) = &self.local { Some(&reads.answers) } else { None };
        let (mut asked, mut local) = (self.asked.iter_mut(), reads.into_iter().flatten());
        let mut report = Report::default();
        let elapsed_ns = worker.state.cluster.now_ns() - client.pipeline.order.since_ns;
        client.pipeline.forwarded.iter().all(|request| {
            report.begin(Detail::Off);
            for asked in asked.by_ref().take(request.parts.len()) {
                match asked.as_mut().map(|asked| asked.reply.poll_ref(task)) {
                    Some(Poll::Ready(Ok(answer))) => _ = report.read(answer),
                    _ => local.next().into_iter().for_each(|(_, own)| report.append(own)),
                }
            }
            validation::passes(request, &report, elapsed_ns)
        })
    }

    /// Runs this node's parts.
    #[inline(never)]
    fn read_local(&self, worker: &Worker, client: &Client) -> LocalParts {
        debug_assert!(client.conditions.is_empty(), "earlier replies are confirmed first");
        let mut reads = Box::new(Reads { answers: VecDeque::new(), waits: Waits::default() });
        let mut bytes = 0;
        for (request, part) in unsent(&client.pipeline.forwarded, &self.asked) {
            let Some(answer) = try_read(worker, client, request, part) else { return LocalParts::Failed };
            // Larger answers are left to the general path, which checks the memory after each request.
            bytes += answer.bytes.len();
            if bytes > ALWAYS_ALLOWED || super::size::must_wait(bytes) {
                return LocalParts::Failed;
            }
            reads.waits.append(answer.conditions.waits);
            reads.answers.push_back((answer.bytes, answer.report));
        }
        LocalParts::Read(reads)
    }

    /// Counts the requests, and puts their answers into `out`, after [`Flight::poll`] has said true.
    #[cfg_attr(debug_assertions, inline(never))] // `make instructions` finds it by its name.
    pub(crate) fn end(&mut self, worker: &Worker, client: &mut Client, out: &mut Output) {
        let mut forwarded = client.pipeline.take();
        let mut inserts = Inserts::new();
        let mut bytes = 0;
        inserts.reserve(forwarded.len());
        // Counting a request reads its name, which has left the processor's cache by now.
        for part in forwarded.iter().flat_map(|request| &request.parts) {
            if let Some(args) = part.requests.first() {
                prefetch(args.as_args()[0].as_ptr());
            }
        }
        let mut asked = self.asked.iter_mut();
        let mut arrived = |report: &mut Report| {
            let Asked { reply, .. } = asked.next()?.as_mut()?;
            Some(without_report(reply.take().expect("it has arrived"), report))
        };
        for request in &forwarded {
            let report = &mut client.report;
            let answer = if request.merge == Merge::Only {
                arrived(report).expect("it was sent")
            } else {
                let answer = |_| arrived(report).map_or_else(|| self.local.next_answer(report), into_vec);
                merge(request, request.caller.proto, request.parts.iter().map(answer).collect()).into()
            };
            self.numbers.note_answer(&answer);
            messages::answered(client, request, inserts.len());
            inserts.push((request.mark, account(worker, client, request, None, answer, &mut bytes)));
        }
        client.pipeline.note_sizes(bytes, inserts.len());
        if bytes < MIN_SHARED_BYTES {
            // The worker's buffer is in the processor's cache.
            out.splice_with(&inserts, &mut worker.buffers.borrow_mut().output);
        } else {
            out.splice_sharing(&inserts, super::min_shared(bytes));
        }
        recycle(&mut forwarded);
        keep_capacity(client, forwarded);
    }
}

impl LocalParts {
    /// Takes the answer to the next part that has run here, and adds to the `report` on its request.
    fn next_answer(&mut self, report: &mut Report) -> Vec<u8> {
        let LocalParts::Read(reads) = self else { unreachable!("the parts that were not sent have run") };
        let (answer, part_report) = reads.answers.pop_front().expect("each has an answer");
        report.append(&part_report);
        answer
    }
}

/// The parts of `requests` that were not `asked`, each with its request.
fn unsent<'r>(requests: &'r [Forwarded], asked: &Asks) -> impl Iterator<Item = (&'r Forwarded, &'r Part)> {
    let parts = requests.iter().flat_map(|request| request.parts.iter().map(move |part| (request, part)));
    parts.zip(asked).filter(|(_, asked)| asked.is_none()).map(|(part, _)| part)
}

/// Whether nothing has to be done before a request is sent, and its answers only have to be merged.
fn is_plain(state: &State, request: &Forwarded) -> bool {
    let is_sent_as_it_is = |part: &Part| {
        let needs_nothing = match part.form {
            Form::Single | Form::Memcached => true,
            Form::Transaction => part.requests.iter().all(|args| script::digest(args.as_args()).is_none()),
            Form::Blocking(_) => false,
        };
        needs_nothing && matches!(part.target, Target::Partition(_)) && !large::is_large(part)
    };
    let has_plain_parts = match request.merge {
        Merge::Only => request.parts.len() == 1,
        // The local read may be dropped and repeated, so it must have no side effects: no cache rules, fetches or events.
        Merge::Places | Merge::Items | Merge::Sum => {
            request.parts.iter().all(|part| part.is_repeatable)
                && state.caches_with_rules() & bit(request.caller.db) == 0
                && !state.is_warming(request.caller.db)
                && state.config.int(id::NOTIFY_KEYSPACE_EVENTS) & notify::KEY_MISS == 0
        }
        _ => false,
    };
    has_plain_parts
        && request.parts.iter().all(is_sent_as_it_is)
        && !request.is_silent
        && request.caller.tracker.is_none()
}
