//! The command line of `shoal compare`.

use crate::client::Endpoint;
use crate::import::tool::Connecting;

/// Checks that two servers or clusters (Redis, Valkey, Shoal) have the same keys, values, expiries, functions
/// and search indexes. It only reads. A key that differs is read again for 1.5 s, in case a change is on its way.
#[derive(clap::Parser)]
#[command(
    name = "shoal compare",
    verbatim_doc_comment,
    after_help = "\
A server is host:port, or redis://[[user]:password@]host[:port][/database]; rediss:// for TLS. Without a
database, all are compared, and functions. Any node stands for its cluster.

Exit code: 0 the same, 1 different, 2 the comparison failed, 3 the same apart from keys that kept changing."
)]
pub(super) struct Options {
    /// The first server. SHOAL_SOURCE_PASSWORD keeps its password out of the command line
    source: String,
    /// The second server. Its variable is SHOAL_TARGET_PASSWORD
    target: String,
    /// By how much expiries may differ
    #[arg(long = "expiry-tolerance", value_name = "MS", default_value_t = 1000)]
    pub(super) tolerance_ms: u64,
    /// Print at most so many keys
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(super) max_lines: u64,
    #[command(flatten)]
    connecting: Connecting,
}

impl Options {
    /// The source and the target, and their databases if only one of each is compared.
    pub(super) fn servers(&self) -> Result<([Endpoint; 2], Option<[usize; 2]>), String> {
        let (source, source_db) = self.connecting.endpoint("SOURCE", &self.source)?;
        let (target, target_db) = self.connecting.endpoint("TARGET", &self.target)?;
        Ok(([source, target], source_db.or(target_db).map(|db| [db, target_db.unwrap_or(db)])))
    }
}
