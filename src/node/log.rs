//! The log: writes lines to standard output or to `logfile`, at the level `loglevel`.
//!
//! The file is opened for every line, as in Redis, so log rotation does not need to notify this process.
//!
//! Invariant: each event is one line, whatever text of clients or peers it quotes.

use crate::config::{Config, id};
use crate::error::Error;
use std::fmt::{self, Debug};
use std::fs::OpenOptions;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::field::Field;
use tracing_subscriber::Layer;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::Registry;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

/// Longer messages are cut off.
const MAX_FIELD_CHARS: usize = 16 * 1024;

/// The handle that changes the level, if this process has started a log.
static LEVEL: OnceLock<reload::Handle<LevelFilter, Registry>> = OnceLock::new();

static IN_A_FILE: AtomicBool = AtomicBool::new(false);

/// Whether this process logs to a file.
pub fn is_in_a_file() -> bool {
    IN_A_FILE.load(Ordering::Relaxed)
}

/// Starts logging for the whole process. If the embedding program has its own logger, that stays.
pub fn start(config: &Config) -> Result<(), Error> {
    let path = config.path(id::LOGFILE);
    let colours = path.is_none() && io::stdout().is_terminal();
    let writer = match path {
        None => BoxMakeWriter::new(io::stdout),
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
    let lines = tracing_subscriber::fmt::layer().with_target(false).with_ansi(colours).with_writer(writer);
    let lines = lines.fmt_fields(debug_fn(write_field).delimited(" "));
    // Standard output may be gone with its terminal, and standard error with it.
    let lines = lines.log_internal_errors(false);
    // Libraries log their internals. Whatever an administrator must know, Shoal logs itself.
    let lines = lines.with_filter(filter_fn(|line| line.target().starts_with("shoal")));
    let (filter, handle) = reload::Layer::new(level(config));
    if tracing_subscriber::registry().with(filter).with(lines).try_init().is_ok() {
        let _ = LEVEL.set(handle);
    }
    Ok(())
}

/// Applies a change of `loglevel`.
pub fn set_level(config: &Config) {
    if let Some(handle) = LEVEL.get() {
        let _ = handle.reload(level(config));
    }
}

/// Writes the message of an event, or another of its fields.
fn write_field(line: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(line, "{field}=")?;
    }
    fmt::write(&mut OneLine { line, room: MAX_FIELD_CHARS }, format_args!("{value:?}"))
}

/// Escapes what would end a line or steer a terminal, and cuts off a text that is too long.
struct OneLine<W> {
    line: W,
    /// How many more characters are written.
    room: usize,
}

impl<W: fmt::Write> fmt::Write for OneLine<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars().take(self.room) {
            self.room -= 1;
            // Besides controls: the separators of lines and paragraphs, and what changes the direction of text.
            let steers = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            match character {
                _ if self.room == 0 => self.line.write_str("...")?,
                _ if steers || character.is_control() => write!(self.line, "{}", character.escape_default())?,
                _ => self.line.write_char(character)?,
            }
        }
        Ok(())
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
