//! Commands on the versions of strings, for optimistic concurrency. Locks are in `item/lock.rs`.
//!
//! A version is memcached's CAS value (`state/keyspace/version.rs`). The primary chooses it, so replicas get results
//! instead of these commands.

pub(crate) mod lock;
pub(crate) mod peek;
pub(crate) mod restore;

use super::string::{Ttl, counter, reply_text};
use super::tag::{self, SINCE};
use crate::config::notify;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::text;
use crate::engine::parse::{self, Expiry, Time, is, operand};
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::store::attachment::OwnedTags;
use crate::store::entry::Extras;
use shoal_protocol::resp::Args;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("item.get", -2, Group::String, item_get).fact(Fact::NeedsPrimary).fact(Fact::UsesExtras).flags(flags([flag::READONLY, flag::FAST])).keys(spec::READ).doc(
        SINCE,
        "key [IFNEWER version]",
        "Returns the string value of a key and its version.",
    ),
    command("item.set", -4, Group::String, item_set).fact(Fact::UsesExtras)
        .inspect(&Inspect::expiring(|args| Expiry::among_options(args, 4)))
        .flags(flags([flag::WRITE, flag::DENYOOM, flag::BY_RESULT]))
        .keys(spec::UPDATE)
        .doc(
            SINCE,
            "key version value [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [TAGS tag-count tag [tag ...]]",
            "Changes the string value of a key if it has the given version, and returns the new version.",
        ),
    command("item.incr", 3, Group::String, item_incr)
        .fact(Fact::Counts)
        .fact(Fact::UsesExtras)
        .flags(flags([flag::WRITE, flag::DENYOOM, flag::FAST, flag::BY_RESULT]))
        .keys(spec::ACCESS_UPDATE)
        .doc(SINCE, "key increment", "Adds to the integer of a key that exists, and returns the sum."),
];

/// What a request changes besides the value.
struct Changes {
    ttl: Ttl,
    tags: Option<OwnedTags>,
}

