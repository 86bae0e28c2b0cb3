//! What all other crates of Shoal use. Only `config` and `error` are an API, under the names that `shoal` gives them.

// Items are public only for the crates above, so the rules for an API do not apply.
#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    clippy::new_without_default,
    clippy::result_unit_err,
    clippy::should_implement_trait
)]

#[warn(missing_docs)]
pub mod config;
#[warn(missing_docs)]
pub mod error;
pub mod memory;
pub mod ordered;
pub mod os;
pub mod process;
pub mod text;
#[cfg_attr(not(feature = "tls"), path = "tls/absent.rs")]
pub mod tls;
