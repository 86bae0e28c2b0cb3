//! SENTINEL: lets clients that are set up for Redis Sentinel find a node, and another one when that fails.
//!
//! Such clients ask a list of sentinels for the address of a master by its name. Here every node acts as a sentinel,
//! and any can be a master, as it serves all keys. All name the same one to a client (`state/cluster/sentinel.rs`). When
//! that stops serving, they tell the client to switch, as after a failover (`broadcast/sentinel.rs`). For clients that
//! insist on a server which is only a sentinel, there is `sentinel-port` (`sentinel/port.rs`).

mod monitoring;
pub(crate) mod port;

use super::stackexchange;
use super::view::{Place, View};
use crate::cluster::lease::LEASE_MS;
use crate::cluster::metadata::NodeId;
use crate::command::server::container;
use crate::config::id;
use crate::engine::error::CmdError;
use crate::engine::table;
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::state::State;
use crate::state::cluster::announced;
use crate::state::cluster::sentinel::{Masters, Origin};
use shoal_protocol::resp::{Args, Output};

const NO_SUCH_MASTER: CmdError = CmdError::new("ERR No such master with that name");
const FLAGS: Flags = flags([flag::LOADING, flag::STALE]);

const fn sub(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Sentinel, run).flags(FLAGS)
}

/// A subcommand for administrators.
const fn admin(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    sub(name, arity, run).flags(FLAGS.or(flag::ADMIN))
}

/// The summary of subcommands that would change what a sentinel monitors.
const REFUSES: &str = "Refuses: nodes monitor only each other.";

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("sentinel", -2, Group::Sentinel, container)
    .fact(Fact::OfSentinel)
    .doc("2.8.4", "", "A container for Redis Sentinel commands.")
    .subcommands(&[
        sub("sentinel|ckquorum", 3, ckquorum).doc(
            "2.8.4",
            "master-name",
            "Checks for a Redis Sentinel quorum.",
        ),
        admin("sentinel|config", -3, monitoring::config).inspect(&Inspect::FOREIGN_OPTIONS).doc(
            "6.2.0",
            "GET pattern [pattern ...]",
            "Returns the options of a Sentinel.",
        ),
        admin("sentinel|debug", -2, monitoring::unsupported).doc(
            "7.0.0",
            "[parameter value [parameter value ...]]",
            REFUSES,
        ),
        admin("sentinel|failover", 3, monitoring::failover).doc(
            "2.8.4",
            "master-name",
            "Refuses: every node is a master already.",
        ),
        admin("sentinel|flushconfig", 2, monitoring::flushconfig).doc(
            "2.8.4",
            "",
            "Accepted, as what nodes agree on is saved at once.",
        ),
        sub("sentinel|get-master-addr-by-name", 3, get_master_addr).doc(
            "2.8.4",
            "master-name",
            "Returns the port and address of a master Redis instance.",
        ),
        sub("sentinel|help", 2, help).doc(
            "6.2.0",
            "",
            "Returns helpful text about the different subcommands.",
        ),
        admin("sentinel|info-cache", -3, monitoring::info_cache)
            .flags(flags([FLAGS, flag::ADMIN, flag::WHOLE]))
            .doc("3.2.0", "master-name [master-name ...]", "Returns the INFO of masters."),
        admin("sentinel|is-master-down-by-addr", 6, monitoring::is_master_down).doc(
            "2.8.4",
            "ip port current-epoch runid",
            "Tells whether the node at an address is down.",
        ),
        sub("sentinel|master", 3, master).doc(
            "2.8.4",
            "master-name",
            "Returns the state of a master Redis instance.",
        ),
        sub("sentinel|masters", 2, masters).doc("2.8.4", "", "Returns a list of monitored Redis masters."),
        admin("sentinel|monitor", 6, monitoring::unsupported).doc("2.8.4", "name ip port quorum", REFUSES),
        sub("sentinel|myid", 2, myid).doc("6.2.0", "", "Returns the Redis Sentinel instance ID."),
        admin("sentinel|pending-scripts", 2, monitoring::pending_scripts).doc(
            "2.8.4",
            "",
            "Returns the scripts that wait to be run: none.",
        ),
        admin("sentinel|remove", 3, monitoring::unsupported_for_name).doc("2.8.4", "master-name", REFUSES),
        sub("sentinel|replicas", 3, replicas).doc(
            "5.0.0",
            "master-name",
            "Returns a list of the monitored Redis replicas.",
        ),
        admin("sentinel|reset", 3, monitoring::reset).doc(
            "2.8.4",
            "pattern",
            "Returns the number of master names that match a pattern.",
        ),
        sub("sentinel|sentinels", 3, sentinels).doc(
            "2.8.4",
            "master-name",
            "Returns a list of Sentinel instances.",
        ),
        admin("sentinel|set", -5, monitoring::unsupported_for_name).inspect(&Inspect::FOREIGN_OPTIONS).doc(
            "2.8.4",
            "master-name option value [option value ...]",
            REFUSES,
        ),
        admin("sentinel|simulate-failure", -3, monitoring::unsupported).doc(
            "3.2.0",
            "mode [mode ...]",
            REFUSES,
        ),
        sub("sentinel|slaves", 3, replicas).doc(
            "2.8.0",
            "master-name",
            "Returns a list of the monitored replicas.",
        ),
    ])];

