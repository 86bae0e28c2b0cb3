//! Sets, reads and removes the expiry of keys.

use crate::config::{id, notify};
use crate::engine::error::CmdError;
use crate::engine::parse::{self, Expiry, Time, is};
use crate::engine::table::command::{Command, Cx, Flags, Group, category, command, flag, flags};
use crate::engine::table::facts::{Fact, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use shoal_protocol::resp::Args;

const READ: Flags = flags([flag::READONLY, flag::FAST]);
const WRITE: Flags = flags([flag::WRITE, flag::FAST]);
const CHANGING: &[&str] = &["nondeterministic_output"];

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    set("expire", expire)
        .inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::Seconds)))
        .history(&[("7.0.0", "Added options: `NX`, `XX`, `GT` and `LT`.")])
        .doc("1.0.0", "key seconds [NX | XX | GT | LT]", "Sets the expiration time of a key in seconds."),
    set("expireat", expireat)
        .inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::UnixSeconds)))
        .history(&[("7.0.0", "Added options: `NX`, `XX`, `GT` and `LT`.")])
        .doc(
            "1.2.0",
            "key unix-time-seconds [NX | XX | GT | LT]",
            "Sets the expiration time of a key to a Unix timestamp.",
        ),
    ask("expiretime", expiretime).doc(
        "7.0.0",
        "key",
        "Returns the expiration time of a key as a Unix timestamp.",
    ),
    command("persist", 2, Group::Generic, persist)
        .exports(ForFollowers::Lifetime)
        .fact(Fact::FitsItems)
        .flags(WRITE)
        .keys(spec::UPDATE)
        .categories(category::KEYSPACE)
        .doc("2.2.0", "key", "Removes the expiration time of a key."),
    set("pexpire", pexpire)
        .inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::Millis)))
        .history(&[("7.0.0", "Added options: `NX`, `XX`, `GT` and `LT`.")])
        .doc(
            "2.6.0",
            "key milliseconds [NX | XX | GT | LT]",
            "Sets the expiration time of a key in milliseconds.",
        ),
    set("pexpireat", pexpireat)
        .inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::UnixMillis)))
        .history(&[("7.0.0", "Added options: `NX`, `XX`, `GT` and `LT`.")])
        .doc(
            "2.6.0",
            "key unix-time-milliseconds [NX | XX | GT | LT]",
            "Sets the expiration time of a key to a Unix milliseconds timestamp.",
        ),
    ask("pexpiretime", pexpiretime).doc(
        "7.0.0",
        "key",
        "Returns the expiration time of a key as a Unix milliseconds timestamp.",
    ),
    ask("pttl", pttl).tips(CHANGING).history(&[("2.8.0", "Added the -2 reply.")]).doc(
        "2.6.0",
        "key",
        "Returns the expiration time in milliseconds of a key.",
    ),
    ask("ttl", ttl).tips(CHANGING).history(&[("2.8.0", "Added the -2 reply.")]).doc(
        "1.0.0",
        "key",
        "Returns the expiration time in seconds of a key.",
    ),
];

const fn set(name: &'static str, run: crate::engine::table::command::Run) -> Command {
    command(name, -3, Group::Generic, run)
        .exports(ForFollowers::Lifetime)
        .flags(WRITE)
        .keys(spec::UPDATE)
        .categories(category::KEYSPACE)
        .fact(Fact::FitsItems)
        .fact(Fact::MayGrow)
}

const fn ask(name: &'static str, run: crate::engine::table::command::Run) -> Command {
    command(name, 2, Group::Generic, run)
        .flags(READ)
        .keys(spec::READ)
        .categories(category::KEYSPACE)
        .fact(Fact::FitsItems)
}

/// EXPIRE key seconds [NX | XX | GT | LT]
fn expire(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::Seconds)
}

/// PEXPIRE key milliseconds [NX | XX | GT | LT]
fn pexpire(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::Millis)
}

/// EXPIREAT key unix-time-seconds [NX | XX | GT | LT]
fn expireat(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::UnixSeconds)
}

/// PEXPIREAT key unix-time-milliseconds [NX | XX | GT | LT]
fn pexpireat(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::UnixMillis)
}

