//! The subcommands of SENTINEL that inspect or steer how a sentinel monitors its masters. A node monitors none: the
//! cluster's leader decides which nodes are down, and any other can take their clients.

use super::{assign_master, check_name, names};
use crate::command::cluster::view::View;
use crate::command::server::info;
use crate::config::id;
use crate::engine::error::CmdError;
use crate::engine::parse;
use crate::engine::table::command::Cx;
use crate::state::cluster::announced::{Addresses, Approach, Preferred};
use crate::text::glob::Glob;
use shoal_protocol::resp::Args;

/// SENTINEL CONFIG GET pattern [pattern ...] | SET name value [name value ...]
pub(super) fn config(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if parse::is(&args[2], "set") && args.len() >= 5 {
        return unsupported(cx, args);
    }
    if !parse::is(&args[2], "get") || args.len() < 4 {
        return Err(CmdError::new(
            "ERR Only SENTINEL CONFIG GET <option> / SET <option> <value> are supported.",
        ));
    }
    let (state, me) = (cx.state, cx.state.cluster.me());
    let addresses = Addresses { state, map: &state.cluster.map(), approach: Approach::of(&cx.client.shared) };
    let ip = addresses.ip(me, &state.config.text(id::CLUSTER_ANNOUNCE_IP));
    let host = Preferred::of(&state.config).host(ip, addresses.hostname(me));
    let by_name = if host.is_empty() || host.parse::<std::net::IpAddr>().is_ok() { "no" } else { "yes" };
    let all = [
        ("resolve-hostnames", by_name),
        ("announce-hostnames", by_name),
        ("announce-ip", &host),
        ("announce-port", "0"),
        ("sentinel-user", ""),
        ("sentinel-pass", ""),
    ];
    let mut is_wanted = all.map(|_| false);
    for glob in args.from(3).iter().map(|pattern| Glob::new(pattern, true)) {
        for ((name, _), is_wanted) in all.iter().zip(&mut is_wanted) {
            *is_wanted |= glob.matches(name.as_bytes());
        }
    }
    let wanted = all.iter().zip(is_wanted).filter_map(|(setting, is_wanted)| is_wanted.then_some(setting));
    cx.out.map(wanted.clone().count());
    for (name, value) in wanted {
        cx.out.bulk(name.as_bytes());
        cx.out.bulk(value.as_bytes());
    }
    Ok(())
}

/// SENTINEL FAILOVER master-name. Fails as for any master without replicas.
pub(super) fn failover(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_name(cx, &args[2])?;
    Err(CmdError::new("NOGOODSLAVE No suitable replica to promote"))
}

/// SENTINEL FLUSHCONFIG. Does nothing: what nodes know of each other takes effect only after it is on disk.
pub(super) fn flushconfig(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.ok();
    Ok(())
}

/// SENTINEL INFO-CACHE master-name [master-name ...]: for each name, the age and the text of its master's INFO. A node has
/// only its own. For another master it gives null, as a sentinel does that has no INFO yet.
pub(super) fn info_cache(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let mut names = names(cx.state);
    names.retain(|name| args.from(2).iter().any(|wanted| wanted == name.as_bytes()));
    let is_master = assign_master(cx) == cx.state.cluster.me();
    let text = is_master.then(|| info::of_master(cx));
    cx.out.array(2 * names.len());
    for name in names {
        cx.out.bulk(name.as_bytes());
        cx.out.array(1);
        cx.out.array(2);
        cx.out.int(0);
        match &text {
            Some(text) => cx.out.bulk(text),
            None => cx.out.null(),
        }
    }
    Ok(())
}

/// SENTINEL IS-MASTER-DOWN-BY-ADDR ip port current-epoch runid. A node gives no vote.
pub(super) fn is_master_down(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (port, _epoch) = (parse::int(&args[3])?, parse::int(&args[4])?);
    let view = View::for_sentinel(cx);
    let mut named =
        view.places.iter().filter(|place| place.host.as_bytes() == &args[2] && place.port == port).peekable();
    let is_down = named.peek().is_some() && named.all(|place| !place.is_up);
    cx.out.array(3);
    cx.out.int(is_down.into());
    cx.out.bulk(b"*");
    cx.out.int(0);
    Ok(())
}

/// SENTINEL PENDING-SCRIPTS. A node runs none.
pub(super) fn pending_scripts(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.array(0);
    Ok(())
}

/// SENTINEL RESET pattern. Only counts the names: every answer is made from the present state of the cluster.
pub(super) fn reset(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let glob = Glob::new(&args[2], false);
    let count = names(cx.state).iter().filter(|name| glob.matches(name.as_bytes())).count();
    cx.out.int(count as i64);
    Ok(())
}

/// Rejects a subcommand that would change how the master of a name is monitored.
pub(super) fn unsupported_for_name(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_name(cx, &args[2])?;
    unsupported(cx, args)
}

/// Rejects a subcommand that would change what is monitored, or how.
pub(super) fn unsupported(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let name = cx.command.name.replace('|', " ").to_ascii_uppercase();
    Err(CmdError::with(format!(
        "ERR {name} is not supported: nodes monitor only each other, and sentinel-master-names has the names of their cluster"
    )))
}
