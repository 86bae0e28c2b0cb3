//! Keeps requests that may be slow away from the workers on which connections have gathered (`state/cluster/gathering.rs`).

use crate::engine::context::RequestContext;
use crate::engine::place::distributed::runs_script;
use crate::engine::table::command::{Group, flag};
use crate::engine::table::{self, Row};
use crate::state::cluster::gathering::Doubt;
use crate::store::hasher::hash;
use shoal_protocol::resp::Args;

/// A longer request may be slow whatever its command, and so may one with more arguments.
const MAX_BYTES: usize = 1 << 20;
const MAX_ARGS: usize = 10_000;

/// Whether a connection's requests are checked for being slow, and what the checks have found.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Screening {
    #[default]
    Off,
    /// It is on a host: a worker on which connections have gathered.
    AtHost,
    /// Its next request may be slow, so the connection has to leave the host first.
    TurnedAway,
    /// It is on a worker that is not a host. The value is the worst doubt about its latest requests.
    Apart(Option<Doubt>),
}

/// Whether a request may run on this worker. If not, its connection has to move.
#[inline(never)]
pub(crate) fn admits(context: &mut RequestContext, row: Option<&'static Row>, args: Args) -> bool {
    let Some(doubt) = row.or_else(|| table::find(args).ok()).and_then(|row| doubt(context, row, args)) else {
        return true;
    };
    let screening = &mut context.client.screening;
    match screening {
        Screening::Off | Screening::Apart(Some(Doubt::Slow)) => {}
        Screening::Apart(worst) => *worst = Some(doubt),
        Screening::AtHost | Screening::TurnedAway => *screening = Screening::TurnedAway,
    }
    *screening != Screening::TurnedAway
}

/// Why a request may be slow; `None` if it is expected to be quick.
fn doubt(context: &RequestContext, row: &Row, args: Args) -> Option<Doubt> {
    let command = row.command;
    if args.extent() > MAX_BYTES || args.len() > MAX_ARGS {
        return Some(Doubt::Slow);
    }
    let is_quick = command.flags.has(flag::FAST) || command.group == Group::String && row.only_key > 0;
    // A request that has begun stays where it is.
    if is_quick || context.client.request.progress.is_some() {
        return None;
    }
    if command.flags.has(flag::ADMIN) || table::is_whole(command) {
        return Some(Doubt::Slow);
    }
    let script = runs_script(command).then(|| hash(&args[1]));
    context.state.cluster.gathering.habits.doubt(row.id, script, context.clock.unix_ms)
}
