//! What a forwarded request did and cost. The node that runs the request writes this down instead of counting it, and
//! sends it with the answer; the client's node counts it, as if the request had run there.
//!
//! The request itself is counted once from its final answer, however many parts and attempts it took. So it is counted
//! even if no report arrives.
//!
//! Most requests have nothing to report but their time, hits and misses. These are written as a *brief* report of fixed size.

use super::{Cost, hot_keys, memcached_errors};
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::engine::client::{Client, Waiting};
use crate::engine::context::RequestContext;
use crate::engine::place::forwarded::{Form, Forwarded, Part};
use crate::engine::table::command::{Merge, flag};
use crate::engine::table::{self, Row};
use crate::engine::{memcache, record};
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::memcache::Count;
use crate::state::stats::{Counter, WorkerStats};
use crate::state::transaction::WaitId;
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::{Args, OwnedArgs};
use smallvec::SmallVec;

/// The arguments of a script's command are always reported if it takes this long, in us.
const SLOW_US: u64 = 1000;
/// The arguments of a script's command are always reported if it or its reply has this many bytes.
const LARGE_BYTES: u64 = 1 << 20;
/// An error is counted by its first word, if that is shorter than this.
const CODE_BYTES: usize = 32;
/// A full report ends with the length of its events, in four bytes. A value of at least this marks a brief report
/// instead: its two low bytes are the hits and misses, and the four bytes before them are the time in ns.
const BRIEF: u32 = 0xffff_0000;
/// Marks a brief report like [`BRIEF`], before which eight more bytes tell what was [`Unchanged`].
const BRIEF_UNCHANGED: u32 = 0xfffe_0000;
/// A buffer of events above this size is freed once it is empty.
const MAX_IDLE_BYTES: usize = 256;

/// How much of a request is reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Detail {
    /// Nothing: it is counted where it runs.
    #[default]
    Off,
    /// All that is counted, and the commands of scripts that are slow or large.
    Figures,
    /// Also all other commands of scripts.
    Commands,
}

impl Detail {
    /// What this node needs to know for its monitors and logs.
    pub(crate) fn wanted(state: &State) -> Detail {
        // A negative threshold becomes larger than any value.
        let is_below = |directive, least| (state.config.int(directive) as u64) < least;
        let wants_all = state.monitors.any()
            || is_below(id::SLOWLOG_LOG_SLOWER_THAN, SLOW_US)
            || is_below(id::COMMANDLOG_REQUEST_LARGER_THAN, LARGE_BYTES)
            || is_below(id::COMMANDLOG_REPLY_LARGER_THAN, LARGE_BYTES);
        if wants_all { Detail::Commands } else { Detail::Figures }
    }
}

/// Something that happened while a request ran. Nodes exchange these: add variants only at the end.
#[derive(Serialize, Deserialize)]
enum Event<'a> {
    /// The request, or a part of it, ran for this many ns.
    Took(u64),
    /// The request was refused before it ran.
    Refused,
    /// The error that answers the request is among the events.
    ErrorIsCounted,
    /// The next command of the transaction ran.
    Queued { nanos: u64, reply: usize },
    /// The next command of the transaction was refused.
    QueuedRefused,
    /// A script ran a command. The arguments may be left out.
    Scripted { name: &'a str, nanos: u64, reply: usize, db: usize, args: Vec<&'a [u8]> },
    /// A command of a script was refused.
    ScriptedRefused(&'a str),
    /// The command of the next event has failed.
    Failed,
    /// A command of a script or transaction got an error that begins like this.
    Error { start: &'a [u8], is_made_up: bool },
    /// The [`counter`] with this index grew.
    Counted(usize, u64),
    /// Notices with this hold wait for their release.
    Held(u64),
    /// Sent only to a node that has asked for it.
    Unchanged(Unchanged),
    /// This node has taken the request's guest out of its queues.
    Left(NodeId, WaitId),
}

/// How many keys or partitions a read has covered, and for how long all of them had been unchanged.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Unchanged {
    pub(crate) count: usize,
    pub(crate) for_ns: u64,
}

impl Unchanged {
    fn and(self, other: Unchanged) -> Unchanged {
        Unchanged { count: self.count.saturating_add(other.count), for_ns: self.for_ns.min(other.for_ns) }
    }
}