fn set_time(cx: &mut Cx, args: Args, time: Time) -> Result<(), CmdError> {
    let key = &args[1];
    let condition = Condition::parse(args.from(3))?;
    let at_ms = time.to_unix_ms(parse::int(&args[2])?, cx.keys.now_ms, cx.command.name)?;
    let is_ignored =
        if condition.absent { cx.keys.has_default_lifetime(key) } else { cx.keys.is_lifetime_hidden(key) };
    let old = cx.keys.entry_mut(key).map(|entry| entry.expires_at().filter(|_| !is_ignored));
    let fits = old.is_some_and(|old| condition.holds(old, at_ms));
    match (fits, cx.keys.is_past(at_ms)) {
        (true, true) => expire_now(cx, key),
        (true, false) => {
            cx.keys.set_expiry(key, Some(at_ms));
            cx.keys.modified(notify::GENERIC, "expire", key);
        }
        (false, true) => cx.keys.note_delete(key, false),
        (false, false) => {}
    }
    if fits && is_ignored {
        // At a replica, the condition would meet the lifetime that was ignored here.
        cx.keys.replay_as(args.first(3).iter(), key);
    }
    cx.out.int(fits.into());
    Ok(())
}

/// Removes a key whose new expiry is in the past. Redis 7 says that it was deleted, Valkey 8.1 that it expired,
/// and listeners wait for either.
pub(crate) fn expire_now(cx: &mut Cx, key: &[u8]) {
    cx.keys.discard(key, cx.state.config.flag(id::LAZYFREE_LAZY_EXPIRE));
    cx.stats.expired.add(1);
    cx.keys.modified(notify::GENERIC, "del", key);
    cx.keys.event(notify::EXPIRED, "expired", key);
    cx.keys.note_delete(key, true);
}

/// The condition for setting an expiry.
#[derive(Clone, Copy, Default)]
pub(crate) struct Condition {
    absent: bool,
    present: bool,
    greater: bool,
    less: bool,
}

impl Condition {
    /// Parses `[NX | XX | GT | LT]`, which must be all of the options.
    pub(crate) fn parse<'a>(options: impl IntoIterator<Item = &'a [u8]>) -> Result<Condition, CmdError> {
        let mut condition = Condition::default();
        for word in options {
            let option = if is(word, "nx") {
                &mut condition.absent
            } else if is(word, "xx") {
                &mut condition.present
            } else if is(word, "gt") {
                &mut condition.greater
            } else if is(word, "lt") {
                &mut condition.less
            } else {
                return Err(CmdError::quoting(&[b"ERR Unsupported option ", word]));
            };
            *option = true;
        }
        let Condition { absent, present, greater, less } = condition;
        if absent && (present || greater || less) {
            return Err(CmdError::new("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if greater && less {
            return Err(CmdError::new("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(condition)
    }

    /// Whether `new` may replace `old`; no expiry counts as later than any.
    pub(crate) fn holds(self, old: Option<i64>, new: i64) -> bool {
        !(self.absent && old.is_some()
            || self.present && old.is_none()
            || self.greater && old.is_none_or(|old| new <= old)
            || self.less && old.is_some_and(|old| new >= old))
    }
}

/// TTL key
fn ttl(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    tell_time(cx, args, |at_ms, now_ms| at_ms.saturating_sub(now_ms).max(0).saturating_add(500) / 1000)
}

/// PTTL key
fn pttl(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    tell_time(cx, args, |at_ms, now_ms| at_ms.saturating_sub(now_ms).max(0))
}

/// EXPIRETIME key
fn expiretime(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    tell_time(cx, args, |at_ms, _| at_ms.saturating_add(500) / 1000)
}

/// PEXPIRETIME key
fn pexpiretime(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    tell_time(cx, args, |at_ms, _| at_ms)
}

fn tell_time(cx: &mut Cx, args: Args, as_asked: impl FnOnce(i64, i64) -> i64) -> Result<(), CmdError> {
    let now_ms = cx.keys.now_ms;
    let time = match cx.keys.read_untouched(&args[1]).map(|entry| entry.expires_at()) {
        None => -2,
        Some(None) => -1,
        Some(_) if cx.keys.is_lifetime_hidden(&args[1]) => -1,
        // An existing key expires in the future, except for clients that import data.
        Some(Some(at_ms)) => as_asked(at_ms, now_ms),
    };
    cx.out.int(time);
    Ok(())
}

/// PERSIST key
fn persist(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let volatile = cx.keys.entry_mut(key).is_some_and(|entry| entry.expires_at().is_some());
    if volatile {
        cx.keys.set_expiry(key, None);
        cx.keys.modified(notify::GENERIC, "persist", key);
    }
    cx.out.int(volatile.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Condition;

    #[test]
    fn conditions_compare_with_no_time_as_with_the_latest() {
        let greater = Condition { greater: true, ..Condition::default() };
        let less = Condition { less: true, ..Condition::default() };
        let less_present = Condition { present: true, ..less };
        assert!(!greater.holds(None, 10) && !greater.holds(Some(10), 10) && greater.holds(Some(9), 10));
        assert!(less.holds(None, 10) && !less.holds(Some(10), 10) && less.holds(Some(11), 10));
        assert!(!less_present.holds(None, 10) && less_present.holds(Some(11), 10));
    }
}
