//! Commands on keys of any type: removing, counting, renaming, copying, moving.

pub(crate) mod bigkeys;
pub(crate) mod database;
pub(crate) mod dump;
pub(crate) mod expire;
pub(crate) mod object;
pub(crate) mod sort;
mod upstream;

use crate::config::{id, notify};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is, operand};
use crate::engine::table::command::{
    Command, Cx, Databases, Flags, Group, Merge, Spread, category, command, flag, flags,
};
use crate::engine::table::facts::{Fact, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::store::db::Ready;
use crate::store::partial::{Extent, Part};
use shoal_protocol::resp::Args;

const READ: Flags = flags([flag::READONLY, flag::FAST]);
const WRITE: Flags = flags([flag::WRITE, flag::FAST]);
const SUMMED: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];

/// Without REPLACE, COPY needs its source only if the destination is missing.
const COPIES: Inspect = Inspect::using(|args, _| {
    Part::of(if parse::has_option(args.from(3), &["replace"]) { Extent::Whole } else { Extent::Undecided })
});

/// The family's rows.
pub(crate) const COMMANDS: &[Command] = &[
    row("copy", -3, copy).inspect(&COPIES).fact(Fact::Moves)
        .flags(flags([flag::WRITE, flag::DENYOOM]))
        .keys(spec::COPY)
        .databases(Databases::Behind("db", 4))
        .complexity("O(N)")
        .doc(
            "6.2.0",
            "source destination [DB destination-db] [REPLACE]",
            "Copies the value of a key to a new key.",
        ),
    row("del", -2, del).fact(Fact::FitsItems)
        .spread(Spread::Keys(1, Merge::Sum))
        .flags(flag::WRITE)
        .keys(spec::DELETE_ALL)
        .tips(SUMMED)
        .complexity("O(N)")
        .doc("1.0.0", "key [key ...]", "Deletes one or more keys."),
    row("exists", -2, exists).fact(Fact::FitsItems)
        .spread(Spread::Keys(1, Merge::Sum))
        .flags(READ)
        .keys(spec::READ_META_ALL)
        .tips(SUMMED)
        .complexity("O(N)")
        .history(&[("3.0.3", "Accepts multiple `key` arguments.")])
        .doc("1.0.0", "key [key ...]", "Determines whether one or more keys exist."),
    row("move", 3, move_).inspect(&Inspect::ASKING).fact(Fact::Moves).spread(Spread::Together).flags(WRITE).keys(spec::ACCESS_UPDATE).databases(Databases::At(&[2])).doc(
        "1.0.0",
        "key db",
        "Moves a key to another database.",
    ),
    row("rename", 3, rename).fact(Fact::Moves).exports(ForFollowers::Rename).spread(Spread::Together).flags(flag::WRITE).keys(spec::RENAME).doc(
        "1.0.0",
        "key newkey",
        "Renames a key and overwrites the destination.",
    ),
    row("renamenx", 3, renamenx).inspect(&Inspect::ASKING).fact(Fact::Moves).exports(ForFollowers::Rename)
        .spread(Spread::Together)
        .flags(WRITE)
        .keys(spec::RENAME_IF_ABSENT)
        .history(&[("3.2.0", "Equal names are no longer an error.")])
        .doc("1.0.0", "key newkey", "Renames a key only when the target key name doesn't exist."),
    row("touch", -2, touch).fact(Fact::FitsItems)
        .fact(Fact::NeedsPrimary)
        .spread(Spread::Keys(1, Merge::Sum))
        .flags(READ)
        .keys(spec::READ_META_ALL)
        .tips(SUMMED)
        .complexity("O(N)")
        .doc(
            "3.2.1",
            "key [key ...]",
            "Returns the number of existing keys out of those specified after updating the time they were last accessed.",
        ),
    row("type", 2, type_).fact(Fact::FitsItems).flags(READ).keys(spec::READ_META).doc(
        "1.0.0",
        "key",
        "Determines the type of value stored at a key.",
    ),
    row("unlink", -2, unlink).fact(Fact::FitsItems)
        .spread(Spread::Keys(1, Merge::Sum))
        .flags(WRITE)
        .keys(spec::DELETE_ALL)
        .tips(SUMMED)
        .complexity("O(N)")
        .doc("4.0.0", "key [key ...]", "Asynchronously deletes one or more keys."),
];

const fn row(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Generic, run).categories(category::KEYSPACE)
}

/// DEL key [key ...]
fn del(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let in_thread = cx.state.config.flag(id::LAZYFREE_LAZY_USER_DEL);
    delete(cx, args, in_thread)
}

/// UNLINK key [key ...]
fn unlink(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    delete(cx, args, true)
}

fn delete(cx: &mut Cx, args: Args, in_thread: bool) -> Result<(), CmdError> {
    let mut gone = 0;
    for key in args.from(1) {
        let existed = cx.keys.discard(key, in_thread);
        if existed {
            cx.keys.modified(notify::GENERIC, "del", key);
            cx.keys.count_share(key);
            gone += 1;
        }
        cx.keys.note_delete(key, existed);
    }
    cx.out.int(gone);
    Ok(())
}