impl Default for Unchanged {
    fn default() -> Unchanged {
        Unchanged { count: 0, for_ns: u64::MAX }
    }
}

/// The events of the request that a client runs for another, or waits for.
#[derive(Default)]
pub(crate) struct Report {
    /// How much is written down.
    pub(crate) detail: Detail,
    /// Whether the request has turned into a distributed transaction, which counts itself.
    pub(crate) is_counted: bool,
    /// Whether the brief form may be used, if the figures fit. It never is for a blocking request.
    pub(crate) may_be_brief: bool,
    /// For how many ns the request has run, and its hits and misses. The rest is in `events`.
    nanos: u64,
    hits_and_misses: [u64; 2],
    unchanged: Unchanged,
    events: Vec<u8>,
}

impl Report {
    /// Whether requests are reported instead of counted.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.detail != Detail::Off
    }

    /// Begins the report on another request.
    #[inline]
    pub(crate) fn begin(&mut self, detail: Detail) {
        self.detail = detail;
        self.is_counted = false;
        self.may_be_brief = false;
        self.nanos = 0;
        self.hits_and_misses = [0; 2];
        self.unchanged = Unchanged::default();
        if !self.events.is_empty() {
            self.events.clear();
            self.events.shrink_to(MAX_IDLE_BYTES);
        }
    }

    /// Adds another report on the same request.
    pub(crate) fn append(&mut self, other: &Report) {
        self.add_figures(other.nanos, other.hits_and_misses);
        self.note_unchanged(other.unchanged);
        self.events.extend_from_slice(&other.events);
    }

    #[inline]
    pub(crate) fn add_figures(&mut self, nanos: u64, [hits, misses]: [u64; 2]) {
        self.took(nanos);
        self.hits_and_misses[0] += hits;
        self.hits_and_misses[1] += misses;
    }

    /// Has the report, if one is wanted, appended to the answer for another node.
    #[inline]
    pub(crate) fn write(&self, mut append: impl FnMut(&[u8])) {
        let [hits, misses] = self.hits_and_misses;
        let fits = self.events.is_empty() && self.nanos < 1 << 32 && hits.max(misses) < 1 << 8;
        if fits && self.may_be_brief && self.is_on() {
            let Unchanged { count, for_ns } = self.unchanged;
            if count > 0 {
                // Longer times only matter to a batch that has taken seconds.
                append(&((count as u64) << 32 | for_ns.min(u32::MAX.into())).to_le_bytes());
            }
            let mark = if count > 0 { BRIEF_UNCHANGED } else { BRIEF };
            append(&((u64::from(mark) | misses << 8 | hits) << 32 | self.nanos).to_le_bytes());
        } else if self.is_on() {
            self.write_events(&mut append);
        }
    }

    fn write_events(&self, append: &mut dyn FnMut(&[u8])) {
        let mut room = [0; 72];
        let [hits, misses] = self.hits_and_misses;
        let figures = (Event::Took(self.nanos), Event::Counted(0, hits), Event::Counted(1, misses));
        let figures = match self.unchanged.count {
            0 => postcard::to_slice(&figures, &mut room),
            _ => postcard::to_slice(&(figures, Event::Unchanged(self.unchanged)), &mut room),
        };
        let figures = figures.expect("there is room for five numbers");
        let fits = self.events.len() + figures.len() < BRIEF_UNCHANGED as usize;
        let events = if fits { &*self.events } else { &[] };
        append(events);
        append(figures);
        append(&((events.len() + figures.len()) as u32).to_le_bytes());
    }

    /// Adds the report at the end of another node's `answer`; returns the length of the rest.
    #[inline]
    pub(crate) fn read(&mut self, answer: &[u8]) -> usize {
        let Some((rest, end)) = answer.split_last_chunk() else { return answer.len() };
        let len = u32::from_le_bytes(*end);
        if len >= BRIEF_UNCHANGED
            && let Some((rest, nanos)) = rest.split_last_chunk()
        {
            self.add_figures(u32::from_le_bytes(*nanos).into(), [end[0].into(), end[1].into()]);
            let Some((rest, unchanged)) = rest.split_last_chunk().filter(|_| len < BRIEF) else {
                return rest.len();
            };
            let both = u64::from_le_bytes(*unchanged);
            self.note_unchanged(Unchanged { count: (both >> 32) as usize, for_ns: (both as u32).into() });
            return rest.len();
        }
        let start = rest.len().saturating_sub(len as usize);
        self.events.extend_from_slice(&rest[start..]);
        start
    }

    /// Notes that notices of the request have this `hold`.
    pub(crate) fn note_held(&mut self, hold: u64) {
        self.add(&Event::Held(hold));
    }

    /// The holds of the request's notices.
    pub(crate) fn held(&self) -> impl Iterator<Item = u64> {
        self.events().filter_map(|event| if let Event::Held(hold) = event { Some(hold) } else { None })
    }

    /// Notes that `node` has taken this `guest` out of its queues.
    pub(crate) fn note_left(&mut self, node: NodeId, guest: WaitId) {
        self.add(&Event::Left(node, guest));
    }

    /// The node that has done so, if any.
    pub(crate) fn left(&self, guest: WaitId) -> Option<NodeId> {
        self.events().find_map(|event| match event {
            Event::Left(node, other) if other == guest => Some(node),
            _ => None,
        })
    }

    /// Notes what a part of a read has found `unchanged`.
    pub(crate) fn note_unchanged(&mut self, unchanged: Unchanged) {
        self.unchanged = self.unchanged.and(unchanged);
    }

    /// What all its parts together have found unchanged.
    pub(crate) fn unchanged(&self) -> Unchanged {
        let add =
            |all: Unchanged, event| if let Event::Unchanged(part) = event { all.and(part) } else { all };
        if self.events.is_empty() { self.unchanged } else { self.events().fold(self.unchanged, add) }
    }

    fn events(&self) -> impl Iterator<Item = Event<'_>> {
        let next = |bytes| postcard::take_from_bytes(bytes).ok();
        std::iter::successors(next(&self.events), move |(_, rest)| next(rest)).map(|(event, _)| event)
    }

    fn add(&mut self, event: &Event) {
        postcard::to_extend(event, &mut self.events)
            .expect("a vector takes all bytes, and the lengths are known");
    }

    /// Notes that the request has run for `nanos` ns.
    #[inline]
    pub(crate) fn took(&mut self, nanos: u64) {
        self.nanos = self.nanos.saturating_add(nanos);
    }
}