impl Changes {
    /// Parses the options from argument `from` on. `more` is given the others with their index, which it advances
    /// past their operands; it returns false for unknown ones.
    fn parse<'a>(
        cx: &Cx,
        args: Args<'a>,
        from: usize,
        mut more: impl FnMut(&Args<'a>, &mut usize) -> Result<bool, CmdError>,
    ) -> Result<Changes, CmdError> {
        let (mut changes, mut at) = (Changes { ttl: Ttl::Keep, tags: None }, from);
        while at < args.len() {
            let (word, keeps_ttl) = (&args[at], changes.ttl == Ttl::Keep);
            if let Some(time) = Time::of_option(word).filter(|_| keeps_ttl) {
                let amount = operand(&args, &mut at)?;
                changes.ttl = Ttl::At(time.positive_to_unix_ms(amount, cx.keys.now_ms, cx.command.name)?);
            } else if is(word, "persist") && keeps_ttl {
                changes.ttl = Ttl::Clear;
            } else if is(word, "tags") && changes.tags.is_none() {
                changes.tags = Some(tag::option(&args, &mut at)?);
            } else if !more(&args, &mut at)? {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        Ok(changes)
    }

    /// Makes these changes to `key`, if it exists.
    fn apply(&self, cx: &mut Cx, key: &[u8]) {
        if let Some(tags) = &self.tags {
            cx.keys.set_tags(key, tags.as_tags());
            let same: Vec<&[u8]> = [&b"TAG.SET"[..], key].into_iter().chain(tags.as_tags().iter()).collect();
            cx.keys.spare_long_string(&same);
        }
        let (expires_at, event) = match self.ttl {
            Ttl::Keep => return,
            Ttl::Clear => (None, "persist"),
            Ttl::At(at_ms) => (Some(at_ms), "expire"),
        };
        if cx.keys.entry_mut(key).is_some_and(|entry| entry.expires_at() != expires_at) {
            cx.keys.set_expiry(key, expires_at);
            cx.keys.modified(notify::GENERIC, event, key);
            match expires_at {
                None => cx.keys.spare_long_string(&[b"PERSIST", key]),
                // PEXPIREAT would remove the key, which is still here.
                Some(at_ms) if at_ms <= cx.keys.now_ms => {}
                Some(at_ms) => cx.keys.spare_long_string(&[b"PEXPIREAT", key, at_ms.to_string().as_bytes()]),
            }
        }
    }

    /// Stores `value` with these changes at `key`, which has the `old` extras; returns the new version.
    fn store(&self, cx: &mut Cx, key: &[u8], value: &[u8], old: Option<Extras>) -> u64 {
        let (old, version) = (old.unwrap_or_default(), cx.keys.next_version(key));
        let expires_at = match self.ttl {
            Ttl::Keep => old.expires_at,
            Ttl::Clear => None,
            Ttl::At(at_ms) => Some(at_ms),
        };
        let (payload, tags) = (cx.keys.string(value), self.tags.as_ref().map(OwnedTags::as_tags));
        cx.keys.put_tagged(key, payload, Extras { expires_at, cas: version, ..old }, tags);
        cx.keys.announce(notify::STRING, "set", key);
        if let Ttl::At(_) = self.ttl {
            cx.keys.event(notify::GENERIC, "expire", key);
        }
        version
    }
}

/// The extras of the string at `key`, which is about to be changed; `None` if there is no such key.
fn string_extras(cx: &mut Cx, key: &[u8]) -> Result<Option<Extras>, CmdError> {
    cx.keys.entry_mut(key).map(|entry| text(entry).map(|_| entry.extras())).transpose()
}

/// Parses a version. Those from 2^63 on, which a memcached client may choose, are negative as integers of RESP.
fn version(arg: &[u8]) -> Result<u64, CmdError> {
    let unsigned = || std::str::from_utf8(arg).ok()?.parse().ok();
    let version = parse::int(arg).ok().map(|version| version as u64).or_else(unsigned);
    version.ok_or(CmdError::new("ERR the version is not an integer or out of range"))
}

/// ITEM.GET key [IFNEWER version]
fn item_get(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let known = match args.len() {
        2 => None,
        4 if is(&args[2], "ifnewer") => Some(version(&args[3])?),
        _ => return Err(error::SYNTAX),
    };
    let key = &args[1];
    cx.keys.read(key).map(text).transpose()?;
    let (Some(version), Some(entry)) = (cx.keys.shown_version(key), cx.keys.peek(key)) else {
        cx.out.null_array();
        return Ok(());
    };
    cx.out.array(2);
    if known == Some(version) {
        cx.out.null();
    } else {
        reply_text(cx.out, entry)?;
    }
    cx.out.int(version as i64);
    Ok(())
}

/// ITEM.INCR key increment
///
/// INCRBY would bring a counter that has just expired back without a lifetime.
fn item_incr(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let increment = parse::int(&args[2])?;
    if !cx.keys.exists(&args[1]) {
        cx.out.null();
        return Ok(());
    }
    counter::add(cx, &args[1], increment)
}

/// ITEM.SET key version value [EX seconds | ... | PERSIST] [TAGS tag-count tag ...]
fn item_set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, expected) = (&args[1], version(&args[2])?);
    let changes = Changes::parse(cx, args, 4, |_, _| Ok(false))?;
    let old = string_extras(cx, key)?;
    match (old, expected) {
        (None, 0) => {}
        (None, _) => return Err(CmdError::new("CONFLICT the key does not exist")),
        (Some(_), 0) => return Err(CmdError::new("CONFLICT the key exists already")),
        (Some(old), _) if old.cas == expected => {}
        (Some(_), _) => return Err(CmdError::new("CONFLICT the key has another version")),
    }
    let version = changes.store(cx, key, &args[3], old);
    cx.out.int(version as i64);
    Ok(())
}
