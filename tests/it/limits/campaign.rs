//! Sends drawn requests to nodes with a memory limit of 300 MB, or to a gateway with that limit before them. None may end, or have
//! more than that resident, and each must start again from its log. CONTRIBUTING.md lists the variables.

use super::crowds::{ask_and_stall, ask_at_once};
use super::requests::{self, Known, Requests, Words, words};
use super::{capped, capped_cluster, figure};
use crate::harness::asking::calls;
use crate::harness::cluster::{Cluster, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually_within, text};
use shoal_testkit::Server;
use shoal_testkit::resp::{Client, encode};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The memory limit, and the `ulimit -d` that gives it.
const LIMIT_MB: u64 = 300;
const ULIMIT_MB: u64 = (LIMIT_MB + 64) * 4 / 3;
/// How many connections stay open without reading.
const LINGERING: usize = 24;
/// How much more memory than at its start a gateway may use once its clients have gone.
const KEPT_MB: usize = 16;
const PATIENCE: Duration = Duration::from_secs(120);
const SETTINGS: [&[&str]; 3] =
    [&[], &["--maxmemory", "75%"], &["--maxmemory", "75%", "--maxmemory-policy", "allkeys-lru"]];

fn variable(name: &str) -> Option<u64> {
    std::env::var(format!("SHOAL_LIMITS_{name}")).ok().map(|text| text.parse().expect(name))
}

fn run(seed: u64) {
    let settings = SETTINGS[seed as usize % 3];
    let compresses = ["no", "yes"][usize::from(seed % 4 >= 2)];
    let usual = ["--appendonly", "yes", LONGEST_LEASE, "--compression", compresses];
    let args = [&usual, settings].concat();
    let has_gateway = seed % 9 >= 6;
    let members = if seed.is_multiple_of(2) && !has_gateway { 1 } else { 3 };
    let mut cluster = capped_cluster(&vec![ULIMIT_MB; members], &args);
    // Among the nodes, it gets all their checks.
    cluster.nodes.extend(has_gateway.then(|| capped_gateway(&cluster)));
    let gateway = cluster.nodes.get(members).map(|gateway| (gateway, used_mb(gateway)));
    let commands = requests::commands(&mut cluster.nodes[0].connect());
    let (is_over, sent) = (AtomicBool::new(false), AtomicUsize::new(0));
    let mut campaign = Campaign {
        nodes: &cluster.nodes,
        entrances: &cluster.nodes[if has_gateway { members } else { 0 }..],
        requests: Requests::new(seed),
        lingering: VecDeque::new(),
        story: Vec::new(),
        sent: &sent,
        succeeded: 0,
    };
    let outcome = std::thread::scope(|scope| {
        let bystander = scope.spawn(|| stand_by(&cluster.nodes, &is_over, &sent));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| campaign.play(&commands)));
        is_over.store(true, Relaxed);
        outcome.and(bystander.join())
    });
    let Campaign { story, succeeded, .. } = campaign;
    let Ok((longest_ms, before)) = outcome else {
        panic!(
            "seed {seed}, after:\n{}\n{}",
            story[story.len().saturating_sub(8)..].join("\n"),
            last_lines(&cluster)
        );
    };
    // A request whose reply is not read may still be running.
    let mut latest = Vec::from_iter(story[..before].iter().rev().cloned());
    latest.dedup();
    latest.truncate(3);
    let cause = latest.join("\n  after ");
    let peak_mb = cluster.nodes.iter().filter_map(peak_mb).max().unwrap_or(0);
    println!(
        "seed {seed}: {succeeded} of {} succeeded, {peak_mb} MB resident, a wait of {longest_ms} ms for {cause}",
        story.len()
    );
    assert!(succeeded > story.len() / 8, "the requests hardly reach their commands");
    assert!(
        longest_ms < variable("WAIT_MS").unwrap_or(u64::MAX),
        "a bystander has waited too long, at line {before} of:\n{}",
        story.join("\n")
    );
    if let Some((gateway, before_mb)) = gateway {
        // It keeps the scripts of EVAL, and nothing else.
        assert!(!gateway.connect().line("SCRIPT FLUSH").unwrap().is_error());
        let what = format!("seed {seed}: the gateway gives its memory back");
        eventually_within(PATIENCE, &what, || used_mb(gateway) <= before_mb + KEPT_MB);
    }
    start_again(&mut cluster, seed);
}

