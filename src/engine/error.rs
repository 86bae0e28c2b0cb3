//! Errors shared by several commands. Errors of a single command are defined where they are returned.
//!
//! The first word is the code that clients check; tests compare the whole text with redis-server's.

use crate::config::value::print_memory;
use crate::state::State;
use crate::state::keyspace::evict::Scope;
use crate::state::stats::errors::EXEC_REFUSED;
use crate::store::types::json::PathError;
use std::borrow::Cow;
use std::fmt;

/// An error reply, without the leading `-`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CmdError {
    text: Cow<'static, [u8]>,
    /// Whether the error has already been counted, for a command run by a script.
    counted: bool,
    /// Whether the error was raised by a script.
    of_script: bool,
}

impl CmdError {
    /// An error with a fixed text.
    pub(crate) const fn new(text: &'static str) -> Self {
        CmdError { text: Cow::Borrowed(text.as_bytes()), counted: false, of_script: false }
    }

    /// An error with a generated text.
    pub(crate) fn with(text: String) -> Self {
        CmdError { text: Cow::Owned(text.into_bytes()), counted: false, of_script: false }
    }

    /// An error that consists of `parts`, which may quote arbitrary bytes sent by the client.
    ///
    /// A part that contains a zero byte is cut off there, as in Redis.
    pub(crate) fn quoting(parts: &[&[u8]]) -> Self {
        let shown = |part: &&[u8]| part.iter().copied().take_while(|byte| *byte != 0).collect::<Vec<u8>>();
        CmdError {
            text: Cow::Owned(parts.iter().flat_map(shown).collect()),
            counted: false,
            of_script: false,
        }
    }

    /// An error raised by a script; `counted` if the failed command has already been counted.
    pub(crate) fn of_script(text: Vec<u8>, counted: bool) -> Self {
        CmdError { text: Cow::Owned(text), counted, of_script: true }
    }

    /// Whether the error was counted before the reply.
    pub(crate) fn is_counted(&self) -> bool {
        self.counted
    }

    /// Whether the error was raised by a script; its text is then arbitrary.
    pub(crate) fn is_of_script(&self) -> bool {
        self.of_script
    }

    /// Whether the command was refused because it needs too much memory or time. It must not be replicated then: a
    /// replay skips these checks, and would get another result.
    pub(crate) fn is_for_cost(&self) -> bool {
        *self == TAKES_TOO_MUCH || *self == NO_ROOM || *self == PATH_TOO_COSTLY
    }

    /// The text, beginning with the code.
    pub(crate) fn text(&self) -> &[u8] {
        &self.text
    }

    /// The reply in RESP.
    pub(crate) fn to_reply(&self) -> Vec<u8> {
        let mut out = shoal_protocol::resp::Output::default();
        out.error(&self.text);
        out.take_bytes()
    }
}

impl fmt::Display for CmdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.text))
    }
}

/// The key holds a value of a type that the command does not support.
pub(crate) const WRONG_TYPE: CmdError =
    CmdError::new("WRONGTYPE Operation against a key holding the wrong kind of value");
