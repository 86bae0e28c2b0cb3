//! The `tls-` directives that restrict clients or protect keys take effect.

use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::SystemTime;

use rustls::HandshakeKind;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, memcache, missing};

use super::{Authority, connect, tunnel};
use crate::harness::asking::ask_node;
use crate::harness::{eventually, text};

fn log(node: &Server) -> String {
    fs::read_to_string(node.dir().join("log")).expect("a log")
}

/// What `openssl` prints; `None` if it is not installed.
fn openssl(authority: &Authority, line: &str) -> Option<String> {
    let done = Command::new("openssl")
        .args(line.split(' '))
        .current_dir(&*authority.dir)
        .stdin(Stdio::null())
        .output();
    Some(String::from_utf8_lossy(&done.inspect_err(|_| missing("openssl")).ok()?.stdout).into())
}

#[test]
fn a_certificate_logs_its_user_in() {
    let authority = Authority::new("users");
    let port = free_port().unwrap();
    let (node, addr) =
        authority.node(&["--tls-auth-clients-user", "CN", "--memcached-tls-port", &port.to_string()]);
    eventually("it warns", || log(&node).contains("any client can become the default user"));
    ask_node(&node, "ACL SETUSER reader on ~* +@read +acl|whoami");
    authority.sign("reader");
    authority.sign_with("longer", |params| {
        params.distinguished_name.push(rcgen::DnType::CommonName, "reader\0x");
        params
            .subject_alt_names
            .extend(["urn:none", "urn:app"].map(|uri| rcgen::SanType::URI(uri.try_into().unwrap())));
    });
    let reach = |addr, name| tunnel(addr, authority.client(Some((&authority, name))));
    let [reader, longer] = ["reader", "longer"].map(|name| reach(addr, name));
    let user = |at| text(&Client::connect(at).unwrap().line("ACL WHOAMI").unwrap());
    // The second connection resumes the session of the first.
    assert_eq!([reader, reader, longer].map(user), ["reader", "reader", "default"]);
    assert!(
        ask_node(&node, "ACL LOG").contains("tls-cert")
            && ask_node(&node, "INFO").contains("denied_tls_cert:1")
    );
    assert!(Client::connect(reader).unwrap().line("FLUSHALL").unwrap().to_string().starts_with("-NOPERM"));
    let mut memcached = memcache::Client::connect(reach(SocketAddr::new(addr.ip(), port), "reader")).unwrap();
    assert_eq!(memcached.line("get k").unwrap(), "END\r\n");
    assert!(memcached.line("flush_all").unwrap().contains("permission denied"));

    ask_node(&node, "ACL SETUSER reader off");
    assert_eq!(user(reader), "default");
    ask_node(&node, "ACL SETUSER urn:app on +@all");
    ask_node(&node, "CONFIG SET tls-auth-clients-user URI requirepass word");
    assert_eq!(user(longer), "urn:app");
}

#[test]
fn a_joining_node_takes_no_unknown_certificate_for_the_default_user() {
    let authority = Authority::new("joining");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let cluster_port = free_port().unwrap().to_string();
    let (_node, addr) =
        authority.node(&["--tls-auth-clients-user", "CN", "--join", &seed, "--cluster-port", &cluster_port]);
    let mut client = Client::connect(tunnel(addr, authority.client(Some((&authority, "node"))))).unwrap();
    assert!(client.line("CONFIG GET port").unwrap().to_string().starts_with("-NOAUTH"));
}

#[test]
fn a_cipher_list_means_what_it_means_to_openssl() {
    const OWN: [&str; 3] =
        ["ECDHE-ECDSA-AES128-GCM-SHA256", "ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-ECDSA-CHACHA20-POLY1305"];
    let authority = Authority::new("ciphers");
    let (node, addr) = authority.node(&["--tls-auth-clients", "no", "--tls-prefer-server-ciphers", "yes"]);
    for list in [
        "DEFAULT:!MEDIUM",
        OWN[1],
        "HIGH:!aNULL:!AES256:!SHA256:!RSA",
        "EECDH+AES128,CHACHA20",
        "ALL:-AES:AES128",
        "!AES:ALL",
        "ALL:+AES256",
        "AES128:AES256@STRENGTH",
        "aRSA",
    ] {
        let Some(expected) = openssl(&authority, &format!("ciphers {list}")) else { return };
        assert_eq!(ask_node(&node, &format!("CONFIG SET tls-ciphers {list}")), "+OK");
        let (mut offered, mut agreed) = (OWN.to_vec(), Vec::new());
        while !offered.is_empty() {
            let said = openssl(
                &authority,
                &format!("s_client -tls1_2 -connect {addr} -cipher {}", offered.join(":")),
            )
            .unwrap();
            let Some(at) = offered.iter().position(|name| said.contains(name)) else { break };
            agreed.push(offered.remove(at));
        }
        assert_eq!(
            agreed,
            Vec::from_iter(expected.trim().split(':').filter(|name| OWN.contains(name))),
            "{list}"
        );
    }
    for list in ["AES128-SHA", "nonsense", "ALL:@SECLEVEL=4"] {
        assert!(ask_node(&node, &format!("CONFIG SET tls-ciphers {list}")).starts_with("-ERR"), "{list}");
    }
}

