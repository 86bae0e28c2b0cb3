//! Ends the lock on a file at once.
//!
//! Closing the file is not enough in a program that embeds a node: a process that it is starting shares all its files, and
//! their locks, until the `exec`. A node that starts meanwhile would take that lock for another node's.

use std::fs::File;
use std::io;

/// A locked file, which is unlocked when this is dropped.
pub(super) struct FileLock {
    pub(super) file: File,
    pub(super) unlock: fn(&File) -> io::Result<()>,
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // Not all file systems have locks. After any other failure, the lock ends with the file's last descriptor.
        let _ = (self.unlock)(&self.file);
    }
}
