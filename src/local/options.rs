//! The command line of `shoal local`: its own two options, among the arguments of any node.

use crate::config::{Startup, id};
use crate::error::{Error, Place};
use crate::import::tool;
use crate::node::check;
use clap::builder::RangedU64ValueParser;
use std::ffi::OsString;
use std::path::PathBuf;

/// More processes than this are probably a mistyped number.
const MAX_NODES: u64 = 64;

/// Runs a server as the child of a program. It takes a free port of this machine and a random password, prints one
/// line of JSON with its `url` once it serves, and ends when its standard input closes. It keeps no data without --dir.
#[derive(clap::Parser)]
#[command(name = "shoal local", verbatim_doc_comment)]
#[command(override_usage = "shoal local [OPTIONS] [FILE]... [--DIRECTIVE VALUE...]...")]
#[command(after_help = "\
Lines on the standard input, each answered by a line of JSON:
  advance MS  move the time of a single node ahead
  kill I      kill the member I of a cluster, counting from 0
  stop I      let it hand over its keys and stop
  start I     start it again, at the same address
  quit        end, without an answer")]
pub(super) struct Options {
    /// Use one server with all programs that name DIR; it ends ten seconds after the last of them
    #[arg(long, value_name = "DIR")]
    pub(super) shared: Option<PathBuf>,
    /// Run a cluster of N processes
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=MAX_NODES))]
    pub(super) nodes: usize,
    /// The path of this program. It is looked up at the start, as an upgrade may replace the file.
    #[arg(skip = std::env::current_exe())]
    pub(super) program: std::io::Result<PathBuf>,
    /// The files and directives.
    #[arg(skip)]
    pub(super) of_node: Vec<OsString>,
}

impl Options {
    /// Parses the arguments after `local`; `None` if they ask for help.
    pub(super) fn parse(mut args: impl Iterator<Item = OsString>) -> Result<Option<Options>, Error> {
        // clap cannot skip options that it does not know, so it gets only its own.
        let (mut own, mut of_node) = (Vec::new(), Vec::new());
        while let Some(arg) = args.next() {
            match &*arg.to_string_lossy() {
                "--shared" | "--nodes" => own.extend([arg].into_iter().chain(args.next())),
                text if text.starts_with("--shared=") || text.starts_with("--nodes=") => own.push(arg),
                // After a directive, it may be a value.
                "-h" | "--help" if first_option(&of_node).is_none() => own.push(arg),
                _ => of_node.push(arg),
            }
        }
        Ok(tool::parse(own).map_err(Error::Conflict)?.map(|own| Options { of_node, ..own }))
    }

    /// Reads the files and directives.
    pub(super) fn startup(&self) -> Result<Startup, Error> {
        if first_option(&self.of_node) == Some("-") {
            return Err(Error::Conflict("shoal local cannot read directives from its standard input".into()));
        }
        let startup = check::parse_command_line(self.of_node.iter().cloned()).map_err(suggest_own_option)?;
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

/// Names the option of `shoal local` that an unknown directive was probably meant to be.
fn suggest_own_option(mut error: Error) -> Error {
    if let Error::Directive(bad) = &mut error
        && bad.place == Place::CommandLine
        && bad.name.len() >= 3
        && let Some(own) = ["nodes", "shared"]
            .into_iter()
            .find(|own| own.starts_with(&bad.name) || bad.name.starts_with(own))
    {
        bad.expected = format!("perhaps --{own}");
    }
    error
}

fn first_option(args: &[OsString]) -> Option<&str> {
    args.iter().filter_map(|arg| arg.to_str()).find(|arg| arg.starts_with('-'))
}
