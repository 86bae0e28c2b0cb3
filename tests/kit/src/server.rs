//! Runs servers under test, and the servers they are compared with, as child processes.
//!
//! Invariant: a [`Server`] accepts requests when its constructor returns; when it is dropped, its process has
//! ended and its directory is removed, unless it was [borrowed](crate::shared::borrow). Well-known ports are never used.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub use crate::ports::free_port;
use crate::{TempDir, memcache, resp};

/// Maximum time until a server answers its first request.
const START: Duration = Duration::from_secs(20);

/// The log file of Shoal in its directory.
const LOG: &str = "log";

/// A running server.
pub struct Server {
    owner: Owner,
    resp: Option<SocketAddr>,
    memcached: Option<SocketAddr>,
}

enum Owner {
    /// This test has started the server.
    Test { child: Child, dir: TempDir, command: Box<Command> },
    /// Other tests use the server too, and this one stays in its own database.
    Run { dir: PathBuf, database: i64 },
}

impl Server {
    /// Starts a redis-server without persistence, with additional command-line `args`.
    pub fn redis(args: &[&str]) -> io::Result<Server> {
        Server::like_redis("redis-server", args)
    }

    /// [`Server::redis`] for a `program` with another name: another version, or Valkey.
    pub fn like_redis(program: &str, args: &[&str]) -> io::Result<Server> {
        // Another process may take the port before the server listens on it: retry with a different one.
        retry(|| {
            let port = free_port()?;
            let dir = TempDir::new()?;
            let mut command = Command::new(program);
            command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
            command.args(["--appendonly", "no", "--enable-debug-command", "yes", "--daemonize", "no"]);
            command.args(args).current_dir(&*dir).stdout(Stdio::null());
            let addr = local(port);
            Server::spawn(command, dir, Some(addr), None)?.ready()
        })
    }

    /// Starts a memcached with additional command-line `args`.
    pub fn memcached(args: &[&str]) -> io::Result<Server> {
        retry(|| {
            let port = free_port()?;
            let dir = TempDir::new()?;
            let mut command = Command::new("memcached");
            // As root, memcached requires -u with a user to switch to; otherwise it ignores -u.
            command.args(["-p", &port.to_string(), "-U", "0", "-l", "127.0.0.1", "-u", "nobody"]);
            command.args(args).stdout(Stdio::null());
            let addr = local(port);
            Server::spawn(command, dir, None, Some(addr))?.ready()
        })
    }

    /// Starts the Shoal at `binary` without persistence, with additional directives in `args`.
    pub fn shoal(binary: &Path, args: &[&str]) -> io::Result<Server> {
        retry(|| {
            let (port, other) = (free_port()?, free_port()?);
            let dir = TempDir::new()?;
            let mut command = Command::new(binary);
            command.args(["--bind", "127.0.0.1", "--port", &port.to_string()]);
            command.args(["--memcached-port", &other.to_string(), "--enable-debug-command", "yes"]);
            command.args(["--save", ""]).args(args).current_dir(&*dir).env("NO_COLOR", "1");
            command.stdout(File::create(dir.join(LOG))?);
            Server::spawn(command, dir, Some(local(port)), Some(local(other)))?.ready()
        })
    }

    /// Starts any other server: `command` runs in a directory of its own, which also receives its output, and
    /// accepts requests at `resp` or `memcached`.
    pub fn other(
        mut command: Command,
        resp: Option<SocketAddr>,
        memcached: Option<SocketAddr>,
    ) -> io::Result<Server> {
        let dir = TempDir::new()?;
        command.current_dir(&*dir).stdout(File::create(dir.join(LOG))?);
        Server::spawn(command, dir, resp, memcached)?.ready()
    }

    /// A node of the shared cluster.
    pub(crate) fn borrowed(addr: SocketAddr, dir: &Path, database: i64) -> Server {
        Server { owner: Owner::Run { dir: dir.into(), database }, resp: Some(addr), memcached: None }
    }

    /// The address for RESP.
    pub fn resp_addr(&self) -> SocketAddr {
        self.resp.expect("this server speaks RESP")
    }

    /// The address for the memcached protocol.
    pub fn memcached_addr(&self) -> SocketAddr {
        self.memcached.expect("this server speaks the memcached protocol")
    }

    /// Opens a RESP2 connection.
    pub fn connect(&self) -> resp::Client {
        let mut client =
            resp::Client::connect(self.resp_addr()).expect("a running server accepts connections");
        if let Owner::Run { database, .. } = self.owner {
            assert_eq!(client.line(&format!("SELECT {database}")).expect("a reply").to_string(), "+OK");
        }
        client
    }

