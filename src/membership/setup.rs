//! What a node does before it contacts the cluster: finds out whose its directory is, and opens the cluster port.

use super::directory;
use crate::cluster::consensus::{self, Owner};
use crate::cluster::gateways;
use crate::cluster::metadata::{Member, NodeId};
use crate::command::server::shared_settings;
use crate::config::{Config, id};
use crate::error::Error;
use crate::persistence::start;
use crate::server::listeners::{self, Unavailable};
use crate::state::State;
use crate::state::cluster::awaited::new_incarnation;
use std::path::PathBuf;

/// What a node knows about itself before it contacts the cluster.
pub(crate) struct Setup {
    pub(super) listeners: Vec<std::net::TcpListener>,
    /// The port that other nodes are told to connect to.
    pub(super) port: u16,
    pub(super) join: Vec<String>,
    pub(super) dir: PathBuf,
    pub(super) owner: Option<Owner>,
    /// The members that its stored metadata names.
    pub(super) members: Vec<Member>,
    pub(super) node: NodeId,
    /// Tells this process from the node's earlier ones.
    pub(super) incarnation: u64,
}

impl Setup {
    /// The cluster of which the node is a member, as its directory says.
    pub(crate) fn cluster(&self) -> Option<u64> {
        self.owner.map(|owner| owner.cluster)
    }

    /// Whether the node may be a founder that has lost its `dir`, and has to listen for its cluster before it serves: see `wiped.rs`.
    pub(crate) fn may_be_wiped(&self, state: &State) -> bool {
        !state.cluster.is_on() && !self.listeners.is_empty() && !start::has_files(&state.config)
    }
}

/// The port for other nodes, if the node does not start without it.
fn needed_port(config: &Config, is_member: bool) -> Result<Option<u16>, Error> {
    let is_needed = config.int(id::CLUSTER_PORT) != 0 || !config.text(id::JOIN).is_empty() || is_member;
    let port = || config.cluster_port().ok_or_else(|| Error::Conflict(crate::config::NO_CLUSTER_PORT.into()));
    is_needed.then(port).transpose()
}

/// Checks that a member could read and write its file. Returns the node's cluster, and the port that [`set_up`] needs.
pub(crate) fn probe(config: &Config) -> Result<(Option<u64>, Option<u16>), Error> {
    if config.flag(id::GATEWAY) {
        return Ok((None, None));
    }
    let path = consensus::file_in(&PathBuf::from(&*config.text(id::DIR)));
    if path.exists() || !config.text(id::JOIN).is_empty() {
        crate::persistence::file::probe_writing(&path)
            .map_err(|source| Error::Write { path: path.clone(), source })?;
    }
    let cluster = directory::probe(config, &path)?;
    Ok((cluster, needed_port(config, cluster.is_some())?))
}

/// Opens the ports for other nodes, as far as `config` asks for them.
pub(crate) fn set_up(state: &State) -> Result<Setup, Error> {
    let config = &state.config;
    let dir = PathBuf::from(&*config.text(id::DIR));
    let join: Vec<String> = config.text(id::JOIN).split_whitespace().map(String::from).collect();
    if config.flag(id::GATEWAY) {
        return Ok(set_up_gateway(state, join, dir));
    }
    let (owner, stored) = directory::open(config, &dir)?.unzip();
    let stored = stored.unwrap_or_default();
    let is_wanted = needed_port(config, owner.is_some())?.is_some();
    let port = config.cluster_port();
    let listeners = match port.map(|port| listeners::open_all(config, id::CLUSTER_PORT, port, 1, &[])) {
        Some(Ok((_, mut sockets))) => sockets.pop().unwrap_or_default(),
        Some(Err(unavailable)) if is_wanted => return Err(unavailable.into()),
        // Without the port other nodes cannot join this one, which may be intended.
        Some(Err(Unavailable { directive, address, source })) => {
            tracing::warn!(
                "no other node can join this one: {directive}: cannot listen on {address}: {source}"
            );
            Vec::new()
        }
        None => Vec::new(),
    };
    let port = match config.int(id::CLUSTER_ANNOUNCE_BUS_PORT) {
        0 => listeners.first().and_then(|l| l.local_addr().ok()).map_or(0, |addr| addr.port()),
        announced => announced as u16,
    };
    state.cluster.announce_port(port);
    state.cluster.note_lease_time(config.int(id::CLUSTER_LEASE_TIME) as u64);
    let node = owner.map_or_else(gateways::new_member_id, |owner| owner.node);
    // A node that is alone may join a cluster later, and keeps its clients then.
    state.clients.number_for(node);
    if owner.is_some() || !join.is_empty() {
        match owner {
            Some(owner) => tracing::info!(
                "This node is a member of cluster {:016x}, as {} says, and joins no other while that file is there. It serves \
                 requests once it hears of enough members",
                owner.cluster,
                consensus::file_in(&dir).display()
            ),
            None => tracing::info!(
                "This node serves requests once it has joined a cluster by {}",
                join.join(" or ")
            ),
        }
        if let Some(path) = config.path(id::DBFILENAME).filter(|path| owner.is_none() && path.exists()) {
            tracing::warn!(
                "The keys of {} are dropped if this node joins a cluster that exists, or new nodes with a later backup. \
                 If the cluster needs them then, use `shoal restore`",
                path.display()
            );
        }
        // This precedes the first client, which must not find a node that serves as if it were alone.
        state.await_cluster(node);
    }
    let members = stored.members.values().cloned().collect();
    if stored.is_founded() {
        shared_settings::adopt_stored(state, stored.settings);
    }
    Ok(Setup { listeners, port, join, dir, owner, members, node, incarnation: new_incarnation() })
}

/// A gateway opens no port for other nodes and has no file, so each of its processes has a new name.
fn set_up_gateway(state: &State, join: Vec<String>, dir: PathBuf) -> Setup {
    let node = gateways::new_gateway_id();
    tracing::info!("This gateway serves requests once it has reached a cluster by {}", join.join(" or "));
    super::gateway::prepare(state, node);
    let (listeners, members) = Default::default();
    Setup { listeners, port: 0, join, dir, owner: None, members, node, incarnation: new_incarnation() }
}
