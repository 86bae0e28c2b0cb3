//! A further `shoal local` that this one starts: a member of its cluster, or a shared server.

use super::options::Options;
use super::protocol::{Answer, Lines, QUIT, Status};
use crate::error::Error;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::{self, Command, Stdio};

/// Holds the [`Role`] as JSON. It has secrets, which other users could read on a command line.
const VARIABLE: &str = "SHOAL_LOCAL_ROLE";

#[derive(Serialize, Deserialize)]
pub(super) enum Role {
    Member(Seat),
    /// It may get the access of a server which has crashed, and whose clients still use that.
    Shared(Option<Access>),
}

/// What a URL says, unless directives say otherwise.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Access {
    pub(super) port: u16,
    pub(super) password: String,
}

/// What a member keeps through its restarts.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Seat {
    pub(super) index: usize,
    pub(super) access: Access,
    pub(super) cluster_port: u16,
    pub(super) secret: String,
    pub(super) dir: PathBuf,
    /// Whether `dir` and the directory above it are to go with the cluster.
    pub(super) is_temporary: bool,
    /// The addresses of all members, as `join` takes them.
    pub(super) members: Vec<String>,
}

impl Seat {
    /// Does a member's part of the cleaning up, if the process that would do that was killed. Nobody is left to hear of an error.
    pub(super) fn clean_up(&self) {
        if self.is_temporary
            && let Some(all) = self.dir.parent()
        {
            // This may fail while other members still write. The last one succeeds.
            let _ = std::fs::remove_dir_all(all);
        }
    }
}

impl Role {
    pub(super) fn of_this_process() -> Option<Role> {
        serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok()
    }

    /// The command that runs this program in this role.
    pub(super) fn command(&self, options: &Options) -> Result<Command, Error> {
        let mut command = Command::new(options.program.as_ref().map_err(cannot_start)?);
        command.args(["local", "--nodes", &options.nodes.to_string()]);
        if let Some(dir) = &options.shared {
            command.arg(OsString::from_iter(["--shared=".as_ref(), dir.as_os_str()]));
        }
        command.args(&options.of_node);
        command.env(VARIABLE, serde_json::to_string(self).map_err(cannot_start)?);
        crate::os::detached(&mut command);
        Ok(command)
    }
}

pub(super) struct Child {
    process: process::Child,
    output: Lines,
    /// The first line counts, too. More than one is due if a wait for an answer was given up.
    answers_due: usize,
}

impl Child {
    pub(super) fn spawn(command: &mut Command) -> Result<Child, Error> {
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(cannot_start)?;
        let output = Lines::of(process.stdout.take().expect("it is piped"))?;
        Ok(Child { process, output, answers_due: 1 })
    }

    /// `None` once it has ended.
    pub(super) fn pid(&self) -> Option<u32> {
        (!self.output.has_ended()).then(|| self.process.id())
    }

    pub(super) fn send(&mut self, order: &str) {
        // If it has ended, the wait for its answer says so.
        let _ = self.process.stdin.as_mut().map(|input| input.write_all(format!("{order}\n").as_bytes()));
        self.answers_due += 1;
    }

    /// Tells it to end in order. A test may have suspended it, to get a silent node.
    pub(super) fn quit(&mut self) {
        self.send(QUIT);
        if matches!(self.process.try_wait(), Ok(None)) {
            crate::os::resume(&self.process);
        }
    }

    /// The answer to the last order, or else the first line. The outer error means that it has ended.
    pub(super) async fn answer(&mut self) -> Result<Result<Status, String>, Error> {
        let mut failure = None;
        while let Some(line) = self.output.next().await {
            // With `logfile /dev/stdout` there are other lines.
            let Ok(answer) = serde_json::from_str(&line) else { continue };
            self.answers_due -= 1;
            match answer {
                Answer::Serving(status) if self.answers_due == 0 => return Ok(Ok(status)),
                Answer::Failed { error } if self.answers_due == 0 => return Ok(Err(error)),
                Answer::Serving(_) => failure = None,
                Answer::Failed { error } => failure = Some(error),
            }
        }
        Err(ended(failure, self.process.wait().map_err(cannot_start)?))
    }

    /// Waits until it has ended, after an order that has no answer or a start that has failed.
    pub(super) async fn wait(&mut self) -> Result<(), Error> {
        let mut failure = None;
        while let Some(line) = self.output.next().await {
            if let Ok(Answer::Failed { error }) = serde_json::from_str(&line) {
                failure = Some(error);
            }
        }
        match self.process.wait().map_err(cannot_start)? {
            status if status.success() => Ok(()),
            status => Err(ended(failure, status)),
        }
    }

    pub(super) fn kill(&mut self) {
        // These fail only if it has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Lets a shared server run on. A thread collects its exit status, so that it leaves no zombie.
    pub(super) fn release(mut self) -> Result<(), Error> {
        crate::node::spawn("child".into(), move || drop(self.process.wait())).map(drop)
    }
}

/// `failure` is what it has said last.
fn ended(failure: Option<String>, status: process::ExitStatus) -> Error {
    Error::Failed(failure.unwrap_or_else(|| format!("the server has ended with {status}")))
}

fn cannot_start(why: impl std::fmt::Display) -> Error {
    Error::Failed(format!("cannot run a further shoal process: {why}"))
}
