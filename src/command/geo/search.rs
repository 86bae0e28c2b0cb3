//! Geospatial searches: GEOSEARCH, and the older GEORADIUS and GEORADIUSBYMEMBER.
//!
//! All six commands use the same query with different arguments. This file parses the arguments; the geometry
//! is in `store/types/geohash.rs`.

use super::{point, position, reply_distance, reply_point, unit};
use crate::command::sorted_set::store;
use crate::engine::encoding::sorted_set_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::grants::Grants;
use crate::engine::parse::{self, is, operand};
use crate::engine::reply;
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::store::partial::Selection;
use crate::store::types::geohash::{Point, Search, Shape, Unit};
use crate::store::types::listpack::Element;
use crate::store::types::zset::{AddOptions, ScoreRange, ZSet, ZSetLimits};
use crate::store::value::{Object, Stored};
use shoal_protocol::resp::Args;
use std::cmp::Ordering;

const READ: Flags = flag::READONLY;
const WRITE: Flags = flags([flag::WRITE, flag::DENYOOM]);

const BY_POINT: Inspect = Inspect::selecting(|args, source| ranks_used(args, Asked::Point, source));
const BY_MEMBER: Inspect = Inspect::selecting(|args, source| ranks_used(args, Asked::Member, source));
const BY_WORDS: Inspect = Inspect::selecting(|args, source| ranks_used(args, Asked::Words, source));

/// The most results that are picked one by one for another node. For more, it gets all members of the cells that are searched.
const MAX_PICKED: usize = 2048;

const fn row(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Geo, run)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    row("georadius", -6, georadius).inspect(&BY_POINT).in_resp3(&ReplyShape::PLACES)
        .flags(WRITE)
        .keys(spec::GEO_STORE_BY_POINT)
        .complexity("O(N+log(M))")
        .deprecated("6.2.0", "`GEOSEARCH` or `GEOSEARCHSTORE` with `BYRADIUS`")
        .history(&[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ])
        .doc(
            "3.2.0",
            "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
            "Queries a geospatial index for members within a distance from a coordinate, optionally stores the result.",
        ),
    row("georadius_ro", -6, georadius_ro).in_resp3(&ReplyShape::PLACES)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(N+log(M))")
        .deprecated("6.2.0", "`GEOSEARCH` with `BYRADIUS`")
        .history(&[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ])
        .doc(
            "3.2.10",
            "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]",
            "Returns members from a geospatial index that are within a distance from a coordinate.",
        ),
    row("georadiusbymember", -5, georadiusbymember).inspect(&BY_MEMBER).in_resp3(&ReplyShape::PLACES)
        .flags(WRITE)
        .keys(spec::GEO_STORE_BY_MEMBER)
        .complexity("O(N+log(M))")
        .deprecated("6.2.0", "`GEOSEARCH` or `GEOSEARCHSTORE` with `FROMMEMBER` and `BYRADIUS`")
        .history(&[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ])
        .doc(
            "3.2.0",
            "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
            "Queries a geospatial index for members within a distance from a member, optionally stores the result.",
        ),
    row("georadiusbymember_ro", -5, georadiusbymember_ro).in_resp3(&ReplyShape::PLACES)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(N+log(M))")
        .deprecated("6.2.0", "`GEOSEARCH` with `FROMMEMBER` and `BYRADIUS`")
        .history(&[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ])
        .doc(
            "3.2.10",
            "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]",
            "Returns members from a geospatial index that are within a distance from a member.",
        ),
    row("geosearch", -7, geosearch).in_resp3(&ReplyShape::PLACES)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(N+log(M))")
        .history(&[
            ("7.0.0", "Added support for uppercase unit names."),
            ("9.0.0", "Added support for the BYPOLYGON option."),
        ])
        .doc(
            "6.2.0",
            "key [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI> | BYPOLYGON num-vertices longitude latitude [longitude latitude ...]> [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
            "Queries a geospatial index for members inside an area of a box, circle, or a polygon.",
        ),
    row("geosearchstore", -8, geosearchstore).inspect(&BY_WORDS)
        .flags(WRITE)
        .keys(spec::STORE_ONE)
        .complexity("O(N+log(M))")
        .history(&[
            ("7.0.0", "Added support for uppercase unit names."),
            ("9.0.0", "Added support for the BYPOLYGON option."),
        ])
        .doc(
            "6.2.0",
            "destination source [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI> | BYPOLYGON num-vertices longitude latitude [longitude latitude ...]> [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
            "Queries a geospatial index for members inside an area of a box, circle, or a polygon, optionally stores the result.",
        ),
];

