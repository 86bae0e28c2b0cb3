//! JSON.*: documents, as Redis 8.8 answers. This file has what the commands share.
//!
//! A path with `$` gives an array with a result for each match, and null for a match of the wrong type. A legacy path gives one
//! result, and mostly an error if there is none.
//!
//! A write makes a new document beside the old one, with which it shares all that is unchanged, and stores it last. So it
//! changes nothing if it fails.

pub(crate) mod array;
pub(crate) mod get;
pub(crate) mod inspect;
mod matches;
mod reply;
pub(crate) mod scalar;
pub(crate) mod set;

use crate::config::notify;
use crate::engine::error::{CmdError, TAKES_TOO_MUCH};
use crate::engine::keys::Keys;
use crate::engine::table::command::{Command, Group, Run, command, flag, flags};
use crate::engine::table::facts::ForFollowers;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec::{self, Usage};
use crate::state::keyspace::lazyfree::Garbage;
use crate::store::types::json::{Json, PathError, Precision};
use crate::store::value::Stored;
use shoal_protocol::resp::Args;

// Several of Redis's errors have no code.
const WRONG_TYPE: CmdError = CmdError::new("Existing key has wrong Redis type");
const NOT_UTF8: CmdError = CmdError::new("Couldn't parse as UTF-8 string");
const NO_KEY: CmdError = CmdError::new("ERR could not perform this operation on a key that doesn't exist");
const NO_PATH: CmdError = CmdError::new("ERR Path does not exist");
const NO_ARRAY: CmdError = CmdError::new("ERR Path does not exist or not an array");
const EXPECTED_STRING: CmdError = CmdError::new("WRONGTYPE wrong type of path value - expected string");

/// A change that frees more than this many bytes leaves that to the lazy-free thread.
const FREED_AT_ONCE: usize = 1 << 20;

// Redis's key specifications lack these words, so it lets a user with `%R~*` write documents.
const READS: Inspect = Inspect { usage: Some(|_| &[Usage::RO, Usage::Access]), ..Inspect::NONE };
const WRITES: Inspect = Inspect { usage: Some(|_| &[Usage::RW, Usage::Update]), ..Inspect::NONE };
const READS_AND_WRITES: Inspect =
    Inspect { usage: Some(|_| &[Usage::RW, Usage::Access, Usage::Update]), ..Inspect::NONE };

const fn reading(name: &'static str, arity: i32, run: Run) -> Command {
    command(name, arity, Group::Json, run)
        .flags(flag::READONLY)
        .keys(spec::READ_META)
        .inspect(&READS)
        .complexity("O(N)")
}

const fn writing(name: &'static str, arity: i32, run: Run) -> Command {
    reading(name, arity, run)
        .flags(flag::WRITE)
        .keys(spec::CHANGE)
        .inspect(&WRITES)
        .exports(ForFollowers::AsItIs)
}

const fn growing(name: &'static str, arity: i32, run: Run) -> Command {
    writing(name, arity, run).flags(flags([flag::WRITE, flag::DENYOOM]))
}

impl From<PathError> for CmdError {
    fn from(error: PathError) -> CmdError {
        match error {
            PathError::Syntax { .. } => CmdError::with(error.to_string()),
            PathError::NotUtf8 => NOT_UTF8,
            PathError::NoMemory(_) => TAKES_TOO_MUCH,
            PathError::TooCostly => crate::engine::error::PATH_TOO_COSTLY,
            _ => CmdError::with(format!("ERR {error}")),
        }
    }
}

/// The path at `index`, which is the legacy root if it is left out.
fn path_at(args: Args<'_>, index: usize) -> &[u8] {
    args.get(index).unwrap_or(b".")
}

fn is_root(path: &[u8]) -> bool {
    matches!(path, b"$" | b".")
}

fn utf8(arg: &[u8]) -> Result<&str, CmdError> {
    str::from_utf8(arg).map_err(|_| NOT_UTF8)
}

/// Checks that there is the memory to parse all `texts`.
fn check_parsing(keys: &Keys, texts: Args) -> Result<(), CmdError> {
    if keys.is_replaying() || has_room_to_parse(texts) { Ok(()) } else { Err(TAKES_TOO_MUCH) }
}

fn has_room_to_parse(texts: Args) -> bool {
    const SURELY_PARSED_BYTES: usize = 256 << 10;
    let is_small = texts.iter().map(|text| 8 + text.len()).sum::<usize>() <= SURELY_PARSED_BYTES;
    is_small || crate::memory::has_room(texts.iter().map(Json::parsing_bytes).sum())
}

/// Parses a value that is to be stored.
fn value(arg: &[u8], precision: Option<Precision>) -> Result<Json, CmdError> {
    Json::parse_argument(utf8(arg)?, precision).map_err(|error| CmdError::with(error.to_string()))
}

/// Parses any other value. Only these errors have a code.
fn operand(arg: &[u8]) -> Result<Json, CmdError> {
    Json::parse_argument(utf8(arg)?, None).map_err(|error| CmdError::with(format!("ERR {error}")))
}

fn read<'k>(keys: &'k mut Keys, key: &[u8]) -> Result<Option<&'k Json>, CmdError> {
    keys.read_as(key).map_err(|_| WRONG_TYPE)
}

/// The document on which a write builds.
fn current(keys: &mut Keys, key: &[u8]) -> Result<Option<Json>, CmdError> {
    Ok(if exists(keys, key)? { keys.peek_as(key)?.cloned() } else { None })
}

fn exists(keys: &mut Keys, key: &[u8]) -> Result<bool, CmdError> {
    Ok(keys.exists(key) && keys.peek_as::<Json>(key).map_err(|_| WRONG_TYPE)?.is_some())
}

/// Stores the result of a change to the existing document of `key`.
fn update(keys: &mut Keys, key: &[u8], document: Json, event: &'static str) -> Result<(), CmdError> {
    let weight = document.weight();
    let old = std::mem::replace(keys.update_as(key)?.ok_or(NO_KEY)?, document);
    if old.weight() > weight + FREED_AT_ONCE {
        keys.dispose(Garbage::Object(old.into_object()), true);
    }
    keys.modified(notify::MODULE, event, key);
    Ok(())
}
