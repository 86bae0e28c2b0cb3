//! Temporary directories.

use std::fs;
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// A new directory, which is removed with its contents when this is dropped.
pub struct TempDir(PathBuf);

impl TempDir {
    /// Creates an empty directory.
    pub fn new() -> io::Result<TempDir> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        TempDir::numbered(&std::env::temp_dir(), &NEXT)
    }

    /// Creates a directory in `parent`, with the `next` number that is free.
    fn numbered(parent: &Path, next: &AtomicU32) -> io::Result<TempDir> {
        fs::create_dir_all(parent)?;
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let path = parent.join(format!("shoal-test-{}-{number}", std::process::id()));
            match fs::create_dir(&path) {
                // A test that is killed leaves its directories, and process ids are used again.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => return created.map(|()| TempDir(path)),
            }
        }
    }
}

impl Deref for TempDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // This fails only if the directory no longer exists.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that finds a member's files takes itself for that member, and waits for its cluster.
    #[test]
    fn the_directory_of_an_earlier_process_with_the_same_id_is_passed_over() {
        let parent = TempDir::new().expect("a directory");
        let first_of_process = || TempDir::numbered(&parent, &AtomicU32::new(0)).expect("a directory");
        let left = first_of_process();
        fs::write(left.join("file"), "").expect("it is written");
        let new = first_of_process();
        assert_eq!(fs::read_dir(&*new).expect("it is there").count(), 0);
        assert!(left.join("file").exists());
    }
}
