//! The system's logger.

use std::ffi::{CStr, CString};
use std::path::Path;
use tracing::Level;

/// Opens the log under this `name`, with the facility of the number `local`, or else that of users.
pub fn open(name: CString, local: Option<i32>) {
    let facility = local.map_or(libc::LOG_USER, |number| libc::LOG_LOCAL0 + (number << 3));
    // SAFETY: the library keeps the name, which ends with a NUL and is never freed.
    unsafe { libc::openlog(name.into_raw(), libc::LOG_PID | libc::LOG_NDELAY, facility) };
}

pub fn write(level: Level, message: &CStr) {
    let priority = match level {
        Level::TRACE => libc::LOG_DEBUG,
        Level::DEBUG => libc::LOG_INFO,
        Level::INFO => libc::LOG_NOTICE,
        _ => libc::LOG_WARNING,
    };
    // SAFETY: the format takes one string, and both end with a NUL.
    unsafe { libc::syslog(priority, c"%s".as_ptr(), message.as_ptr()) };
}

/// The socket to which the C library sends the lines, if it needs one that does not exist.
pub fn missing_socket() -> Option<&'static str> {
    const SOCKET: &str = "/dev/log";
    (cfg!(target_os = "linux") && !Path::new(SOCKET).exists()).then_some(SOCKET)
}
