//! Glob patterns, as used by KEYS, SCAN MATCH, PSUBSCRIBE, CONFIG GET and ACL rules.
//!
//! `*` matches any number of bytes, `?` one byte, `[abc]`, `[a-z]` and `[^a]` one byte of a class, `\x` the
//! byte x itself.
//!
//! Only the last `*` ever needs backtracking: if an earlier `*` matched more, the rest of the pattern would
//! have to match a shorter text, in which it has already failed at every position. Matching is therefore a
//! loop with a single backtracking point, takes at most pattern length x text length steps, and needs no
//! recursion. In a long text, a long pattern is searched for 64 elements at a time instead. A [`Glob`] reads long classes
//! and runs of stars only once, so the time for a text does not grow with them.
//!
//! Invariant: the result is that of Redis's `stringmatchlen`, including its peculiarities (see the tests).

/// Number of runs of `*` after which Redis gives up, because each requires a recursive call there.
const MAX_STARS: usize = 1000;
/// The elements of a pattern that are compared at once.
const BLOCK: usize = u64::BITS as usize;
/// In up to so many bytes of text, backtracking is cheap enough.
const SHORT_TEXT: usize = 1024;
/// The positions of a long text that are tried together.
const WINDOW: usize = 8192;
/// A class or a run of stars of more bytes gets a [`Shortcut`], which is much smaller than that.
const LONG_ELEMENT: usize = 256;

/// A pattern that is matched against many texts, with the results of [`glob_match`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Glob<P> {
    pattern: P,
    reading: Reading,
}

impl<P: AsRef<[u8]>> Glob<P> {
    pub fn new(pattern: P, nocase: bool) -> Glob<P> {
        Glob { reading: Reading::of(pattern.as_ref(), nocase), pattern }
    }

    pub fn pattern(&self) -> &P {
        &self.pattern
    }

    pub fn matches(&self, text: &[u8]) -> bool {
        self.reading.matches(self.pattern.as_ref(), text)
    }
}

/// A [`Glob`] without its pattern, for one that is kept elsewhere.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reading {
    nocase: bool,
    /// In the order of their positions.
    shortcuts: Box<[Shortcut]>,
}

/// A long class or run of stars.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Shortcut {
    start: usize,
    end: usize,
    /// A bit for each byte that the class matches.
    members: [u8; 32],
}

impl Reading {
    pub fn of(pattern: &[u8], nocase: bool) -> Reading {
        let (mut shortcuts, mut end) = (Vec::new(), 0);
        let plain = Reading::plain(nocase);
        while pattern.len() - end > LONG_ELEMENT
            && let Some(skipped) = memchr::memchr3(b'*', b'[', b'\\', &pattern[end..])
        {
            let start = end + skipped;
            end = element_end(pattern, start, &plain);
            if end - start > LONG_ELEMENT {
                let members = if pattern[start] == b'[' { members(pattern, start, nocase) } else { [0; 32] };
                shortcuts.push(Shortcut { start, end, members });
            }
        }
        Reading { nocase, shortcuts: shortcuts.into() }
    }

    fn plain(nocase: bool) -> Reading {
        Reading { nocase, shortcuts: Box::default() }
    }

    /// Whether `pattern`, of which this must be the reading, matches all of `text`.
    pub fn matches(&self, pattern: &[u8], text: &[u8]) -> bool {
        match_all(pattern, text, self)
    }

    fn shortcut(&self, p: usize) -> Option<&Shortcut> {
        self.shortcuts.binary_search_by_key(&p, |shortcut| shortcut.start).ok().map(|at| &self.shortcuts[at])
    }
}

/// Whether `pattern` matches all of `text`; with `nocase`, ASCII letters match in either case.
///
/// Three peculiarities are those of Redis. Only an empty pattern matches an empty `text`, so `*` does not. An
/// unclosed class ends with the pattern. After a thousand runs of `*`, nothing matches.
pub fn glob_match(pattern: &[u8], text: &[u8], nocase: bool) -> bool {
    match_all(pattern, text, &Reading::plain(nocase))
}

