//! CLUSTER: the Redis commands for cluster-aware clients, and commands for administrators.
//!
//! In Redis, a node is either a primary or a replica. In Shoal, each node is both, for different partitions.
//! Clients are shown either one shard, or each serving node as the primary of its slots (`shard.rs`). In the second
//! case, CLUSTER SHARDS and REPLICAS list the nodes with copies of these slots as its replicas. A standalone node appears
//! as a cluster with one member.

mod admin;
pub(crate) mod catching_up;
mod databases;
pub(crate) mod disks;
pub(crate) mod each;
pub(crate) mod files;
mod gateways;
pub(crate) mod health;
pub(crate) mod import;
mod load;
mod meet;
mod memory;
mod naming;
mod region;
pub mod replication;
pub(crate) mod safety;
pub(crate) mod sentinel;
pub(super) mod shard;
pub(super) mod slots;
pub(crate) mod stackexchange;
mod status;
pub(crate) mod verdict;
pub(crate) mod view;

use super::server::container;
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::engine::error::CmdError;
use crate::engine::table::command::{
    Command, Cx, Flags, Group, Spread, category, command, flag, flags, reply_help,
};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::state::State;
use crate::state::clients::client_flag;
use crate::state::cluster::announced::Preferred;
use crate::state::keyspace::partition::{SLOTS, slot};
use replication::Follower;
use shoal_protocol::resp::{Args, Output};
use view::{Place, Range, View, name_of};

const STALE: Flags = flag::STALE;
const PLAIN: Flags = flags([flag::LOADING, flag::STALE, flag::FAST]);
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

/// The flags of commands that change the cluster.
const PLACING: Flags = flags([flag::ADMIN, flag::STALE, flag::NO_ASYNC_LOADING]);
const STEERING: Flags = flags([flag::ADMIN, flag::STALE, flag::NOSCRIPT, flag::NO_MULTI]);

const fn sub(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Cluster, run).flags(STALE)
}

