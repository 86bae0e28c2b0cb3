//! The command line of `shoal compare`.

use crate::client::{Endpoint, Url};
use crate::config::Config;
use crate::error::chain;
use crate::server::tls;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

pub(super) const USAGE: &str = "\
Usage: shoal compare [OPTION]... SOURCE TARGET

Checks that two servers or clusters (Redis, Valkey, Shoal) have the same keys, values and expiries.
It only reads. A key that differs is read again for 1.5 s, in case a change is on its way.

  SOURCE, TARGET          host:port, or redis://[[user]:password@]host[:port][/database]; rediss:// for TLS.
                          Without a database, all are compared. Any node stands for its cluster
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
        let (mut tolerance_ms, mut max_lines, mut timeout_s) = (1000, 100, 30);
        let (mut places, mut files) = (Vec::new(), Config::default());
        while let Some(arg) = args.next() {
            if arg == "-h" || arg == "--help" {
                return Ok(None);
            }
            if !arg.starts_with('-') {
                places.push(arg);
                continue;
            }
            let (name, value) =
                arg.split_once('=').map_or((&*arg, None), |(name, value)| (name, Some(value.to_string())));
            let value = value.or_else(|| args.next()).unwrap_or_default();
            let number = || value.parse::<u64>().map_err(|_| format!("{name} takes a number"));
            let mut set = |directive| files.set(directive, &value).map(drop).map_err(|error| chain(&error));
            match name {
                "--expiry-tolerance" => tolerance_ms = number()?,
                "--max-lines" => max_lines = number()?,
                "--timeout" => timeout_s = number()?.max(1),
                "--cacert" => set("tls-ca-cert-file")?,
                "--cert" => set("tls-cert-file")?,
                "--key" => set("tls-key-file")?,
                _ => return Err(format!("unknown option {name:?}: see 'shoal compare --help'")),
            }
        }
        let [source, target] = &places[..] else {
            return Err("expected SOURCE and TARGET: see 'shoal compare --help'".into());
        };
        let side = |name: &str, text: &str| {
            let url = Url::parse(text).map_err(|why| format!("{name}: {why}"))?;
            let password = url
                .password
                .or_else(|| std::env::var_os(format!("SHOAL_{name}_PASSWORD")).map(OsString::into_vec));
            let mut login = password
                .filter(|word| !word.is_empty())
                .map_or_else(Vec::new, |password| vec![url.user, password]);
            login.retain(|word| !word.is_empty());
            let tls =
                url.is_tls.then(|| tls::connector(&files)).transpose().map_err(|error| chain(&error))?;
            Ok::<_, String>((
                Endpoint { address: url.address, login, tls, timeout: Duration::from_secs(timeout_s) },
                url.db,
            ))
        };
        let ((source, source_db), (target, target_db)) = (side("SOURCE", source)?, side("TARGET", target)?);
        let dbs = source_db.or(target_db).map(|db| [db, target_db.unwrap_or(db)]);
        Ok(Some(Options { endpoints: [source, target], dbs, tolerance_ms, max_lines }))
    }
}
