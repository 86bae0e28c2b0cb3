//! Vectors, and their distance to the one that a query asks for.
//!
//! All types but FLOAT64 are kept as `f32`, which holds them exactly. For the cosine they are scaled to length 1 beforehand.

use super::sketch::Sketch;
use super::sums::{Float, dot, squared_distance};
use super::{Index, Value};
use crate::budget::Budget;
use crate::defrag::Mover;
use half::{bf16, f16};

/// How fast vectors come from memory.
const BYTES_PER_NS: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Element {
    F32,
    F64,
    F16,
    Bf16,
    I8,
    U8,
}

impl Element {
    pub const NAMES: [(&str, Element); 6] = [
        ("FLOAT32", Element::F32),
        ("FLOAT64", Element::F64),
        ("FLOAT16", Element::F16),
        ("BFLOAT16", Element::Bf16),
        ("INT8", Element::I8),
        ("UINT8", Element::U8),
    ];

    fn bytes(self) -> usize {
        match self {
            Element::F64 => 8,
            Element::F32 => 4,
            Element::F16 | Element::Bf16 => 2,
            Element::I8 | Element::U8 => 1,
        }
    }

    /// The nearest number of this type; `None` if that is an integer type which lacks `number`.
    pub(super) fn round(self, number: f64) -> Option<f64> {
        match self {
            Element::F64 | Element::F32 => Some(number),
            Element::F16 => Some(f16::from_f64(number).into()),
            Element::Bf16 => Some(bf16::from_f64(number).into()),
            Element::I8 => (f64::from(number as i8) == number).then_some(number),
            Element::U8 => (f64::from(number as u8) == number).then_some(number),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// 1 less the inner product.
    InnerProduct,
    Cosine,
}

impl Metric {
    pub const NAMES: [(&str, Metric); 3] =
        [("L2", Metric::L2), ("IP", Metric::InnerProduct), ("COSINE", Metric::Cosine)];
}

/// What the vectors of a field are like.
#[derive(Clone, Copy)]
pub struct Space {
    pub element: Element,
    pub dimensions: usize,
    pub metric: Metric,
}

impl Space {
    /// The length of a vector in a hash or a query, whose elements are little-endian.
    pub(super) fn blob_bytes(self) -> usize {
        self.dimensions * self.element.bytes()
    }

    /// The vector in `blob`; `None` if that has another length.
    pub(super) fn decode(self, blob: &[u8]) -> Option<Vectors> {
        fn all<const N: usize, T: Into<f64>>(blob: &[u8], read: impl Fn([u8; N]) -> T) -> Vec<f64> {
            blob.as_chunks().0.iter().map(|bytes| read(*bytes).into()).collect()
        }
        (blob.len() == self.blob_bytes()).then(|| {
            self.vectors(match self.element {
                Element::F32 => all(blob, f32::from_le_bytes),
                Element::F64 => all(blob, f64::from_le_bytes),
                Element::F16 => all(blob, f16::from_le_bytes),
                Element::Bf16 => all(blob, bf16::from_le_bytes),
                Element::I8 => all(blob, i8::from_le_bytes),
                Element::U8 => all(blob, u8::from_le_bytes),
            })
        })
    }

    /// The vectors that have these `numbers`, one after the other.
    pub(super) fn vectors(self, mut numbers: Vec<f64>) -> Vectors {
        for vector in numbers.chunks_mut(self.dimensions).filter(|_| self.metric == Metric::Cosine) {
            let length = self.rounded(dot(vector, vector).sqrt());
            vector.iter_mut().for_each(|number| *number /= length);
        }
        match self.element {
            Element::F64 => Vectors::Double(numbers.into()),
            _ => Vectors::Single(numbers.iter().map(|number| *number as f32).collect()),
        }
    }

    /// A result with the precision of its elements, in which Redis computes too.
    pub(super) fn rounded(self, distance: f64) -> f64 {
        if self.element == Element::F64 { distance } else { (distance as f32).into() }
    }

    /// The least distance of `all` vectors to `target`.
    fn distance<T: Float>(self, target: &[T], all: &[T]) -> f64 {
        let distance = |vector| match self.metric {
            Metric::L2 => squared_distance(target, vector),
            Metric::InnerProduct | Metric::Cosine => 1.0 - self.rounded(dot(target, vector)),
        };
        all.chunks_exact(self.dimensions).map(distance).fold(f64::NAN, f64::min)
    }
}

/// The vectors of one document in one field; nearly always there is one.
#[derive(PartialEq)]
pub enum Vectors {
    Single(Box<[f32]>),
    Double(Box<[f64]>),
}

impl Vectors {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Vectors::Single(numbers) => size_of_val(&**numbers),
            Vectors::Double(numbers) => size_of_val(&**numbers),
        }
    }

    pub(super) fn defragment(&mut self, mover: &mut Mover) {
        match self {
            Vectors::Single(numbers) => mover.slice(numbers),
            Vectors::Double(numbers) => mover.slice(numbers),
        }
    }
}

/// The vector of a query, and the field in which its neighbours are wanted.
pub struct Target {
    pub field: usize,
    pub(super) space: Space,
    vector: Vectors,
    sketch: Option<Sketch>,
}

impl Target {
    pub(super) fn new(field: usize, space: Space, vector: Vectors) -> Target {
        Target { field, space, sketch: Sketch::of(space, &vector), vector }
    }

    /// The distance of the document with this `number`, unless it has no vector or is farther than `most`. A distance that is
    /// no number, as the cosine of a vector of zeros, counts as infinite.
    #[inline]
    pub fn distance_up_to(&self, index: &Index, number: u32, most: f64, budget: &mut Budget) -> Option<f64> {
        if let Some((own, other)) = self.sketch.as_ref().zip(index.columns[self.field].sketch(number)) {
            budget.spend(other.bytes() / BYTES_PER_NS);
            if self.space.rounded(own.least_distance(other, self.space.metric)) > most {
                return None;
            }
        }
        let Value::Vectors(vectors) = index.value(self.field, number) else { return None };
        budget.spend(vectors.bytes() / BYTES_PER_NS);
        let distance = match (&self.vector, vectors) {
            (Vectors::Single(target), Vectors::Single(all)) => self.space.distance(target, all),
            (Vectors::Double(target), Vectors::Double(all)) => self.space.distance(target, all),
            _ => unreachable!("both are of the field's space"),
        };
        Some(self.space.rounded(distance).min(f64::INFINITY)).filter(|distance| *distance <= most)
    }

    /// Prefetches what is first read of a document.
    #[inline]
    pub fn prefetch(&self, index: &Index, number: u32) {
        index.columns[self.field].sketch(number).into_iter().for_each(Sketch::prefetch);
    }
}
