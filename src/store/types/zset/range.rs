//! Ranges of a sorted set as commands specify them: by score, or by member among equal scores.
//!
//! A range tells whether something is before, in or after it; the sorted set converts the range to ranks. The
//! syntax is that of Redis, including the corner cases that arise because the bounds of ZRANGEBYSCORE are
//! parsed with C's `strtod`.

use shoal_base::text::number::parse_f64;

/// Scores from `min` to `max`. Empty if `min` is greater than `max`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoreRange {
    /// The lower bound. Never NaN.
    pub min: f64,
    /// The upper bound. Never NaN.
    pub max: f64,
    /// Whether `min` itself is excluded.
    pub min_exclusive: bool,
    /// Whether `max` itself is excluded.
    pub max_exclusive: bool,
}

impl ScoreRange {
    /// All scores.
    #[cfg(test)]
    pub(crate) const ALL: ScoreRange =
        ScoreRange { min: f64::NEG_INFINITY, max: f64::INFINITY, min_exclusive: false, max_exclusive: false };

    /// Parses two bounds: a number, `-inf` or `+inf`, preceded by `(` if it is exclusive.
    pub fn parse(min: &[u8], max: &[u8]) -> Option<ScoreRange> {
        let (min, min_exclusive) = parse_score_bound(min)?;
        let (max, max_exclusive) = parse_score_bound(max)?;
        Some(ScoreRange { min, max, min_exclusive, max_exclusive })
    }

    /// Whether the range is after `score`.
    #[inline]
    pub(crate) fn is_after(&self, score: f64) -> bool {
        if self.min_exclusive { score <= self.min } else { score < self.min }
    }

    /// Whether the range is before `score`.
    #[inline]
    pub(crate) fn is_before(&self, score: f64) -> bool {
        if self.max_exclusive { score >= self.max } else { score > self.max }
    }

    /// Whether `score` is in the range.
    #[cfg(test)]
    pub(crate) fn contains(&self, score: f64) -> bool {
        !self.is_after(score) && !self.is_before(score)
    }
}

fn parse_score_bound(text: &[u8]) -> Option<(f64, bool)> {
    let (text, exclusive) = match text {
        [b'(', rest @ ..] => (rest, true),
        _ => (text, false),
    };
    // `strtod` skips blanks and returns 0 for an empty text.
    if text.is_empty() {
        return Some((0.0, exclusive));
    }
    let blanks = text.iter().position(|b| !matches!(b, b' ' | b'\t'..=b'\r')).unwrap_or(text.len());
    let text = &text[blanks..];
    // `strtod` also accepts numbers too large or too small for a double.
    let bound = parse_f64(text).or_else(|| std::str::from_utf8(text).ok()?.parse::<f64>().ok())?;
    (!bound.is_nan()).then_some((bound, exclusive))
}

