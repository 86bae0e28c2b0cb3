//! The commands that carry out the requests of ASP.NET's State Server protocol (`server/state_server.rs`).
//!
//! A session is a string with the application's bytes. Its lock is that of any item, and what else the protocol knows of it
//! is its one tag. So all that copies, moves or saves keys keeps sessions whole, and locking one is no change of its value.
//!
//! Invariant: every request that finds a session renews it, and its lock with it. Only clients end the lock of a living session.

use super::item::lock::new_lock;
use super::string::reply_text;
use super::tag::SINCE;
use crate::config::notify;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::text;
use crate::engine::parse::{self, is};
use crate::engine::table::command::{Command, Cx, Flags, Group, Run, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::store::attachment::{Attachment, Lock, OwnedTags, SESSION_TAG};
use crate::store::entry::Extras;
use shoal_protocol::resp::Args;
use shoal_protocol::state_server::{DEFAULT_TIMEOUT_MINUTES, MAX_COOKIE, MAX_TIMEOUT_MINUTES};

/// The first words of the replies that are arrays. The others are OK, and null if there is no session.
pub(crate) const FOUND: &[u8] = b"found";
pub(crate) const LOCKED: &[u8] = b"locked";

/// The cookie of a session that has never been locked.
const FIRST_COOKIE: u32 = 1;

/// Only a new value is refused when memory is used up, so users who are logged in can still read, and log out.
const CHANGE: Flags = flags([flag::WRITE, flag::BY_RESULT]);

const fn row(name: &'static str, arity: i32, run: Run) -> Command {
    command(name, arity, Group::String, run).fact(Fact::UsesExtras).flags(CHANGE).keys(spec::ACCESS_UPDATE)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    row("aspnet.del", -2, aspnet_del).doc(
        SINCE,
        "key [cookie]",
        "Removes a session of ASP.NET, unless another cookie locks it.",
    ),
    row("aspnet.get", -2, aspnet_get).doc(
        SINCE,
        "key [LOCK]",
        "Returns a session of ASP.NET, unless it is locked.",
    ),
    row("aspnet.set", -4, aspnet_set).flags(CHANGE.or(flag::DENYOOM)).doc(
        SINCE,
        "key value minutes [COOKIE cookie | UNINITIALIZED]",
        "Stores and unlocks a session of ASP.NET, unless another cookie locks it.",
    ),
    row("aspnet.touch", 2, aspnet_touch).doc(SINCE, "key", "Renews the TTL of a session of ASP.NET."),
    row("aspnet.unlock", 3, aspnet_unlock).doc(
        SINCE,
        "key cookie",
        "Ends the lock on a session of ASP.NET that has the given cookie.",
    ),
];

/// What a session has besides its bytes.
#[derive(Clone, Copy)]
struct Session {
    timeout_minutes: u32,
    /// The number of its present or last lock.
    cookie: u32,
    /// Whether its next reader is to begin it.
    is_uninitialized: bool,
    lock: Option<Lock>,
}

impl Session {
    fn new(timeout_minutes: u32) -> Session {
        Session { timeout_minutes, cookie: FIRST_COOKIE, is_uninitialized: false, lock: None }
    }

    /// The session at `key`. A string that has come without the tag, as by RESTORE, is one with the default timeout.
    fn find(cx: &mut Cx, key: &[u8]) -> Result<Option<Session>, CmdError> {
        let now_ms = cx.keys.now_ms;
        let Some(entry) = cx.keys.entry_mut(key) else { return Ok(None) };
        text(entry)?;
        let tagged = entry.attachment().tags.iter().find_map(Session::of_tag);
        Ok(Some(Session {
            lock: entry.lock(now_ms),
            ..tagged.unwrap_or(Session::new(DEFAULT_TIMEOUT_MINUTES))
        }))
    }

    /// Snapshots and logs hold this text.
    fn tags(self) -> OwnedTags {
        let Session { timeout_minutes, cookie, .. } = self;
        let state = if self.is_uninitialized { " uninitialized" } else { "" };
        let tag = format!("{SESSION_TAG}timeout={timeout_minutes} cookie={cookie}{state}");
        OwnedTags::new([tag.as_bytes()].into_iter()).expect("it is short")
    }

    fn of_tag(tag: &[u8]) -> Option<Session> {
        let mut words = tag.strip_prefix(SESSION_TAG.as_bytes())?.split(|byte| *byte == b' ');
        let timeout_minutes = minutes(words.next()?.strip_prefix(b"timeout=")?).ok()?;
        let cookie = cookie(words.next()?.strip_prefix(b"cookie=")?).ok()?;
        Some(Session { timeout_minutes, cookie, is_uninitialized: words.next().is_some(), lock: None })
    }

    fn until_ms(self, cx: &Cx) -> i64 {
        cx.keys.now_ms + i64::from(self.timeout_minutes) * 60_000
    }

    /// Stores this with the bytes at `key`, and renews both.
    fn save(self, cx: &mut Cx, key: &[u8]) {
        let (until_ms, tags) = (self.until_ms(cx), self.tags());
        let lock = self.lock.map(|lock| Lock { until_ms, ..lock });
        cx.keys.renew(key, until_ms, Attachment { lock, tags: tags.as_tags() });
    }

    /// If it is locked, and not with this `cookie`, answers so and returns true.
    fn turns_away(self, cx: &mut Cx, key: &[u8], cookie: Option<u32>) -> bool {
        let Some(lock) = self.lock.filter(|_| cookie != Some(self.cookie)) else { return false };
        self.save(cx, key);
        cx.out.array(4);
        cx.out.bulk(LOCKED);
        // After a failover, the lock may have been taken by a clock that is ahead.
        for number in [self.cookie.into(), lock.since_ms, (cx.keys.now_ms - lock.since_ms).max(0)] {
            cx.out.int(number);
        }
        true
    }
}

fn minutes(arg: &[u8]) -> Result<u32, CmdError> {
    let minutes =
        u32::try_from(parse::int(arg)?).ok().filter(|minutes| (1..=MAX_TIMEOUT_MINUTES).contains(minutes));
    minutes
        .ok_or_else(|| CmdError::with(format!("ERR the timeout must be 1 to {MAX_TIMEOUT_MINUTES} minutes")))
}

fn cookie(arg: &[u8]) -> Result<u32, CmdError> {
    let cookie = u32::try_from(parse::int(arg)?).ok().filter(|cookie| *cookie <= MAX_COOKIE);
    cookie.ok_or_else(|| CmdError::with(format!("ERR the cookie must be 0 to {MAX_COOKIE}")))
}

/// The session at `key`, if the holder of `cookie` may use it. Otherwise the request has been answered.
fn admit(cx: &mut Cx, key: &[u8], cookie: Option<u32>) -> Result<Option<Session>, CmdError> {
    let found = Session::find(cx, key)?;
    if found.is_none() {
        cx.out.null();
    }
    Ok(found.filter(|session| !session.turns_away(cx, key, cookie)))
}

/// ASPNET.GET key [LOCK]
fn aspnet_get(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, locks) = (&args[1], args.len() > 2);
    if args.len() > 3 || locks && !is(&args[2], "lock") {
        return Err(error::SYNTAX);
    }
    // This counts a hit or a miss, and leaves the lifetime to the session even in a cache with `sliding`.
    cx.keys.read_untouched(key);
    let Some(mut session) = admit(cx, key, None)? else { return Ok(()) };
    if locks {
        session.cookie = if session.cookie < MAX_COOKIE - 1 { session.cookie + 1 } else { FIRST_COOKIE + 1 };
        session.lock = Some(new_lock(cx, session.until_ms(cx)));
    }
    Session { is_uninitialized: false, ..session }.save(cx, key);
    cx.out.array(5);
    cx.out.bulk(FOUND);
    for number in [session.cookie, session.timeout_minutes, session.is_uninitialized.into()] {
        cx.out.int(number.into());
    }
    reply_text(cx.out, cx.keys.peek(key).expect("it has just been renewed"))
}

