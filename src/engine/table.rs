//! The stage that finds the command of a request. Its row holds all that the other stages know about it.

pub mod command;
pub(crate) mod facts;
pub(crate) mod first_db;
pub(crate) mod inspect;
pub(crate) mod needs;
pub(crate) mod parts;
pub(crate) mod rename;
pub(crate) mod shape;
pub mod spec;
pub(crate) mod uses;

use super::error::{CmdError, wrong_arity};
use crate::command::{FAMILIES, ITEM_COMMANDS};
use command::{Command, flag};
use facts::Fact;
use shoal_protocol::resp::Args;
use std::sync::LazyLock;

/// A command with its number.
pub struct Row {
    /// The command.
    pub command: &'static Command,
    /// The number of the command, used as an index for statistics.
    pub(crate) id: usize,
    /// The index of the only key, if it is fixed; otherwise 0.
    pub only_key: usize,
    /// The subcommands of a container.
    pub(crate) subcommands: Vec<Row>,
    /// The container of a subcommand.
    container: Option<&'static Command>,
}

/// Names up to this length are compared as a single number.
const SHORT: usize = 16;

impl Row {
    fn new(command: &'static Command, id: usize, subcommands: Vec<Row>) -> Row {
        Row { command, id, only_key: spec::only_key(command.keys), subcommands, container: None }
    }

    pub(crate) fn is_subcommand(&self) -> bool {
        self.container.is_some()
    }

    /// Whether a fact is true of its command, or of that command's container.
    pub(crate) fn is(&self, fact: Fact) -> bool {
        self.command.is(fact) || self.container.is_some_and(|container| container.is(fact))
    }

    /// The index of the first key of a request that [`find`] has accepted, if it has one.
    #[inline]
    pub(crate) fn first_key(&self, args: Args) -> Option<usize> {
        if self.only_key > 0 {
            return (self.only_key < args.len()).then_some(self.only_key);
        }
        let mut first = None;
        self.command.keys.first()?.visit(args, &mut |at| _ = first.get_or_insert(at));
        first
    }
}

struct Table {
    rows: Vec<Row>,
    /// The rows with short names, in an open-addressing hash table whose size is a power of two. No name is
    /// empty.
    short: Box<[(u128, usize)]>,
    /// The rows with longer names.
    long: Vec<usize>,
    len: usize,
}

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let mut next = 0;
    let mut number = || {
        next += 1;
        next - 1
    };
    let mut rows: Vec<Row> = Vec::new();
    for command in FAMILIES.iter().copied().flatten() {
        let id = number();
        let subs = command.subcommands.iter();
        let subcommands =
            subs.map(|sub| Row { container: Some(command), ..Row::new(sub, number(), Vec::new()) }).collect();
        rows.push(Row::new(command, id, subcommands));
    }
    let mut short = vec![(0, 0); (rows.len() * 8).next_power_of_two()].into_boxed_slice();
    let mut long = Vec::new();
    for (at, row) in rows.iter().enumerate() {
        let name = row.command.name.as_bytes();
        match number_of_name(name) {
            Some(name) => {
                let mut place = place(name, short.len());
                while short[place].0 != 0 {
                    place = (place + 1) & (short.len() - 1);
                }
                short[place] = (name, at);
            }
            None => long.push(at),
        }
    }
    Table { rows, short, long, len: next }
});

/// The row for all commands that only upstream servers know. It is not in the table, and never runs here.
pub(crate) static FOREIGN: LazyLock<Row> = LazyLock::new(|| {
    const COMMAND: Command =
        command::command("unknown command", -1, command::Group::Generic, |_, args| Err(unknown(args)))
            .fact(Fact::Foreign)
            .flags(flag::WRITE);
    // CLIENT LIST needs a number of the table. Calls are not counted under it.
    Row::new(&COMMAND, by_name(b"command").expect("it is in the table").id, Vec::new())
});

/// The rows that run requests of memcached in transactions. They are not in the table, and calls are not counted under their number.
static ITEM_ROWS: LazyLock<[Row; 3]> =
    LazyLock::new(|| ITEM_COMMANDS.each_ref().map(|command| Row::new(command, FOREIGN.id, Vec::new())));

/// The row for a request of memcached.
pub(crate) fn of_item(only_reads: bool) -> &'static Row {
    &ITEM_ROWS[usize::from(!only_reads)]
}

/// The row for memcached's `flush_all`.
pub(crate) fn of_flush() -> &'static Row {
    &ITEM_ROWS[2]
}

