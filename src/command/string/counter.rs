//! Counters: INCR, DECR, INCRBY, DECRBY, INCRBYFLOAT, and INCREX with its bounds and expiry.

use super::Ttl;
use crate::command::keyspace::expire::expire_now;
use crate::config::notify;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::text;
use crate::engine::parse::{self, Expiry, Time, is, operand};
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::store::entry::{Extras, Payload, ValueRef};
use crate::text::long_double::LongDouble;
use crate::text::number::parse_i64;
use shoal_protocol::resp::Args;
use std::ops::Add;

const WRITE: Flags = flags([flag::WRITE, flag::DENYOOM, flag::FAST]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("decr", 2, Group::String, decr).fact(Fact::Counts).flags(WRITE).keys(spec::ACCESS_UPDATE).doc(
        "1.0.0",
        "key",
        "Decrements the integer value of a key by one. Uses 0 as initial value if the key doesn't exist.",
    ),
    command("decrby", 3, Group::String, decrby).fact(Fact::Counts).flags(WRITE).keys(spec::ACCESS_UPDATE).doc(
        "1.0.0",
        "key decrement",
        "Decrements a number from the integer value of a key. Uses 0 as initial value if the key doesn't exist.",
    ),
    command("incr", 2, Group::String, incr).fact(Fact::Counts).flags(WRITE).keys(spec::ACCESS_UPDATE).doc(
        "1.0.0",
        "key",
        "Increments the integer value of a key by one. Uses 0 as initial value if the key doesn't exist.",
    ),
    command("incrby", 3, Group::String, incrby).fact(Fact::Counts).flags(WRITE).keys(spec::ACCESS_UPDATE).doc(
        "1.0.0",
        "key increment",
        "Increments the integer value of a key by a number. Uses 0 as initial value if the key doesn't exist.",
    ),
    command("incrbyfloat", 3, Group::String, incrbyfloat).fact(Fact::Counts).flags(WRITE).keys(spec::ACCESS_UPDATE).doc(
        "2.6.0",
        "key increment",
        "Increment the floating point value of a key by a number. Uses 0 as initial value if the key doesn't exist.",
    ),
    command("increx", -2, Group::String, increx).inspect(&Inspect::expiring(|args| Expiry::among_options(args, 2))).fact(Fact::Counts).flags(WRITE).keys(spec::ACCESS_UPDATE).doc(
        "8.8.0",
        "key [BYFLOAT float | BYINT integer] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
        "Increments the numeric value of a key by a number and sets its expiration time. Uses 0 as initial value if the key doesn't exist.",
    ),
];

/// INCR key
fn incr(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    add(cx, &args[1], 1)
}

/// DECR key
fn decr(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    add(cx, &args[1], -1)
}

/// INCRBY key increment
fn incrby(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    add(cx, &args[1], parse::int(&args[2])?)
}

/// DECRBY key decrement
fn decrby(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    add(cx, &args[1], parse::int(&args[2])?.checked_neg().ok_or(error::DECR_OVERFLOW)?)
}

/// Adds to the integer of `key`, which keeps its lifetime and tags, and replies with the sum.
pub(crate) fn add(cx: &mut Cx, key: &[u8], delta: i64) -> Result<(), CmdError> {
    let sum = match cx.keys.entry_mut(key) {
        None => {
            cx.keys.put(key, Payload::Int(delta), Extras::default());
            delta
        }
        Some(entry) => {
            let old = match entry.value() {
                ValueRef::Int(n) => n,
                _ => parse_i64(text(entry)?.bytes()).ok_or(error::NOT_AN_INTEGER)?,
            };
            let sum = old.checked_add(delta).ok_or(error::OVERFLOW)?;
            if !entry.set_int(sum) {
                let extras = entry.extras();
                cx.keys.update(key, Payload::Int(sum), extras);
            }
            sum
        }
    };
    // Redis uses the same event for both directions.
    cx.keys.modified(notify::STRING, "incrby", key);
    cx.out.int(sum);
    Ok(())
}

