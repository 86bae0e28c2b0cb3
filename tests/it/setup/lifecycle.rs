//! Tests of the process: starting, failing to start, and stopping.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use crate::harness;

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn sigterm_stops_in_good_order() {
    let mut node = harness::node(&[]);
    let mut client = node.connect();
    assert_eq!(client.line("SET k v").expect("a reply").to_string(), "+OK");
    let kill = Command::new("kill").args(["-TERM", &node.pid().to_string()]).status();
    assert!(kill.expect("kill runs").success());
    assert!(node.wait(PATIENCE).expect("the node ends").success());
    assert!(client.closes());
    let log = fs::read_to_string(node.dir().join("log")).expect("the log is there");
    assert!(log.contains("ready to exit"), "{log}");
}

#[test]
fn shutdown_stops_in_good_order() {
    let mut node = harness::node(&[]);
    let mut client = node.connect();
    assert_eq!(client.line("SHUTDOWN WRONG").expect("a reply").to_string(), "-ERR syntax error");
    client.send(&["SHUTDOWN"]).expect("sent");
    assert!(node.wait(PATIENCE).expect("the node ends").success());
    assert!(client.closes());
}

/// With huge pages, the operating system clears two megabytes at a time while memory grows, and all clients have to wait.
#[test]
fn memory_grows_by_small_pages_unless_told_otherwise() {
    for (directives, enabled) in [(&[][..], "0"), (&["--disable-thp", "no"], "1")] {
        let node = harness::node(directives);
        let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("it runs");
        let told = status.lines().find_map(|line| line.strip_prefix("THP_enabled:"));
        // Older kernels do not report this.
        assert!(told.is_none_or(|told| told.trim() == enabled), "{directives:?}: {told:?}");
    }
}

#[test]
fn a_port_in_use_is_said_so() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = taken.local_addr().expect("an address").port().to_string();
    let output = harness::command()
        .args(["--port", &port, "--memcached-port", "0", "--save", ""])
        .output()
        .expect("shoal runs");
    assert!(!output.status.success());
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(said.contains(&port) && said.contains("--port sets another port"), "{said}");
}

/// Advice to choose another port would mislead here.
#[test]
fn an_address_of_another_machine_is_said_so() {
    let output =
        harness::command().args(["--bind", "203.0.113.7", "--save", ""]).output().expect("shoal runs");
    assert!(!output.status.success());
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(said.contains("`bind` names an address"), "{said}");
}

/// The second node must find the port in use before it replaces the Unix socket of the one that runs.
#[test]
fn a_node_started_twice_by_mistake_keeps_its_unix_socket() {
    let path = std::env::temp_dir().join(format!("shoal-twice-{}", std::process::id()));
    let socket = path.to_str().expect("plain text");
    let node = harness::node(&["--unixsocket", socket]);
    let port = node.resp_addr().port().to_string();
    let again = ["--port", &port, "--memcached-port", "0", "--unixsocket", socket, "--save", ""];
    assert!(!harness::command().args(again).output().expect("shoal runs").status.success());
    UnixStream::connect(&path).expect("the node still listens");
}

/// The other nodes must not go on by themselves, in a cluster that does not exist or is a different one.
#[test]
fn three_nodes_of_which_one_finds_its_port_in_use_end_and_say_so() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let number = taken.local_addr().expect("an address").port();
    let port = number.to_string();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/conf/three-nodes");
    let output = Command::new(script).args([harness::BINARY, &port]).output().expect("a script runs");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{said}");
    // Its port for HTTP is opened first, and may be another test's.
    let is_named = |above| said.contains(&format!("cannot listen on 127.0.0.1:{}", number + above));
    assert!(is_named(0) || is_named(2000), "{said}");
    assert!(said.contains(&format!("use ports {port} to ")), "{said}");
}

/// Workers share their port, so a second node could start on the same one, and get half of the first node's connections.
#[test]
fn a_port_of_another_node_is_said_so_by_its_directive() {
    let (dir, other) = (TempDir::new().expect("a directory"), free_port().expect("a free port").to_string());
    let node = harness::node(&["--cluster-port", &other]);
    let (resp, memcached) = (node.resp_addr().port().to_string(), node.memcached_addr().port().to_string());
    for (directive, taken) in [("port", resp), ("memcached-port", memcached), ("cluster-port", other)] {
        for bind in ["127.0.0.1", "*", "127.0.0.1 -::1"] {
            let mut command = harness::command();
            command.args([
                "--workers",
                "2",
                "--port",
                "0",
                "--memcached-port",
                "0",
                "--unixsocket",
                "socket",
            ]);
            command.args(["--bind", bind, &format!("--{directive}"), &taken]).arg("--dir").arg(&*dir);
            let output = command.output().expect("shoal runs");
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(
                !output.status.success() && said.contains(&format!("{directive}: cannot listen on")),
                "{said}"
            );
            assert!(said.contains(&taken) && said.contains("in use"), "{said}");
        }
    }
}