fn capped_gateway(cluster: &Cluster) -> Server {
    let gateway =
        capped(ULIMIT_MB, &["--gateway", "yes", "--join", &cluster.nodes[0].resp_addr().to_string()]);
    cluster.await_that("the gateway serves", || {
        gateway.connect().line("DBSIZE").is_ok_and(|reply| !reply.is_error())
    });
    gateway
}

fn used_mb(node: &Server) -> usize {
    figure(&mut node.connect(), "used_memory") >> 20
}

struct Campaign<'n> {
    nodes: &'n [Server],
    /// Those of them that get the requests.
    entrances: &'n [Server],
    requests: Requests,
    lingering: VecDeque<TcpStream>,
    /// What has been sent, and how much of it got no error.
    story: Vec<String>,
    succeeded: usize,
    /// The length of the story, for the bystander.
    sent: &'n AtomicUsize,
}

impl Campaign<'_> {
    fn play(&mut self, commands: &[Known]) {
        self.send(
            &[words("FT.CREATE 1 PREFIX 1 hash: SCHEMA 1 AS body TEXT 2 AS tags TAG 3 AS n NUMERIC")],
            true,
        );
        for step in 0..variable("STEPS").unwrap_or(300) as usize {
            match self.requests.rng.u8(..100) {
                _ if step < Requests::VALUES => self.make_value(step),
                0..8 => {
                    let number = self.requests.rng.usize(..Requests::VALUES);
                    self.make_value(number);
                }
                8..10 => self.fill(),
                10..13 => self.use_memcached(),
                13 => self.wake_readers(),
                14 => self.send_crowd(),
                _ => {
                    let at = self.requests.rng.usize(..commands.len());
                    self.use_command(&commands[at]);
                }
            }
            self.nodes.iter().for_each(assert_sound);
        }
        self.lingering.clear();
    }

    fn make_value(&mut self, number: usize) {
        let requests = self.requests.value(number);
        self.send(&requests, true);
    }

    /// Adds 40 MB of ordinary keys, or removes them.
    fn fill(&mut self) {
        let (batch, removes) = (self.requests.rng.u8(..8), self.requests.rng.u8(..4) == 0);
        let request = |n| match format!("filler:{batch}:{n}") {
            key if removes => words(&format!("DEL {key}")),
            key => [words(&format!("SET {key}")), vec![self.requests.noise(20_000)]].concat(),
        };
        self.send(&Vec::from_iter((0..2000).map(request)), true);
    }

    /// Has many clients wait for one large entry of a stream.
    fn wake_readers(&mut self) {
        let wait = |node: &Server| {
            let mut reader = node.connect();
            reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "news", "$"]).unwrap();
            reader
        };
        let _readers = Vec::from_iter(self.entrances.iter().cycle().take(300).map(wait));
        let entry = [words("XADD news MAXLEN 1 * text"), vec![self.requests.blob()]].concat();
        self.send(&[entry], true);
    }

    /// Has hundreds of clients send the same requests at once, on values of a drawn size. Some of them never read.
    fn send_crowd(&mut self) {
        let bytes = 10_000 << self.requests.rng.u8(..6);
        // Replies with strings that shrink take far more memory than these do.
        let value = if self.requests.rng.bool() { self.requests.noise(bytes) } else { vec![b'x'; bytes] };
        let each = |line: &str| Vec::from_iter((0..12).map(|n| words(&line.replace('#', &n.to_string()))));
        let with_value = |line: &str| {
            Vec::from_iter(each(line).into_iter().map(|head| [head, vec![value.clone()]].concat()))
        };
        self.send(&[with_value("SET page#"), with_value("HSET pages #")].concat(), true);
        let names = String::from_iter((0..12).map(|n| format!(" page{n}")));
        let mut requests = match self.requests.rng.u8(..7) {
            0 => each("GET page#"),
            1 => with_value("SET page#"),
            2 => [vec![words("INCR visits")], each("GETEX page# EX 9000")].concat(),
            3 => vec![words(&format!("MGET{names}"))],
            4 => vec![words(&format!("EVAL return(redis.call('MGET',unpack(KEYS))) 12{names}"))],
            5 => [with_value("RPUSH queue#"), each("LPOP queue#")].concat(),
            _ => vec![words("HGETALL pages")],
        };
        let (count, is_atomic) = (self.requests.rng.usize(200..400), self.requests.rng.bool());
        let name = requests[0][0].escape_ascii();
        self.story.push(format!("{count} clients: {name} on values of {bytes} bytes, in MULTI: {is_atomic}"));
        self.sent.store(self.story.len(), Relaxed);
        if is_atomic {
            requests = [vec![words("MULTI")], requests, vec![words("EXEC")]].concat();
        }
        let request = Vec::from_iter(requests.iter().map(|words| encode(words))).concat();
        let addr = self.entrances[self.requests.rng.usize(..self.entrances.len())].resp_addr();
        let stalled = ask_and_stall(addr, &request, count / 8);
        for outcome in ask_at_once(addr, &request, count - stalled.len()) {
            let is_late = outcome.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            assert!(!is_late, "a request of a crowd has no reply");
        }
    }

    /// Sends a command alone, in a pipeline, a transaction or a script, or from many clients that do not read.
    fn use_command(&mut self, command: &Known) {
        let request = self.requests.draw(command);
        let bytes: usize = request.iter().map(|word| word.len() + 200).sum();
        let times = ((60 << 20) / bytes).clamp(1, LINGERING);
        let is_on_large_value =
            request.iter().any(|word| word.ends_with(b":many") || word.ends_with(b":wide"));
        match self.requests.rng.u8(..16) {
            0 => self.send(&vec![request; times], !command.may_block),
            1 => (0..times).for_each(|_| self.send(std::slice::from_ref(&request), false)),
            2 | 3 => self.send(
                &[vec![words("MULTI")], vec![request; times.min(3)], vec![words("EXEC")]].concat(),
                true,
            ),
            4 | 5 => self.send(&[[words("EVAL return(redis.call(unpack(ARGV))) 0"), request].concat()], true),
            // Each of these is too small to be counted ahead, and has a new key, member or name.
            6 if !command.may_block && bytes < 4000 && request.len() > 1 && !is_on_large_value => {
                let at = self.requests.rng.usize(1..request.len());
                let numbered = |number: usize| {
                    let mut request = request.clone();
                    request[at] = [number.to_string().into_bytes(), vec![b'x'; 40_000]].concat();
                    request
                };
                self.send(&Vec::from_iter((0..2000).map(numbered)), true);
            }
            _ => self.send(&[request], !command.may_block),
        }
    }

    fn use_memcached(&mut self) {
        let (key, value) =
            (self.requests.pick(&["string:wide", "string:many", "item"]), self.requests.blob());
        let store =
            |verb| [format!("{verb} {key} 0 0 {}\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat();
        let request = match self.requests.pick(&["set", "append", "get", "gat 9000", "touch"]) {
            verb @ ("set" | "append") => store(verb),
            "touch" => {
                (9000..9040).flat_map(|seconds| format!("touch {key} {seconds}\r\n").into_bytes()).collect()
            }
            verb => format!("{verb}{}\r\n", format!(" {key}").repeat(40)).into(),
        };
        self.story.push(format!("memcached: {}", request[..request.len().min(40)].escape_ascii()));
        let node = &self.entrances[self.requests.rng.usize(..self.entrances.len())];
        self.exchange(node.memcached_addr(), &request, true);
    }

    fn send(&mut self, requests: &[Words], reads: bool) {
        let word = |word: &Vec<u8>| match word.len() {
            ..80 => word.escape_ascii().to_string(),
            len => format!("<{len} of {}>", word[..4].escape_ascii()),
        };
        let line = |all: &Words| {
            format!("{} ({})", Vec::from_iter(all.iter().take(12).map(word)).join(" "), all.len())
        };
        let (lines, how) =
            (Vec::from_iter(requests.iter().take(2).map(line)), if reads { "" } else { ", unread" });
        self.story.push(format!("{}; {} in all{how}", lines.join("; "), requests.len()));
        let node = &self.entrances[self.requests.rng.usize(..self.entrances.len())];
        self.exchange(
            node.resp_addr(),
            &Vec::from_iter(requests.iter().map(|words| encode(words))).concat(),
            reads,
        );
    }

    /// Sends `bytes` on a connection of their own. The node may close that at any time.
    fn exchange(&mut self, addr: SocketAddr, bytes: &[u8], reads: bool) {
        self.sent.store(self.story.len(), Relaxed);
        let mut stream = TcpStream::connect(addr).expect("the node runs");
        stream.set_read_timeout(Some(if reads { PATIENCE } else { Duration::from_millis(20) })).unwrap();
        stream.set_write_timeout(Some(PATIENCE)).unwrap();
        let _ =
            stream.write_all(bytes).and_then(|()| stream.write_all(if reads { b"quit\r\n" } else { b"" }));
        let mut buffer = vec![0; 1 << 18];
        self.succeeded +=
            usize::from(stream.peek(&mut buffer[..1]).is_ok_and(|len| len > 0) && buffer[0] != b'-');
        if !reads {
            self.lingering.push_front(stream);
            return self.lingering.truncate(LINGERING);
        }
        loop {
            match stream.read(&mut buffer) {
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    panic!("a request has no reply")
                }
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
    }
}

/// Reads unrelated keys; returns the longest wait in ms, and how much had been `sent` when it began. A wait is counted in the
/// processor time of the busiest worker, so other work on the machine does not lengthen it.
fn stand_by(nodes: &[Server], is_over: &AtomicBool, sent: &AtomicUsize) -> (u64, usize) {
    let mut longest = (0, 0);
    let mut clients: Vec<Client> = nodes.iter().map(Server::connect).collect();
    let workers = Vec::from_iter(nodes.iter().flat_map(workers));
    for turn in (0..).take_while(|_| !is_over.load(Relaxed)) {
        let (client, began) = (&mut clients[turn % nodes.len()], Instant::now());
        let sent = sent.load(Relaxed);
        let before: Vec<u64> = workers.iter().map(|worker| cpu_ms(worker)).collect();
        let reply =
            client.send(&["GET", &format!("bystander:{turn}")]).and_then(|()| client.recv_within(PATIENCE));
        let used_ms =
            workers.iter().zip(before).map(|(worker, before)| cpu_ms(worker).saturating_sub(before)).max();
        if !matches!(reply, Ok(Some(_))) {
            return (u64::MAX, sent);
        }
        longest = longest.max((used_ms.unwrap_or(0).min(began.elapsed().as_millis() as u64), sent));
        std::thread::sleep(Duration::from_millis(20));
    }
    longest
}

/// The directories in which the system describes the workers of `node`.
fn workers(node: &Server) -> Vec<PathBuf> {
    let threads =
        std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().map(|thread| thread.unwrap().path());
    let is_worker =
        |thread: &PathBuf| std::fs::read(thread.join("comm")).is_ok_and(|name| name.starts_with(b"worker"));
    let workers = Vec::from_iter(threads.filter(is_worker));
    assert!(!workers.is_empty());
    workers
}

fn cpu_ms(thread: &Path) -> u64 {
    let figures = std::fs::read_to_string(thread.join("stat")).unwrap_or_default();
    figures.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<u64>().unwrap() * 10).sum()
}

/// The most memory that `node` has had resident, apart from its program; `None` if it has ended.
pub(super) fn peak_mb(node: &Server) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).ok()?;
    let kb = |name| status.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
    // The system may have taken back pages of the program since the peak.
    static PROGRAM_KB: AtomicU64 = AtomicU64::new(0);
    PROGRAM_KB.fetch_max(kb("RssFile:")?, Relaxed);
    Some(kb("VmHWM:")?.saturating_sub(PROGRAM_KB.load(Relaxed)) >> 10)
}

