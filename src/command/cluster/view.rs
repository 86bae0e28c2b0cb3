//! The cluster as reported to clients: its nodes with their client addresses, and the nodes that hold each
//! slot.

use crate::cluster::metadata::{Member, Metadata, NodeId, Standing};
use crate::config::id;
use crate::engine::error::CmdError;
use crate::engine::place::redirect;
use crate::engine::table::command::Cx;
use crate::ordered::VecSet;
use crate::state::clients::client_flag;
use crate::state::cluster::announced::{Addresses, Approach, Preferred};
use crate::state::keyspace::partition::{SLOTS, SLOTS_PER_PARTITION};
use crate::text::address::Address;

/// A node as clients see it.
#[derive(Clone)]
pub struct Place {
    /// The node id in the metadata; 0 for a standalone node.
    pub(crate) id: NodeId,
    /// The node name: 40 hexadecimal digits.
    pub(crate) name: String,
    /// The host for clients.
    pub(crate) host: String,
    /// The name that it announces beside that.
    pub(crate) hostname: Option<String>,
    /// The port for RESP; the TLS port if the client connected over TLS.
    pub(crate) port: i64,
    /// The port for RESP over TLS; 0 for none.
    pub(crate) tls_port: i64,
    /// The port for other nodes.
    pub(crate) bus: i64,
    /// Whether the node is considered up.
    pub(crate) is_up: bool,
    /// Whether the node is unreachable, but the cluster cannot agree on that.
    pub(crate) is_doubted: bool,
}

impl Place {
    /// Its address in a line of CLUSTER NODES.
    pub(super) fn listed_address(&self) -> String {
        let hostname = self.hostname.as_ref().map(|name| format!(",{name}")).unwrap_or_default();
        format!("{}:{}@{}{hostname}", self.host, self.port, self.bus)
    }

    /// The failure flag and the link state for CLUSTER NODES.
    pub(crate) fn health(&self) -> (&'static str, &'static str) {
        match (self.is_up, self.is_doubted) {
            (false, _) => (",fail", "disconnected"),
            (true, true) => (",fail?", "disconnected"),
            (true, false) => ("", "connected"),
        }
    }
}

/// Consecutive slots held by the same nodes.
#[derive(Clone)]
pub struct Range {
    /// The first slot.
    pub(crate) first: u16,
    /// The last slot, inclusive.
    pub(crate) last: u16,
    /// The highest epoch of the partitions.
    pub(crate) epoch: u64,
    /// The nodes with complete copies, the one to ask first.
    pub(crate) holders: Vec<NodeId>,
}

/// A snapshot of the cluster.
pub(crate) struct View {
    /// The node that runs the command.
    pub(crate) me: NodeId,
    /// All nodes.
    pub(crate) places: Vec<Place>,
    /// All slots.
    pub(crate) ranges: Vec<Range>,
    /// Whether this node currently serves requests. Without contact to a leader it does not, whatever the map
    /// says.
    pub(crate) is_leased: bool,
}

impl View {
    /// The client address of the node that runs the command.
    pub(super) fn own_address(&self) -> String {
        self.place(self.me).map(|me| format!("{}:{}", me.host, me.port)).unwrap_or_default()
    }

    /// The cluster as known to the node that runs the command, with the addresses that are announced for its client.
    pub(crate) fn of(cx: &Cx) -> View {
        let (mut view, map) = (View::with_usual_addresses(cx), cx.state.cluster.map());
        let addresses = Addresses { state: cx.state, map: &map, approach: Approach::of(&cx.client.shared) };
        for place in &mut view.places {
            let (port, tls_port) = addresses.ports(place.id, place.port as u16, place.tls_port as u16);
            (place.port, place.tls_port) = (port.into(), tls_port.into());
            (place.host, place.hostname) =
                (addresses.ip(place.id, &place.host), addresses.hostname(place.id));
        }
        view
    }

    /// The same for a client of Sentinel, which is told one host for each node: its name, if names are preferred.
    pub(super) fn for_sentinel(cx: &Cx) -> View {
        let (mut view, preferred) = (View::of(cx), Preferred::of(&cx.state.config));
        for place in &mut view.places {
            place.host = preferred.host(std::mem::take(&mut place.host), place.hostname.take());
        }
        // All sentinels must give one address for this node, whichever of its addresses the client has used.
        let map = cx.state.cluster.map();
        if map.members.len() > 1
            && let Some(member) = map.members.get(&view.me)
            && let Some(place) = view.places.iter_mut().find(|place| place.id == member.id)
        {
            let addresses =
                Addresses { state: cx.state, map: &map, approach: Approach::of(&cx.client.shared) };
            let (host, port) = addresses.of(member);
            place.host = host;
            place.port = port.into();
        }
        view
    }