#[test]
fn only_one_of_two_nodes_gets_the_port() {
    let dir = TempDir::new().expect("a directory");
    let port = free_port().expect("a free port");
    let start = || {
        let mut command = harness::command();
        command.args(["--workers", "2", "--port", &port.to_string(), "--memcached-port", "0", "--dir"]);
        command.arg(&*dir).stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        command.spawn().expect("shoal runs")
    };
    let mut twins = [start(), start()];
    let mut ended = 0;
    eventually(|| {
        ended = twins.iter_mut().filter_map(|twin| twin.try_wait().expect("a child")).count();
        ended > 0
    });
    let is_there = || Client::connect(SocketAddr::from(([127, 0, 0, 1], port))).is_ok();
    eventually(is_there);
    for _ in 0..50 {
        assert!(is_there());
    }
    ended = twins.iter_mut().filter_map(|twin| twin.try_wait().expect("a child")).count();
    for twin in &mut twins {
        // One of the processes has already ended.
        let _ = twin.kill();
        twin.wait().expect("a child");
    }
    assert_eq!(ended, 1);
}

#[test]
fn port_0_is_none() {
    let dir = TempDir::new().expect("a directory");
    let command = |args: &[&str]| {
        let mut command = harness::command();
        command
            .args(["--workers", "1", "--bind", "127.0.0.1", "--port", "0"])
            .args(args)
            .arg("--dir")
            .arg(&*dir);
        command
    };
    let port = free_port().expect("a free port");
    let addr = SocketAddr::from(([127, 0, 0, 1], port));
    let node = Server::other(command(&["--memcached-port", &port.to_string()]), None, Some(addr))
        .expect("it starts");
    assert!(!node.connect_memcached().line("version").expect("a reply").is_empty());
    let log = || fs::read_to_string(node.dir().join("log")).expect("its log");
    eventually(|| log().contains("memcached on"));
    assert!(!log().contains("RESP on"), "{}", log());

    let output = command(&["--memcached-port", "0"]).output().expect("shoal runs");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        !output.status.success() && said.contains("memcached-port and memcached-tls-port are all 0"),
        "{said}"
    );
    let join = ["--memcached-port", &port.to_string(), "--join", "127.0.0.1:1"];
    let output = command(&join).output().expect("shoal runs");
    assert!(!output.status.success());
}

#[test]
fn a_directory_of_another_node_is_said_so() {
    let dir = TempDir::new().expect("a directory");
    let path = dir.to_string_lossy().into_owned();
    let (join, port) = (free_port().expect("a free port"), free_port().expect("a free port"));
    // A joining node opens its file once it is admitted; a member that has lost its cluster has it open from
    // the start.
    let first = harness::cluster::member_with(None, &["--dir", &path]);
    let _second = harness::cluster::member(Some(&first));
    // The file exists a moment before it is locked.
    eventually(|| {
        std::fs::read_to_string(first.dir().join("log")).is_ok_and(|log| log.contains("founded cluster"))
    });
    let mut command = harness::command();
    command.args(["--workers", "1", "--port", &port.to_string(), "--memcached-port", "0", "--dir", &path]);
    let output = command.args(["--join", &format!("127.0.0.1:{join}")]).output().expect("shoal runs");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && said.contains(&path), "{said}");
    assert!(said.contains("another node") && said.contains("a dir of its own"), "{said}");
}

#[test]
fn a_directive_nobody_knows_is_said_so() {
    let output = harness::command().args(["--nosuch", "1"]).output().expect("shoal runs");
    assert!(!output.status.success());
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(said.contains("nosuch"), "{said}");
}

