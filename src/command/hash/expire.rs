//! The expiry of hash fields: HEXPIRE and related commands of Redis 7.4 and Valkey 9.
//!
//! Where they differ, Redis is followed, but options are read as leniently as in Valkey. Setting an expiry in the
//! past removes the field immediately, with the event `hdel`.

use super::reply_value;
use crate::command::keyspace::expire::Condition;
use crate::config::notify;
use crate::engine::encoding::hash_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, Expiry, Time, is};
use crate::engine::reply;
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::{Fact, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::state::keyspace::field_events::ChangedFields;
use crate::store::types::hash::Hash;
use shoal_protocol::resp::Args;

const READ: Flags = flags([flag::READONLY, flag::FAST]);
const WRITE: Flags = flags([flag::WRITE, flag::FAST]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("hexpire", -6, Group::Hash, hexpire).inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::Seconds))).fact(Fact::MayGrow).exports(ForFollowers::Fields { step: 1 }).flags(WRITE).keys(spec::UPDATE).complexity("O(N)").doc(
        "7.4.0",
        "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        "Sets the expiration time of fields of a hash in seconds.",
    ),
    command("hexpireat", -6, Group::Hash, hexpireat).inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::UnixSeconds))).fact(Fact::MayGrow).exports(ForFollowers::Fields { step: 1 }).flags(WRITE).keys(spec::UPDATE).complexity("O(N)").doc(
        "7.4.0",
        "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        "Sets the expiration time of fields of a hash to a Unix timestamp.",
    ),
    command("hexpiretime", -5, Group::Hash, hexpiretime).flags(READ).keys(spec::READ).complexity("O(N)").doc(
        "7.4.0",
        "key FIELDS numfields field [field ...]",
        "Returns the expiration time of fields of a hash as a Unix timestamp.",
    ),
    command("hgetdel", -5, Group::Hash, hgetdel).exports(ForFollowers::Fields { step: 1 })
        .flags(WRITE)
        .keys(spec::ACCESS_DELETE)
        .complexity("O(N)")
        .doc(
            "8.0.0",
            "key FIELDS numfields field [field ...]",
            "Returns the values of fields of a hash and deletes them.",
        ),
    command("hgetex", -5, Group::Hash, hgetex).inspect(&Inspect::expiring(|args| Expiry::among_options(args, 2))).fact(Fact::MayGrow).exports(ForFollowers::Fields { step: 1 }).flags(WRITE).keys(spec::ACCESS_UPDATE).complexity("O(N)").doc(
        "8.0.0",
        "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] FIELDS numfields field [field ...]",
        "Returns the values of fields of a hash after setting their expiration time.",
    ),
    command("hpersist", -5, Group::Hash, hpersist).exports(ForFollowers::Fields { step: 1 }).flags(WRITE).keys(spec::UPDATE).complexity("O(N)").doc(
        "7.4.0",
        "key FIELDS numfields field [field ...]",
        "Removes the expiration time of fields of a hash.",
    ),
    command("hpexpire", -6, Group::Hash, hpexpire).inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::Millis))).fact(Fact::MayGrow).exports(ForFollowers::Fields { step: 1 }).flags(WRITE).keys(spec::UPDATE).complexity("O(N)").doc(
        "7.4.0",
        "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        "Sets the expiration time of fields of a hash in milliseconds.",
    ),
    command("hpexpireat", -6, Group::Hash, hpexpireat).inspect(&Inspect::expiring(|args| Expiry::after_key(args, Time::UnixMillis))).fact(Fact::MayGrow).exports(ForFollowers::Fields { step: 1 }).flags(WRITE).keys(spec::UPDATE).complexity("O(N)").doc(
        "7.4.0",
        "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        "Sets the expiration time of fields of a hash to a Unix milliseconds timestamp.",
    ),
    command("hpexpiretime", -5, Group::Hash, hpexpiretime)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(N)")
        .doc(
            "7.4.0",
            "key FIELDS numfields field [field ...]",
            "Returns the expiration time of fields of a hash as a Unix milliseconds timestamp.",
        ),
    command("hpttl", -5, Group::Hash, hpttl).flags(READ).tips(&["nondeterministic_output"]).keys(spec::READ).complexity("O(N)").doc(
        "7.4.0",
        "key FIELDS numfields field [field ...]",
        "Returns the time to live of fields of a hash in milliseconds.",
    ),
    command("hsetex", -6, Group::Hash, hsetex).exports(ForFollowers::Fields { step: 2 }).inspect(&Inspect { expiry: Some(|args| Expiry::among_options(args, 2)), is_conditional: |args| parse::has_option(args.from(2), &["fnx"]), ..Inspect::NONE })
        .flags(WRITE.or(flag::DENYOOM))
        .keys(spec::INSERT)
        .complexity("O(N)")
        .doc(
            "8.0.0",
            "key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] FIELDS numfields field value [field value ...]",
            "Sets the values of fields of a hash and their expiration time.",
        ),
    command("httl", -5, Group::Hash, httl).flags(READ).tips(&["nondeterministic_output"]).keys(spec::READ).complexity("O(N)").doc(
        "7.4.0",
        "key FIELDS numfields field [field ...]",
        "Returns the time to live of fields of a hash in seconds.",
    ),
];

