//! Tests of TLS for clients and between nodes: encrypted connections, rejected ones, and the replacement of
//! certificates.
//!
//! The clients of the other tests do not support TLS; they connect through a [`tunnel`].

mod links;
mod settings;

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use shoal_testkit::resp::{Client, encode};
use shoal_testkit::server::free_port;
use shoal_testkit::transcript::{Level, Transcript};
use shoal_testkit::{Server, TempDir, Value};

use crate::harness::cluster;
use crate::harness::{self, eventually};

/// A certificate authority with a directory for the certificates it signs.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl Authority {
    pub fn new(name: &str) -> Authority {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key"));
        let issuer = issuer.expect("a certificate");
        let dir = TempDir::new().expect("a directory");
        fs::write(dir.join("ca.crt"), issuer.pem()).expect("written");
        Authority { issuer, dir }
    }

    /// Signs a certificate for `name`, replacing an existing one.
    pub fn sign(&self, name: &str) {
        self.sign_with(name, |params| params.distinguished_name.push(rcgen::DnType::CommonName, name));
    }

    fn sign_with(&self, name: &str, adjust: impl FnOnce(&mut CertificateParams)) {
        let names = ["localhost".to_string(), "127.0.0.1".to_string()];
        let mut params = CertificateParams::new(names).expect("names");
        adjust(&mut params);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        fs::write(self.dir.join(format!("{name}.crt")), certificate.pem()).expect("written");
        fs::write(self.dir.join(format!("{name}.key")), key.serialize_pem()).expect("written");
    }

    pub fn path(&self, file: &str) -> String {
        self.dir.join(file).display().to_string()
    }

    /// The configuration of a client that trusts this authority and presents the certificate `own`, if given.
    pub fn client(&self, own: Option<(&Authority, &str)>) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).expect("a certificate");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("versions").with_root_certificates(roots);
        let Some((authority, name)) = own else { return Arc::new(builder.with_no_client_auth()) };
        let certificate = CertificateDer::from_pem_file(authority.path(&format!("{name}.crt")));
        let key = PrivateKeyDer::from_pem_file(authority.path(&format!("{name}.key"))).expect("a key");
        let client = builder.with_client_auth_cert(vec![certificate.expect("a certificate")], key);
        Arc::new(client.expect("a pair"))
    }

    /// Starts a node with the certificate `node.crt` and additional directives; also returns its TLS address.
    pub fn node(&self, directives: &[&str]) -> (Server, SocketAddr) {
        self.sign("node");
        let port = free_port().expect("a free port");
        let (port_text, cert, key) = (port.to_string(), self.path("node.crt"), self.path("node.key"));
        let ca = self.path("ca.crt");
        let args = ["--tls-port", &port_text, "--tls-cert-file", &cert, "--tls-key-file", &key];
        let node = harness::node(&[&args[..], &["--tls-ca-cert-file", &ca], directives].concat());
        (node, SocketAddr::from(([127, 0, 0, 1], port)))
    }
}

type Encrypted = StreamOwned<ClientConnection, TcpStream>;

/// Connects and checks that a PING is answered.
pub fn connect(addr: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<Encrypted> {
    let name = ServerName::try_from("localhost").expect("a name");
    let session = ClientConnection::new(Arc::clone(config), name).expect("a session");
    let stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    let mut stream = StreamOwned::new(session, stream);
    ping(&mut stream)?;
    Ok(stream)
}

fn ping(stream: &mut Encrypted) -> io::Result<()> {
    stream.write_all(b"PING\r\n")?;
    let mut pong = [0; 7];
    stream.read_exact(&mut pong)?;
    assert_eq!(&pong, b"+PONG\r\n");
    Ok(())
}

/// The certificate presented by a node.
fn presented(stream: &Encrypted) -> CertificateDer<'static> {
    stream.conn.peer_certificates().expect("presented")[0].clone()
}

