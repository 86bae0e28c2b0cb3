//! Tests of what users bring to start a node: the files and command lines of Redis and memcached, and the
//! restrictions in them.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir, memcache};

use crate::clients::memcache::Both;
use crate::harness::cluster::{self, Cluster};
use crate::harness::{self, BINARY, eventually};

/// A node in the background, which is stopped when this is dropped.
struct Daemon(String);

impl Daemon {
    /// Runs `command` in `dir`, where it writes the pid file `pid`.
    fn start(mut command: Command, dir: &TempDir) -> Daemon {
        let mut parent = command.current_dir(&**dir).spawn().expect("shoal runs");
        let pid = || fs::read_to_string(dir.join("pid")).ok().filter(|pid| pid.ends_with('\n'));
        eventually("it writes its pid file", || pid().is_some());
        let daemon = Daemon(pid().expect("written").trim().into());
        assert_ne!(daemon.0, parent.id().to_string(), "it stays in the foreground");
        assert!(parent.wait().expect("a child").success());
        daemon
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(&self.0).status();
    }
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The TCP ports that a node opens with these arguments in a network of its own; `None` if there can be none.
fn ports_of(args: &[&str]) -> Option<Vec<u16>> {
    let is_allowed =
        Command::new("unshare").args(["-rn", "ip", "link"]).output().is_ok_and(|done| done.status.success());
    if !is_allowed {
        return None;
    }
    let mut command = Command::new("unshare");
    command
        .args(["-rn", "sh", "-c", r#"ip link set lo up && exec "$@" --workers 1"#, "sh", BINARY])
        .args(args);
    let node = Server::other(command, None, None).expect("it starts");
    eventually("it is ready", || {
        fs::read_to_string(node.dir().join("log")).is_ok_and(|log| log.contains("Ready"))
    });
    let table = fs::read_to_string(format!("/proc/{}/net/tcp", node.pid())).expect("it runs");
    let port = |line: &str| u16::from_str_radix(line.split_whitespace().nth(1)?.split_once(':')?.1, 16).ok();
    let mut ports: Vec<u16> = table.lines().filter_map(port).collect();
    ports.sort_unstable();
    Some(ports)
}

/// A redis.conf that allows only a Unix socket must not leave all keys open on port 11211.
#[test]
fn no_port_opens_that_the_configuration_does_not_expect() {
    let dir = TempDir::new().expect("a directory");
    let image = dir.join("shoal.conf").display().to_string();
    fs::write(&image, crate::setup::compose::configuration()).expect("written");
    for (args, expected) in [
        (&["--port", "0", "--unixsocket", "s"][..], &[][..]),
        (&[&image, "redis-server", "--port", "0", "--unixsocket", "s"], &[]),
        (&["-s", "s", "-p", "11211"], &[]),
        (&["--port", "0"], &[11211]),
        (&["-m", "64"], &[11211]),
        (&[&image, "memcached"], &[11211]),
        (&[&image, "redis-server", "--appendonly", "yes"], &[6379, 11211, 16379]),
    ] {
        let Some(ports) = ports_of(args) else {
            return shoal_testkit::skip("this user may not make network namespaces");
        };
        assert_eq!(ports, expected, "{args:?}");
    }
}

#[test]
fn a_memcached_conf_gives_a_daemon_of_its_user_that_evicts() {
    let (dir, port) = (TempDir::new().expect("a directory"), free_port().expect("a free port"));
    fs::set_permissions(&*dir, fs::Permissions::from_mode(0o777)).expect("ours");
    let text =
        format!("# ours\n-d\nlogfile log\n-m 16\n-p {port}\n-u nobody\n-l 127.0.0.1\n-t 1\n-I 2m\n-P pid\n");
    fs::write(dir.join("memcached.conf"), text).expect("written");
    let mut command = harness::command();
    command.arg("memcached.conf");
    let _daemon = Daemon::start(command, &dir);
    assert_ne!(fs::metadata(dir.join("pid")).expect("there").uid(), 0);
    assert!(fs::read_to_string(dir.join("log")).expect("there").contains("Ready"));

    let mut client = memcache::Client::connect(local(port)).expect("it listens");
    let value = "x".repeat(1_500_000);
    for key in 0..30 {
        assert_eq!(client.line(&format!("ms k{key} {}\r\n{value}", value.len())).expect("a reply"), "HD\r\n");
    }
    let stats = client.line("stats").expect("a reply");
    assert!(stats.contains("limit_maxbytes 16777216\r") && !stats.contains("evictions 0\r"), "{stats}");
}

#[test]
fn supervised_auto_stays_in_the_foreground_only_under_a_service_manager() {
    let (dir, port) = (TempDir::new().expect("a directory"), free_port().expect("a free port"));
    let command = |port: u16| {
        let mut command = harness::command();
        command.args(["--port", &port.to_string(), "--memcached-port", "0", "--workers", "1", "--save", ""]);
        command.args(["--daemonize", "yes", "--supervised", "auto", "--pidfile", "pid", "--logfile", "log"]);
        command.env_remove("NOTIFY_SOCKET").env_remove("UPSTART_JOB");
        command
    };
    let _daemon = Daemon::start(command(port), &dir);
    assert_eq!(
        Client::connect(local(port)).and_then(|mut c| c.line("PING")).expect("a reply").to_string(),
        "+PONG"
    );

    let manager = UnixDatagram::bind(dir.join("notify")).expect("a socket");
    manager.set_read_timeout(Some(std::time::Duration::from_secs(20))).expect("a socket");
    let mut supervised = command(free_port().expect("a free port"));
    supervised.env("NOTIFY_SOCKET", dir.join("notify"));
    let node = Server::other(supervised, None, None).expect("it starts");
    let mut news = [0; 7];
    while &news != b"READY=1" {
        manager.recv(&mut news).expect("it reports");
        assert!([b"STATUS=", b"READY=1"].contains(&&news), "{}", news.escape_ascii());
    }
    assert_eq!(fs::read_to_string(node.dir().join("pid")).expect("written").trim(), node.pid().to_string());
}

#[test]
fn files_of_users_may_have_comments_tabs_and_byte_order_marks() {
    let dir = TempDir::new().expect("a directory");
    let (acl, logins) =
        (dir.join("users.acl").display().to_string(), dir.join("logins").display().to_string());
    let digest = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
    let text =
        format!("\u{feff}# the shop\r\n  #user old on nopass\r\nuser\tshop\ton #{digest} ~* +@all\r\n");
    fs::write(&acl, text).expect("written");
    fs::write(&logins, "\u{feff}shop:word\r\n").expect("written");
    let mut both = Both::start(&["--aclfile", &acl, "--memcached-auth-file", &logins]);
    both.redis("ACL LOAD", "+OK");
    both.redis("AUTH shop secret", "+OK");
    assert!(both.redis.line("AUTH old any").expect("a reply").is_error());
    both.memcached("set login 0 0 9\nshop word", "STORED");
}

#[test]
fn a_password_that_is_not_utf_8_admits_clients_and_nodes() {
    let directives = [r#"--requirepass "p\xe4ss""#];
    let first = cluster::member_with(None, &directives);
    let second = cluster::member_with(Some(&first), &directives);
    let cluster = Cluster { nodes: vec![first, second] };
    let mut client = cluster.nodes[0].connect();
    assert!(client.line("AUTH p\u{e4}ss").expect("a reply").is_error());
    assert!(!client.call(&[&b"AUTH"[..], b"p\xe4ss"]).expect("a reply").is_error());
    let shown = client.line("CONFIG GET requirepass").expect("a reply").to_string();
    assert!(shown.contains(r"p\xe4ss"), "{shown}");
    let other = cluster.nodes[1].resp_addr().to_string();
    eventually("it joins", || {
        harness::text(&client.line("CLUSTER NODES").expect("a reply")).contains(&other)
    });
}

/// If the new sockets shared the port, the other process would lose half of its clients.
#[test]
fn bind_does_not_take_the_port_of_another_process() {
    let first = harness::node(&[]);
    let port = first.resp_addr().port();
    let mut command = harness::command();
    command.args([
        "--bind",
        "127.0.0.2",
        "--port",
        &port.to_string(),
        "--memcached-port",
        "0",
        "--workers",
        "1",
    ]);
    let at = |last: u8| SocketAddr::from(([127, 0, 0, last], port));
    let second = Server::other(command, Some(at(2)), None).expect("it starts");
    let mut client = first.connect();
    let mut bind =
        |addresses: &str| !client.call(&["CONFIG", "SET", "bind", addresses]).expect("a reply").is_error();
    for addresses in ["127.0.0.1 127.0.0.2", "127.0.0.2", "127.0.0.1 -127.0.0.2", "*"] {
        assert!(!bind(addresses), "{addresses}");
    }
    assert!(bind("127.0.0.1 127.0.0.3"));
    drop(second);
    assert!(bind("127.0.0.2 127.0.0.3"));
    assert_eq!([1, 2, 3].map(|last| TcpStream::connect(at(last)).is_ok()), [false, true, true]);
}