const NO_FIELDS: CmdError =
    CmdError::new("ERR Mandatory argument FIELDS is missing or not at the right position");
const BAD_NUMFIELDS: CmdError = CmdError::new("ERR invalid number of fields");
const MISMATCH: CmdError = CmdError::new("ERR The `numfields` parameter must match the number of arguments");

/// Splits the arguments from `from` on into the options, which may come before and after the fields, and the
/// fields after the word FIELDS and their number. Each consists of `width` arguments. Returns the error `bad`
/// if their number is not positive.
fn split<'a>(
    args: Args<'a>,
    from: usize,
    width: usize,
    bad: CmdError,
) -> Result<(impl Iterator<Item = &'a [u8]>, Args<'a>), CmdError> {
    let is_word = |&at: &usize| is(&args[at], "fields");
    let word = (from..args.len() - 1).find(is_word).ok_or(NO_FIELDS)?;
    let count = parse::int(&args[word + 1]).ok().and_then(|count| i32::try_from(count).ok());
    let len = count.filter(|count| *count > 0).ok_or(bad)? as usize * width;
    let (start, end) = (word + 2, word + 2 + len);
    if end > args.len() {
        return Err(CmdError::new("ERR wrong number of arguments"));
    }
    let options = args.first(word).from(from).iter().chain(args.from(end).iter());
    Ok((options, args.first(end).from(start)))
}

/// The fields of commands without options: `key FIELDS numfields field [field ...]`.
fn only_fields(args: Args) -> Result<Args, CmdError> {
    if !is(&args[2], "fields") {
        return Err(NO_FIELDS);
    }
    match parse::int(&args[3]) {
        Ok(count @ 1..) if usize::try_from(count) == Ok(args.len() - 4) => Ok(args.from(4)),
        Ok(1..) => Err(MISMATCH),
        _ => Err(CmdError::new("ERR Number of fields must be a positive integer")),
    }
}

/// Parses an expiry and converts it to Unix time in ms. It may be in the past, but must not be negative.
fn unix_ms(cx: &Cx, time: Time, amount: &[u8]) -> Result<i64, CmdError> {
    match parse::int(amount)? {
        ..0 => Err(CmdError::new("ERR invalid expire time, must be >= 0")),
        amount => time.to_unix_ms(amount, cx.keys.now_ms, cx.command.name),
    }
}

/// The expiry of `field` as Unix time in ms; see [`Hash::expiry`].
fn expiry(hash: &Hash, field: &[u8]) -> Option<Option<i64>> {
    Some(hash.expiry(field)?.map(|at_ms| at_ms as i64))
}

// Set and remove the expiry.