/// Starts a proxy that encrypts the traffic of plain-text clients for the duration of the test; returns its
/// address.
pub fn tunnel(to: SocketAddr, config: Arc<ClientConfig>) -> SocketAddr {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a free port");
    let at = listener.local_addr().expect("an address");
    thread::spawn(move || {
        runtime.block_on(async {
            loop {
                let (mut plain, _) = listener.accept().await.expect("a connection");
                let connector = tokio_rustls::TlsConnector::from(Arc::clone(&config));
                tokio::spawn(async move {
                    let stream = tokio::net::TcpStream::connect(to).await?;
                    stream.set_nodelay(true)?;
                    plain.set_nodelay(true)?;
                    let name = ServerName::try_from("localhost").expect("a name");
                    let mut encrypted = connector.connect(name, stream).await?;
                    tokio::io::copy_bidirectional(&mut plain, &mut encrypted).await
                });
            }
        })
    });
    at
}

#[test]
fn conversations_are_the_same_over_tls() {
    let authority = Authority::new("conversations");
    let port = free_port().expect("a free port");
    let directives = ["--tls-auth-clients", "no", "--memcached-tls-port", &port.to_string()];
    let (node, addr) = authority.node(&directives);
    let client = authority.client(None);
    let memcached = tunnel(SocketAddr::from(([127, 0, 0, 1], port)), Arc::clone(&client));
    let node = node.reached_at(tunnel(addr, client), memcached);
    for name in ["string", "blocking", "pubsub", "transaction", "memcache_classic", "memcache_meta"] {
        let path = format!("{}/tests/it/commands/transcripts/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        let transcript = Transcript::parse(name, &fs::read_to_string(path).expect("readable"));
        let wrong = transcript.expect("a transcript").run(&node, Level::Full);
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}

#[test]
fn much_goes_both_ways_however_it_is_cut() {
    let authority = Authority::new("much");
    let (_node, addr) = authority.node(&["--tls-auth-clients", "no"]);
    let at = tunnel(addr, authority.client(None));
    let mut client = Client::connect(at).expect("the tunnel is there");
    for size in [16_383, 16_384, 16_385, 1 << 20, 20 << 20] {
        let value: Vec<u8> = (0..size).map(|i| (i * 31 % 251) as u8).collect();
        assert_eq!(client.call(&[&b"SET"[..], b"k", &value]).expect("a reply").to_string(), "+OK");
        assert_eq!(client.call(&["GET", "k"]).expect("a reply"), Value::Bulk(value), "{size} bytes");
    }
    // The client sends everything before it reads: replies accumulate in the node, requests in the TLS
    // session.
    let mut stream = TcpStream::connect(at).expect("the tunnel is there");
    let mut reader = stream.try_clone().expect("a socket");
    let (count, text) = (20_000, "x".repeat(700));
    let expected = format!("$700\r\n{text}\r\n").repeat(count).into_bytes();
    let length = expected.len();
    let replies = thread::spawn(move || {
        let mut got = vec![0; length];
        reader.read_exact(&mut got).map(|()| got)
    });
    let wire = encode(&["ECHO", &text]).repeat(count);
    for piece in wire.chunks(100_003) {
        stream.write_all(piece).expect("sent");
    }
    assert!(replies.join().expect("no panic").expect("all replies") == expected);
}

#[test]
fn clients_are_asked_for_certificates() {
    let (authority, other) = (Authority::new("clients"), Authority::new("strangers"));
    authority.sign("client");
    other.sign("client");
    let (node, addr) = authority.node(&[]);
    let none = authority.client(None);
    let right = authority.client(Some((&authority, "client")));
    let wrong = authority.client(Some((&other, "client")));
    let refusal = |config| connect(addr, config).map(drop).expect_err("refused").to_string();

    connect(addr, &right).expect("let in");
    assert!(refusal(&none).contains("CertificateRequired"), "{}", refusal(&none));
    assert!(refusal(&wrong).contains("UnknownCA"), "{}", refusal(&wrong));

    let set = |value| node.connect().call(&["CONFIG", "SET", "tls-auth-clients", value]).expect("a reply");
    assert_eq!(set("optional").to_string(), "+OK");
    connect(addr, &right).expect("let in");
    connect(addr, &none).expect("let in");
    assert!(refusal(&wrong).contains("UnknownCA"), "{}", refusal(&wrong));
    assert_eq!(set("no").to_string(), "+OK");
    connect(addr, &none).expect("let in");
    connect(addr, &wrong).expect("nobody looks at it");
}

/// Invalid or incomplete handshakes are terminated; other clients are served meanwhile.
#[test]
fn a_handshake_that_does_not_go_on_ends() {
    let authority = Authority::new("halves");
    let (node, addr) = authority.node(&["--tls-auth-clients", "no"]);
    let config = authority.client(None);
    let timeout = Some(Duration::from_secs(30));

    let mut plain = TcpStream::connect(addr).expect("it listens");
    plain.set_read_timeout(timeout).expect("a socket");
    plain.write_all(b"PING\r\nPING\r\nPING\r\n").expect("sent");
    let mut said = Vec::new();
    let _ = plain.read_to_end(&mut said);
    assert!(!said.contains(&b'P'), "{}", said.escape_ascii());

    let mut hello = Vec::new();
    let name = ServerName::try_from("localhost").expect("a name");
    let mut session = ClientConnection::new(Arc::clone(&config), name).expect("a session");
    session.write_tls(&mut hello).expect("a first message");
    let mut halves: Vec<TcpStream> = (0..50)
        .map(|at| {
            let mut half = TcpStream::connect(addr).expect("it listens");
            half.set_read_timeout(timeout).expect("a socket");
            half.write_all(&hello[..hello.len() * at / 50]).expect("sent");
            half
        })
        .collect();
    connect(addr, &config).expect("served all the same");
    eventually("nobody else is a client", || {
        node.connect().line("CLIENT LIST").expect("a reply").to_string().matches("id=").count() == 1
    });
    for half in &mut halves {
        assert_eq!(half.read(&mut [0; 16]).expect("the end"), 0);
    }
}

#[test]
fn certificates_are_replaced_while_clients_stay() {
    let authority = Authority::new("replaced");
    let port = free_port().expect("a free port").to_string();
    let (node, addr) = authority.node(&["--tls-auth-clients", "no", "--memcached-tls-port", &port]);
    let config = authority.client(None);
    let mut first = connect(addr, &config).expect("let in");
    let before = presented(&first);
    let set = |words: &[&str]| {
        let reply = node.connect().call(&[&["CONFIG", "SET"], words].concat()).expect("a reply");
        reply.to_string()
    };

    // A file with the same name but different contents.
    authority.sign("node");
    let path = authority.path("node.crt");
    assert_eq!(set(&["tls-cert-file", &path]), "+OK");
    let after = presented(&connect(addr, &config).expect("let in"));
    assert!(after != before, "another certificate");
    ping(&mut first).expect("still there");

    // An invalid certificate changes nothing, and the log contains the reason.
    authority.sign("other");
    fs::write(authority.path("empty.crt"), "").expect("written");
    let (other, key) = (authority.path("other.crt"), authority.path("other.key"));
    for bad in ["missing.crt", "empty.crt", "other.crt"] {
        let path = authority.path(bad);
        let reply = set(&["tls-cert-file", &path]);
        assert!(reply.contains("'tls-cert-file') - Unable to update TLS configuration"), "{reply}");
        let log = fs::read_to_string(node.dir().join("log")).expect("a log");
        assert!(log.contains(&path), "{log}");
        assert!(presented(&connect(addr, &config).expect("let in")) == after);
    }
    assert_eq!(set(&["tls-cert-file", &other, "tls-key-file", &key]), "+OK");
    assert!(presented(&connect(addr, &config).expect("let in")) != after);

    // memcached's command for reloading the same files.
    let before = presented(&connect(addr, &config).expect("let in"));
    authority.sign("other");
    let mut memcached = node.connect_memcached();
    assert_eq!(memcached.line("refresh_certs").expect("an answer"), "OK\r\n");
    assert!(
        memcached.line("stats").expect("an answer").contains("STAT time_since_server_cert_refresh 0\r\n")
    );
    let settings = memcached.line("stats settings").expect("an answer");
    assert!(settings.contains("STAT ssl_chain_cert /"), "{settings}");
    assert!(presented(&connect(addr, &config).expect("let in")) != before);

    // The TLS port is changed, then disabled.
    let port = free_port().expect("a free port");
    assert_eq!(set(&["tls-port", &port.to_string()]), "+OK");
    let moved = SocketAddr::from(([127, 0, 0, 1], port));
    connect(moved, &config).expect("let in");
    assert_eq!(set(&["tls-port", "0"]), "+OK");
    eventually("nobody listens", || TcpStream::connect(moved).is_err());
    ping(&mut first).expect("still there");
}

#[test]
fn a_start_fails_by_the_name_of_what_is_wrong() {
    let authority = Authority::new("start");
    authority.sign("node");
    authority.sign("other");
    let (cert, key, other) =
        (authority.path("node.crt"), authority.path("node.key"), authority.path("other.key"));
    let port = free_port().expect("a free port").to_string();
    let fails = |directives: &[&str]| {
        let mut command = harness::command();
        command.args(["--port", "0", "--memcached-port", "0", "--tls-port", &port]).args(directives);
        let output = command.output().expect("it runs");
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    for (directives, says) in [
        (&[][..], "tls-cert-file: TLS is wanted, and this is not set".to_string()),
        (&["--tls-cert-file", "/no/such"], "tls-cert-file: /no/such: No such file or directory".into()),
        (&["--tls-cert-file", &key], format!("tls-cert-file: {key}: there is no certificate (PEM) in it")),
        (&["--tls-cert-file", &cert], "tls-key-file: TLS is wanted, and this is not set".into()),
        (
            &["--tls-cert-file", &cert, "--tls-key-file", &other],
            format!("tls-key-file: {other}: it is not the key"),
        ),
        (&["--tls-cert-file", &cert, "--tls-key-file", &key], "tls-ca-cert-file: neither this nor".into()),
        (
            &[
                "--tls-cert-file",
                &cert,
                "--tls-key-file",
                &key,
                "--tls-auth-clients",
                "no",
                "--tls-protocols",
                "TLSv1.1",
            ],
            "tls-protocols: TLSv1.1 is neither".into(),
        ),
    ] {
        let said = fails(directives);
        assert!(said.contains(&says), "{said}, not {says}");
    }
}

/// A client that does not read its replies is disconnected, as without TLS.
#[test]
fn unread_replies_are_bounded() {
    let authority = Authority::new("unread");
    let limit = "normal 8mb 0 0";
    let (node, addr) = authority.node(&["--tls-auth-clients", "no", "--client-output-buffer-limit", limit]);
    node.connect().call(&["SET", "k", &"x".repeat(1 << 20)]).expect("a reply");
    let mut greedy = connect(addr, &authority.client(None)).expect("let in");
    for _ in 0..100 {
        if greedy.write_all(&encode(&["GET", "k"])).is_err() {
            break;
        }
    }
    eventually("it is cut off", || {
        node.connect().line("CLIENT LIST").expect("a reply").to_string().matches("id=").count() == 1
    });
}

/// When the node closes a connection, it sends a TLS close notification, so that the client does not suspect
/// truncation.
#[test]
fn the_node_says_when_it_ends_a_connection() {
    let authority = Authority::new("end");
    let (_node, addr) = authority.node(&["--tls-auth-clients", "no"]);
    let mut stream = connect(addr, &authority.client(None)).expect("let in");
    stream.write_all(b"QUIT\r\n").expect("sent");
    let mut said = Vec::new();
    stream.read_to_end(&mut said).expect("an end that is said");
    assert_eq!(said, b"+OK\r\n");
    // A client that closes its sending side still gets its replies.
    let mut stream = connect(addr, &authority.client(None)).expect("let in");
    stream.write_all(b"ECHO 1\r\nECHO 2\r\n").expect("sent");
    stream.conn.send_close_notify();
    stream.flush().expect("sent");
    stream.sock.shutdown(Shutdown::Write).expect("a socket");
    let mut said = Vec::new();
    stream.read_to_end(&mut said).expect("an end that is said");
    assert_eq!(said, b"$1\r\n1\r\n$1\r\n2\r\n");
}

/// Three nodes that accept clients only over TLS and encrypt their links; a node without encryption cannot
/// join and logs the reason.
#[test]
fn a_cluster_speaks_tls_among_its_nodes() {
    let authority = Authority::new("cluster");
    authority.sign("node");
    let (cert, key, ca) = (authority.path("node.crt"), authority.path("node.key"), authority.path("ca.crt"));
    let files = ["--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-ca-cert-file", &ca];
    let config = authority.client(Some((&authority, "node")));
    let ports: Vec<(u16, u16)> =
        (0..3).map(|_| (free_port().expect("a port"), free_port().expect("a port"))).collect();
    let seed = format!("127.0.0.1:{}", ports[0].0);
    let at = |(port, _): &(u16, u16)| SocketAddr::from(([127, 0, 0, 1], *port));
    let mut nodes = Vec::new();
    for (number, (port, cluster_port)) in ports.iter().enumerate() {
        let (port, cluster_port) = (port.to_string(), cluster_port.to_string());
        let mut command = harness::command();
        command.args(["--port", "0", "--tls-port", &port, "--memcached-port", "0", "--workers", "1"]);
        command.args(["--cluster-port", &cluster_port, "--tls-cluster", "yes"]).args(files);
        if number > 0 {
            command.args(["--join", &seed]);
        }
        let resp = tunnel(at(&ports[number]), Arc::clone(&config));
        nodes.push(Server::other(command, Some(resp), None).expect("it starts"));
        eventually("it listens", || connect(at(&ports[number]), &config).is_ok());
    }
    let cluster = cluster::Cluster { nodes };
    cluster.settle(3);
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
    for number in 0..300 {
        let (name, value) = (format!("k{number}"), number.to_string());
        assert_eq!(clients[number % 3].call(&["SET", &name, &value]).expect("a reply").to_string(), "+OK");
        let read = clients[(number + 1) % 3].call(&["GET", &name]).expect("a reply");
        assert_eq!(read, Value::Bulk(value.into_bytes()));
    }
    // A large amount of data over encrypted links.
    let value = vec![b'x'; 5 << 20];
    for number in 0..6 {
        let name = format!("large{number}");
        let mut client = cluster.nodes[0].connect();
        assert_eq!(client.call(&[b"SET", name.as_bytes(), &value]).expect("a reply").to_string(), "+OK");
        assert_eq!(client.call(&["GET", &name]).expect("a reply"), Value::Bulk(value.clone()));
    }
    // Cluster-aware clients are told the kind of port that they used themselves.
    let told = cluster.nodes[0].connect().line("CLUSTER SLOTS").expect("a reply").to_string();
    for (port, _) in &ports {
        assert!(told.contains(&port.to_string()), "{port} in {told}");
    }

    let gateway =
        harness::node(&[&["--gateway", "yes", "--join", &seed, "--tls-cluster", "yes"], &files[..]].concat());
    assert_eq!(gateway.connect().line("MGET k1 k2").expect("a reply").to_string(), "[\"1\" \"2\"]");

    let plain = harness::node(&["--join", &format!("{seed}@{}", ports[0].1)]);
    eventually("it says why", || {
        let status = plain.connect().line("CLUSTER STATUS").expect("a reply").to_string();
        status.contains("tls-cluster is yes at the peer, and no here")
    });
}

/// `openssl req -x509` makes a certificate that is its own authority. Redis accepts it from a client.
#[test]
fn the_certificate_of_an_authority_is_accepted_while_it_is_valid() {
    let authority = Authority::new("ours");
    let self_signed = |name: &str, last_year: i32| {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params.distinguished_name.push(rcgen::DnType::CommonName, "self");
        let key = KeyPair::generate().expect("a key");
        let certificate = params.self_signed(&key).expect("a certificate").pem();
        fs::write(authority.path(&format!("{name}.crt")), &certificate).expect("written");
        fs::write(authority.path(&format!("{name}.key")), key.serialize_pem()).expect("written");
        certificate
    };
    let trusted = self_signed("trusted", 3000) + &self_signed("expired", 2001);
    self_signed("stranger", 3000);
    let all = authority.path("all.crt");
    fs::write(&all, trusted).expect("written");
    let (_node, addr) = authority.node(&["--tls-ca-cert-file", &all]);
    for (name, is_accepted) in [("trusted", true), ("expired", false), ("stranger", false)] {
        let connected = connect(addr, &authority.client(Some((&authority, name))));
        assert_eq!(connected.is_ok(), is_accepted, "{name}");
    }
    assert!(connect(addr, &authority.client(None)).is_err());
}