/// Whether the client's present command is part of a script or transaction.
pub(crate) fn is_nested(client: &Client) -> bool {
    client.request.in_script || client.request.waiting == Waiting::Denied
}

/// Writes down that a command ran.
pub(super) fn ran(client: &mut Client, row: &Row, args: Args, Cost { nanos, reply }: Cost) {
    let event = if client.request.in_script {
        let is_notable = nanos / 1000 >= SLOW_US || args.extent().max(reply) as u64 >= LARGE_BYTES;
        let args = if is_notable || client.report.detail == Detail::Commands {
            args.iter().collect()
        } else {
            Vec::new()
        };
        Event::Scripted { name: row.command.name, nanos, reply, db: client.db, args }
    } else if is_nested(client) {
        Event::Queued { nanos, reply }
    } else {
        return client.report.took(nanos);
    };
    client.report.add(&event);
}

/// Writes down that a distributed transaction has run a command of a script in `nanos` ns.
pub(crate) fn answered_in_script(client: &mut Client, row: &Row, args: Args, reply: &[u8], nanos: u64) {
    if let Some(text) = reply.strip_prefix(b"-") {
        error(client, text, false);
        failed(client, true);
    }
    ran(client, row, args, Cost { nanos, reply: reply.len() });
}

/// Writes down that a command was refused.
pub(super) fn rejected(client: &mut Client, row: &Row) {
    let event = if client.request.in_script {
        Event::ScriptedRefused(row.command.name)
    } else if is_nested(client) {
        Event::QueuedRefused
    } else {
        Event::Refused
    };
    client.report.add(&event);
}

/// Writes down that the command that is about to end has failed. Its error may have been counted already.
pub(super) fn failed(client: &mut Client, is_counted: bool) {
    if is_nested(client) {
        client.report.add(&Event::Failed);
    } else if is_counted {
        client.report.add(&Event::ErrorIsCounted);
    }
}

/// Writes down an error reply.
pub(super) fn error(client: &mut Client, text: &[u8], is_made_up: bool) {
    if is_nested(client) {
        client.report.add(&Event::Error { start: &text[..text.len().min(CODE_BYTES)], is_made_up });
    }
}