/// The arguments do not match the command's syntax.
pub(crate) const SYNTAX: CmdError = CmdError::new("ERR syntax error");
/// The argument is not a 64-bit integer.
pub(crate) const NOT_AN_INTEGER: CmdError = CmdError::new("ERR value is not an integer or out of range");
/// The argument is not a floating-point number.
pub(crate) const NOT_A_FLOAT: CmdError = CmdError::new("ERR value is not a valid float");
/// The result exceeds 64 bits.
pub(crate) const OVERFLOW: CmdError = CmdError::new("ERR increment or decrement would overflow");
/// The decrement cannot be negated.
pub(crate) const DECR_OVERFLOW: CmdError = CmdError::new("ERR decrement would overflow");
/// The index is out of range.
pub(crate) const OUT_OF_RANGE: CmdError = CmdError::new("ERR index out of range");
/// MULTI and WATCH inside MULTI. Unlike other refusals, these do not abort the transaction.
pub(crate) const NESTED_MULTI: CmdError = CmdError::new("ERR MULTI calls can not be nested");
pub(crate) const WATCH_IN_MULTI: CmdError = CmdError::new("ERR WATCH inside MULTI is not allowed");
/// The command is not allowed inside MULTI.
pub(crate) const NOT_IN_MULTI: CmdError = CmdError::new("ERR Command not allowed inside a transaction");
/// The key does not exist.
pub(crate) const NO_SUCH_KEY: CmdError = CmdError::new("ERR no such key");
/// Another client holds the lock of a key, or is first in line for it.
pub(crate) const LOCKED: CmdError = CmdError::new("LOCKED the key is locked");
/// The number is negative.
pub(crate) const NOT_POSITIVE: CmdError = CmdError::new("ERR value is out of range, must be positive");
/// The number is the minimum, which cannot be negated.
pub(crate) const NOT_SYMMETRIC: CmdError = CmdError::new(
    "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
);
/// The number is out of range.
pub(crate) const VALUE_OUT_OF_RANGE: CmdError = CmdError::new("ERR value is out of range");
/// The number of keys is not positive.
pub(crate) const BAD_NUMKEYS: CmdError = CmdError::new("ERR numkeys should be greater than 0");
/// The number of elements is not positive.
pub(crate) const BAD_COUNT: CmdError = CmdError::new("ERR count should be greater than 0");
/// The cursor is invalid.
pub(crate) const BAD_CURSOR: CmdError = CmdError::new("ERR invalid cursor");
/// The result is NaN or infinite.
pub(crate) const NAN_OR_INFINITY: CmdError = CmdError::new("ERR increment would produce NaN or Infinity");
/// The argument is NaN or infinite.
pub(crate) const VALUE_NAN_OR_INFINITY: CmdError = CmdError::new("ERR value is NaN or Infinity");
/// The value of the field is not a 64-bit integer.
pub(crate) const HASH_VALUE_NOT_AN_INTEGER: CmdError = CmdError::new("ERR hash value is not an integer");
/// The value of the field is not a number.
pub(crate) const HASH_VALUE_NOT_A_FLOAT: CmdError = CmdError::new("ERR hash value is not a float");
/// The string would exceed proto-max-bulk-len.
pub(crate) const STRING_TOO_LONG: CmdError =
    CmdError::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
/// There is not enough memory for the string.
pub(crate) const NO_ROOM: CmdError = CmdError::new("ERR Insufficient memory, failed allocating the string");
/// The offset is negative or too large.
pub(crate) const BAD_OFFSET: CmdError = CmdError::new("ERR offset is out of range");
/// The number does not fit into 32 bits.
pub(crate) const NOT_AN_INT32: CmdError =
    CmdError::new("ERR value is out of range, value must between -2147483648 and 2147483647");
/// Source and destination are the same.
pub(crate) const SAME_OBJECT: CmdError = CmdError::new("ERR source and destination objects are the same");
/// The database does not exist.
pub(crate) const BAD_DB: CmdError = CmdError::new("ERR DB index is out of range");
/// The memory limit is reached and nothing can be evicted.
pub(crate) const OOM: CmdError = CmdError::new("OOM command not allowed when used memory > 'maxmemory'.");

/// [`OOM`] for a request in database `db`. If that is a cache with a quota, a second sentence names it.
#[cold]
pub(crate) fn out_of_memory(state: &State, db: usize) -> CmdError {
    let Some(cache) = state.caches.all().into_iter().find(|cache| cache.db == db && cache.max_bytes > 0)
    else {
        return OOM;
    };
    let cause = if Scope::Cache(db).is_over(state) {
        format!(" Cache '{}' has used up its quota of {}.", cache.name, print_memory(cache.max_bytes as u64))
    } else {
        // The node is full, or another one has refused the request.
        format!(" Cache '{}' has no room.", cache.name)
    };
    CmdError::quoting(&[OOM.text(), cause.as_bytes()])
}
/// A reply does not fit into the memory that a request may take.
pub(crate) const REPLY_TOO_LARGE: CmdError =
    CmdError::new("OOM the command has run, but its reply needs more memory than a request may take");
/// A command, or the transaction before it, takes more memory than a request may.
pub(crate) const TAKES_TOO_MUCH: CmdError =
    CmdError::new("OOM the command was not run, as it needs more memory than a request may take");
/// The JSON paths of a request exceed their budget.
pub(crate) const PATH_TOO_COSTLY: CmdError = CmdError::new(PathError::TOO_COSTLY);
/// The process has begun to use its reserve of memory.
pub(crate) const PROCESS_IS_FULL: CmdError =
    CmdError::new("OOM command not allowed, as the node is near the memory limit of its process");
