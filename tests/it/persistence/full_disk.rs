//! Tests of a full disk under the file in which a node stores the cluster metadata. The disk is a small file
//! system in a mount namespace.
//!
//! The tests need permission to create mount namespaces (root); without it they print a message and do
//! nothing.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::stalls::repeat_if_stalled;

use crate::harness;
use crate::harness::cluster::{Cluster, Writer, assert_no_errors, assert_nothing_lost, member};

/// Maximum time for a node to detect the problem or to restart.
const PATIENCE: Duration = Duration::from_secs(60);

/// A small file system that is visible only in its mount namespace. A process keeps the namespace alive as
/// long as its standard input is open.
pub struct Disk {
    keeper: Child,
    pub directory: PathBuf,
}

impl Disk {
    /// Creates a disk of `kib` KiB; `None` without permission.
    pub fn new(kib: usize) -> Option<Disk> {
        let port = free_port().expect("a free port");
        let directory = std::env::temp_dir().join(format!("shoal-disk-{}-{port}", std::process::id()));
        let script = format!(
            "mkdir -p {0} && mount -t tmpfs -o size={kib}k tmpfs {0} && echo ready && cat",
            directory.display()
        );
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut keeper = command.stderr(Stdio::null()).spawn().ok()?;
        let mut said = String::new();
        let read = keeper.stdout.take().map(|out| BufReader::new(out).read_line(&mut said));
        let disk = Disk { keeper, directory };
        (read.is_some_and(|read| read.is_ok()) && said == "ready\n").then_some(disk)
    }

    /// Builds a command that runs in the namespace.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-t", &self.keeper.id().to_string(), "-m", program]);
        command
    }

    fn resize(&self, kib: usize) {
        let mut mount = self.command("mount");
        mount.args(["-o", &format!("remount,size={kib}k")]).arg(&self.directory);
        assert!(mount.status().expect("mount runs").success());
    }

    /// The path of a file on the disk, as seen from outside the namespace.
    pub fn file(&self, name: &str) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.keeper.id()));
        root.join(self.directory.strip_prefix("/").expect("an absolute path")).join(name)
    }

    /// Fills the remaining space.
    pub fn fill(&self) {
        let mut file = File::create(self.file("filler")).expect("a file is made");
        let block = [1; 4096];
        while file.write_all(&block).is_ok() {}
    }

    pub fn clear(&self) {
        std::fs::remove_file(self.file("filler")).expect("it is there");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        let _ = self.keeper.wait();
        let _ = std::fs::remove_dir(&self.directory);
    }
}

/// A node that stores its file on `disk` and belongs to the cluster of `seed`.
struct Tenant<'d> {
    disk: &'d Disk,
    seed: SocketAddr,
    place: Place,
}

impl<'d> Tenant<'d> {
    fn new(disk: &'d Disk, seed: &Server) -> Tenant<'d> {
        let place = Place::new(disk.directory.clone()).expect("free ports");
        Tenant { disk, seed: seed.resp_addr(), place }
    }

    fn command(&self) -> Command {
        let mut command = self.disk.command(harness::BINARY);
        command.args(["--workers", "2", "--save", "", "--join", &self.seed.to_string()]);
        self.place.tell(command.args(harness::NO_REBUILD_DELAY));
        command
    }

    /// Starts the node and waits until it replies.
    fn start(&self) -> Server {
        Server::other(self.command(), Some(self.place.addr), None).expect("a node starts")
    }

    /// Starts the node without waiting for it to reply.
    fn attempt(&self) -> Server {
        Server::other(self.command(), None, None).expect("a node is started")
    }
}

/// Checks that a node has ended because of the full disk, and has logged the reason.
fn assert_ended_for_want_of_space(node: &mut Server) {
    let status = node.wait(PATIENCE).expect("it ends");
    let log = std::fs::read_to_string(node.dir().join("log")).unwrap_or_default();
    assert_eq!(status.code(), Some(1), "{log}");
    let line = log.lines().find(|line| line.contains("ERROR")).unwrap_or_default();
    assert!(line.contains("shoal-cluster.redb") && line.contains("No space left on device"), "{log}");
}

/// Creates a user that takes up space; returns whether that succeeded.
fn set_user(client: &mut Client, number: usize) -> bool {
    let patterns = (0..200).map(|i| format!("~a-pattern-that-takes-room:{number}:{i}"));
    let request: Vec<String> = ["ACL", "SETUSER", &format!("user{number}"), "on", ">secret", "+get"]
        .into_iter()
        .map(String::from)
        .chain(patterns)
        .collect();
    client.call(&request).expect("a reply").to_string() == "+OK"
}

/// Creates users through `cluster` until `node`, which must store them too, has ended; returns the number of
/// users.
fn set_until_it_ends(cluster: &Cluster, node: &mut Server, mut users: usize) -> usize {
    let (until, mut client) = (Instant::now() + PATIENCE, cluster.nodes[0].connect());
    while node.wait(Duration::ZERO).is_err() {
        assert!(Instant::now() < until, "a full disk is not noticed\n{}", cluster.logs());
        // If the machine stalls, there may briefly be no leader to accept the change.
        users += usize::from(set_user(&mut client, users));
    }
    users
}

#[test]
fn a_node_that_finds_no_space_at_its_first_start_says_so_and_starts_later() {
    let Some(disk) = Disk::new(4) else {
        return shoal_testkit::skip("this user may not make mount namespaces");
    };
    let mut cluster = Cluster { nodes: vec![member(None)] };
    let tenant = Tenant::new(&disk, &cluster.nodes[0]);
    for kib in [4, 32, 64] {
        disk.resize(kib);
        assert_ended_for_want_of_space(&mut tenant.attempt());
    }
    // A partial write must not prevent the restart.
    disk.resize(4096);
    cluster.nodes.push(tenant.start());
    cluster.settle(2);
}

mod long {
    use super::*;

