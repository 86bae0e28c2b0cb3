//! The [model of an operator](shoal_testkit::operator) on real processes.
//!
//! `SHOAL_OPERATOR_SEEDS=n` draws n plans from seed `SHOAL_OPERATOR_FIRST` on, and `SHOAL_OPERATOR_PLAN` gives plans as a failure
//! prints them, separated by `;`. `SHOAL_BINARY` names another binary to test.

use crate::harness::disk::Host;
use crate::harness::{self, text};
use shoal_testkit::operator::{self, Action, Cache, Copies, Outcome, Persistence, Plan, Request, Site};
use shoal_testkit::resp::{Client, PATIENCE, encode};
use shoal_testkit::server::free_port;
use shoal_testkit::{TempDir, Value, notation};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// The number of steps that are drawn for a plan.
const STEPS: usize = 12;
const KEYS_PER_CACHE: usize = 100;
const LEASE_MS: u64 = 2000;

struct Machine {
    host: Host,
    admin_port: u16,
    /// The node's name in the cluster, once it is being drained.
    name: String,
}

struct Processes {
    binary: PathBuf,
    persistence: Persistence,
    machines: Vec<Machine>,
    backups: TempDir,
    began: Instant,
    notes: String,
}

impl Processes {
    fn new(persistence: Persistence) -> Processes {
        Processes {
            binary: harness::campaign_binary(),
            persistence,
            machines: Vec::new(),
            backups: TempDir::new().expect("a directory"),
            began: Instant::now(),
            notes: String::new(),
        }
    }

    /// The machine with this number, which may be the next new one.
    fn machine(&mut self, node: usize) -> &mut Machine {
        if node == self.machines.len() {
            let mut host = Host::saving(&[]).expect("there is a compiler");
            (host.binary, host.machine) = (self.binary.clone(), harness::machine::Machine::new());
            self.machines.push(Machine {
                host,
                admin_port: free_port().expect("a free port"),
                name: String::new(),
            });
        }
        &mut self.machines[node]
    }

    fn addr(&self, node: usize) -> SocketAddr {
        self.machines[node].host.place.addr
    }

    fn backup(&self) -> PathBuf {
        self.backups.join("backup.rdb")
    }

    /// The text of a reply that is no error.
    fn order(&mut self, node: usize, line: &str) -> Outcome<String> {
        let reply = self.send(node, &[(0, line.into())]).remove(0);
        if reply.is_error() { Err(format!("n{node} answers {reply}")) } else { Ok(text(&reply)) }
    }

    /// Succeeds if CLUSTER STATUS has all `parts`, or says that the node is alone.
    fn status_has(&mut self, node: usize, parts: &[&str]) -> Outcome {
        let status = self.order(node, "CLUSTER STATUS")?;
        let holds = status.starts_with("alone") || parts.iter().all(|part| status.contains(part));
        if holds { Ok(()) } else { Err(status) }
    }

    /// Asks a health check; the error is the whole response.
    fn health(&self, node: usize, name: &str) -> Outcome {
        let addr = SocketAddr::new(self.addr(node).ip(), self.machines[node].admin_port);
        let response = connect(addr).and_then(|mut stream| {
            write!(stream, "GET /health/{name} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n")?;
            io::read_to_string(stream)
        });
        let response = response.map_err(|error| error.to_string())?;
        if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(response) }
    }

    /// Adds the replies to `replies` until the connection fails.
    fn pipeline(&self, node: usize, requests: &[Request], replies: &mut Vec<Value>) -> io::Result<()> {
        let mut client = Client::connect(self.addr(node))?;
        for batch in requests.chunk_by(|one, next| one.0 == next.0) {
            let selected = client.line(&format!("SELECT {}", batch[0].0))?;
            if selected.is_error() {
                return Err(io::Error::other(selected.to_string()));
            }
            let encoded = |(_, line): &Request| encode(&notation::words(line).expect("a request"));
            client.send_raw(&batch.iter().flat_map(encoded).collect::<Vec<u8>>())?;
            for _ in batch {
                // A node holds a request for ten seconds, and must not run it after the next one has been sent.
                replies.push(client.recv_within(3 * PATIENCE)?.ok_or(io::ErrorKind::TimedOut)?);
            }
        }
        Ok(())
    }

    fn download(&self, node: usize) -> io::Result<()> {
        let mut stream = BufReader::new(connect(self.addr(node))?);
        stream.get_mut().write_all(b"SYNC\r\n")?;
        let head = stream.by_ref().lines().find(|line| !line.as_ref().is_ok_and(String::is_empty));
        let head = head.ok_or(io::ErrorKind::UnexpectedEof)??;
        let len = head.strip_prefix('$').and_then(|len| len.parse().ok());
        let mut file = vec![0; len.ok_or_else(|| io::Error::other(head))?];
        stream.read_exact(&mut file)?;
        std::fs::write(self.backup(), file)
    }

    /// What the operator has done, and the nodes' logs.
    fn report(&self) -> String {
        let log = |(node, machine): (usize, &Machine)| {
            format!("\n--- n{node}, {}\n{}", machine.host.place.addr, machine.host.log())
        };
        self.notes.clone() + &self.machines.iter().enumerate().map(log).collect::<String>()
    }
}

fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(3 * PATIENCE))?;
    Ok(stream)
}

impl Site for Processes {
    // On a crowded machine, a build without optimisation takes minutes to move all partitions.
    fn patience_ms(&self) -> u64 {
        300_000
    }

    fn lease_ms(&self) -> u64 {
        LEASE_MS
    }

    fn can(&self, _: Action) -> bool {
        true
    }

    fn keys(&self) -> Vec<(Cache, String)> {
        let of = |cache| (0..KEYS_PER_CACHE).map(move |nth| (cache, format!("{cache:?}:{nth}")));
        Cache::ALL.into_iter().flat_map(of).collect()
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn pause(&mut self, ms: u64) {
        std::thread::sleep(Duration::from_millis(ms));
    }

    fn note(&mut self, line: &str) {
        // The time of day, as in the nodes' logs.
        let ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() % 86_400_000;
        let (hours, minutes, seconds) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60);
        self.notes += &format!("{hours:02}:{minutes:02}:{seconds:02}.{:03} {line}\n", ms % 1000);
    }

    fn start(&mut self, node: usize, others: &[usize]) {
        let seeds: Vec<String> = others.iter().map(|other| self.addr(*other).to_string()).collect();
        let (seeds, admin_port) = (seeds.join(" "), self.machine(node).admin_port.to_string());
        let lease_ms = LEASE_MS.to_string();
        // A node may stay down for several steps.
        let mut directives = vec![
            ("cluster-lease-time", &lease_ms[..]),
            ("cluster-evict-delay", "3000"),
            ("cluster-rebuild-delay", "2"),
            ("admin-port", &admin_port),
        ];
        directives.extend(self.persistence.directives());
        directives.extend(Cache::ALL.into_iter().filter_map(|cache| Some(("cache", cache.directive()?))));
        directives.extend((!others.is_empty()).then_some(("join", &seeds[..])));
        let host = &mut self.machines[node].host;
        host.args =
            directives.into_iter().flat_map(|(name, value)| [format!("--{name}"), value.into()]).collect();
        host.spawn();
    }

    fn stop(&mut self, node: usize) {
        harness::cluster::signal(self.machines[node].host.server(), "TERM");
    }

    fn exit(&mut self, node: usize) -> Option<bool> {
        self.machines[node].host.exit().map(|status| status.success())
    }

    fn kill(&mut self, nodes: &[usize]) {
        // No node must have the time to react to the end of another.
        let pids = nodes.iter().map(|node| self.machines[*node].host.server().pid().to_string());
        assert!(Command::new("kill").arg("-KILL").args(pids).status().expect("kill runs").success());
        for node in nodes {
            let host = &mut self.machines[*node].host;
            if self.persistence == Persistence::Always { host.cut_power() } else { host.kill() }
        }
    }

    fn wipe(&mut self, node: usize) {
        self.machines[node].host.wipe();
    }

    fn set_full(&mut self, node: usize, is_full: bool) {
        let host = &self.machine(node).host;
        if host.dir.join("full").exists() != is_full {
            host.set("full", is_full);
            host.set("full-for-snapshots", is_full);
        }
    }

    fn set_paused(&mut self, node: usize, is_paused: bool) {
        harness::cluster::signal(self.machines[node].host.server(), if is_paused { "STOP" } else { "CONT" });
    }

    fn shift_clock(&mut self, node: usize, seconds: i64) {
        self.machines[node].host.machine.as_ref().expect("each host has one").set_clock(seconds);
    }

    fn ready(&mut self, node: usize) -> Outcome {
        self.health(node, "ready")
    }

    fn safe(&mut self, node: usize) -> Outcome {
        self.health(node, "safe")
    }

    fn settled(&mut self, node: usize) -> Outcome {
        self.status_has(node, &["left to do: nothing", "; 0 with fewer", " 0 that nobody serves"])
    }