/// ASPNET.SET key value minutes [COOKIE cookie | UNINITIALIZED]
fn aspnet_set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, new) = (&args[1], Session::new(minutes(&args[3])?));
    let (cookie, is_uninitialized) = match args.len() {
        4 => (None, false),
        5 if is(&args[4], "uninitialized") => (None, true),
        6 if is(&args[4], "cookie") => (Some(cookie(&args[5])?), false),
        _ => return Err(error::SYNTAX),
    };
    let session = match Session::find(cx, key)? {
        None => Session { is_uninitialized, ..new },
        // Another request has reserved the identifier first.
        Some(_) if is_uninitialized => return aspnet_touch(cx, args),
        Some(old) if old.turns_away(cx, key, cookie) => return Ok(()),
        Some(old) if old.timeout_minutes == new.timeout_minutes => old,
        // Microsoft's server makes a new item for another timeout, and counts on from the request's cookie.
        Some(old) => Session { cookie: cookie.unwrap_or(old.cookie), ..new },
    };
    let extras = Extras { expires_at: Some(session.until_ms(cx)), ..Extras::default() };
    let payload = cx.keys.string(&args[2]);
    cx.keys.put_tagged(key, payload, extras, Some(session.tags().as_tags()));
    cx.keys.modified(notify::STRING, "set", key);
    cx.keys.event(notify::GENERIC, "expire", key);
    if cx.keys.lock(key).is_some() {
        cx.keys.set_lock(key, None);
    }
    cx.out.ok();
    Ok(())
}

/// ASPNET.UNLOCK key cookie
fn aspnet_unlock(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if let Some(session) = admit(cx, &args[1], Some(cookie(&args[2])?))? {
        Session { lock: None, ..session }.save(cx, &args[1]);
        cx.out.ok();
    }
    Ok(())
}

/// ASPNET.DEL key [cookie]
fn aspnet_del(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 3 {
        return Err(error::SYNTAX);
    }
    // It leaves no tombstone: the lock keeps out late writes, and ASP.NET uses the identifier again at once.
    if admit(cx, &args[1], args.get(2).map(cookie).transpose()?)?.is_some() {
        cx.keys.remove(&args[1]);
        cx.keys.modified(notify::GENERIC, "del", &args[1]);
        cx.out.ok();
    }
    Ok(())
}

/// ASPNET.TOUCH key
fn aspnet_touch(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match Session::find(cx, &args[1])? {
        Some(session) => {
            session.save(cx, &args[1]);
            cx.out.ok();
        }
        None => cx.out.null(),
    }
    Ok(())
}
