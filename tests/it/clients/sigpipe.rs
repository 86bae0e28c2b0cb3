//! A client that hangs up must not end a host in which SIGPIPE has its default action, as it has in C.

use std::collections::BTreeSet;
use std::fs;
use std::net::Shutdown;
use std::path::{Path, PathBuf};
use std::process::Command;

use shoal::Node;
use shoal::config::Config;
use shoal_testkit::resp::Client;

use crate::harness::{eventually, text};

/// The action belongs to the whole process, so the test starts itself again with this variable.
const IS_HOST: &str = "SHOAL_TEST_SIGPIPE_HOST";

#[test]
fn a_host_survives_a_hang_up() {
    if std::env::var_os(IS_HOST).is_some() {
        return host();
    }
    let mut command = Command::new(std::env::current_exe().expect("the test has a path"));
    command.args(["--exact", "clients::sigpipe::a_host_survives_a_hang_up"]).env(IS_HOST, "1");
    let output = command.output().expect("the test starts");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains("1 passed"), "{}\n{report}", output.status);
}

fn host() {
    restore_default_action();
    let own_threads = threads();
    let mut config = Config::default();
    for (name, value) in [("port", "0"), ("memcached-port", "0"), ("workers", "1")] {
        config.set(name, value).expect("a directive");
    }
    let node = Node::start(config).expect("it starts");
    let mut client = Client::over(node.connect().expect("the node runs"));
    client.call(&["SET", "large", &"x".repeat(1 << 20)]).expect("a reply");

    // A large value is sent by `writev`, which raises the signal as this socket no longer reads.
    let socket = node.connect().expect("the node runs");
    let mut deaf = Client::over(socket.try_clone().expect("a descriptor"));
    deaf.line("CLIENT SETNAME deaf").expect("a reply");
    socket.shutdown(Shutdown::Read).expect("it is connected");
    deaf.send(&["GET", "large"]).expect("sent");
    eventually("the node drops the client", || {
        !text(&client.line("CLIENT LIST").expect("a reply")).contains("name=deaf")
    });

    // Links, TLS, the admin port and upstreams are written by these threads, or by those that they start.
    eventually("all threads of the node block the signal", || {
        threads().difference(&own_threads).all(|thread| blocks_sigpipe(thread))
    });
    assert!(!own_threads.iter().any(|thread| blocks_sigpipe(thread)));

    node.leave();
    assert!(client.send(&["PING"]).is_err());
    assert_eq!(restore_default_action(), libc::SIG_DFL);
}

/// Returns the action before.
fn restore_default_action() -> libc::sighandler_t {
    // SAFETY: this installs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) }
}

fn threads() -> BTreeSet<PathBuf> {
    fs::read_dir("/proc/self/task").expect("a list of threads").flatten().map(|entry| entry.path()).collect()
}

fn blocks_sigpipe(thread: &Path) -> bool {
    let status = fs::read_to_string(thread.join("status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigBlk:\t")?, 16).ok());
    mask.is_some_and(|mask| mask & (1 << (libc::SIGPIPE - 1)) != 0)
}