/// A source is followed (REPLICAOF).
pub(crate) const READ_ONLY: CmdError = CmdError::new("READONLY You can't write against a read only replica.");
/// Too few replicas are in sync; see `min-replicas-to-write`.
pub(crate) const FEW_COPIES: CmdError = CmdError::new("NOREPLICAS Not enough good replicas to write.");
/// The node is loading its data.
pub(crate) const LOADING: CmdError = CmdError::new("LOADING Redis is loading the dataset in memory");
/// The last snapshot could not be saved; see `stop-writes-on-bgsave-error`.
pub(crate) const UNSAVED: CmdError = CmdError::new(
    "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to disk. Commands that may \
     modify the data set are disabled, because this instance is configured to report errors during writes if RDB \
     snapshotting fails (stop-writes-on-bgsave-error option). Please check the Redis logs for details about the RDB error.",
);
/// A node that has just started may not know the users and settings of its cluster yet.
pub(crate) const LEARNING: CmdError =
    CmdError::new("LOADING this node has yet to hear from its cluster, which knows the users and settings");
/// The client has not authenticated.
pub(crate) const NO_AUTH: CmdError = CmdError::new("NOAUTH Authentication required.");
/// EXEC after a command that could not be queued.
pub(crate) const EXEC_ABORT: CmdError =
    CmdError::new("EXECABORT Transaction discarded because of previous errors.");

/// The timeout is not a number.
pub(crate) const BAD_TIMEOUT: CmdError = CmdError::new("ERR timeout is not a float or out of range");
/// The timeout in ms is not an integer.
pub(crate) const BAD_TIMEOUT_MS: CmdError = CmdError::new("ERR timeout is not an integer or out of range");
/// The timeout is negative.
pub(crate) const NEGATIVE_TIMEOUT: CmdError = CmdError::new("ERR timeout is negative");
/// The timeout is too large.
pub(crate) const TIMEOUT_OUT_OF_RANGE: CmdError = CmdError::new("ERR timeout is out of range");
/// CLIENT KILL has found no client at an address.
pub(crate) const NO_SUCH_CLIENT: CmdError = CmdError::new("ERR No such client");
/// CLIENT TRACKING names no connection to redirect to.
pub(crate) const NO_SUCH_TARGET: CmdError =
    CmdError::new("ERR The client ID you want redirect to does not exist");
/// The client was unblocked by CLIENT UNBLOCK with ERROR.
pub(crate) const UNBLOCKED: CmdError = CmdError::new("UNBLOCKED client unblocked via CLIENT UNBLOCK");
/// The client was unblocked by REPLICAOF.
pub(crate) const DEMOTED: CmdError = CmdError::new(
    "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)",
);

/// A script exceeds its time limit `at` this or another node; `kill` is the command that stops it.
pub(crate) fn busy(at: &str, kill: &str) -> CmdError {
    CmdError::with(format!(
        "BUSY Redis is busy running a script{at}. You can only call {kill} KILL or SHUTDOWN NOSAVE."
    ))
}

/// EXEC was rejected for this reason.
pub(crate) fn exec_refused(reason: &CmdError) -> CmdError {
    let reason = reason.text().strip_prefix(b"ERR ").unwrap_or(reason.text());
    CmdError::quoting(&[EXEC_REFUSED, reason])
}

/// The number of arguments of `command` is wrong.
pub(crate) fn wrong_arity(command: &str) -> CmdError {
    CmdError::with(format!("ERR wrong number of arguments for '{command}' command"))
}

/// The expiry is zero, negative or exceeds 64 bits.
pub(crate) fn bad_expire(command: &str) -> CmdError {
    CmdError::with(format!("ERR invalid expire time in '{command}' command"))
}

/// The subcommand is unknown or has the wrong number of arguments.
pub(crate) fn bad_subcommand(container: &str, name: &[u8]) -> CmdError {
    let name = &name[..name.len().min(128)];
    CmdError::quoting(&[
        b"ERR unknown subcommand or wrong number of arguments for '",
        name,
        b"'. Try ",
        container.as_bytes(),
        b" HELP.",
    ])
}
