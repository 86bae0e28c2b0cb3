//! Writes rows of the tables of commands and directives as Markdown.

use std::collections::BTreeMap;

use shoal::config::table::{GROUPS, Kind, Mutability, Row, TABLE};
use shoal::internals::engine::table::{self, command::Command};

/// The commands and subcommands that can be called, in the order of their names.
pub fn all_commands() -> Vec<&'static Command> {
    let mut all: Vec<_> =
        table::all().map(|row| row.command).filter(|row| row.subcommands.is_empty()).collect();
    all.sort_by_key(|command| command.name);
    all
}

/// The directives that have an effect and are meant for users.
pub fn all_directives() -> Vec<&'static Row> {
    TABLE.into_iter().filter(|row| !row.inert && !row.hidden).collect()
}

/// A command's name as it is typed: `CLUSTER STATUS` for `cluster|status`.
pub fn typed(name: &str) -> String {
    name.to_uppercase().replace('|', " ")
}

/// Whether `pattern` is this name, or its beginning and a `*`.
pub fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(name == pattern, |start| name.starts_with(start))
}

/// A table of commands with their syntax.
pub fn commands(patterns: &[&str]) -> String {
    let rows = select(&all_commands(), |command| command.name, patterns).into_iter().map(|command| {
        let call = format!("{} {}", typed(command.name), command.syntax);
        [code(call.trim_end()), prose(command.summary)]
    });
    markdown(["command", "what it does"], rows)
}

/// A table of directives with their defaults.
pub fn directives(patterns: &[&str]) -> String {
    let rows = select(&all_directives(), |row| row.name, patterns).into_iter().map(|row| {
        let is_fixed = matches!(row.mutability, Mutability::Immutable | Mutability::Startup);
        let scope = if row.shared { "cluster" } else { "node" };
        let scope = if is_fixed { format!("{scope}, at start") } else { scope.into() };
        let mut meaning = prose(row.doc);
        if let Kind::Enum(words) = row.kind {
            meaning += &format!(" One of {}.", list(words));
        }
        let default = if row.default.is_empty() { "\"\"" } else { row.default };
        [code(row.name), code(default), scope, meaning]
    });
    markdown(["directive", "default", "set for", "what it does"], rows)
}

/// A paragraph with the names of commands that work.
pub fn names(patterns: &[&str]) -> String {
    let commands = select(&all_commands(), |command| command.name, patterns);
    let working = commands.iter().filter(|command| refusal(command).is_none());
    format!("\n{}.\n\n", list(working.map(|command| typed(command.name))))
}

/// A table of the commands that always answer with an error, by reason.
pub fn refused() -> String {
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    for command in all_commands() {
        if let Some(reason) = refusal(command) {
            by_reason.entry(reason).or_default().push(typed(command.name));
        }
    }
    let mut rows: Vec<_> = by_reason.iter().map(|(reason, names)| [list(names), prose(reason)]).collect();
    rows.sort();
    markdown(["commands", "why"], rows)
}

/// A table of the directives that have no effect, by group.
pub fn inert() -> String {
    let rows = GROUPS.iter().map(|group| {
        let rows = group.rows.iter().filter(|row| row.inert && !row.hidden);
        [prose(group.title), list(rows.map(|row| row.name))]
    });
    markdown(["topic", "directives"], rows.filter(|[_, names]| !names.is_empty()))
}

fn refusal(command: &Command) -> Option<&'static str> {
    Some(command.summary.strip_prefix("Refuses: ")?.trim_end_matches('.'))
}

/// The rows that match, each once, in the order of the patterns.
fn select<T: Copy>(rows: &[T], name: fn(T) -> &'static str, patterns: &[&str]) -> Vec<T> {
    let (mut left, mut selected) = (rows.to_vec(), Vec::new());
    for pattern in patterns {
        let before = selected.len();
        selected.extend(left.extract_if(.., |row| matches(pattern, name(*row))));
        assert!(selected.len() > before, "{pattern} matches no further row");
    }
    selected
}

fn markdown<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut text = format!("\n| {} |\n|{}\n", head.join(" | "), "---|".repeat(N));
    for row in rows {
        text += &format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | "));
    }
    text + "\n"
}

fn list(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    words.into_iter().map(|word| code(word.as_ref())).collect::<Vec<_>>().join(", ")
}

fn code(text: &str) -> String {
    format!("`{text}`")
}

/// Escapes what Markdown would take for a tag or for emphasis, except between backticks.
fn prose(text: &str) -> String {
    let escape = |part: &str| part.replace('<', "\\<").replace('*', "\\*");
    let parts =
        text.split('`').enumerate().map(|(at, part)| if at % 2 == 0 { escape(part) } else { part.into() });
    parts.collect::<Vec<_>>().join("`")
}
