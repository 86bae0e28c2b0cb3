//! MULTI, EXEC, DISCARD, WATCH, UNWATCH.
//!
//! EXEC itself is in [`call`](crate::engine::run), which enters the partitions of all queued commands at
//! once.

use crate::engine::client::Multi;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::place::watch::write_seen;
use crate::engine::run::multi;
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::memory::{self, Permit};
use crate::state::State;
use crate::state::keyspace::partition::{DbKey, Partition};
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

const CONTROL: crate::engine::table::command::Flags =
    flags([flag::NOSCRIPT, flag::LOADING, flag::STALE, flag::FAST, flag::ALLOW_BUSY]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("multi", 1, Group::Transactions, multi)
        .fact(Fact::AheadOfProxied)
        .flags(CONTROL.or(flag::NO_MULTI))
        .doc("1.2.0", "", "Starts a transaction."),
    command("exec", 1, Group::Transactions, exec)
        .flags(flags([
            flag::NOSCRIPT,
            flag::LOADING,
            flag::STALE,
            flag::SKIP_SLOWLOG,
            flag::EXEC,
            flag::RUNS_IN_MULTI,
        ]))
        .complexity("depends on the commands that are run")
        .doc("1.2.0", "", "Executes all commands in a transaction."),
    command("discard", 1, Group::Transactions, discard)
        .flags(CONTROL.or(flag::RUNS_IN_MULTI))
        .complexity("O(N)")
        .doc("2.0.0", "", "Discards a transaction."),
    command("watch", -2, Group::Transactions, watch)
        .fact(Fact::KeepsMemory)
        .fact(Fact::Watches)
        .flags(CONTROL.or(flag::NO_MULTI))
        .keys(spec::READ_META_ALL)
        .complexity("O(N)")
        .doc(
            "2.2.0",
            "key [key ...]",
            "Monitors changes to keys to determine the execution of a transaction.",
        ),
    command("unwatch", 1, Group::Transactions, unwatch).flags(CONTROL).doc(
        "2.2.0",
        "",
        "Forgets about watched keys of a transaction.",
    ),
];

/// MULTI
fn multi(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.client.multi = Some(Multi { db: cx.client.db, ..Multi::default() });
    cx.out.ok();
    Ok(())
}

/// EXEC without a transaction, or for one that cannot be run; otherwise `call` runs the queue.
fn exec(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    match cx.client.multi {
        Some(_) => Err(error::EXEC_ABORT),
        None => Err(CmdError::new("ERR EXEC without MULTI")),
    }
}

/// DISCARD
fn discard(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    if cx.client.multi.is_none() {
        return Err(CmdError::new("ERR DISCARD without MULTI"));
    }
    multi::leave(cx.state, cx.client);
    cx.out.ok();
    Ok(())
}

/// WATCH key [key ...]
fn watch(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if cx.client.is_peer() {
        let (state, db) = (cx.state, cx.keys.db);
        for key in args.from(1) {
            let seen =
                with_watched(cx.keys, state, key, |number, partition| partition.see(state, number, db, key));
            write_seen(cx.out, seen);
        }
        return Ok(());
    }
    let _memory = grant_for_watching(cx, args.from(1))?;
    let db = cx.keys.db;
    for key in args.from(1) {
        let watching = &mut cx.client.watching;
        if watching.keys.insert((db, key.into())) {
            with_watched(cx.keys, cx.state, key, |_, partition| partition.watch(db, key, &watching.changed));
        }
    }
    cx.out.ok();
    Ok(())
}

/// Calls `begin` with the partition of a `key` that is about to be watched, and its number.
fn with_watched<R>(
    keys: &mut Keys,
    state: &State,
    key: &[u8],
    begin: impl FnOnce(u8, &mut Partition) -> R,
) -> R {
    // An expired key is removed now, so that its removal is not treated as a change.
    keys.exists(key);
    let (db, number, may_end_stale, now_ms) =
        (keys.db, keys.partition_of(key), keys.may_end_stale(), keys.now_ms);
    keys.with_partition(number, |partition| {
        if may_end_stale {
            partition.end_stale_for_watch(state, db, key, now_ms);
        }
        begin(number, partition)
    })
}

/// Memory for the tables of the connection and of the partitions to take these `keys`.
fn grant_for_watching(cx: &mut Cx, keys: Args) -> Result<Permit, CmdError> {
    let own = &cx.client.watching.keys;
    let mut bytes = memory::table_growth::<DbKey>(own.len(), own.capacity(), keys.len());
    let mut numbers: SmallVec<u8, 16> = keys.iter().map(|key| cx.keys.partition_of(key)).collect();
    numbers.sort_unstable();
    for same in numbers.chunk_by(|one, other| one == other) {
        cx.keys.with_partition(same[0], |partition| bytes += partition.watched_growth(same.len()));
    }
    Permit::of(bytes).ok_or(error::PROCESS_IS_FULL)
}

/// UNWATCH
fn unwatch(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    multi::end_watches(cx.state, std::mem::take(&mut cx.client.watching));
    cx.out.ok();
    Ok(())
}
