//! The log: writes lines to standard output or to `logfile`, at the level `loglevel`.
//!
//! The file is opened for every line, as in Redis, so log rotation does not need to notify this process.

mod line;
mod syslog;

use crate::config::{Config, id};
use crate::error::Error;
use std::fs::OpenOptions;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing_subscriber::Layer;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::Registry;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

/// The handle that changes the level, if this process has started a log.
static LEVEL: OnceLock<reload::Handle<LevelFilter, Registry>> = OnceLock::new();

static IN_A_FILE: AtomicBool = AtomicBool::new(false);

/// Whether this process logs to a file.
pub fn is_in_a_file() -> bool {
    IN_A_FILE.load(Ordering::Relaxed)
}

/// Starts logging for the whole process. If the embedding program has its own logger, that stays.
pub fn start(config: &Config) -> Result<(), Error> {
    start_on(config, BoxMakeWriter::new(io::stdout), io::stdout().is_terminal())
}

/// [`start`] for a process whose standard output is read by a program.
pub(crate) fn start_on_stderr(config: &Config) -> Result<(), Error> {
    start_on(config, BoxMakeWriter::new(io::stderr), io::stderr().is_terminal())
}

fn start_on(config: &Config, stream: BoxMakeWriter, is_terminal: bool) -> Result<(), Error> {
    let path = config.path(id::LOGFILE);
    let colours = path.is_none() && is_terminal;
    let writer = match path {
        None => stream,
        Some(path) => {
            let first = append(&path).map_err(|source| Error::Write { path: path.clone(), source })?;
            IN_A_FILE.store(true, Ordering::Relaxed);
            BoxMakeWriter::new(move || -> Box<dyn Write> {
                // The user of `run-as-user` may lack the right to open the file.
                let file = append(&path).or_else(|_| first.try_clone());
                // A full disk must not stop the node.
                file.map_or_else(|_| Box::new(io::sink()) as Box<dyn Write>, |file| Box::new(file))
            })
        }
    };
    let lines = tracing_subscriber::fmt::layer().with_ansi(colours).with_writer(writer);
    let lines = lines.fmt_fields(debug_fn(line::write_legacy_field).delimited(" ")).event_format(line::Line);
    line::configure(config);
    // Standard output may be gone with its terminal, and standard error with it.
    let lines = lines.log_internal_errors(false);
    // Libraries log their internals. Whatever an administrator must know, Shoal logs itself.
    let lines = lines
        .and_then(syslog::Syslog::open(config))
        .with_filter(filter_fn(|line| line.target().starts_with("shoal")));
    let (filter, handle) = reload::Layer::new(level(config));
    if tracing_subscriber::registry().with(filter).with(lines).try_init().is_ok() {
        let _ = LEVEL.set(handle);
        syslog::warn_if_absent(config);
    }
    Ok(())
}

/// Applies a change of `log-format` or `log-timestamp-format`.
pub(super) fn set_format(config: &Config) {
    line::configure(config);
}

/// Applies a change of `loglevel`.
pub(crate) fn set_level(config: &Config) {
    if let Some(handle) = LEVEL.get() {
        let _ = handle.reload(level(config));
    }
}

fn append(path: &Path) -> io::Result<std::fs::File> {
    OpenOptions::new().create(true).append(true).open(path)
}

/// The configured level as a filter.
fn level(config: &Config) -> LevelFilter {
    match config.choice(id::LOGLEVEL) {
        "debug" => LevelFilter::TRACE,
        "verbose" => LevelFilter::DEBUG,
        "warning" => LevelFilter::WARN,
        "nothing" => LevelFilter::OFF,
        _ => LevelFilter::INFO,
    }
}