    fn copies(&mut self, node: usize) -> Outcome<Copies> {
        let (info, status) = (self.order(node, "INFO cluster")?, self.order(node, "CLUSTER STATUS")?);
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.parse::<usize>().ok());
        let held = field("shoal_partitions_served:").zip(field("shoal_partitions_copied:"));
        let with_fewer =
            status.split_once(" with fewer").and_then(|(text, _)| text.rsplit(' ').next()?.parse().ok());
        let ((served, copied), with_fewer) = held.zip(with_fewer).ok_or(status)?;
        Ok(Copies { partitions: 256, held: served + copied, with_fewer })
    }

    fn compare_copies(&mut self, nodes: &[usize]) -> Outcome {
        let servers = Vec::from_iter(nodes.iter().map(|node| self.machines[*node].host.server()));
        // A plan may end with too few healthy nodes for a second copy.
        harness::copies::await_equal(&servers, 1)
    }

    fn send(&mut self, node: usize, requests: &[Request]) -> Vec<Value> {
        let mut replies = Vec::new();
        if let Err(error) = self.pipeline(node, requests, &mut replies) {
            replies.resize(requests.len(), Value::Error(error.to_string().into_bytes()));
        }
        replies
    }

    fn save(&mut self, node: usize) -> Outcome {
        self.order(node, "SAVE").map(drop)
    }

    fn rewrite(&mut self, node: usize) -> Outcome {
        self.order(node, "BGREWRITEAOF").map(drop)
    }

    fn drain(&mut self, via: usize, node: usize) -> Outcome {
        // After the loss of a disk, two members have this address.
        let name = self.order(node, "CLUSTER MYID")?;
        self.order(via, &format!("CLUSTER DRAIN {name}"))?;
        self.machines[node].name = name;
        Ok(())
    }

    fn drained(&mut self, via: usize, node: usize) -> Outcome {
        self.status_has(via, &[&format!("drained: {} ", self.addr(node))])
    }

    fn forget(&mut self, via: usize, node: usize) -> Outcome {
        self.order(via, &format!("CLUSTER FORGET {}", self.machines[node].name)).map(drop)
    }

    fn back_up(&mut self, node: usize) -> Outcome {
        self.download(node).map_err(|error| error.to_string())
    }

    fn restore(&mut self, node: usize) -> Outcome {
        let mut command = Command::new(&self.binary);
        let output = command.arg("restore").arg(self.backup()).arg(self.addr(node).to_string()).output();
        let output = output.expect("the binary runs");
        if output.status.success() { Ok(()) } else { Err(format!("shoal restore: {output:?}")) }
    }

    fn place_backup(&mut self, node: usize) -> Outcome {
        let snapshot = self.machine(node).host.dir.join("dump.rdb");
        std::fs::copy(self.backup(), snapshot).map(drop).map_err(|error| error.to_string())
    }
}

/// Plays all plans, and fails at the end if one has failed.
fn play(plans: impl IntoIterator<Item = Plan>) {
    if Host::new(&[]).is_none() {
        return;
    }
    let mut failures = String::new();
    for plan in plans {
        let mut site = Processes::new(plan.persistence);
        match operator::play(&plan, &mut site) {
            Ok(()) => println!("passed in {} s: {plan}", site.now_ms() / 1000),
            Err(why) => {
                let failure = format!("SHOAL_OPERATOR_PLAN='{plan}'\n{why}\n");
                println!("FAILED: {failure}{}", site.report());
                failures += &failure;
            }
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

fn play_written(plans: &[&str]) {
    play(plans.iter().map(|plan| plan.parse().unwrap_or_else(|why| panic!("{why}"))));
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

mod long {
    use super::*;

    #[test]
    fn drawn_plans_lose_no_data() {
        if let Ok(plans) = std::env::var("SHOAL_OPERATOR_PLAN") {
            return play_written(&Vec::from_iter(plans.split(';')));
        }
        let first = number("SHOAL_OPERATOR_FIRST").unwrap_or(3);
        let seeds = first..first + number("SHOAL_OPERATOR_SEEDS").unwrap_or(2);
        play(seeds.inspect(|seed| println!("seed {seed}")).map(|seed| Plan::draw(seed, STEPS)));
    }

    #[test]
    fn regions_lose_no_data() {
        let plans = [
            "manual 3 busy: write, save, region 0, region 2, write, delete, region 4, kill-all, region 3, region 0, back-up, \
             write, restore, reshard, write, save, kill-all",
            "everysec 3 busy: write, region 2, region 3, delete, rewrite, crash, join, reshard, kill-all, region 2, reshard, \
             write, kill-all",
        ];
        play_written(&plans);
    }

    /// In the first plan, saved keys must survive although they move. In the second, no log may bring back older values
    /// of keys without replicas.
    #[test]
    fn files_lose_no_data() {
        play_written(&[
            "often 4 busy: write, save, stop-all 9, kill-all 57, start 19, restore-new 23, wipe 56, region 27, wipe \
             39, back-up 28, start 55, start 28, stop-all 26, kill-all 33, kill-all",
            "everysec 4: write, save, back-up 10, settle 25, reshard 17, kill-all-and-wipe 36, stop-all 34, write 57, \
             restore-file 33, region 1, write 4, kill-all 48, settle 40, free 23, kill-all",
        ]);
    }

    #[test]
    fn one_nodes_trouble_costs_no_keys() {
        play_written(&[
            "none 3 busy: write, cram 1, clock 1, roll, hang 2, stall 3, wipe-and-kill, flap 1, clock, kill 2, start",
            "everysec 4: write, cram, clock 2, crash 2, wipe-and-kill 1, stall, roll, forget 1, cram 2, hang",
        ]);
    }
}
