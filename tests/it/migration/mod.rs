//! Moving to Shoal: importing from other servers, warm mode and proxy mode.

mod import;
mod proxy;
pub mod warm;
