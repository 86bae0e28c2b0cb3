//! The command line of `shoal local`: its own two options, among the arguments of any node.

use crate::config::{Startup, id};
use crate::error::Error;
use crate::node::check;
use std::ffi::OsString;
use std::path::PathBuf;

const USAGE: &str = "\
Usage: shoal local [--shared DIR] [--nodes N] [FILE]... [--DIRECTIVE VALUE...]...

Runs a server as the child of a program. It takes a free port of this machine and a random password, prints one
line of JSON with its `url` once it serves, and ends when its standard input closes. It keeps no data without --dir.

  --shared DIR  use one server with all programs that name DIR; it ends ten seconds after the last of them
  --nodes N     run a cluster of N processes

Lines on the standard input, each answered by a line of JSON:
  advance MS    move the time of a single node ahead
  kill I        kill the member I of a cluster, counting from 0
  stop I        let it hand over its keys and stop
  start I       start it again, at the same address
  quit          end, without an answer
";

/// More processes than this are probably a mistyped number.
const MAX_NODES: usize = 64;

pub(super) struct Options {
    pub(super) shared: Option<PathBuf>,
    pub(super) nodes: usize,
    /// The path of this program. It is looked up at the start, as an upgrade may replace the file.
    pub(super) program: std::io::Result<PathBuf>,
    /// The files and directives.
    pub(super) of_node: Vec<OsString>,
}

impl Options {
    pub(super) fn parse(mut args: impl Iterator<Item = OsString>) -> Result<Options, Error> {
        let mut options =
            Options { shared: None, nodes: 1, program: std::env::current_exe(), of_node: Vec::new() };
        while let Some(arg) = args.next() {
            let text = arg.to_str().unwrap_or_default();
            let (name, attached) = match text.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (text, None),
            };
            let mut value = || attached.map(OsString::from).or_else(|| args.next()).unwrap_or_default();
            match name {
                "--shared" => options.shared = Some(directory(value())?),
                "--nodes" => options.nodes = count(value())?,
                _ => options.of_node.push(arg),
            }
        }
        Ok(options)
    }

    /// Reads the files and directives.
    pub(super) fn startup(&self) -> Result<Startup, Error> {
        let first_option =
            self.of_node.iter().filter_map(|arg| arg.to_str()).find(|arg| arg.starts_with('-'));
        match first_option {
            Some("-h" | "--help") => return Ok(Startup::Print(USAGE.into())),
            Some("-") => {
                return Err(Error::Conflict(
                    "shoal local cannot read directives from its standard input".into(),
                ));
            }
            _ => {}
        }
        let startup = check::parse_command_line(self.of_node.iter().cloned())?;
        if let Startup::Serve(config) = &startup {
            if config.flag(id::DAEMONIZE) {
                return Err(Error::Conflict("shoal local stays with its parent: add --daemonize no".into()));
            }
            // A healthy cluster warns of much while it forms, and tests kill its members on purpose.
            let is_quiet = self.nodes > 1 && self.shared.is_none() && !config.is_named(id::LOGFILE);
            config.preset(id::LOGLEVEL, if is_quiet { "nothing" } else { "warning" });
        }
        Ok(startup)
    }
}

fn directory(value: OsString) -> Result<PathBuf, Error> {
    if value.is_empty() || value.as_encoded_bytes().starts_with(b"--") {
        return Err(Error::Conflict("--shared needs a directory".into()));
    }
    Ok(value.into())
}

fn count(value: OsString) -> Result<usize, Error> {
    let count =
        value.to_str().and_then(|text| text.parse().ok()).filter(|count| (1..=MAX_NODES).contains(count));
    count.ok_or_else(|| {
        Error::Conflict(format!("--nodes needs a number from 1 to {MAX_NODES}, not {value:?}"))
    })
}
