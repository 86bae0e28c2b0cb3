//! Runs many short stages of a pipeline (`stages.rs`) as one distributed transaction. That keeps their order, and takes the round trips
//! of one. If it fails, nothing was done, and the stages run one by one for a while.

use super::overlaps::Overlaps;
use super::pending::split::split_by_key;
use super::{multiget, network, stages};
use crate::engine::client::Client;
use crate::engine::memcache;
use crate::engine::place::distributed::{RequestKind, count_strays, runs_script};
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target};
use crate::engine::place::order;
use crate::engine::record::report;
use crate::engine::table::command::{Merge, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, Row};
use crate::state::State;
use crate::transaction::coordinator::{Combined, Coordinator, Outcome};
use crate::worker::Worker;
use shoal_protocol::resp::{Args, OwnedArgs};
use std::ops::Range;
use std::rc::Rc;

/// A longer stage is cheaper by itself.
const MAX_STAGE_LEN: usize = 32;
/// Maximum number of commands in a combined transaction.
const MAX_COMMANDS: usize = 768;
/// A script with undeclared keys counts as so many more, as all keys stay locked during its round trips.
const COMMANDS_PER_STRAY: usize = 15;
/// Maximum size of the commands in a combined transaction.
const MAX_BYTES: usize = 512 << 10;

/// The attempts to combine requests of one batch that have failed.
#[derive(Default)]
pub(super) struct Setbacks {
    /// The places of the last one's requests, and the version of the map before the first one.
    places: Range<usize>,
    version: u64,
    /// How many of those requests run alone in any case. It doubles, so that a batch wastes few attempts.
    alone: usize,
}

impl Setbacks {
    pub(super) fn add(&mut self, places: Range<usize>, version: u64) {
        let version = if self.alone == 0 { version } else { self.version };
        *self = Setbacks { places, version, alone: self.alone.saturating_mul(2).max(1) };
    }

    /// Whether another attempt may begin at `place`. Under a new map it is worth some, as a failover may have been the cause.
    pub(super) fn allow(&self, place: usize, version: u64) -> bool {
        place >= self.places.end || (version != self.version && place - self.places.start >= self.alone)
    }
}

/// How many of the first `requests` should be combined, if any. The first one begins a stage, and has index `place` in its
/// batch.
pub(super) fn count(state: &State, client: &Client, requests: &[Forwarded], place: usize) -> Option<usize> {
    let first = &requests[0];
    // The messages of a transaction are released together, so no PUBLISH may lie between them.
    let has_no_steps = !client.has_steps_after(place);
    if first.caller.script_oom || (state.are_events_heard() && !has_no_steps) {
        return None;
    }
    // Only the release says where messages stand among events. Without it, the event of a later write to a key could come first.
    let may_publish = has_no_steps && !state.are_events_heard();
    let mut overlaps = Overlaps::new(state, &first.caller);
    let (mut taken, mut seen) = (Size::default(), Size::default());
    while taken.requests < requests.len() {
        let rest = &requests[taken.requests..];
        let stage = &rest[..stages::first_len(&rest[..rest.len().min(MAX_STAGE_LEN + 1)], false)];
        let joins = |request: &Forwarded| {
            is_like(state, first, request) && seen.add(state, request, may_publish, &mut overlaps)
        };
        // All answers arrive at once.
        let is_full = !first.is_counted && client.pipeline.is_filled_by(taken.requests);
        if is_full || stage.len() > MAX_STAGE_LEN || !stage.iter().all(joins) {
            break;
        }
        seen.round_trips += 1 + usize::from(stages::needs_transaction(&stage[0]));
        taken = seen;
    }
    let is_worthwhile =
        taken.round_trips >= taken.min_round_trips() && (taken.requests > 1 || stages::is_wide_change(first));
    is_worthwhile.then_some(taken.requests)
}

/// What some requests add up to.
#[derive(Clone, Copy, Default)]
struct Size {
    requests: usize,
    commands: usize,
    bytes: usize,
    round_trips: usize,
    has_change: bool,
    has_script: bool,
    /// Whether keys may be copied to the coordinator. That counts as a use of them, and is done ahead.
    may_copy: bool,
    /// Whether any tells how its key was used.
    introspects: bool,
}

impl Size {
    /// The requests are combined if their stages would take at least so many round trips.
    fn min_round_trips(&self) -> usize {
        match self {
            Size { has_script: true, .. } => 4,
            Size { has_change: true, .. } => 2,
            _ => 3,
        }
    }

