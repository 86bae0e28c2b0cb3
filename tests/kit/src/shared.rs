//! Three nodes that last for a whole test run, for the tests that break nothing.
//!
//! Forming a cluster takes longer than most tests on it. Each test is a process of its own, so `examples/with_cluster.rs`
//! owns the nodes, and names them in the environment. A test gets a database that no other test has used.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use crate::server::free_port;
use crate::{Server, resp};

/// Has a line for each node: its address, a space, and its directory.
const VARIABLE: &str = "SHOAL_TEST_CLUSTER";

/// One for each test that shares the cluster. Database 0 has the counter of those that are taken.
const DATABASES: i64 = 64;

/// The nodes, which end when this is dropped.
pub struct SharedCluster(Vec<Server>);

impl SharedCluster {
    /// Starts three nodes of the Shoal at `binary`. They have not settled yet.
    pub fn start(binary: &Path) -> io::Result<SharedCluster> {
        let mut nodes: Vec<Server> = Vec::new();
        for _ in 0..3 {
            let (port, databases) = (free_port()?.to_string(), DATABASES.to_string());
            let mut args = vec!["--workers", "2", "--cluster-port", &port, "--databases", &databases];
            // Other tests load the machine meanwhile, and a failover would move keys that a test has chosen.
            args.extend(["--cluster-lease-time", "5000"]);
            let seed = nodes.first().map(|seed| seed.resp_addr().to_string());
            if let Some(seed) = &seed {
                args.extend(["--join", seed]);
            }
            nodes.push(Server::shoal(binary, &args)?);
        }
        Ok(SharedCluster(nodes))
    }

    /// Lets the tests that `command` runs find the nodes.
    pub fn offer_to(&self, command: &mut Command) {
        let line = |node: &Server| format!("{} {}\n", node.resp_addr(), node.dir().display());
        command.env(VARIABLE, self.0.iter().map(line).collect::<String>());
    }
}

/// The shared nodes, each of which [connects](Server::connect) to an unused database. `None` if this run has no shared
/// cluster, or no database is left.
pub fn borrow() -> io::Result<Option<Vec<Server>>> {
    let Ok(lines) = std::env::var(VARIABLE) else { return Ok(None) };
    let parse = |line| {
        let (addr, dir) = str::split_once(line, ' ')?;
        Some((addr.parse().ok()?, Path::new(dir)))
    };
    let nodes: Option<Vec<(SocketAddr, &Path)>> = lines.lines().map(parse).collect();
    let Some(nodes @ [(first, _), ..]) = nodes.as_deref() else {
        return Err(io::Error::other(format!("{VARIABLE} is no list of nodes: {lines:?}")));
    };
    let reply = resp::Client::connect(*first)?.line("INCR databases-taken")?;
    let database = reply.int().ok_or_else(|| io::Error::other(format!("the shared cluster says {reply}")))?;
    let borrow = |(addr, dir): &(SocketAddr, &Path)| Server::borrowed(*addr, dir, database);
    Ok((database < DATABASES).then(|| nodes.iter().map(borrow).collect()))
}
