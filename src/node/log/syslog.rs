//! `syslog-enabled`: passes each line of the log to the system's logger, too.

use super::line;
use crate::config::{Config, id, to_bytes};
use std::ffi::CString;
use std::path::Path;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Where the C library sends the lines.
const SOCKET: &str = "/dev/log";

/// The open system log.
pub(super) struct Syslog;

impl Syslog {
    /// `None` unless `config` asks for it.
    pub(super) fn open(config: &Config) -> Option<Syslog> {
        if !config.flag(id::SYSLOG_ENABLED) {
            return None;
        }
        let local =
            config.choice(id::SYSLOG_FACILITY).strip_prefix("local").and_then(|digit| digit.parse().ok());
        let facility = local.map_or(libc::LOG_USER, |number: i32| libc::LOG_LOCAL0 + (number << 3));
        let name = CString::new(to_bytes(&config.text(id::SYSLOG_IDENT))).unwrap_or_default();
        // SAFETY: the library keeps the name, which ends with a NUL and is never freed.
        unsafe { libc::openlog(name.into_raw(), libc::LOG_PID | libc::LOG_NDELAY, facility) };
        Some(Syslog)
    }
}

/// Logs that there is no logger, as in most containers. The C library drops the lines without a word.
pub(super) fn warn_if_absent(config: &Config) {
    if config.flag(id::SYSLOG_ENABLED) && !Path::new(SOCKET).exists() {
        tracing::warn!("syslog-enabled is set, but the system log gets no lines until {SOCKET} exists");
    }
}

impl<S: Subscriber> Layer<S> for Syslog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let priority = match *event.metadata().level() {
            Level::TRACE => libc::LOG_DEBUG,
            Level::DEBUG => libc::LOG_INFO,
            Level::INFO => libc::LOG_NOTICE,
            _ => libc::LOG_WARNING,
        };
        let message = CString::new(line::message(event)).expect("control characters are escaped");
        // SAFETY: the format takes one string, and both end with a NUL.
        unsafe { libc::syslog(priority, c"%s".as_ptr(), message.as_ptr()) };
    }
}