pub(super) fn assert_sound(node: &Server) {
    // A panic in a command ends only its connection.
    let log = std::fs::read_to_string(node.dir().join("log")).unwrap_or_default();
    if let Some(at) = log.find("panicked at").or_else(|| log.find("memory allocation of")) {
        panic!("node {}: {:.3000}", node.resp_addr(), &log[at..]);
    }
    let peak_mb = peak_mb(node).unwrap_or_else(|| panic!("node {} has ended", node.resp_addr()));
    assert!(peak_mb <= LIMIT_MB, "a container would have killed node {}, at {peak_mb} MB", node.resp_addr());
}

fn last_lines(cluster: &Cluster) -> String {
    let of_node = |log: &str| {
        let lines: Vec<_> = log.lines().map(|line| format!("{line:.200}")).collect();
        lines[lines.len().saturating_sub(6)..].join("\n")
    };
    Vec::from_iter(cluster.logs().split("\n--- ").map(of_node)).join("\n---\n")
}

fn start_again(cluster: &mut Cluster, seed: u64) {
    cluster.nodes.iter().for_each(|node| signal(node, "KILL"));
    for mut node in std::mem::take(&mut cluster.nodes) {
        node.wait(PATIENCE).unwrap();
        cluster.nodes.push(node.start_again().unwrap());
    }
    for node in &cluster.nodes {
        let began = Instant::now();
        // The assertion fails first, and shows the logs.
        eventually_within(2 * PATIENCE, "the node serves again", || {
            assert!(
                peak_mb(node).is_some() && began.elapsed() < PATIENCE,
                "seed {seed}: a node does not start again\n{}",
                last_lines(cluster)
            );
            let ask = |line| Client::connect(node.resp_addr()).and_then(|mut client| client.line(line));
            ask("INFO persistence").is_ok_and(|info| text(&info).contains("\nloading:0"))
                && ask("EXISTS a b c").is_ok_and(|reply| !reply.is_error())
        });
    }
    cluster.nodes.iter().for_each(assert_sound);
}