/// How a command specifies the search area.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    /// As two coordinates and a radius after the key.
    Point,
    /// As a member and a radius after the key.
    Member,
    /// As options.
    Words,
}

/// What the options of GEOSEARCH name as the centre or the area; a polygon is both.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Given {
    Member,
    Point,
    Circle,
    Box,
    Polygon,
}

/// The differences between the six commands.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Kind {
    asked: Asked,
    /// Whether the command can store its result.
    stores: bool,
}

/// The destination of a stored result.
#[derive(Clone, Copy)]
struct Destination<'a> {
    key: &'a [u8],
    /// Whether to store distances as scores instead of positions.
    by_distance: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sort {
    None,
    Nearest,
    Farthest,
}

/// A parsed query. Without a source, the fields that depend on it keep their defaults.
struct Query<'a> {
    search: Search,
    destination: Option<Destination<'a>>,
    with_distance: bool,
    with_hash: bool,
    with_point: bool,
    sort: Sort,
    /// Maximum number of results; 0 means all.
    count: usize,
    /// Whether any results will do, instead of the nearest.
    any: bool,
}

/// GEORADIUS key longitude latitude radius <M | KM | FT | MI> ...
fn georadius(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Kind { asked: Asked::Point, stores: true })
}

/// GEORADIUS_RO key longitude latitude radius <M | KM | FT | MI> ...
fn georadius_ro(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Kind { asked: Asked::Point, stores: false })
}

/// GEORADIUSBYMEMBER key member radius <M | KM | FT | MI> ...
fn georadiusbymember(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Kind { asked: Asked::Member, stores: true })
}

/// GEORADIUSBYMEMBER_RO key member radius <M | KM | FT | MI> ...
fn georadiusbymember_ro(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Kind { asked: Asked::Member, stores: false })
}

/// GEOSEARCH key [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS ... | BYBOX ... | BYPOLYGON
/// ...> ...
fn geosearch(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Kind { asked: Asked::Words, stores: false })
}

/// GEOSEARCHSTORE destination source [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS ... |
/// BYBOX ... | BYPOLYGON ...> ...
fn geosearchstore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, Kind { asked: Asked::Words, stores: true })
}

fn run(cx: &mut Cx, args: Args, kind: Kind) -> Result<(), CmdError> {
    let source = if kind == (Kind { asked: Asked::Words, stores: true }) { 2 } else { 1 };
    let grants = cx.keys.grants();
    // The source is read first, because members named as the centre are looked up while parsing.
    cx.keys.read_as::<ZSet>(&args[source])?;
    cx.keys.need_selection(&args[source])?;
    let zset = cx.keys.peek_as::<ZSet>(&args[source])?;
    let query = Query::parse(args, kind, zset)?;
    if let Some(destination) = query.destination
        && !names(cx.command, args, destination.key)
    {
        return Err(error::SYNTAX);
    }
    let found = zset.map_or(Ok(Vec::new()), |zset| query.find(zset, grants))?;
    if let Some(destination) = query.destination {
        let _memory = grants.for_value(ZSet::weight_of(found.iter().map(|found| found.member)))?;
        let result = query.build(&found, destination, sorted_set_limits(cx.state));
        let event = if kind.asked == Asked::Words { "geosearchstore" } else { "georadiusstore" };
        store(cx, destination.key, result, event);
        return Ok(());
    }
    let out = &mut *cx.out;
    out.array(found.len());
    let more =
        [query.with_distance, query.with_hash, query.with_point].into_iter().filter(|with| *with).count();
    for found in found {
        if more > 0 {
            out.array(1 + more);
        }
        reply::element(out, found.member);
        if query.with_distance {
            reply_distance(out, found.distance_m, query.search.unit);
        }
        if query.with_hash {
            out.int(found.score as i64);
        }
        if query.with_point {
            reply_point(out, found.point);
        }
    }
    Ok(())
}

