//! Values for the tests of this crate and of those above it.

/// JSON of about `len` bytes, whose names are those of this `kind` of record.
pub fn record(kind: u64, len: usize, rng: &mut fastrand::Rng) -> Vec<u8> {
    let (mut text, mut names) = (String::new(), fastrand::Rng::with_seed(kind));
    while text.len() < len {
        let name: String = std::iter::repeat_with(|| names.lowercase()).take(14).collect();
        text += &format!("\"{name}\":{},", rng.u8(..));
    }
    text.into_bytes()
}
