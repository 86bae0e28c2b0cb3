//! Tests a build for another system: `platform SHOAL [CHECK...]`, where SHOAL may be a script that runs an emulator.
//!
//! It needs no build of Shoal for this machine, and uses neither absolute paths nor signals but SIGKILL.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::transcript::{Level, Transcript};
use shoal_testkit::{Server, TempDir};

/// An unoptimised build under an emulator is slow.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const KEYS: usize = 30;

type Check = fn(&Path);
const CHECKS: [(&str, Check); 7] = [
    ("commands", commands),
    ("scripts", scripts),
    ("sockets", sockets),
    ("snapshot", snapshot),
    ("log", log),
    ("cluster", cluster),
    ("local", local),
];

fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (binary, wanted) = args.split_first().ok_or("usage: platform SHOAL [CHECK...]")?;
    if let Some(unknown) = wanted.iter().find(|word| CHECKS.iter().all(|(name, _)| name != word)) {
        return Err(format!("there is no check {unknown}").into());
    }
    // The nodes start in directories of their own.
    let binary = Path::new(binary).canonicalize()?;
    let mut code = ExitCode::SUCCESS;
    for (name, check) in CHECKS {
        if !wanted.is_empty() && !wanted.iter().any(|word| word == name) {
            continue;
        }
        if std::panic::catch_unwind(|| check(&binary)).is_ok() {
            println!("{name}: passed");
        } else {
            println!("{name}: FAILED");
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

fn commands(binary: &Path) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../it/commands/transcripts");
    let (mut files, mut failures) = (0, Vec::new());
    for entry in fs::read_dir(directory).expect("the directory of transcripts") {
        let entry = entry.expect("a file");
        let text = fs::read_to_string(entry.path()).expect("a text");
        let transcript =
            Transcript::parse(&entry.file_name().to_string_lossy(), &text).expect("a transcript");
        failures.extend(transcript.run(&start(binary, &[]), Level::Full));
        files += 1;
    }
    assert!(files > 0 && failures.is_empty(), "{} wrong:\n{}", failures.len(), failures.join("\n"));
}

/// What depends on the C library, and on switching stacks.
fn scripts(binary: &Path) {
    let node = start(binary, &["--busy-reply-threshold", "10"]);
    for (script, reply) in [
        ("return string.format('%d %x', 2^40, 2^40)", "1099511627776 10000000000"),
        ("return 1e15 .. ' ' .. 1 / 0", "1e+15 inf"),
        ("return bit.tohex(-1) .. string.byte(string.char(200))", "ffffffff200"),
        ("return tostring((pcall(redis.call, 'nothing')))", "false"),
        ("local function f() string.gsub('a', 'a', f) end return tostring((pcall(f)))", "false"),
    ] {
        assert_eq!(ask(&node, &format!("EVAL \"{script}\" 0")), reply, "{script}");
    }
    let mut looping = node.connect();
    looping.send(&["EVAL", "while true do end", "0"]).expect("sent");
    await_reply(&node, "SCRIPT KILL", "OK");
    assert!(looping.recv().expect("a reply").to_string().contains("killed"));
}

fn sockets(binary: &Path) {
    let (node, other) = (start(binary, &[]), start(binary, &[]));
    let taken = other.resp_addr().port();
    assert!(ask(&node, &format!("CONFIG SET port {taken}")).contains("CONFIG SET failed"));
    // MIGRATE reads the key through a pair of sockets.
    assert_eq!(ask(&node, "SET moved here"), "OK");
    assert_eq!(ask(&node, &format!("MIGRATE 127.0.0.1 {taken} moved 0 60000")), "OK");
    assert_eq!(ask(&other, "GET moved"), "here");

    let mut blocked = node.connect();
    blocked.send(&["BLPOP", "queue", "0"]).expect("sent");
    await_reply(&node, "INFO clients", "blocked_clients:1");
    drop(blocked);
    await_reply(&node, "INFO clients", "blocked_clients:0");

    if ask(&node, "INFO server").contains("os:Windows") {
        let output =
            Command::new(binary).args(["--check-config", "--unixsocket", "s"]).output().expect("it starts");
        assert!(String::from_utf8_lossy(&output.stderr).contains("not supported on Windows"), "{output:?}");
    } else {
        let listening = start(binary, &["--unixsocket", "s"]);
        std::os::unix::net::UnixStream::connect(listening.dir().join("s")).expect("it listens");
    }
}

fn snapshot(binary: &Path) {
    let mut node = start(binary, &["--save", "3600 1"]);
    for value in ["first", "second"] {
        fill(&node, value);
        assert_eq!(ask(&node, "SAVE"), "OK");
    }
    refuses_the_files_of(&node, binary, ["--save", "3600 1"]);
    kill(&mut node);
    let mut node = node.start_again().expect("it starts");
    await_keys(&node, "second");

    fill(&node, "last");
    let mut client = node.connect();
    client.send(&["SHUTDOWN"]).expect("sent");
    assert!(node.wait(TIMEOUT).expect("it ends").success());
    await_keys(&node.start_again().expect("it starts"), "last");
}

fn log(binary: &Path) {
    let mut node = start(binary, &["--appendonly", "yes", "--appendfsync", "always"]);
    fill(&node, "rewritten");
    await_reply(&node, "BGREWRITEAOF", "started");
    await_reply(&node, "INFO persistence", "aof_rewrite_in_progress:0");
    assert!(ask(&node, "INFO persistence").contains("aof_last_bgrewrite_status:ok"));
    assert_eq!(ask(&node, "SET later appended"), "OK");
    refuses_the_files_of(&node, binary, ["--appendonly", "yes"]);
    kill(&mut node);
    let node = node.start_again().expect("it starts");
    await_keys(&node, "rewritten");
    assert_eq!(ask(&node, "GET later"), "appended");
}

fn cluster(binary: &Path) {
    let member = |join: &[&str]| {
        let port = free_port().expect("a port").to_string();
        start(binary, &[&["--cluster-port", &port, "--cluster-lease-time", "5000"], join].concat())
    };
    let mut first = member(&[]);
    let join = ["--join", &first.resp_addr().to_string()];
    let (second, third) = (member(&join), member(&join));
    for node in [&first, &second, &third] {
        await_reply(node, "CLUSTER INFO", "cluster_size:3");
        await_reply(node, "CLUSTER STATUS", "left to do: nothing");
    }
    fill(&second, "before");
    await_keys(&first, "before");
    kill(&mut first);
    await_keys(&third, "before");
    fill(&second, "after");
    await_keys(&first.start_again().expect("it starts"), "after");
}

fn local(binary: &Path) {
    let dir = TempDir::new().expect("a directory");
    let answer = |child: &mut Child| {
        let mut lines = BufReader::new(child.stdout.as_mut().expect("a pipe")).lines();
        let line = lines.next().expect("an answer").expect("text");
        let (_, address) = line.split_once("redis://").expect(&line);
        let (address, _) = address.split_once('"').expect(&line);
        address.parse().expect(&line)
    };
    let spawn = |args: &[&str]| {
        let mut command = Command::new("timeout");
        command
            .arg((3 * TIMEOUT.as_secs()).to_string())
            .arg(binary)
            .args(["local", "--requirepass="])
            .args(args);
        command.current_dir(&*dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts")
    };
    let count = |address| {
        Client::connect(address).and_then(|mut client| client.line("INCR k")).expect("a reply").int()
    };

    // `wait` closes the child's input.
    let mut lone = spawn(&[]);
    assert_eq!(count(answer(&mut lone)), Some(1));
    assert!(lone.wait().expect("it ends").success());
    assert_eq!(fs::read_dir(&*dir).expect("a directory").count(), 0);

    let mut holders = [(); 2].map(|()| spawn(&["--shared", "run"]));
    for (holder, expected) in holders.iter_mut().zip(1..) {
        assert_eq!(count(answer(holder)), Some(expected));
        assert!(holder.wait().expect("it ends").success());
    }
    let deadline = Instant::now() + TIMEOUT;
    while dir.join("run/server.json").exists() {
        assert!(Instant::now() < deadline, "the shared server goes on");
        std::thread::sleep(POLL_INTERVAL);
    }

    let mut cluster = spawn(&["--nodes", "3", "--cluster-lease-time", "5000"]);
    let first = answer(&mut cluster);
    assert_eq!(count(first), Some(1));
    for order in ["kill 1", "start 1"] {
        writeln!(cluster.stdin.as_mut().expect("a pipe"), "{order}").expect("it reads");
        answer(&mut cluster);
    }
    assert_eq!(count(first), Some(2));
    assert!(cluster.wait().expect("it ends").success());
}

/// Checks that a second node with this `directive` cannot start in the directory of `node`.
fn refuses_the_files_of(node: &Server, binary: &Path, directive: [&str; 2]) {
    let mut command = Command::new("timeout");
    command.arg(TIMEOUT.as_secs().to_string()).arg(binary).args(directive).current_dir(node.dir());
    command.args([
        "--bind",
        "127.0.0.1",
        "--memcached-port",
        "0",
        "--port",
        &free_port().expect("a port").to_string(),
    ]);
    let output = command.output().expect("it starts");
    assert!(String::from_utf8_lossy(&output.stderr).contains("another node"), "{output:?}");
}

fn start(binary: &Path, directives: &[&str]) -> Server {
    let node = Server::shoal(binary, &[&["--workers", "2"], directives].concat()).expect("it starts");
    await_reply(&node, "PING", "PONG");
    node
}

fn kill(node: &mut Server) {
    assert!(
        Command::new("kill").args(["-9", &node.pid().to_string()]).status().expect("kill runs").success()
    );
    node.wait(TIMEOUT).expect("it ends");
    // Wine's server closes the sockets of a process a moment after its end.
    let deadline = Instant::now() + TIMEOUT;
    while std::net::TcpStream::connect(node.resp_addr()).is_ok() {
        assert!(Instant::now() < deadline, "its port stays open");
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn fill(node: &Server, value: &str) {
    let pairs: String = (0..KEYS).map(|key| format!(" {key} {value}-{key}")).collect();
    await_reply(node, &format!("MSET{pairs}"), "OK");
}

fn await_keys(node: &Server, value: &str) {
    (0..KEYS).for_each(|key| await_reply(node, &format!("GET {key}"), &format!("{value}-{key}")));
}

/// Repeats a request until its reply contains `part`.
fn await_reply(node: &Server, line: &str, part: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let reply = ask(node, line);
        if reply.contains(part) {
            return;
        }
        let log = || fs::read_to_string(node.dir().join("log")).unwrap_or_default();
        assert!(Instant::now() < deadline, "{line}: no {part:?} in {reply}\n{}", log());
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The text of the reply, or why there is none.
fn ask(node: &Server, line: &str) -> String {
    match node.connect().line(line) {
        Ok(reply) => {
            reply.text().map_or_else(|| reply.to_string(), |text| String::from_utf8_lossy(text).into())
        }
        Err(error) => error.to_string(),
    }
}