    #[test]
    fn a_full_disk_takes_one_node_out_and_nothing_else() {
        repeat_if_stalled(|| {
            let Some(disk) = Disk::new(4096) else {
                return shoal_testkit::skip("this user may not make mount namespaces");
            };
            let mut cluster = Cluster { nodes: vec![member(None)] };
            let second = member(Some(&cluster.nodes[0]));
            let tenant = Tenant::new(&disk, &cluster.nodes[0]);
            cluster.nodes.extend([second, tenant.start()]);
            cluster.settle(3);
            let writers: Vec<Writer> = (0..2)
                .map(|at| Writer::start(format!("d{at}"), cluster.nodes[at].resp_addr(), 100))
                .collect();
            let mut third = cluster.nodes.remove(2);
            disk.fill();
            let users = set_until_it_ends(&cluster, &mut third, 0);
            assert_ended_for_want_of_space(&mut third);
            // The other nodes continue and can agree on further changes.
            let target = cluster.nodes[1].connect().line("CLUSTER MYID").expect("a reply");
            let target = String::from_utf8_lossy(target.text().expect("a name")).into_owned();
            let moved =
                cluster.nodes[0].connect().line(&format!("CLUSTER MOVE 0-63 {target}")).expect("a reply");
            assert_eq!(moved.to_string(), "+OK");
            cluster.settle(2);
            // After a restart the node ends again, immediately or when more must be stored.
            let mut again = tenant.attempt();
            let users = set_until_it_ends(&cluster, &mut again, users);
            assert_ended_for_want_of_space(&mut again);
            disk.clear();
            cluster.nodes.push(tenant.start());
            cluster.settle(3);
            for node in &cluster.nodes {
                let mut client = node.connect();
                for user in 0..users {
                    let known = client.line(&format!("ACL GETUSER user{user}")).expect("a reply");
                    assert!(!known.items().is_empty(), "user{user}: {known}");
                }
            }
            let written = Vec::from_iter(writers.into_iter().map(Writer::stop));
            for (at, written) in written.iter().enumerate() {
                for node in &cluster.nodes {
                    assert_nothing_lost(&mut node.connect(), &format!("d{at}"), written);
                }
            }
            assert_no_errors(&cluster, &written);
        });
    }

    /// Nodes must store every decision, for example that another node is down. If they stopped as soon as their
    /// disks are full, all nodes could stop at once and lose the data in memory.
    #[test]
    fn nodes_go_on_for_long_while_their_disks_are_full() {
        let Some(disk) = Disk::new(32 << 10) else {
            return shoal_testkit::skip("this user may not make mount namespaces");
        };
        let mut cluster = Cluster { nodes: vec![member(None)] };
        let tenant = Tenant::new(&disk, &cluster.nodes[0]);
        cluster.nodes.push(tenant.start());
        cluster.settle(2);
        disk.fill();
        let mut client = cluster.nodes[0].connect();
        let users = (0..300).filter(|user| set_user(&mut client, *user)).count();
        assert_eq!(users, 300, "{}", cluster.logs());
        let known = cluster.nodes[1].connect().line("ACL GETUSER user299").expect("a reply");
        assert!(!known.items().is_empty(), "{known}{}", cluster.logs());
    }
}