/// INCRBYFLOAT key increment
fn incrbyfloat(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let (old, extras) = match cx.keys.entry_mut(key) {
        None => (LongDouble::ZERO, Extras::default()),
        Some(entry) => {
            let old = LongDouble::parse(text(entry)?.bytes()).ok_or(error::NOT_A_FLOAT)?;
            (old, entry.extras())
        }
    };
    let sum = old + LongDouble::parse(&args[2]).ok_or(error::NOT_A_FLOAT)?;
    if !sum.is_finite() {
        return Err(error::NAN_OR_INFINITY);
    }
    let mut digits = Vec::new();
    sum.format(&mut digits);
    cx.keys.update(key, Payload::text(&digits), extras);
    cx.keys.modified(notify::STRING, "incrbyfloat", key);
    cx.out.bulk(&digits);
    Ok(())
}

/// The options of INCREX. The numbers stay text until it is known of which kind they are.
#[derive(Default)]
struct Options<'a> {
    by: Option<&'a [u8]>,
    is_float: bool,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturate: bool,
    persist: bool,
    time: Option<(Time, &'a [u8])>,
    /// Whether a key that has an expiry keeps it.
    only_new: bool,
}

impl<'a> Options<'a> {
    /// Parses the options, each of which may be given once.
    fn parse(args: Args<'a>) -> Result<Self, CmdError> {
        let mut options = Options::default();
        let mut at = 2;
        while at < args.len() {
            let word = &args[at];
            if (is(word, "byint") || is(word, "byfloat")) && options.by.is_none() {
                options.is_float = is(word, "byfloat");
                options.by = Some(operand(&args, &mut at)?);
            } else if is(word, "lbound") && options.lower.is_none() {
                options.lower = Some(operand(&args, &mut at)?);
            } else if is(word, "ubound") && options.upper.is_none() {
                options.upper = Some(operand(&args, &mut at)?);
            } else if is(word, "saturate") && !options.saturate {
                options.saturate = true;
            } else if is(word, "enx") && !options.only_new {
                options.only_new = true;
            } else if options.persist || options.time.is_some() {
                return Err(error::SYNTAX);
            } else if is(word, "persist") {
                options.persist = true;
            } else {
                let time = Time::of_option(word).ok_or(error::SYNTAX)?;
                options.time = Some((time, operand(&args, &mut at)?));
            }
            at += 1;
        }
        if options.only_new && options.persist { Err(error::SYNTAX) } else { Ok(options) }
    }

    fn expiry(&self, now_ms: i64) -> Result<Ttl, CmdError> {
        match self.time {
            Some((time, amount)) => Ok(Ttl::At(time.positive_to_unix_ms(amount, now_ms, "increx")?)),
            None if self.only_new => Err(CmdError::new("ERR ENX flag requires an expiration")),
            None if self.persist => Ok(Ttl::Clear),
            None => Ok(Ttl::Keep),
        }
    }
}

/// An increment with the bounds of its result.
struct Increment<N> {
    by: N,
    lower: N,
    upper: N,
    saturate: bool,
}

