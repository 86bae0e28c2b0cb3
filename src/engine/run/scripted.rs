//! Requests that run scripts, on all workers at once.
//!
//! A script locks the partitions of its declared keys, but may turn out to need others, and two scripts that waited for
//! each other's would wait for ever. So only the one that has the script lock waits. Any other runs undoably, and starts again
//! if it strays: once it has the script lock or, in a cluster, as a distributed transaction. There no script takes the script lock
//! beforehand, as no node has all keys.

use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Located, Stray};
use crate::engine::place;
use crate::engine::place::distributed::{Distributed, runs_script};
use crate::engine::table::Row;
use crate::engine::{Single, under_locks};
use crate::state::State;
use crate::state::scripts::Scripts;
use shoal_protocol::resp::Args;

/// How a request with [`flag::SCRIPT`](crate::engine::table::command::flag::SCRIPT) runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// With the script lock.
    WithLock,
    /// Without it.
    Undoably,
}

/// Runs a script or a function, or a command that manages these.
#[inline(never)]
pub(in crate::engine) fn call(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    known: Option<Located>,
) -> Flow {
    if context.pause.is_none() {
        return Flow::OnStack;
    }
    let state = context.state;
    let runs = runs_script(row.command);
    let is_in_cluster = runs && state.cluster.is_on();
    let script_lock = if is_in_cluster { None } else { state.scripts.try_lock() };
    let way = match script_lock {
        Some(_) => Way::WithLock,
        None if is_in_cluster || runs && may_do_without_script_lock(state, &args[1]) => Way::Undoably,
        None => return Flow::Contended,
    };
    under_locks(context, row, args, &Single(known), |context, keys| run(context, row, args, keys, way))
}

/// Whether a node outside a cluster tries a script without the script lock. `called` is its source, digest or function name.
/// It does not if the script has strayed before, or if there are monitors, which would see interleaved and undone
/// commands.
fn may_do_without_script_lock(state: &State, called: &[u8]) -> bool {
    !state.monitors.any() && !state.scripts.has_strayed(Scripts::fingerprint(called))
}

/// Runs a request whose partitions are locked.
#[inline]
fn run<'s>(
    context: &mut RequestContext<'s, '_>,
    row: &'static Row,
    args: Args,
    keys: &mut Keys<'s>,
    way: Way,
) -> Flow {
    if keys.held().iter().any(|(_, partition)| partition.is_paused) {
        return Flow::Contended;
    }
    // An earlier script may have set keys to expire after the batch's clock reading.
    context.clock.look();
    keys.set_time(context.clock.unix_ms);
    let is_in_cluster = context.state.cluster.is_on();
    if way == Way::WithLock && !(is_in_cluster && runs_script(row.command)) {
        run_once(context, row, args, keys);
        return Flow::Next;
    }
    match undoably(context, keys, way, |context, keys| run_once(context, row, args, keys)) {
        Ok(()) => keys.order_messages_by(context.client.db, row.command, args),
        Err(Stray::Partition) if is_in_cluster => place::strayed(context, Distributed::single(row, args)),
        Err(_) if is_in_cluster => return Flow::Contended,
        Err(_) => {
            context.state.scripts.note_stray(Scripts::fingerprint(&args[1]));
            return Flow::Contended;
        }
    }
    Flow::Next
}

#[inline(never)]
fn run_once<'s>(context: &mut RequestContext<'s, '_>, row: &'static Row, args: Args, keys: &mut Keys<'s>) {
    super::command(context, row, args, keys);
}

/// Calls `run`, which runs scripts. If they stray, everything is undone.
pub(super) fn undoably<'s>(
    context: &mut RequestContext<'s, '_>,
    keys: &mut Keys<'s>,
    way: Way,
    run: impl FnOnce(&mut RequestContext<'s, '_>, &mut Keys<'s>),
) -> Result<(), Stray> {
    let mark = context.out.mark();
    keys.begin_undoable(context.client.known());
    if way == Way::WithLock {
        keys.note_script_lock();
    }
    run(context, keys);
    keys.end_undoable().inspect_err(|_| context.out.truncate(mark))
}