/// HEXPIRE key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]
fn hexpire(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::Seconds)
}

/// HPEXPIRE key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]
fn hpexpire(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::Millis)
}

/// HEXPIREAT key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]
fn hexpireat(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::UnixSeconds)
}

/// HPEXPIREAT key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]
fn hpexpireat(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_time(cx, args, Time::UnixMillis)
}

fn set_time(cx: &mut Cx, args: Args, time: Time) -> Result<(), CmdError> {
    let bad = CmdError::new("ERR Parameter `numFields` should be greater than 0");
    let (options, fields) = split(args, 3, 1, bad)?;
    let condition = Condition::parse(options)?;
    let at_ms = unix_ms(cx, time, &args[2])?;
    let (key, is_past) = (&args[1], cx.keys.is_past(at_ms));
    let out = &mut *cx.out;
    out.array(fields.len());
    let mut changed = ChangedFields::new(cx.state);
    let empty = cx.keys.change_hash(key, |hash| {
        for field in fields {
            out.int(match expiry(hash, field) {
                None => -2,
                Some(old) if !condition.holds(old, at_ms) => 0,
                Some(_) if is_past => {
                    if hash.remove(field) {
                        changed.add(field);
                    }
                    2
                }
                Some(_) => {
                    if hash.set_expiry(field, Some(at_ms as u64)) {
                        changed.add(field);
                    }
                    1
                }
            });
        }
        hash.is_empty()
    })?;
    let Some(empty) = empty else {
        fields.iter().for_each(|_| cx.out.int(-2));
        return Ok(());
    };
    if changed.count() > 0 && is_past {
        cx.stats.expired_fields.add(changed.count());
        cx.keys.modified_fields("hdel", key, &changed);
    } else if changed.count() > 0 {
        cx.keys.modified_fields("hexpire", key, &changed);
    }
    cx.keys.remove_if_emptied(key, empty);
    Ok(())
}

/// HPERSIST key FIELDS numfields field [field ...]
fn hpersist(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let fields = only_fields(args)?;
    let key = &args[1];
    let out = &mut *cx.out;
    out.array(fields.len());
    let mut persisted = ChangedFields::new(cx.state);
    let changed = cx.keys.change_hash(key, |hash| {
        for field in fields {
            out.int(match expiry(hash, field) {
                None => -2,
                Some(None) => -1,
                Some(Some(_)) => {
                    if hash.set_expiry(field, None) {
                        persisted.add(field);
                    }
                    1
                }
            });
        }
        persisted.count()
    })?;
    match changed {
        None => fields.iter().for_each(|_| cx.out.int(-2)),
        Some(0) => {}
        Some(_) => cx.keys.modified_fields("hpersist", key, &persisted),
    }
    Ok(())
}

// Read the expiry.

/// HTTL key FIELDS numfields field [field ...]
fn httl(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    // Unlike TTL, this rounds up: 0 would mean that the field is gone.
    tell_time(cx, args, |at_ms, now_ms| at_ms.saturating_sub(now_ms).max(0).saturating_add(999) / 1000)
}

/// HPTTL key FIELDS numfields field [field ...]
fn hpttl(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    tell_time(cx, args, |at_ms, now_ms| at_ms.saturating_sub(now_ms).max(0))
}

/// HEXPIRETIME key FIELDS numfields field [field ...]
fn hexpiretime(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    tell_time(cx, args, |at_ms, _| at_ms.saturating_add(999) / 1000)
}

/// HPEXPIRETIME key FIELDS numfields field [field ...]
fn hpexpiretime(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    tell_time(cx, args, |at_ms, _| at_ms)
}

fn tell_time(cx: &mut Cx, args: Args, as_asked: fn(i64, i64) -> i64) -> Result<(), CmdError> {
    let fields = only_fields(args)?;
    let now_ms = cx.keys.now_ms;
    let hash = cx.keys.read_hash(&args[1])?;
    cx.out.array(fields.len());
    for field in fields {
        cx.out.int(match hash.and_then(|hash| expiry(hash, field)) {
            None => -2,
            Some(None) => -1,
            Some(Some(at_ms)) => as_asked(at_ms, now_ms),
        });
    }
    Ok(())
}

