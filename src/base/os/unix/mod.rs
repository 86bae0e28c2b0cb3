//! What Linux and macOS have in common.

mod files;
#[cfg(feature = "mimalloc")]
pub mod pages;
mod process;
mod resources;
mod sockets;
pub mod syslog;

pub use {files::*, process::*, resources::*, sockets::*};