    fn with_usual_addresses(cx: &Cx) -> View {
        let (host, port) = own_address(cx);
        let cluster = &cx.state.cluster;
        let (map, me, is_leased) = (cluster.map(), cluster.me(), cluster.has_lease());
        // The node is standalone, has not joined its cluster yet, or is a gateway. Clients of that must not go round it.
        if !map.members.contains_key(&me) {
            let place = Place {
                id: me,
                name: if me == 0 { cx.state.run_id.clone() } else { name_of(me) },
                host,
                hostname: None,
                port,
                tls_port: cx.state.config.int(id::TLS_PORT),
                bus: cluster.port().into(),
                is_up: true,
                is_doubted: false,
            };
            let all = Range { first: 0, last: SLOTS - 1, epoch: 1, holders: vec![me] };
            let ranges = if cluster.is_on() && !cluster.is_gateway() { Vec::new() } else { vec![all] };
            // A gateway's clients have no other node to go to, so a short lapse of its lease is none of their business.
            let is_leased = if cluster.is_gateway() { !cx.state.is_cut_off() } else { is_leased };
            return View { me, places: vec![place], ranges, is_leased: is_leased || !cluster.is_on() };
        }
        let doubted = cluster.doubted();
        let by_tls = cx.client.shared.has_flag(client_flag::TLS);
        let place = |member: &Member| {
            let (host, port) = if member.id == me {
                (host.clone(), port)
            } else {
                (member.host.clone(), member.client_port(by_tls).into())
            };
            let is_up = member.standing != Standing::Down;
            Place {
                id: member.id,
                name: name_of(member.id),
                host,
                hostname: None,
                port,
                tls_port: member.tls_port.into(),
                bus: member.cluster_port.into(),
                is_up,
                is_doubted: doubted.contains(&member.id),
            }
        };
        View {
            me,
            places: map.members.values().map(place).collect(),
            ranges: ranges(&map, &cluster.lost()),
            is_leased,
        }
    }

    /// The node with this id.
    pub(crate) fn place(&self, id: NodeId) -> Option<&Place> {
        self.places.iter().find(|place| place.id == id)
    }

    /// The slots served by `node` in as few ranges as possible: first, last, epoch.
    pub(crate) fn served_by(&self, node: NodeId) -> Vec<(u16, u16, u64)> {
        let mut served: Vec<(u16, u16, u64)> = Vec::new();
        for range in self.ranges.iter().filter(|range| range.holders.first() == Some(&node)) {
            match served.last_mut() {
                Some((_, last, epoch)) if *last + 1 == range.first => {
                    (*last, *epoch) = (range.last, range.epoch.max(*epoch));
                }
                _ => served.push((range.first, range.last, range.epoch)),
            }
        }
        served
    }
}

/// The name of a cluster node: 40 hexadecimal digits.
pub(crate) fn name_of(id: NodeId) -> String {
    format!("{id:040x}")
}

/// Finds a member by name, with or without leading zeros, or by client address. A node that has lost its
/// `dir` returns with a new name at the same address. Of several members with the same address, one that is
/// up is preferred, or with `is_gone` one that is down.
pub(crate) fn find_one(map: &Metadata, name: &[u8], is_gone: bool) -> Result<NodeId, CmdError> {
    let text = String::from_utf8_lossy(name);
    let by_address = |member: &&Member| member.address() == text;
    let by_name = || match text.len() {
        16 | 40 => NodeId::from_str_radix(&text, 16).ok().filter(|id| map.members.contains_key(id)),
        _ => None,
    };
    let likely = |member: &&Member| (member.standing == Standing::Down) != is_gone;
    let found =
        by_name().or_else(|| map.members.values().filter(by_address).min_by_key(likely).map(|m| m.id));
    found.ok_or_else(|| CmdError::with(format!("ERR Unknown node {text}")))
}

/// The first and the last slot of a partition.
pub(crate) fn slots_of(partition: u8) -> (u16, u16) {
    let first = u16::from(partition) * SLOTS_PER_PARTITION;
    (first, first + SLOTS_PER_PARTITION - 1)
}

/// Formats slots in as few ranges as possible, for example `0-127 256-319`. The partitions must be in
/// ascending order.
pub(crate) fn slots_text(partitions: impl IntoIterator<Item = u8>) -> String {
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for (first, last) in partitions.into_iter().map(slots_of) {
        match ranges.last_mut() {
            Some((_, end)) if *end + 1 == first => *end = last,
            _ => ranges.push((first, last)),
        }
    }
    let texts: Vec<String> = ranges.iter().map(|(first, last)| format!("{first}-{last}")).collect();
    texts.join(" ")
}

fn ranges(map: &Metadata, lost: &VecSet<NodeId>) -> Vec<Range> {
    let mut all: Vec<Range> = Vec::new();
    for (number, assignment) in map.numbered() {
        let (first, last) = slots_of(number);
        let holders = redirect::to_ask(assignment, lost);
        match all.last_mut() {
            Some(range) if range.holders == holders => {
                range.last = last;
                range.epoch = range.epoch.max(assignment.epoch);
            }
            _ => all.push(Range { first, last, epoch: assignment.epoch, holders }),
        }
    }
    all
}

/// The address of this node for clients: the announced one, or the one used by this client.
fn own_address(cx: &Cx) -> (String, i64) {
    let config = &cx.state.config;
    let (host, port) = Address::split(&cx.client.shared.laddr).unwrap_or(("127.0.0.1", 0));
    let announced = config.text(id::CLUSTER_ANNOUNCE_IP);
    let host = if announced.is_empty() { host } else { &*announced };
    let is_tls = cx.client.shared.has_flag(client_flag::TLS);
    let announced = if is_tls { id::CLUSTER_ANNOUNCE_TLS_PORT } else { id::CLUSTER_ANNOUNCE_PORT };
    let port = match config.int(announced) {
        0 if [client_flag::SENTINEL, client_flag::CLUSTER_CLIENT, client_flag::EMBEDDED]
            .into_iter()
            .any(|flag| cx.client.shared.has_flag(flag)) =>
        {
            match config.int(id::PORT) {
                0 => config.int(id::TLS_PORT),
                port => port,
            }
        }
        0 if port == 0 => config.int(id::PORT),
        0 => port.into(),
        port => port,
    };
    (host.to_string(), port)
}