/// [`find`] for a command that the coordinator of a transaction has sent.
#[inline]
pub(crate) fn find_sent(args: Args<'_>) -> Result<&'static Row, CmdError> {
    let is_named = |row: &&Row| row.command.takes(args.len()) && args[0] == *row.command.name.as_bytes();
    match find_any_count(args) {
        Some(row) if row.command.takes(args.len()) => Ok(row),
        _ => ITEM_ROWS.iter().find(is_named).ok_or_else(|| unknown(args)),
    }
}

/// Number of rows, including subcommands.
pub(crate) fn len() -> usize {
    TABLE.len
}

/// All rows except subcommands.
pub fn rows() -> &'static [Row] {
    &TABLE.rows
}

/// All rows; subcommands follow their container.
pub fn all() -> impl Iterator<Item = &'static Row> {
    TABLE.rows.iter().flat_map(|row| std::iter::once(row).chain(&row.subcommands))
}

/// The row with this number.
pub(crate) fn by_number(number: usize) -> &'static Row {
    // Rows are numbered in order; subcommands follow their container.
    let row = &TABLE.rows[TABLE.rows.partition_point(|row| row.id <= number) - 1];
    if row.id == number { row } else { &row.subcommands[number - row.id - 1] }
}

/// The number of a command in this table.
pub(crate) fn number_of(command: &Command) -> usize {
    by_name(command.name.as_bytes()).expect("commands come from this table").id
}

/// Finds a row by name, ignoring case; the name of a subcommand is `container|name`.
pub fn by_name(name: &[u8]) -> Option<&'static Row> {
    if let Some(at) = memchr::memchr(b'|', name) {
        let container = by_name(&name[..at])?;
        return subcommand(container, &name[at + 1..]);
    }
    top_level(name)
}

/// Finds a row other than a subcommand by name, ignoring case.
#[inline(always)]
fn top_level(name: &[u8]) -> Option<&'static Row> {
    let table = &*TABLE;
    let Some(number) = number_of_name(name) else { return long_name(table, name) };
    let mut place = place(number, table.short.len());
    loop {
        match table.short[place] {
            (found, at) if found == number => {
                // A name that is empty or ends with zero bytes has the same number as a shorter one.
                return table.rows.get(at).filter(|row| row.command.name.len() == name.len());
            }
            (0, _) => return None,
            _ => place = (place + 1) & (table.short.len() - 1),
        }
    }
}

