//! Text formats used by all layers: numbers, addresses, glob patterns, quoted words, the codes of errors.

pub(crate) mod address;
pub(crate) mod error_code;
mod float;
pub(crate) mod glob;
pub(crate) mod long_double;
pub mod number;
pub(crate) mod secret;
pub mod words;
