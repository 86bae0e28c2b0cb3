//! How a command's reply in RESP3 differs from that in RESP2. Proxy mode needs this for servers that speak only RESP2.

use crate::engine::parse::is;
use shoal_protocol::resp::Args;

/// What a value of RESP2 becomes. One of another type than the shape expects stays as it is.
pub(crate) enum ReplyShape {
    /// Only nulls differ.
    Same,
    Double,
    Bool,
    Set,
    /// An array of such elements.
    Each(&'static ReplyShape),
    /// An array that begins with these elements.
    Tuple(&'static [ReplyShape]),
    /// Names that alternate with such values become pairs.
    Pairs(&'static ReplyShape),
    /// Names that alternate with values become a map. The values of these names differ, too.
    Map(&'static [(&'static str, ReplyShape)]),
    /// Pairs become a map.
    MapOfPairs,
    /// The first shape for such arguments, else the second.
    If(fn(Args) -> bool, &'static ReplyShape, &'static ReplyShape),
}

use ReplyShape::{Double, Each, If, Map, Pairs, Same, Set, Tuple};

impl ReplyShape {
    pub(crate) const MAP: ReplyShape = Map(&[]);
    pub(crate) const MAPS: ReplyShape = Each(&ReplyShape::MAP);
    pub(crate) const BOOLS: ReplyShape = Each(&ReplyShape::Bool);
    pub(crate) const DOUBLES: ReplyShape = Each(&Double);
    /// A member or its rank, and its score.
    pub(crate) const SCORED: ReplyShape = Tuple(&[Same, Double]);
    pub(crate) const WITH_SCORES: ReplyShape =
        If(|args| args.iter().skip(3).any(|arg| is(arg, "withscores")), &Pairs(&Double), &Same);
    pub(crate) const WITH_VALUES: ReplyShape = If(|args| args.len() > 3, &Pairs(&Same), &Same);
    pub(crate) const POPPED: ReplyShape = If(|args| args.len() > 2, &Pairs(&Double), &ReplyShape::SCORED);
    pub(crate) const KEY_AND_POPPED: ReplyShape = Tuple(&[Same, Same, Double]);
    pub(crate) const KEY_AND_MANY_POPPED: ReplyShape = Tuple(&[Same, Each(&ReplyShape::SCORED)]);
    pub(crate) const POSITIONS: ReplyShape = Each(&ReplyShape::DOUBLES);
    /// Of the details of a place, only the position is an array.
    pub(crate) const PLACES: ReplyShape = Each(&ReplyShape::POSITIONS);
    pub(crate) const STREAM_INFO: ReplyShape =
        Map(&[("groups", Each(&Map(&[("consumers", ReplyShape::MAPS)])))]);
    pub(crate) const LIBRARIES: ReplyShape = Each(&Map(&[("functions", Each(&Map(&[("flags", Set)])))]));
}
