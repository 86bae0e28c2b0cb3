//! A node in this process, with the defaults of `shoal local`. It may be a member of any cluster.

use super::Server;
use super::child::{Access, Seat};
use super::protocol::{Instruction, NodeStatus, Status};
use crate::cluster::consensus;
use crate::command::cluster::health::Health;
use crate::command::cluster::safety;
use crate::config::table::Id;
use crate::config::{Config, client_ports, id};
use crate::error::Error;
use crate::node::{Builder, Node};
use crate::state::State;
use crate::worker::defrag;
use std::sync::Arc;
use std::time::Duration;

/// Files that users name. Without `dir`, they mean those of the current directory.
const NAMED_FILES: [Id; 11] = [
    id::ACLFILE,
    id::LOGFILE,
    id::MEMCACHED_AUTH_FILE,
    id::MEMCACHED_UNIXSOCKET,
    id::TLS_CA_CERT_DIR,
    id::TLS_CA_CERT_FILE,
    id::TLS_CERT_FILE,
    id::TLS_CLIENT_CERT_FILE,
    id::TLS_CLIENT_KEY_FILE,
    id::TLS_KEY_FILE,
    id::UNIXSOCKET,
];
/// How long a node that has nothing to save may take to stop. A script or DEBUG SLEEP must not let it outlive its parent.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Lone {
    node: Node,
}

impl Lone {
    /// Without `access`, it takes a free port and makes up a password.
    pub(super) async fn start(mut config: Config, access: Option<Access>) -> Result<Lone, Error> {
        preset(&config);
        if let Some(vain) = config.set_in_vain() {
            tracing::warn!("directives that have no effect here: {vain}");
        }
        let (port, password) = match access {
            Some(Access { port, password }) => (port, password),
            None => (0, random_word()?),
        };
        // A real cluster has its own password, and is no place for DEBUG.
        if !crate::node::is_member(&config) {
            preset_private(&mut config, &password);
        }
        Lone::launch(config, port).await
    }

    /// Starts one of the members of `--nodes`.
    pub(super) async fn start_member(mut config: Config, seat: &Seat) -> Result<Lone, Error> {
        preset(&config);
        let main_port = main_port(&config).unwrap_or(id::PORT);
        if seat.index > 0 {
            // Only one process can have each port or socket, so they go to the first.
            for port in client_ports() {
                config.set(port.name(), "0")?;
            }
            config.set("unixsocket", "")?.set("memcached-unixsocket", "")?;
        }
        config.set(main_port.name(), &seat.access.port.to_string())?;
        config.set("cluster-port", &seat.cluster_port.to_string())?;
        config.set("dir", &seat.dir.to_string_lossy())?;
        config.preset(id::CLUSTER_SECRET, &seat.secret);
        // Machines that run tests are often too busy for the usual lease.
        config.preset(id::CLUSTER_LEASE_TIME, "2000");
        preset_private(&mut config, &seat.access.password);
        // New nodes that all name each other wait for seconds before one founds the cluster.
        if consensus::file_in(&seat.dir).exists() {
            config.set("join", &seat.members.join(" "))?;
        } else if seat.index > 0 {
            config.set("join", &seat.members[0])?;
        }
        Lone::launch(config, seat.access.port).await
    }

    /// `port` applies unless a directive names one; 0 is any free port.
    async fn launch(mut config: Config, port: u16) -> Result<Lone, Error> {
        // CONFIG REWRITE would put the random port and password into the user's file.
        config.forget_file();
        // Unless it is named, this port opens again whenever another directive is set.
        if !config.is_named(id::MEMCACHED_PORT) {
            config.set("memcached-port", "0")?;
        }
        let unset = main_port(&config).filter(|directive| config.int(*directive) == 0);
        let mut builder = Builder::of_server(config);
        if let Some(directive) = unset {
            builder = builder.port(directive, port);
        }
        let node = builder.start().await?;
        tokio::spawn(defrag::run(Arc::clone(node.state()), defrag::Role::Main));
        Ok(Lone { node })
    }
}

