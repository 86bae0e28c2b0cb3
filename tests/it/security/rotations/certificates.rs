//! Certificates that change on disk, and what a node tells of them.

use std::fs;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::SystemTime;

use rustls::ClientConnection;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use super::{field, log, until};
use crate::harness;
use crate::harness::asking::says;
use crate::security::tls::Authority;

/// Mounts files as Kubernetes mounts a Secret: in a new directory, to which one link is turned.
fn mount(dir: &Path, certificate: &Authority, key: &Authority) {
    let version = dir.join(format!("..{}", fastrand::u64(..)));
    fs::create_dir(&version).expect("a directory");
    for (name, from) in [("node.crt", certificate), ("ca.crt", certificate), ("node.key", key)] {
        fs::copy(from.path(name), version.join(name)).expect("copied");
        if !dir.join(name).is_symlink() {
            symlink(format!("..data/{name}"), dir.join(name)).expect("a link");
        }
    }
    symlink(version, dir.join("..data_tmp")).expect("a link");
    fs::rename(dir.join("..data_tmp"), dir.join("..data")).expect("renamed");
}

fn start(dir: &Path, directives: &str) -> Server {
    let files = "--tls-cert-file DIR/node.crt --tls-key-file DIR/node.key --tls-ca-cert-file DIR/ca.crt";
    let all = format!("{files} --tls-auto-reload-interval 1 {directives}")
        .replace("DIR", &dir.display().to_string());
    harness::node(&all.split(' ').collect::<Vec<_>>())
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn is_signed_by(port: u16, authority: &Authority) -> bool {
    let config = authority.client(Some((authority, "node")));
    let mut session =
        ClientConnection::new(config, "localhost".try_into().expect("a name")).expect("a session");
    session.complete_io(&mut harness::raw(local(port))).is_ok()
}

#[test]
fn a_swapped_secret_reaches_all_ports_and_upstream_connections_but_half_a_pair_does_not() {
    let (dir, old, new) =
        (TempDir::new().expect("a directory"), Authority::new("old"), Authority::new("new"));
    old.sign("node");
    let (_server, upstream) = new.node(&[]);
    mount(&dir, &old, &old);
    let ports @ [resp, memcached, admin] = [(); 3].map(|()| free_port().expect("a free port"));
    let proxy = format!("--upstream redis {upstream} --upstream-mode proxy --upstream-tls yes");
    let node = start(
        &dir,
        &format!("--tls-port {resp} --memcached-tls-port {memcached} --admin-port {admin} {proxy}"),
    );
    assert!(says(&mut node.connect(), "SET k v").starts_with("-ERR upstream"));

    mount(&dir, &new, &old);
    let complaints = || log(&node).matches("it is not the key of the certificate").count();
    until("it complains", || complaints() > 0);
    let mut client = node.connect();
    let mut left =
        || field(&mut client, "tls_server_cert_expires_in_seconds").parse::<i64>().expect("a number");
    let then = left();
    until("it has had the time to look again", || left() < then - 2);
    assert_eq!(complaints(), 1);
    assert!(ports.iter().all(|port| is_signed_by(*port, &old)));

    mount(&dir, &new, &new);
    until("all ports have the new one", || ports.iter().all(|port| is_signed_by(*port, &new)));
    until("the server and the node trust each other", || says(&mut node.connect(), "SET k v") == "+OK");
}

/// The values are those that valkey-server 9.1 shows for such files.
#[test]
fn info_and_metrics_tell_when_certificates_expire() {
    let (dir, key) = (TempDir::new().expect("a directory"), rcgen::KeyPair::generate().expect("a key"));
    let certificate = |serial: u64, year| {
        let mut params = rcgen::CertificateParams::default();
        (params.serial_number, params.not_after) = (Some(serial.into()), rcgen::date_time_ymd(year, 1, 1));
        params.self_signed(&key).expect("a certificate").pem()
    };
    let write = |name, text: String| fs::write(dir.join(name), text).expect("written");
    write("node.key", key.serialize_pem());
    write("node.crt", certificate(0xabc, 2100));
    write("ca.crt", certificate(1, 2300) + &certificate(0x80ff, 2200) + &certificate(2, 2400));
    let admin = free_port().expect("a free port");
    let node = start(&dir, &format!("--admin-port {admin}"));
    let metrics = || {
        let (mut stream, mut page) = (harness::raw(local(admin)), String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("sent");
        stream.read_to_string(&mut page).expect("a response");
        ["server", "client", "ca"]
            .map(|role| page.contains(&format!("\nredis_tls_{role}_cert_expires_in_seconds ")))
    };
    let serials = || {
        ["server", "client", "ca"].map(|role| field(&mut node.connect(), &format!("tls_{role}_cert_serial")))
    };
    assert_eq!(serials(), ["none"; 3]);
    assert_eq!(metrics(), [false; 3]);

    assert_eq!(says(&mut node.connect(), "CONFIG SET tls-replication yes"), "+OK");
    assert_eq!(serials(), ["0ABC", "none", "80FF"]);
    until("the metrics have those that exist", || metrics() == [true, false, true]);
    let until_2100 = || 4_102_444_800 - SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs();
    let (most, left) = (until_2100(), field(&mut node.connect(), "tls_server_cert_expires_in_seconds"));
    assert!((until_2100()..=most).contains(&left.parse::<u64>().expect("a number")), "{left}");

    write("node.crt", certificate(5, 2001));
    until("an expired one is refused", || log(&node).contains("the certificate has expired"));
    assert_eq!(serials()[0], "0ABC");
    write("node.crt", certificate(6, 2100));
    until("a valid one is taken", || serials()[0] == "06");
}
