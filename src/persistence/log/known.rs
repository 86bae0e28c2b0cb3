//! The snapshots that a log knows, and whether it is ahead of them.
//!
//! Times cannot tell that: directories are copied, clocks are set, and a backup may be of any age. So a file beside the
//! manifest has a line for each snapshot that the node has saved or started from. A snapshot without a line was put there
//! by somebody else.

use super::directory::{Directory, Reach};
use crate::os::FileExt;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The first line of the file, with the version of its format.
pub(super) const HEAD: &str = "shoal-snapshots 1";
/// How much of each end of a snapshot identifies it. The first has the time of its cut, and the last its checksum.
const END_BYTES: u64 = 64 << 10;

/// What a log knows of one snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Known {
    /// The hash of its `dbfilename`.
    pub(super) name: u64,
    /// The hash of its contents; 0 if there was no such file.
    pub(super) contents: u64,
    /// The log has all of the snapshot's data, or newer data, once it reaches further than this.
    pub(super) passed_at: Reach,
}

pub(super) fn path(directory: &Directory) -> PathBuf {
    directory.path.join(format!("{}.shoal.snapshots", directory.name))
}

/// The lines of the log in `directory`; none if it is of a version that wrote none.
pub(super) fn read(directory: &Directory) -> io::Result<Vec<Known>> {
    let text = match fs::read_to_string(path(directory)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text?,
    };
    let parse = |line: &str| {
        let mut words = line.split(' ');
        let mut number = || u64::from_str_radix(words.next()?, 16).ok();
        Some(Known {
            name: number()?,
            contents: number()?,
            passed_at: Reach { base: number()?, bytes: number()? },
        })
    };
    let mut lines = text.lines();
    let all = lines.next().filter(|head| *head == HEAD).and_then(|_| lines.map(parse).collect());
    all.ok_or_else(|| {
        let why = format!("{} is damaged, or of a later version of Shoal", path(directory).display());
        io::Error::new(io::ErrorKind::InvalidData, why)
    })
}

/// [`Known::name`] of the snapshot at `path`.
pub(super) fn name_of(path: &Path) -> u64 {
    xxh3_64(path.file_name().unwrap_or_default().as_encoded_bytes())
}

/// [`Known::contents`] of the snapshot at `path`.
pub(in crate::persistence) fn contents_at(path: &Path) -> io::Result<u64> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        file => contents_of(&file?),
    }
}

/// [`Known::contents`] of a snapshot.
pub(super) fn contents_of(file: &File) -> io::Result<u64> {
    let len = file.metadata()?.len();
    let end = len.min(END_BYTES);
    let mut ends = vec![0; 2 * end as usize];
    let (first, last) = ends.split_at_mut(end as usize);
    file.read_exact_at(first, 0)?;
    file.read_exact_at(last, len - end)?;
    Ok(xxh3_64_with_seed(&ends, len).max(1))
}