impl Server for Lone {
    fn status(&self) -> Status {
        let socket = self.node.state().config.path(id::UNIXSOCKET).map(|path| path.display().to_string());
        let url = self
            .node
            .url()
            .or_else(|| Some(format!("unix://{}{}", self.node.login_in_url(), socket.as_ref()?)));
        Status::new(vec![NodeStatus { url: url.unwrap_or_default(), pid: Some(std::process::id()) }], socket)
    }

    async fn obey(&mut self, order: Instruction) -> Result<(), Error> {
        let outcome = match order {
            Instruction::Advance { ms } => self.node.state().advance_time(ms).map_err(String::from),
            Instruction::Check { running } => check_settled(self.node.state(), running),
            Instruction::Kill(_) | Instruction::Stop(_) | Instruction::Start(_) => {
                Err("kill, stop and start need --nodes".into())
            }
        };
        outcome.map_err(Error::Failed)
    }

    async fn ended(&mut self) -> Result<(), Error> {
        self.node.stopped().await
    }

    async fn stop(self) -> Result<(), Error> {
        if self.node.state().config.is_named(id::DIR) {
            return self.node.shutdown().await;
        }
        tokio::time::timeout(STOP_TIMEOUT, self.node.shutdown()).await.unwrap_or(Ok(()))
    }
}

/// Replaces the defaults of a server by those of a guest on its machine.
pub(super) fn preset(config: &Config) {
    config.preset(id::BIND, "127.0.0.1");
    config.preset(id::WORKERS, "1");
    config.preset(id::SAVE, "");
    for port in client_ports() {
        config.preset(port, "0");
    }
    for file in NAMED_FILES {
        config.make_absolute(file);
    }
}

/// The defaults of a server that only its parent is to use.
fn preset_private(config: &mut Config, password: &str) {
    // `requirepass` has no effect then, and the default user may be open to all.
    if config.defines_default_user() {
        return;
    }
    config.preset(id::ENABLE_DEBUG_COMMAND, if config.is_named(id::BIND) { "local" } else { "yes" });
    let has_port = main_port(config).is_some()
        || client_ports().any(|port| config.int(port) != 0)
        || config.named_caches().iter().any(|cache| cache.ports().next().is_some());
    if has_port {
        config.preset(id::REQUIREPASS, password);
    } else if !config.is_named(id::REQUIREPASS) {
        // The permissions of a Unix socket protect it, but not a port that is opened later.
        config.preset(id::UNIXSOCKETPERM, if config.is_named(id::UNIXSOCKETGROUP) { "770" } else { "700" });
        config.distrusts_loopback = true;
    }
}

/// The directive of the port in the URL; `None` if that is to name a Unix socket. Call [`preset`] first.
pub(super) fn main_port(config: &Config) -> Option<Id> {
    if config.int(id::PORT) != 0 {
        Some(id::PORT)
    } else if config.int(id::TLS_PORT) != 0 || config.path(id::TLS_CERT_FILE).is_some() {
        Some(id::TLS_PORT)
    } else if config.is_named(id::PORT) && config.path(id::UNIXSOCKET).is_some() {
        None
    } else {
        Some(id::PORT)
    }
}

/// 128 random bits, for a password or a name that nobody can guess.
pub(super) fn random_word() -> Result<String, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::Failed(format!("cannot get random bytes: {error}")))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

/// Whether `running` members serve. If those are all, a test must also be able to kill one at once without losing keys.
fn check_settled(state: &State, running: usize) -> Result<(), String> {
    state.readiness().map_err(|why| why.to_string())?;
    let health = Health::of(&state.cluster);
    let map = &*health.map;
    let up = map.members.keys().filter(|node| health.is_up(**node)).count();
    if up < running {
        return Err(format!("only {up} members are up"));
    }
    if running < map.members.len() {
        return Ok(());
    }
    let left = state.cluster.outlook.lock().left(map, state.cluster.now_ns());
    let steps = left.copies + left.hand_overs + left.drops + health.unserved();
    if steps > 0 {
        return Err(format!("partitions are still moving (steps left: {steps})"));
    }
    let can_lose_a_node = running >= 3 && map.copies >= 2;
    if can_lose_a_node { safety::check(state) } else { Ok(()) }
}
