//! Text formats used by all layers: numbers, addresses, glob patterns, quoted words, the codes of errors.

pub mod address;
pub mod error_code;
mod float;
pub mod glob;
pub mod long_double;
pub mod number;
pub mod secret;
pub mod words;
