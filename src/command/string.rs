//! String commands.

pub(crate) mod bitfield;
pub(crate) mod bitmap;
pub(crate) mod counter;
pub(crate) mod hyperloglog;
pub(crate) mod lcs;
mod options;

use super::keyspace::expire::expire_now;
use crate::config::{id, notify};
use crate::engine::error::{self, CmdError};
use crate::engine::keys::text;
use crate::engine::parse::{self, Time, is, operand};
use crate::engine::reply::Delivery;
use crate::engine::table::command::{Command, Cx, Flags, Group, Merge, Spread, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::{Edit, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::memory;
use crate::store::attachment::{OwnedTags, Tags};
use crate::store::compression::Compressed;
use crate::store::entry::{Entry, Extras, Payload, ValueRef};
use crate::store::types::string_range;
use shoal_protocol::resp::{Args, Output};

const READ: Flags = flags([flag::READONLY, flag::FAST]);
const SLOW_READ: Flags = flag::READONLY;
const WRITE: Flags = flags([flag::WRITE, flag::DENYOOM, flag::FAST]);
const SLOW_WRITE: Flags = flags([flag::WRITE, flag::DENYOOM]);
const KEEP: Flags = WRITE.or(flag::KEEPS_STRINGS);
const SLOW_KEEP: Flags = SLOW_WRITE.or(flag::KEEPS_STRINGS);
/// Replicas put the result straight into their tables, which is less work than running the command.
const PUT: Flags = SLOW_KEEP.or(flag::BY_RESULT);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("append", 3, Group::String, append).edits(Edit::Append).flags(WRITE).keys(spec::INSERT).doc(
        "2.0.0",
        "key value",
        "Appends a string to the value of a key. Creates the key if it doesn't exist.",
    ),
    command("delex", -2, Group::String, delex).inspect(&options::OF_DELEX).flags(flags([flag::WRITE, flag::FAST])).keys(spec::DELEX).doc(
        "8.4.0",
        "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]",
        "Deletes a key if its string value or the value's digest meets a condition.",
    ),
    command("delifeq", 3, Group::String, delifeq)
        .flags(flags([flag::WRITE, flag::FAST]))
        .keys(spec::REMOVE)
        .doc("9.0.0", "key value", "Deletes a key if its string value equals the given one."),
    command("digest", 2, Group::String, digest).flags(READ).keys(spec::READ).complexity("O(N)").doc(
        "8.4.0",
        "key",
        "Returns the XXH3 hash of a string value as hexadecimal digits.",
    ),
    command("get", 2, Group::String, get).fact(Fact::ReadsStrings).flags(READ).keys(spec::READ).doc(
        "1.0.0",
        "key",
        "Returns the string value of a key.",
    ),
    command("getdel", 2, Group::String, getdel).fact(Fact::LooksFirst)
        .flags(flags([flag::WRITE, flag::FAST]))
        .keys(spec::ACCESS_DELETE)
        .doc("6.2.0", "key", "Returns the string value of a key after deleting the key."),
    command("getex", -2, Group::String, getex).inspect(&options::OF_GETEX).fact(Fact::MayGrow).exports(ForFollowers::Lifetime).fact(Fact::LooksFirst)
        .flags(flags([flag::WRITE, flag::FAST]))
        .keys(spec::ACCESS_UPDATE)
        .doc(
            "6.2.0",
            "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]",
            "Returns the string value of a key after setting its expiration time.",
        ),
    command("getrange", 4, Group::String, getrange).flags(SLOW_READ).keys(spec::READ).complexity("O(N)").doc(
        "2.4.0",
        "key start end",
        "Returns a substring of the string stored at a key.",
    ),
    command("getset", 3, Group::String, getset).inspect(&Inspect::CONDITIONAL)
        .flags(KEEP)
        .keys(spec::ACCESS_UPDATE)
        .deprecated("6.2.0", "`SET` with `GET`")
        .doc(
            "1.0.0",
            "key value",
            "Returns the previous string value of a key after setting it to a new value.",
        ),
    command("mget", -2, Group::String, mget).fact(Fact::ReadsStrings)
        .spread(Spread::Keys(1, Merge::Places))
        .tips(&["request_policy:multi_shard"])
        .flags(READ)
        .keys(spec::READ_ALL)
        .complexity("O(N)")
        .doc("1.0.0", "key [key ...]", "Atomically returns the string values of one or more keys."),
    command("mset", -3, Group::String, mset).inspect(&Inspect::REPLACING)
        .spread(Spread::Keys(2, Merge::Same))
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .flags(SLOW_KEEP)
        .keys(spec::OVERWRITE_PAIRS)
        .complexity("O(N)")
        .doc(
            "1.0.1",
            "key value [key value ...]",
            "Atomically creates or modifies the string values of one or more keys.",
        ),
    command("msetex", -4, Group::String, msetex).inspect(&options::OF_MSETEX)
        .flags(SLOW_KEEP)
        .keys(spec::OVERWRITE_COUNTED_PAIRS)
        .complexity("O(N)")
        .doc(
            "8.4.0",
            "numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
            "Atomically sets the string values of several keys with a common expiration.",
        ),
    command("msetnx", -3, Group::String, msetnx).inspect(&Inspect::CONDITIONAL)
        .spread(Spread::Together)
        .flags(SLOW_KEEP)
        .keys(spec::INSERT_PAIRS)
        .complexity("O(N)")
        .doc(
            "1.0.1",
            "key value [key value ...]",
            "Atomically modifies the string values of one or more keys only when all keys don't exist.",
        ),
    command("psetex", 4, Group::String, psetex).inspect(&Inspect::REPLACING).flags(PUT).keys(spec::OVERWRITE).doc(
        "2.6.0",
        "key milliseconds value",
        "Sets both string value and expiration time in milliseconds of a key. The key is created if it doesn't exist.",
    ),
    command("set", -3, Group::String, set).inspect(&options::OF_SET)
        .flags(PUT)
        .keys(spec::SET)
        .history(&[
            ("2.6.12", "Added the `EX`, `PX`, `NX` and `XX` options."),
            ("6.0.0", "Added the `KEEPTTL` option."),
            ("6.2.0", "Added the `GET`, `EXAT` and `PXAT` option."),
            ("7.0.0", "Allowed the `NX` and `GET` options to be used together."),
            ("8.1.0", "Added the `IFEQ` option."),
            ("8.4.0", "Added the `IFNE`, `IFDEQ` and `IFDNE` options."),
        ])
        .doc(
            "1.0.0",
            "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] [TAGS tag-count tag [tag ...]]",
            "Sets the string value of a key, ignoring its type. The key is created if it doesn't exist.",
        ),
    command("setex", 4, Group::String, setex).inspect(&Inspect::REPLACING).flags(PUT).keys(spec::OVERWRITE).doc(
        "2.0.0",
        "key seconds value",
        "Sets the string value and expiration time of a key. Creates the key if it doesn't exist.",
    ),
    command("setnx", 3, Group::String, setnx).inspect(&Inspect::CONDITIONAL).flags(KEEP).keys(spec::OVERWRITE_IF_ABSENT).doc(
        "1.0.0",
        "key value",
        "Set the string value of a key only when the key doesn't exist.",
    ),
    command("setrange", 4, Group::String, setrange).edits(Edit::Bytes).flags(SLOW_WRITE).keys(spec::UPDATE).doc(
        "2.2.0",
        "key offset value",
        "Overwrites a part of a string value with another by an offset. Creates the key if it doesn't exist.",
    ),
    command("strlen", 2, Group::String, strlen).flags(READ).keys(spec::READ_META).doc(
        "2.2.0",
        "key",
        "Returns the length of a string value.",
    ),
    command("substr", 4, Group::String, getrange)
        .flags(SLOW_READ)
        .keys(spec::READ)
        .complexity("O(N)")
        .deprecated("2.0.0", "`GETRANGE`")
        .doc("1.0.0", "key start end", "Returns a substring from a string value."),
];

/// Replies with the string of an entry.
#[inline(always)]
pub(crate) fn reply_text(out: &mut Output, entry: &Entry) -> Result<(), CmdError> {
    match entry.value() {
        ValueRef::Inline(bytes) => out.bulk(bytes),
        ValueRef::Shared(bytes) => out.bulk_shared(bytes),
        ValueRef::Compressed(text) => reply_compressed(out, text),
        ValueRef::Int(n) => out.bulk_int(n),
        ValueRef::Object(_) => return Err(error::WRONG_TYPE),
    }
    Ok(())
}

/// The copy in `out` counts against the request's memory. Once that is used up, the other values of an MGET are not worth their time.
#[inline(never)]
fn reply_compressed(out: &mut Output, text: Compressed) {
    if !out.is_cut() {
        out.bulk(&text.plain());
    }
}

/// GET key
fn get(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match cx.keys.read(&args[1]) {
        Some(entry) => reply_text(cx.out, entry),
        None => {
            cx.out.null();
            Ok(())
        }
    }
}

/// The condition for a write by SET and similar commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition<'a> {
    Always,
    Absent,
    Present,
    Equal(&'a [u8]),
    NotEqual(&'a [u8]),
    DigestEqual(&'a [u8]),
    DigestNotEqual(&'a [u8]),
}

impl<'a> Condition<'a> {
    /// Parses a comparison and its operand at `*at`.
    fn compare(args: &Args<'a>, at: &mut usize) -> Result<Option<Self>, CmdError> {
        let word = &args[*at];
        let make = if is(word, "ifeq") {
            Condition::Equal
        } else if is(word, "ifne") {
            Condition::NotEqual
        } else if is(word, "ifdeq") {
            Condition::DigestEqual
        } else if is(word, "ifdne") {
            Condition::DigestNotEqual
        } else {
            return Ok(None);
        };
        Ok(Some(make(operand(args, at)?)))
    }

    /// Whether the entry meets the condition; comparing a value that is not a string is an error.
    fn holds(self, entry: Option<&Entry>) -> Result<bool, CmdError> {
        let same = |value: &[u8]| entry.map_or(Ok(false), |entry| Ok(text(entry)?.bytes() == value));
        let same_digest = |value: &[u8]| {
            entry.map_or(Ok(false), |entry| {
                let mut text = text(entry)?;
                if value.len() != 16 {
                    return Err(CmdError::new("ERR must be exactly 16 hexadecimal characters"));
                }
                Ok(hex_digest(text.bytes()).as_bytes().eq_ignore_ascii_case(value))
            })
        };
        match self {
            Condition::Always => Ok(true),
            Condition::Absent => Ok(entry.is_none()),
            Condition::Present => Ok(entry.is_some()),
            Condition::Equal(value) => same(value),
            Condition::NotEqual(value) => Ok(!same(value)?),
            Condition::DigestEqual(value) => same_digest(value),
            Condition::DigestNotEqual(value) => Ok(!same_digest(value)?),
        }
    }
}

/// What a write does to the expiry of its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ttl {
    /// Removes it.
    Clear,
    /// Leaves it as it is.
    Keep,
    /// Sets it to this Unix time in ms.
    At(i64),
}

/// The options of SET and MSETEX.
struct SetOptions<'a> {
    condition: Condition<'a>,
    get: bool,
    ttl: Ttl,
    tags: Option<OwnedTags>,
}

impl<'a> SetOptions<'a> {
    fn parse(args: Args<'a>, from: usize, now_ms: i64, command: &Command) -> Result<Self, CmdError> {
        let mut options =
            SetOptions { condition: Condition::Always, get: false, ttl: Ttl::Clear, tags: None };
        // An option with the same unit may be repeated, and the last one counts; a different one is an error.
        let mut expiry: Option<(Time, &[u8])> = None;
        // MSETEX has fewer options.
        let (mut at, is_set) = (from, command.keys == spec::SET);
        while at < args.len() {
            let word = &args[at];
            let condition = if is(word, "nx") {
                Some(Condition::Absent)
            } else if is(word, "xx") {
                Some(Condition::Present)
            } else if is_set {
                Condition::compare(&args, &mut at)?
            } else {
                None
            };
            if let Some(condition) = condition {
                // NX and XX may be repeated, comparisons may not.
                let repeats = options.condition == condition
                    && matches!(condition, Condition::Absent | Condition::Present);
                if options.condition != Condition::Always && !repeats {
                    return Err(error::SYNTAX);
                }
                options.condition = condition;
            } else if is(word, "get") && is_set {
                options.get = true;
            } else if is(word, "keepttl") && expiry.is_none() {
                options.ttl = Ttl::Keep;
            } else if let Some(time) = Time::of_option(word)
                && expiry.is_none_or(|(before, _)| before == time)
                && options.ttl != Ttl::Keep
            {
                expiry = Some((time, operand(&args, &mut at)?));
            } else if is(word, "tags") && is_set && options.tags.is_none() {
                options.tags = Some(super::tag::option(&args, &mut at)?);
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        if let Some((time, amount)) = expiry {
            options.ttl = Ttl::At(time.positive_to_unix_ms(amount, now_ms, command.name)?);
        }
        Ok(options)
    }
}

/// SET key value [NX | XX | IFEQ value | ...] [GET] [EX seconds | ... | KEEPTTL] [TAGS tag-count tag ...]
fn set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, value) = (&args[1], &args[2]);
    if args.len() == 3 {
        store(cx, key, value, Ttl::Clear);
        cx.out.ok();
        return Ok(());
    }
    let options = SetOptions::parse(args, 3, cx.keys.now_ms, cx.command)?;
    if options.get {
        match cx.keys.read(key) {
            Some(entry) => reply_text(cx.out, entry)?,
            None => cx.out.null(),
        }
        Delivery::of(cx).check(cx.out)?;
    }
    if !options.condition.holds(cx.keys.entry_mut(key).map(|entry| &*entry))? {
        if !options.get {
            cx.out.null();
        }
        return Ok(());
    }
    store_tagged(cx, key, value, options.ttl, options.tags.as_ref().map_or(Tags::NONE, OwnedTags::as_tags));
    if !options.get {
        cx.out.ok();
    }
    Ok(())
}

/// Stores a string at `key` and reports the events of SET.
#[inline]
fn store(cx: &mut Cx, key: &[u8], value: &[u8], ttl: Ttl) {
    store_tagged(cx, key, value, ttl, Tags::NONE);
}

#[inline]
fn store_tagged(cx: &mut Cx, key: &[u8], value: &[u8], ttl: Ttl, tags: Tags) {
    let expires_at = match ttl {
        Ttl::Clear => None,
        Ttl::At(at_ms) if cx.keys.is_past(at_ms) => {
            if cx.keys.exists(key) {
                expire_now(cx, key);
            }
            return cx.keys.note_delete(key, false);
        }
        Ttl::At(at_ms) => Some(at_ms),
        Ttl::Keep => cx.keys.entry_mut(key).and_then(|entry| entry.expires_at()),
    };
    let payload = cx.keys.string(value);
    cx.keys.put_tagged(key, payload, Extras { expires_at, ..Extras::default() }, Some(tags));
    cx.keys.modified(notify::STRING, "set", key);
    if let Ttl::At(_) = ttl {
        cx.keys.event(notify::GENERIC, "expire", key);
    }
}

/// SETNX key value
fn setnx(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let absent = !cx.keys.exists(&args[1]);
    if absent {
        store(cx, &args[1], &args[2], Ttl::Clear);
    }
    cx.out.int(i64::from(absent));
    Ok(())
}

/// SETEX key seconds value
fn setex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_for(cx, args, Time::Seconds)
}

/// PSETEX key milliseconds value
fn psetex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_for(cx, args, Time::Millis)
}

