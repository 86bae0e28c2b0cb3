//! Commands on the locks of keys, for pessimistic concurrency.
//!
//! A lock is advisory, and belongs to a key's name: it outlasts new values, and ends when the key is deleted, even a missing one. Its
//! handle is a random number, so no two locks share one, whichever nodes have granted them.
//!
//! Requests wait in the key's queue, like BLPOP. Whatever ends a lock has that queue served; the housekeeping ends
//! those that have run out.
//!
//! Invariant: a lock is granted only to a request that nobody waits in front of, but for guests that have let their turn pass.

use super::{Changes, string_extras};
use crate::command::string::reply_text;
use crate::command::tag::{self, SINCE};
use crate::engine::admit::permission::KeyFilter;
use crate::engine::client::Waiting;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{Time, is, operand};
use crate::engine::run::blocking::{self, Nothing};
use crate::engine::table::command::{
    Command, Cx, Flags, Group, Merge, Spread, category, command, flag, flags,
};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::{self, spec};
use crate::state::acl::selector::Access;
use crate::state::clients::guests::Standing;
use crate::store::attachment::{Lock, OwnedTags};
use crate::store::table::Keyed;
use shoal_protocol::resp::Args;

const CHANGE: Flags = flags([flag::WRITE, flag::BY_RESULT]);
const FOR_ADMINISTRATORS: crate::engine::table::command::Categories = category::ADMIN.or(category::DANGEROUS);

/// The name of the command that waits for a lock.
pub(crate) const LOCK: &str = "item.lock";

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("item.break", 2, Group::Generic, item_break).fact(Fact::UsesExtras)
        .flags(CHANGE.or(flag::FAST))
        .keys(spec::UPDATE)
        .categories(FOR_ADMINISTRATORS)
        .doc(SINCE, "key", "Ends the lock on a key, whoever holds it."),
    command(LOCK, -3, Group::String, item_lock).fact(Fact::UsesExtras)
        .flags(flags([CHANGE, flag::DENYOOM, flag::BLOCKING, flag::NEEDS_KEY]))
        .keys(spec::ACCESS_UPDATE)
        .inspect(&Inspect { is_ready: |entry, now_ms| !entry.is_some_and(|entry| entry.is_locked(now_ms)), timeout, ..Inspect::NONE })
        .doc(
            SINCE,
            "key milliseconds [WAIT timeout] [CREATE] [TAGS tag-count tag [tag ...]]",
            "Locks a key for some time, and returns its string value and the lock's handle.",
        ),
    command("item.locks", 1, Group::Generic, item_locks).fact(Fact::RunsOnEach)
        .spread(Spread::Partitions(Merge::Concat))
        .flags(flags([flag::READONLY, flag::WHOLE]))
        .categories(FOR_ADMINISTRATORS)
        .tips(&["nondeterministic_output"])
        .complexity("O(N) where N is the number of locks")
        .doc(SINCE, "", "Returns the locked keys, their holders and the times of their locks."),
    command("item.renew", 4, Group::String, item_renew).fact(Fact::UsesExtras).flags(CHANGE.or(flag::FAST)).keys(spec::UPDATE).doc(
        SINCE,
        "key handle milliseconds",
        "Sets the remaining time of a lock that has the given handle.",
    ),
    // It is not refused when memory is used up, as the key would stay locked. The lock before it is.
    command("item.unlock", -3, Group::String, item_unlock).fact(Fact::UsesExtras).flags(CHANGE).keys(spec::UPDATE).doc(
        SINCE,
        "key handle [VALUE value] [NX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [TAGS tag-count tag [tag ...]]",
        "Ends a lock that has the given handle, optionally after changing the key.",
    ),
];

/// A handle as clients see it. As an integer it would lose bits in Lua and JavaScript.
fn handle_text(handle: u64) -> String {
    format!("{handle:016x}")
}

/// The Unix time in ms at which a lock runs out that lasts for `ms` from now.
fn until_ms(cx: &Cx, ms: &[u8]) -> Result<i64, CmdError> {
    Time::Millis.positive_to_unix_ms(ms, cx.keys.now_ms, cx.command.name)
}

/// The lock of `key`, which must have this `handle`.
fn own_lock(cx: &mut Cx, key: &[u8], handle: &[u8]) -> Result<Lock, CmdError> {
    match cx.keys.lock(key) {
        Some(lock) if handle_text(lock.handle).as_bytes() == handle => Ok(lock),
        Some(_) => Err(CmdError::new("NOTLOCKED the key is locked with another handle")),
        None => Err(CmdError::new("NOTLOCKED the key has no lock: it has run out or was ended")),
    }
}

/// A lock on an existing key that the client of `cx` takes now.
pub(crate) fn new_lock(cx: &Cx, until_ms: i64) -> Lock {
    let author = cx.client.author;
    Lock {
        handle: fastrand::u64(..),
        since_ms: cx.keys.now_ms,
        until_ms,
        node: if author.node == 0 { cx.state.cluster.me() } else { author.node },
        client: author.client,
        is_placeholder: false,
    }
}

/// Whether another request for the lock of `key` waits in front of this one.
fn is_behind_others(cx: &mut Cx, key: &[u8]) -> bool {
    let (db, row) = (cx.keys.db, table::number_of(cx.command));
    cx.keys.with_partition(cx.keys.partition_of(key), |partition| {
        let all = partition.waiters(db, key).filter(|waiter| waiter.row == row && !waiter.is_over());
        all.take_while(|waiter| waiter.author != cx.client.author)
            .any(|waiter| waiter.standing() != Some(Standing::Passed))
    })
}

