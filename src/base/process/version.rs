//! The version of Shoal, and the commit that the program was built from.
//!
//! The program hands in its commit when it starts, so that the library need not be compiled again for each commit.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit of the program. Only the first call counts.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The first digits of the commit; `None` in a program that embeds Shoal, or was built without git.
pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied()
}

/// The name, the version and any commit, as `--version` and the log give them.
pub fn line() -> String {
    let commit = commit().map(|commit| format!(" (commit {commit})")).unwrap_or_default();
    format!("Shoal {}{commit}", env!("CARGO_PKG_VERSION"))
}
