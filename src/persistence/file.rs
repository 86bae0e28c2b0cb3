//! Replaces a file so that a crash or a power cut at any point leaves the old one or the whole new one.

use crate::os;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// How many bytes are written before the kernel is told to begin storing them.
const WRITEBACK_BYTES: usize = 4 << 20;
/// A temporary file is named after the one that it replaces, with this prefix and so many hexadecimal digits before.
const PREFIX: &str = "temp-";
const DIGITS: usize = 8;

/// Has `write` fill a temporary file, syncs that, and gives it the name `path`. After an error it is removed.
pub(crate) fn replace(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    remove_leftovers(path);
    let (mut file, temporary) = create_beside(path)?;
    let written = write(&mut file).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&temporary, path));
    written.inspect_err(|_| discard(&temporary))?;
    sync_directory(directory_of(path))
}

/// Makes the names in a directory last through a power cut.
pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    os::sync_path(path)
}

/// Gives a file that never changes in place a second name, by a copy where the file system has no hard links. The caller
/// syncs the directory.
pub(super) fn link_or_copy(path: &Path, second: &Path) -> io::Result<()> {
    fs::hard_link(path, second).or_else(|_| fs::copy(path, second).map(drop))?;
    os::sync_path(second)
}

/// Removes a file, unless there is none.
pub(super) fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Removes a file that is no longer needed. If that fails, only its room is lost, and the log says so.
pub(crate) fn discard(path: &Path) {
    if let Err(error) = remove_if_there(path) {
        tracing::warn!("cannot remove {}: {error}", path.display());
    }
}

/// Creates a temporary file in the directory of `path`.
pub(crate) fn create_beside(path: &Path) -> io::Result<(File, PathBuf)> {
    let mut name = std::ffi::OsString::from(format!("{PREFIX}{:0DIGITS$x}-", fastrand::u32(..)));
    name.push(path.file_name().unwrap_or_default());
    let temporary = path.with_file_name(name);
    let file = File::create_new(&temporary)?;
    // The lock tells it from a leftover. Not all file systems have locks, and none is removed there.
    let _ = os::try_lock_advisory(&file);
    Ok((file, temporary))
}

/// Checks that the temporary file for `path` can be created.
pub(super) fn probe(path: &Path) -> io::Result<()> {
    let (_file, temporary) = create_beside(path)?;
    fs::remove_file(temporary)
}

/// Checks that `path` can be written in place or created, and leaves it as it is.
pub(crate) fn probe_writing(path: &Path) -> io::Result<()> {
    // Opening a pipe would wait for its reader, and closing it might end that.
    if os::is_named_pipe(path) {
        return Ok(());
    }
    let names_directory = path.as_os_str().as_encoded_bytes().ends_with(b"/");
    match File::options().append(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !names_directory => match path.read_link() {
            Ok(target) => probe_writing(&directory_of(path).join(target)),
            Err(_) => probe(path),
        },
        opened => opened.map(drop),
    }
}

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The name of the file that the file with this `name` is to replace, if it is a temporary one.
pub(crate) fn replaced_by(name: &[u8]) -> Option<&[u8]> {
    let (digits, rest) = name.strip_prefix(PREFIX.as_bytes())?.split_at_checked(DIGITS)?;
    rest.strip_prefix(b"-").filter(|_| digits.iter().all(u8::is_ascii_hexdigit))
}

/// Removes the temporary files for `path` of processes that were killed.
fn remove_leftovers(path: &Path) {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    for entry in fs::read_dir(directory_of(path)).into_iter().flatten().flatten() {
        let is_temporary = replaced_by(entry.file_name().as_encoded_bytes()) == Some(name);
        if is_temporary && File::open(entry.path()).is_ok_and(|file| os::try_lock_advisory(&file).is_ok()) {
            discard(&entry.path());
        }
    }
}

/// A file that the disk stores while it is written, so that the final sync is short and delays no other file's.
pub(crate) struct Writeback<'a> {
    file: &'a File,
    /// The bytes since the kernel was last told.
    pending: usize,
}

impl Writeback<'_> {
    pub(crate) fn new(file: &File) -> Writeback<'_> {
        Writeback { file, pending: 0 }
    }
}

impl Write for Writeback<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.pending += written;
        if self.pending >= WRITEBACK_BYTES {
            self.pending = 0;
            os::begin_writeback(self.file);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