// Commands that also read or write values.

/// Fails if there is no memory to reply with the values of `fields`.
fn check_delivery(cx: &Cx, key: &[u8], fields: Args) -> Result<(), CmdError> {
    let Ok(Some(hash)) = cx.keys.peek_as::<Hash>(key) else { return Ok(()) };
    let bytes = fields.iter().filter_map(|field| hash.get(field)).map(reply::bytes_of).sum();
    reply::Delivery::of(cx).check_ahead(cx.out, bytes)
}

/// HGETDEL key FIELDS numfields field [field ...]
fn hgetdel(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let fields = only_fields(args)?;
    let key = &args[1];
    check_delivery(cx, key, fields)?;
    let out = &mut *cx.out;
    out.array(fields.len());
    let mut removed = ChangedFields::new(cx.state);
    let empty = cx.keys.change_hash(key, |hash| {
        for field in fields {
            reply_value(out, hash.get(field));
            if hash.remove(field) {
                removed.add(field);
            }
        }
        hash.is_empty()
    })?;
    let Some(empty) = empty else {
        fields.iter().for_each(|_| cx.out.null());
        return Ok(());
    };
    if removed.count() > 0 {
        cx.keys.modified_fields("hdel", key, &removed);
        cx.keys.remove_if_emptied(key, empty);
    }
    Ok(())
}

/// The change that HGETEX makes to the expiry of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Nothing,
    Persist,
    Set(i64),
}

/// HGETEX key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]
/// FIELDS numfields field [field ...]
fn hgetex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (mut options, fields) = split(args, 2, 1, BAD_NUMFIELDS)?;
    let mut time: Option<(Time, &[u8])> = None;
    let mut change = Change::Nothing;
    while let Some(word) = options.next() {
        // An option may be repeated, but not combined with a different one.
        match Time::of_option(word) {
            Some(kind) if change == Change::Nothing && time.is_none_or(|(before, _)| before == kind) => {
                time = Some((kind, options.next().ok_or(error::SYNTAX)?));
            }
            None if is(word, "persist") && time.is_none() => change = Change::Persist,
            _ => return Err(error::SYNTAX),
        }
    }
    let key = &args[1];
    let found = cx.keys.read_hash(key)?.is_some();
    if let Some((time, amount)) = time {
        change = Change::Set(unix_ms(cx, time, amount)?);
    }
    let is_past = matches!(change, Change::Set(at_ms) if cx.keys.is_past(at_ms));
    if is_past {
        check_delivery(cx, key, fields)?;
    }
    let out = &mut *cx.out;
    out.array(fields.len());
    if !found {
        fields.iter().for_each(|_| out.null());
        return Ok(());
    }
    let mut changed = ChangedFields::new(cx.state);
    let empty = cx.keys.change_hash(key, |hash| {
        for field in fields {
            reply_value(out, hash.get(field));
            let is_changed = match change {
                Change::Nothing => false,
                Change::Persist => {
                    matches!(hash.expiry(field), Some(Some(_))) && hash.set_expiry(field, None)
                }
                Change::Set(_) if is_past => hash.remove(field),
                Change::Set(at_ms) => hash.set_expiry(field, Some(at_ms as u64)),
            };
            if is_changed {
                changed.add(field);
            }
        }
        hash.is_empty()
    })?;
    if changed.count() > 0 {
        let event = match change {
            Change::Nothing | Change::Persist => "hpersist",
            Change::Set(_) if is_past => {
                cx.stats.expired_fields.add(changed.count());
                "hdel"
            }
            Change::Set(_) => "hexpire",
        };
        cx.keys.modified_fields(event, key, &changed);
        cx.keys.remove_if_emptied(key, empty == Some(true));
    }
    Ok(())
}