/// The argument of WAIT, and its unit in seconds. With 0, the request does not wait.
fn timeout(args: Args<'_>) -> Option<(&[u8], f64)> {
    let mut options = (3..args.len()).take_while(|at| !is(&args[*at], "tags"));
    let at = options.find(|at| is(&args[*at], "wait"))?;
    args.get(at + 1).filter(|ms| *ms != b"0").map(|ms| (ms, 0.001))
}

/// ITEM.LOCK key milliseconds [WAIT timeout] [CREATE] [TAGS tag-count tag ...]
fn item_lock(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, until_ms) = (&args[1], until_ms(cx, &args[2])?);
    let (mut timeout, mut creates, mut at) = (None, false, 3);
    let mut tags = OwnedTags::default();
    while at < args.len() {
        if is(&args[at], "wait") && timeout.is_none() {
            operand(&args, &mut at)?;
            timeout = Some(blocking::timeout_ms(args, at)?);
        } else if is(&args[at], "create") {
            creates = true;
        } else if is(&args[at], "tags") && creates {
            tags = tag::option(&args, &mut at)?;
            // The tags come last, so that one named WAIT is not taken for the option.
            if at + 1 < args.len() {
                return Err(error::SYNTAX);
            }
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    let exists = string_extras(cx, key)?.is_some();
    let is_locked = cx.keys.lock(key).is_some();
    if is_locked || is_behind_others(cx, key) {
        // The lock has just run out, and the housekeeping has not noticed yet.
        if !is_locked && !cx.client.request.waiting.has_waited() {
            cx.keys.awake(key);
        }
        let timeout =
            timeout.filter(|timeout| timeout.limit.is_some() && cx.client.request.waiting != Waiting::Denied);
        blocking::wait(cx, args, [key], timeout.ok_or(error::LOCKED)?, Nothing::Locked);
        return Ok(());
    }
    cx.out.array(2);
    match cx.keys.read(key) {
        Some(entry) => reply_text(cx.out, entry)?,
        None if creates => cx.out.null(),
        None => return Err(error::NO_SUCH_KEY),
    }
    let lock = new_lock(cx, until_ms);
    if exists {
        cx.keys.set_lock(key, Some(lock));
    } else {
        cx.keys.lock_missing(key, lock, tags.as_tags());
    }
    cx.out.bulk(handle_text(lock.handle).as_bytes());
    Ok(())
}

/// ITEM.RENEW key handle milliseconds
fn item_renew(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let until_ms = until_ms(cx, &args[3])?;
    let lock = own_lock(cx, &args[1], &args[2])?;
    cx.keys.set_lock(&args[1], Some(Lock { until_ms, ..lock }));
    cx.out.ok();
    Ok(())
}

/// ITEM.UNLOCK key handle [VALUE value] [NX] [EX seconds | ... | PERSIST] [TAGS tag-count tag ...]
fn item_unlock(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, mut value, mut only_missing) = (&args[1], None, false);
    let changes = Changes::parse(cx, args, 3, |args, at| {
        match &args[*at] {
            word if is(word, "value") && value.is_none() => value = Some(operand(args, at)?),
            word if is(word, "nx") => only_missing = true,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    own_lock(cx, key, &args[2])?;
    if only_missing && cx.keys.exists(key) {
        cx.keys.set_lock(key, None);
        cx.out.null();
        return Ok(());
    }
    // The key may be past its expiry, and exist only as long as it is locked.
    match value {
        Some(value) => {
            let old = string_extras(cx, key)?;
            changes.store(cx, key, value, old);
        }
        None => changes.apply(cx, key),
    }
    cx.keys.set_lock(key, None);
    cx.out.ok();
    Ok(())
}

/// ITEM.BREAK key
fn item_break(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let is_locked = cx.keys.lock(&args[1]).is_some();
    if is_locked {
        cx.keys.set_lock(&args[1], None);
    }
    cx.out.int(is_locked.into());
    Ok(())
}

/// ITEM.LOCKS
fn item_locks(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let filter = KeyFilter::new(cx.state, cx.client, cx.command, args, Access::READ)?;
    let (db, now_ms, map) = (cx.keys.db, cx.keys.now_ms, cx.state.cluster.map());
    let row = table::by_name(LOCK.as_bytes()).expect("it is in the table").id;
    let (out, mut len) = (&mut *cx.out, 0);
    let array = out.deferred_array();
    cx.keys.each_partition(|_, partition| {
        let held = partition.dbs[db].locks().filter(|(_, lock)| lock.holds_at(now_ms));
        for (entry, lock) in held.filter(|(entry, _)| filter.allows(entry.key())) {
            let waiters = partition.waiters(db, entry.key()).filter(|one| one.row == row && !one.is_over());
            out.array(6);
            out.bulk(entry.key());
            out.bulk(if lock.node == 0 { String::new() } else { map.name(lock.node) }.as_bytes());
            for number in [lock.client as i64, lock.since_ms, lock.until_ms, waiters.count() as i64] {
                out.int(number);
            }
            len += 1;
        }
    });
    out.set_deferred(array, len);
    Ok(())
}
