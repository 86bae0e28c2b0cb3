//! What requests do with their keys, as far as warm mode (`state/warm.rs`) needs to know.

use super::command::{Command, flag};
use super::needs::other_database;
use super::parse::is;
use super::spec::{self, Usage};
use crate::state::warm::Access;
use shoal_protocol::resp::Args;

/// Visits the keys of a request in database `db`, each with its database. The keys of a script count as read: its commands
/// say what they change.
pub(crate) fn visit_keys(
    db: usize,
    command: &Command,
    args: Args,
    mut visit: impl FnMut(usize, &[u8], Access),
) {
    // MIGRATE reads and removes its keys by other commands.
    if command.name == "migrate" {
        return;
    }
    let writes = command.flags.has(flag::WRITE) && !command.flags.has(flag::SCRIPT);
    spec::visit(command, args, &mut |at, usage| {
        // XREADGROUP calls its keys read-only, as in Redis.
        let access = if !writes || usage.contains(&Usage::RO) && command.name != "xreadgroup" {
            Access::Read
        } else if replaces(command, args) {
            Access::Replace
        } else {
            Access::Update
        };
        args.get(at).into_iter().for_each(|key| visit(db, key, access));
    });
    if let Some((other, key)) = other_database(command, args) {
        visit(other, key, Access::Update);
    }
}

/// Whether a request is one of the common writes that need no old value. Even DEL needs it, for its reply.
fn replaces(command: &Command, args: Args) -> bool {
    match command.name {
        "set" => {
            args.len() == 3
                || args.len() == 5 && ["ex", "px", "exat", "pxat"].iter().any(|word| is(&args[3], word))
        }
        name => matches!(name, "setex" | "psetex" | "mset"),
    }
}