/// The ranks of the members of `source` that a request uses. It finds the same in any part that includes them.
fn ranks_used(args: Args, asked: Asked, source: &Object) -> Option<Selection> {
    let zset = ZSet::of(source)?;
    let rank_of = |member: &[u8]| zset.rank(member, false).map(|(rank, _)| rank..rank + 1);
    // The centre may be a member, on which it also depends whether the request is valid.
    let mut ranks = Vec::from_iter(args.from(2).iter().filter_map(rank_of));
    if let Ok(query) = Query::parse(args, Kind { asked, stores: true }, Some(zset)) {
        match query.find_few(zset) {
            Some(found) => ranks.extend(
                found.iter().filter_map(|one| rank_of(one.member.as_bytes(&mut itoa::Buffer::new()))),
            ),
            None => ranks.extend(query.cells().map(|cell| zset.score_ranks(&cell))),
        }
    }
    Some(ranks)
}

/// Whether the key specifications of the command include `key`.
fn names(command: &Command, args: Args, key: &[u8]) -> bool {
    let mut named = false;
    for spec in command.keys {
        spec.visit(args, &mut |at| named |= std::ptr::eq(&args[at], key));
    }
    named
}

/// Parses the corners of a polygon, preceded by their number, after argument `at`.
fn corners(args: &Args, at: &mut usize) -> Result<Box<[Point]>, CmdError> {
    let count = parse::int(operand(args, at)?).ok().and_then(|count| i32::try_from(count).ok());
    let count = count.ok_or(CmdError::new("ERR invalid number of vertices"))?;
    if count < 3 || (args.len() - *at - 1) / 2 < count as usize {
        return Err(CmdError::new("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"));
    }
    (0..count).map(|_| point(operand(args, at)?, operand(args, at)?)).collect()
}

/// A search result.
struct Found<'z> {
    member: Element<'z>,
    score: f64,
    distance_m: f64,
    point: Point,
}

impl<'a> Query<'a> {
    fn parse(args: Args<'a>, kind: Kind, zset: Option<&ZSet>) -> Result<Self, CmdError> {
        let mut query = Query {
            search: Search {
                centre: Point { longitude: 0.0, latitude: 0.0 },
                shape: Shape::Circle { radius: 0.0 },
                unit: Unit::Metres,
            },
            destination: None,
            with_distance: false,
            with_hash: false,
            with_point: false,
            sort: Sort::None,
            count: 0,
            any: false,
        };
        match kind.asked {
            Asked::Point => {
                query.search.centre = point(&args[2], &args[3])?;
                query.circle(&args[4], &args[5])?;
                query.words(args, 6, kind, zset)?;
            }
            Asked::Member => {
                // Without a source, Redis does not check the arguments that depend on it.
                if let Some(zset) = zset {
                    query.centre_on(zset, &args[2])?;
                    query.circle(&args[3], &args[4])?;
                }
                query.words(args, 5, kind, zset)?;
            }
            Asked::Words if kind.stores => {
                query.destination = args.get(1).map(|key| Destination { key, by_distance: false });
                query.words(args, 3, kind, zset)?;
            }
            Asked::Words => query.words(args, 2, kind, zset)?,
        }
        if query.any && query.count == 0 {
            return Err(CmdError::new("ERR the ANY argument requires COUNT argument"));
        }
        // COUNT without a sort order returns the nearest results.
        if query.count > 0 && query.sort == Sort::None && !query.any {
            query.sort = Sort::Nearest;
        }
        Ok(query)
    }