/// One of the counters that commands raise themselves, and that belong to the client's node.
fn counter(stats: &WorkerStats, index: usize) -> Option<&Counter> {
    match index {
        0 => Some(&stats.hits),
        1 => Some(&stats.misses),
        _ => stats.memcache.all().get(index - 2),
    }
}

/// Has `work` run a forwarded request, and moves what that has counted into the report, if there is to be one.
#[inline]
pub(crate) fn capture<'s, R>(
    context: &mut RequestContext<'s, '_>,
    is_memcached: bool,
    work: impl FnOnce(&mut RequestContext<'s, '_>) -> R,
) -> R {
    if !context.client.report.is_on() {
        return work(context);
    }
    let stats = context.stats;
    let before = (stats.hits.get(), stats.misses.get());
    let memcached_before: Option<SmallVec<u64, 32>> =
        is_memcached.then(|| stats.memcache.all().iter().map(Counter::get).collect());
    let result = work(context);
    let report = &mut context.client.report;
    report.add_figures(0, [stats.hits.lower_to(before.0), stats.misses.lower_to(before.1)]);
    if let Some(before) = &memcached_before {
        for (index, (counter, before)) in stats.memcache.all().iter().zip(before).enumerate() {
            if let grown @ 1.. = counter.lower_to(*before) {
                report.add(&Event::Counted(2 + index, grown));
            }
        }
    }
    result
}

/// Counts a forwarded request at its client's node, once it has got its `answer`. `queue` is what the client has
/// queued, if it is a transaction.
pub(crate) fn answered(
    state: &State,
    stats: &WorkerStats,
    client: &mut Client,
    request: &Forwarded,
    queue: &[OwnedArgs],
    answer: &[u8],
) {
    let mut report = std::mem::take(&mut client.report);
    if request.is_counted {
        let mut tally = Tally::new(state, stats, client, request.caller.db, queue, report.nanos);
        stats.hits.add(report.hits_and_misses[0]);
        stats.misses.add(report.hits_and_misses[1]);
        if !report.events.is_empty() {
            tally.add_all(&report.events);
        }
        // A request that has ended up blocked on this node is counted when it is served.
        let is_blocked = tally.client.request.blocked.is_some()
            && request.parts.iter().any(|part| part.form.token().is_some());
        if !report.is_counted && !is_blocked {
            tally.end(request, answer);
        }
    }
    report.begin(Detail::Off);
    client.report = report;
}

/// Counts the commands that the scripts of a distributed transaction have written into `report`.
pub(crate) fn count_scripted(state: &State, stats: &WorkerStats, client: &mut Client, report: &Report) {
    let db = client.db;
    Tally::new(state, stats, client, db, &[], 0).add_all(&report.events);
}

/// Limits the report of a distributed transaction's script. If the next command's `args` would make it long, this
/// counts its events now and turns it off, so that further commands are counted as they run.
pub(crate) fn end_if_long(state: &State, stats: &WorkerStats, client: &mut Client, args: Args) {
    if client.report.is_on() && (client.report.events.len() + args.extent()) as u64 >= LARGE_BYTES {
        let report = std::mem::take(&mut client.report);
        count_scripted(state, stats, client, &report);
    }
}

/// Counts the events of a request.
struct Tally<'t> {
    state: &'t State,
    stats: &'t WorkerStats,
    client: &'t mut Client,
    /// The request's database. The client may have selected another since.
    db: usize,
    /// The commands of a transaction that have not been counted yet.
    queue: std::slice::Iter<'t, OwnedArgs>,
    nanos: u64,
    /// Whether the command of the next event has failed.
    has_failed: bool,
    is_refused: bool,
    is_error_counted: bool,
}

