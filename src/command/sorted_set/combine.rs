//! Unions, intersections and differences of sorted sets, which are returned, counted or stored.
//!
//! Sources may be plain sets, whose members have the score 1. Unions and intersections process the sources in
//! order of size, as Redis does, because the order affects floating-point sums.

use super::{open_members, reply_member, store};
use crate::engine::encoding::sorted_set_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::parse::{self, is, operand};
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::store::entry::ValueRef;
use crate::store::types::listpack::Element;
use crate::store::types::set::Set;
use crate::store::types::zset::{AddOptions, ZSet, ZSetLimits};
use crate::store::value::Object;
use shoal_protocol::resp::Args;
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};

const READ: Flags = flag::READONLY;
const STORE: Flags = flags([flag::WRITE, flag::DENYOOM]);

const fn row(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::SortedSet, run)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    row("zdiff", -3, zdiff).inspect(&Inspect::ASKING).in_resp3(&ReplyShape::WITH_SCORES).flags(READ).keys(spec::READ_COUNTED).complexity("O(L+(N-K)*log(N))").doc(
        "6.2.0",
        "numkeys key [key ...] [WITHSCORES]",
        "Returns the difference between multiple sorted sets.",
    ),
    row("zdiffstore", -4, zdiffstore).inspect(&Inspect::ASKING)
        .flags(STORE)
        .keys(spec::STORE_COUNTED)
        .complexity("O(L+(N-K)*log(N))")
        .doc(
            "6.2.0",
            "destination numkeys key [key ...]",
            "Stores the difference of multiple sorted sets in a key.",
        ),
    row("zinter", -3, zinter).inspect(&Inspect::ASKING).in_resp3(&ReplyShape::WITH_SCORES)
        .flags(READ)
        .keys(spec::READ_COUNTED)
        .complexity("O(N*K)+O(M*log(M))")
        .history(&[("8.8.0", "Added `COUNT` aggregate option.")])
        .doc(
            "6.2.0",
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
            "Returns the intersect of multiple sorted sets.",
        ),
    row("zintercard", -3, zintercard).inspect(&Inspect::SAMPLING).flags(READ).keys(spec::READ_COUNTED).complexity("O(N*K)").doc(
        "7.0.0",
        "numkeys key [key ...] [LIMIT limit]",
        "Returns the number of members of the intersect of multiple sorted sets.",
    ),
    row("zinterstore", -4, zinterstore).inspect(&Inspect::ASKING)
        .flags(STORE)
        .keys(spec::STORE_COUNTED)
        .complexity("O(N*K)+O(M*log(M))")
        .history(&[("8.8.0", "Added `COUNT` aggregate option.")])
        .doc(
            "2.0.0",
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
            "Stores the intersect of multiple sorted sets in a key.",
        ),
    row("zunion", -3, zunion).in_resp3(&ReplyShape::WITH_SCORES)
        .flags(READ)
        .keys(spec::READ_COUNTED)
        .complexity("O(N)+O(M*log(M))")
        .history(&[("8.8.0", "Added `COUNT` aggregate option.")])
        .doc(
            "6.2.0",
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
            "Returns the union of multiple sorted sets.",
        ),
    row("zunionstore", -4, zunionstore)
        .flags(STORE)
        .keys(spec::STORE_COUNTED)
        .complexity("O(N)+O(M*log(M))")
        .history(&[("8.8.0", "Added `COUNT` aggregate option.")])
        .doc(
            "2.0.0",
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
            "Stores the union of multiple sorted sets in a key.",
        ),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// How to combine the scores of a member that is in several sources.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the sources' weights.
    Count,
}

impl Aggregate {
    /// What a source with this `weight` contributes to the result; may be NaN.
    fn weigh(self, score: f64, weight: f64) -> f64 {
        if self == Aggregate::Count { weight } else { score * weight }
    }

    fn join(self, score: f64, other: f64) -> f64 {
        match self {
            Aggregate::Sum | Aggregate::Count => number_or_zero(score + other),
            Aggregate::Min if other < score => other,
            Aggregate::Max if other > score => other,
            Aggregate::Min | Aggregate::Max => score,
        }
    }
}

