//! The files of the log. The manifest says which of them count, and is replaced as a whole.
//!
//! Invariant: the manifest names only files that are synced: base N, and the records N up to some later number. Their
//! names differ from all that Redis gives, so its files are never touched.

use super::format::{self, HEAD};
use crate::config::{Config, id};
use crate::os::FileExt;
use crate::persistence::aside::{self, Way};
use crate::persistence::file;
use crate::persistence::lock::FileLock;
use crate::state::log::item::Item;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

/// The first line of a manifest, with the version of its format.
const MANIFEST_HEAD: &str = "shoal-log 1";
/// The ends of the names of bases and of files of records.
const BASE: &str = ".shoal.rdb";
const RECORDS: &str = ".shoal.log";

/// The directory of a node's log.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// The first part of all names.
    pub(super) name: String,
}

/// The numbers of the base and of the last file of records.
#[derive(Clone, Copy, Default)]
pub(super) struct Manifest {
    pub(super) base: u64,
    pub(super) last: u64,
}

/// How far a log has come: the number of its base, and the bytes of records after that. It grows with every change.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reach {
    pub(super) base: u64,
    pub(super) bytes: u64,
}

/// The file that records are appended to.
pub(super) struct Segment {
    file: Arc<File>,
    len: u64,
    /// Whether records were appended since the last sync.
    pub(super) is_dirty: bool,
}

impl fmt::Display for Directory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(out)
    }
}

impl Directory {
    pub(super) fn of(config: &Config) -> Directory {
        let path = PathBuf::from(&*config.text(id::DIR)).join(&*config.text(id::APPENDDIRNAME));
        Directory { path, name: config.text(id::APPENDFILENAME).to_string() }
    }

    pub(super) fn manifest_path(&self) -> PathBuf {
        self.path.join(format!("{}.shoal.manifest", self.name))
    }