impl<'t> Tally<'t> {
    #[inline]
    fn new(
        state: &'t State,
        stats: &'t WorkerStats,
        client: &'t mut Client,
        db: usize,
        queue: &'t [OwnedArgs],
        nanos: u64,
    ) -> Tally<'t> {
        let queue = queue.iter();
        Tally {
            state,
            stats,
            client,
            db,
            queue,
            nanos,
            has_failed: false,
            is_refused: false,
            is_error_counted: false,
        }
    }

    fn add_all(&mut self, mut events: &[u8]) {
        // Each part of a split memcached request has counted the request itself, so these counters may grow by one at
        // most.
        let once = [Count::Requests, Count::CmdFlush].map(|count| self.stats.memcache.of(count));
        let before = once.map(Counter::get);
        while let Ok((event, rest)) = postcard::take_from_bytes(events) {
            self.add(event);
            events = rest;
        }
        for (counter, before) in once.into_iter().zip(before) {
            counter.lower_to(before + 1);
        }
    }

    fn add(&mut self, event: Event) {
        let (state, stats) = (self.state, self.stats);
        match event {
            Event::Took(nanos) => self.nanos = self.nanos.saturating_add(nanos),
            Event::Refused => self.is_refused = true,
            Event::ErrorIsCounted => self.is_error_counted = true,
            Event::Queued { nanos, reply } => {
                if let Some(args) = self.queue.next() {
                    self.call_named(args.as_args(), Cost { nanos, reply });
                }
            }
            Event::QueuedRefused => {
                if let Some(row) = self.queue.next().and_then(|args| table::find(args.as_args()).ok()) {
                    stats.commands[row.id].rejected.add(1);
                }
            }
            Event::Scripted { name, nanos, reply, db, args } => {
                let Some(row) = table::by_name(name.as_bytes()) else { return };
                let args: OwnedArgs = args.into_iter().collect();
                self.count(row, args.as_args(), Cost { nanos, reply });
                record::show_scripted(state, db, row.command, args.as_args());
            }
            Event::ScriptedRefused(name) => {
                if let Some(row) = table::by_name(name.as_bytes()) {
                    stats.commands[row.id].rejected.add(1);
                }
            }
            Event::Held(_) | Event::Unchanged(_) | Event::Left(..) => {}
            Event::Failed => self.has_failed = true,
            Event::Error { start, is_made_up } => state.count_error_in(stats, self.db, start, is_made_up),
            Event::Counted(index, grown) => {
                if let Some(counter) = counter(stats, index) {
                    counter.add(grown);
                }
            }
        }
    }

    fn call_named(&mut self, args: Args, cost: Cost) {
        if let Ok(row) = table::find(args) {
            self.call(row, args, cost);
        }
    }

    /// Counts a command that the client has sent.
    fn call(&mut self, row: &Row, args: Args, cost: Cost) {
        self.count(row, args, cost);
        hot_keys::count(self.state, &self.client.shared, row.command, args, cost);
    }

    fn count(&mut self, row: &Row, args: Args, cost: Cost) {
        let Tally { state, stats, client, .. } = self;
        stats.note_calls(row.id, 1, cost.nanos);
        stats.commands[row.id].failed.add(std::mem::take(&mut self.has_failed).into());
        client.commands += 1;
        record::served(state, stats, &client.shared, row, args, cost);
    }

    /// Counts the request itself.
    fn end(mut self, request: &Forwarded, answer: &[u8]) {
        let Some(first) = request.parts.first() else { return };
        let cost = Cost { nanos: self.nanos, reply: answer.len() };
        let (state, stats) = (self.state, self.stats);
        let joined;
        let args = match first.form {
            Form::Memcached => {
                memcached_errors::count(state, stats, self.db, answer);
                let extent = request.parts.iter().map(|part| part.requests[0].as_args()[0].len()).sum();
                return record::memcached_answered(state, &self.client.shared, extent, cost, || {
                    memcached_words(state, request)
                });
            }
            Form::Transaction => {
                // Commands are left in the queue if the answer came from a record, or from a node that sends no reports.
                let has_run = answer.starts_with(b"*") && !answer.starts_with(b"*-1");
                while has_run && let Some(args) = self.queue.next() {
                    self.call_named(args.as_args(), Cost { nanos: 0, reply: 0 });
                }
                joined = OwnedArgs::from_iter([b"exec".as_slice()]);
                joined.as_args()
            }
            Form::Single | Form::Blocking(_) => {
                let extent = request.parts.iter().map(|part| part.requests[0].as_args().extent()).sum();
                if request.parts.len() > 1
                    && !first.places.is_empty()
                    && (state.monitors.tracks_keys() || record::is_notable(&state.config, extent, cost))
                {
                    joined = join(&request.parts);
                    joined.as_args()
                } else {
                    first.requests[0].as_args()
                }
            }
        };
        let Ok(row) = table::find(args) else { return };
        let error = answer.strip_prefix(b"-");
        if let Some(text) = error
            && !self.is_error_counted
        {
            state.count_error_in(stats, self.db, text, row.command.flags.has(flag::SCRIPT));
        }
        if error.is_some() && self.is_refused {
            stats.commands[row.id].rejected.add(1);
        } else {
            self.has_failed = error.is_some();
            self.call(row, args, cost);
        }
    }
}