fn set_for(cx: &mut Cx, args: Args, time: Time) -> Result<(), CmdError> {
    let at_ms = time.positive_to_unix_ms(&args[2], cx.keys.now_ms, cx.command.name)?;
    store(cx, &args[1], &args[3], Ttl::At(at_ms));
    cx.out.ok();
    Ok(())
}

/// GETSET key value
fn getset(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    get(cx, args)?;
    Delivery::of(cx).check(cx.out)?;
    store(cx, &args[1], &args[2], Ttl::Clear);
    Ok(())
}

/// GETDEL key
fn getdel(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let found = cx.keys.exists(&args[1]);
    get(cx, args)?;
    Delivery::of(cx).check(cx.out)?;
    if found {
        cx.keys.remove(&args[1]);
        cx.keys.modified(notify::GENERIC, "del", &args[1]);
    }
    cx.keys.note_delete(&args[1], found);
    Ok(())
}

/// GETEX key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]
fn getex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let mut change = None;
    let mut at = 2;
    while at < args.len() {
        let time = Time::of_option(&args[at]);
        // An option may be repeated, but not combined with a different one.
        let said: Option<Option<Time>> =
            change.map(|change: Option<(Time, &[u8])>| change.map(|(time, _)| time));
        if said.is_some_and(|said| said != time) || (time.is_none() && !is(&args[at], "persist")) {
            return Err(error::SYNTAX);
        }
        change = Some(match time {
            Some(time) => Some((time, operand(&args, &mut at)?)),
            None => None,
        });
        at += 1;
    }
    let Some(entry) = cx.keys.read(key) else {
        cx.out.null();
        return Ok(());
    };
    let volatile = entry.expires_at().is_some();
    text(entry)?;
    let change = match change {
        Some(Some((time, amount))) => {
            Some(Some(time.positive_to_unix_ms(amount, cx.keys.now_ms, cx.command.name)?))
        }
        Some(None) => Some(None),
        None => None,
    };
    if let Some(entry) = cx.keys.entry_mut(key) {
        reply_text(cx.out, entry)?;
    }
    Delivery::of(cx).check(cx.out)?;
    match change {
        Some(Some(at_ms)) if cx.keys.is_past(at_ms) => {
            expire_now(cx, key);
        }
        Some(Some(at_ms)) => {
            cx.keys.set_expiry(key, Some(at_ms));
            cx.keys.modified(notify::GENERIC, "expire", key);
        }
        Some(None) if volatile => {
            cx.keys.set_expiry(key, None);
            cx.keys.modified(notify::GENERIC, "persist", key);
        }
        Some(None) | None => {}
    }
    Ok(())
}

