//! Finds the keys that a script reads and changes.
//!
//! They are parsed back from its commands, so that a script which has nothing to wait for pays nothing for them.

use super::script::{Line, Script};
use crate::engine::table;
use crate::engine::table::command::Databases;
use crate::engine::table::spec::{self, Usage};
use shoal_protocol::resp::{Args, Limits, RequestParser};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// Visits the keys of `script`, each with its database. False if it may use any other key of its partition, too.
pub(super) fn visit(script: &Script, each: &mut dyn FnMut(usize, &[u8], Access)) -> bool {
    let limits = Limits { max_bulk: script.bytes.len(), ..Limits::default() };
    let mut parser = RequestParser::new();
    for line in &script.lines {
        let Line::Command(db, place) = line else { return false };
        let bytes = &script.bytes[place.clone()];
        let Ok(Some(_)) = parser.parse(bytes, &limits) else { return false };
        if !visit_command(*db, parser.args(bytes), each) {
            return false;
        }
    }
    !script.refiles
}

fn visit_command(db: usize, args: Args, each: &mut dyn FnMut(usize, &[u8], Access)) -> bool {
    let Ok(command) = table::find(args).map(|row| row.command) else { return false };
    let is_open = command.keys.is_empty() || command.keys.iter().any(|spec| spec.is_open(args));
    if is_open || command.databases == Databases::All {
        return false;
    }
    let target = command.named_databases(args, usize::MAX).last().map_or(db, |(_, target)| *target);
    spec::visit(command, args, &mut |at, usage| {
        if usage.contains(&Usage::RO) {
            each(db, &args[at], Access::Read);
            return;
        }
        // MOVE changes its key in both databases, but COPY overwrites only in the target.
        if target != db && !usage.contains(&Usage::OW) {
            each(db, &args[at], Access::Write);
        }
        each(target, &args[at], Access::Write);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_with_their_database_and_access() {
        for (commands, expected) in [
            ("SET a b PXAT 1; XGROUP DESTROY c d", Some("Write 1 a, Write 1 c")),
            ("ITEM.RESTORE a REPLACE b", Some("Write 1 a")),
            ("SMOVE a b c", Some("Write 1 a, Write 1 b")),
            ("MOVE a 2", Some("Write 1 a, Write 2 a")),
            ("COPY a b DB 2", Some("Read 1 a, Write 2 b")),
            ("SORT a BY w* STORE b", None),
            ("UNHEARD a", None),
        ] {
            let mut found = Vec::new();
            let is_all = visit(&Script::of(1, commands), &mut |db, key, access| {
                found.push(format!("{access:?} {db} {}", key.escape_ascii()));
            });
            assert_eq!(is_all.then(|| found.join(", ")).as_deref(), expected, "{commands}");
        }
    }
}