impl<N: Copy + PartialOrd + Add<Output = N>> Increment<N> {
    /// Reads the numbers of a request; `by`, `lower` and `upper` are the defaults, `kind` is what an argument
    /// that `read` refuses is not.
    fn parse(
        options: &Options,
        (by, lower, upper): (N, N, N),
        read: impl Fn(&[u8]) -> Option<N>,
        kind: &str,
    ) -> Result<Self, CmdError> {
        let number = |text: Option<&[u8]>, name: &str, default: N| match text {
            None => Ok(default),
            Some(text) => read(text).ok_or_else(|| CmdError::with(format!("ERR {name} is not {kind}"))),
        };
        let by = number(options.by, "Increment", by)?;
        let lower = number(options.lower, "LBOUND", lower)?;
        let upper = number(options.upper, "UBOUND", upper)?;
        if lower > upper {
            return Err(CmdError::new("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok(Increment { by, lower, upper, saturate: options.saturate })
    }

    /// The number after `old`; `None` if that is out of bounds.
    fn after(&self, old: N) -> Option<N> {
        let sum = old + self.by;
        if sum > self.upper {
            self.saturate.then_some(self.upper)
        } else if sum < self.lower {
            self.saturate.then_some(self.lower)
        } else {
            Some(sum)
        }
    }
}

/// INCREX key [BYFLOAT float | BYINT integer] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] [EX seconds
/// | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]
fn increx(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let options = Options::parse(args)?;
    if options.is_float { increx_float(cx, &args[1], &options) } else { increx_int(cx, &args[1], &options) }
}

fn increx_int(cx: &mut Cx, key: &[u8], options: &Options) -> Result<(), CmdError> {
    // Sums of two 64-bit numbers fit into 128 bits.
    let limits = (1, i64::MIN.into(), i64::MAX.into());
    let read = |text: &[u8]| parse_i64(text).map(i128::from);
    let step = Increment::parse(options, limits, read, "an integer or out of range")?;
    let expiry = options.expiry(cx.keys.now_ms)?;
    let old = match cx.keys.entry_mut(key) {
        None => 0,
        Some(entry) => read(text(entry)?.bytes()).ok_or(error::NOT_AN_INTEGER)?,
    };
    let new = step.after(old);
    let value = new.unwrap_or(old);
    // From one end of the range to the other is further than the reply can say.
    let change = i64::try_from(value - old);
    let change = change.map_err(|_| CmdError::new("ERR applied increment would overflow"))?;
    if new.is_some() {
        store(cx, key, Payload::Int(value as i64), "incrby", expiry, options.only_new);
    }
    cx.out.array(2);
    cx.out.int(value as i64);
    cx.out.int(change);
    Ok(())
}

fn increx_float(cx: &mut Cx, key: &[u8], options: &Options) -> Result<(), CmdError> {
    let limits = (LongDouble::ZERO, -LongDouble::MAX, LongDouble::MAX);
    let step = Increment::parse(options, limits, LongDouble::parse, "a valid float")?;
    if !step.by.is_finite() {
        return Err(CmdError::new("ERR BYFLOAT increment cannot be Infinity"));
    }
    let expiry = options.expiry(cx.keys.now_ms)?;
    let old = match cx.keys.entry_mut(key) {
        None => LongDouble::ZERO,
        Some(entry) => LongDouble::parse(text(entry)?.bytes()).ok_or(error::NOT_A_FLOAT)?,
    };
    if !old.is_finite() {
        return Err(CmdError::new("ERR value cannot be Infinity"));
    }
    let new = step.after(old).filter(|new| new.is_finite());
    let sum = new.unwrap_or(old);
    let applied = sum + -old;
    if !applied.is_finite() {
        return Err(CmdError::new("ERR applied increment would be Infinity"));
    }
    let (mut value, mut change) = (Vec::new(), Vec::new());
    sum.format(&mut value);
    applied.format(&mut change);
    if new.is_some() {
        store(cx, key, Payload::text(&value), "incrbyfloat", expiry, options.only_new);
    }
    cx.out.array(2);
    cx.out.double_text(&value);
    cx.out.double_text(&change);
    Ok(())
}

/// Stores the result of INCREX and changes the expiry of its key.
fn store(cx: &mut Cx, key: &[u8], value: Payload, event: &'static str, expiry: Ttl, only_new: bool) {
    let extras = cx.keys.entry_mut(key).map(|entry| entry.extras()).unwrap_or_default();
    let old = extras.expires_at;
    if only_new && cx.keys.has_default_lifetime(key) {
        store(cx, key, value, event, expiry, false);
        // A replica that ran the command would keep that lifetime.
        return cx.keys.note_states();
    }
    let expiry = if only_new && old.is_some() { Ttl::Keep } else { expiry };
    let expires_at = match expiry {
        Ttl::Keep => old,
        Ttl::Clear => None,
        Ttl::At(at_ms) if cx.keys.is_past(at_ms) => {
            if cx.keys.exists(key) {
                expire_now(cx, key);
            }
            return;
        }
        Ttl::At(at_ms) => Some(at_ms),
    };
    cx.keys.update(key, value, Extras { expires_at, ..extras });
    cx.keys.modified(notify::STRING, event, key);
    match expiry {
        Ttl::At(_) => cx.keys.event(notify::GENERIC, "expire", key),
        Ttl::Clear if old.is_some() => cx.keys.event(notify::GENERIC, "persist", key),
        _ => {}
    }
}
