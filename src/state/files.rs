//! Which files in `dir` are this node's own. `persistence/` keeps this up to date.

use parking_lot::Mutex;
use std::path::PathBuf;

/// A node's hold on its files.
#[derive(Default)]
pub(crate) struct Files {
    /// The snapshot that no other node may save, and the guard of its lock.
    pub(crate) snapshot: Mutex<Option<(PathBuf, Box<dyn Send>)>>,
    /// The directory of the log that this process has loaded or written. Any other log has data that it has never seen.
    pub(crate) log: Mutex<Option<PathBuf>>,
    /// The file that has the plan of a lone node's import. It is locked while that plan changes.
    pub(crate) import: Mutex<Option<PathBuf>>,
}