/// The names by which clients find this node.
pub(crate) fn names(state: &State) -> Vec<String> {
    state.config.text(id::SENTINEL_MASTER_NAMES).split(' ').map(str::to_string).collect()
}

/// Fails if clients are to find nothing by this name.
fn check_name(cx: &Cx, name: &[u8]) -> Result<(), CmdError> {
    let is_known = names(cx.state).iter().any(|known| known.as_bytes() == name);
    if is_known { Ok(()) } else { Err(NO_SUCH_MASTER) }
}

/// The master to name to this client, which it then keeps. A node outside a cluster names itself.
fn assign_master(cx: &Cx) -> NodeId {
    let cluster = &cx.state.cluster;
    let (map, me) = (cluster.map(), cluster.me());
    if !map.members.contains_key(&me) {
        return me;
    }
    let origin = Origin::of(&cx.client.shared, &map, me);
    cluster.sentinel_clients.note(origin, cluster.now_ns());
    let masters = Masters::under(&map);
    // A client asks as soon as its master dies, which is before the map says so.
    let master = masters.avoiding(origin, &cluster.lost());
    if master != masters.of(origin) {
        cluster.sentinel_clients.note_diverted(origin);
    }
    master.unwrap_or(me)
}

/// The nodes that a client may ask, other than `except`.
fn usable(view: &View, except: NodeId) -> impl Iterator<Item = &Place> {
    view.places.iter().filter(move |place| place.id != except && place.is_up && !place.is_doubted)
}

/// The other sentinels, with ports of the kind that the client uses here.
fn others(cx: &Cx, view: &View) -> Vec<Place> {
    let map = cx.state.cluster.map();
    let port = |place: &Place| {
        if port::is_used_by(cx.client) {
            announced::told(&map, id::SENTINEL_PORT, place.id)?.parse().ok()
        } else {
            Some(place.port)
        }
    };
    usable(view, view.me).filter_map(|place| Some(Place { port: port(place)?, ..place.clone() })).collect()
}

/// The lines of INFO for each name: what a sentinel knows of that master.
pub(crate) fn summaries(cx: &Cx) -> Vec<String> {
    let view = View::for_sentinel(cx);
    let (status, sentinels) = (if view.is_leased { "ok" } else { "odown" }, others(cx, &view).len() + 1);
    let address = view
        .place(assign_master(cx))
        .map_or_else(String::new, |master| format!("{}:{}", master.host, master.port));
    let line = |name| format!("name={name},status={status},address={address},slaves=0,sentinels={sentinels}");
    names(cx.state).into_iter().map(line).collect()
}

/// Writes the reply of a sentinel to ROLE.
pub(super) fn write_role(cx: &mut Cx) {
    let names = names(cx.state);
    cx.out.array(2);
    cx.out.bulk(b"sentinel");
    cx.out.array(names.len());
    names.iter().for_each(|name| cx.out.bulk(name.as_bytes()));
}

fn get_master_addr(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let view = View::for_sentinel(cx);
    match view.place(assign_master(cx)) {
        Some(master) if view.is_leased && check_name(cx, &args[2]).is_ok() => {
            cx.out.array(2);
            cx.out.bulk(master.host.as_bytes());
            cx.out.bulk(master.port.to_string().as_bytes());
        }
        // The client asks the next one.
        _ => cx.out.null_array(),
    }
    Ok(())
}

/// Writes what a sentinel knows of an instance, in its order. What only concerns its monitoring is constant.
fn instance(out: &mut Output, place: &Place, name: &str, flags: &str, further: &[(&str, String)]) {
    let own = [
        ("name", name.to_string()),
        ("ip", place.host.clone()),
        ("port", place.port.to_string()),
        ("runid", place.name.clone()),
        ("flags", flags.to_string()),
        ("link-pending-commands", "0".into()),
        ("link-refcount", "1".into()),
        ("last-ping-sent", "0".into()),
        ("last-ok-ping-reply", "0".into()),
        ("last-ping-reply", "0".into()),
        ("down-after-milliseconds", LEASE_MS.to_string()),
    ];
    out.map(own.len() + further.len());
    for (field, value) in own.iter().chain(further) {
        out.bulk(field.as_bytes());
        out.bulk(value.as_bytes());
    }
}

