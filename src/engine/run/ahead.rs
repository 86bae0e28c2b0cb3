//! Does the long part of RENAME, MOVE, COPY, DUMP, RESTORE and JSON paths before their commands run, while the worker serves others.
//!
//! The request is called again until that is done. Its command then runs at one instant, like any other, and takes the
//! results. If there are none, as memory is short or the value has changed, it does the work itself.

pub(crate) mod dumping;
pub(crate) mod evaluating;
pub(crate) mod moving;
pub(crate) mod restoring;

use crate::engine::client::Client;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Located};
use crate::engine::parse::is;
use crate::engine::table::Row;
use crate::engine::table::command::Command;
use crate::engine::table::facts::Fact;
use crate::engine::{Single, under_locks};
use crate::memory::Permit;
use crate::state::State;
use crate::state::snapshots::DumpNotice;
use crate::state::sync::ticket::{Hold, Ticket};
use crate::store::db::Dumping;
use evaluating::Evaluating;
use moving::{Move, Moving};
use parking_lot::Mutex;
use restoring::Restoring;
use shoal_protocol::resp::Args;
use std::sync::Arc;

/// The bytes that a slice encodes or copies.
const SLICE_BYTES: usize = 128 << 10;

/// The work that a request has begun.
pub(super) enum Ahead {
    Dumping { dumping: Arc<Mutex<Dumping>>, _notice: DumpNotice },
    Evaluating(Evaluating),
    Moving(Box<Moving>),
    Restoring(Box<Restoring>),
}

/// Why work does not go on at once.
pub(crate) enum Pause {
    /// Others get a turn.
    Turn,
    /// It waits for another thread, another request or the disk.
    Wait(Ticket),
}

impl From<Pause> for Flow {
    fn from(pause: Pause) -> Flow {
        match pause {
            Pause::Turn => Flow::Contended,
            Pause::Wait(ticket) => Flow::Wait(ticket),
        }
    }
}

/// Whether the request of `client` has been admitted before, and works ahead.
pub(in crate::engine) fn has_begun(client: &Client) -> bool {
    client.request.progress.as_ref().is_some_and(|progress| progress.ahead.is_some())
}

/// Runs the next slice of a request, or its command.
#[inline(never)]
pub(in crate::engine) fn call(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    first: Option<Located>,
) -> Flow {
    let pause = match context.client.request.progress.as_mut().and_then(|progress| progress.ahead.as_mut()) {
        Some(Ahead::Evaluating(evaluating)) => evaluating.step(),
        Some(Ahead::Moving(moving)) => moving.step(context.state),
        Some(Ahead::Restoring(restoring)) => restoring.step(context.state, args),
        // Its slices need the lock.
        Some(Ahead::Dumping { .. }) | None => None,
    };
    if let Some(pause) = pause {
        context.stats.steps.add(matches!(pause, Pause::Turn).into());
        return pause.into();
    }
    let flow = under_locks(context, row, args, &Single(first), |context, keys| {
        if row.is(Fact::Dumps) {
            if !dumping::slice(context, keys, &args[1]) {
                return Flow::Contended;
            }
        } else if let Some(paths) = row.command.inspect.paths {
            if !evaluating::prepare(context, keys, row.command, paths, args) {
                return Flow::Contended;
            }
        } else if !has_begun(context.client)
            && let Some(ahead) = plan(keys, row.command, args)
        {
            context.client.request.progress.get_or_insert_default().ahead = Some(ahead);
            // Writes that have waited for the previous request of a pipeline go first.
            let last = context.state.snapshots.delayed_writes.lock().last().map(Hold::ticket);
            return last.map_or(Flow::Contended, |ticket| Flow::Wait(ticket.within(moving::RENEWAL)));
        }
        super::command(context, row, args, keys);
        Flow::Next
    });
    if flow == Flow::Next {
        context.client.request.progress = None;
    }
    flow
}

/// The work for a request, if that is long and the command will need it.
fn plan(keys: &Keys, command: &Command, args: Args) -> Option<Ahead> {
    let state = keys.state();
    let entry = keys.peek(&args[1]);
    let is_sent = |db| keys.held().iter().flat_map(|(_, own)| &own.replication).any(|own| own.copies(db));
    if command.is(Fact::Restores) {
        if entry.is_some() && !says_replace(args.from(4)) {
            return None;
        }
        return Restoring::plan(state, &args[3], is_sent(keys.db)).map(Box::new).map(Ahead::Restoring);
    }
    let entry = entry.filter(|entry| moving::is_large(entry))?;
    let request = Move::of(state, keys.db, command, args)?;
    let (_, target) = keys.held().iter().find(|(number, _)| *number == request.target)?;
    if request.is_refused_by(target, keys.due_ms) {
        return None;
    }
    let mut wants = request.wants;
    wants.encoded &= is_sent(request.db);
    Moving::plan(state, keys.db, entry, wants).map(Box::new).map(Ahead::Moving)
}

fn says_replace(options: Args) -> bool {
    options.iter().any(|option| is(option, "replace"))
}

/// Memory for two more copies of a value of `bytes`. It is granted only if the command will still get what it needs
/// itself.
fn grant(state: &State, bytes: usize) -> Option<Permit> {
    drop(Permit::of(bytes * (4 + state.copies_of_a_change()))?);
    Permit::of(2 * bytes)
}
