//! Reads and writes the files named by `aclfile` and `memcached-auth-file`, with one user per line. The lines
//! are parsed elsewhere.

use super::{Config, id, read_text, rewrite};
use std::io;
use std::path::{Path, PathBuf};

/// The path of the ACL file, relative to `dir`; `None` if none is configured.
pub fn path(config: &Config) -> Option<PathBuf> {
    config.path(id::ACLFILE)
}

/// Reads and decodes the file at `path`.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_text(path)
}

/// Replaces the contents of the ACL file atomically.
pub fn write(config: &Config, text: &[u8]) -> io::Result<()> {
    rewrite::replace(&path(config).ok_or(io::ErrorKind::NotFound)?, text)
}
