//! `syslog-enabled`: passes each line of the log to the system's logger, too.

use super::line;
use crate::config::{Config, id, to_bytes};
use crate::os::syslog;
use std::ffi::CString;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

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
        let name = CString::new(to_bytes(&config.text(id::SYSLOG_IDENT))).unwrap_or_default();
        syslog::open(name, local);
        Some(Syslog)
    }
}

/// Logs that there is no logger, as in most containers. The C library drops the lines without a word.
pub(super) fn warn_if_absent(config: &Config) {
    if config.flag(id::SYSLOG_ENABLED)
        && let Some(socket) = syslog::missing_socket()
    {
        tracing::warn!("syslog-enabled is set, but the system log gets no lines until {socket} exists");
    }
}

impl<S: Subscriber> Layer<S> for Syslog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let message = CString::new(line::message(event)).expect("control characters are escaped");
        syslog::write(*event.metadata().level(), &message);
    }
}
