//! Nodes that serve only TLS encrypt their links unasked, with whatever files they have for their clients.

use super::{Authority, connect, tunnel};
use crate::harness::asking::says;
use crate::harness::cluster::{self, Cluster};
use crate::harness::{self, BINARY, eventually};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

/// What a member keeps over a restart.
struct Seat {
    dir: TempDir,
    tls_port: u16,
    cluster_port: u16,
}

impl Seat {
    fn new() -> Seat {
        let port = || free_port().expect("a port");
        Seat { dir: TempDir::new().expect("a directory"), tls_port: port(), cluster_port: port() }
    }

    fn seed(&self) -> String {
        format!("127.0.0.1:{}@{}", self.tls_port, self.cluster_port)
    }

    /// Starts `binary` with a certificate of `signer`, and no plain port.
    fn start(&self, binary: &Path, signer: &Authority, first: &Seat, more: &[&str]) -> Server {
        let mut command = Command::new(binary);
        command.args([
            "--port",
            "0",
            "--workers",
            "1",
            "--tls-auth-clients",
            "no",
            "--cluster-secret",
            "word",
        ]);
        command.args([
            "--tls-port",
            &self.tls_port.to_string(),
            "--cluster-port",
            &self.cluster_port.to_string(),
        ]);
        command.args([
            "--tls-cert-file",
            &signer.path("node.crt"),
            "--tls-key-file",
            &signer.path("node.key"),
        ]);
        command.args(harness::NO_REBUILD_DELAY).args(more).arg("--dir").arg(&*self.dir);
        if self.tls_port != first.tls_port {
            command.args(["--join", &first.seed()]);
        }
        let (address, client) = (SocketAddr::from(([127, 0, 0, 1], self.tls_port)), signer.client(None));
        let node = Server::other(command, Some(tunnel(address, client.clone())), None).expect("it starts");
        eventually("it listens", || connect(address, &client).is_ok());
        node
    }
}

fn signer(name: &str) -> Authority {
    let authority = Authority::new(name);
    authority.sign("node");
    authority
}

/// A gateway without any certificate.
fn gateway(seat: &Seat) -> Server {
    harness::node(&["--gateway", "yes", "--join", &seat.seed(), "--cluster-secret", "word"])
}

fn has_only_encrypted_links(node: &Server) -> bool {
    let info = harness::text(&node.connect().line("INFO everything").expect("a reply"));
    info.contains("links_plain:0\r") && !info.contains("links_encrypted:0\r")
}

fn assert_serves(node: &Server) {
    let mut client = node.connect();
    (0..50).for_each(|nth| assert_eq!(says(&mut client, &format!("SET key{nth} private")), "+OK"));
}

#[test]
fn members_and_gateways_need_no_common_authority() {
    let (seats, signers) = ([Seat::new(), Seat::new()], [signer("one"), signer("other")]);
    // The second node names an authority, but one for its clients.
    let of_clients = Authority::new("clients");
    let nodes = vec![
        seats[0].start(BINARY.as_ref(), &signers[0], &seats[0], &[]),
        seats[1].start(
            BINARY.as_ref(),
            &signers[1],
            &seats[0],
            &["--tls-ca-cert-file", &of_clients.path("ca.crt")],
        ),
    ];
    let gateway = gateway(&seats[0]);
    let cluster = Cluster { nodes };
    cluster.settle(2);
    for node in cluster.nodes.iter().chain([&gateway]) {
        assert_serves(node);
        assert!(has_only_encrypted_links(node), "{}", cluster.logs());
    }
}

#[test]
fn a_node_checks_its_peers_by_the_authority_of_its_own_certificate() {
    let (seats, signers) = ([Seat::new(), Seat::new()], [signer("one"), signer("other")]);
    let _first = seats[0].start(BINARY.as_ref(), &signers[0], &seats[0], &[]);
    let own_authority = ["--tls-ca-cert-file", &signers[1].path("ca.crt")];
    let second = seats[1].start(BINARY.as_ref(), &signers[1], &seats[0], &own_authority);
    eventually("it says why", || {
        says(&mut second.connect(), "CLUSTER STATUS").contains("no TLS with the peer")
    });
}

mod long {
    use super::*;

    /// With `SHOAL_PREVIOUS`, this is the upgrade from the previous release.
    #[test]
    fn plain_links_become_encrypted_in_a_rolling_restart_without_an_error() {
        let previous = std::env::var_os("SHOAL_PREVIOUS").unwrap_or(BINARY.into());
        let (seats, signer) = ([(); 3].map(|()| Seat::new()), signer("all"));
        let start_plain =
            |seat: &Seat| seat.start(previous.as_ref(), &signer, &seats[0], &["--tls-cluster", "no"]);
        let mut cluster = Cluster { nodes: seats.iter().map(start_plain).collect() };
        cluster.settle(3);
        let start_old_gateway = || {
            let (mut command, port) = (Command::new(&previous), free_port().expect("a port"));
            command.args(["--gateway", "yes", "--join", &seats[0].seed(), "--cluster-secret", "word"]);
            command.args(["--tls-cluster", "no", "--memcached-port", "0", "--port", &port.to_string()]);
            Server::other(command, Some(([127, 0, 0, 1], port).into()), None).expect("it starts")
        };
        let gateways = [gateway(&seats[0]), start_old_gateway()];
        gateways.iter().for_each(assert_serves);
        let write = |at: usize| cluster::Writer::start(format!("writer{at}"), gateways[at].resp_addr(), 50);
        let writers = [0, 1].map(write);
        for (at, seat) in seats.iter().enumerate() {
            cluster::signal(&cluster.nodes[at], "TERM");
            assert!(cluster.nodes[at].wait(cluster::SETTLES).expect("it stops").success());
            cluster.nodes[at] = seat.start(BINARY.as_ref(), &signer, &seats[0], &[]);
            cluster.settle(3);
        }
        eventually("the gateway has followed", || has_only_encrypted_links(&gateways[0]));
        cluster::assert_no_errors(&cluster, &writers.map(cluster::Writer::stop));
        assert_serves(&start_old_gateway());
        drop(gateways);
        eventually("no plain link is left", || cluster.nodes.iter().all(has_only_encrypted_links));
    }
}