mod long {
    use super::*;

    /// Such a key is copied far more often than a value, and a gateway must reckon with that.
    #[test]
    fn huge_keys_in_transactions_end_no_coordinator() {
        let mut cluster = capped_cluster(&[ULIMIT_MB; 3], &[LONGEST_LEASE]);
        cluster.nodes.push(capped_gateway(&cluster));
        for (node, megabytes) in [0, 3].into_iter().flat_map(|at| [5, 15, 30, 45].map(|mb| (at, mb))) {
            let (mut client, key) = (cluster.nodes[node].connect(), "k".repeat(megabytes << 20));
            for lines in [
                &["MULTI", "SMOVE # set 1", "EXEC"][..],
                &["SUNIONSTORE # set other"],
                &["BLPOP # list queue 0.1"],
                &["SET name 1", "RENAME name #", "DEL #"],
            ] {
                for line in lines {
                    let words =
                        Vec::from_iter(line.split(' ').map(|word| if word == "#" { &key } else { word }));
                    let reply = client.call(&words).unwrap_or_else(|error| panic!("{line}: {error}"));
                    assert!(megabytes > 5 || !reply.is_error(), "{line}: {reply:.100}");
                }
            }
            let names = (0..megabytes << 10).map(|n| format!("{n:01000}"));
            let words = Vec::from_iter(["SUNIONSTORE".to_string()].into_iter().chain(names));
            client.call(&words).expect("a reply to as many bytes in shorter keys");
            cluster.nodes.iter().for_each(assert_sound);
        }
    }

