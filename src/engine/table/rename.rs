//! Commands that an administrator has renamed or disabled (`rename-command`).
//!
//! The new names apply to clients of this node and to scripts that run here. Nodes use the original names
//! among themselves.

use crate::config::{Config, to_bytes};
use crate::engine::admit;
use crate::engine::client::Caller;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error::CmdError;
use crate::engine::table;
use crate::error::Error;
use shoal_protocol::resp::{Args, OwnedArgs};

/// Calls `run` with a client's request under its command's own name, or refuses it.
#[cold]
pub(in crate::engine) fn call(
    context: &mut RequestContext,
    args: Args,
    run: impl FnOnce(&mut RequestContext, Args) -> Flow,
) -> Flow {
    let own = match (&context.client.caller, resolve(&context.state.config, args)) {
        // A source knows nothing of the names here.
        (Caller::Peer(_) | Caller::Embedded, _) | (Caller::Importer, Err(_)) => None,
        (Caller::Socket { .. } | Caller::Importer, Ok(own)) => own,
        (Caller::Socket { .. }, Err(error)) => return admit::reject(context, args, &error),
    };
    run(context, own.as_ref().map_or(args, OwnedArgs::as_args))
}

/// The request with the command's original name; `None` if it already uses that.
pub fn resolve(config: &Config, args: Args) -> Result<Option<OwnedArgs>, CmdError> {
    let Some(name) = args.get(0) else { return Ok(None) };
    let is = |other: &str| {
        !other.is_empty() && {
            if other.is_ascii() {
                name.eq_ignore_ascii_case(other.as_bytes())
            } else {
                name.eq_ignore_ascii_case(&to_bytes(other))
            }
        }
    };
    if let Some((own, _)) = config.renamed().iter().rfind(|(_, new)| is(new)) {
        return Ok(Some(OwnedArgs::from_iter(std::iter::once(own.as_bytes()).chain(args.iter().skip(1)))));
    }
    if config.renamed().iter().any(|(own, _)| is(own)) { Err(table::unknown(args)) } else { Ok(None) }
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
