//! Tests of whom the cluster port admits, and of what it tells strangers.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use shoal::internals::cluster::link::{Connection, Identity, LinkError};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use crate::cluster::joining::{link, stranger};
use crate::harness::cluster::{cluster_port, member_with};
use crate::harness::{self, eventually};

/// The SHA-256 digest of the password `password`.
const DIGEST: &str = "5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8";

fn run(node: &Server, requests: &[&str]) {
    let mut client = node.connect();
    for request in requests {
        assert_eq!(client.line(request).expect("a reply").to_string(), "+OK", "{request}");
    }
}

/// The default user may have a password and few rights, while a node can do anything.
#[test]
fn a_password_admits_a_node_only_if_it_gives_all_rights() {
    let node = member_with(None, &[]);
    run(&node, &["ACL SETUSER admin on >strong ~* &* +@all"]);
    let newcomer = Identity { password: DIGEST.into(), ..stranger(0) };
    for (rules, admits) in
        [("", true), ("off", false), ("-@admin", false), ("resetkeys ~a*", false), ("resetchannels", false)]
    {
        let change = format!("ACL SETUSER default reset on >password ~* &* +@all {rules}");
        run(&node, &["AUTH admin strong", change.trim_end()]);
        assert_eq!(link(&node, &newcomer).is_ok(), admits, "{rules}");
    }
}

#[test]
fn a_node_does_not_get_past_client_certificates_or_a_unix_socket() {
    let dir = TempDir::new().expect("a directory");
    let own = rcgen::generate_simple_self_signed(["localhost".to_string()]).expect("a certificate");
    let path = |name: &str| dir.join(name).display().to_string();
    let (cert, key, socket) = (path("crt"), path("key"), path("socket"));
    std::fs::write(&cert, own.cert.pem()).expect("written");
    std::fs::write(&key, own.signing_key.serialize_pem()).expect("written");
    let files = ["--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-ca-cert-file", &cert];
    let port = free_port().expect("a free port").to_string();
    let cases: [(&[&str], bool); 3] = [
        (&["--tls-port", &port], false),
        (&["--tls-port", &port, "--tls-auth-clients", "no"], true),
        (&["--unixsocket", &socket], false),
    ];
    for (directives, admits) in cases {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port().expect("a free port")));
        let bus = address.port().to_string();
        let mut command = harness::command();
        command.args(["--port", "0", "--memcached-port", "0", "--bind", "127.0.0.1", "--cluster-port", &bus]);
        command.args(files).args(["--tls-cluster", "no"]).args(directives);
        let node = Server::other(command, Some(address), None).expect("it starts");
        std::fs::write(node.dir().join("cluster-port"), bus).expect("written");
        assert_eq!(link(&node, &stranger(0)).is_ok(), admits, "{directives:?}");
    }
}

/// With an HMAC under the secret in return for a hello, a stranger could try secrets at leisure.
#[test]
fn a_stranger_gets_no_proof_whatever_version_it_claims() {
    for directive in ["--cluster-secret", "--requirepass"] {
        let node = member_with(None, &[directive, "password"]);
        let address = SocketAddr::new(node.resp_addr().ip(), cluster_port(&node));
        eventually("it listens for nodes", || std::net::TcpStream::connect(address).is_ok());
        for last in [4, 5, 6, 7, 8, 200] {
            let mut stream = harness::raw(address);
            let hello = [b"CSHOAL1\r\n".as_slice(), &[4, 0, last, 0], &[7; 56]].concat();
            stream.write_all(&hello).expect("sent");
            let mut answer = [1; 101];
            stream.read_exact(&mut answer).expect("an answer");
            assert_eq!(answer[69..], [0; 32], "{directive}, version {last}");
            if last >= 8 {
                stream.write_all(&[9; 32]).expect("sent");
                let mut rest = Vec::new();
                stream.read_to_end(&mut rest).expect("a verdict");
                assert_eq!(rest.len(), 1);
            }
        }
    }
}

const ADVICE: &str = "upgrade through 0.4.0:";

/// Waits until both the log and CLUSTER STATUS of `node` have this `advice` on how to upgrade.
fn await_advice(node: &Server, advice: &str) {
    let status = || harness::text(&node.connect().line("CLUSTER STATUS").expect("a reply"));
    eventually("CLUSTER STATUS has the advice", || status().contains(advice));
    let log = || std::fs::read_to_string(node.dir().join("log")).expect("its log");
    eventually("the log has the advice", || log().contains(advice));
}

#[test]
fn a_node_that_is_too_old_is_refused_with_advice() {
    // The last range is that of 0.3.0.
    for versions in [(4, 5), (6, 7), (7, 8)] {
        let node = member_with(None, &["--cluster-secret", "s"]);
        let older = Identity { secret: "s".into(), versions, ..stranger(0) };
        assert!(matches!(link(&node, &older), Err(LinkError::Version { theirs: (8, _), .. })));
        await_advice(&node, &format!("the peer {} to {}; {ADVICE}", versions.0, versions.1));
    }
}

#[test]
fn a_node_that_asks_a_cluster_that_is_too_old_gives_advice() {
    let older = Identity { secret: "s".into(), versions: (4, 5), ..stranger(0) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a free port");
    let port = listener.local_addr().expect("it is bound").port();
    let node = member_with(None, &["--cluster-secret", "s", "--join", &format!("127.0.0.1:{port}@{port}")]);
    let refusing = async {
        loop {
            let (mut stream, _) = listener.accept().await.expect("it asks");
            tokio::io::AsyncReadExt::read_u8(&mut stream).await.expect("the link's purpose");
            let met = Connection::accept(stream, &older, Duration::from_secs(20)).await;
            assert!(matches!(met, Err(LinkError::Version { theirs: (8, _), .. })));
        }
    };
    runtime.block_on(async {
        tokio::select! {
            () = refusing => {}
            advised = tokio::task::spawn_blocking(move || await_advice(&node, &format!("the peer 4 to 5; {ADVICE}"))) => advised.expect("the advice"),
        }
    });
}