/// The request that was split by its keys into `parts`.
pub(crate) fn join(parts: &[Part]) -> OwnedArgs {
    let mut keys: Vec<(usize, Args)> = Vec::new();
    for part in parts {
        let args = part.own_and_common().0.from(1);
        let stride = args.len() / part.places.len().max(1);
        keys.extend(
            part.places.iter().enumerate().map(|(at, place)| (*place, args.from(at * stride).first(stride))),
        );
    }
    keys.cold_sort_by_key(|(place, _)| *place);
    let (own, common) = parts[0].own_and_common();
    own.first(1).iter().chain(keys.iter().flat_map(|(_, args)| args.iter())).chain(common).collect()
}

/// The words of a forwarded memcached request.
fn memcached_words(state: &State, request: &Forwarded) -> OwnedArgs {
    let words = |part: &Part| memcache::words_of_bytes(state, &part.requests[0].as_args()[0]);
    if request.merge != Merge::Items {
        return words(&request.parts[0]);
    }
    let all: Vec<OwnedArgs> = request.parts.iter().map(words).collect();
    let mut keys: Vec<(usize, &[u8])> = Vec::new();
    for (part, words) in request.parts.iter().zip(&all) {
        let words = words.as_args();
        keys.extend(
            part.places.iter().copied().zip(words.from(words.len().saturating_sub(part.places.len()))),
        );
    }
    keys.cold_sort();
    let head = all[0].as_args();
    let head = head.first(head.len().saturating_sub(request.parts[0].places.len()));
    head.iter().chain(keys.into_iter().map(|(_, key)| key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_follows_its_answer() {
        let (mut sent, mut received) = (Report::default(), Report::default());
        let mut answer = b"+OK\r\n".to_vec();
        sent.write(|bytes| answer.extend_from_slice(bytes));
        assert_eq!(answer, b"+OK\r\n");
        sent.begin(Detail::Figures);
        sent.took(1234);
        sent.write(|bytes| answer.extend_from_slice(bytes));
        assert_eq!(received.read(&answer), 5);
        assert!(matches!(postcard::from_bytes(&received.events), Ok(Event::Took(1234))));
        assert_eq!([&b""[..], b"abc", b"\xff\xff\xff\xff"].map(|answer| received.read(answer)), [0, 3, 0]);
    }

    #[test]
    fn what_was_unchanged_adds_up_in_either_form() {
        let mut received = Report::default();
        for (may_be_brief, count, for_ns) in [(true, 2, 1 << 40), (false, 3, 700), (true, 1, 900)] {
            let unchanged = Unchanged { count, for_ns };
            let sent = Report { detail: Detail::Figures, may_be_brief, unchanged, ..Report::default() };
            let mut answer = b":1\r\n".to_vec();
            sent.write(|bytes| answer.extend_from_slice(bytes));
            assert_eq!(received.read(&answer), 4);
        }
        assert!(matches!(received.unchanged(), Unchanged { count: 6, for_ns: 700 }));
    }

    #[test]
    fn a_report_is_brief_only_if_its_figures_fit() {
        for (nanos, hits_and_misses, is_brief) in [
            (u32::MAX.into(), [255, 254], true),
            (1 << 32, [0, 0], false),
            (1, [256, 0], false),
            (1, [0, 256], false),
        ] {
            let sent = Report {
                detail: Detail::Figures,
                may_be_brief: true,
                nanos,
                hits_and_misses,
                ..Report::default()
            };
            let (mut answer, mut received) = (b":1\r\n".to_vec(), Report::default());
            sent.write(|bytes| answer.extend_from_slice(bytes));
            assert_eq!(received.read(&answer), 4);
            let figures = if is_brief { (nanos, hits_and_misses) } else { (0, [0, 0]) };
            assert_eq!(
                ((received.nanos, received.hits_and_misses), received.events.is_empty()),
                (figures, is_brief)
            );
        }
    }
}