/// A subcommand of Redis that is not needed here.
const fn unused(name: &'static str, arity: i32, since: &'static str, syntax: &'static str) -> Command {
    const SUMMARY: &str = "Refuses: nodes agree on who serves what by themselves.";
    sub(name, arity, unsupported).flags(PLACING).doc(since, syntax, SUMMARY)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("asking", 1, Group::Cluster, asking).flags(flag::FAST).categories(category::CONNECTION).doc(
        "3.0.0",
        "",
        "Signals that a cluster client is following an -ASK redirect.",
    ),
    command("cluster", -2, Group::Cluster, container)
        .doc("3.0.0", "", "A container for cluster commands.")
        .subcommands(&[
            sub("cluster|addslots", -3, addslots).flags(PLACING).complexity("O(N)").doc(
                "3.0.0",
                "slot [slot ...]",
                "Accepted by a node on its own, as it serves all slots.",
            ),
            sub("cluster|addslotsrange", -4, addslots).flags(PLACING).complexity("O(N)").doc(
                "7.0.0",
                "start-slot end-slot [start-slot end-slot ...]",
                "Accepted by a node on its own, as it serves all slots.",
            ),
            unused("cluster|bumpepoch", 2, "3.0.0", "").tips(NONDETERMINISTIC),
            unused("cluster|cancelslotmigrations", 2, "9.0.0", ""),
            sub("cluster|copies", 3, admin::copies).flags(STEERING).complexity("O(N)").doc(
                "7.2.0",
                "count",
                "Sets how many nodes hold each partition.",
            ),
            sub("cluster|count-failure-reports", 3, count_failure_reports)
                .flags(STALE.or(flag::ADMIN))
                .tips(NONDETERMINISTIC)
                .complexity("O(N)")
                .doc("3.0.0", "node-id", "Returns the number of active failure reports active for a node."),
            sub("cluster|countkeysinslot", 3, slots::countkeysinslot)
                .spread(Spread::Slot)
                .flags(STALE.or(flag::WHOLE))
                .doc("3.0.0", "slot", "Returns the number of keys in a hash slot."),
            unused("cluster|delslots", -3, "3.0.0", "slot [slot ...]"),
            unused("cluster|delslotsrange", -4, "7.0.0", "start-slot end-slot [start-slot end-slot ...]"),
            sub("cluster|drain", -3, admin::drain).flags(STEERING).complexity("O(N)").doc(
                "7.2.0",
                "node [DRYRUN | CANCEL]",
                "Empties a node, so that it can be stopped, and gives it nothing more.",
            ),
            sub("cluster|each", -3, each::each)
                .inspect(&Inspect::wrapping(2))
                .flags(flags([STALE, flag::LOADING, flag::NOSCRIPT, flag::NO_MULTI, flag::ALLOW_BUSY]))
                .tips(NONDETERMINISTIC)
                .complexity("O(N) where N is the number of nodes")
                .doc(
                    "7.2.0",
                    "command [arg [arg ...]]",
                    "Returns the reply of each node to a command such as INFO.",
                ),
            sub("cluster|failover", -2, admin::failover).flags(STEERING).doc(
                "3.0.0",
                "[FORCE | TAKEOVER]",
                "Has this node take over what it keeps copies of.",
            ),
            unused("cluster|flushslot", -3, "9.0.0", "slot [ASYNC | SYNC]"),
            unused("cluster|flushslots", 2, "3.0.0", ""),
            sub("cluster|forget", -3, admin::forget).flags(STEERING).doc(
                "3.0.0",
                "node-id [FORCE]",
                "Takes a node that is gone for good out of the cluster.",
            ),
            sub("cluster|getkeysinslot", 4, slots::getkeysinslot)
                .spread(Spread::Slot)
                .flags(STALE.or(flag::WHOLE))
                .tips(NONDETERMINISTIC)
                .complexity("O(log(N))")
                .doc("3.0.0", "slot count", "Returns the key names in a hash slot."),
            sub("cluster|getslotmigrations", 2, getslotmigrations).flags(PLACING).complexity("O(N)").doc(
                "9.0.0",
                "",
                "Returns the slots that are on their way to another node.",
            ),
            sub("cluster|help", 2, help).flags(flags([flag::LOADING, flag::STALE])).doc(
                "5.0.0",
                "",
                "Returns helpful text about the different subcommands.",
            ),
            sub("cluster|info", 2, info).fact(Fact::RunsOnEach).tips(NONDETERMINISTIC).doc(
                "3.0.0",
                "",
                "Returns information about the state of a node.",
            ),
            sub("cluster|keyslot", 3, keyslot).complexity("O(N)").doc(
                "3.0.0",
                "key",
                "Returns the hash slot for a key.",
            ),
            sub("cluster|links", 2, links)
                .fact(Fact::RunsOnEach)
                .flags(STALE.or(flag::WHOLE))
                .tips(NONDETERMINISTIC)
                .complexity("O(N)")
                .doc("7.0.0", "", "Returns a list of all TCP links to and from peer nodes."),
            sub("cluster|meet", -4, meet::meet).inspect(&Inspect::NAMING_HOST).flags(PLACING).doc(
                "3.0.0",
                "ip port [cluster-bus-port]",
                "Brings this node and another into one cluster, if either is empty and alone.",
            ),
            unused(
                "cluster|migrateslots",
                -4,
                "9.0.0",
                "SLOTSRANGE start-slot end-slot [start-slot end-slot ...] NODE node-id",
            ),
            sub("cluster|move", -4, admin::r#move).flags(STEERING).complexity("O(N)").doc(
                "7.2.0",
                "first-last node [DRYRUN]",
                "Has a node serve a range of slots, until CLUSTER REBALANCE.",
            ),
            sub("cluster|myid", 2, myid).fact(Fact::RunsOnEach).doc("3.0.0", "", "Returns the ID of a node."),
            sub("cluster|myshardid", 2, myid)
                .flags(flags([STALE, flag::LOADING]))
                .tips(NONDETERMINISTIC)
                .doc("7.2.0", "", "Returns the shard ID of a node."),
            sub("cluster|nodes", 2, nodes).fact(Fact::PassesPause).tips(NONDETERMINISTIC).complexity("O(N)").doc(
                "3.0.0",
                "",
                "Returns the cluster configuration for a node.",
            ),
            sub("cluster|partitions", 2, partitions).tips(NONDETERMINISTIC).complexity("O(N)").doc(
                "7.2.0",
                "",
                "Returns which nodes hold which slots, in the form of CLUSTER SHARDS, whatever map clients are shown.",
            ),
            sub("cluster|rebalance", -2, admin::rebalance).flags(STEERING).complexity("O(N)").doc(
                "7.2.0",
                "[DRYRUN]",
                "Spreads evenly what was placed by hand.",
            ),
            sub("cluster|recover", -2, admin::recover)
                .fact(Fact::PassesPause)
                .flags(STEERING)
                .complexity("O(N)")
                .doc("7.2.0", "FORCE", "Makes the survivors of a lost majority the cluster."),
            sub("cluster|region", -3, region::region)
                .flags(STEERING)
                .tips(NONDETERMINISTIC)
                .complexity("O(N)")
                .doc(
                    "7.2.0",
                    "<ADD db prefix | DEL db prefix | LIST>",
                    "Keeps the keys with a prefix on one node, ends that, or lists these regions.",
                ),
            unused("cluster|replicate", 3, "3.0.0", "node-id"),
            sub("cluster|replicas", 3, replicas).flags(STALE.or(flag::ADMIN)).tips(NONDETERMINISTIC).doc(
                "5.0.0",
                "node-id",
                "Lists the replica nodes of a master node.",
            ),
            sub("cluster|reset", -2, admin::reset)
                .flags(flags([flag::ADMIN, flag::STALE, flag::NOSCRIPT]))
                .complexity("O(N)")
                .doc("3.0.0", "[HARD | SOFT]", "Refuses: a node leaves by CLUSTER DRAIN and CLUSTER FORGET."),
            sub("cluster|saveconfig", 2, saveconfig).flags(PLACING).doc(
                "3.0.0",
                "",
                "Forces a node to save the cluster configuration to disk.",
            ),
            unused("cluster|set-config-epoch", 3, "3.0.0", "config-epoch"),
            unused(
                "cluster|setslot",
                -4,
                "3.0.0",
                "slot <IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE>",
            ),
            sub("cluster|shards", 2, shards).tips(NONDETERMINISTIC).complexity("O(N)").doc(
                "7.0.0",
                "",
                "Returns the mapping of cluster slots to shards.",
            ),
            sub("cluster|slaves", 3, replicas)
                .flags(STALE.or(flag::ADMIN))
                .tips(NONDETERMINISTIC)
                .deprecated("5.0.0", "`CLUSTER REPLICAS`")
                .doc("3.0.0", "node-id", "Lists the replica nodes of a master node."),
            sub("cluster|slot-stats", -4, slots::slot_stats)
                .flags(flags([flag::LOADING, STALE, flag::WHOLE]))
                .tips(&["nondeterministic_output", "request_policy:all_shards"])
                .complexity("O(N)")
                .doc(
                    "8.0.0",
                    "<SLOTSRANGE start-slot end-slot | ORDERBY metric [LIMIT limit] [ASC | DESC]>",
                    "Returns how many keys the slots that a node serves have.",
                ),
            sub("cluster|status", 2, status::status)
                .fact(Fact::PassesPause)
                .fact(Fact::RunsOnEach)
                .flags(STALE.or(flag::ALLOW_BUSY))
                .tips(NONDETERMINISTIC)
                .complexity("O(N)")
                .doc("7.2.0", "", "Returns the nodes of the cluster and what they hold, for people to read."),
            sub("cluster|slots", 2, slots)
                .tips(NONDETERMINISTIC)
                .complexity("O(N)")
                .deprecated("7.0.0", "`CLUSTER SHARDS`")
                .history(&[
                    ("4.0.0", "Added node IDs."),
                    ("7.0.0", "Added additional networking metadata field."),
                ])
                .doc("3.0.0", "", "Returns the mapping of cluster slots to nodes."),
            unused("cluster|syncslots", -3, "9.0.0", "argument [argument ...]"),
        ]),
    command("clusterscan", -2, Group::Cluster, slots::clusterscan)
        .fact(Fact::NamesPartition)
        .flags(flag::READONLY)
        .keys(spec::NOT_KEYS)
        .categories(category::KEYSPACE)
        .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"])
        .complexity("O(1) for each call")
        .doc(
            "9.1.0",
            "cursor [MATCH pattern] [COUNT count] [TYPE type] [SLOT slot]",
            "Iterates over the keys in the cluster.",
        ),
    command("readonly", 1, Group::Cluster, readonly).flags(PLAIN).categories(category::CONNECTION).doc(
        "3.0.0",
        "",
        "Enables read-only queries for a connection to a replica node.",
    ),
    command("readwrite", 1, Group::Cluster, readwrite).flags(PLAIN).categories(category::CONNECTION).doc(
        "3.0.0",
        "",
        "Enables read-write queries for a connection to a replica node.",
    ),
];

