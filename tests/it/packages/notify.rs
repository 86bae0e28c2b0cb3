//! What a member of a cluster tells systemd, and when.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};

use shoal_testkit::server::{Place, free_port};
use shoal_testkit::{Server, TempDir, Value};

use crate::harness::cluster::{SETTLES, signal};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{self, BINARY};

/// Starts a supervised node. Its reports and the lines of its log arrive at one socket, and so in their order.
fn start(dir: &TempDir, seed: u16) -> (Server, Receiver<String>) {
    let path = dir.join("notify");
    let manager = UnixDatagram::bind(&path).expect("a socket");
    let log = UnixDatagram::unbound().expect("a socket");
    log.connect(&path).expect("it listens");
    let (heard, news) = channel();
    manager.set_read_timeout(Some(SETTLES)).expect("a socket");
    std::thread::spawn(move || {
        let mut text = [0; 4096];
        while let Ok(len) = manager.recv(&mut text)
            && heard.send(String::from_utf8_lossy(&text[..len]).into_owned()).is_ok()
        {}
    });
    let place = Place::new(dir.to_path_buf()).expect("free ports");
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" "$@" >&2"#, BINARY, "--supervised", "systemd", "--workers", "1"]);
    command
        .args(["--join", &format!("127.0.0.1:{seed}")])
        .env("NOTIFY_SOCKET", path)
        .stderr(OwnedFd::from(log));
    place.tell(&mut command);
    (Server::other(command, Some(place.addr), None).expect("it starts"), news)
}

/// All news before the first that contains `wanted`.
fn before(wanted: &str, news: &Receiver<String>) -> String {
    let mut all = String::new();
    loop {
        let next = news.recv_timeout(SETTLES).unwrap_or_else(|_| panic!("no {wanted} after:\n{all}"));
        if next.contains(wanted) {
            return all;
        }
        all += &format!("{}\n", next.trim_end());
        assert!(all.lines().count() < 200, "no {wanted} after:\n{all}");
    }
}

#[test]
fn a_member_is_ready_once_it_serves_and_stopping_before_it_hands_over() {
    let (dir, port) = (TempDir::new().expect("a directory"), free_port().expect("a free port"));
    let (node, news) = start(&dir, port);
    let waiting = before("EXTEND_TIMEOUT_USEC=", &news) + &before("STATUS=joining", &news);
    assert!(!waiting.contains("READY=1"), "{waiting}");

    let cluster_port = free_port().expect("a free port").to_string();
    let seed = harness::node(&["--cluster-port", &cluster_port, LONG_LEASE]);
    assert!(!seed.connect().line("SET key value").expect("a reply").is_error());
    assert!(!seed.connect().line(&format!("CONFIG SET port {port}")).expect("a reply").is_error());
    before("READY=1", &news);
    assert_eq!(node.connect().line("STRLEN key").expect("a reply"), Value::Int(5));

    signal(&node, "TERM");
    let serving = before("STOPPING=1", &news);
    assert!(!serving.contains("handing over"), "{serving}");
    before("handing over", &news);
}
