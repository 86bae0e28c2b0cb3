//! All of a filter but its bits, and the form in which BF.SCANDUMP gives that.
//!
//! ```text
//! items u64 | links u32 | options u32 | expansion u32, and for each link:
//! bytes u64 | bits u64 | items u64 | error rate f64 | bits per item f64 | hashes u32 | capacity u64 | power u8
//! ```
//!
//! All numbers are little-endian.

use super::bits::Bits;
use super::link::Shape;
use super::{MAX_BYTES, MAX_ERROR_RATE, MAX_LINKS, option};
use crate::rdb::Reader;

/// It may come from a client or a file, so only [`Header::is_valid`] says that it describes a filter.
#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    pub(crate) items: u64,
    pub(crate) options: u32,
    pub(crate) expansion: u32,
    pub(crate) links: Vec<Shape>,
}

impl Header {
    /// That of an empty filter.
    pub fn new(capacity: u64, error_rate: f64, expansion: u32, is_fixed: bool) -> Header {
        // Each link has half the rate of the one before, so that all together stay within the filter's.
        let (fixed, share) = if is_fixed || expansion == 0 { (option::FIXED, 1.0) } else { (0, 0.5) };
        let links = vec![Shape::new(capacity, error_rate.min(MAX_ERROR_RATE) * share, false)];
        Header { items: 0, options: option::EXACT | option::WIDE | fixed, expansion, links }
    }

    /// Whether its bits are beyond the limit. A link without an error rate has no size at all.
    pub fn is_too_large(&self) -> bool {
        self.links
            .iter()
            .filter(|link| link.error_rate > 0.0)
            .fold(0, |sum, link| link.bytes.saturating_add(sum))
            > MAX_BYTES
    }

    pub fn is_valid(&self) -> bool {
        (1..=MAX_LINKS).contains(&self.links.len())
            && self.options & !option::ALL == 0
            && self.links.iter().all(Shape::is_valid)
            && !self.is_too_large()
            && self.links.iter().map(|link| link.items).sum::<u64>() == self.items
    }

    /// The memory that the bits of a valid one take.
    pub fn weight(&self) -> usize {
        self.links.iter().map(|link| Bits::weight(link.bytes as usize)).sum()
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.items.to_le_bytes().to_vec();
        out.extend(
            [self.links.len() as u32, self.options, self.expansion].map(u32::to_le_bytes).as_flattened(),
        );
        for link in &self.links {
            out.extend([link.bytes, link.bits, link.items].map(u64::to_le_bytes).as_flattened());
            out.extend([link.error_rate, link.bits_per_item].map(f64::to_le_bytes).as_flattened());
            out.extend(link.hashes.to_le_bytes());
            out.extend(link.capacity.to_le_bytes());
            out.push(link.power);
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Header> {
        let mut reader = Reader::new(bytes);
        let items = u64::from_le_bytes(reader.array()?);
        let [count, options, expansion] =
            [reader.array()?, reader.array()?, reader.array()?].map(u32::from_le_bytes);
        let link = |_| {
            Some(Shape {
                bytes: u64::from_le_bytes(reader.array()?),
                bits: u64::from_le_bytes(reader.array()?),
                items: u64::from_le_bytes(reader.array()?),
                error_rate: reader.double()?,
                bits_per_item: reader.double()?,
                hashes: u32::from_le_bytes(reader.array()?),
                capacity: u64::from_le_bytes(reader.array()?),
                power: reader.byte()?,
            })
        };
        let count = Some(count as usize).filter(|count| *count <= MAX_LINKS)?;
        let links = (0..count).map(link).collect::<Option<_>>()?;
        reader.is_done().then_some(Header { items, options, expansion, links })
    }
}
