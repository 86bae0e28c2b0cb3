//! An operator changes a cluster only by its values, while every pod that is ready has a client. No request may fail.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use shoal_testkit::resp::Client;

use super::helm::{Helm, Objects};
use super::pods::Pods;
use crate::harness::cluster::SETTLES;
use crate::harness::text;
use crate::packages::await_text;
use crate::security::tls::{self, Authority};

/// How many counters each pod's client has.
const COUNTERS: usize = 50;

/// The reply to a request, however long a busy machine takes.
fn await_reply(client: &mut Client, request: &str) -> shoal_testkit::Value {
    client.send(&request.split(' ').collect::<Vec<_>>()).expect(request);
    client.recv_within(SETTLES).expect(request).expect(request)
}

fn log_in(addr: SocketAddr, password: &str) -> Client {
    let mut client = Client::connect(addr).expect("a connection");
    for request in [&format!("AUTH {password}"), "SELECT 1"] {
        assert_eq!(text(&await_reply(&mut client, request)), "OK", "{request}");
    }
    client
}

/// A client that logs in and raises all its counters, round after round. So it notices a write that is lost or doubled.
struct Load {
    running: Sender<()>,
    rounds: JoinHandle<i64>,
}

impl Load {
    fn start(ordinal: usize, addr: SocketAddr, password: &'static str, mut round: i64) -> Load {
        let (running, stopped) = mpsc::channel();
        let rounds = thread::spawn(move || {
            loop {
                round += 1;
                let mut client = log_in(addr, password);
                for counter in 0..COUNTERS {
                    let reply = await_reply(&mut client, &format!("INCR {ordinal}:{counter}"));
                    assert_eq!(reply.int(), Some(round), "at pod {ordinal}: {reply}");
                }
                if stopped.recv_timeout(Duration::from_millis(100)) != Err(RecvTimeoutError::Timeout) {
                    return round;
                }
            }
        });
        Load { running, rounds }
    }
}

struct Release {
    helm: Helm,
    values: Value,
    pods: Pods,
    /// What clients use and trust.
    password: &'static str,
    authority: Authority,
    loads: BTreeMap<usize, Load>,
    /// How many rounds each pod's clients had completed when the last one stopped.
    rounds: BTreeMap<usize, i64>,
}

impl Release {
    fn new() -> Option<Release> {
        let values = json!({
            "clusterSecret": "first secret", "passwords": ["old"],
            "caches": {"sessions": {"db": 1, "maxmemory": "32mb", "policy": "noeviction"}},
            "persistence": {"appendonly": true},
            // Other tests may keep the nodes waiting.
            "config": {"cluster-forget-timeout": 2, "cluster-lease-time": 5000, "log-format": null},
        });
        let (helm, pods, authority) = (Helm::new()?, Pods::new()?, Authority::new("first"));
        Some(Release {
            helm,
            values,
            pods,
            password: "old",
            authority,
            loads: BTreeMap::new(),
            rounds: BTreeMap::new(),
        })
    }

    fn render(&self) -> Objects {
        self.helm.render(&self.values).expect("valid")
    }

    /// Puts a new certificate among the values, and turns TLS on.
    fn certify(&mut self) {
        self.authority.sign("node");
        self.values["tls"]["enabled"] = json!(true);
        for (value, file) in [("certificate", "node.crt"), ("key", "node.key"), ("authority", "ca.crt")] {
            self.values["tls"][value] = json!(fs::read_to_string(self.authority.path(file)).expect("a file"));
        }
    }

    /// Where a client without TLS reaches a pod.
    fn address(&self, ordinal: usize) -> SocketAddr {
        let pod = self.pods.get(ordinal);
        let encrypted = || tls::tunnel(pod.address("resp-tls").expect("a port"), self.authority.client(None));
        pod.address("resp").unwrap_or_else(encrypted)
    }

    fn connect(&self, ordinal: usize) -> Client {
        log_in(self.address(ordinal), self.password)
    }

    fn load(&mut self, ordinals: Range<usize>) {
        for ordinal in ordinals {
            self.pods.get(ordinal).await_probe("readinessProbe");
            let round = self.rounds.get(&ordinal).copied().unwrap_or(0);
            self.loads.insert(ordinal, Load::start(ordinal, self.address(ordinal), self.password, round));
        }
    }

    fn unload(&mut self, ordinals: Range<usize>) {
        for ordinal in ordinals {
            let Load { running, rounds } = self.loads.remove(&ordinal).expect("a client");
            drop(running);
            self.rounds.insert(ordinal, rounds.join().expect("no request has failed"));
        }
    }

    fn add(&mut self, objects: &Objects, ordinals: Range<usize>) {
        ordinals.clone().for_each(|ordinal| self.pods.start(objects, ordinal));
        self.load(ordinals);
    }

    fn remove(&mut self, ordinals: Range<usize>) {
        ordinals.clone().for_each(|ordinal| self.pods.prepare_stop(ordinal));
        self.unload(ordinals.clone());
        self.pods.stop(ordinals);
    }

    /// Starts three pods. The first is live without the others, but not ready.
    fn start(&mut self) {
        let objects = self.render();
        self.pods.start(&objects, 0);
        self.pods.get(0).await_probe("livenessProbe");
        assert!(self.pods.get(0).probe("readinessProbe").contains(" 503 "));
        (1..3).for_each(|ordinal| self.pods.start(&objects, ordinal));
        (0..3).for_each(|ordinal| self.pods.get(ordinal).await_probe("readinessProbe"));
        self.await_members(3);
        self.load(0..3);
    }