/// Adding opposite infinities or multiplying one by 0 gives NaN, which is replaced with 0.
fn number_or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// A set or sorted set with members to combine.
#[derive(Clone, Copy)]
enum Source<'a> {
    Nothing,
    Set(&'a Set),
    ZSet(&'a ZSet),
}

impl<'a> Source<'a> {
    fn len(self) -> usize {
        match self {
            Source::Nothing => 0,
            Source::Set(set) => set.len(),
            Source::ZSet(zset) => zset.len(),
        }
    }

    fn score(self, member: Element<'_>) -> Option<f64> {
        match self {
            Source::Nothing => None,
            Source::Set(set) => set.contains(member).then_some(1.0),
            Source::ZSet(zset) => zset.score(member.as_bytes(&mut itoa::Buffer::new())),
        }
    }

    fn iter(self) -> impl Iterator<Item = (Element<'a>, f64)> {
        let (set, zset) = match self {
            Source::Nothing => (None, None),
            Source::Set(set) => (Some(set), None),
            Source::ZSet(zset) => (None, Some(zset)),
        };
        let plain = set.into_iter().flat_map(Set::iter).map(|member| (member, 1.0));
        plain.chain(zset.into_iter().flat_map(ZSet::iter))
    }
}

/// Counts each source as a read, and checks its type.
fn read_sources(keys: &mut Keys, names: Args) -> Result<(), CmdError> {
    for key in names {
        if let Some(entry) = keys.read(key)
            && !matches!(entry.value(), ValueRef::Object(Object::Set(_) | Object::ZSet(_)))
        {
            return Err(error::WRONG_TYPE);
        }
    }
    Ok(())
}

/// The sources of a request in order, which are borrowed together once they have been read.
fn sources<'k>(keys: &'k Keys, names: Args) -> Vec<Source<'k>> {
    let source = |key| match keys.peek(key).map(|entry| entry.value()) {
        Some(ValueRef::Object(Object::Set(set))) => Source::Set(set),
        Some(ValueRef::Object(Object::ZSet(zset))) => Source::ZSet(zset),
        _ => Source::Nothing,
    };
    names.iter().map(source).collect()
}

/// The options after the keys.
struct Options {
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The limit of ZINTERCARD; 0 means none.
    limit: usize,
}

/// The operations.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Answer,
    Store,
    Count,
}

impl Options {
    /// Parses the options of a request with `keys` keys from argument `at` on.
    fn parse(
        args: Args,
        mut at: usize,
        keys: usize,
        operation: Operation,
        kind: Kind,
    ) -> Result<Self, CmdError> {
        let mut options =
            Options { weights: vec![1.0; keys], aggregate: Aggregate::Sum, with_scores: false, limit: 0 };
        let scored = operation != Operation::Difference && kind != Kind::Count;
        while at < args.len() {
            let word = &args[at];
            if scored && is(word, "weights") && args.len() - at > keys {
                for weight in &mut options.weights {
                    let text = operand(&args, &mut at)?;
                    *weight =
                        parse::float(text).map_err(|_| CmdError::new("ERR weight value is not a float"))?;
                }
            } else if scored && is(word, "aggregate") {
                options.aggregate = match operand(&args, &mut at)? {
                    word if is(word, "sum") => Aggregate::Sum,
                    word if is(word, "min") => Aggregate::Min,
                    word if is(word, "max") => Aggregate::Max,
                    word if is(word, "count") => Aggregate::Count,
                    _ => return Err(error::SYNTAX),
                };
            } else if kind == Kind::Answer && is(word, "withscores") {
                options.with_scores = true;
            } else if kind == Kind::Count && is(word, "limit") {
                let limit = operand(&args, &mut at)?;
                options.limit = parse::at_least(0, limit, CmdError::new("ERR LIMIT can't be negative"))?;
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        Ok(options)
    }
}

/// ZUNION numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]
/// [WITHSCORES]
fn zunion(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Operation::Union, Kind::Answer)
}

/// ZINTER numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]
/// [WITHSCORES]
fn zinter(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Operation::Intersection, Kind::Answer)
}

/// ZDIFF numkeys key [key ...] [WITHSCORES]
fn zdiff(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Operation::Difference, Kind::Answer)
}

/// ZUNIONSTORE destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX |
/// COUNT>]
fn zunionstore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Operation::Union, Kind::Store)
}

/// ZINTERSTORE destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX |
/// COUNT>]
fn zinterstore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Operation::Intersection, Kind::Store)
}

/// ZDIFFSTORE destination numkeys key [key ...]
fn zdiffstore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Operation::Difference, Kind::Store)
}

/// ZINTERCARD numkeys key [key ...] [LIMIT limit]
fn zintercard(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Operation::Intersection, Kind::Count)
}

