//! Parses numbers like C's `strtod`, and provides random numbers.

use super::convert::{to_number, truncate, type_name};
use super::shim::define;
use mlua::{Lua, Result, Table};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The 48-bit generator of POSIX (`lrand48`). As with Redis, a script that seeds it gets the same numbers on
/// every machine.
pub(crate) struct Rand48 {
    state: AtomicU64,
    is_seeded: AtomicBool,
}

impl Rand48 {
    fn seed(&self, seed: u32) {
        self.state.store((u64::from(seed) << 16) | 0x330e, Relaxed);
        self.is_seeded.store(true, Relaxed);
    }

    /// Forgets the seed of a script, whose author would know the numbers of the next.
    pub(crate) fn reset(&self) {
        if self.is_seeded.load(Relaxed) {
            self.state.store(fastrand::u64(..), Relaxed);
            self.is_seeded.store(false, Relaxed);
        }
    }

    /// A number from 0 to below 1. Only one script runs at a time, so the steps need not be one.
    fn fraction(&self) -> f64 {
        const MOST: u64 = i32::MAX as u64;
        let next = self.state.load(Relaxed).wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
        self.state.store(next, Relaxed);
        ((next >> 17) % MOST) as f64 / MOST as f64
    }
}

/// Replaces the random functions of `math`: those of the C library are of poor quality and share one state
/// between all threads.
pub(crate) fn define_random(lua: &Lua, math: &Table) -> Result<Arc<Rand48>> {
    let generator = Arc::new(Rand48 { state: AtomicU64::new(fastrand::u64(..)), is_seeded: false.into() });
    let (random, seeded) = (Arc::clone(&generator), Arc::clone(&generator));
    define(lua, math, "randomseed", move |_, args| {
        let wanted = args.front().and_then(to_number);
        let wanted = wanted.ok_or("bad argument #1 to 'randomseed' (number expected, got no value)")?;
        seeded.seed(truncate(wanted) as u32);
        Ok(())
    })?;
    define(lua, math, "random", move |_, args| {
        let fraction = random.fraction();
        let bound = |at: usize| {
            let bound = to_number(&args[at]).ok_or_else(|| {
                let got = type_name(&args[at]);
                format!("bad argument #{} to 'random' (number expected, got {got})", at + 1)
            })?;
            Ok::<f64, String>(bound.trunc())
        };
        match args.len() {
            0 => Ok(fraction),
            1 => {
                let high = bound(0)?;
                if high < 1.0 {
                    return Err("bad argument #1 to 'random' (interval is empty)".into());
                }
                Ok((fraction * high).floor() + 1.0)
            }
            2 => {
                let (low, high) = (bound(0)?, bound(1)?);
                if low > high {
                    return Err("bad argument #2 to 'random' (interval is empty)".into());
                }
                Ok((fraction * (high - low + 1.0)).floor() + low)
            }
            _ => Err("wrong number of arguments".into()),
        }
    })?;
    Ok(generator)
}

/// The number at the start of `text` and its length in bytes, which is 0 if there is none.
pub(crate) fn parse_prefix(text: &[u8]) -> (f64, usize) {
    let sign = usize::from(matches!(text.first(), Some(b'-' | b'+')));
    let negative = text.first() == Some(&b'-');
    let body = &text[sign..];
    let signed = |value: f64| if negative { -value } else { value };
    let starts =
        |word: &str| body.len() >= word.len() && body[..word.len()].eq_ignore_ascii_case(word.as_bytes());
    if starts("infinity") {
        return (signed(f64::INFINITY), sign + 8);
    }
    if starts("inf") {
        return (signed(f64::INFINITY), sign + 3);
    }
    if starts("nan") {
        return (signed(f64::NAN), sign + 3);
    }
    if starts("0x") {
        let digits = body[2..].iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
        if digits > 0 {
            let value = body[2..2 + digits]
                .iter()
                .fold(0.0, |sum, &digit| sum * 16.0 + f64::from(char::from(digit).to_digit(16).unwrap_or(0)));
            return (signed(value), sign + 2 + digits);
        }
    }
    let digits = |from: usize| body[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let whole = digits(0);
    let mut len = whole;
    let mut any = whole > 0;
    if body.get(len) == Some(&b'.') {
        let fraction = digits(len + 1);
        any |= fraction > 0;
        if any {
            len += 1 + fraction;
        }
    }
    if !any {
        return (0.0, 0);
    }
    if matches!(body.get(len), Some(b'e' | b'E')) {
        let exponent_sign = usize::from(matches!(body.get(len + 1), Some(b'-' | b'+')));
        let from = len + 1 + exponent_sign;
        let exponent = if from <= body.len() { digits(from) } else { 0 };
        if exponent > 0 {
            len = from + exponent;
        }
    }
    let spelled = std::str::from_utf8(&body[..len]).unwrap_or("0");
    (signed(spelled.parse().unwrap_or(0.0)), sign + len)
}

#[cfg(test)]
mod tests {
    use super::parse_prefix;

    #[test]
    fn the_longest_head_that_is_a_number() {
        for (text, value, len) in [
            ("12,", 12.0, 2),
            ("-0.5e1x", -5.0, 6),
            ("1e", 1.0, 1),
            ("1e+", 1.0, 1),
            (".5", 0.5, 2),
            ("5.", 5.0, 2),
            ("0x1F", 31.0, 4),
            ("-inf", f64::NEG_INFINITY, 4),
            ("-", 0.0, 0),
            (".", 0.0, 0),
        ] {
            assert_eq!(parse_prefix(text.as_bytes()), (value, len), "{text}");
        }
    }
}
