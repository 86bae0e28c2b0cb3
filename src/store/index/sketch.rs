//! A vector rounded to one byte per element, by which a search rules out most documents without reading their vectors.
//!
//! A search is bound by the speed of memory, and sketches take a quarter. Each knows how far it is from its vector, so it gives
//! a bound on a distance, and no result is lost.

use super::sums::{MAX_BYTES, dot, dot_of_bytes};
use super::vector::{Metric, Space, Vectors};
use crate::defrag::Mover;
use crate::prefetch::prefetch_lines;

/// Shorter vectors are read as fast as a sketch.
const MIN_DIMENSIONS: usize = 32;
/// Beyond these lengths, products of `f32` may overflow or vanish, and the bound would not hold.
const SAFE_LENGTHS: std::ops::Range<f64> = 1e-12..1e12;

pub(super) struct Sketch {
    /// The elements, in units of `scale`.
    rounded: Box<[i8]>,
    scale: f32,
    /// The length of the vector, and that of its difference to the sketch.
    length: f32,
    error: f32,
}

impl Sketch {
    /// The sketch of a document's only vector, if that is worth one.
    pub(super) fn of(space: Space, vectors: &Vectors) -> Option<Sketch> {
        let Vectors::Single(vector) = vectors else { return None };
        let length = dot(vector, vector).sqrt();
        if vector.len() != space.dimensions
            || !(MIN_DIMENSIONS..=MAX_BYTES).contains(&vector.len())
            || !SAFE_LENGTHS.contains(&length)
        {
            return None;
        }
        let scale = vector.iter().fold(0f32, |most, x| most.max(x.abs())) / f32::from(i8::MAX);
        let rounded: Box<[i8]> = vector.iter().map(|x| (x / scale + 0.5f32.copysign(*x)) as i8).collect();
        let rest =
            Vec::from_iter(vector.iter().zip(&rounded).map(|(x, units)| x - f32::from(*units) * scale));
        Some(Sketch { rounded, scale, length: length as f32, error: dot(&rest, &rest).sqrt() as f32 })
    }

    /// The two vectors are at least so far apart.
    #[inline]
    pub(super) fn least_distance(&self, other: &Sketch, metric: Metric) -> f64 {
        let [a, a_error, b, b_error] = [self.length, self.error, other.length, other.error].map(f64::from);
        let units = f64::from(dot_of_bytes(&self.rounded, &other.rounded));
        // By Cauchy-Schwarz, an error adds at most its length times that of the other factor.
        let product =
            units * f64::from(self.scale) * f64::from(other.scale) + a * b_error + a_error * (b + b_error);
        // The sums of floats are rounded, which must not lose a result either.
        let rounding = 2.0 * self.rounded.len() as f64 * f64::from(f32::EPSILON);
        match metric {
            Metric::L2 => a * a + b * b - 2.0 * product - rounding * (a + b) * (a + b),
            Metric::InnerProduct | Metric::Cosine => 1.0 - product - rounding * a * b,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.rounded.len()
    }

    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch_lines(self.rounded.as_ptr().cast(), (self.bytes() / 64 + 1).min(16));
    }

    pub(super) fn defragment(&mut self, mover: &mut Mover) {
        mover.slice(&mut self.rounded);
    }
}