    /// Opens a memcached connection.
    pub fn connect_memcached(&self) -> memcache::Client {
        memcache::Client::connect(self.memcached_addr()).expect("a running server accepts connections")
    }

    /// The same server, accessed by its clients through a proxy at these addresses.
    pub fn reached_at(self, resp: SocketAddr, memcached: SocketAddr) -> Server {
        let mut server = self;
        (server.resp, server.memcached) = (Some(resp), Some(memcached));
        server
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        match &self.owner {
            Owner::Test { child, .. } => child.id(),
            Owner::Run { .. } => panic!("a test that needs the process of a node must start its own cluster"),
        }
    }

    /// The working directory.
    pub fn dir(&self) -> &Path {
        match &self.owner {
            Owner::Test { dir, .. } => dir,
            Owner::Run { dir, .. } => dir,
        }
    }

    /// How often the log says that this or another node of its cluster has lost its lease. That is a symptom, and does not
    /// show that the machine has [stalled](crate::stalls).
    pub fn lapses(&self) -> usize {
        const SIGNS: [&str; 3] = ["serves no keys", "served nothing for a moment", "is marked down"];
        let log = fs::read_to_string(self.dir().join(LOG)).unwrap_or_default();
        log.lines().filter(|line| SIGNS.iter().any(|sign| line.contains(sign))).count()
    }

    /// Waits for the process to end by itself.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<std::process::ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.exit_status()? {
                return Ok(status);
            }
            if Instant::now() > deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the server is still running"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Starts a server that has ended once more, with the same ports and directory.
    pub fn start_again(mut self) -> io::Result<Server> {
        let Owner::Test { child, command, .. } = &mut self.owner else {
            return Err(io::Error::other("a shared node outlives the test"));
        };
        assert!(child.try_wait()?.is_some(), "the server is still running");
        *child = command.spawn()?;
        self.ready()
    }

    /// `None` while the server runs.
    fn exit_status(&mut self) -> io::Result<Option<std::process::ExitStatus>> {
        match &mut self.owner {
            Owner::Test { child, .. } => child.try_wait(),
            Owner::Run { .. } => Err(io::Error::other("a shared node outlives the test")),
        }
    }

    fn spawn(
        mut command: Command,
        dir: TempDir,
        resp: Option<SocketAddr>,
        memcached: Option<SocketAddr>,
    ) -> io::Result<Server> {
        command.stdin(Stdio::null());
        let child = command.spawn().map_err(|e| {
            io::Error::new(e.kind(), format!("{}: {e}", command.get_program().to_string_lossy()))
        })?;
        Ok(Server { owner: Owner::Test { child, dir, command: Box::new(command) }, resp, memcached })
    }

    fn ready(mut self) -> io::Result<Server> {
        let deadline = Instant::now() + START;
        loop {
            if let Some(status) = self.exit_status()? {
                let log = fs::read_to_string(self.dir().join(LOG)).unwrap_or_default();
                return Err(io::Error::other(format!("the server ended at once: {status}\n{log}")));
            }
            // A server listens on all its ports before it accepts connections on any.
            if self.resp.or(self.memcached).is_none_or(|addr| TcpStream::connect(addr).is_ok()) {
                return Ok(self);
            }
            if Instant::now() > deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the server does not answer"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Owner::Test { child, .. } = &mut self.owner {
            // This fails only if the process has ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The ports and the directory of a Shoal node that can be restarted: they outlive its processes.
pub struct Place {
    /// The address for RESP.
    pub addr: SocketAddr,
    /// The port for other nodes.
    pub cluster_port: u16,
    /// The `dir` of the node, which the caller creates and removes.
    pub dir: PathBuf,
}

impl Place {
    /// Chooses free ports.
    pub fn new(dir: PathBuf) -> io::Result<Place> {
        Ok(Place { addr: local(free_port()?), cluster_port: free_port()?, dir })
    }

    /// Adds the directives for this place to a `command` that runs Shoal. Unlike [`Server::shoal`], this leaves `save` as it is.
    pub fn tell(&self, command: &mut Command) {
        command.args(["--bind", &self.addr.ip().to_string(), "--port", &self.addr.port().to_string()]);
        command.args(["--memcached-port", "0", "--cluster-port", &self.cluster_port.to_string()]);
        command.arg("--dir").arg(&self.dir).env("NO_COLOR", "1");
    }
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

fn retry(start: impl Fn() -> io::Result<Server>) -> io::Result<Server> {
    let missing = |e: &io::Error| e.kind() == io::ErrorKind::NotFound;
    start().or_else(|e| if missing(&e) { Err(e) } else { start() })
}
