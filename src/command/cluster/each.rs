//! CLUSTER EACH: runs a command that concerns a single node on every node. `broadcast/survey.rs` asks them.

use super::view::View;
use crate::cluster::gateways;
use crate::cluster::metadata::Member;
use crate::command::server::persistence;
use crate::engine::admit::{permission, users};
use crate::engine::client::job::{BackgroundJob, Survey};
use crate::engine::error::CmdError;
use crate::engine::table::Row;
use crate::engine::table::command::{Cx, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, rename};
use crate::ordered::ColdSort;
use shoal_protocol::resp::{Args, OwnedArgs};

/// CLUSTER EACH command [arg ...]
pub(super) fn each(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let renamed = rename::resolve_for(cx.state, &cx.client.caller, args.from(2))?;
    let request = renamed.unwrap_or_else(|| OwnedArgs::from(args.from(2)));
    let row = table::find(request.as_args())?;
    permission::admit_waiting(cx.state, cx.client, row, request.as_args())?;
    check(row, request.as_args())?;
    // The nodes run it without knowing how the client has logged in, and CONFIG GET has secrets.
    if row.command.flags.has(flag::ADMIN) {
        users::may_change(cx.client)?;
    }
    survey(cx, args, Survey::Command(request))
}

/// Fails unless all nodes may run a request side by side.
fn check(row: &Row, args: Args) -> Result<(), CmdError> {
    if let Some(refusal) = (row.command.inspect.refusal_on_each)(args) {
        return Err(CmdError::new(refusal));
    }
    if row.is(Fact::RunsOnEach) {
        return Ok(());
    }
    let spell = |row: &Row| row.command.name.replace('|', " ").to_ascii_uppercase();
    let mut allowed: Vec<String> =
        table::all().filter(|row| row.command.is(Fact::RunsOnEach)).map(spell).collect();
    allowed.cold_sort();
    Err(CmdError::with(format!("ERR CLUSTER EACH does not run {}, only {}", spell(row), allowed.join(", "))))
}

/// Makes the client wait while all nodes are asked.
pub(crate) fn survey(cx: &mut Cx, args: Args, survey: Survey) -> Result<(), CmdError> {
    let cluster = &cx.state.cluster;
    let listed = cluster.map().members.get(&cluster.me()).map(Member::address);
    let own = listed.unwrap_or_else(|| View::of(cx).own_address());
    let own = if cluster.is_gateway() { gateways::name_of(&own) } else { own };
    persistence::leave_to_task(cx, args, BackgroundJob::Survey(survey, own))
}
