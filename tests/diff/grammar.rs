//! Generates random arguments for commands, as described by their rows.
//!
//! There are few keys, members and values, so that commands affect each other's data. They include values for
//! which servers tend to differ: empty, huge, almost numeric, one past a limit. One request in twelve is
//! malformed on purpose.

use fastrand::Rng;

use crate::commands::FAMILIES;
use crate::known::is_disputed;
use crate::reference::{ALL, Reference};

/// The types of keys. Each has three names of its own, so most commands find a key of the right type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    /// Strings.
    Str,
    /// Strings used as bitmaps.
    Bits,
    /// Hashes.
    Hash,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Sorted sets.
    Zset,
    /// Sorted sets of positions.
    Geo,
    /// HyperLogLogs.
    Hll,
    /// Streams.
    Stream,
    /// Any of these.
    Any,
}

const TYPES: &[(Type, &str)] = &[
    (Type::Str, "s"),
    (Type::Bits, "b"),
    (Type::Hash, "h"),
    (Type::List, "l"),
    (Type::Set, "t"),
    (Type::Zset, "z"),
    (Type::Geo, "g"),
    (Type::Hll, "p"),
    (Type::Stream, "x"),
];

/// A part of a command line.
#[derive(Clone, Copy, Debug)]
pub enum Arg {
    /// A word of the syntax.
    Word(&'static str),
    /// A key.
    Key(Type),
    /// One of these texts.
    Of(&'static [&'static str]),
    /// Bytes to store.
    Value,
    /// A member of a set, an element of a list, a field of a hash.
    Member,
    /// An integer of any size, sometimes an invalid one.
    Int,
    /// An index in a short sequence, from either end.
    Index,
    /// A small count, sometimes negative or invalid.
    Count,
    /// A positive count.
    Size,
    /// A floating-point number, sometimes an invalid one.
    Float,
    /// A score.
    Score,
    /// A bound of a range of scores.
    ScoreBound,
    /// A bound of a range of members.
    LexBound,
    /// A position of a bit.
    BitOffset,
    /// A glob for keys.
    KeyGlob,
    /// A glob for members.
    MemberGlob,
    /// A TTL in seconds, long enough not to expire during a sequence.
    Seconds,
    /// A TTL in milliseconds, long enough not to expire during a sequence.
    Millis,
    /// Unix time in seconds, in the distant past or future.
    Instant,
    /// Unix time in milliseconds, in the distant past or future.
    InstantMs,
    /// Degrees east.
    Longitude,
    /// Degrees north.
    Latitude,
    /// A database number.
    Db,
    /// An id of a stream's entry.
    StreamId,
    /// All of these, in order.
    All(&'static [Arg]),
    /// Included half of the time.
    Opt(&'static [Arg]),
    /// One of several alternatives.
    One(&'static [&'static [Arg]]),
    /// Some of several options, each at most once, in any order. Each is rare, so that conflicts are rare
    /// too.
    Some(&'static [&'static [Arg]]),
    /// Repeated a random number of times within these bounds.
    Many(usize, usize, &'static [Arg]),
    /// A count and that many repetitions.
    Counted(&'static [Arg]),
    /// A count and that many keys.
    Keys(Type),
    /// A complete request of another row, to be run by a script.
    Request,
}

/// Commands whose known differences would not be recognised after a script has converted the reply. Blocking
/// commands are not allowed in scripts in 7.0.
const NOT_IN_SCRIPTS: &[&str] = &[
    "OBJECT ENCODING",
    "BITCOUNT",
    "BITPOS",
    "LPOS",
    "ZRANK",
    "ZREVRANK",
    "BLPOP",
    "BRPOP",
    "BLMOVE",
    "BRPOPLPUSH",
    "BZPOPMIN",
    "BZPOPMAX",
    "XREAD",
    "XREADGROUP",
    "WAIT",
];

/// How two replies to a command are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Byte for byte.
    Exact,
    /// As collections with undefined order.
    Unordered,
    /// As pairs with undefined order.
    Pairs,
    /// By type and length: the content is random or depends on the time.
    Shape,
    /// Byte for byte, but integers may differ by this much, because they depend on the time.
    Near(i64),
    /// As the combined result of a whole scan; the cursor is this argument.
    Scan(usize),
}

/// A command.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The name, including a subcommand.
    pub name: &'static str,
    /// Its arguments.
    pub args: &'static [Arg],
    /// How its replies are compared.
    pub reply: Reply,
    /// The relative frequency; the default is 10.
    pub weight: u32,
    /// Whether each server chooses the new contents of the first key, which is then deleted on both.
    pub chooses: bool,
    /// Whether the request is never malformed on purpose, because other rows depend on its effect.
    pub sound: bool,
    /// Whether the command blocks, on a connection of its own, while others continue.
    pub waits: bool,
    /// The servers that have the command and its options.
    pub against: &'static [Reference],
}

