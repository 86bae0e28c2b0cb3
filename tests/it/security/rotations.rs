//! Follows the rotations of `docs/security.md` with the blocks of that page, while clients count.

mod certificates;
mod old_logins;
mod passwords;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle};

use shoal::internals::cluster::link::{Identity, LinkError};
use shoal_testkit::resp::Client;
use shoal_testkit::server::Place;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use shoal_testkit::{Server, TempDir};

use crate::cluster::joining::{link, stranger};
use crate::harness::asking::says;
use crate::harness::cluster::{SETTLES, partitions, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{BINARY, eventually_within, text};
use crate::security::tls::Authority;

const PASSWORD: &str = "A user's password";
const SECRET: &str = "The cluster's secret";
const TLS: &str = "TLS between nodes";
const BEFORE: &str = "cluster-secret old-secret\nrequirepass old-password\n";

/// The block with this `number` under a `heading` of the page.
fn block(heading: &str, number: usize) -> String {
    let page = include_str!("../../../docs/security.md");
    let section = page.split("\n### ").find(|section| section.starts_with(heading)).expect(heading);
    section.split("```\n").nth(2 * number + 1).expect("such a block").replace("interval 60", "interval 1")
}

fn until(what: &str, holds: impl FnMut() -> bool) {
    eventually_within(SETTLES, what, holds);
}

fn log(node: &Server) -> String {
    fs::read_to_string(node.dir().join("log")).expect("its log")
}

fn field(client: &mut Client, name: &str) -> String {
    let info = text(&client.line("INFO tls stats").expect("a reply"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).expect(name).into()
}

/// A connection that has logged in, unless `password` is empty; `None` if it is refused.
fn log_in(addr: SocketAddr, password: &str) -> Option<Client> {
    let mut client = Client::connect(addr).ok()?;
    (password.is_empty() || client.call(&["AUTH", password]).ok()?.to_string() == "+OK").then_some(client)
}

/// A client that counts through some nodes, over ever new connections.
struct Load(Arc<AtomicBool>, Option<JoinHandle<()>>);

impl Load {
    fn start(addrs: Vec<SocketAddr>, password: &'static str) -> Load {
        let (stop, name) = (Arc::new(AtomicBool::new(false)), fastrand::u64(..));
        let stopped = Arc::clone(&stop);
        let count = move || {
            for (round, addr) in (1..).zip(addrs.iter().cycle()) {
                let is_last = stopped.load(SeqCst);
                let mut client = log_in(*addr, password).expect("the password is accepted");
                for key in 0..50 {
                    assert_eq!(says(&mut client, &format!("INCR {name}:{key}")), format!(":{round}"));
                }
                if is_last {
                    return;
                }
            }
        };
        Load(stop, Some(thread::spawn(count)))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
        let has_failed = self.1.take().is_some_and(|thread| thread.join().is_err());
        assert!(!has_failed || thread::panicking(), "a request has failed");
    }
}

/// Nodes that read one file.
struct Site {
    nodes: Vec<Server>,
    places: Vec<Place>,
    /// It stands for `/etc/shoal`, and has the nodes' directories.
    etc: TempDir,
    binary: PathBuf,
    /// What clients log in with.
    password: &'static str,
}

impl Site {
    fn start(size: usize, lines: &str, password: &'static str) -> Site {
        Site::of(BINARY.into(), size, lines, password)
    }

    /// Starts nodes of `binary`. Later processes are of this build.
    fn of(binary: PathBuf, size: usize, lines: &str, password: &'static str) -> Site {
        let etc = TempDir::new().expect("a directory");
        let mut site = Site { nodes: Vec::new(), places: Vec::new(), etc, binary, password };
        site.write(lines);
        (0..size).for_each(|_| site.add());
        site.binary = BINARY.into();
        site.settle();
        site
    }

    fn localize(&self, lines: &str) -> String {
        lines.replace("/etc/shoal", &self.etc.display().to_string())
    }

    fn write(&self, lines: &str) {
        fs::write(self.etc.join("shoal.conf"), self.localize(lines)).expect("written");
    }

    /// Makes an authority and a certificate, in files whose names begin with `prefix`.
    fn certify(&self, prefix: &str) -> Authority {
        let authority = Authority::new(&format!("{prefix}authority"));
        authority.sign("node");
        for name in ["ca.crt", "node.crt", "node.key"] {
            fs::copy(authority.path(name), self.etc.join(format!("{prefix}{name}"))).expect("copied");
        }
        authority
    }

    fn add(&mut self) {
        let dir = self.etc.join(self.places.len().to_string());
        fs::create_dir(&dir).expect("a directory");
        self.places.push(Place::new(dir).expect("free ports"));
        self.nodes.push(self.spawn(self.nodes.len()));
    }

    fn spawn(&self, at: usize) -> Server {
        let (mut command, place, seed) = (Command::new(&self.binary), &self.places[at], &self.places[0]);
        place.tell(command.arg(self.etc.join("shoal.conf")));
        command.args(["--workers", "2", LONGEST_LEASE]);
        if at > 0 {
            command.args(["--join", &format!("{}@{}", seed.addr, seed.cluster_port)]);
        }
        let node = Server::other(command, Some(place.addr), None).expect("it starts");
        fs::write(node.dir().join("cluster-port"), place.cluster_port.to_string()).expect("written");
        node
    }

    /// Waits until every node serves, and finds that all are up and nothing moves.
    fn settle(&self) {
        let size = self.nodes.len();
        let is_settled = |place: &Place| {
            let mut client = log_in(place.addr, self.password)?;
            let size_of_data = client.line("DBSIZE").ok()?;
            (size_of_data.int().is_some() || size_of_data.to_string().contains("upstream")).then_some(())?;
            let shards = partitions(&mut client).ok()?;
            let primaries = shards.items().iter().filter_map(|shard| shard.items().get(3)?.items().first());
            let primaries: std::collections::BTreeSet<_> =
                primaries.map(|node| text(&node.items()[1])).collect();
            let status = text(&client.line("CLUSTER STATUS").ok()?);
            Some(size == 1 || primaries.len() == size && status.contains("left to do: nothing"))
        };
        until("the nodes settle", || self.places.iter().all(|place| is_settled(place) == Some(true)));
    }

    fn stop(&mut self, at: usize) {
        signal(&self.nodes[at], "TERM");
        assert!(self.nodes[at].wait(SETTLES).expect("it stops").success());
    }

    /// Restarts the nodes in turn with these `lines`, under load at the others.
    fn round(&mut self, lines: &str) {
        self.write(lines);
        for at in (0..self.nodes.len()).rev() {
            let others =
                self.places.iter().map(|place| place.addr).filter(|addr| *addr != self.places[at].addr);
            let _load = Load::start(others.collect(), self.password);
            self.stop(at);
            self.nodes[at] = self.spawn(at);
            self.settle();
        }
    }

    /// Kills all nodes, and starts them with these `lines`.
    fn restart_all(&mut self, lines: &str) {
        self.write(lines);
        self.nodes.clear();
        self.nodes = (0..self.places.len()).map(|at| self.spawn(at)).collect();
        self.settle();
    }

    fn load(&self) -> Load {
        Load::start(self.places.iter().map(|place| place.addr).collect(), self.password)
    }

    fn client(&self, at: usize) -> Client {
        log_in(self.places[at].addr, self.password).expect("the password is accepted")
    }

    /// Runs commands, each of which must be answered with OK by all nodes that it asks.
    fn run(&self, lines: &str) {
        for line in self.localize(lines).lines() {
            let mut reply = String::new();
            repeat_if_stalled(|| {
                reply = says(&mut self.client(0), line);
                if reply.contains("UNREACHABLE") || reply.contains("UNKNOWN") {
                    disturbed(format!("{line}: {reply}"));
                }
            });
            let asked = if line.starts_with("CLUSTER EACH") { self.nodes.len() } else { 1 };
            assert_eq!(reply.matches("+OK").count(), asked, "{line}: {reply}");
        }
    }

    /// Waits until these fields of INFO are 0 at all nodes.
    fn await_none(&self, names: &[&str]) {
        for (at, name) in (0..self.nodes.len()).flat_map(|at| names.iter().map(move |name| (at, name))) {
            let mut client = self.client(at);
            until(name, || field(&mut client, name) == "0");
        }
    }

    /// What each node answers to a plain link with `secret`.
    fn answers(&self, secret: &str) -> impl Iterator<Item = Result<(), LinkError>> {
        let newcomer = Identity { secret: secret.into(), ..stranger(0) };
        self.nodes.iter().map(move |node| link(node, &newcomer))
    }

    fn assert_only_tls(&self, secret: &str) {
        self.await_none(&["links_plain_accepted", "links_plain"]);
        assert!(self.answers(secret).all(|answer| matches!(answer, Err(LinkError::Encryption { .. }))));
    }

    fn assert_only_new_secrets(&self) {
        assert!(self.answers("old-secret").all(|answer| matches!(answer, Err(LinkError::WrongSecret))));
        assert!(self.answers("new-secret").all(|answer| answer.is_ok()));
        assert!(self.places.iter().all(|place| log_in(place.addr, "old-password").is_none()));
    }

    /// The order in which sets on all nodes list the same members, which shows how the nodes hash.
    fn orders(&self) -> std::collections::BTreeSet<String> {
        let (mut client, members) = (self.client(0), (0..200).map(|n| format!(" m{n}")).collect::<String>());
        let order = |key| {
            says(&mut client, &format!("SADD set{key}{members}"));
            let all = client.line(&format!("SSCAN set{key} 0 COUNT 1000")).expect("a reply");
            all.items()[1].to_string()
        };
        (0..40).map(order).collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if thread::panicking() {
            self.nodes.iter().for_each(|node| eprintln!("--- {}\n{}", node.resp_addr(), log(node)));
        }
    }
}

#[test]
fn a_member_cannot_go_back_to_plain_links_by_itself() {
    let mut site = Site::start(2, BEFORE, "old-password");
    site.certify("");
    site.run(&block(TLS, 2));
    site.assert_only_tls("old-secret");
    site.nodes.pop();
    site.nodes.push(site.spawn(1));
    until("it is refused", || log(&site.nodes[1]).contains("tls-cluster is yes at the peer, and no here"));
    assert_eq!(field(&mut site.client(0), "links_plain"), "0");
}

mod long {
    use super::*;

    /// With `SHOAL_PREVIOUS`, the first round is also the upgrade from the previous release.
    #[test]
    fn secret_password_and_tls_change_by_restarts_in_turn() {
        let first = std::env::var_os("SHOAL_PREVIOUS").map_or(BINARY.into(), PathBuf::from);
        let mut site = Site::of(first, 3, BEFORE, "old-password");
        site.certify("");
        let orders = site.orders();
        assert_eq!(orders.len(), 1);
        let lines = |round| [PASSWORD, SECRET, TLS].map(|heading| block(heading, round)).concat();
        site.round(&lines(0));
        site.assert_only_tls("new-secret");
        site.await_none(&["links_previous_secret"]);
        site.password = "new-password";
        site.round(&lines(1));
        site.await_none(&["links_encrypted"]);
        site.assert_only_new_secrets();
        // The hash function must not change with the secret, or scans would miss keys after a failover.
        site.add();
        site.settle();
        assert_eq!(site.orders(), orders);
    }

    #[test]
    fn secret_password_tls_and_authority_change_without_a_restart() {
        let mut site = Site::start(3, BEFORE, "old-password");
        site.certify("");
        site.certify("new-");
        fs::copy(site.etc.join("ca.crt"), site.etc.join("old-ca.crt")).expect("copied");
        let load = site.load();
        site.run(&block(PASSWORD, 2));
        site.run(&block(TLS, 2));
        site.assert_only_tls("old-secret");
        drop(load);
        site.password = "new-password";
        let _load = site.load();
        site.run(&block(PASSWORD, 3));
        let reloads = |node| log(node).matches("the TLS files have changed").count();
        for step in 0..3 {
            let before: Vec<usize> = site.nodes.iter().map(reloads).collect();
            let script = block("Certificates and authorities", step);
            assert!(
                Command::new("sh")
                    .args(["-ec", &script])
                    .current_dir(&*site.etc)
                    .status()
                    .expect("sh")
                    .success()
            );
            until("all have the files", || {
                site.nodes.iter().zip(&before).all(|(node, before)| reloads(node) > *before)
            });
        }
        // Each link gets a new connection, and so needs the new certificates.
        site.run(&block(SECRET, 2));
        site.await_none(&["links_previous_secret", "links_plain"]);
        site.run(&block(SECRET, 3));
        site.run(&block(TLS, 3));
        site.await_none(&["links_encrypted"]);
        site.assert_only_new_secrets();
    }

    #[test]
    fn a_cluster_gets_its_first_secret_and_a_node_that_lacks_it_is_cut_off() {
        let mut site = Site::start(2, "requirepass old-password\n", "old-password");
        site.write("requirepass old-password\ncluster-secret new-secret\ncluster-secret-previous none\n");
        site.stop(1);
        site.nodes[1] = site.spawn(1);
        site.settle();
        drop(site.load());
        let (mut left, mut changed) = (site.client(0), site.client(1));
        assert_ne!(field(&mut changed, "links_previous_secret"), "0");
        assert_eq!(says(&mut changed, "CONFIG SET cluster-secret-previous ''"), "+OK");
        until("it has no links", || field(&mut left, "links_plain") == "0");
        until("the log says why", || {
            log(&site.nodes[1]).contains("neither cluster-secret nor cluster-secret-previous")
        });
        assert_eq!(says(&mut left, "CONFIG SET cluster-secret new-secret"), "+OK");
        until("it has links again", || field(&mut left, "links_plain") != "0");
    }
}
