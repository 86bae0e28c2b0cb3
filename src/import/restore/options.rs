//! The command line of `shoal restore`.

use crate::client::Endpoint;
use crate::import::tool::Connecting;
use crate::text::number::parse_yes_no;
use std::path::PathBuf;

/// Fills a running node or cluster from snapshots (RDB files) of Shoal, Redis or Valkey. All files are checked
/// before anything is written. A key of a file REPLACES the key of that name in the target; other keys stay.
#[derive(clap::Parser)]
#[command(name = "shoal restore", verbatim_doc_comment)]
#[command(override_usage = "shoal restore [OPTIONS] <FILE>... <TARGET>")]
#[command(mut_arg("timeout", |arg| arg.help("How long to wait for a reply, and for a target that is away or fails over")))]
#[command(after_help = "\
TARGET is host:port, or redis://[[user]:password@]host[:port]; rediss:// for TLS. Any node stands for its cluster.
SHOAL_TARGET_PASSWORD keeps the password out of the command line.
Named caches and `sharded` are taken from the files, unless the target defines them.

Exit code: 0 all was restored, 1 not all was. It is safe to run the command again.")]
pub(super) struct Options {
    // The target is the last of these. As an argument of its own, it could not follow an option that follows a file.
    /// A backup, or - for the standard input. Or the files of all members of a cluster, with
    /// any dump.rdb.kept-N: each partition is taken from the file with its latest copy
    #[arg(value_name = "FILE", required = true, verbatim_doc_comment)]
    pub(super) files: Vec<PathBuf>,
    /// Leave the keys and function libraries that the target has as they are
    #[arg(long = "keep-existing")]
    pub(super) keeps_existing: bool,
    /// Leave out values of modules and arrays, and name them. The default is the target's
    /// directive of that name
    #[arg(long = "skip-unknown-types", value_name = "yes|no", verbatim_doc_comment)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = |word: &str| parse_yes_no(word.as_bytes()).ok_or("it takes yes or no"))]
    pub(super) skips_unknown: Option<bool>,
    /// Restore into a database that evicts keys, although the files' source did not
    #[arg(long = "allow-eviction")]
    pub(super) allows_eviction: bool,
    /// Restore what the members' files have, although they lack partitions
    #[arg(long = "partial")]
    pub(super) is_partial: bool,
    #[command(flatten)]
    connecting: Connecting,
}

impl Options {
    /// Takes the target off the end of the files.
    pub(super) fn take_target(&mut self) -> Result<Endpoint, String> {
        let target = self.files.pop().map(|last| last.to_string_lossy().into_owned());
        // Without a port, the last of several files would be taken for a host.
        let Some(target) = target.filter(|target| !self.files.is_empty() && target.contains(':')) else {
            return Err("expected FILE and HOST:PORT: see 'shoal restore --help'".into());
        };
        let is_value =
            |file: &&PathBuf| parse_yes_no(file.as_os_str().as_encoded_bytes()).is_some() && !file.exists();
        if let Some(word) = self.files.iter().find(is_value).filter(|_| self.skips_unknown.is_some()) {
            let word = word.display();
            return Err(format!("there is no file {word}: write --skip-unknown-types={word}, with '='"));
        }
        match self.connecting.endpoint("TARGET", &target)? {
            (target, None) => Ok(target),
            _ => Err("TARGET names a database, but each key goes to the one that it has in its file".into()),
        }
    }
}
