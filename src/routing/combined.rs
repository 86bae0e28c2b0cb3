//! Runs many short stages of a pipeline (`engine/place/stages.rs`) as one distributed transaction. That keeps their order, and takes
//! the round trips of one. If it fails, nothing was done, and the stages run one by one for a while.

use super::network;
use super::pending::as_distributed;
use crate::engine::client::{Client, Requester};
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Form, Forwarded};
use crate::engine::place::stages::{self, Overlaps};
use crate::engine::record::report;
use crate::engine::table;
use crate::engine::table::command::flag;
use crate::state::State;
use crate::transaction::coordinator::{Coordinator, Outcome};
use crate::worker::Worker;
use shoal_protocol::resp::Args;
use std::ops::Range;
use std::rc::Rc;

/// Stages are combined if running them one by one would cost at least this many waves.
const MIN_WAVES: usize = 8;
/// The cost of a distributed transaction, in waves.
const WAVES_PER_TRANSACTION: usize = 3;
/// Maximum number of commands in a combined transaction.
const MAX_COMMANDS: usize = 768;
/// A script with undeclared keys counts as so many more, as all keys stay locked during its round trips.
const COMMANDS_PER_STRAY: usize = 15;
/// Maximum size of the commands in a combined transaction.
const MAX_BYTES: usize = 512 << 10;

/// The attempts to combine requests of one batch that have failed.
#[derive(Default)]
pub(super) struct Setbacks {
    /// The places of the last one's requests, and the version of the map before it.
    places: Range<usize>,
    version: u64,
    /// How many of those requests run alone in any case. It doubles, so that a batch wastes few attempts.
    alone: usize,
}

impl Setbacks {
    pub(super) fn add(&mut self, places: Range<usize>, version: u64) {
        *self = Setbacks { places, version, alone: self.alone.saturating_mul(2).max(1) };
    }

    /// Whether another attempt may begin at `place`. Under a new map it is worth one, as a failover may have been the cause.
    pub(super) fn allow(&self, place: usize, version: u64) -> bool {
        place >= self.places.end || (version != self.version && place - self.places.start >= self.alone)
    }
}

/// How many of the first `requests` should be combined, if any. The first one begins a stage, and has index `place` in its
/// batch.
pub(super) fn count(state: &State, client: &Client, requests: &[Forwarded], place: usize) -> Option<usize> {
    let caller = &requests[0].caller;
    let is_combinable = criterion(state, client, caller, place)?;
    let mut overlaps = Overlaps::new(state, caller);
    let mut len = 0;
    let mut waves = 0;
    let mut commands = 0;
    let mut bytes = 0;
    for stage in stages::split(requests) {
        if stage.len() > stages::MAX_REQUESTS || !stage.iter().all(&is_combinable) {
            break;
        }
        if !stage.iter().all(|request| overlaps.add(commands_of(request))) {
            break;
        }
        let strays =
            stage.iter().filter_map(|request| Some(request.distributed.as_ref()?.count_strays(state)));
        commands += COMMANDS_PER_STRAY * strays.sum::<usize>();
        for args in stage.iter().flat_map(commands_of) {
            commands += 1;
            bytes += args.extent();
        }
        if commands > MAX_COMMANDS || bytes > MAX_BYTES {
            break;
        }
        len += stage.len();
        waves += stage
            .chunk_by(|one, next| one.wave == next.wave)
            .filter(|wave| wave[0].distributed.is_none())
            .count();
        waves += WAVES_PER_TRANSACTION * stage.iter().filter(|request| request.distributed.is_some()).count();
    }
    (waves >= MIN_WAVES).then_some(len)
}

/// How many of the first `reads`, which are to be repeated, may share a transaction. The first one has index `place` in its batch.
pub(super) fn count_reads<'r>(
    state: &State,
    client: &Client,
    reads: impl Iterator<Item = &'r Forwarded>,
    place: usize,
) -> usize {
    let mut reads = reads.peekable();
    let Some(caller) = reads.peek().map(|first| &first.caller) else { return 0 };
    let Some(is_combinable) = criterion(state, client, caller, place) else { return 0 };
    let (mut overlaps, mut bytes) = (Overlaps::new(state, caller), 0);
    let fits = |request: &&Forwarded| {
        bytes += commands_of(request).map(|args| args.extent()).sum::<usize>();
        bytes <= MAX_BYTES && is_combinable(request) && overlaps.add(commands_of(request))
    };
    reads.take_while(fits).count()
}

/// Tells which requests may share a transaction with that of `caller` at `place`; `None` if none may.
fn criterion(
    state: &State,
    client: &Client,
    caller: &Requester,
    place: usize,
) -> Option<impl Fn(&Forwarded) -> bool> {
    // The messages of a transaction are released together, so no PUBLISH may lie between them.
    let may_publish = !client.has_steps_after(place);
    if !stages::may_combine(state, caller) || (state.are_events_heard() && !may_publish) {
        return None;
    }
    // Only the release says where messages stand among events. Without it, the event of a later write to a key could come first.
    let may_publish = may_publish && !state.are_events_heard();
    let fits = move |args: Args| {
        table::find(args).is_ok_and(|row| {
            stages::is_combinable(state, row, args)
                && (may_publish || !row.command.flags.any(flag::PUBSUB | flag::SCRIPT))
        })
    };
    Some(move |request: &Forwarded| {
        let is_whole = request.parts.iter().all(|part| matches!(part.form, Form::Single | Form::Transaction));
        let is_unwatched = request.caller.watch.is_none()
            && request.distributed.as_ref().is_none_or(|distributed| !distributed.watches());
        request.is_counted
            && request.caller.is_like(caller)
            && request.caller.tracker.is_some() == caller.tracker.is_some()
            && is_whole
            && is_unwatched
            && commands_of(request).all(fits)
    })
}

/// Runs `requests` that [`count`] or [`count_reads`] has accepted, and returns their outcomes; `None` if nothing was done.
pub(super) async fn run(
    worker: &Rc<Worker>,
    client: &mut Client,
    requests: &[&Forwarded],
) -> Option<Vec<Outcome>> {
    let joined = Vec::from_iter(requests.iter().map(|request| join(request)));
    let whole = requests
        .iter()
        .zip(&joined)
        .map(|(request, joined)| request.distributed.as_deref().or(joined.as_ref()));
    let whole: Vec<&Distributed> = whole.collect::<Option<_>>()?;
    Coordinator::new(&network::of(worker), client, requests[0].caller.clone()).run_combined(&whole).await
}

/// Rebuilds the client's request from the parts of `request`; `None` if it has no parts or cannot be distributed.
fn join(request: &Forwarded) -> Option<Distributed> {
    let first = request.parts.first()?;
    if first.places.is_empty() {
        return as_distributed(first);
    }
    let args = report::join(&request.parts);
    Some(Distributed::single(table::find(args.as_args()).ok()?, args.as_args()))
}

fn commands_of(request: &Forwarded) -> impl Iterator<Item = Args<'_>> {
    let distributed =
        request.distributed.iter().flat_map(|distributed| &distributed.requests).map(|(_, args)| args);
    request.parts.iter().flat_map(|part| &part.requests).chain(distributed).map(|args| args.as_args())
}