/// One end of a [`LexRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LexBound<'a> {
    /// Before all members: `-`.
    Lowest,
    /// From or up to this member, inclusive: `[member`.
    Inclusive(&'a [u8]),
    /// From or up to this member, exclusive: `(member`.
    Exclusive(&'a [u8]),
    /// After all members: `+`.
    Highest,
}

impl<'a> LexBound<'a> {
    /// Parses one bound.
    pub(crate) fn parse(text: &'a [u8]) -> Option<LexBound<'a>> {
        match text {
            b"-" => Some(LexBound::Lowest),
            b"+" => Some(LexBound::Highest),
            [b'[', member @ ..] => Some(LexBound::Inclusive(member)),
            [b'(', member @ ..] => Some(LexBound::Exclusive(member)),
            _ => None,
        }
    }
}

/// Members from `min` to `max` in byte order. Empty if `min` is greater than `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LexRange<'a> {
    /// The lower bound.
    pub(crate) min: LexBound<'a>,
    /// The upper bound.
    pub(crate) max: LexBound<'a>,
}

impl<'a> LexRange<'a> {
    /// Parses two bounds: `-`, `+`, `[member` or `(member`.
    pub fn parse(min: &'a [u8], max: &'a [u8]) -> Option<LexRange<'a>> {
        Some(LexRange { min: LexBound::parse(min)?, max: LexBound::parse(max)? })
    }

    /// Whether the range is after `member`.
    pub(crate) fn is_after(&self, member: &[u8]) -> bool {
        match self.min {
            LexBound::Lowest => false,
            LexBound::Inclusive(min) => member < min,
            LexBound::Exclusive(min) => member <= min,
            LexBound::Highest => true,
        }
    }

    /// Whether the range is before `member`.
    pub(crate) fn is_before(&self, member: &[u8]) -> bool {
        match self.max {
            LexBound::Lowest => true,
            LexBound::Inclusive(max) => member > max,
            LexBound::Exclusive(max) => member >= max,
            LexBound::Highest => false,
        }
    }

    /// Whether `member` is in the range.
    #[cfg(test)]
    pub(crate) fn contains(&self, member: &[u8]) -> bool {
        !self.is_after(member) && !self.is_before(member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How redis-server 7.0.15 reads the bounds of ZRANGEBYSCORE.
    #[test]
    fn score_bounds_are_numbers_or_exclude_them() {
        for (text, expected) in [
            ("1.5", Some((1.5, false))),
            ("(1.5", Some((1.5, true))),
            ("-inf", Some((f64::NEG_INFINITY, false))),
            ("+inf", Some((f64::INFINITY, false))),
            ("(Infinity", Some((f64::INFINITY, true))),
            ("+1", Some((1.0, false))),
            ("0x10", Some((16.0, false))),
            ("1e400", Some((f64::INFINITY, false))),
            ("-1e400", Some((f64::NEG_INFINITY, false))),
            ("1e-400", Some((0.0, false))),
            (" 1", Some((1.0, false))),
            ("( \t\n1", Some((1.0, true))),
            ("", Some((0.0, false))),
            ("(", Some((0.0, true))),
            (" ", None),
            ("1 ", None),
            ("((1", None),
            ("[1", None),
            ("nan", None),
            ("(-NaN", None),
            ("1\0", None),
            ("one", None),
        ] {
            assert_eq!(parse_score_bound(text.as_bytes()), expected, "{text:?}");
        }
        assert_eq!(ScoreRange::parse(b"-inf", b"+inf"), Some(ScoreRange::ALL));
        assert!(ScoreRange::parse(b"1", b"x").is_none() && ScoreRange::parse(b"x", b"1").is_none());
    }

    #[test]
    fn scores_in_and_out() {
        let range = ScoreRange::parse(b"1", b"(2").expect("two numbers");
        assert_eq!([0.5, 1.0, 1.5, 2.0, 2.5].map(|s| range.is_after(s)), [true, false, false, false, false]);
        assert_eq!([0.5, 1.0, 1.5, 2.0, 2.5].map(|s| range.is_before(s)), [false, false, false, true, true]);
        assert!(ScoreRange::ALL.contains(f64::NEG_INFINITY) && ScoreRange::ALL.contains(f64::INFINITY));
        let empty = ScoreRange::parse(b"(1", b"(1").expect("two numbers");
        assert!(!empty.contains(1.0));
        let zero = ScoreRange::parse(b"-0", b"0").expect("two numbers");
        assert!(zero.contains(0.0) && zero.contains(-0.0));
    }

    #[test]
    fn lex_bounds_say_whether_they_include_their_member() {
        for (text, expected) in [
            ("-", Some(LexBound::Lowest)),
            ("+", Some(LexBound::Highest)),
            ("[a", Some(LexBound::Inclusive(b"a"))),
            ("(a", Some(LexBound::Exclusive(b"a"))),
            ("[", Some(LexBound::Inclusive(b""))),
            ("((", Some(LexBound::Exclusive(b"("))),
            ("", None),
            ("-a", None),
            ("+a", None),
            ("a", None),
        ] {
            assert_eq!(LexBound::parse(text.as_bytes()), expected, "{text:?}");
        }
        let range = LexRange::parse(b"[b", b"(d").expect("two bounds");
        assert_eq!(["a", "b", "c", "d"].map(|m| range.contains(m.as_bytes())), [false, true, true, false]);
        let none = LexRange::parse(b"+", b"-").expect("two bounds");
        assert!(!none.contains(b""));
    }
}