fn match_all(pattern: &[u8], text: &[u8], reading: &Reading) -> bool {
    let (mut p, mut t) = (0, 0);
    // The backtracking point: the position after the last `*` and the start of the text not yet matched by
    // it.
    let mut retry: Option<(usize, usize)> = None;
    let mut stars = 0;
    loop {
        if p < pattern.len() && t < text.len() {
            if pattern[p] == b'*' {
                p = stars_end(pattern, p, reading);
                if p == pattern.len() {
                    return true;
                }
                stars += 1;
                if stars > MAX_STARS {
                    return false;
                }
                retry = Some((p, t));
                if pattern.len() - p > BLOCK && text.len() - t > SHORT_TEXT {
                    let Some(skipped) = place_segment(pattern, p, &text[t..], reading) else {
                        return false;
                    };
                    (t, retry) = (t + skipped, None);
                }
                continue;
            }
            if let Some(next) = match_one(pattern, p, text[t], reading) {
                p = next;
                t += 1;
                continue;
            }
        } else if t == text.len() {
            // Remaining stars match an empty text, but only if something was matched before.
            if t > 0 && pattern.get(p) == Some(&b'*') {
                p = stars_end(pattern, p, reading);
            }
            if p == pattern.len() {
                return true;
            }
        }
        match retry {
            Some((after_star, from)) if from + 1 < text.len() => {
                p = after_star;
                t = from + 1;
                retry = Some((p, t));
            }
            _ => return false,
        }
    }
}

/// The only position in `text` worth trying for `pattern` from `start`, which follows a star: the first at which its part before
/// the next star matches or, if there is no such star, that at which it ends with the text.
#[cold]
fn place_segment(pattern: &[u8], start: usize, text: &[u8], reading: &Reading) -> Option<usize> {
    // More elements than bytes cannot match, however many they are.
    let counted = elements(pattern, start, reading).take(text.len() + 1);
    let (len, end) = counted.fold((0, 0), |(len, _), p| (len + 1, element_end(pattern, p, reading)));
    let last = text.len().checked_sub(len)?;
    if end == pattern.len() {
        return Some(last);
    }
    (0..=last).step_by(WINDOW).find_map(|from| {
        let mut possible = vec![true; WINDOW.min(last + 1 - from)];
        let mut rest = elements(pattern, start, reading);
        for done in (0..len).step_by(BLOCK) {
            let block: Vec<usize> = rest.by_ref().take(BLOCK).collect();
            rule_out(&mut possible, pattern, &block, &text[from + done..], reading);
            if !possible.contains(&true) {
                break;
            }
        }
        possible.iter().position(|is_possible| *is_possible).map(|at| from + at)
    })
}

/// Clears the `possible` positions of `text` at which the elements in `block` do not match (the shift-and algorithm).
fn rule_out(possible: &mut [bool], pattern: &[u8], block: &[usize], text: &[u8], reading: &Reading) {
    let mut masks: [Option<u64>; 256] = [None; 256];
    // Bit n is set if the text so far ends with the elements up to number n.
    let mut matched = 0_u64;
    let last = block.len() - 1;
    for (at, &byte) in text[..possible.len() + last].iter().enumerate() {
        let with_next =
            |mask: u64, p: &usize| (mask << 1) | u64::from(match_one(pattern, *p, byte, reading).is_some());
        let mask = *masks[usize::from(byte)].get_or_insert_with(|| block.iter().rfold(0, with_next));
        matched = ((matched << 1) | 1) & mask;
        if at >= last {
            possible[at - last] &= matched >> last != 0;
        }
    }
}

/// The positions of the elements from `start`, which must not be a star, up to the next star.
fn elements(pattern: &[u8], start: usize, reading: &Reading) -> impl Iterator<Item = usize> {
    std::iter::successors(Some(start), move |p: &usize| {
        let next = element_end(pattern, *p, reading);
        (*pattern.get(next)? != b'*').then_some(next)
    })
}