/// The options of HSETEX.
#[derive(Default)]
struct SetOptions<'a> {
    /// Whether the key must exist (or must not), if specified.
    key: Option<bool>,
    /// Whether all fields must exist (or none of them), if specified.
    fields: Option<bool>,
    keep: bool,
    time: Option<(Time, &'a [u8])>,
}

impl<'a> SetOptions<'a> {
    fn parse(mut options: impl Iterator<Item = &'a [u8]>) -> Result<Self, CmdError> {
        let mut parsed = SetOptions::default();
        while let Some(word) = options.next() {
            // An option may be repeated, but not combined with a different one.
            let said = |before: Option<bool>, no: &str, yes: &str| {
                let now = if is(word, yes) {
                    true
                } else if is(word, no) {
                    false
                } else {
                    return None;
                };
                before.is_none_or(|before| before == now).then_some(now)
            };
            if let Some(time) = Time::of_option(word)
                && !parsed.keep
                && parsed.time.is_none_or(|(before, _)| before == time)
            {
                parsed.time = Some((time, options.next().ok_or(error::SYNTAX)?));
            } else if is(word, "keepttl") && parsed.time.is_none() {
                parsed.keep = true;
            } else if let Some(exists) = said(parsed.key, "nx", "xx") {
                parsed.key = Some(exists);
            } else if let Some(exist) = said(parsed.fields, "fnx", "fxx") {
                parsed.fields = Some(exist);
            } else {
                return Err(error::SYNTAX);
            }
        }
        Ok(parsed)
    }
}

/// HSETEX key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT
/// unix-time-milliseconds | KEEPTTL] FIELDS numfields field value [field value ...]
fn hsetex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (options, pairs) = split(args, 2, 2, BAD_NUMFIELDS)?;
    let options = SetOptions::parse(options)?;
    let key = &args[1];
    let names = || (0..pairs.len()).step_by(2).map(|at| &pairs[at]);
    let found = cx.keys.change_hash(key, |hash| match options.fields {
        Some(wanted) => names().all(|name| hash.contains(name) == wanted),
        None => true,
    })?;
    if options.key.is_some_and(|wanted| found.is_some() != wanted) {
        cx.out.int(0);
        return Ok(());
    }
    let at_ms = options.time.map(|(time, amount)| unix_ms(cx, time, amount)).transpose()?;
    if !found.unwrap_or(options.fields != Some(true)) {
        cx.out.int(0);
        return Ok(());
    }
    let is_past = at_ms.is_some_and(|at_ms| cx.keys.is_past(at_ms));
    let limits = hash_limits(cx.state);
    cx.keys.create_hash(key, |hash| {
        hash.expect_fields(pairs.len() / 2, limits);
        for at in (0..pairs.len()).step_by(2) {
            if options.keep {
                hash.set_keeping_expiry(&pairs[at], &pairs[at + 1], limits);
            } else {
                hash.set(&pairs[at], &pairs[at + 1], limits);
            }
            if let Some(at_ms) = at_ms.filter(|_| !is_past) {
                hash.set_expiry(&pairs[at], Some(at_ms as u64));
            }
        }
    })?;
    cx.keys.modified(notify::HASH, "hset", key);
    cx.keys.event_of_fields("hset", key, names());
    if is_past {
        let empty = cx.keys.change_hash(key, |hash| {
            names().for_each(|name| {
                hash.remove(name);
            });
            hash.is_empty()
        })?;
        cx.stats.expired_fields.add(pairs.len() as u64 / 2);
        cx.keys.modified(notify::HASH, "hdel", key);
        cx.keys.event_of_fields("hdel", key, names());
        cx.keys.remove_if_emptied(key, empty == Some(true));
    } else if at_ms.is_some() {
        cx.keys.event(notify::HASH, "hexpire", key);
        cx.keys.event_of_fields("hexpire", key, names());
    }
    cx.out.int(1);
    Ok(())
}
