//! Parses and formats numbers of clients: integers, doubles, amounts of memory.
//!
//! Parsing is strict on purpose. An integer has exactly one valid representation, so a parsed value can be
//! stored as a number and returned byte for byte. Doubles are parsed like C's `strtod`, except that leading
//! blanks, NaN and values out of range are rejected.
//!
//! Invariant: invalid input returns `None` and never causes a panic or a wrapped value.

pub use shoal_protocol::resp::{format_double as format_f64, parse_i64};

use super::float::{self, Literal};

/// Parses an unsigned integer like C's `strtoull`: leading blanks, a sign and leading zeros are allowed.
/// Negative numbers wrap around, unless they are in canonical form. Redis parses stream ids and cursors in
/// this way.
pub fn parse_u64_as_c(text: &[u8]) -> Option<u64> {
    if let Some(number) = parse_i64(text) {
        return u64::try_from(number).ok();
    }
    let blank = |b: &u8| matches!(b, b' ' | b'\t'..=b'\r');
    let start = text.iter().position(|b| !blank(b))?;
    let (negative, digits) = match &text[start..] {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] | digits => (false, digits),
    };
    if digits.is_empty() {
        return None;
    }
    let number = digits.iter().try_fold(0u64, |n, &b| {
        b.is_ascii_digit().then(|| n.checked_mul(10)?.checked_add(u64::from(b - b'0'))).flatten()
    })?;
    Some(if negative { number.wrapping_neg() } else { number })
}

/// Parses a double, for scores and floating-point arguments: decimal, hexadecimal (`0x1.8p3`), or `inf` and
/// `infinity` in any case. Rejects blanks, NaN, finite numbers that overflow, and non-zero numbers too small
/// for a double.
pub fn parse_f64(text: &[u8]) -> Option<f64> {
    // Most scores are short integers, which can be converted exactly.
    if text.len() <= 15
        && let Some(whole) = parse_i64(text)
    {
        return Some(whole as f64);
    }
    match float::scan(text)? {
        Literal::Infinity { negative } => Some(if negative { f64::NEG_INFINITY } else { f64::INFINITY }),
        Literal::Hex(hex) => hex.to_f64(),
        Literal::Decimal(decimal) => {
            let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
            let vanished = value == 0.0 && !decimal.is_zero();
            (value.is_finite() && !vanished).then_some(value)
        }
    }
}

/// Appends `value` with exactly `decimals` (1 to 17) decimal places: `190424.0000`.
///
/// Ties are rounded to even. Intended for magnitudes below 2^63 / 10^decimals; larger values saturate.
pub fn format_fixed(value: f64, decimals: u32, out: &mut Vec<u8>) {
    let unit = 10u64.pow(decimals);
    let scaled = (value * unit as f64).round_ties_even() as i64;
    if scaled < 0 {
        out.push(b'-');
    }
    let size = scaled.unsigned_abs();
    out.extend_from_slice(itoa::Buffer::new().format(size / unit).as_bytes());
    out.push(b'.');
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(size % unit);
    out.resize(out.len() + decimals as usize - digits.len(), b'0');
    out.extend_from_slice(digits.as_bytes());
}

/// Appends `value` like C's `%.<digits>g`: with up to `digits` (1 to 17) significant digits, no trailing
/// zeros, and an exponent if that is shorter. 17 digits identify every double.
pub fn format_general(value: f64, digits: usize, out: &mut Vec<u8>) {
    if !value.is_finite() {
        let sign = if value.is_sign_negative() { "-" } else { "" };
        let word = if value.is_nan() { "nan" } else { "inf" };
        out.extend_from_slice(sign.as_bytes());
        out.extend_from_slice(word.as_bytes());
        return;
    }
    // Most numbers are small integers, which are rounded by no number of digits.
    let whole = value as i64;
    if whole as f64 == value
        && whole.unsigned_abs() < 10u64.pow(digits as u32)
        && value.to_bits() != (-0f64).to_bits()
    {
        return out.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
    }
    let rounded = format!("{value:.*e}", digits - 1);
    let (mantissa, exponent) = rounded.split_once('e').expect("an exponent was asked for");
    let exponent: i32 = exponent.parse().expect("it is a small integer");
    if (-4..digits as i32).contains(&exponent) {
        let decimals = (digits as i32 - 1 - exponent) as usize;
        out.extend_from_slice(trim(&format!("{value:.decimals$}")).as_bytes());
    } else {
        let sign = if exponent < 0 { '-' } else { '+' };
        let size = exponent.unsigned_abs();
        out.extend_from_slice(format!("{}e{sign}{size:02}", trim(mantissa)).as_bytes());
    }
}