/// What may be drawn.
#[derive(Clone, Copy)]
pub struct Allowed<'a> {
    /// The server that the requests are for.
    pub against: Reference,
    /// Whether a row may be drawn.
    pub row: &'a dyn Fn(&Row) -> bool,
}

/// Creates a row whose replies are compared byte for byte.
pub const fn row(name: &'static str, args: &'static [Arg]) -> Row {
    Row {
        name,
        args,
        reply: Reply::Exact,
        weight: 10,
        chooses: false,
        sound: false,
        waits: false,
        against: ALL,
    }
}

impl Row {
    /// Sets how replies are compared.
    pub const fn reply(self, reply: Reply) -> Row {
        Row { reply, ..self }
    }

    /// Sets the relative frequency.
    pub const fn weight(self, weight: u32) -> Row {
        Row { weight, ..self }
    }

    /// Marks a command whose effect each server chooses.
    pub const fn chooses(self) -> Row {
        Row { chooses: true, ..self }
    }

    /// Marks a command that is never malformed on purpose.
    pub const fn sound(self) -> Row {
        Row { sound: true, ..self }
    }

    /// Marks a command that blocks.
    pub const fn waits(self) -> Row {
        Row { waits: true, ..self }
    }

    /// Restricts the row to the servers that have its command and options.
    pub const fn against(self, against: &'static [Reference]) -> Row {
        Row { against, ..self }
    }

    /// Whether a script may run the command and return its reply.
    fn suits_scripts(&self) -> bool {
        self.reply == Reply::Exact && !self.chooses && !self.waits && !NOT_IN_SCRIPTS.contains(&self.name)
    }

    /// The first word of the name.
    pub fn command(&self) -> &'static str {
        self.name.split(' ').next().unwrap_or_default()
    }

    /// Draws a request that is not [disputed](is_disputed).
    pub fn draw(&self, rng: &mut Rng, allowed: Allowed) -> Vec<Vec<u8>> {
        let mut out: Vec<Vec<u8>> = self.name.split(' ').map(Vec::from).collect();
        let named = out.len();
        for arg in self.args {
            arg.draw(rng, allowed, &mut out);
        }
        if !self.sound && rng.u32(..12) == 0 {
            break_arguments(rng, named, &mut out);
        }
        if is_disputed(allowed.against, &out) { self.draw(rng, allowed) } else { out }
    }
}

/// Makes a request malformed.
fn break_arguments(rng: &mut Rng, named: usize, out: &mut Vec<Vec<u8>>) {
    let at = |rng: &mut Rng| rng.usize(named..out.len());
    match rng.u32(..5) {
        0 if out.len() > named => {
            let at = at(rng);
            out.remove(at);
        }
        1 if out.len() > named => {
            let at = at(rng);
            out[at] = text(rng, ODD);
        }
        2 if out.len() > named => {
            let at = at(rng);
            out.insert(at, out[at].clone());
        }
        3 => out.truncate(named),
        _ => out.push(text(rng, ODD)),
    }
}

const ODD: &[&str] =
    &["", "x", "-1", "0", "1", "NX", "LIMIT", "1.5", "nan", "18446744073709551616", " 1", "1 "];

#[rustfmt::skip]
const WORDS: &[&str] = &[
    "", "a", "b", "c", "abc", "hello world", "0", "1", "-1", "2", "10", "007", "3.5", "1e3", "-0",
    "9223372036854775807", "-9223372036854775808", "9223372036854775808", "\0\u{1}\r\n", "?", "%s",
];

#[rustfmt::skip]
const INTS: &[&str] = &[
    "0", "1", "-1", "2", "3", "7", "100", "-100", "65535", "2147483648", "9223372036854775807",
    "-9223372036854775808", "9223372036854775808", "1.0", "abc", "", "+1", "01", " 1",
];

#[rustfmt::skip]
const FLOATS: &[&str] = &[
    "0", "1", "-1", "0.5", "-2.25", "3.0", "10.50", "1e3", "1e-3", "0.1", "0.2", "1.1", "5.0e3", "1e17",
    "123456789.123", "inf", "-inf", "nan", "abc", "", "1e400", "0x10", " 1", "1 ",
];

