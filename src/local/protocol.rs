//! What a `shoal local` and its parent say to each other: orders in words, answers in JSON, one on each line.

use crate::error::Error;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::str::FromStr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The rest of a longer line is dropped.
const MAX_LINE_BYTES: u64 = 1 << 16;
/// How many lines are read ahead.
const MAX_WAITING_LINES: usize = 256;
/// How long work goes on after the input has ended, so that `echo advance 1 | shoal local` still gets its answers.
const GRACE: Duration = Duration::from_secs(1);

pub(super) const QUIT: &str = "quit";

#[derive(Clone, Copy)]
pub(super) enum Instruction {
    Advance {
        ms: u64,
    },
    Kill(usize),
    Stop(usize),
    Start(usize),
    /// From a cluster to its members: fails until so many of them serve.
    Check {
        running: usize,
    },
}

impl FromStr for Instruction {
    type Err = Error;

    fn from_str(line: &str) -> Result<Instruction, Error> {
        let (verb, operand) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let operand = operand.trim();
        let order = match &*verb.to_ascii_lowercase() {
            "advance" => operand.parse().map(|ms| Instruction::Advance { ms }),
            "kill" => operand.parse().map(Instruction::Kill),
            "stop" => operand.parse().map(Instruction::Stop),
            "start" => operand.parse().map(Instruction::Start),
            "check" => operand.parse().map(|running| Instruction::Check { running }),
            _ => {
                return Err(Error::Failed(format!(
                    "'{verb:.40}' is none of advance, kill, stop, start and quit"
                )));
            }
        };
        order.map_err(|_| {
            Error::Failed(format!("{verb} needs a whole number of 0 or more, not '{operand:.40}'"))
        })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Answer {
    Serving(Status),
    Failed { error: String },
}

/// How to reach a server.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Status {
    /// That of the first node.
    pub(super) url: String,
    pub(super) socket: Option<String>,
    pub(super) pid: u32,
    pub(super) version: String,
    pub(super) nodes: Vec<NodeStatus>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NodeStatus {
    pub(super) url: String,
    /// `None` while it is down.
    pub(super) pid: Option<u32>,
}

impl Status {
    /// Of a server in this process, with at least one node.
    pub(super) fn new(nodes: Vec<NodeStatus>, socket: Option<String>) -> Status {
        let version = env!("CARGO_PKG_VERSION").into();
        Status { url: nodes[0].url.clone(), socket, pid: std::process::id(), version, nodes }
    }
}

impl Answer {
    pub(super) fn print(&self) {
        // If the parent has gone, the end of the input says so.
        let _ = writeln!(io::stdout(), "{}", serde_json::to_string(self).expect("plain data"));
    }
}

/// The lines of a pipe that are not blank, until it ends or says [`QUIT`]. A thread reads them, as not every system can poll a pipe.
pub(super) struct Lines {
    lines: mpsc::Receiver<String>,
    /// Closed at the end, even if lines are still waiting. Its value is whether the pipe has closed without [`QUIT`].
    reader: watch::Receiver<bool>,
}

impl Lines {
    pub(super) fn of(pipe: impl Read + Send + 'static) -> Result<Lines, Error> {
        let (sender, lines) = mpsc::channel(MAX_WAITING_LINES);
        let (reading, reader) = watch::channel(false);
        crate::node::spawn("pipe".into(), move || {
            let mut pipe = BufReader::new(pipe);
            while let Some(line) = read_line(&mut pipe) {
                if line.eq_ignore_ascii_case(QUIT)
                    || (!line.is_empty() && sender.blocking_send(line).is_err())
                {
                    return;
                }
            }
            reading.send_replace(true);
        })?;
        Ok(Lines { lines, reader })
    }

    pub(super) async fn next(&mut self) -> Option<String> {
        self.lines.recv().await
    }

    pub(super) fn has_ended(&self) -> bool {
        self.lines.is_closed()
    }

    /// Whether the writer has gone without a word.
    pub(super) fn is_broken(&self) -> bool {
        *self.reader.borrow()
    }

    /// Awaits `work`, but not for long after the pipe has ended.
    pub(super) async fn unless_abandoned<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let abandoned = async {
            let _ = self.reader.changed().await;
            tokio::time::sleep(GRACE).await;
        };
        tokio::select! {
            done = work => Some(done),
            () = abandoned => None,
        }
    }
}

fn read_line(pipe: &mut impl BufRead) -> Option<String> {
    let mut line = Vec::new();
    let len = pipe.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).ok()?;
    if len as u64 == MAX_LINE_BYTES && !line.ends_with(b"\n") {
        pipe.skip_until(b'\n').ok()?;
    }
    // PowerShell and .NET may begin with a byte order mark.
    (len > 0).then(|| String::from_utf8_lossy(&line).trim_start_matches('\u{feff}').trim().into())
}
