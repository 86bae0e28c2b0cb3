//! CLUSTER STATUS: a human-readable summary of the cluster.
//!
//! The reply is based only on what this node knows. If most voters are unreachable, the information may be
//! outdated; the reply then says so first and adds what the node has observed since. It waits for no
//! partition, so it also comes while a script runs.

use super::catching_up::Wait;
use super::health::Health;
use super::verdict::Warnings;
use super::view::slots_text;
use crate::cluster::forgetting;
use crate::cluster::lease::bound_ms;
use crate::cluster::metadata::{Assignment, Member, Metadata, NodeId, Standing};
use crate::cluster::plan::Movement;
use crate::cluster::probation;
use crate::cluster::returning::{describe_wait, disk_timeout_s, patience_for_ns};
use crate::cluster::zones;
use crate::config::id;
use crate::engine::error::CmdError;
use crate::engine::table::command::Cx;
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::cluster::Cluster;
use crate::state::cluster::clocks;
use crate::state::cluster::contact::Failure;
use shoal_protocol::resp::Args;

/// CLUSTER STATUS
pub fn status(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let (cluster, now_s) = (&cx.state.cluster, cx.clock.unix_ms / 1000);
    let mut warnings = Warnings::default();
    if !cluster.is_on() {
        let mut text = "alone: no other node has joined this one; it serves all 256 partitions\n".to_string();
        incompatible(cluster, &mut warnings, &mut text);
        slow_script(cx.state, &mut text);
        text += &super::import::status(cx.state);
        super::load::describe_alone(cx, &mut text);
        super::disks::describe_alone(cx, now_s, &mut warnings, &mut text);
        super::verdict::append(cx.state, None, warnings, &mut text);
        cx.out.verbatim(*b"txt", text.as_bytes());
        return Ok(());
    }
    let health = Health::of(cluster);
    let (map, me, leader) = (&*health.map, cluster.me(), health.leader);
    let mut text = String::new();
    if map.is_founded() {
        let leader = leader.map_or_else(|| "nobody at present".to_string(), |leader| address(map, leader));
        text +=
            &format!("cluster {:016x}, version {} of its map, led by {leader}; ", map.cluster, map.version);
    }
    text += &format!("this is {} {me:016x}", if cluster.is_gateway() { "gateway" } else { "node" });
    if cluster.has_lease() {
        text += &format!(", whose lease lasts {} ms", cluster.lease_left_ms());
    }
    text.push('\n');
    let mut unreached = cluster.contact.unreached(cluster.now_ns());
    unreached.retain(|node, _| map.members.contains_key(node));
    troubles(cluster, map, &unreached, &mut text);
    incompatible(cluster, &mut warnings, &mut text);
    missing_disks(cx.state, map, &mut text);
    slow_script(cx.state, &mut text);
    if map.is_founded() {
        text.push('\n');
        members(cluster, &health, &mut text);
        voters(&health, &mut text);
        for risk in zones::risks(map, &health.voters.nodes) {
            warnings.write(&mut text, &format!("WARNING: {risk}"));
        }
        sick_nodes(cluster, map, &mut warnings, &mut text);
        lease_time(map, cx.state.config.int(id::CLUSTER_LEASE_TIME) as u64, &mut text);
        partitions(cx.state, &health, &mut text);
        if health.is_stalled {
            text += "left to do: unknown until a majority of the voters has a leader\n";
        } else {
            left(map, cluster.outlook.lock().left(&health.map, cluster.now_ns()), &mut text);
        }
        super::catching_up::describe(cx.state, &health, &mut text);
        hint_holders(map, &cx.state.hints.sizes(), &mut text);
        super::memory::describe(map, &mut warnings, &mut text);
        super::files::describe(cx.state, map, &mut warnings, &mut text);
        placed(map, &mut text);
        super::databases::describe(cx.state, map, &mut text);
        drained(&health, &mut text);
        gone(cx.state, &health, &mut text);
        text += &super::import::status(cx.state);
        super::load::describe(cx.state, &health, &mut text);
        super::disks::describe(cx.state, &health, now_s, &mut warnings, &mut text);
        super::gateways::describe(cluster, &mut text);
    }
    super::verdict::append(cx.state, Some(&health), warnings, &mut text);
    cx.out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// Lists the reasons why this node does not serve, the nodes it cannot reach, and possible remedies.
fn troubles(cluster: &Cluster, map: &Metadata, unreached: &VecMap<NodeId, Failure>, text: &mut String) {
    let since = |ns: u64| format!("{:.1} s", cluster.now_ns().saturating_sub(ns) as f64 / 1e9);
    if let Some(search) = cluster.contact.search() {
        *text += &format!(
            "\nWAITING TO BE LET IN for {}: it serves nothing until then. It asks {}\nthe last answer: {}\n",
            since(search.since_ns),
            if search.asks.is_empty() { "nobody: it knows no other member" } else { &search.asks },
            if search.why.is_empty() { "none yet" } else { &search.why },
        );
    } else if let Some(ms) = cluster.unleased_ms() {
        *text += &format!(
            "\nNO LEASE for {:.1} s: this node serves nothing, as it cannot reach a leader with a quorum ({}).\n\
             It goes on by itself once most of them can be reached: start those again that ended, with the same dir. If most are gone for good, \
             CLUSTER RECOVER FORCE goes on with the nodes that are left. \
             The table shows the last map that this node knows.\n",
            ms as f64 / 1e3,
            cluster.contact.refusal(),
        );
    }
    for (node, failure) in unreached {
        *text += &format!(
            "not reached: node {}, for {}: {}\n",
            map.name(*node),
            since(failure.since_ns),
            failure.why
        );
    }
    for node in cluster.contact.relayed(cluster.now_ns()).into_iter().filter(|node| map.is_up(*node)) {
        *text += &format!("reached only through another node: node {}\n", map.name(node));
    }
}

/// Says if a node is being refused for its version. It may be no member, and then no other line names it.
fn incompatible(cluster: &Cluster, warnings: &mut Warnings, text: &mut String) {
    if let Some((from, why)) = cluster.contact.incompatible(cluster.now_ns()) {
        warnings.write(text, &format!("REFUSED: a node at {from}: {why}"));
    }
}

/// Says if a script keeps this node from serving.
fn slow_script(state: &State, text: &mut String) {
    if state.scripts.is_busy() {
        *text += "a script has exceeded busy-reply-threshold: this node refuses most requests until it ends or is killed\n";
    }
}

/// Lists the nodes that partitions wait for, as their disks may have the freshest copies.
fn missing_disks(state: &State, map: &Metadata, text: &mut String) {
    let own = state.cluster.missing_disks.lock();
    own.iter().for_each(|line| *text += &format!("WAITING FOR A DISK: {line}\n"));
    for node in map.members.keys().filter(|node| !map.is_up(**node)) {
        let held = count(map, |assignment| assignment.in_sync.contains(node));
        if held > 0 && disk_timeout_s(map, *node).is_some() {
            *text += &format!(
                "node {} is down with in-sync copies of {held} partitions on its disk. Those that no running node has \
                 wait for it {}, or until CLUSTER FORGET {node:016x} FORCE\n",
                map.name(*node),
                describe_wait(patience_for_ns(map, *node, true, state.absence_timeout_s()))
            );
        }
    }
}

fn address(map: &Metadata, node: NodeId) -> String {
    map.members.get(&node).map_or_else(|| format!("{node:016x}"), Member::address)
}

fn count(map: &Metadata, counts: impl Fn(&Assignment) -> bool) -> usize {
    map.partitions.iter().filter(|assignment| counts(assignment)).count()
}

/// Writes a line per member. The number of unacknowledged records is known only for replicas of this node.
fn members(cluster: &Cluster, health: &Health, text: &mut String) {
    let (map, doubted) = (&*health.map, cluster.doubted());
    *text += "node              address                memcached  zone        standing   serves  copies  joining  unacknowledged records\n";
    for member in map.members.values() {
        let standing = match member.standing {
            Standing::Down => "DOWN",
            Standing::Up if doubted.contains(&member.id) => "unreached",
            Standing::Up if map.is_draining(member.id) => "draining",
            Standing::Up if probation::is_on(map, member.id) => "probation",
            Standing::Up if member.witness => "witness",
            Standing::Up => "up",
        };
        *text += &format!(
            "{:016x}  {:<21}  {:<9}  {:<10}  {:<9}  {:>6}  {:>6}  {:>7}  {}\n",
            member.id,
            member.address(),
            if member.memcached_port == 0 { "-".to_string() } else { member.memcached_port.to_string() },
            if member.zone.is_empty() { "-" } else { &member.zone },
            standing,
            count(map, |a| health.server(a) == Some(member.id)),
            count(map, |a| a.replicas().contains(&member.id)),
            count(map, |a| a.joining.contains(&member.id)),
            cluster.unacknowledged_by(member.id).map_or_else(|| "-".to_string(), |count| count.to_string()),
        );
    }
}

fn voters(health: &Health, text: &mut String) {
    let (map, voters) = (&*health.map, &health.voters.nodes);
    let names: Vec<String> = voters.iter().map(|node| address(map, *node)).collect();
    *text += &match &names[..] {
        [] => return,
        [only] if map.members.len() == 2 => format!(
            "with two nodes, only {only} votes: if it dies, the other one serves nothing until it is back. \
             A third node, or one with `witness yes`, prevents that\n"
        ),
        _ => format!(
            "voters: {}; {} up, {} needed\n",
            names.join(", "),
            voters.iter().filter(|node| health.is_up(**node)).count(),
            voters.len() / 2 + 1
        ),
    };
}

/// Warns of members that are on probation or busy, or whose clocks are wrong.
fn sick_nodes(cluster: &Cluster, map: &Metadata, warnings: &mut Warnings, text: &mut String) {
    for (node, record) in probation::current(map) {
        warnings.write(text, &format!("WARNING: {}", record.warning(&map.name(node))));
    }
    for node in map.members.keys().filter(|node| cluster.is_busy(**node, cluster.now_ns())) {
        *text += &format!("busy: a worker of node {} is held up, or has just been\n", map.name(*node));
    }
    for (node, offset_ms) in cluster.clocks.wrong() {
        warnings.write(text, &format!("WARNING: {}", clocks::warning(&map.name(node), offset_ms)));
    }
}

/// Writes the length of leases, if it is not the configured one.
fn lease_time(map: &Metadata, configured_ms: u64, text: &mut String) {
    let agreed_ms = bound_ms(map);
    if agreed_ms != configured_ms {
        let condition = if agreed_ms < configured_ms {
            "the voters have agreed on it"
        } else {
            "the longer ones have ended"
        };
        *text += &format!(
            "leases last {agreed_ms} ms: cluster-lease-time {configured_ms} applies once {condition}\n"
        );
    }
}

fn partitions(state: &State, health: &Health, text: &mut String) {
    let map = &*health.map;
    let serving_nodes = map.serving_nodes().filter(|node| health.is_up(*node)).count();
    *text += &format!(
        "\npartitions: 256, of {} copies each ({} possible now); {} with fewer, {} moving or being copied, \
         {} that nobody serves\n",
        map.copies,
        map.copies.min(serving_nodes.max(1)),
        health.degraded(),
        map.moving(),
        health.unserved(),
    );
    if health.is_stalled {
        *text +=
            "no key is served through this node; if it is cut off, a majority elsewhere may serve them all\n";
    }
    if map.copies > serving_nodes {
        *text += &format!(
            "{} copies are wanted of each partition, but only {serving_nodes} of the nodes can hold any: {} are missing until more nodes join, or come back\n",
            map.copies,
            (map.copies - serving_nodes) * map.partitions.len(),
        );
    }
    let mut list = |what: &str, is: &dyn Fn(u8, &Assignment) -> bool| {
        let numbers: Vec<u8> =
            map.numbered().filter(|(number, a)| is(*number, a)).map(|(number, _)| number).collect();
        if !numbers.is_empty() {
            *text += &format!("{what}: slots {}\n", slots_text(numbers));
        }
    };
    list("degraded, with one copy left", &|number, a| {
        map.copies > 1 && a.in_sync.len() == 1 && !map.is_unserved(number)
    });
    list("not served yet, as they are being restored or wait for another node's copy", &|number, _| {
        health.waiting.contains(number)
    });
    let silent = || map.numbered().filter(|(number, _)| map.is_unserved(*number)).map(|(_, a)| &a.in_sync);
    for holders in silent().collect::<VecSet<_>>() {
        let names: Vec<String> = holders.iter().map(|node| map.name(*node)).collect();
        let what = format!("served by nobody, as all copies are at {}", names.join(" and "));
        list(&what, &|number, a| map.is_unserved(number) && a.in_sync == *holders);
    }
    let patience_ns = |node: &NodeId| patience_for_ns(map, *node, false, state.absence_timeout_s());
    if let Some(longest_ns) = silent().flatten().map(patience_ns).max() {
        *text += &format!(
            "they are served again once such a node is back, and wait for that {}; CLUSTER FORGET node FORCE has them \
             begin anew at once, empty or from older copies\n",
            describe_wait(longest_ns)
        );
    }
}

/// Writes the remaining work of the plan, for administrators who wait for a move, a drain or the recovery
/// from a lost node.
fn left(map: &Metadata, Movement { copies, hand_overs, drops }: Movement, text: &mut String) {
    let under_way: usize = map.partitions.iter().map(|assignment| assignment.joining.len()).sum();
    *text += &if copies + hand_overs + drops + under_way == 0 {
        "left to do: nothing\n".to_string()
    } else {
        format!(
            "left to do: {copies} copies to make, {under_way} of them under way; {hand_overs} partitions to hand over; \
             {drops} copies to give up\n"
        )
    };
}

/// Writes how many nodes can keep what a silent replica lacks, and how much this node keeps at present.
fn hint_holders(map: &Metadata, sizes: &VecMap<NodeId, usize>, text: &mut String) {
    *text += &format!(
        "hint holders: {} (nodes that keep writes for a replica while it does not answer)",
        map.keepers.len()
    );
    for (node, bytes) in sizes {
        *text += &format!("; this node keeps {bytes} bytes from {}", address(map, *node));
    }
    text.push('\n');
}

fn placed(map: &Metadata, text: &mut String) {
    if map.pins.is_empty() {
        return;
    }
    let there = map.pins.iter().filter(|(number, node)| map.primary(**number) == Some(**node)).count();
    *text += &format!("placed by hand: {} partitions, {there} of them there by now\n", map.pins.len());
}

/// Lists nodes that are down and hold no data any more, because other nodes have taken over. They may return
/// but are not needed.
fn gone(state: &State, health: &Health, text: &mut String) {
    let forget_s = state.config.int(id::CLUSTER_FORGET_TIMEOUT);
    let map = &*health.map;
    let is_gone = |member: &&Member| {
        member.standing == Standing::Down
            && count(map, |a| a.involves(member.id)) == 0
            && Wait::of(state, health, member.id).is_none()
    };
    for member in map.members.values().filter(is_gone) {
        let again = |other: &&Member| {
            other.id != member.id && (&other.host, other.port) == (&member.host, member.port)
        };
        let successor = map.members.values().find(again).map_or_else(String::new, |other| {
            format!(", and {:016x} is at its address, as a node is that comes back without its dir", other.id)
        });
        *text += &format!(
            "down: node {} holds nothing any more{successor}; if it does not come back, start a replacement first, then: CLUSTER FORGET {:016x}\n",
            member.name(),
            member.id
        );
        match forgetting::obstacle(map, &health.voters, member.id) {
            _ if forget_s == 0 => {}
            Some(why) => *text += &format!("it is not forgotten by itself yet, as {why}\n"),
            None => *text += &format!("it is forgotten by itself once it has been down for {forget_s} s\n"),
        }
    }
}

fn drained(health: &Health, text: &mut String) {
    let map = &*health.map;
    for member in map.members.values().filter(|member| map.is_draining(member.id)) {
        let serves = count(map, |a| a.primary() == Some(member.id));
        let holds = count(map, |a| a.involves(member.id)) - serves;
        let address = address(map, member.id);
        *text += &if serves + holds == 0 && health.needs_vote_of(member.id) {
            format!("draining: {address} holds nothing any more, but the others still need its vote\n")
        } else if serves + holds == 0 {
            format!("drained: {address} holds nothing any more and may be stopped\n")
        } else {
            format!(
                "draining: {address} has {serves} partitions to hand over and {holds} copies to give up\n"
            )
        };
    }
}