#[rustfmt::skip]
const SCORES: &[&str] = &[
    "0", "-0", "1", "2", "3", "4", "5", "-1", "-2.5", "1.5", "0.1", "0.3", "1e10", "1e-7",
    "100000000000000000000", "1e300", "3.3333333333333335", "17179869184", "inf", "-inf", "+inf",
    "4503599627370497.5",
];

/// Integers are frequent enough for sets that consist only of integers.
#[rustfmt::skip]
const MEMBERS: &[&str] = &[
    "a", "b", "c", "d", "e", "f", "1", "2", "3", "4", "5", "10", "-7", "32768", "-2147483649",
    "9223372036854775807", "", "01", "aa", "ab", "B", "é", "1.5",
];

fn text(rng: &mut Rng, texts: &[&str]) -> Vec<u8> {
    texts[rng.usize(..texts.len())].into()
}

impl Arg {
    /// Appends the arguments that this one stands for.
    fn draw(&self, rng: &mut Rng, allowed: Allowed, out: &mut Vec<Vec<u8>>) {
        match self {
            Arg::All(args) => args.iter().for_each(|arg| arg.draw(rng, allowed, out)),
            Arg::Opt(args) => {
                if rng.bool() {
                    args.iter().for_each(|arg| arg.draw(rng, allowed, out));
                }
            }
            Arg::One(choices) => {
                choices[rng.usize(..choices.len())].iter().for_each(|arg| arg.draw(rng, allowed, out))
            }
            Arg::Some(choices) => {
                let mut choices: Vec<_> = choices.iter().filter(|_| rng.u32(..3) == 0).collect();
                rng.shuffle(&mut choices);
                choices.into_iter().flat_map(|args| args.iter()).for_each(|arg| arg.draw(rng, allowed, out));
            }
            Arg::Many(least, most, args) => {
                for _ in 0..rng.usize(*least..=*most) {
                    args.iter().for_each(|arg| arg.draw(rng, allowed, out));
                }
            }
            Arg::Request => {
                let families = FAMILIES.iter().filter(|(name, _)| !["script", "transaction"].contains(name));
                let rows = families.flat_map(|(_, parts)| parts.iter().copied().flatten());
                let rows: Vec<_> = rows.filter(|row| row.suits_scripts() && (allowed.row)(row)).collect();
                if let Some(row) = rng.choice(rows) {
                    out.extend(row.draw(rng, allowed));
                }
            }
            Arg::Keys(kind) => {
                for _ in 0..count(rng, out) {
                    out.push(key(rng, *kind));
                }
            }
            Arg::Counted(args) => {
                for _ in 0..count(rng, out) {
                    args.iter().for_each(|arg| arg.draw(rng, allowed, out));
                }
            }
            one => out.push(one.word(rng)),
        }
    }

