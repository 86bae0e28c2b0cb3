//! The command line of `shoal compare`.

use crate::client::Endpoint;
use crate::import::tool::{Connecting, name_and_value, number};
use std::ffi::OsString;

pub(super) const USAGE: &str = "\
Usage: shoal compare [OPTION]... SOURCE TARGET

Checks that two servers or clusters (Redis, Valkey, Shoal) have the same keys, values, expiries, functions
and search indexes. It only reads. A key that differs is read again for 1.5 s, in case a change is on its way.

  SOURCE, TARGET          host:port, or redis://[[user]:password@]host[:port][/database]; rediss:// for TLS.
                          Without a database, all are compared, and functions. Any node stands for its cluster
  --expiry-tolerance MS   by how much expiries may differ (1000)
  --max-lines N           print at most so many keys (100)
  --timeout SECONDS       how long to wait for a reply (30)
  --cacert FILE           trust these authorities, whatever the server's name, and not those of the system
  --cert FILE --key FILE  present this certificate
  -h, --help              print this and exit

SHOAL_SOURCE_PASSWORD and SHOAL_TARGET_PASSWORD keep passwords out of the command line.

Exit code: 0 the same, 1 different, 2 the comparison failed, 3 the same apart from keys that kept changing.
";

pub(super) struct Options {
    /// The source and the target.
    pub(super) endpoints: [Endpoint; 2],
    /// Their databases, if only one of each is compared.
    pub(super) dbs: Option<[usize; 2]>,
    pub(super) tolerance_ms: u64,
    pub(super) max_lines: u64,
}

impl Options {
    /// Parses the arguments after `compare`; `None` if they ask for help. Errors quote no value, which may be a password.
    pub(super) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Option<Options>, String> {
        let mut args = args.into_iter().map(|arg| arg.to_string_lossy().into_owned());
        let (mut tolerance_ms, mut max_lines) = (1000, 100);
        let (mut places, mut connecting) = (Vec::new(), Connecting::default());
        while let Some(arg) = args.next() {
            if arg == "-h" || arg == "--help" {
                return Ok(None);
            }
            if !arg.starts_with('-') {
                places.push(arg);
                continue;
            }
            match name_and_value(&arg, || args.next()) {
                (name @ "--expiry-tolerance", value) => tolerance_ms = number(name, &value)?,
                (name @ "--max-lines", value) => max_lines = number(name, &value)?,
                (name, value) => connecting.set("compare", name, &value)?,
            }
        }
        let [source, target] = &places[..] else {
            return Err("expected SOURCE and TARGET: see 'shoal compare --help'".into());
        };
        let (source, source_db) = connecting.endpoint("SOURCE", source)?;
        let (target, target_db) = connecting.endpoint("TARGET", target)?;
        let dbs = source_db.or(target_db).map(|db| [db, target_db.unwrap_or(db)]);
        Ok(Some(Options { endpoints: [source, target], dbs, tolerance_ms, max_lines }))
    }
}