    /// Adds the next `request`; false if it cannot be combined with the earlier ones.
    fn add(
        &mut self,
        state: &State,
        request: &Forwarded,
        may_publish: bool,
        overlaps: &mut Overlaps,
    ) -> bool {
        self.requests += 1;
        self.has_change |= !request.grouping.is_read;
        let mut fits = true;
        if request.is_memcached() {
            for part in &request.parts {
                self.commands += part.places.len().max(1);
                self.bytes += part.requests[0].as_args().extent();
            }
            fits = memcache::is_combinable(state) && overlaps.add_items(&request.parts);
        } else {
            let is_queued = request.parts.iter().any(|part| part.form == Form::Transaction)
                || request.distributed.as_ref().is_some_and(|it| it.kind == RequestKind::Transaction);
            for args in commands_of(request) {
                let Ok(row) = table::find(args) else { return false };
                fits &= order::is_combinable(state, row, args, is_queued)
                    && (may_publish || !row.command.flags.any(flag::PUBSUB | flag::SCRIPT));
                self.has_script |= runs_script(row.command);
                self.may_copy |=
                    runs_script(row.command) || (row.only_key == 0 && row.command.spread == Spread::Together);
                self.introspects |= row.command.is(Fact::Introspects);
                self.commands += 1;
                self.bytes += args.extent();
            }
            let strays = request.distributed.as_ref().map_or(0, |it| count_strays(state, &it.requests));
            self.commands += COMMANDS_PER_STRAY * strays;
            fits = fits && overlaps.add(commands_of(request));
        }
        fits && !(self.may_copy && self.introspects)
            && self.commands <= MAX_COMMANDS
            && self.bytes <= MAX_BYTES
    }
}

/// Whether `request` may run with the settings of the `first`, and without its own way of being sent.
fn is_like(state: &State, first: &Forwarded, request: &Forwarded) -> bool {
    let is_on_keys = |part: &Part| matches!(part.target, Target::Partition(_)) && part.form.token().is_none();
    request.caller.is_like(&first.caller)
        && request.caller.tracker.is_some() == first.caller.tracker.is_some()
        && (request.is_counted == first.is_counted || request.is_memcached())
        && request.caller.watch.is_none()
        && request.merge != Merge::MoreItems
        && request.parts.iter().all(is_on_keys)
        // Monitors have been shown all requests but the distributed ones.
        && request.distributed.as_ref().is_none_or(|it| !it.watches() && !state.monitors.any())
}

/// The outcomes of a combined transaction.
pub(super) struct Answers(std::vec::IntoIter<Outcome>);

/// Runs `requests` that [`count`] has accepted; `None` if nothing was done.
pub(super) async fn run(worker: &Rc<Worker>, client: &mut Client, requests: &[Forwarded]) -> Option<Answers> {
    let (state, first) = (&*worker.state, &requests[0]);
    let mut combined = Combined::new(requests.len(), Overlaps::new(state, &first.caller).matter());
    for request in requests {
        add(state, &mut combined, request)?;
    }
    let mut coordinator = Coordinator::new(&network::of(worker), client, first.caller.clone());
    coordinator.is_counted = first.is_counted && !first.is_memcached();
    let outcomes = coordinator.run_combined(combined).await?;
    // A read of memcached may give its item a version, and takes a write lock for that.
    let may_repeat =
        matches!(outcomes[0], Outcome::Unknown) && requests.iter().all(|request| request.grouping.is_read);
    (!may_repeat).then(|| Answers(outcomes.into_iter()))
}

/// Adds `request` as its client has sent it, or key by key if it is of memcached.
fn add(state: &State, combined: &mut Combined, request: &Forwarded) -> Option<()> {
    let with_row = |args: OwnedArgs| Some((table::find(args.as_args()).ok()?, args));
    let mut add_single = |command: (&'static Row, OwnedArgs)| combined.push(RequestKind::Single, [command]);
    match (&request.distributed, &*request.parts) {
        (Some(distributed), _) => combined.push(distributed.kind, distributed.requests.iter().cloned()),
        (_, [only]) if only.form == Form::Transaction => {
            let queue: Option<Vec<_>> = only.requests.iter().cloned().map(with_row).collect();
            combined.push(RequestKind::Transaction, queue?);
        }
        (_, [only]) if only.places.is_empty() && only.form == Form::Memcached => {
            add_single(memcache::as_command(state, only)?);
        }
        (_, [only]) if only.places.is_empty() => add_single(with_row(only.requests[0].clone())?),
        _ if request.is_memcached() => {
            for part in by_key(request) {
                add_single(memcache::as_command(state, &part)?);
            }
        }
        (_, parts) => add_single(with_row(report::join(parts))?),
    }
    Some(())
}

/// The parts for the single keys of memcached's `get` or `gat`, in their order.
pub(super) fn by_key(request: &Forwarded) -> Vec<Part> {
    let mut parts = Vec::from_iter(request.parts.iter().flat_map(|part| split_by_key(request, part)));
    parts.sort_unstable_by_key(|part| part.places[0]);
    parts
}

impl Answers {
    /// The answer to the next `request`, whose report `client` gets; `None` if its outcome is unknown.
    pub(super) fn take(&mut self, client: &mut Client, request: &Forwarded) -> Option<Vec<u8>> {
        let mut next = || if let Outcome::Answered(reply) = self.0.next()? { Some(reply) } else { None };
        if !request.is_memcached() {
            client.report.is_counted = true;
            return next();
        }
        let mut next = || memcache::answer_in(next()?, &mut client.report);
        if request.parts[0].places.is_empty() {
            return next();
        }
        let parts = by_key(request);
        let answers = Vec::from_iter(parts.iter().map(|_| next()));
        Some(multiget::merge(&parts, &answers.into_iter().collect::<Option<Vec<_>>>()?))
    }
}

fn commands_of(request: &Forwarded) -> impl Iterator<Item = Args<'_>> {
    let distributed =
        request.distributed.iter().flat_map(|distributed| &distributed.requests).map(|(_, args)| args);
    request.parts.iter().flat_map(|part| &part.requests).chain(distributed).map(|args| args.as_args())
}
