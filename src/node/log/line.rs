//! The shapes of a line of the log: `log-format` and `log-timestamp-format`. Those of `json` and `logfmt` are Valkey's.
//!
//! Invariant: each event is one line with the same fields, whatever text of clients or peers it quotes.

use crate::config::{Config, id};
use crate::os::{LocalTime, local_time};
use parking_lot::RwLock;
use std::fmt::{self, Debug, Write};
use std::time::{SystemTime, UNIX_EPOCH};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{self, Writer};
use tracing_subscriber::fmt::time::{self, FormatTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Longer messages are cut off.
const MAX_FIELD_CHARS: usize = 16 * 1024;

const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

static SHAPE: RwLock<(Format, Timestamp)> = RwLock::new((Format::Legacy, Timestamp::Utc));

#[derive(Clone, Copy, PartialEq)]
enum Format {
    Legacy,
    Logfmt,
    Json,
}

#[derive(Clone, Copy)]
enum Timestamp {
    /// `2026-12-26T16:48:23.329014Z`
    Utc,
    /// `26 Dec 2026 17:48:23.329`
    Local,
    /// `2026-12-26T17:48:23.329+01:00`
    Iso8601,
    /// `1798303703329`
    Milliseconds,
}

/// Gives the following lines the shape that `config` asks for.
pub(super) fn configure(config: &Config) {
    let format = match config.choice(id::LOG_FORMAT) {
        "json" => Format::Json,
        "logfmt" => Format::Logfmt,
        _ => Format::Legacy,
    };
    let timestamp = match config.choice(id::LOG_TIMESTAMP_FORMAT) {
        "iso8601" => Timestamp::Iso8601,
        "milliseconds" => Timestamp::Milliseconds,
        _ if format == Format::Legacy => Timestamp::Utc,
        _ => Timestamp::Local,
    };
    *SHAPE.write() = (format, timestamp);
}

/// Writes an event in the configured shape.
pub(super) struct Line;

impl<S, N> FormatEvent<S, N> for Line
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        cx: &FmtContext<'_, S, N>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let (format, timestamp) = *SHAPE.read();
        let (pid, level) = (std::process::id(), level_name(*event.metadata().level()));
        let (before, between, end) = match format {
            Format::Legacy => {
                return format::format()
                    .with_target(false)
                    .with_timer(timestamp)
                    .format_event(cx, line, event);
            }
            Format::Logfmt => (
                format!(r#"pid={pid} role=primary timestamp=""#),
                format!(r#"" level={level} message=""#),
                "\"\n",
            ),
            Format::Json => (
                format!(r#"{{"pid":{pid},"role":"primary","timestamp":""#),
                format!(r#"","level":"{level}","message":""#),
                "\"}\n",
            ),
        };
        line.write_str(&before)?;
        timestamp.format_time(&mut line)?;
        line.write_str(&between)?;
        write_fields(&mut line, format, event)?;
        line.write_str(end)
    }
}

/// The text of an event, without time and level.
pub(super) fn message(event: &Event<'_>) -> String {
    let mut text = String::new();
    // If a field cannot be printed, those before it are still worth a line.
    let _ = write_fields(&mut Writer::new(&mut text), Format::Legacy, event);
    text
}

fn write_fields(line: &mut Writer<'_>, format: Format, event: &Event<'_>) -> fmt::Result {
    let (mut written, mut separator) = (Ok(()), "");
    event.record(&mut |field: &Field, value: &dyn Debug| {
        written = written
            .and_then(|()| line.write_str(std::mem::replace(&mut separator, " ")))
            .and_then(|()| write_field(line, format, field, value));
    });
    written
}

/// The word of `loglevel` for a level.
fn level_name(level: Level) -> &'static str {
    match level {
        Level::TRACE => "debug",
        Level::DEBUG => "verbose",
        Level::INFO => "notice",
        _ => "warning",
    }
}

/// Writes the message of an event, or another of its fields, in the legacy format.
pub(super) fn write_legacy_field(line: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> fmt::Result {
    write_field(line, Format::Legacy, field, value)
}

fn write_field(line: &mut Writer<'_>, format: Format, field: &Field, value: &dyn Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(line, "{field}=")?;
    }
    write!(Escaped { line, format, room: MAX_FIELD_CHARS }, "{value:?}")
}

/// Escapes what would end a line or a field or steer a terminal, and cuts off a text that is too long.
struct Escaped<W> {
    line: W,
    format: Format,
    /// How many more characters are written.
    room: usize,
}

impl<W: Write> Write for Escaped<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars().take(self.room) {
            self.room -= 1;
            // Besides controls: the separators of lines and paragraphs, and what changes the direction of text.
            let steers = character.is_control()
                || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            let line = &mut self.line;
            match (self.format, character) {
                _ if self.room == 0 => line.write_str("..."),
                (Format::Legacy, _) if steers => write!(line, "{}", character.escape_default()),
                // As in Valkey, since not every reader of logfmt knows escapes.
                (Format::Logfmt, '"') => line.write_char('\''),
                (Format::Logfmt, '\n' | '\r') => line.write_char(' '),
                (Format::Logfmt | Format::Json, '"' | '\\' | '\n' | '\r' | '\t') => {
                    write!(line, "{}", character.escape_default())
                }
                _ if steers => write!(line, "\\u{:04x}", u32::from(character)),
                _ => line.write_char(character),
            }?;
        }
        Ok(())
    }
}

impl FormatTime for Timestamp {
    fn format_time(&self, line: &mut Writer<'_>) -> fmt::Result {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let clock = |at: &LocalTime| {
            format!("{:02}:{:02}:{:02}.{:03}", at.hour, at.minute, at.second, now.subsec_millis())
        };
        match self {
            Timestamp::Utc => time::SystemTime.format_time(line),
            Timestamp::Milliseconds => write!(line, "{}", now.as_millis()),
            Timestamp::Local => {
                let at = local_time(now.as_secs());
                let month = MONTHS[at.month as usize - 1];
                write!(line, "{:02} {month} {} {}", at.day, at.year, clock(&at))
            }
            Timestamp::Iso8601 => {
                let at = local_time(now.as_secs());
                let (sign, minutes) = (if at.offset_s < 0 { '-' } else { '+' }, at.offset_s.abs() / 60);
                write!(line, "{}-{:02}-{:02}T{}", at.year, at.month, at.day, clock(&at))?;
                write!(line, "{sign}{:02}:{:02}", minutes / 60, minutes % 60)
            }
        }
    }
}