fn element_end(pattern: &[u8], p: usize, reading: &Reading) -> usize {
    match pattern[p] {
        b'*' => stars_end(pattern, p, reading),
        b'[' => match_class(pattern, p, 0, reading).1,
        b'\\' => pattern.len().min(p + 2),
        _ => p + 1,
    }
}

/// The end of the run of stars that begins at `p`.
#[inline]
fn stars_end(pattern: &[u8], p: usize, reading: &Reading) -> usize {
    if pattern.get(p + 1) != Some(&b'*') {
        return p + 1;
    }
    match reading.shortcut(p) {
        Some(shortcut) => shortcut.end,
        None => p + pattern[p..].iter().take_while(|byte| **byte == b'*').count(),
    }
}

/// The part of `pattern` that determines the hash slot of all matching keys; `None` if they may be in several
/// slots: `{user1}:*` gives `{user1}`, `plain` gives `plain`, `user*` gives `None`.
///
/// The slot of the returned bytes, with the hash tag rule applied, is the slot of every match.
pub fn slot_bytes(pattern: &[u8]) -> Option<&[u8]> {
    let Some(special) = pattern.iter().position(|b| matches!(b, b'*' | b'?' | b'[' | b'\\')) else {
        return Some(pattern);
    };
    let prefix = &pattern[..special];
    let open = prefix.iter().position(|&b| b == b'{')?;
    let tag_len = prefix[open + 1..].iter().position(|&b| b == b'}')?;
    // An empty hash tag is ignored: the whole key is hashed.
    (tag_len > 0).then(|| &prefix[..open + tag_len + 2])
}

/// Matches `byte` against the single-byte element at `pattern[p]`; returns whether it matches and the
/// position after the element.
fn match_one(pattern: &[u8], p: usize, byte: u8, reading: &Reading) -> Option<usize> {
    let nocase = reading.nocase;
    match pattern[p] {
        b'?' => Some(p + 1),
        b'[' => {
            let (matches, end) = match_class(pattern, p, byte, reading);
            matches.then_some(end)
        }
        // A backslash at the end of the pattern represents itself.
        b'\\' if p + 1 < pattern.len() => same(pattern[p + 1], byte, nocase).then_some(p + 2),
        literal => same(literal, byte, nocase).then_some(p + 1),
    }
}

/// Matches `byte` against the class whose `[` is at `p`; also returns where the class ends.
fn match_class(pattern: &[u8], p: usize, byte: u8, reading: &Reading) -> (bool, usize) {
    if let Some(Shortcut { end, members, .. }) = reading.shortcut(p) {
        return ((members[usize::from(byte / 8)] >> (byte % 8)) & 1 != 0, *end);
    }
    let (own, mut found) = (rank(byte, reading.nocase), false);
    let (negated, end) = read_class(pattern, p, reading.nocase, |item| {
        found |= match item {
            Item::Exact(exact) => exact == byte,
            Item::Ranks(low, high) => (low..=high).contains(&own),
        };
    });
    (found != negated, end)
}

/// A bit for each byte that the class at `p` matches.
fn members(pattern: &[u8], p: usize, nocase: bool) -> [u8; 32] {
    let (mut exact, mut ranks, mut bits) = ([false; 256], [false; 256], [0_u8; 32]);
    let (negated, _) = read_class(pattern, p, nocase, |item| match item {
        Item::Exact(byte) => exact[usize::from(byte)] = true,
        Item::Ranks(low, high) if low <= high => ranks[low..=high].fill(true),
        Item::Ranks(..) => {}
    });
    for byte in 0..=u8::MAX {
        let found = exact[usize::from(byte)] || ranks[rank(byte, nocase)];
        bits[usize::from(byte / 8)] |= u8::from(found != negated) << (byte % 8);
    }
    bits
}

/// A part of a class.
enum Item {
    Exact(u8),
    /// The bytes from one [`rank`] to another. Without case, the first may be the higher, and nothing matches.
    Ranks(usize, usize),
}