/// MGET key [key ...]
fn mget(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.array(args.len() - 1);
    for key in args.from(1) {
        // A value of another type is reported as missing.
        if cx.keys.read(key).is_none_or(|entry| reply_text(cx.out, entry).is_err()) {
            cx.out.null();
        }
    }
    Ok(())
}

/// MSET key value [key value ...]
fn mset(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pairs(cx, args)?;
    store_pairs(cx, args.from(1), Ttl::Clear);
    cx.out.ok();
    Ok(())
}

/// MSETNX key value [key value ...]
fn msetnx(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pairs(cx, args)?;
    let free = !args.from(1).iter().step_by(2).any(|key| cx.keys.exists(key));
    if free {
        store_pairs(cx, args.from(1), Ttl::Clear);
    }
    cx.out.int(i64::from(free));
    Ok(())
}

/// MSETEX numkeys key value [key value ...] [NX | XX] [EX seconds | ... | KEEPTTL]
fn msetex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let count = parse::int(&args[1]).ok().and_then(|n| i32::try_from(n).ok()).filter(|n| *n > 0);
    let count = count.ok_or(CmdError::new("ERR invalid numkeys value"))?;
    let end = Some(count as usize * 2 + 2).filter(|end| *end <= args.len());
    let end = end.ok_or(CmdError::new("ERR wrong number of key-value pairs"))?;
    let options = SetOptions::parse(args, end, cx.keys.now_ms, cx.command)?;
    let pairs = args.first(end).from(2);
    let free = |present: bool, cx: &mut Cx| pairs.iter().step_by(2).all(|key| cx.keys.exists(key) == present);
    let holds = match options.condition {
        Condition::Absent => free(false, cx),
        Condition::Present => free(true, cx),
        _ => true,
    };
    if holds {
        store_pairs(cx, pairs, options.ttl);
    }
    cx.out.int(i64::from(holds));
    Ok(())
}

