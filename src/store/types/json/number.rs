//! The numbers of a document, their text, and the precisions to which floats can be rounded.

use std::cmp::Ordering;

/// A number. `1` and `1.0` differ.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Number {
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
    pub fn write(self, out: &mut Vec<u8>) {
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
        match self {
            Number::Int(int) => emit(itoa::Buffer::new().format(int)),
            Number::Big(big) => emit(itoa::Buffer::new().format(big)),
            Number::Float(float) if float.abs() < 1e15 => emit(zmij::Buffer::new().format_finite(float)),
            // Redis writes no plus sign in an exponent.
            Number::Float(float) => zmij::Buffer::new().format_finite(float).split('+').for_each(emit),
        }
    }
}

/// A format of floats in Redis's arrays of numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Precision {
    Bf16,
    F16,
    F32,
    F64,
}

impl Precision {
    /// The float with these `bits`.
    pub(super) fn decode(self, bits: u64) -> f64 {
        match self {
            Precision::Bf16 => f32::from_bits((bits as u32) << 16).into(),
            Precision::F16 => {
                let fraction = (bits & 0x3ff) as f64;
                let magnitude = match bits >> 10 & 0x1f {
                    0 => fraction * power_of_two(-24),
                    31 => f64::INFINITY,
                    exponent => (1024.0 + fraction) * power_of_two(exponent as i64 - 25),
                };
                if bits & 0x8000 == 0 { magnitude } else { -magnitude }
            }
            Precision::F32 => f32::from_bits(bits as u32).into(),
            Precision::F64 => f64::from_bits(bits),
        }
    }
}

fn power_of_two(exponent: i64) -> f64 {
    f64::from_bits(((exponent + 1023) as u64) << 52)
}