fn write_master(cx: &mut Cx, view: &View, name: &str) {
    let Some(master) = view.place(assign_master(cx)) else { return cx.out.null() };
    let others = others(cx, view).len();
    let further = [
        ("info-refresh", "0".into()),
        ("role-reported", "master".into()),
        ("role-reported-time", "0".into()),
        ("config-epoch", cx.state.cluster.version().to_string()),
        ("num-slaves", "0".into()),
        ("num-other-sentinels", others.to_string()),
        ("quorum", (view.places.len() / 2 + 1).to_string()),
        ("failover-timeout", "0".into()),
        ("parallel-syncs", "1".into()),
    ];
    instance(cx.out, master, name, if view.is_leased { "master" } else { "s_down,o_down,master" }, &further);
}

fn master(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_name(cx, &args[2])?;
    let view = View::for_sentinel(cx);
    write_master(cx, &view, &String::from_utf8_lossy(&args[2]));
    Ok(())
}

fn masters(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if !port::is_used_by(cx.client) && stackexchange::is_behind(cx.client) {
        return Err(table::unknown(args));
    }
    let (view, names) = (View::for_sentinel(cx), names(cx.state));
    cx.out.array(names.len());
    names.iter().for_each(|name| write_master(cx, &view, name));
    Ok(())
}

/// There are none, as every node answers reads and writes alike: clients that read from replicas would check their role.
///
/// But StackExchange.Redis connects ahead only to the servers that are listed. For a master that it does not know, it asks all
/// sentinels once more, and waits for the dead one again. So it is given all nodes but its master.
fn replicas(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_name(cx, &args[2])?;
    if !stackexchange::is_behind(cx.client) {
        cx.out.array(0);
        return Ok(());
    }
    let view = View::for_sentinel(cx);
    let master = assign_master(cx);
    let others: Vec<_> = usable(&view, master).collect();
    let master = view.place(master);
    let further = [
        ("role-reported", "master".into()),
        ("master-link-status", "ok".into()),
        ("master-host", master.map(|master| master.host.clone()).unwrap_or_default()),
        ("master-port", master.map_or(0, |master| master.port).to_string()),
    ];
    cx.out.array(others.len());
    for place in others {
        instance(cx.out, place, &format!("{}:{}", place.host, place.port), "slave", &further);
    }
    Ok(())
}

fn sentinels(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_name(cx, &args[2])?;
    let view = View::for_sentinel(cx);
    let others = others(cx, &view);
    cx.out.array(others.len());
    for place in others {
        let further = [
            ("last-hello-message", "0".into()),
            ("voted-leader", "?".into()),
            ("voted-leader-epoch", "0".into()),
        ];
        instance(cx.out, &place, &place.name, "sentinel", &further);
    }
    Ok(())
}

fn ckquorum(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_name(cx, &args[2])?;
    let view = View::for_sentinel(cx);
    let usable = others(cx, &view).len() + 1;
    if !view.is_leased {
        let why = "Not enough available Sentinels to reach the specified quorum for this master";
        return Err(CmdError::with(format!("NOQUORUM {usable} usable Sentinels. {why}")));
    }
    cx.out.simple(format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
    Ok(())
}

fn myid(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let view = View::for_sentinel(cx);
    let name = view.place(view.me).map_or("", |me| &me.name);
    cx.out.bulk(name.as_bytes());
    Ok(())
}

fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::engine::table::command::reply_help(
        cx.out,
        "SENTINEL",
        &[
            "CKQUORUM <master-name>",
            "    Check if this node reaches a quorum.",
            "CONFIG GET <pattern> [<pattern> ...]",
            "    Return the options of a sentinel.",
            "FLUSHCONFIG",
            "    Accepted; what nodes agree on is saved at once.",
            "GET-MASTER-ADDR-BY-NAME <master-name>",
            "    Return the ip and port number of the node that is this client's master.",
            "INFO-CACHE <master-name> [<master-name> ...]",
            "    Return the INFO of this node, if it is this client's master.",
            "IS-MASTER-DOWN-BY-ADDR <ip> <port> <current-epoch> <runid>",
            "    Check if the node at this address is down.",
            "MASTER <master-name>",
            "    Show the state of the node that is this client's master.",
            "MASTERS",
            "    Show that state for each name in sentinel-master-names.",
            "MYID",
            "    Return the ID of this node.",
            "PENDING-SCRIPTS",
            "    Return an empty list: a node runs no scripts on a failover.",
            "REPLICAS <master-name>",
            "    Return an empty list, or the other nodes to StackExchange.Redis.",
            "RESET <pattern>",
            "    Return the number of master names that match.",
            "SENTINELS <master-name>",
            "    Show a list of the other nodes.",
        ],
    );
    Ok(())
}
