//! Parses arguments used by many commands: numbers, expiry times, option words.

use super::error::{self, CmdError};
use crate::text::number;
use shoal_protocol::resp::Args;

/// Parses an integer.
pub fn int(arg: &[u8]) -> Result<i64, CmdError> {
    number::parse_i64(arg).ok_or(error::NOT_AN_INTEGER)
}

/// Parses a floating-point number.
pub(crate) fn float(arg: &[u8]) -> Result<f64, CmdError> {
    number::parse_f64(arg).ok_or(error::NOT_A_FLOAT)
}

/// Parses a non-negative integer; all failures give the same error.
pub(crate) fn non_negative(arg: &[u8]) -> Result<usize, CmdError> {
    at_least(0, arg, error::NOT_POSITIVE)
}

/// Parses an integer of at least `least`; returns the error `otherwise` on failure.
pub(crate) fn at_least(least: usize, arg: &[u8], otherwise: CmdError) -> Result<usize, CmdError> {
    let number = number::parse_i64(arg).and_then(|n| usize::try_from(n).ok());
    number.filter(|&n| n >= least).ok_or(otherwise)
}

/// The positive number of a `LIMIT n` that ends a request. It is only a hint, as these words may be keys.
pub(crate) fn final_limit(args: Args) -> Option<usize> {
    let at = args.len().checked_sub(2).filter(|at| is(&args[*at], "limit"))?;
    non_negative(&args[at + 1]).ok().filter(|limit| *limit > 0)
}

/// Parses an integer that can be negated.
pub(crate) fn symmetric(arg: &[u8]) -> Result<i64, CmdError> {
    match int(arg)? {
        i64::MIN => Err(error::NOT_SYMMETRIC),
        n => Ok(n),
    }
}

/// Parses the number of one of `databases` databases.
pub(crate) fn database(arg: &[u8], databases: usize) -> Result<usize, CmdError> {
    let number = i32::try_from(int(arg)?).map_err(|_| error::NOT_AN_INT32)?;
    usize::try_from(number).ok().filter(|db| *db < databases).ok_or(error::BAD_DB)
}

/// Whether `arg` is `word`, ignoring case.
#[inline]
pub(crate) fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// The units of time arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Time {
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
    pub(crate) fn of_option(word: &[u8]) -> Option<Time> {
        [("ex", Time::Seconds), ("px", Time::Millis), ("exat", Time::UnixSeconds), ("pxat", Time::UnixMillis)]
            .into_iter()
            .find_map(|(name, time)| is(word, name).then_some(time))
    }

    /// Converts an amount to Unix time in ms. If the result exceeds 64 bits, the error names `command`.
    pub(crate) fn to_unix_ms(self, amount: i64, now_ms: i64, command: &str) -> Result<i64, CmdError> {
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
    pub(crate) fn positive_to_unix_ms(self, arg: &[u8], now_ms: i64, command: &str) -> Result<i64, CmdError> {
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
        let mut words = outside_lists(args.from(from));
        Some(Expiry { time: words.find_map(Time::of_option)?, amount: words.next()? })
    }

    /// Whether it is a Unix time, which may pass before the request runs.
    pub(crate) fn is_absolute(self) -> bool {
        matches!(self.time, Time::UnixSeconds | Time::UnixMillis)
    }

    /// Whether it is not in the future. Only a Unix time needs the clock.
    pub(crate) fn has_passed(self, unix_ms: impl FnOnce() -> i64) -> bool {
        if !self.is_absolute() {
            return matches!(self.amount, b"0" | [b'-', ..]);
        }
        let at_ms = int(self.amount).and_then(|amount| self.time.to_unix_ms(amount, 0, ""));
        at_ms.is_ok_and(|at_ms| at_ms <= unix_ms())
    }
}

/// The argument after the option at `*at`; advances `*at` to it.
pub(crate) fn operand<'a>(args: &Args<'a>, at: &mut usize) -> Result<&'a [u8], CmdError> {
    *at += 1;
    args.get(*at).ok_or(error::SYNTAX)
}

/// Whether any of `options` is among the `words`, outside a list of tags, or of fields with their values.
pub(crate) fn has_option(words: Args, options: &[&str]) -> bool {
    outside_lists(words).any(|word| options.iter().any(|option| is(word, option)))
}

/// The `words` without any list of tags, or of fields with their values.
fn outside_lists(words: Args<'_>) -> impl Iterator<Item = &[u8]> {
    let mut words = words.iter();
    std::iter::from_fn(move || {
        let word = words.next()?;
        if is(word, "tags") || is(word, "fields") {
            let width = if is(word, "tags") { 1 } else { 2 };
            let count = words.next().and_then(|count| int(count).ok()).unwrap_or(0);
            words.by_ref().take((count as usize).saturating_mul(width)).for_each(drop);
        }
        Some(word)
    })
}

/// Whether the argument at `index` is one of the `count` after `word`.
pub(crate) fn follows(args: Args, index: usize, word: &str, count: usize) -> bool {
    (1..=count).any(|back| index > back && is(&args[index - back], word))
}

#[cfg(test)]
mod tests {
    use crate::engine::table;
    use shoal_protocol::resp::OwnedArgs;

    #[test]
    fn the_rows_find_an_expiry_that_has_passed() {
        let passed = "EXPIRE k 0|PEXPIRE k -1|EXPIREAT k 5|PEXPIREAT k 5000|SET k v TAGS 1 ex PXAT 1|GETEX k exat 1|MSETEX 1 k v EXAT 1|\
                      HEXPIRE k 0 FIELDS 1 f|HGETEX k EX 0 FIELDS 1 f|HSETEX k PX 0 FIELDS 1 f v|RESTORE k 1 v ABSTTL|INCREX k PXAT 1";
        let others = "EXPIRE k 1|EXPIREAT k 6|EXPIREAT k x|SET k v|SET k v EX|SET k ex 0|SET k v EX 60|SET k v TAGS 2 ex 0|MSETEX 1 ex 0|\
                      MSETEX 9 k v|HSETEX k FIELDS 2 px 0 py 0|RESTORE k 1 v|RESTORE k 0 v ABSTTL";
        for (lines, has_passed) in [(passed, true), (others, false)] {
            for line in lines.split('|') {
                let args = OwnedArgs::from_iter(line.split(' '));
                let expiry = table::find(args.as_args()).unwrap().command.inspect.expiry_of(args.as_args());
                assert_eq!(expiry.is_some_and(|expiry| expiry.has_passed(|| 5000)), has_passed, "{line}");
            }
        }
    }
}