fn run(cx: &mut Cx, args: Args, operation: Operation, kind: Kind) -> Result<(), CmdError> {
    let count_at = if kind == Kind::Store { 2 } else { 1 };
    let first = count_at + 1;
    let count = match parse::int(&args[count_at])? {
        ..=0 => {
            let command = cx.command.name;
            return Err(CmdError::with(format!(
                "ERR at least 1 input key is needed for '{command}' command"
            )));
        }
        count => usize::try_from(count).ok().filter(|count| *count <= args.len() - first),
    };
    let count = count.ok_or(error::SYNTAX)?;
    // Redis checks the types of the sources before the options.
    let grants = cx.keys.grants();
    let names = args.from(first).first(count);
    read_sources(cx.keys, names)?;
    let keys = &*cx.keys;
    let mut sources = sources(keys, names);
    let options = Options::parse(args, first + count, count, operation, kind)?;
    let mut order: Vec<usize> = (0..count).collect();
    let is_scored = operation != Operation::Difference && kind != Kind::Count;
    if !is_scored || matches!(options.aggregate, Aggregate::Min | Aggregate::Max) {
        // A repeated source changes nothing here, except that the first may be subtracted from itself.
        let mut seen: HashSet<(&[u8], u64), ahash::RandomState> = HashSet::default();
        order.retain(|&at| at < 2 || seen.insert((&args[first + at], options.weights[at].to_bits())));
    }
    if operation != Operation::Difference {
        order.sort_by_key(|&at| keys.outline(&names[at]).map_or(sources[at].len(), |outline| outline.len));
    }
    if operation != Operation::Union {
        keys.need_members_of(&names[order[0]], names)?;
    }
    sources = order.iter().map(|&at| sources[at]).collect();
    let weights: Vec<f64> = order.iter().map(|&at| options.weights[at]).collect();
    if kind == Kind::Count {
        let len = count_common(&sources, options.limit);
        if options.limit == 0 || len < options.limit {
            keys.need_other_members_of(&names[order[0]], names)?;
        }
        cx.out.int(len as i64);
        return Ok(());
    }
    let most = match operation {
        Operation::Union => sources.iter().map(|source| source.len()).sum(),
        Operation::Intersection | Operation::Difference => sources[0].len(),
    };
    // A table that has just grown is less than half full, and then becomes a list.
    let working = grants.for_work(most * 4 * size_of::<(Element, f64)>())?;
    let mut members = match operation {
        Operation::Union => union(&sources, &weights, options.aggregate),
        Operation::Intersection => intersection(&sources, &weights, options.aggregate),
        Operation::Difference => difference(&sources),
    };
    members.sort_unstable_by(|a, b| {
        let by_score = a.1.partial_cmp(&b.1).unwrap_or(Ordering::Equal);
        by_score.then_with(|| a.0.cmp_text(b.0))
    });
    drop(working);
    if kind == Kind::Store {
        let _memory = grants.for_value(ZSet::weight_of(members.iter().map(|(member, _)| *member)))?;
        let result = build(&members, sorted_set_limits(cx.state));
        let event = match operation {
            Operation::Union => "zunionstore",
            Operation::Intersection => "zinterstore",
            Operation::Difference => "zdiffstore",
        };
        store(cx, &args[1], result, event);
    } else {
        open_members(cx.out, members.len(), options.with_scores);
        for (member, score) in members {
            reply_member(cx.out, member, score, options.with_scores);
        }
    }
    Ok(())
}

type Members<'a> = Vec<(Element<'a>, f64)>;

/// Builds a sorted set of `members`, which must be in order.
fn build(members: &[(Element<'_>, f64)], limits: ZSetLimits) -> ZSet {
    let mut zset = ZSet::new();
    let longest = members.iter().map(|(member, _)| member.text_len()).max().unwrap_or(0);
    zset.expect_members(members.len(), longest, limits);
    let mut buffer = itoa::Buffer::new();
    for (member, score) in members {
        zset.add(member.as_bytes(&mut buffer), *score, AddOptions::default(), limits);
    }
    zset
}

fn union<'a>(sources: &[Source<'a>], weights: &[f64], aggregate: Aggregate) -> Members<'a> {
    let most = sources.last().map_or(0, |source| source.len());
    let mut scores: HashMap<Element<'a>, f64, ahash::RandomState> = HashMap::default();
    scores.reserve(most);
    for (source, weight) in sources.iter().zip(weights) {
        for (member, score) in source.iter() {
            let score = number_or_zero(aggregate.weigh(score, *weight));
            let joined = scores.entry(member);
            joined.and_modify(|before| *before = aggregate.join(*before, score)).or_insert(score);
        }
    }
    scores.into_iter().collect()
}

fn intersection<'a>(sources: &[Source<'a>], weights: &[f64], aggregate: Aggregate) -> Members<'a> {
    let (Some((smallest, others)), Some((first, weights))) = (sources.split_first(), weights.split_first())
    else {
        return Vec::new();
    };
    let joined = |(member, score): (Element<'a>, f64)| {
        // As in Redis, NaN from a later source makes the whole sum 0, and is neither a minimum nor a maximum.
        let mut sum = number_or_zero(aggregate.weigh(score, *first));
        for (source, weight) in others.iter().zip(weights) {
            sum = aggregate.join(sum, aggregate.weigh(source.score(member)?, *weight));
        }
        Some((member, sum))
    };
    smallest.iter().filter_map(joined).collect()
}

/// Number of members common to all sources, counted up to `limit` unless it is 0.
fn count_common(sources: &[Source<'_>], limit: usize) -> usize {
    let Some((smallest, others)) = sources.split_first() else { return 0 };
    let limit = if limit == 0 { usize::MAX } else { limit };
    let common =
        smallest.iter().filter(|(member, _)| others.iter().all(|other| other.score(*member).is_some()));
    common.take(limit).count()
}

fn difference<'a>(sources: &[Source<'a>]) -> Members<'a> {
    let Some((first, others)) = sources.split_first() else { return Vec::new() };
    // Iterates over small sources and looks members up in large ones.
    let others_len: usize = others.iter().map(|other| other.len()).sum();
    if others_len < first.len() {
        let gone: HashSet<Element<'a>, ahash::RandomState> =
            others.iter().flat_map(|other| other.iter()).map(|(member, _)| member).collect();
        return first.iter().filter(|(member, _)| !gone.contains(member)).collect();
    }
    first.iter().filter(|(member, _)| others.iter().all(|other| other.score(*member).is_none())).collect()
}