    /// A value for an argument that stands for itself.
    #[rustfmt::skip]
    fn word(&self, rng: &mut Rng) -> Vec<u8> {
        match self {
            Arg::Word(word) if rng.u32(..10) == 0 => word.to_lowercase().into(),
            Arg::Word(word) => Vec::from(*word),
            Arg::Key(kind) => key(rng, *kind),
            Arg::Of(texts) => text(rng, texts),
            Arg::Value => value(rng),
            Arg::Member if rng.u32(..20) == 0 => value(rng),
            Arg::Member => text(rng, MEMBERS),
            Arg::Int => text(rng, INTS),
            Arg::Index => match rng.u32(..20) {
                0 => text(rng, INTS),
                _ => rng.i32(-7..8).to_string().into(),
            },
            Arg::Count => match rng.u32(..20) {
                0 => text(rng, INTS),
                1..5 => rng.i32(-4..1).to_string().into(),
                _ => rng.i32(1..6).to_string().into(),
            },
            Arg::Size => rng.u32(1..6).to_string().into(),
            Arg::Float => text(rng, FLOATS),
            Arg::Score if rng.u32(..40) == 0 => text(rng, FLOATS),
            Arg::Score => text(rng, SCORES),
            Arg::ScoreBound => {
                let open = if rng.u32(..3) == 0 { "(" } else { "" };
                let bound = text(rng, &[SCORES, &["-inf", "+inf", "1", "2", "3"]].concat());
                [open.as_bytes(), &bound].concat()
            }
            Arg::LexBound => match rng.u32(..8) {
                0 => b"-".to_vec(),
                1 => b"+".to_vec(),
                2 => text(rng, MEMBERS),
                3 | 4 => [b"(", text(rng, MEMBERS).as_slice()].concat(),
                _ => [b"[", text(rng, MEMBERS).as_slice()].concat(),
            },
            Arg::BitOffset => match rng.u32(..20) {
                0 => text(rng, &["-1", "4294967296", "abc", "1.5", ""]),
                1 => rng.u32(..5000).to_string().into(),
                _ => rng.u32(..70).to_string().into(),
            },
            Arg::KeyGlob => {
                text(rng, &["*", "s*", "?1", "[a-l]?", "z[^1]", "*3", "none*", "", "\\*", "[", "**1"])
            }
            Arg::MemberGlob => text(rng, &["*", "a*", "?", "[a-c]", "[^0-9]*", "*1", "none*", "", "1?"]),
            // Drawn from a wide range: for two equal values set a millisecond apart, the result of GT and LT
            // would be random.
            Arg::Seconds => match rng.u32(..12) {
                0 => text(rng, &[
                    "0", "-1", "9223372036854775807", "9223372036854776", "-9223372036854775808", "abc", "1.5",
                ]),
                _ => rng.u32(1000..1_000_000_000).to_string().into(),
            },
            Arg::Millis => match rng.u32(..12) {
                0 => text(rng, &["0", "-1", "9223372036854775807", "-9223372036854775808", "abc"]),
                _ => rng.u64(1_000_000..1_000_000_000_000).to_string().into(),
            },
            Arg::Instant => match rng.u32(..6) {
                0 => text(rng, &["0", "1", "-5", "9223372036854775807", "abc", "9223372036854776"]),
                _ => rng.u64(4_000_000_000..9_000_000_000).to_string().into(),
            },
            Arg::InstantMs => match rng.u32(..6) {
                0 => text(rng, &["0", "1", "-5", "9223372036854775807", "abc"]),
                _ => rng.u64(4_000_000_000_000..9_000_000_000_000).to_string().into(),
            },
            Arg::Longitude => match rng.u32(..15) {
                0 => text(rng, &["-180", "180", "180.1", "abc", "nan"]),
                1 => b"0".to_vec(),
                _ => format!("{:.4}", rng.f64() * 20.0 - 10.0).into(),
            },
            Arg::Latitude => match rng.u32(..15) {
                0 => text(rng, &["-85.05112878", "85.05112878", "90", "abc", "inf"]),
                1 => b"0".to_vec(),
                _ => format!("{:.4}", rng.f64() * 20.0 - 10.0).into(),
            },
            Arg::Db => text(rng, &["0", "0", "0", "1", "1", "2", "15", "16", "-1", "abc"]),
            Arg::StreamId => match rng.u32(..12) {
                0 => text(rng, &[
                    "0", "0-0", "abc", "1-", "18446744073709551615-18446744073709551615", "1-2-3", "", "+1", "-1",
                    "007-+1",
                ]),
                1..4 => rng.u32(1..30).to_string().into(),
                _ => format!("{}-{}", rng.u32(1..30), rng.u32(..4)).into(),
            },
            Arg::All(_) | Arg::Opt(_) | Arg::One(_) | Arg::Some(_) | Arg::Many(..) | Arg::Request | Arg::Keys(_)
            | Arg::Counted(_) => {
                unreachable!("it stands for others")
            }
        }
    }
}

/// Draws a number of repetitions and appends it, or sometimes a wrong one.
fn count(rng: &mut Rng, out: &mut Vec<Vec<u8>>) -> usize {
    let count = rng.usize(1..4);
    out.push(if rng.u32(..20) == 0 { text(rng, INTS) } else { count.to_string().into() });
    count
}

fn key(rng: &mut Rng, kind: Type) -> Vec<u8> {
    let kind = if rng.u32(..16) == 0 { Type::Any } else { kind };
    let prefix = match TYPES.iter().find(|(t, _)| *t == kind) {
        Some((_, prefix)) => prefix,
        None => TYPES[rng.usize(..TYPES.len())].1,
    };
    format!("{prefix}{}", rng.u32(1..4)).into()
}

fn value(rng: &mut Rng) -> Vec<u8> {
    match rng.u32(..12) {
        // Lengths near those at which encodings change.
        0 => vec![b'x'; [20, 21, 43, 44, 45, 63, 64, 65, 300, 5000, 20_000][rng.usize(..11)]],
        1 => (0..rng.usize(..20)).map(|_| rng.u8(..)).collect(),
        2 | 3 => rng.i64(-20..200).to_string().into(),
        _ => text(rng, WORDS),
    }
}