#[test]
fn a_node_moves_to_another_port() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let port = free_port().expect("a free port");
    assert_eq!(client.line(&format!("CONFIG SET port {port}")).expect("a reply").to_string(), "+OK");
    // The existing connection stays open, and new ones are accepted only at the new port.
    assert_eq!(client.line("SET k v").expect("a reply").to_string(), "+OK");
    let mut moved = Client::connect(at(port)).expect("listens there");
    assert_eq!(moved.line("GET k").expect("a reply").to_string(), "\"v\"");
    assert!(Client::connect(node.resp_addr()).is_err(), "the old port is closed before the reply");

    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let occupied = taken.local_addr().expect("an address").port();
    let refused = client.line(&format!("CONFIG SET port {occupied}")).expect("a reply").to_string();
    assert_eq!(
        refused,
        "-ERR CONFIG SET failed (possibly related to argument 'port') - Unable to listen on this port. Check server logs."
    );
    let refused = client.line("CONFIG SET bind 203.0.113.7").expect("a reply").to_string();
    assert_eq!(
        refused,
        "-ERR CONFIG SET failed (possibly related to argument 'bind') - Failed to bind to specified addresses."
    );
    let kept = client.line("CONFIG GET port").expect("a reply").to_string();
    assert!(kept.contains(&port.to_string()), "{kept}");
    assert!(Client::connect(at(port)).is_ok(), "still listens where it did");

    let wider = client.line("CONFIG SET bind *").expect("a reply").to_string();
    assert_eq!(wider, "+OK");
    assert_eq!(client.line("CONFIG SET port 0").expect("a reply").to_string(), "+OK");
    assert!(Client::connect(at(port)).is_err());
    assert_eq!(client.line("PING").expect("a reply").to_string(), "+PONG");
}

/// Waits until the condition holds, or fails.
fn eventually(mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "it did not come to be");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn the_log_names_every_port() {
    let ports = [(); 4].map(|()| free_port().expect("a free port").to_string());
    let [sentinel, state_server, cluster, cache] = ports.each_ref().map(String::as_str);
    let dir = TempDir::new().expect("a directory");
    let (file, pages) = (dir.join("node.log"), format!("pages db=1 memcached-port={cache}"));
    let ports = ["--sentinel-port", sentinel, "--state-server-port", state_server, "--cluster-port", cluster];
    let more = ["--cache", &pages, "--loglevel", "notice", "--logfile", &file.to_string_lossy()];
    let _node = harness::node(&[ports, more].concat());
    let log = || fs::read_to_string(&file).expect("the log is there");
    harness::eventually("it is ready", || log().contains("Ready to accept connections"));
    for place in [
        format!("Sentinel on 127.0.0.1:{sentinel}"),
        format!("State Server on 127.0.0.1:{state_server}"),
        format!("other nodes on port {cluster}"),
        format!("port {cache} for cache 'pages' (memcached)"),
    ] {
        assert!(log().contains(&place), "{place}: {}", log());
    }
}

#[test]
fn a_node_in_the_background_leaves_its_id_and_a_log_and_cleans_up() {
    let dir = TempDir::new().expect("a directory");
    let port = free_port().expect("a free port");
    let args = ["--port", &port.to_string(), "--memcached-port", "0", "--workers", "1", "--daemonize", "yes"];
    let files = ["--dir", &dir.to_string_lossy(), "--pidfile", "node.pid", "--logfile", "node.log"];
    let more = ["--activerehashing", "no", "--loglevel", "notice"];
    let begun = harness::command().args(args).args(files).args(more).status().expect("shoal runs");
    assert!(begun.success());

    // The server is ready when the command returns.
    let mut client = Client::connect(SocketAddr::from(([127, 0, 0, 1], port))).expect("listens");
    let pid = fs::read_to_string(dir.join("node.pid")).expect("the id is there");
    let log = || fs::read_to_string(dir.join("node.log")).expect("the log is there");
    assert!(log().contains(&format!("PID: {}", pid.trim())), "{}", log());
    assert!(log().contains("Ready to accept connections"), "{}", log());
    assert!(log().contains("have no effect here: activerehashing"), "{}", log());
    assert_eq!(client.line("CONFIG SET maxmemory 100").expect("a reply").to_string(), "+OK");
    assert!(log().contains("maxmemory is 100 bytes"), "{}", log());

    // Messages below the log level, which can be changed, are suppressed; and a log file that was moved away
    // is created again.
    fs::rename(dir.join("node.log"), dir.join("old.log")).expect("moved");
    assert_eq!(client.line("CONFIG SET loglevel warning").expect("a reply").to_string(), "+OK");
    let bad_port = client.line("CONFIG SET bind 203.0.113.7").expect("a reply");
    assert!(bad_port.is_error());
    assert!(log().contains("cannot listen on 203.0.113.7"), "{}", log());
    client.send(&["SHUTDOWN"]).expect("sent");
    assert!(client.closes());
    eventually(|| !dir.join("node.pid").exists());
    assert!(!log().contains("SHUTDOWN"), "{}", log());
}

#[test]
fn a_node_that_cannot_start_in_the_background_says_so() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = taken.local_addr().expect("an address").port().to_string();
    let args = ["--port", &port, "--memcached-port", "0", "--daemonize", "yes", "--save", ""];
    let output = harness::command().args(args).output().expect("shoal runs");
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains(&port));
}