fn pairs(cx: &Cx, args: Args) -> Result<(), CmdError> {
    if args.len().is_multiple_of(2) { Err(error::wrong_arity(cx.command.name)) } else { Ok(()) }
}

fn store_pairs(cx: &mut Cx, pairs: Args, ttl: Ttl) {
    let mut words = pairs.iter();
    while let (Some(key), Some(value)) = (words.next(), words.next()) {
        store(cx, key, value, ttl);
    }
}

/// STRLEN key
fn strlen(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let len = cx.keys.read_text(&args[1])?.map_or(0, |mut text| text.len());
    cx.out.int(len as i64);
    Ok(())
}

/// APPEND key value
fn append(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, tail) = (&args[1], &args[2]);
    let len = match cx.keys.entry_mut(key) {
        None => {
            cx.keys.put(key, Payload::string(tail), Extras::default());
            tail.len()
        }
        Some(entry) => {
            let old = text(entry)?.len();
            let _memory = make_room(cx, key, old, tail.len())?;
            cx.keys.edit(key, tail.len(), |value| value.extend_from_slice(tail));
            old + tail.len()
        }
    };
    cx.keys.modified(notify::STRING, "append", key);
    cx.out.int(len as i64);
    Ok(())
}

/// SETRANGE key offset value
fn setrange(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, value) = (&args[1], &args[3]);
    let offset = usize::try_from(parse::int(&args[2])?).map_err(|_| error::BAD_OFFSET)?;
    let old = cx.keys.entry_mut(key).map(|entry| text(entry).map(|mut text| text.len())).transpose()?;
    if value.is_empty() {
        cx.out.int(old.unwrap_or(0) as i64);
        return Ok(());
    }
    let _memory = make_room(cx, key, offset, value.len())?;
    if old.is_none() {
        cx.keys.put(key, Payload::text(b""), Extras::default());
    }
    let end = offset + value.len();
    let more = end.saturating_sub(old.unwrap_or(0));
    cx.keys.edit(key, more, |bytes| {
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[offset..end].copy_from_slice(value);
    });
    cx.keys.modified(notify::STRING, "setrange", key);
    cx.out.int(old.unwrap_or(0).max(end) as i64);
    Ok(())
}

