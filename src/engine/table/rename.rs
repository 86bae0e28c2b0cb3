//! Commands that an administrator has renamed or disabled (`rename-command`).
//!
//! The new names apply to clients of this node and to scripts that run here. Nodes use the original names
//! among themselves. A gateway also has the new names of the members (`state/restrictions.rs`).

use crate::config::features::Features;
use crate::config::{Config, to_bytes};
use crate::engine::client::Caller;
use crate::engine::error::CmdError;
use crate::engine::table;
use crate::engine::table::command::{Command, flag};
use crate::error::Error;
use crate::state::State;
use crate::state::restrictions::Renamed;
use shoal_protocol::resp::{Args, OwnedArgs};

/// [`resolve`] for a request of `caller`.
pub(crate) fn resolve_for(state: &State, caller: &Caller, args: Args) -> Result<Option<OwnedArgs>, CmdError> {
    match caller {
        Caller::Socket => resolve(state, args),
        // A source may use either name.
        Caller::Importer => Ok(resolve(state, args).unwrap_or_default()),
        Caller::Peer(_) | Caller::Embedded => Ok(None),
    }
}

/// The request with the command's original name; `None` if it already uses that.
pub(crate) fn resolve(state: &State, args: Args) -> Result<Option<OwnedArgs>, CmdError> {
    let Some(name) = args.get(0).filter(|_| has_any(state)) else { return Ok(None) };
    let renamed = state.renamed.read();
    let is = |other: &str| {
        !other.is_empty() && {
            if other.is_ascii() {
                name.eq_ignore_ascii_case(other.as_bytes())
            } else {
                name.eq_ignore_ascii_case(&to_bytes(other))
            }
        }
    };
    if let Some((own, _)) = renamed.iter().rfind(|(_, new)| is(new)) {
        return Ok(Some(OwnedArgs::from_iter(std::iter::once(own.as_bytes()).chain(args.iter().skip(1)))));
    }
    if renamed.iter().any(|(own, _)| is(own)) { Err(table::unknown(args)) } else { Ok(None) }
}

fn has_any(state: &State) -> bool {
    state.config.switches.on().any(Features::RENAMES)
}

/// The old and new names of the renamed commands that scripts can call.
pub(crate) fn for_scripts(state: &State) -> Renamed {
    state.renamed.read().iter().filter(|pair| is_of_scripts(pair)).cloned().collect()
}

/// Whether scripts that run at upstream servers must be kept from some command.
pub(crate) fn concerns_scripts(state: &State) -> bool {
    has_any(state) && state.renamed.read().iter().any(is_of_scripts)
}

fn is_of_scripts((own, new): &(String, String)) -> bool {
    let is_callable = |command: &Command| !command.flags.has(flag::NOSCRIPT);
    let Some(row) = table::by_name(own.as_bytes()).filter(|_| own != new) else { return false };
    match row.command.subcommands {
        [] => is_callable(row.command),
        // Of CONFIG and the like, a script can only read the help.
        all => all.iter().filter(|command| is_callable(command)).count() > 1,
    }
}

/// Checks that the renamed commands exist and that no new name is taken by another command.
pub fn check(config: &Config) -> Result<(), Error> {
    let is_known = |name: &str| table::by_name(name.as_bytes()).is_some();
    for (own, new) in config.renamed() {
        if !is_known(own) {
            return Err(Error::Conflict(format!("rename-command: there is no command {own}")));
        }
        if is_known(new) && !config.renamed().iter().any(|(own, _)| own == new) {
            return Err(Error::Conflict(format!(
                "rename-command: there is a command of the new name of {own}"
            )));
        }
    }
    Ok(())
}
