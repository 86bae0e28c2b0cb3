//! The sums over two vectors from which all distances follow.
//!
//! They are plain loops, which the compiler turns into the vector instructions that every processor of the target has. A search
//! waits for memory, so wider ones would gain little, and a virtual machine may list those without allowing them. All nodes
//! add in the same order, so they give the same distance.

use std::ops::{Add, Mul, Sub};

/// Independent sums. The compiler may not reorder the additions of a single one.
const LANES: usize = 16;
/// At this length, the compiler multiplies and adds pairs of bytes in one instruction. Longer runs take twice the time.
const RUN_OF_BYTES: usize = 32;
/// So many products of two bytes cannot overflow their sum.
pub(super) const MAX_BYTES: usize = 1 << 16;

/// `f32` or `f64`.
pub(super) trait Float:
    Copy + Default + Into<f64> + Add<Output = Self> + Sub<Output = Self> + Mul<Output = Self>
{
}

impl Float for f32 {}
impl Float for f64 {}

pub(super) fn dot<T: Float>(a: &[T], b: &[T]) -> f64 {
    sum(a, b, |x, y| x * y)
}

/// The square of the Euclidean distance.
pub(super) fn squared_distance<T: Float>(a: &[T], b: &[T]) -> f64 {
    sum(a, b, |x, y| (x - y) * (x - y))
}

/// [`dot`] for up to [`MAX_BYTES`] bytes, which is exact.
pub(super) fn dot_of_bytes(a: &[i8], b: &[i8]) -> i32 {
    debug_assert!(a.len() == b.len() && a.len() <= MAX_BYTES);
    let product = |(x, y): (&i8, &i8)| i32::from(*x) * i32::from(*y);
    let (a_runs, a_rest) = a.as_chunks::<RUN_OF_BYTES>();
    let (b_runs, b_rest) = b.as_chunks::<RUN_OF_BYTES>();
    let mut total = 0;
    for (a, b) in a_runs.iter().zip(b_runs) {
        total += a.iter().zip(b).map(product).sum::<i32>();
    }
    total + a_rest.iter().zip(b_rest).map(product).sum::<i32>()
}

/// The sum of a `term` for each pair of elements.
fn sum<T: Float>(a: &[T], b: &[T], term: impl Fn(T, T) -> T) -> f64 {
    debug_assert_eq!(a.len(), b.len());
    let (a_chunks, a_rest) = a.as_chunks::<LANES>();
    let (b_chunks, b_rest) = b.as_chunks::<LANES>();
    let mut lanes = [T::default(); LANES];
    for (a, b) in a_chunks.iter().zip(b_chunks) {
        for lane in 0..LANES {
            lanes[lane] = lanes[lane] + term(a[lane], b[lane]);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(x, y)| term(*x, *y));
    lanes.into_iter().chain(rest).fold(0.0, |total, part| total + part.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_element_counts_whatever_the_length() {
        for length in 0..=3 * LANES {
            let numbers = Vec::from_iter((1..=length).map(|number| number as f32));
            let squares = (length * (length + 1) * (2 * length + 1) / 6) as f64;
            assert_eq!(dot(&numbers, &numbers), squares);
            assert_eq!(squared_distance(&numbers, &vec![0.0; length]), squares);
        }
    }

    #[test]
    fn products_of_bytes_are_exact_up_to_the_longest_vector() {
        for length in [1, RUN_OF_BYTES + 1, MAX_BYTES] {
            let bytes = vec![i8::MIN; length];
            assert_eq!(dot_of_bytes(&bytes, &bytes) as usize, length * 128 * 128);
        }
    }
}
