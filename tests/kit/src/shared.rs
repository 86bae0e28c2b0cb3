//! Three nodes for the tests that break nothing, as forming a cluster takes longer than most of them.
//!
//! Each test is a process of its own, so `examples/with_cluster.rs` owns the nodes. A test asks that process on a socket,
//! and is told of an unused database and the nodes. These start at the first request, as idle nodes use processor time.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::Server;
use crate::server::free_port;

/// The address at which tests ask. The answer is a line with the database, and for each node one with its address and its
/// directory. It is empty if no database is left.
const VARIABLE: &str = "SHOAL_TEST_CLUSTER";

/// One for each test that shares the cluster.
const DATABASES: i64 = 64;

/// Runs `command`, and lends its tests a cluster of the Shoal at `binary`.
pub fn lend_to(mut command: Command, binary: &Path) -> io::Result<ExitStatus> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let (addr, is_over) = (listener.local_addr()?, &AtomicBool::new(false));
    thread::scope(|scope| {
        let lender = scope.spawn(move || lend(listener, binary, is_over));
        let status = command.env(VARIABLE, addr.to_string()).status();
        is_over.store(true, Ordering::SeqCst);
        // This wakes the lender. It fails if that has ended with an error already.
        let _ = TcpStream::connect(addr);
        lender.join().expect("the lender does not panic")?;
        status
    })
}

fn lend(listener: TcpListener, binary: &Path, is_over: &AtomicBool) -> io::Result<()> {
    let mut nodes = Vec::new();
    for (database, test) in (0..).zip(listener.incoming()) {
        if is_over.load(Ordering::SeqCst) {
            break;
        }
        if nodes.is_empty() {
            nodes = start(binary)?;
        }
        if database < DATABASES {
            let line = |node: &Server| format!("{} {}\n", node.resp_addr(), node.dir().display());
            let lines: String = nodes.iter().map(line).collect();
            // A test that has been killed meanwhile must not take the cluster from the others.
            let _ = test.and_then(|mut test| write!(test, "{database}\n{lines}"));
        }
    }
    Ok(())
}

/// Starts three nodes, which have not settled yet.
fn start(binary: &Path) -> io::Result<Vec<Server>> {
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
    Ok(nodes)
}

/// The shared nodes, each of which [connects](Server::connect) to an unused database. `None` if this run has no shared
/// cluster, or no database is left.
pub fn borrow() -> io::Result<Option<Vec<Server>>> {
    let Ok(lender) = std::env::var(VARIABLE) else { return Ok(None) };
    let mut answer = String::new();
    TcpStream::connect(lender)?.read_to_string(&mut answer)?;
    let Some((database, nodes)) = answer.split_once('\n') else { return Ok(None) };
    let node = |line: &str| {
        let (addr, dir) = line.split_once(' ')?;
        Some(Server::borrowed(addr.parse().ok()?, Path::new(dir), database.parse().ok()?))
    };
    let nodes: Option<Vec<Server>> = nodes.lines().map(node).collect();
    nodes.map(Some).ok_or_else(|| io::Error::other(format!("this is no list of nodes: {answer:?}")))
}
