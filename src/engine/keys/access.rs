//! What requests do with their keys, as far as warm mode (`state/warm.rs`) needs to know.

use crate::engine::table::command::{Command, Group, flag};
use crate::engine::table::facts::{Edit, Fact};
use crate::engine::table::needs::other_database;
use crate::engine::table::spec::{self, Usage};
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
    if command.is(Fact::Transfers) || command.is(Fact::Peeks) {
        return;
    }
    let writes = command.flags.has(flag::WRITE) && !command.flags.has(flag::SCRIPT);
    spec::visit(command, args, &mut |at, usage| {
        let access = if !writes || usage.contains(&Usage::RO) && !command.is(Fact::ChangesReadKeys) {
            if command.may_change() || command.is(Fact::Watches) { Access::Source } else { Access::Read }
        } else if only_deletes(command) {
            Access::Delete
        } else if (command.inspect.replaces)(args) {
            Access::Replace
        } else {
            Access::Update
        };
        if let Some(key) = args.get(at) {
            visit(db, key, access);
        }
    });
    if let Some((other, key)) = other_database(command, args) {
        visit(other, key, Access::Update);
    }
}

/// Whether a command deletes its keys whatever they hold, and returns nothing of them.
pub(super) fn only_deletes(command: &Command) -> bool {
    command.keys == spec::DELETE_ALL
}

/// Whether a Redis that runs this request changes its one key just as Shoal has.
pub(crate) fn is_repeatable(command: &Command, args: Args) -> bool {
    let is_in_place = match command.group {
        Group::List | Group::Hash | Group::Set | Group::SortedSet | Group::Geo | Group::Stream => true,
        Group::Json | Group::Bloom => true,
        _ => matches!(command.edit, Edit::Append | Edit::Bytes | Edit::Bit | Edit::BitFields),
    };
    let mut keys = 0;
    spec::visit(command, args, &mut |_, _| keys += 1);
    is_in_place
        && keys == 1
        && !command.flags.has(flag::BY_RESULT)
        && !command.tips.contains(&"nondeterministic_output")
}