#[cold]
fn long_name(table: &'static Table, name: &[u8]) -> Option<&'static Row> {
    let named = |&&at: &&usize| table.rows[at].command.name.as_bytes().eq_ignore_ascii_case(name);
    table.long.iter().find(named).map(|&at| &table.rows[at])
}

/// Converts a short name to a number, ignoring case.
#[inline(always)]
fn number_of_name(name: &[u8]) -> Option<u128> {
    // Uses overlapping loads of fixed size: copying so few bytes would cost more than the rest of the lookup.
    let byte = |at: usize| u64::from(name[at]) << (8 * at);
    let half = |at: usize| name.get(at..)?.first_chunk().map(|half| u64::from(u32::from_le_bytes(*half)));
    let word = |at: usize| name.get(at..)?.first_chunk().map(|word| u64::from_le_bytes(*word));
    let (low, high) = match name.len() {
        0 => return Some(0),
        len @ 1..4 => (byte(0) | byte(len / 2) | byte(len - 1), 0),
        len @ 4..8 => (half(0)? | half(len - 4)? << (8 * (len - 4)), 0),
        8 => (word(0)?, 0),
        len @ 9..=SHORT => (word(0)?, lower_case(word(len - 8)? >> (8 * (SHORT - len)))),
        _ => return None,
    };
    Some(u128::from(lower_case(low)) | u128::from(high) << 64)
}

/// Converts the upper-case letters among eight bytes to lower case, all at once.
#[inline]
fn lower_case(bytes: u64) -> u64 {
    const ONES: u64 = u64::MAX / 255;
    const HIGH: u64 = ONES << 7;
    // Each sum sets the highest bit of the bytes that are at least `letter`. The original highest bits are
    // masked out, so that nothing is carried into the next byte.
    let from = |letter: u8| (bytes & !HIGH) + ONES * u64::from(0x80 - letter);
    let capital = !bytes & (from(b'A') ^ from(b'Z' + 1)) & HIGH;
    bytes | capital >> 2
}

/// The initial slot of a name. All names come from the table, so clients cannot cause collisions.
#[inline]
fn place(name: u128, places: usize) -> usize {
    let mixed = (name as u64 ^ (name >> 64) as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed >> 48) as usize & (places - 1)
}

fn subcommand(container: &'static Row, name: &[u8]) -> Option<&'static Row> {
    let start = container.command.name.len() + 1;
    let mut subs = container.subcommands.iter();
    subs.find(|row| row.command.name.as_bytes()[start..].eq_ignore_ascii_case(name))
}

/// Finds the row of a request and checks the number of arguments.
#[inline(always)]
pub(crate) fn find(args: Args<'_>) -> Result<&'static Row, CmdError> {
    let Some(name) = args.get(0) else { return Err(unknown(args)) };
    let Some(mut row) = top_level(name) else { return Err(unknown(args)) };
    if !row.subcommands.is_empty() && args.len() > 1 {
        row = subcommand(row, &args[1]).ok_or_else(|| unknown_subcommand(row, &args[1]))?;
    }
    if !row.command.takes(args.len()) {
        return Err(wrong_arity(row.command.name));
    }
    Ok(row)
}

/// Finds the row of a request without checking the number of arguments; for a container without a subcommand,
/// its own row.
pub(crate) fn find_any_count(args: Args<'_>) -> Option<&'static Row> {
    let row = top_level(args.get(0)?)?;
    match args.get(1) {
        Some(name) if !row.subcommands.is_empty() => subcommand(row, name),
        _ => Some(row),
    }
}

/// The error for an unknown command.
#[cold]
pub(crate) fn unknown(args: Args<'_>) -> CmdError {
    let mut parts: Vec<&[u8]> = Vec::new();
    let mut len = 0;
    for arg in args.iter().skip(1) {
        if len >= 128 {
            break;
        }
        let arg = &arg[..arg.len().min(128 - len)];
        parts.extend([b"'", arg, b"' "]);
        len += arg.len() + 3;
    }
    let name = args.get(0).unwrap_or_default();
    let name = &name[..name.len().min(128)];
    let mut text: Vec<&[u8]> = vec![b"ERR unknown command '", name, b"', with args beginning with: "];
    text.append(&mut parts);
    CmdError::quoting(&text)
}

#[cold]
pub(crate) fn unknown_subcommand(container: &Row, name: &[u8]) -> CmdError {
    let name = &name[..name.len().min(128)];
    let container = container.command.name.to_ascii_uppercase();
    CmdError::quoting(&[b"ERR unknown subcommand '", name, b"'. Try ", container.as_bytes(), b" HELP."])
}

/// Whether EXEC must enter all partitions for this command.
pub fn is_whole(command: &Command) -> bool {
    command.flags.has(flag::WHOLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_become_the_numbers_of_their_lower_case_letters() {
        for len in 0..=SHORT {
            let name: Vec<u8> = (0..len).map(|at| b"AbCdEfGhIjKlMnOp"[at]).collect();
            let mut bytes = [0; SHORT];
            bytes[..len].copy_from_slice(&name.to_ascii_lowercase());
            assert_eq!(number_of_name(&name), Some(u128::from_le_bytes(bytes)));
        }
        assert_eq!(number_of_name(&[b'a'; SHORT + 1]), None);
        for byte in 0..=u8::MAX {
            let alike = u64::from_le_bytes([byte; 8]);
            assert_eq!(lower_case(alike), u64::from_le_bytes([byte.to_ascii_lowercase(); 8]));
        }
    }

    #[test]
    fn rows_are_found_by_their_numbers() {
        assert!(all().enumerate().all(|(number, row)| row.id == number && by_number(number).id == number));
    }

    #[test]
    fn only_whole_names_are_found() {
        for name in [
            &b""[..],
            b"\0",
            b"get\0",
            b"getget\0\0",
            b"ge",
            b"get ",
            b"subscribe\0",
            b"no-such-name-as-this",
        ] {
            assert!(by_name(name).is_none(), "{}", name.escape_ascii());
        }
        for name in
            [&b"gEt"[..], b"ZRANGEBYSCORE", b"zRevRangeByScore", b"Georadiusbymember_RO", b"client|ID"]
        {
            assert!(by_name(name).is_some(), "{}", name.escape_ascii());
        }
    }

    #[test]
    fn every_row_is_found_and_documented() {
        for row in all() {
            let command = row.command;
            assert!(std::ptr::eq(by_name(command.name.to_ascii_uppercase().as_bytes()).unwrap(), row));
            assert!(!command.summary.is_empty() && command.summary.ends_with('.'), "{}", command.name);
            assert!(command.arity != 0, "{}", command.name);
        }
    }
}
