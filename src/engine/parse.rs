//! Parses arguments used by many commands: numbers, expiry times, option words.

use super::error::{self, CmdError};
use crate::text::number;
use shoal_protocol::resp::Args;

/// Parses an integer.
pub fn int(arg: &[u8]) -> Result<i64, CmdError> {
    number::parse_i64(arg).ok_or(error::NOT_AN_INTEGER)
}

/// Parses a floating-point number.
pub fn float(arg: &[u8]) -> Result<f64, CmdError> {
    number::parse_f64(arg).ok_or(error::NOT_A_FLOAT)
}

/// Parses a non-negative integer; all failures give the same error.
pub fn non_negative(arg: &[u8]) -> Result<usize, CmdError> {
    at_least(0, arg, error::NOT_POSITIVE)
}

/// Parses an integer of at least `least`; returns the error `otherwise` on failure.
pub fn at_least(least: usize, arg: &[u8], otherwise: CmdError) -> Result<usize, CmdError> {
    let number = number::parse_i64(arg).and_then(|n| usize::try_from(n).ok());
    number.filter(|&n| n >= least).ok_or(otherwise)
}

/// Parses an integer that can be negated.
pub fn symmetric(arg: &[u8]) -> Result<i64, CmdError> {
    match int(arg)? {
        i64::MIN => Err(error::NOT_SYMMETRIC),
        n => Ok(n),
    }
}

/// Parses the number of one of `databases` databases.
pub fn database(arg: &[u8], databases: usize) -> Result<usize, CmdError> {
    let number = i32::try_from(int(arg)?).map_err(|_| error::NOT_AN_INT32)?;
    usize::try_from(number).ok().filter(|db| *db < databases).ok_or(error::BAD_DB)
}

/// Whether `arg` is `word`, ignoring case.
#[inline]
pub fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// The units of time arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Time {
    /// Seconds from now.
    Seconds,
    /// Milliseconds from now.
    Millis,
    /// Unix time in seconds.
    UnixSeconds,
    /// Unix time in milliseconds.
    UnixMillis,
}

impl Time {
    /// The unit for an option word (EX, PX, EXAT, PXAT).
    pub fn of_option(word: &[u8]) -> Option<Time> {
        [("ex", Time::Seconds), ("px", Time::Millis), ("exat", Time::UnixSeconds), ("pxat", Time::UnixMillis)]
            .into_iter()
            .find_map(|(name, time)| is(word, name).then_some(time))
    }

    /// Converts an amount to Unix time in ms. If the result exceeds 64 bits, the error names `command`.
    pub fn to_unix_ms(self, amount: i64, now_ms: i64, command: &str) -> Result<i64, CmdError> {
        let in_ms = match self {
            Time::Seconds | Time::UnixSeconds => amount.checked_mul(1000),
            Time::Millis | Time::UnixMillis => Some(amount),
        };
        let at_ms = match self {
            Time::Seconds | Time::Millis => in_ms.and_then(|ms| ms.checked_add(now_ms)),
            Time::UnixSeconds | Time::UnixMillis => in_ms,
        };
        at_ms.ok_or_else(|| error::bad_expire(command))
    }

    /// [`Time::to_unix_ms`] for an argument that must be positive.
    pub fn positive_to_unix_ms(self, arg: &[u8], now_ms: i64, command: &str) -> Result<i64, CmdError> {
        match int(arg)? {
            ..=0 => Err(error::bad_expire(command)),
            amount => self.to_unix_ms(amount, now_ms, command),
        }
    }
}

/// The expiry in a request whose arguments have not been checked yet.
#[derive(Clone, Copy)]
pub(crate) struct Expiry<'a> {
    time: Time,
    amount: &'a [u8],
}

impl<'a> Expiry<'a> {
    /// The one that follows the key, in this unit of `time`.
    pub(crate) fn after_key(args: Args<'a>, time: Time) -> Option<Expiry<'a>> {
        Some(Expiry { time, amount: args.get(2)? })
    }

    /// The one among the options that begin at the position `from`.
    pub(crate) fn among_options(args: Args<'a>, from: usize) -> Option<Expiry<'a>> {
        (from..args.len().saturating_sub(1))
            .find_map(|at| Some(Expiry { time: Time::of_option(&args[at])?, amount: args.get(at + 1)? }))
    }

    /// Whether it is a Unix time, which may pass before the request runs.
    pub(crate) fn is_absolute(self) -> bool {
        matches!(self.time, Time::UnixSeconds | Time::UnixMillis)
    }

    /// Whether it deletes at once. Only a Unix time needs the clock.
    pub(crate) fn has_passed(self, unix_ms: impl FnOnce() -> i64) -> bool {
        if !self.is_absolute() {
            return matches!(self.amount, b"0" | [b'-', ..]);
        }
        let at_ms = int(self.amount).and_then(|amount| self.time.to_unix_ms(amount, 0, ""));
        at_ms.is_ok_and(|at_ms| at_ms <= unix_ms())
    }
}

/// The argument after the option at `*at`; advances `*at` to it.
pub fn operand<'a>(args: &Args<'a>, at: &mut usize) -> Result<&'a [u8], CmdError> {
    *at += 1;
    args.get(*at).ok_or(error::SYNTAX)
}

/// Whether any of `options` is among the `words`, outside a list of tags, or of fields with their values.
pub(crate) fn has_option(words: Args, options: &[&str]) -> bool {
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if is(word, "tags") || is(word, "fields") {
            let width = if is(word, "tags") { 1 } else { 2 };
            let count = words.next().and_then(|count| int(count).ok()).unwrap_or(0);
            words.by_ref().take((count as usize).saturating_mul(width)).for_each(drop);
        } else if options.iter().any(|option| is(word, option)) {
            return true;
        }
    }
    false
}

/// Whether the argument at `index` is one of the `count` after `word`.
pub(crate) fn follows(args: Args, index: usize, word: &str, count: usize) -> bool {
    (1..=count).any(|back| index > back && is(&args[index - back], word))
}