    pub(super) fn base_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{}.{number}{BASE}", self.name))
    }

    pub(super) fn records_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{}.{number}{RECORDS}", self.name))
    }

    /// Creates the directory, unless it is there.
    pub(super) fn create(&self) -> io::Result<()> {
        if !self.path.is_dir() {
            fs::create_dir(&self.path)?;
            file::sync_directory(&self.path.join(".."))?;
        }
        Ok(())
    }

    /// Keeps other nodes from using the log until the result is dropped. Not all file systems have locks.
    pub(super) fn lock(&self) -> io::Result<FileLock> {
        let file = File::options()
            .create(true)
            .write(true)
            .truncate(false)
            .open(self.path.join(format!("{}.shoal.lock", self.name)))?;
        match file.try_lock() {
            Err(fs::TryLockError::WouldBlock) => Err(io::Error::other("another node writes its log there")),
            _ => Ok(FileLock { file, unlock: File::unlock }),
        }
    }

    /// All that is in the directory; nothing if there is no such directory.
    fn entries(&self) -> io::Result<Vec<fs::DirEntry>> {
        match fs::read_dir(&self.path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(Vec::new())
            }
            entries => entries?.collect(),
        }
    }

    /// All bases and files of records, whether they count or not, with their numbers. Temporary files are among them.
    pub(super) fn files(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let number = |name: &str| {
            let (rest, number) = name.strip_suffix(BASE).or(name.strip_suffix(RECORDS))?.rsplit_once('.')?;
            let is_temporary = file::replaced_by(rest.as_bytes()) == Some(self.name.as_bytes());
            number.parse().ok().filter(|_| rest == self.name || is_temporary)
        };
        let numbered = |entry: fs::DirEntry| Some((number(entry.file_name().to_str()?)?, entry.path()));
        Ok(self.entries()?.into_iter().filter_map(numbered).collect())
    }

    /// The bases and increments of a log of Redis 7 or later.
    pub(super) fn files_of_redis(&self) -> io::Result<Vec<PathBuf>> {
        let is_of_redis = |name: &str| {
            name.starts_with(&self.name)
                && [".base.rdb", ".base.aof", ".incr.aof"].iter().any(|end| name.ends_with(end))
        };
        let entries = self.entries()?.into_iter();
        Ok(entries
            .filter(|it| it.file_name().to_str().is_some_and(is_of_redis))
            .map(|it| it.path())
            .collect())
    }

    /// About the size of all files in the directory, in bytes.
    pub(super) fn size(&self) -> u64 {
        let found = self.entries().into_iter().flatten().filter_map(|entry| entry.metadata().ok());
        found.filter(fs::Metadata::is_file).map(|found| found.len()).sum()
    }

    /// The base of `manifest`, and its files of records.
    pub(super) fn paths(&self, manifest: Manifest) -> impl Iterator<Item = PathBuf> {
        let records = (manifest.base..=manifest.last).map(|number| self.records_path(number));
        [self.base_path(manifest.base)].into_iter().chain(records)
    }

    /// The size of the files of `manifest`, in bytes.
    pub(super) fn size_of(&self, manifest: Manifest) -> u64 {
        self.paths(manifest).filter_map(|path| path.metadata().ok()).map(|found| found.len()).sum()
    }

    /// How far the files of `manifest` have come.
    pub(super) fn reach(&self, manifest: Manifest) -> Reach {
        let records = self.paths(manifest).skip(1).filter_map(|path| path.metadata().ok());
        Reach {
            base: manifest.base,
            bytes: records.map(|it| it.len().saturating_sub(HEAD.len() as u64)).sum(),
        }
    }

    /// The manifest that a directory without one should have, if it has a base. A base is whole once it has its name, and
    /// a node may be killed between that and its first manifest.
    pub(super) fn implied_manifest(&self) -> io::Result<Option<Manifest>> {
        let files = self.files()?;
        let numbers = || files.iter().map(|(number, _)| *number);
        let has = |path: PathBuf| files.iter().any(|(_, found)| *found == path);
        let is_base = |number: &u64| has(self.base_path(*number)) && has(self.records_path(*number));
        Ok(numbers().filter(is_base).max().zip(numbers().max()).map(|(base, last)| Manifest { base, last }))
    }

    /// Whether the directory holds a log of Shoal.
    pub(super) fn has_log(&self) -> io::Result<bool> {
        Ok(self.implied_manifest()?.is_some() || self.path.is_dir() && self.manifest_path().try_exists()?)
    }

    /// The manifest of a directory that has a log: the one on disk, else the implied one.
    pub(super) fn manifest(&self) -> Result<Manifest, String> {
        if self.manifest_path().try_exists().is_ok_and(|exists| !exists)
            && let Ok(Some(implied)) = self.implied_manifest()
        {
            return Ok(implied);
        }
        self.read_manifest()
    }

    /// Keeps the log as it is in the subdirectory `name`, and returns its path. The records get there in the given `way`.
    pub(super) fn keep_aside(&self, name: &str, way: Way) -> io::Result<PathBuf> {
        let mut files = Vec::new();
        for (number, path) in self.files()? {
            if path == self.records_path(number) {
                files.push((path, way));
            } else if path == self.base_path(number) {
                files.push((path, Way::Link));
            }
        }
        if self.manifest_path().try_exists()? {
            files.push((self.manifest_path(), Way::Link));
        }
        let kept = self.path.join(name);
        aside::files(&files, &kept).map(|()| kept)
    }

    pub(super) fn read_manifest(&self) -> Result<Manifest, String> {
        let path = self.manifest_path();
        let failed = |why: &dyn fmt::Display| format!("cannot load {}: {why}", path.display());
        let text = fs::read_to_string(&path).map_err(|error| failed(&error))?;
        let mut lines = text.lines();
        if lines.next() != Some(MANIFEST_HEAD) {
            return Err(failed(&"its first line is damaged, or of a later version of Shoal"));
        }
        let mut number = |name| lines.next()?.strip_prefix(name)?.parse().ok();
        let manifest = number("base ").zip(number("last ")).map(|(base, last)| Manifest { base, last });
        let manifest = manifest.filter(|it| it.base <= it.last).ok_or_else(|| failed(&"it is damaged"))?;
        match (manifest.base..=manifest.last)
            .map(|number| self.records_path(number))
            .find(|path| !path.exists())
        {
            Some(missing) => Err(format!("cannot load {}: it is missing", missing.display())),
            None => Ok(manifest),
        }
    }

    pub(super) fn write_manifest(&self, Manifest { base, last }: Manifest) -> io::Result<()> {
        debug_assert!(base <= last, "a base needs its file of records");
        let text = format!("{MANIFEST_HEAD}\nbase {base}\nlast {last}\n");
        file::replace(&self.manifest_path(), |file| file.write_all(text.as_bytes()))
    }

    /// Creates the file of records with this `number`.
    pub(super) fn create_segment(&self, number: u64) -> io::Result<Segment> {
        let path = self.records_path(number);
        let create = || {
            let mut file = File::create(&path)?;
            file.write_all(HEAD)?;
            file.sync_all()?;
            file::sync_directory(&self.path)?;
            Ok(Segment { file: Arc::new(file), len: HEAD.len() as u64, is_dirty: false })
        };
        create().inspect_err(|_| file::discard(&path))
    }

    /// Opens the file of records with this `number`, which has been loaded.
    pub(super) fn open_segment(&self, number: u64) -> io::Result<Segment> {
        let file = File::options().write(true).open(self.records_path(number))?;
        Ok(Segment { len: file.metadata()?.len(), file: Arc::new(file), is_dirty: false })
    }
}

impl Segment {
    /// Appends `records` from the queue. After an error the file is as before, and the same may be tried again.
    pub(super) fn append(&mut self, records: &mut [u8]) -> io::Result<()> {
        self.write(records)?;
        self.is_dirty = true;
        Ok(())
    }

    fn write(&mut self, records: &mut [u8]) -> io::Result<()> {
        format::seal(records, self.len);
        // If the part that was written stays, it is a torn end.
        self.file.write_all_at(records, self.len).inspect_err(|_| drop(self.file.set_len(self.len)))?;
        self.len += records.len() as u64;
        Ok(())
    }

    /// Syncs the file. After an error the kernel may have dropped what it could not store, so no retry proves anything.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.is_dirty = false;
        Ok(())
    }

    /// Returns the file, for a sync by another thread, and the length that it covers.
    pub(super) fn begin_sync(&mut self) -> (Arc<File>, u64) {
        self.is_dirty = false;
        (Arc::clone(&self.file), self.len)
    }

    /// Notes in the file that `len` bytes have been synced, so that damage among them is known to be no torn end.
    pub(super) fn mark_synced(&mut self, len: u64) {
        // Nothing is lost without the mark.
        let _ = self.write(&mut format::record_of(Item::Synced(len)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process that the program starts shares the descriptor for a moment. An embedded node must not find its own log
    /// in use then.
    #[test]
    fn the_lock_ends_although_its_descriptor_is_shared() {
        let dir = shoal_testkit::TempDir::new().unwrap();
        let directory = Directory { path: dir.to_path_buf(), name: "log".into() };
        let held = directory.lock().unwrap();
        let _inherited = held.file.try_clone().unwrap();
        assert!(directory.lock().is_err());
        drop(held);
        assert!(directory.lock().is_ok());
    }
}
