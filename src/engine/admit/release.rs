//! Refuses JSON, Bloom filters and search during a rolling upgrade (`state/cluster/releases.rs`).

use crate::engine::error::CmdError;
use crate::engine::table::command::Command;
use crate::engine::{parse, table};
use crate::state::State;

/// Checks a command in database `db`. A proxy only passes it on.
pub(super) fn admit(state: &State, db: usize, command: &Command) -> Result<(), CmdError> {
    let is_new = command.group.module().is_some() && !state.upstreams.is_proxied(db);
    if is_new { require_upgraded(state) } else { Ok(()) }
}

/// Fails while the cluster has a node of the last release.
pub(crate) fn require_upgraded(state: &State) -> Result<(), CmdError> {
    state.outdated_node().map_or(Ok(()), |node| {
        Err(CmdError::with(format!("ERR JSON, Bloom filters and search need node {node} to be upgraded")))
    })
}

/// Fails if ACL `rules` name a command or category that another node lacks. It would keep the user as it was, with its passwords.
pub(crate) fn admit_rules(state: &State, rules: &[u8]) -> Result<(), CmdError> {
    if names_modules(rules) { require_upgraded(state) } else { Ok(()) }
}

/// Whether the rules of any user [name modules](names_modules).
pub(crate) fn any_user_names_modules(state: &State) -> bool {
    state.acl.users().iter().any(|user| names_modules(&user.rules().describe()))
}

/// Whether `rules` name a command or category of JSON, Bloom filters or search.
pub(crate) fn names_modules(rules: &[u8]) -> bool {
    let is_new = |word: &[u8]| match word {
        [b'+' | b'-', b'@', name @ ..] => ["json", "bloom", "search"].iter().any(|new| parse::is(name, new)),
        [b'+' | b'-', name @ ..] => {
            table::by_name(name).is_some_and(|row| row.command.group.module().is_some())
        }
        _ => false,
    };
    rules.split(|byte| byte.is_ascii_whitespace() || b"()|".contains(byte)).any(is_new)
}