/// GETRANGE key start end, SUBSTR key start end
fn getrange(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (start, end) = (parse::int(&args[2])?, parse::int(&args[3])?);
    match cx.keys.read_text(&args[1])? {
        None => cx.out.bulk(b""),
        Some(mut text) => {
            let bytes = text.bytes();
            // Clamping would turn such a range into the first byte.
            let is_empty = start < 0 && end < 0 && start > end;
            cx.out.bulk(if is_empty { b"" } else { &bytes[string_range(bytes.len(), start, end)] });
        }
    }
    Ok(())
}

/// Rejects a string that would exceed the maximum length or the memory.
fn make_room(cx: &Cx, key: &[u8], len: usize, more: usize) -> Result<memory::Permit, CmdError> {
    let max = cx.state.config.size(id::PROTO_MAX_BULK_LEN);
    match len.checked_add(more) {
        Some(len) if len <= max => cx.keys.grant_for_editing(key, len),
        _ => Err(error::STRING_TOO_LONG),
    }
}

/// DIGEST key
fn digest(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match cx.keys.read_text(&args[1])? {
        Some(mut text) => cx.out.bulk(hex_digest(text.bytes()).as_bytes()),
        None => cx.out.null(),
    }
    Ok(())
}

fn hex_digest(bytes: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(bytes))
}

/// DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]
fn delex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let condition = match (args.len(), cx.keys.entry_mut(&args[1])) {
        // Without a key, Redis does not look at the condition.
        (2, _) | (4, None) => Condition::Always,
        (4, Some(entry)) if text(entry).is_err() => {
            return Err(CmdError::new("ERR Key should be of string type if conditions are specified"));
        }
        (4, Some(_)) => Condition::compare(&args, &mut 2)?
            .ok_or(CmdError::new("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?,
        _ => return Err(error::wrong_arity("delex")),
    };
    delete_if(cx, &args[1], condition)
}

/// DELIFEQ key value
fn delifeq(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    delete_if(cx, &args[1], Condition::Equal(&args[2]))
}

fn delete_if(cx: &mut Cx, key: &[u8], condition: Condition) -> Result<(), CmdError> {
    let entry = cx.keys.entry_mut(key).map(|entry| &*entry);
    let gone = entry.is_some() && condition.holds(entry)?;
    if gone {
        cx.keys.remove(key);
        cx.keys.modified(notify::GENERIC, "del", key);
    }
    cx.keys.note_delete(key, gone);
    cx.out.int(i64::from(gone));
    Ok(())
}
