//! The scripts of Shoal, or what stands in for them without the feature `lua`.

// Items are public only for the crates above, so the rules for an API do not apply.
#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    clippy::new_without_default,
    clippy::result_unit_err,
    clippy::should_implement_trait
)]

#[cfg_attr(feature = "lua", path = "mod.rs")]
#[cfg_attr(not(feature = "lua"), path = "absent.rs")]
mod script;

pub use script::*;