    /// Parses the options from argument `at` on.
    fn words(
        &mut self,
        args: Args<'a>,
        mut at: usize,
        kind: Kind,
        zset: Option<&ZSet>,
    ) -> Result<(), CmdError> {
        let by_words = kind.asked == Asked::Words;
        let (mut centre, mut area): (Option<Given>, Option<Given>) = (None, None);
        let may_be = |given: Option<Given>, kind| given.is_none_or(|given| given == kind);
        while at < args.len() {
            let (word, left) = (&args[at], args.len() - at - 1);
            if is(word, "withdist") {
                self.with_distance = true;
            } else if is(word, "withhash") {
                self.with_hash = true;
            } else if is(word, "withcoord") {
                self.with_point = true;
            } else if is(word, "any") {
                self.any = true;
            } else if is(word, "asc") {
                self.sort = Sort::Nearest;
            } else if is(word, "desc") {
                self.sort = Sort::Farthest;
            } else if is(word, "count") {
                self.count = match parse::int(operand(&args, &mut at)?)? {
                    ..=0 => return Err(CmdError::new("ERR COUNT must be > 0")),
                    count => count as usize,
                };
            } else if !by_words && kind.stores && (is(word, "store") || is(word, "storedist")) {
                let key = operand(&args, &mut at)?;
                self.destination = Some(Destination { key, by_distance: is(word, "storedist") });
            } else if by_words && is(word, "frommember") && left >= 1 && may_be(centre, Given::Member) {
                let member = operand(&args, &mut at)?;
                if let Some(zset) = zset {
                    self.centre_on(zset, member)?;
                }
                centre = Some(Given::Member);
            } else if by_words && is(word, "fromlonlat") && left >= 2 && may_be(centre, Given::Point) {
                self.search.centre = point(operand(&args, &mut at)?, operand(&args, &mut at)?)?;
                centre = Some(Given::Point);
            } else if by_words && is(word, "byradius") && left >= 2 && may_be(area, Given::Circle) {
                self.circle(operand(&args, &mut at)?, operand(&args, &mut at)?)?;
                area = Some(Given::Circle);
            } else if by_words && is(word, "bybox") && left >= 3 && may_be(area, Given::Box) {
                self.rectangle([
                    operand(&args, &mut at)?,
                    operand(&args, &mut at)?,
                    operand(&args, &mut at)?,
                ])?;
                area = Some(Given::Box);
            } else if by_words
                && is(word, "bypolygon")
                && left >= 2
                && may_be(centre, Given::Polygon)
                && may_be(area, Given::Polygon)
            {
                self.search = Search::polygon(corners(&args, &mut at)?);
                (centre, area) = (Some(Given::Polygon), Some(Given::Polygon));
            } else if let (true, true, Some(destination)) =
                (by_words, is(word, "storedist"), &mut self.destination)
            {
                destination.by_distance = true;
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        self.check(&args[0], by_words, centre, area)
    }

    /// Checks that the options fit together, and for GEOSEARCH that there are both a centre and an area.
    fn check(
        &self,
        name: &[u8],
        by_words: bool,
        centre: Option<Given>,
        area: Option<Given>,
    ) -> Result<(), CmdError> {
        if self.destination.is_some() && (self.with_distance || self.with_hash || self.with_point) {
            let what = if by_words { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            return Err(CmdError::with(format!(
                "ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )));
        }
        let missing: &[u8] = match (centre, area) {
            (None, _) if by_words => b"FROMMEMBER or FROMLONLAT",
            (_, None) if by_words => b"BYRADIUS and BYBOX",
            _ => return Ok(()),
        };
        Err(CmdError::quoting(&[b"ERR exactly one of ", missing, b" can be specified for ", name]))
    }

    fn centre_on(&mut self, zset: &ZSet, member: &[u8]) -> Result<(), CmdError> {
        let missing = || CmdError::new("ERR could not decode requested zset member");
        self.search.centre = position(zset, member).ok_or_else(missing)?;
        Ok(())
    }

    fn circle(&mut self, radius: &[u8], unit_name: &[u8]) -> Result<(), CmdError> {
        let radius = parse::float(radius).map_err(|_| CmdError::new("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(CmdError::new("ERR radius cannot be negative"));
        }
        self.search.shape = Shape::Circle { radius };
        self.search.unit = unit(unit_name)?;
        Ok(())
    }

    fn rectangle(&mut self, [width, height, unit_name]: [&[u8]; 3]) -> Result<(), CmdError> {
        let width = parse::float(width).map_err(|_| CmdError::new("ERR need numeric width"))?;
        let height = parse::float(height).map_err(|_| CmdError::new("ERR need numeric height"))?;
        if width < 0.0 || height < 0.0 {
            return Err(CmdError::new("ERR height or width cannot be negative"));
        }
        self.search.shape = Shape::Box { width, height };
        self.search.unit = unit(unit_name)?;
        Ok(())
    }

    /// The scores that are searched.
    fn cells(&self) -> impl Iterator<Item = ScoreRange> {
        self.search.ranges().map(|(min, max)| ScoreRange {
            min,
            max,
            min_exclusive: false,
            max_exclusive: true,
        })
    }

    /// The members in the area, as far as they are looked for.
    fn matches<'z>(&self, zset: &'z ZSet) -> impl Iterator<Item = Found<'z>> {
        let enough = if self.any { self.count } else { usize::MAX };
        let measured = move |(member, score): (Element<'z>, f64)| {
            let (distance_m, point) = self.search.measure(score)?;
            Some(Found { member, score, distance_m, point })
        };
        self.cells().flat_map(move |cell| zset.range_by_score(&cell, false)).filter_map(measured).take(enough)
    }

    /// The results in the requested order.
    fn find<'z>(&self, zset: &'z ZSet, grants: Grants) -> Result<Vec<Found<'z>>, CmdError> {
        let mut found = Vec::new();
        for one in self.matches(zset) {
            if found.len() == found.capacity() {
                // The list doubles, and sorting it takes half as much again.
                let _memory = grants.for_work(3 * size_of_val(&found[..]))?;
                found.reserve(1);
            }
            found.push(one);
        }
        self.keep_best(&mut found);
        Ok(found)
    }

    /// The results, found with too little memory to need a grant; `None` if there are too many for that.
    fn find_few<'z>(&self, zset: &'z ZSet) -> Option<Vec<Found<'z>>> {
        let mut found = Vec::new();
        for one in self.matches(zset) {
            if found.len() == 2 * MAX_PICKED {
                if !(1..=MAX_PICKED).contains(&self.count) {
                    return None;
                }
                self.keep_best(&mut found);
            }
            found.push(one);
        }
        self.keep_best(&mut found);
        Some(found)
    }

    /// Applies the order and COUNT.
    fn keep_best(&self, found: &mut Vec<Found<'_>>) {
        let nearest =
            |a: &Found, b: &Found| a.distance_m.partial_cmp(&b.distance_m).unwrap_or(Ordering::Equal);
        if self.sort != Sort::None {
            let is_farthest_first = self.sort == Sort::Farthest;
            found.sort_by(|a, b| if is_farthest_first { nearest(b, a) } else { nearest(a, b) });
        }
        if self.count > 0 {
            found.truncate(self.count);
        }
    }

    /// Builds a sorted set of the results.
    fn build(&self, found: &[Found<'_>], destination: Destination<'_>, limits: ZSetLimits) -> ZSet {
        let mut zset = ZSet::new();
        let longest = found.iter().map(|found| found.member.text_len()).max().unwrap_or(0);
        zset.expect_members(found.len(), longest, limits);
        let mut buffer = itoa::Buffer::new();
        for found in found {
            let score = if destination.by_distance {
                found.distance_m / self.search.unit.metres()
            } else {
                found.score
            };
            zset.add(found.member.as_bytes(&mut buffer), score, AddOptions::default(), limits);
        }
        zset
    }
}