/// Visits the items of the class whose `[` is at `start`; returns whether it is negated, and where it ends.
fn read_class(pattern: &[u8], start: usize, nocase: bool, mut visit: impl FnMut(Item)) -> (bool, usize) {
    let mut p = start + 1;
    let negated = pattern.get(p) == Some(&b'^');
    if negated {
        p += 1;
    }
    while let Some(&b) = pattern.get(p) {
        match b {
            b']' => {
                p += 1;
                break;
            }
            // Escaped bytes match exactly, regardless of `nocase`.
            b'\\' if p + 1 < pattern.len() => {
                visit(Item::Exact(pattern[p + 1]));
                p += 2;
            }
            first if p + 2 < pattern.len() && pattern[p + 1] == b'-' => {
                let last = pattern[p + 2];
                let (low, high) = if (first as i8) <= (last as i8) { (first, last) } else { (last, first) };
                visit(Item::Ranks(rank(low, nocase), rank(high, nocase)));
                p += 3;
            }
            literal => {
                visit(Item::Ranks(rank(literal, nocase), rank(literal, nocase)));
                p += 1;
            }
        }
    }
    (negated, p)
}

/// Bytes are compared as signed values, as in the C code of Redis: values above 0x7f sort before letters.
fn rank(byte: u8, nocase: bool) -> usize {
    let folded = if nocase { byte.to_ascii_lowercase() } else { byte };
    usize::from(folded ^ 0x80)
}

