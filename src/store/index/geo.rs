//! GEO fields. A position is indexed as a number: the geohash that GEOADD would give it.

use super::column::{self, ordered};
use crate::types::geohash::{LONGITUDES, Point, Search, Shape, Unit};
use shoal_base::text::number::parse_f64;
use std::ops::RangeInclusive;

/// The time that it takes to read a position, or to measure its distance.
pub(super) const POSITION_NS: usize = 100;
/// No position is spelled with more bytes.
pub(super) const MAX_BYTES: usize = 128;
/// Nine cells may not cover a circle that reaches beyond this latitude.
const SAFE_LATITUDE: f64 = 80.0;
/// Rounded down.
const METRES_PER_DEGREE: f64 = 111_000.0;

/// The geohash of `longitude,latitude`. A space may replace or follow the comma.
pub(super) fn parse_position(text: &[u8]) -> Option<f64> {
    if text.len() > MAX_BYTES {
        return None;
    }
    let at = memchr::memchr2(b',', b' ', text)?;
    Point::new(parse_f64(&text[..at])?, parse_f64(text[at + 1..].trim_ascii_start())?).map(Point::score)
}

pub struct Circle {
    search: Search,
    /// The postings of all positions in it, and of others.
    pub(super) postings: Vec<RangeInclusive<u128>>,
}

impl Circle {
    pub fn new([longitude, latitude, radius]: [f64; 3], unit: &[u8]) -> Result<Box<Circle>, String> {
        let unit = Unit::parse(unit).ok_or("SEARCH_SYNTAX Invalid GeoFilter unit")?;
        if !(-180.0..=180.0).contains(&longitude) || !(-90.0..=90.0).contains(&latitude) {
            return Err("SEARCH_SYNTAX Invalid GeoFilter lat/lon".into());
        }
        if radius.is_nan() || radius <= 0.0 {
            return Err("SEARCH_SYNTAX Invalid GeoFilter radius".into());
        }
        // The same meridian, but only its western name has a cell with neighbours.
        let longitude = if longitude == LONGITUDES.1 { LONGITUDES.0 } else { longitude };
        let search = Search { centre: Point { longitude, latitude }, shape: Shape::Circle { radius }, unit };
        let mut ranges = vec![(0.0, f64::MAX)];
        if latitude.abs() + radius * unit.metres() / METRES_PER_DEGREE < SAFE_LATITUDE {
            // Positions at exactly 180 degrees east lie beyond the last cell.
            let date_line = Point { longitude: LONGITUDES.1, latitude: -SAFE_LATITUDE }.score();
            ranges = search.ranges().chain([(date_line, f64::MAX)]).collect();
        }
        let postings =
            ranges.into_iter().map(|(min, max)| column::of_numbers(&(ordered(min)..=ordered(max)))).collect();
        Ok(Box::new(Circle { search, postings }))
    }

    pub(super) fn contains(&self, geohash: f64) -> bool {
        self.search.measure(geohash).is_some()
    }
}