/// Whether INFO and HELLO report this node as part of a cluster.
pub(crate) fn is_shown(state: &State) -> bool {
    state.config.choice(id::CLUSTER_VIEW) == "cluster"
}

/// The mode reported by INFO and HELLO.
pub(crate) fn mode(state: &State) -> &'static str {
    state.config.choice(id::CLUSTER_VIEW)
}

/// Refuses a command at a gateway that concerns a node's own membership or files.
pub(crate) fn must_be_member(state: &State) -> Result<(), CmdError> {
    const IS_GATEWAY: CmdError =
        CmdError::new("ERR this is a gateway: send the command to a node of the cluster");
    if state.cluster.is_gateway() { Err(IS_GATEWAY) } else { Ok(()) }
}

/// Refuses the map to a client that would take the node for part of a cluster, although INFO says otherwise.
fn admit_to_map(cx: &Cx) -> Result<(), CmdError> {
    if stackexchange::is_behind(cx.client) && !is_shown(cx.state) {
        return Err(CmdError::new("ERR This instance has cluster support disabled"));
    }
    Ok(())
}

/// ASKING. Has no effect, because every node accepts requests for all keys.
fn asking(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.ok();
    Ok(())
}

/// READONLY
fn readonly(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.client.shared.set_flag(client_flag::READONLY, true);
    cx.out.ok();
    Ok(())
}

