//! Reads and writes the files named by `aclfile` and `memcached-auth-file`, with one user per line. The lines
//! are parsed elsewhere.

use super::{Config, id, plain, rewrite};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The path of the ACL file, relative to `dir`; `None` if none is configured.
pub fn path(config: &Config) -> Option<PathBuf> {
    config.path(id::ACLFILE)
}

/// Reads the file at `path`, without a byte order mark.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    fs::read(path).map(|file| plain(&file))
}

/// Replaces the contents of the ACL file atomically.
pub fn write(config: &Config, text: &[u8]) -> io::Result<()> {
    rewrite::replace(&path(config).ok_or(io::ErrorKind::NotFound)?, text)
}