#[test]
fn a_key_may_have_a_passphrase() {
    let authority = Authority::new("passphrases");
    let (node, addr) = authority.node(&["--tls-auth-clients", "no"]);
    let both = authority.path("both.pem");
    for form in [
        "pkey -aes256",
        "pkey -des3",
        "pkcs8 -topk8 -v2 aes128 -v2prf hmacWithSHA1",
        "ec -aes128",
        "ec -aes256",
        "ec -des3",
    ] {
        let Some(key) = openssl(&authority, &format!("{form} -in node.key -passout pass:hush-hush")) else {
            return;
        };
        fs::write(&both, key + &fs::read_to_string(authority.path("node.crt")).unwrap()).unwrap();
        let set = |word| {
            ask_node(
                &node,
                &format!("CONFIG SET tls-cert-file {both} tls-key-file {both} tls-key-file-pass {word}"),
            )
        };
        assert!(set("''").starts_with("-ERR") && set("hush-wrong").starts_with("-ERR"), "{form}");
        assert_eq!(set("hush-hush"), "+OK", "{form}: {}", log(&node));
        connect(addr, &authority.client(None)).expect("let in");
    }
    let for_links =
        format!("CONFIG SET tls-cluster yes tls-client-cert-file {both} tls-client-key-file {both}");
    assert!(ask_node(&node, &for_links).starts_with("-ERR"));
    assert_eq!(ask_node(&node, &format!("{for_links} tls-client-key-file-pass hush-hush")), "+OK");
    assert!(log(&node).contains("the passphrase is wrong") && !log(&node).contains("hush"));
}

#[test]
fn a_session_is_resumed_only_until_its_timeout() {
    let authority = Authority::new("sessions");
    let (node, addr) = authority.node(&["--tls-auth-clients", "no"]);
    let client = authority.client(None);
    let kinds = [(); 2].map(|()| connect(addr, &client).unwrap().conn.handshake_kind());
    assert_eq!(kinds[1], Some(HandshakeKind::Resumed));
    ask_node(&node, "CONFIG SET tls-session-cache-timeout 1");
    let Some(_) = openssl(&authority, &format!("s_client -tls1_2 -connect {addr} -sess_out session")) else {
        return;
    };
    let again = format!("s_client -tls1_2 -connect {addr} -sess_in session");
    eventually("it expires", || openssl(&authority, &again).unwrap().contains("New, TLS"));
}

#[test]
fn a_certificate_is_logged_when_it_expires() {
    let authority = Authority::new("expiry");
    let (node, _) = authority.node(&[]);
    assert!(!log(&node).contains("expired"));
    authority.sign_with("node", |params| params.not_after = SystemTime::now().into());
    assert_eq!(ask_node(&node, &format!("CONFIG SET tls-cert-file {}", authority.path("node.crt"))), "+OK");
    eventually("it is logged", || log(&node).contains("the certificate of tls-cert-file has expired"));
    let mut check = crate::harness::command();
    check.args(["--check-config", "--memcached-port", "0", "--tls-cluster", "yes"]);
    check.args([
        "--port",
        &node.resp_addr().port().to_string(),
        "--cluster-port",
        &free_port().unwrap().to_string(),
    ]);
    check.args("--tls-cert-file node.crt --tls-key-file node.key --tls-ca-cert-file node.crt".split(' '));
    let checked = check.current_dir(&*authority.dir).output().unwrap();
    assert!(String::from_utf8_lossy(&checked.stdout).contains("tls-cert-file has expired"), "{checked:?}");
}

#[test]
fn migrate_is_encrypted_with_tls_cluster() {
    let authority = Authority::new("migrate");
    let (target, addr) = authority.node(&[]);
    let (source, _) = authority.node(&["--tls-cluster", "yes"]);
    ask_node(&source, "SET k v");
    assert_eq!(ask_node(&source, &format!("MIGRATE 127.0.0.1 {} k 0 20000", addr.port())), "+OK");
    assert_eq!(ask_node(&target, "EXISTS k"), ":1");
}