/// Removes trailing zeros after the decimal point.
fn trim(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

/// Parses an amount of memory from a configuration file: digits, optionally followed by `b`, `k` (1000), `kb`
/// (1024), `m`, `mb`, `g` or `gb` in any case. Returns `None` if it is invalid or exceeds 2^64.
pub fn parse_memory(text: &[u8]) -> Option<u64> {
    let unit_at = text.iter().position(|b| !b.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(unit_at);
    let factor: u64 = match unit.to_ascii_lowercase().as_slice() {
        b"" | b"b" => 1,
        b"k" => 1000,
        b"kb" => 1 << 10,
        b"m" => 1_000_000,
        b"mb" => 1 << 20,
        b"g" => 1_000_000_000,
        b"gb" => 1 << 30,
        _ => return None,
    };
    std::str::from_utf8(digits).ok()?.parse::<u64>().ok()?.checked_mul(factor)
}

/// The digits of `bytes` in lower-case hexadecimal, two for each byte.
pub fn hex_digits(bytes: &[u8]) -> impl Iterator<Item = u8> {
    let digit = |half: u8| b"0123456789abcdef"[usize::from(half)];
    bytes.iter().flat_map(move |byte| [digit(byte >> 4), digit(byte & 15)])
}

/// Parses `yes` or `no`, ignoring case.
pub fn parse_yes_no(text: &[u8]) -> Option<bool> {
    if text.eq_ignore_ascii_case(b"yes") {
        Some(true)
    } else if text.eq_ignore_ascii_case(b"no") {
        Some(false)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ids_are_read_as_c_reads_numbers() {
        for (text, expected) in [
            ("1", Some(1)),
            ("007", Some(7)),
            (" \t+5", Some(5)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            (" -1", Some(u64::MAX)),
            ("-1", None),
            ("-0", Some(0)),
            ("", None),
            (" ", None),
            ("+-1", None),
            ("1 ", None),
            ("1x", None),
        ] {
            assert_eq!(parse_u64_as_c(text.as_bytes()), expected, "{text:?}");
        }
    }

    #[test]
    fn general_spelling_is_c_s() {
        let spelled = |value, digits| {
            let mut out = Vec::new();
            format_general(value, digits, &mut out);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(spelled(0.1, 17), "0.10000000000000001");
        assert_eq!(spelled(0.1, 14), "0.1");
        assert_eq!(spelled(1e15, 14), "1e+15");
        assert_eq!(spelled(1e15, 17), "1000000000000000");
        assert_eq!(spelled(-0.00001, 14), "-1e-05");
        assert_eq!(spelled(0.0001, 14), "0.0001");
        assert_eq!(spelled(99_999_999_999_999.9, 14), "1e+14");
        assert_eq!(spelled(1.5e300, 17), "1.5000000000000001e+300");
        assert_eq!(spelled(f64::NEG_INFINITY, 14), "-inf");
        assert_eq!(spelled(0.0, 14), "0");
    }

    #[test]
    fn doubles_are_read_as_redis_reads_scores() {
        for (text, expected) in [
            ("1", Some(1.0)),
            ("+1", Some(1.0)),
            ("007", Some(7.0)),
            ("-1.5", Some(-1.5)),
            (".5", Some(0.5)),
            ("5.", Some(5.0)),
            ("+.5e1", Some(5.0)),
            ("1e3", Some(1000.0)),
            ("1E-3", Some(0.001)),
            ("0x10", Some(16.0)),
            ("-0X.8p1", Some(-1.0)),
            ("0x1.fffffffffffff8p0", Some(2.0)),
            ("0x1.fffffffffffff7p0", Some(1.9999999999999998)),
            ("0x1p-1074", Some(5e-324)),
            ("0x1p-1076", None),
            ("0x1p1024", None),
            ("0x1.fffffffffffffp1023", Some(f64::MAX)),
            ("0x0p99999999999", Some(0.0)),
            ("inf", Some(f64::INFINITY)),
            ("+Inf", Some(f64::INFINITY)),
            ("-INFINITY", Some(f64::NEG_INFINITY)),
            ("0e99999999999999999999", Some(0.0)),
            ("4.9e-324", Some(5e-324)),
            ("1e-400", None),
            ("1e400", None),
            ("-1e400", None),
            ("nan", None),
            ("-nan", None),
            ("nan(1)", None),
            ("infin", None),
            ("", None),
            ("-", None),
            (".", None),
            ("e5", None),
            ("1e", None),
            ("1e+", None),
            (" 1", None),
            ("1 ", None),
            ("1\0", None),
            ("0x", None),
            ("0x.", None),
            ("0x1p", None),
            ("1_0", None),
            ("1,5", None),
        ] {
            assert_eq!(parse_f64(text.as_bytes()), expected, "{text}");
        }
        assert!(parse_f64(b"-0").unwrap().is_sign_negative());
    }

    #[test]
    fn a_fixed_number_of_decimals_is_written_after_rounding() {
        for (value, expected) in [
            (0.0, "0.0000"),
            (166274.15156960033, "166274.1516"),
            (0.00004, "0.0000"),
            (-0.00004, "0.0000"),
            (0.775, "0.7750"),
            (-1.5, "-1.5000"),
        ] {
            let mut out = Vec::new();
            format_fixed(value, 4, &mut out);
            assert_eq!(out, expected.as_bytes());
        }
    }

    #[test]
    fn seventeen_digits_are_written_as_c_writes_them() {
        for (value, expected) in [
            (0.1, "0.10000000000000001"),
            (1.5, "1.5"),
            (-2.5, "-2.5"),
            (100.0, "100"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (1.5e17, "1.5e+17"),
            (1e-5, "1.0000000000000001e-05"),
            (-1e-5, "-1.0000000000000001e-05"),
            (0.0001, "0.0001"),
            (f64::from_bits(20), "9.8813129168249309e-323"),
            (f64::MAX, "1.7976931348623157e+308"),
            (f64::NEG_INFINITY, "-inf"),
            (-0.0, "-0"),
        ] {
            let mut out = Vec::new();
            format_general(value, 17, &mut out);
            assert_eq!(String::from_utf8_lossy(&out), expected);
        }
    }

    #[test]
    fn memory_has_units_and_switches_are_yes_or_no() {
        for (text, expected) in [
            ("0", Some(0)),
            ("100", Some(100)),
            ("100b", Some(100)),
            ("1k", Some(1000)),
            ("1KB", Some(1024)),
            ("100mb", Some(100 << 20)),
            ("2m", Some(2_000_000)),
            ("1Gb", Some(1 << 30)),
            ("3g", Some(3_000_000_000)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551615k", None),
            ("", None),
            ("mb", None),
            ("-1", None),
            ("+1", None),
            ("1.5gb", None),
            ("1 kb", None),
            ("1tb", None),
        ] {
            assert_eq!(parse_memory(text.as_bytes()), expected, "{text}");
        }
        assert_eq!(parse_yes_no(b"Yes"), Some(true));
        assert_eq!(parse_yes_no(b"no"), Some(false));
        assert_eq!(parse_yes_no(b"on"), None);
    }

    proptest! {
        #[test]
        fn every_integer_reads_back(n: i64) {
            prop_assert_eq!(parse_i64(n.to_string().as_bytes()), Some(n));
        }

        #[test]
        fn an_integer_that_parses_has_that_spelling(text in "[-+0-9 ]{0,22}") {
            if let Some(n) = parse_i64(text.as_bytes()) {
                prop_assert_eq!(n.to_string(), text);
            }
        }

        #[test]
        fn every_double_reads_back(value: f64) {
            prop_assume!(!value.is_nan());
            let mut text = Vec::new();
            format_f64(value, &mut text);
            prop_assert_eq!(parse_f64(&text).map(f64::to_bits), Some(value.to_bits()));
        }
    }
}
