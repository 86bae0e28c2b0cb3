//! Starts the Shoal binary built for this test run.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::{Server, Value};

pub mod asking;
pub mod aspnet;
pub mod cluster;
pub mod copies;
pub mod disk;
pub mod leases;
pub mod machine;
pub mod network;
pub mod slow_way;

/// The path of the binary.
pub const BINARY: &str = env!("CARGO_BIN_EXE_shoal");

/// Has a lost node's copies rebuilt at once, as many tests wait for that. The harness gives it to the members that it starts,
/// before a test's own directives, which may override it.
pub const NO_REBUILD_DELAY: [&str; 2] = ["--cluster-rebuild-delay", "0"];

/// Starts a node for one test, with additional directives in `args`.
pub fn node(args: &[&str]) -> Server {
    let args = [&["--workers", "2"], args].concat();
    Server::shoal(Path::new(BINARY), &args).expect("shoal starts")
}

/// A connection on which a test reads and writes the bytes itself.
pub fn raw(addr: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(addr).expect("a running node accepts connections");
    stream.set_nodelay(true).expect("a TCP socket");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a TCP socket");
    stream
}

/// Waits until `holds` returns true, allowing for a busy machine.
pub fn eventually(what: &str, holds: impl FnMut() -> bool) {
    eventually_within(Duration::from_secs(10), what, holds);
}

/// [`eventually`] for what may take longer.
pub fn eventually_within(limit: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < limit, "{what}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// The reply to a `line` that is much work, and so may take long on a busy machine.
pub fn patiently(client: &mut shoal_testkit::resp::Client, line: &str) -> Value {
    match client.line(line) {
        Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
            client.recv_within(Duration::from_secs(90)).expect("a connection").expect("a reply")
        }
        reply => reply.expect("a reply"),
    }
}

/// Waits until `node` has loaded its files.
pub fn await_loaded(node: &Server) {
    eventually_within(Duration::from_secs(90), "it has loaded", || {
        text(&patiently(&mut node.connect(), "INFO persistence")).contains("\nloading:0")
    });
}

/// The binary for a campaign: the one that `SHOAL_BINARY` names, or else [`BINARY`].
pub fn campaign_binary() -> PathBuf {
    std::env::var_os("SHOAL_BINARY").map_or_else(|| BINARY.into(), PathBuf::from)
}

/// A command that runs the binary, for other uses.
pub fn command() -> Command {
    Command::new(BINARY)
}

/// The text of a reply; empty if it has none.
pub fn text(reply: &Value) -> String {
    String::from_utf8_lossy(reply.text().unwrap_or_default()).into_owned()
}

/// The text of a reply, or its notation if it has none.
pub fn text_or_notation(reply: &Value) -> String {
    if reply.text().is_some() { text(reply) } else { reply.to_string() }
}

/// Compiles a library for `LD_PRELOAD` from C; `None` without a compiler.
pub fn preloadable(name: &str, source: &str) -> Option<PathBuf> {
    let place = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    let (file, library) = (place.with_extension("c"), place.with_extension("so"));
    std::fs::write(&file, source).ok()?;
    let made = Command::new("cc")
        .args(["-std=gnu23", "-shared", "-fPIC", "-O1", "-o"])
        .arg(&library)
        .arg(&file)
        .status();
    let _ = std::fs::remove_file(file);
    made.ok()?.success().then_some(library)
}