/// READWRITE
fn readwrite(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.client.shared.set_flag(client_flag::READONLY, false);
    cx.out.ok();
    Ok(())
}

/// CLUSTER INFO
fn info(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let view = View::of(cx);
    let slots = |is_so: &dyn Fn(&Place) -> bool| -> u32 {
        let primary =
            |range: &&Range| range.holders.first().and_then(|id| view.place(*id)).is_some_and(is_so);
        view.ranges.iter().filter(primary).map(|range| u32::from(range.last - range.first) + 1).sum()
    };
    let (served, doubted) = (slots(&|place| place.is_up), slots(&|place| place.is_up && place.is_doubted));
    let is_well = served == u32::from(SLOTS) && view.is_leased;
    let serving =
        view.places.iter().filter(|place| view.ranges.iter().any(|r| r.holders.first() == Some(&place.id)));
    let epoch = view.ranges.iter().map(|range| range.epoch).max().unwrap_or(0);
    let mut traffic = cx.state.cluster.control_traffic.lock().sum();
    traffic += cx.state.cluster.data_traffic.lock().sum();
    let text = format!(
        "cluster_state:{}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{}\r\n\
         cluster_slots_pfail:{doubted}\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\ncluster_stats_messages_sent:{}\r\n\
         cluster_stats_messages_received:{}\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
        if is_well { "ok" } else { "fail" },
        served - doubted,
        u32::from(SLOTS) - served,
        view.places.len(),
        serving.count(),
        traffic.sent,
        traffic.received,
    );
    cx.out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// CLUSTER MYID, CLUSTER MYSHARDID
fn myid(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let view = View::of(cx);
    match view.place(view.me) {
        Some(me) => cx.out.bulk(me.name.as_bytes()),
        None => cx.out.bulk(name_of(view.me).as_bytes()),
    }
    Ok(())
}

/// CLUSTER NODES
fn nodes(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    admit_to_map(cx)?;
    let (view, only_primary) = shard::shown(cx);
    let mut text = String::new();
    for place in &view.places {
        let own = view.served_by(place.id);
        let myself = if place.id == view.me { "myself," } else { "" };
        let (fail, link) = place.health();
        let (name, address) = (&place.name, place.listed_address());
        let epoch = own.iter().map(|(_, _, epoch)| *epoch).max().unwrap_or(0);
        let (role, of) = match only_primary {
            Some(primary) if primary != place.id => ("slave", name_of(primary)),
            _ => ("master", "-".to_string()),
        };
        text += &format!("{name} {address} {myself}{role}{fail} {of} 0 0 {epoch} {link}");
        own.iter().for_each(|(first, last, _)| text += &format!(" {first}-{last}"));
        text.push('\n');
    }
    cx.out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// CLUSTER SLOTS. Clients that use this command expect a node to be either a primary or a replica, never
/// both, so it lists replicas only if there is one primary.
fn slots(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    admit_to_map(cx)?;
    let (view, only_primary) = shard::shown(cx);
    let preferred = Preferred::of(&cx.state.config);
    let mut served: Vec<(u16, u16, &Place)> = Vec::new();
    for range in &view.ranges {
        let Some(place) = range.holders.first().and_then(|id| view.place(*id)) else { continue };
        match served.last_mut() {
            Some((_, last, before)) if *last + 1 == range.first && before.id == place.id => {
                *last = range.last
            }
            _ => served.push((range.first, range.last, place)),
        }
    }
    let replicas: Vec<&Place> = match only_primary {
        Some(_) => view.ranges[0].holders[1..].iter().filter_map(|id| view.place(*id)).collect(),
        None => Vec::new(),
    };
    cx.out.array(served.len());
    for (first, last, place) in served {
        cx.out.array(3 + replicas.len());
        cx.out.int(first.into());
        cx.out.int(last.into());
        write_slots_node(cx.out, place, preferred);
        for replica in &replicas {
            write_slots_node(cx.out, replica, preferred);
        }
    }
    Ok(())
}

/// Writes a node of CLUSTER SLOTS: its endpoint, port and name, and the addresses that are not its endpoint.
fn write_slots_node(out: &mut Output, place: &Place, preferred: Preferred) {
    out.array(4);
    match preferred {
        Preferred::Unknown => out.null(),
        _ => out.bulk(preferred.endpoint(&place.host, place.hostname.as_deref()).as_bytes()),
    }
    out.int(place.port);
    out.bulk(place.name.as_bytes());
    let ip = (preferred != Preferred::Ip).then_some(("ip", &place.host));
    let hostname = place.hostname.as_ref().filter(|_| preferred != Preferred::Hostname);
    let others = ip.into_iter().chain(hostname.map(|name| ("hostname", name)));
    out.map(others.clone().count());
    for (field, value) in others {
        out.bulk(field.as_bytes());
        out.bulk(value.as_bytes());
    }
}

/// CLUSTER SHARDS
fn shards(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    admit_to_map(cx)?;
    let (view, only_primary) = shard::shown(cx);
    write_shards(cx, &view, only_primary.is_none());
    Ok(())
}

/// CLUSTER PARTITIONS
fn partitions(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let view = View::of(cx);
    write_shards(cx, &view, true);
    Ok(())
}

/// Writes the shards of `view`. With `has_idle`, each node that holds nothing is one too.
fn write_shards(cx: &mut Cx, view: &View, has_idle: bool) {
    let preferred = Preferred::of(&cx.state.config);
    let mut shards: Vec<(&[NodeId], Vec<&Range>)> = Vec::new();
    for range in &view.ranges {
        match shards.iter_mut().find(|(holders, _)| *holders == range.holders) {
            Some((_, ranges)) => ranges.push(range),
            None => shards.push((&range.holders, vec![range])),
        }
    }
    let idle = view.places.iter().filter(|place| !view.ranges.iter().any(|r| r.holders.contains(&place.id)));
    if has_idle {
        shards.extend(idle.map(|place| (std::slice::from_ref(&place.id), Vec::new())));
    }
    let out = &mut *cx.out;
    out.array(shards.len());
    for (holders, ranges) in shards {
        out.map(2);
        out.bulk(b"slots");
        out.array(2 * ranges.len());
        for range in ranges {
            out.int(range.first.into());
            out.int(range.last.into());
        }
        out.bulk(b"nodes");
        let places: Vec<&Place> = holders.iter().filter_map(|id| view.place(*id)).collect();
        out.array(places.len());
        for (at, place) in places.into_iter().enumerate() {
            // If the client connected over TLS, both ports are the same and only one is listed.
            let ports = [("port", place.port), ("tls-port", place.tls_port)];
            let ports = &ports[usize::from(place.port == place.tls_port)..];
            let ports = ports.iter().filter(|(_, port)| *port != 0);
            let hostname = place.hostname.as_deref();
            out.map(6 + usize::from(hostname.is_some()) + ports.clone().count());
            let role = if at == 0 { "master" } else { "replica" };
            let health = if place.is_up && !place.is_doubted { "online" } else { "failed" };
            let texts: [(&str, &str); 3] = [
                ("id", &place.name),
                ("ip", &place.host),
                ("endpoint", preferred.endpoint(&place.host, hostname)),
            ];
            let texts = texts.into_iter().chain(hostname.map(|name| ("hostname", name)));
            for (name, value) in texts.chain([("role", role), ("health", health)]) {
                out.bulk(name.as_bytes());
                out.bulk(value.as_bytes());
            }
            for (name, port) in ports {
                out.bulk(name.as_bytes());
                out.int(*port);
            }
            out.bulk(b"replication-offset");
            out.int(0);
        }
    }
}

/// CLUSTER LINKS: lists the replication streams to other nodes.
fn links(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let (followers, cluster) = (replication::followers(cx), &cx.state.cluster);
    cx.out.array(followers.len());
    for Follower { node, stream, .. } in followers {
        // The number of a replication stream is its creation time.
        let age_ms = cluster.now_ns().saturating_sub(stream.number) / 1_000_000;
        let unsent = stream.sum_over_lanes(|lane| lane.unsent_bytes() as u64) as i64;
        cx.out.map(6);
        for (name, value) in [("direction", "to"), ("node", &name_of(node))] {
            cx.out.bulk(name.as_bytes());
            cx.out.bulk(value.as_bytes());
        }
        cx.out.bulk(b"create-time");
        cx.out.int(cx.clock.unix_ms - age_ms as i64);
        cx.out.bulk(b"events");
        cx.out.bulk(if unsent > 0 { b"rw" } else { b"r" });
        for name in ["send-buffer-allocated", "send-buffer-used"] {
            cx.out.bulk(name.as_bytes());
            cx.out.int(unsent);
        }
    }
    Ok(())
}

/// CLUSTER REPLICAS node-id
fn replicas(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (view, _) = shard::shown(cx);
    let Some(primary) = view.places.iter().find(|place| place.name.as_bytes() == &args[2]) else {
        let name = String::from_utf8_lossy(&args[2]);
        return Err(CmdError::with(format!("ERR Unknown node {name}")));
    };
    let of = |range: &&Range| range.holders.first() == Some(&primary.id);
    let holders = || view.ranges.iter().filter(of).flat_map(|range| &range.holders[1..]);
    let hint_holders: Vec<&Place> =
        view.places.iter().filter(|place| holders().any(|id| *id == place.id)).collect();
    cx.out.array(hint_holders.len());
    for place in hint_holders {
        let (name, address) = (&place.name, place.listed_address());
        let myself = if place.id == view.me { "myself," } else { "" };
        let (fail, link) = place.health();
        let of = &primary.name;
        let line = format!("{name} {address} {myself}slave{fail} {of} 0 0 0 {link}");
        cx.out.bulk(line.as_bytes());
    }
    Ok(())
}

/// CLUSTER KEYSLOT key
fn keyslot(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.int(slot(&args[2]).into());
    Ok(())
}

/// CLUSTER COUNT-FAILURE-REPORTS node-id. Always 0: failures are detected by a single node, the leader.
fn count_failure_reports(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let view = View::of(cx);
    if !view.places.iter().any(|place| place.name.as_bytes() == &args[2]) {
        let name = String::from_utf8_lossy(&args[2]);
        return Err(CmdError::with(format!("ERR Unknown node {name}")));
    }
    cx.out.int(0);
    Ok(())
}

/// CLUSTER SAVECONFIG. Does nothing: changes of the cluster take effect only after they are on disk.
fn saveconfig(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.ok();
    Ok(())
}

/// CLUSTER GETSLOTMIGRATIONS. Always empty: only whole partitions are moved; CLUSTER STATUS shows them.
fn getslotmigrations(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.array(0);
    Ok(())
}

/// CLUSTER ADDSLOTS slot [slot ...], CLUSTER ADDSLOTSRANGE start-slot end-slot [start-slot end-slot ...]
///
/// A node on its own serves all slots already; in a cluster, the nodes agree on who serves which.
fn addslots(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    for slot in args.from(2) {
        slots::parse_slot(slot)?;
    }
    if cx.state.cluster.is_on() {
        return unsupported(cx, args);
    }
    cx.out.ok();
    Ok(())
}

/// Rejects a subcommand for manual cluster management, which Shoal does automatically.
fn unsupported(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let name = cx.command.name.replace('|', " ").to_ascii_uppercase();
    Err(CmdError::with(format!(
        "ERR {name} is not supported: nodes join by --join, and slots are placed by CLUSTER MOVE and CLUSTER FAILOVER"
    )))
}

/// CLUSTER HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    reply_help(
        cx.out,
        "CLUSTER",
        &[
            "COPIES <count>",
            "    Have <count> nodes hold each partition, the one that serves it included.",
            "COUNT-FAILURE-REPORTS <node-id>",
            "    Return 0: who is down is judged by one node.",
            "COUNTKEYSINSLOT <slot>",
            "    Return the number of keys in <slot>.",
            "DRAIN <node> [DRYRUN|CANCEL]",
            "    Empty <node>, or tell what that would move, or take it back.",
            "EACH <command> [<arg> ...]",
            "    Return the reply of each node to INFO, CLIENT LIST, SLOWLOG and the like. See also MONITOR EACH.",
            "FAILOVER [FORCE|TAKEOVER]",
            "    Have this node take over what it keeps copies of, until REBALANCE.",
            "FORGET <node> [FORCE]",
            "    Take <node>, which is down for good, out of the cluster; with FORCE what only it had begins anew, empty or from an older copy.",
            "GETKEYSINSLOT <slot> <count>",
            "    Return key names stored by current node in a slot.",
            "GETSLOTMIGRATIONS",
            "    Return nothing: STATUS tells what moves.",
            "INFO",
            "    Return information about the cluster.",
            "KEYSLOT <key>",
            "    Return the hash slot for <key>.",
            "LINKS",
            "    Return information about all network links between this node and its peers.",
            "MEET <ip> <port> [<bus-port>]",
            "    Bring this node and that one into one cluster. One of them must be empty and alone.",
            "MOVE <first>-<last> <node> [DRYRUN]",
            "    Have <node> serve these slots until REBALANCE, or tell what that would move.",
            "MYID",
            "    Return the node id.",
            "MYSHARDID",
            "    Return the node's shard id.",
            "NODES",
            "    Return cluster configuration seen by node. Output format:",
            "    <id> <ip:port@bus-port[,hostname]> <flags> <primary> <pings> <pongs> <epoch> <link> <slot> ...",
            "PARTITIONS",
            "    Return which nodes hold which slots, like SHARDS, whatever map clients are shown.",
            "REBALANCE [DRYRUN]",
            "    Spread evenly what was placed by MOVE and FAILOVER, or tell what that would move.",
            "RECOVER FORCE",
            "    Go on with the nodes that can be reached, when most voters are gone for good. What only the others had is lost.",
            "REGION ADD <db> <prefix> | DEL <db> <prefix> | LIST",
            "    Keep the keys with <prefix> in one partition, spread them again, or describe all such regions.",
            "REPLICAS <node-id>",
            "    Return <node-id> replicas.",
            "SAVECONFIG",
            "    Accepted; what nodes agree on is saved at once.",
            "SLAVES <node-id>",
            "    Like REPLICAS.",
            "SLOT-STATS SLOTSRANGE <start-slot> <end-slot>",
            "SLOT-STATS ORDERBY key-count [LIMIT <limit>] [ASC|DESC]",
            "    Return how many keys the slots served by this node have.",
            "SLOTS",
            "    Return information about slots range mappings. Each range is made of:",
            "    start, end, and the IP address, port and id of the node that serves it",
            "SHARDS",
            "    Return information about slot range mappings and the nodes associated with them.",
            "STATUS",
            "    Return the nodes and what they hold, for people to read.",
        ],
    );
    Ok(())
}