    /// The messages of many scripts may wait for a member. They must leave enough memory to encode them.
    #[test]
    fn messages_that_pile_up_leave_room_to_send_them() {
        let cluster = capped_cluster(&[ULIMIT_MB; 3], &[LONGEST_LEASE]);
        let members = &cluster.nodes;
        let script = "for i = 1, ARGV[1] do redis.call('PUBLISH', 'news', string.rep('x', 70000)) end";
        // One long script, and a pipeline of short ones.
        for (messages, scripts) in [("300", 1), ("3", 100)] {
            let gateway = &capped_gateway(&cluster);
            let before_mb = used_mb(gateway);
            let request = encode(&["EVAL", script, "0", messages]).repeat(scripts);
            let (mut watcher, mut publisher) = (gateway.connect(), gateway.connect());

            members.iter().for_each(|member| signal(member, "STOP"));
            publisher.send_raw(&request).unwrap();
            let mut earlier = 0;
            eventually_within(PATIENCE, "the copy of the messages counts already", || {
                // Slow scripts end their connection's turn, and the rest of the pipeline then waits.
                let published = calls(&mut watcher, "publish");
                let [used, kept, most, limit] =
                    ["used_memory", "request_memory_used", "request_memory_limit", "memory_limit"]
                        .map(|name| figure(&mut watcher, name));
                // A request may take a third of what is left.
                std::mem::replace(&mut earlier, published) == published
                    && published >= messages.parse().unwrap()
                    && used + kept >= (before_mb << 20) + 2 * published * 70000
                    && used + kept + 3 * most <= limit
            });
            members.iter().for_each(|member| signal(member, "CONT"));
            for _ in 0..scripts {
                assert!(!publisher.recv_within(PATIENCE).unwrap().expect("a reply").is_error());
            }

            let crowd = ask_and_stall(gateway.resp_addr(), &request, LINGERING);
            drop(ask_at_once(gateway.resp_addr(), &encode(&["ECHO", &"x".repeat(30 << 20)]), 2));
            drop(crowd);
            eventually_within(PATIENCE, "the gateway gives its memory back", || {
                assert_sound(gateway);
                used_mb(gateway) <= before_mb + KEPT_MB
            });
        }
        cluster.nodes.iter().for_each(assert_sound);
    }

    #[test]
    fn drawn_requests_end_no_node() {
        let (first, began) = (variable("FIRST").unwrap_or(0), Instant::now());
        let duration = Duration::from_secs(variable("SECONDS").unwrap_or(0));
        // The first nine seeds have each setting on one node, on three, and on three behind a gateway.
        let last = first + variable("SEEDS").unwrap_or(9);
        (first..).take_while(|seed| *seed < last || began.elapsed() < duration).for_each(run);
    }
}