/// EXISTS key [key ...]
fn exists(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let found = args.from(1).iter().filter(|key| cx.keys.read_untouched(key).is_some()).count();
    cx.out.int(found as i64);
    Ok(())
}

/// TOUCH key [key ...]
fn touch(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let found = args.from(1).iter().filter(|key| cx.keys.touch(key)).count();
    cx.out.int(found as i64);
    Ok(())
}

/// TYPE key
fn type_(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.simple(cx.keys.read_untouched(&args[1]).map_or("none", |entry| entry.type_name()));
    Ok(())
}

/// RENAME key newkey
fn rename(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    rename_key(cx, &args[1], &args[2], false)?;
    cx.out.ok();
    Ok(())
}

/// RENAMENX key newkey
fn renamenx(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let renamed = rename_key(cx, &args[1], &args[2], true)?;
    cx.out.int(renamed.into());
    Ok(())
}

/// Renames a key, with `only_new` only if the new name is free; returns whether it did.
fn rename_key(cx: &mut Cx, from: &[u8], to: &[u8], only_new: bool) -> Result<bool, CmdError> {
    if !cx.keys.exists(from) {
        return Err(error::NO_SUCH_KEY);
    }
    if from == to || (only_new && cx.keys.exists(to)) {
        return Ok(false);
    }
    cx.keys.need_whole(from)?;
    let _memory = cx.keys.grant_for_moving(from, false)?;
    let ready = cx.keys.take_ready(from);
    let overwritten = cx.keys.type_to_overwrite(to);
    cx.keys.relocate(from, cx.keys.db, to, ready.copy);
    cx.keys.modified(notify::GENERIC, "rename_from", from);
    cx.keys.modified(notify::GENERIC, "rename_to", to);
    cx.keys.note_overwritten(to, overwritten);
    cx.keys.note_delete(from, true);
    cx.keys.send_encoded(to, ready.encoded);
    Ok(true)
}

/// COPY source destination [DB destination-db] [REPLACE]
fn copy(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (from, to) = (&args[1], &args[2]);
    let (mut db, mut replace) = (cx.keys.db, false);
    let mut at = 3;
    while at < args.len() {
        if is(&args[at], "replace") {
            replace = true;
        } else if is(&args[at], "db") {
            db = parse::database(operand(&args, &mut at)?, cx.state.keyspace.databases())?;
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    if db == cx.keys.db && from == to {
        return Err(error::SAME_OBJECT);
    }
    let free = cx.keys.read(from).is_some() && (replace || in_db(cx, db, |cx| !cx.keys.exists(to)));
    if free && let Some(entry) = cx.keys.peek(from) {
        cx.keys.need_whole(from)?;
        let _memory = cx.keys.grant_for_moving(from, true)?;
        let ready = cx.keys.take_ready(from);
        let mut copy = entry.copy_with(to, ready.copy).with_lock(None);
        copy.set_clock(cx.keys.recorder().fresh(cx.keys.now_ms));
        let overwritten = in_db(cx, db, |cx| cx.keys.type_to_overwrite(to));
        cx.keys.insert(db, copy);
        in_db(cx, db, |cx| {
            cx.keys.modified(notify::GENERIC, "copy_to", to);
            cx.keys.note_overwritten(to, overwritten);
            cx.keys.send_encoded(to, ready.encoded);
        });
    }
    cx.out.int(free.into());
    Ok(())
}

/// MOVE key db
fn move_(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let db = parse::database(&args[2], cx.state.keyspace.databases())?;
    if db == cx.keys.db {
        return Err(error::SAME_OBJECT);
    }
    let free = cx.keys.exists(key) && in_db(cx, db, |cx| !cx.keys.exists(key));
    if free {
        cx.keys.need_whole(key)?;
    }
    let _memory = free.then(|| cx.keys.grant_for_moving(key, false)).transpose()?;
    let ready = if free { cx.keys.take_ready(key) } else { Ready::default() };
    if free {
        cx.keys.relocate(key, db, key, ready.copy);
        cx.keys.modified(notify::GENERIC, "move_from", key);
        in_db(cx, db, |cx| {
            cx.keys.modified(notify::GENERIC, "move_to", key);
            cx.keys.send_encoded(key, ready.encoded);
        });
    }
    cx.out.int(free.into());
    Ok(())
}

/// Runs `act` with `db` as the database of `cx.keys`.
fn in_db<R>(cx: &mut Cx, db: usize, act: impl FnOnce(&mut Cx) -> R) -> R {
    let own = std::mem::replace(&mut cx.keys.db, db);
    // The key may lie in another partition there.
    cx.keys.forget_routed();
    let result = act(cx);
    cx.keys.db = own;
    result
}
