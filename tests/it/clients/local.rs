//! `shoal local`, as the program that starts it sees it.

mod cluster;
mod lone;
mod shared;

use crate::harness::{BINARY, eventually_within, patiently, text_or_notation};
use serde_json::Value;
use shoal_testkit::resp::Client;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

/// Dropping it closes the pipe, as the death of a parent does.
struct Local {
    child: Child,
    output: BufReader<ChildStdout>,
    /// Its last answer that was no error.
    status: Value,
}

impl Local {
    /// `dir` is its current and its temporary directory.
    fn spawn(dir: &Path, args: &[&str]) -> Local {
        let mut command = Command::new(BINARY);
        command.arg("local").args(args).current_dir(dir).env("TMPDIR", dir);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it runs");
        Local { output: BufReader::new(child.stdout.take().expect("a pipe")), child, status: Value::Null }
    }

    fn start(dir: &Path, args: &[&str]) -> Local {
        Local::spawn(dir, args).serving()
    }

    fn serving(mut self) -> Local {
        self.answer().expect("it starts");
        self
    }

    fn answer(&mut self) -> Result<(), String> {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a line");
        let answer: Value = serde_json::from_str(&line).expect("JSON");
        if let Some(error) = answer["error"].as_str() {
            return Err(error.into());
        }
        self.status = answer;
        Ok(())
    }

    fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{line}").expect("it reads");
    }

    fn order(&mut self, line: &str) -> Result<(), String> {
        self.send(line);
        self.answer()
    }

    /// The password and the address in the URL of a node.
    fn access(&self, node: usize) -> (&str, SocketAddr) {
        let (_, rest) =
            self.status["nodes"][node]["url"].as_str().expect("a URL").split_once("://").expect("a scheme");
        let (password, address) = rest.trim_start_matches(':').split_once('@').unwrap_or(("", rest));
        (password, address.parse().expect("an address"))
    }

    fn client(&self, node: usize) -> Client {
        let (password, address) = self.access(node);
        let mut client = Client::connect(address).expect("it listens");
        if !password.is_empty() {
            // As `redis-cli -u` does it.
            assert_eq!(client.call(&["AUTH", "", password]).expect("a reply").to_string(), "+OK");
        }
        client
    }

    /// The text of a node's reply, or else its notation.
    fn plain_reply(&self, node: usize, line: &str) -> String {
        text_or_notation(&patiently(&mut self.client(node), line))
    }

    /// Waits for its end; returns whether that was a success.
    fn ends(&mut self) -> bool {
        eventually_within(MINUTE, "it ends", || self.child.try_wait().expect("a child").is_some());
        self.child.wait().expect("a child").success()
    }

    fn close(&mut self) -> bool {
        self.child.stdin = None;
        self.ends()
    }
}

/// The error with which it refuses to start.
fn refusal(dir: &Path, args: &[&str]) -> String {
    let mut local = Local::spawn(dir, args);
    let error = local.answer().expect_err("it is refused");
    assert!(!local.ends());
    error
}

fn signal(pid: &Value, name: &str) {
    assert!(Command::new("kill").args([name, &pid.to_string()]).status().expect("kill runs").success());
}

fn await_end(pid: &Value) {
    assert!(pid.is_u64());
    // The first thread is a zombie while the others may still hold its sockets and locks.
    let has_ended = |status: &str| status.contains("State:\tZ") && status.contains("Threads:\t1\n");
    let runs =
        || std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| !has_ended(&status));
    eventually_within(MINUTE, "the process ends", || !runs());
}

fn files_in(dir: &Path) -> usize {
    dir.read_dir().expect("a directory").count()
}
