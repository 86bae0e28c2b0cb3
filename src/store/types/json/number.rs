//! The numbers of a document, their text, and the precisions to which floats can be rounded.

use super::Node;
use half::{bf16, f16};
use std::cmp::Ordering;

/// A number. `1` and `1.0` differ.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    Int(i64),
    /// Invariant: above `i64::MAX`.
    Big(u64),
    /// Invariant: finite.
    Float(f64),
}

impl From<u64> for Number {
    fn from(unsigned: u64) -> Number {
        i64::try_from(unsigned).map_or(Number::Big(unsigned), Number::Int)
    }
}

impl Number {
    #[inline]
    pub fn to_f64(self) -> f64 {
        match self {
            Number::Int(int) => int as f64,
            Number::Big(big) => big as f64,
            Number::Float(float) => float,
        }
    }

    /// Compares the values, whatever their types.
    pub(super) fn compare(self, other: Number) -> Option<Ordering> {
        match (self, other) {
            (Number::Int(a), Number::Int(b)) => Some(a.cmp(&b)),
            _ => self.to_f64().partial_cmp(&other.to_f64()),
        }
    }

    /// Appends the shortest text that is parsed as this number.
    #[inline]
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        self.spell(|text| out.extend_from_slice(text.as_bytes()));
    }

    #[inline]
    pub(super) fn text_len(self) -> usize {
        if let Number::Int(int) = self {
            return usize::from(int < 0) + 1 + int.unsigned_abs().checked_ilog10().unwrap_or(0) as usize;
        }
        let mut len = 0;
        self.spell(|text| len += text.len());
        len
    }

    #[inline]
    fn spell(self, mut emit: impl FnMut(&str)) {
        debug_assert!(!matches!(self, Number::Big(big) if i64::try_from(big).is_ok()), "it fits an `Int`");
        debug_assert!(self.to_f64().is_finite(), "JSON has no text for this number");
        match self {
            Number::Int(int) => emit(itoa::Buffer::new().format(int)),
            Number::Big(big) => emit(itoa::Buffer::new().format(big)),
            Number::Float(float) => spell_float(float, emit),
        }
    }
}

#[inline]
fn spell_float(float: impl zmij::Float + Into<f64>, mut emit: impl FnMut(&str)) {
    let mut buffer = zmij::Buffer::new();
    let text = buffer.format_finite(float);
    // Redis writes no plus sign in an exponent.
    if float.into().abs() < 1e12 { emit(text) } else { text.split('+').for_each(emit) }
}

/// A format of floats in Redis's arrays of numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Precision {
    Bf16,
    F16,
    F32,
    F64,
}

impl Precision {
    /// The nearest float of this format, which is infinite if `float` is out of range.
    pub(super) fn round(self, float: f64) -> f64 {
        match self {
            Precision::Bf16 => bf16::from_f32(float as f32).into(),
            Precision::F16 => f16::from_f32(float as f32).into(),
            Precision::F32 => (float as f32).into(),
            Precision::F64 => float,
        }
    }

    /// The narrow format in which a reply shows an array, if all its elements are floats of one.
    ///
    /// Redis shows the embedding `[0.10000000149011612]` as `[0.1]`. It also shows `[511.75]` as `[511.8]`, which nobody
    /// wants, so an array of sixteenths stays exact.
    pub(super) fn shown(array: Node) -> Option<Precision> {
        let floats = array.holds_only_f32().then(|| array.elements().filter_map(Node::as_f64))?;
        let fits = |precision: &Precision| floats.clone().all(|float| precision.round(float) == float);
        let is_long = floats.clone().any(|float| (float * 16.0).fract() != 0.0);
        is_long.then(|| [Precision::F16, Precision::Bf16].into_iter().find(fits).unwrap_or(Precision::F32))
    }

    /// Appends a float of this format, with as few decimals as tell it from the others.
    pub(super) fn write(self, float: f64, out: &mut Vec<u8>) {
        if self == Precision::F32 {
            return spell_float(float as f32, |text| out.extend_from_slice(text.as_bytes()));
        }
        let rounded = |decimals: u32| {
            let scale = 10_u128.pow(decimals) as f64;
            (float * scale).round() / scale
        };
        // Higher powers of ten are not exact.
        let short = (0..=22).map(rounded).find(|short| self.round(*short) == float);
        Number::Float(short.unwrap_or(float)).write(out);
    }

    /// The float with these `bits`.
    pub(super) fn decode(self, bits: u64) -> f64 {
        match self {
            Precision::Bf16 => bf16::from_bits(bits as u16).into(),
            Precision::F16 => f16::from_bits(bits as u16).into(),
            Precision::F32 => f32::from_bits(bits as u32).into(),
            Precision::F64 => f64::from_bits(bits),
        }
    }
}