    fn restart_all(&mut self) {
        self.unload(0..3);
        self.pods.stop(0..3);
        self.start();
    }

    /// Does what a StatefulSet does about the present values. Returns how many pods it has replaced.
    fn upgrade(&mut self) -> usize {
        let (objects, before) = (self.render(), self.pods.count());
        let wanted = objects.set()["replicas"].as_i64().expect("a number") as usize;
        self.pods.mount(&objects);
        self.add(&objects, before..wanted);
        self.remove(wanted..before);
        let is_outdated = |ordinal: &usize| self.pods.get(*ordinal).template != objects.set()["template"];
        let outdated: Vec<usize> = (0..wanted).rev().filter(is_outdated).collect();
        for &ordinal in &outdated {
            self.remove(ordinal..ordinal + 1);
            self.add(&objects, ordinal..ordinal + 1);
        }
        outdated.len()
    }

    fn resize(&mut self, replicas: usize) {
        self.values["replicas"] = json!(replicas);
        assert_eq!(self.upgrade(), 0);
        self.await_members(replicas);
    }

    /// Waits until the cluster has exactly so many members, and has spread the keys over them.
    fn await_members(&self, count: usize) {
        let mut client = self.connect(0);
        for field in ["cluster_known_nodes", "cluster_size"] {
            await_text(&format!("{field}:{count}"), || text(&await_reply(&mut client, "CLUSTER INFO")));
        }
        for part in ["zone-2", "left to do: nothing"] {
            await_text(part, || text(&await_reply(&mut client, "CLUSTER STATUS")));
        }
    }

    fn assert_certificate(&self, ordinal: usize) {
        let addr = self.pods.get(ordinal).address("resp-tls").expect("a port");
        let name = "localhost".try_into().expect("a name");
        let mut session =
            rustls::ClientConnection::new(self.authority.client(None), name).expect("a session");
        session
            .complete_io(&mut std::net::TcpStream::connect(addr).expect("a connection"))
            .expect("a handshake");
        let latest = CertificateDer::from_pem_file(self.authority.path("node.crt")).expect("a certificate");
        assert_eq!(session.peer_certificates(), Some(&[latest][..]));
    }

    fn ids(&self) -> Vec<String> {
        (0..self.pods.count())
            .map(|ordinal| text(&await_reply(&mut self.connect(ordinal), "CLUSTER MYID")))
            .collect()
    }
}

#[test]
fn a_cluster_gets_a_new_password_secret_certificate_and_quota_and_grows_and_shrinks() {
    let Some(mut release) = Release::new() else { return };
    release.certify();
    release.start();

    release.values["passwords"] = json!(["old", "new"]);
    release.values["previousClusterSecret"] = release.values["clusterSecret"].take();
    release.values["clusterSecret"] = json!("second secret");
    release.values["caches"]["sessions"]["maxmemory"] = json!("64mb");
    release.certify();
    assert_eq!(release.upgrade(), 3);

    release.password = "new";
    release.unload(0..3);
    release.load(0..3);
    release.values["passwords"] = json!(["new"]);
    release.values["previousClusterSecret"] = json!("");
    assert_eq!(release.upgrade(), 3);

    release.resize(5);
    for ordinal in 0..5 {
        release.assert_certificate(ordinal);
        let mut client = release.connect(ordinal);
        assert!(await_reply(&mut client, "CONFIG GET cache").to_string().contains("maxmemory=64mb"));
        assert!(await_reply(&mut client, "AUTH old").is_error());
    }
    release.resize(3);

    let ids = release.ids();
    release.restart_all();
    assert_eq!(release.ids(), ids, "a volume keeps its node's identity");
    release.unload(0..3);
}

#[test]
#[ignore = "it replaces each pod four times: make test-pods"]
fn old_volumes_return_after_tls_has_been_turned_on_with_another_authority() {
    let Some(mut release) = Release::new() else { return };
    release.values["persistence"] = json!({"save": "3600 1"});
    release.start();
    release.resize(5);
    let ids = release.ids();
    release.resize(3);

    release.values["previousClusterSecret"] = release.values["clusterSecret"].take();
    release.values["clusterSecret"] = json!("second secret");
    release.certify();
    release.values["tls"]["keepPlainPorts"] = json!(true);
    assert_eq!(release.upgrade(), 3);

    let pem = |authority: &Authority| fs::read_to_string(authority.path("ca.crt")).expect("a file");
    let first = std::mem::replace(&mut release.authority, Authority::new("second"));
    let both = json!(pem(&first) + &pem(&release.authority));
    release.values["tls"]["authority"] = both.clone();
    assert_eq!(release.upgrade(), 3);
    release.certify();
    let second = std::mem::replace(&mut release.values["tls"]["authority"], both);
    assert_eq!(release.upgrade(), 3);
    release.values["tls"]["authority"] = second;
    release.values["tls"]["keepPlainPorts"] = json!(false);
    release.values["previousClusterSecret"] = json!("");
    assert_eq!(release.upgrade(), 3);

    // These two have missed all of that, and know no member's address any more.
    release.resize(5);
    assert_eq!(release.ids(), ids);
    (0..5).for_each(|ordinal| release.assert_certificate(ordinal));
    release.unload(0..5);
}
