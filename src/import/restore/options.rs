//! The command line of `shoal restore`.

use crate::client::Endpoint;
use crate::import::tool::{Connecting, name_and_value};
use crate::text::number::parse_yes_no;
use std::ffi::OsString;
use std::path::PathBuf;

pub(super) const USAGE: &str = "\
Usage: shoal restore [OPTION]... FILE... TARGET

Fills a running node or cluster from snapshots (RDB files) of Shoal, Redis or Valkey. All files are checked
before anything is written. A key of a file REPLACES the key of that name in the target; other keys stay.

  FILE                    a backup, or - for the standard input. Or the files of all members of a cluster, with
                          any dump.rdb.kept-N: each partition is taken from the file with its latest copy
  TARGET                  host:port, or redis://[[user]:password@]host[:port]; rediss:// for TLS. Any node
                          stands for its cluster
  --keep-existing         leave the keys and function libraries that the target has as they are
  --skip-unknown-types    leave out values of modules and arrays, and name them. The default is the target's
                          directive of that name
  --allow-eviction        restore into a database that evicts keys, although the files' source did not
  --partial               restore what the members' files have, although they lack partitions
  --timeout SECONDS       how long to wait for a reply, and for a target that is away or fails over (30)
  --cacert FILE           trust these authorities, whatever the server's name, and not those of the system
  --cert FILE --key FILE  present this certificate
  -h, --help              print this and exit

Named caches and `sharded` are taken from the files, unless the target defines them.
SHOAL_TARGET_PASSWORD keeps the password out of the command line.

Exit code: 0 all was restored, 1 not all was. It is safe to run the command again.
";

pub(super) struct Options {
    pub(super) files: Vec<PathBuf>,
    pub(super) target: Endpoint,
    pub(super) keeps_existing: bool,
    /// `None` leaves it to the target.
    pub(super) skips_unknown: Option<bool>,
    pub(super) is_partial: bool,
    pub(super) allows_eviction: bool,
}

impl Options {
    /// Parses the arguments after `restore`; `None` if they ask for help.
    pub(super) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Option<Options>, String> {
        let (mut args, mut connecting) = (args.into_iter().peekable(), Connecting::default());
        let (mut files, mut keeps_existing, mut skips_unknown, mut is_partial) =
            (Vec::new(), false, None, false);
        let mut allows_eviction = false;
        let switch = |word: &[u8]| parse_yes_no(word);
        while let Some(arg) = args.next() {
            match &*arg.to_string_lossy() {
                "-h" | "--help" => return Ok(None),
                "--keep-existing" => keeps_existing = true,
                "--allow-eviction" => allows_eviction = true,
                "--partial" => is_partial = true,
                // Like the directive, it may be followed by yes or no.
                "--skip-unknown-types" => {
                    let word = args.next_if(|word| switch(word.as_encoded_bytes()).is_some());
                    skips_unknown = word.map_or(Some(true), |word| switch(word.as_encoded_bytes()));
                }
                option if option.starts_with('-') && option != "-" => {
                    match name_and_value(option, || Some(args.next()?.to_string_lossy().into_owned())) {
                        (name @ "--skip-unknown-types", value) => {
                            skips_unknown =
                                Some(switch(value.as_bytes()).ok_or(format!("{name} takes yes or no"))?);
                        }
                        (name, value) => connecting.set("restore", name, &value)?,
                    }
                }
                _ => files.push(PathBuf::from(&arg)),
            }
        }
        // Without a port, the last of several files would be taken for a host.
        let target = files.pop().map(|last| last.to_string_lossy().into_owned());
        let Some(target) = target.filter(|target| !files.is_empty() && target.contains(':')) else {
            return Err("expected FILE and HOST:PORT: see 'shoal restore --help'".into());
        };
        let (target, None) = connecting.endpoint("TARGET", &target)? else {
            return Err(
                "TARGET names a database, but each key goes to the one that it has in its file".into()
            );
        };
        Ok(Some(Options { files, target, keeps_existing, skips_unknown, is_partial, allows_eviction }))
    }
}