fn same(a: u8, b: u8, nocase: bool) -> bool {
    a == b || (nocase && a.eq_ignore_ascii_case(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, text: &str) -> bool {
        glob_match(pattern.as_bytes(), text.as_bytes(), false)
    }

    #[test]
    fn nothing_matches_after_a_thousand_stars() {
        let text = "a".repeat(2000);
        assert!(matches(&"a*".repeat(1000), &text));
        assert!(matches(&"*a".repeat(1000), &text));
        assert!(matches(&"a*".repeat(1001), &text), "the last one ends the pattern");
        assert!(!matches(&"*a".repeat(1001), &text));
    }

    #[test]
    fn stars_marks_and_classes_match_what_they_stand_for() {
        for (pattern, text, expected) in [
            ("hello", "hello", true),
            ("hello", "hell", false),
            ("h?llo", "hallo", true),
            ("h*llo", "hllo", true),
            ("h*llo", "heeello", true),
            ("h[ae]llo", "hello", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("h[b-a]llo", "hallo", true),
            ("*", "anything", true),
            ("*:*:c", "a:b:c", true),
            ("*:*:c", "a:b", false),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("a*", "a", true),
            ("*a", "ba", true),
            ("*a*b*c*", "xaxbxcx", true),
            ("user:[0-9][0-9]", "user:42", true),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} against {text}");
        }
    }

    #[test]
    fn odd_patterns_match_as_in_redis() {
        for (pattern, text, expected) in [
            ("", "", true),
            ("*", "", false),
            ("**", "", false),
            ("", "a", false),
            ("a**", "a", true),
            ("a***b", "ab", true),
            ("[", "a", false),
            ("[^", "a", true),
            ("[^]", "a", true),
            ("[]", "a", false),
            ("[]a]", "]", false),
            ("[abc", "b", true),
            ("[abc", "d", false),
            ("[a-", "-", true),
            ("[a-]", "_", true),
            ("[\\]]", "]", true),
            ("[\\", "\\", true),
            ("\\", "\\", true),
            ("a\\", "a", false),
            ("?", "", false),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} against {text}");
        }
        // A range from a letter to a byte above 0x7f is descending.
        assert!(glob_match(b"[a-\xff]", b"A", false));
        assert!(!glob_match(b"[a-\xff]", b"b", false));
    }

    #[test]
    fn letters_match_in_either_case_if_asked() {
        assert!(glob_match(b"HeLLo*", b"hEllO world", true));
        assert!(glob_match(b"[A-C]x", b"bX", true));
        assert!(glob_match(b"[XYZ]", b"y", true));
        assert!(!glob_match(b"[\\X]", b"x", true));
        assert!(glob_match(b"\\X", b"x", true));
    }

    /// A recursive call for each star would take exponential time for such patterns.
    #[test]
    fn many_stars_stay_cheap() {
        let text = vec![b'a'; 2000];
        let pattern = b"a*".repeat(1000);
        assert!(!glob_match(&[&pattern[..], b"b"].concat(), &text, false));
        assert!(glob_match(&pattern, &text, false));
        assert!(!glob_match(&b"*?".repeat(50_000), &text, false));
    }

    #[test]
    fn a_long_text_matches_like_a_short_one() {
        for times in [10, 16, 17, 32, 50] {
            let (segment, found) = ("a?[*b]\\*".repeat(times), "axb*".repeat(times));
            for end in ["", "*", "c", "c*", "*c", "*d*", "?*?", "[c"] {
                let pattern = format!("*{segment}{end}");
                for text in
                    [found[1..].to_string(), format!("{found}c"), format!("axb*{found}cd"), found.clone()]
                {
                    for padding in [SHORT_TEXT, WINDOW - 1, WINDOW] {
                        let long = "-".repeat(padding) + text.as_str();
                        assert_eq!(
                            matches(&pattern, &long),
                            matches(&pattern, &text),
                            "{pattern} against {text}"
                        );
                    }
                }
            }
        }
    }

    /// CONFIG GET matches its pattern against each directive, and must not read a class of 3 MB again each time.
    #[test]
    fn long_elements_are_read_only_once() {
        let pattern = |filler: &str| format!("**{}[{}]", filler.repeat(999), filler.repeat(999));
        let reading = Reading::of(pattern("*").as_bytes(), false);
        // What is not read again can be anything.
        for padding in [0, 5, 2 * SHORT_TEXT] {
            let text = "-".repeat(padding);
            assert!(reading.matches(pattern("x").as_bytes(), format!("{text}*").as_bytes()));
            assert!(!reading.matches(pattern("x").as_bytes(), format!("{text}x").as_bytes()));
        }
    }

    #[test]
    fn shortcuts_change_no_result() {
        let (mut rng, mut matched) = (fastrand::Rng::with_seed(1), 0);
        let mut draw = |most: usize| -> Vec<u8> {
            (0..rng.usize(..=most)).map(|_| b"**[]^-\\?aAZ_z\xff"[rng.usize(..14)]).collect()
        };
        for round in 0..3000 {
            let open: &[u8] = if round % 3 == 0 { b"" } else { b"[" };
            let pattern =
                [draw(1), open.to_vec(), draw(3), draw(3).repeat(LONG_ELEMENT + 1), draw(3)].concat();
            for nocase in [false, true] {
                let glob = Glob::new(&pattern[..], nocase);
                for text in (0..20).map(|_| draw(3)) {
                    let expected = glob_match(&pattern, &text, nocase);
                    assert_eq!(glob.matches(&text), expected, "{pattern:?} against {text:?}");
                    matched += usize::from(expected && !glob.reading.shortcuts.is_empty());
                }
            }
        }
        assert!(matched > 1000, "{matched}");
    }

    #[test]
    fn the_bytes_that_pin_a_slot() {
        for (pattern, expected) in [
            ("plain", Some("plain")),
            ("", Some("")),
            ("{a}b", Some("{a}b")),
            ("{a}*", Some("{a}")),
            ("x{a}:?", Some("x{a}")),
            ("{a*}", None),
            ("a*{b}", None),
            ("{}*", None),
            ("{}{a}*", None),
            ("{a\\}*", None),
            ("{{a}}*", Some("{{a}")),
            ("user*", None),
        ] {
            assert_eq!(slot_bytes(pattern.as_bytes()), expected.map(str::as_bytes), "{pattern}");
        }
    }
}
