//! Windows. `unix/` and `linux/` describe each name; the comments here say what differs.

mod files;
#[cfg(feature = "mimalloc")]
pub mod pages;
mod process;
mod resources;
mod sockets;

pub use {files::*, process::*, resources::*, sockets::*};

use std::io;

pub const MULTIPLEXING_API: &str = "iocp";

pub const UNSUPPORTED_DIRECTIVES: &[&str] = &[
    "daemonize",
    "memcached-unixsocket",
    "oom-score-adj",
    "oom-score-adj-values",
    "proc-title-template",
    "run-as-user",
    "supervised",
    "syslog-enabled",
    "unixsocket",
    "unixsocketgroup",
    "unixsocketperm",
];
pub const UNSUPPORTED: &str = "this is not supported on Windows";

/// Never opened, as `syslog-enabled` is refused.
pub mod syslog {
    use std::ffi::{CStr, CString};

    pub fn open(_: CString, _: Option<i32>) {}

    pub fn write(_: tracing::Level, _: &CStr) {}

    pub fn missing_socket() -> Option<&'static str> {
        None
    }
}

/// The result of a call that returns 0 if it fails.
fn check(returned: i32) -> io::Result<()> {
    if returned == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
