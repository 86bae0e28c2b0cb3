//! Geospatial commands: sorted sets whose scores are positions on Earth.
//!
//! This file adds and reads members and measures distances; searches are in `command/geo/search.rs`.

pub(crate) mod search;

use super::sorted_set::{self, Scored};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is};
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::facts::Edit;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::store::types::geohash::{Point, Unit};
use crate::store::types::zset::{AddOptions, Touch, ZSet};
use crate::text::number::format_fixed;
use shoal_protocol::resp::{Args, Output};

const fn row(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Geo, run).flags(flag::READONLY).keys(spec::READ)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    row("geoadd", -5, geoadd)
        .inspect(&super::sorted_set::ADDS)
        .edits(Edit::Members)
        .flags(flags([flag::WRITE, flag::DENYOOM]))
        .keys(spec::UPDATE)
        .complexity("O(log(N))")
        .history(&[("6.2.0", "Added the `CH`, `NX` and `XX` options.")])
        .doc(
            "3.2.0",
            "key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]",
            "Adds one or more members to a geospatial index. The key is created if it doesn't exist.",
        ),
    row("geodist", -4, geodist).complexity("O(log(N))").doc(
        "3.2.0",
        "key member1 member2 [M | KM | FT | MI]",
        "Returns the distance between two members of a geospatial index.",
    ),
    row("geohash", -2, geohash).complexity("O(log(N))").doc(
        "3.2.0",
        "key [member [member ...]]",
        "Returns members from a geospatial index as geohash strings.",
    ),
    row("geopos", -2, geopos).in_resp3(&ReplyShape::POSITIONS).complexity("O(N)").doc(
        "3.2.0",
        "key [member [member ...]]",
        "Returns the longitude and latitude of members from a geospatial index.",
    ),
];

/// Parses a longitude and a latitude.
pub(super) fn point(longitude: &[u8], latitude: &[u8]) -> Result<Point, CmdError> {
    let (longitude, latitude) = (parse::float(longitude)?, parse::float(latitude)?);
    Point::new(longitude, latitude).ok_or_else(|| {
        CmdError::with(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
    })
}

/// Parses a unit of length.
pub(super) fn unit(arg: &[u8]) -> Result<Unit, CmdError> {
    Unit::parse(arg).ok_or(CmdError::new("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

/// The position of a member.
pub(super) fn position(zset: &ZSet, member: &[u8]) -> Option<Point> {
    zset.score(member).map(Point::from_score)
}

/// Replies with a position.
pub(super) fn reply_point(out: &mut Output, point: Point) {
    out.array(2);
    out.human_double(point.longitude);
    out.human_double(point.latitude);
}

/// Replies with a distance, as a bulk string in both protocol versions.
pub(super) fn reply_distance(out: &mut Output, distance_m: f64, unit: Unit) {
    let mut text = Vec::with_capacity(24);
    format_fixed(distance_m / unit.metres(), 4, &mut text);
    out.bulk(&text);
}

/// GEOADD key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]
fn geoadd(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (mut absent, mut present, mut count_changed) = (false, false, false);
    let mut at = 2;
    while let Some(word) = args.get(at) {
        match word {
            _ if is(word, "nx") => absent = true,
            _ if is(word, "xx") => present = true,
            _ if is(word, "ch") => count_changed = true,
            _ => break,
        }
        at += 1;
    }
    let rest = args.from(at);
    if rest.is_empty() || !rest.len().is_multiple_of(3) || (absent && present) {
        return Err(error::SYNTAX);
    }
    let mut pairs = Scored::new();
    let mut words = rest.iter();
    while let (Some(longitude), Some(latitude), Some(member)) = (words.next(), words.next(), words.next()) {
        pairs.push((point(longitude, latitude)?.score(), member));
    }
    let touch = match (absent, present) {
        (true, _) => Touch::Absent,
        (_, true) => Touch::Present,
        _ => Touch::Any,
    };
    sorted_set::add(cx, &args[1], &pairs, AddOptions { touch, ..AddOptions::default() }, count_changed)
}

/// GEODIST key member1 member2 [M | KM | FT | MI]
fn geodist(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let unit = match args.get(4) {
        _ if args.len() > 5 => return Err(error::SYNTAX),
        Some(word) => unit(word)?,
        None => Unit::Metres,
    };
    let zset = cx.keys.read_as::<ZSet>(&args[1])?;
    let place = |member| zset.and_then(|zset| position(zset, member));
    match (place(&args[2]), place(&args[3])) {
        (Some(one), Some(other)) => reply_distance(cx.out, one.distance_m(other), unit),
        _ => cx.out.null(),
    }
    Ok(())
}

/// GEOHASH key [member [member ...]]
fn geohash(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let zset = cx.keys.read_as::<ZSet>(&args[1])?;
    cx.out.array(args.len() - 2);
    for member in args.from(2) {
        match zset.and_then(|zset| position(zset, member)) {
            Some(place) => cx.out.bulk(&place.geohash()),
            None => cx.out.null(),
        }
    }
    Ok(())
}

/// GEOPOS key [member [member ...]]
fn geopos(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let zset = cx.keys.read_as::<ZSet>(&args[1])?;
    cx.out.array(args.len() - 2);
    for member in args.from(2) {
        match zset.and_then(|zset| position(zset, member)) {
            Some(place) => reply_point(cx.out, place),
            None => cx.out.null_array(),
        }
    }
    Ok(())
}
