//! The files of the log. The manifest says which of them count, and is replaced as a whole.
//!
//! Invariant: the manifest names only files that are synced: base N, and the records N up to some later number. Their
//! names differ from all that Redis gives, so its files are never touched.

use super::format::{self, HEAD};
use crate::config::{Config, id};
use crate::persistence::file;
use crate::state::log::item::Item;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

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

/// The file that records are appended to.
pub(super) struct Segment {
    file: File,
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
    pub(super) fn lock(&self) -> io::Result<File> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.path.join(format!("{}.shoal.lock", self.name)))?;
        match file.try_lock() {
            Err(fs::TryLockError::WouldBlock) => Err(io::Error::other("another node writes its log there")),
            _ => Ok(file),
        }
    }

    fn entries(&self) -> impl Iterator<Item = fs::DirEntry> + use<> {
        fs::read_dir(&self.path).into_iter().flatten().flatten()
    }

    /// All bases and files of records, whether they count or not, with their numbers. Temporary files are among them.
    pub(super) fn files(&self) -> Vec<(u64, PathBuf)> {
        let number = |name: &str| {
            let (rest, number) = name.strip_suffix(BASE).or(name.strip_suffix(RECORDS))?.rsplit_once('.')?;
            let is_temporary = file::replaced_by(rest.as_bytes()) == Some(self.name.as_bytes());
            number.parse().ok().filter(|_| rest == self.name || is_temporary)
        };
        self.entries()
            .filter_map(|entry| Some((number(entry.file_name().to_str()?)?, entry.path())))
            .collect()
    }

    /// The size of all that is in the directory, in bytes.
    pub(super) fn size(&self) -> u64 {
        self.entries().filter_map(|entry| entry.metadata().ok()).map(|found| found.len()).sum()
    }

    /// The size of the files of `manifest`, in bytes.
    pub(super) fn size_of(&self, manifest: Manifest) -> u64 {
        let records = (manifest.base..=manifest.last).map(|number| self.records_path(number));
        records
            .chain([self.base_path(manifest.base)])
            .filter_map(|path| path.metadata().ok())
            .map(|found| found.len())
            .sum()
    }

    /// The manifest that a directory without one should have, if it has a base. A base is whole once it has its name, and
    /// a node may be killed between that and its first manifest.
    pub(super) fn implied_manifest(&self) -> Option<Manifest> {
        let numbers = || self.files().into_iter().map(|(number, _)| number);
        let is_base = |number: &u64| self.base_path(*number).exists() && self.records_path(*number).exists();
        Some(Manifest { base: numbers().filter(is_base).max()?, last: numbers().max()? })
    }

    /// Keeps the files as they are in another directory, unless that is there: a node that joins a cluster gives up its own data.
    pub(super) fn keep_aside(&self) {
        let aside = self.path.join("before-joining");
        if fs::create_dir(&aside).is_ok() {
            for path in self.files().into_iter().map(|(_, path)| path).chain([self.manifest_path()]) {
                let kept = aside.join(path.file_name().unwrap_or_default());
                // Only records are ever appended to.
                if path.to_string_lossy().ends_with(RECORDS) {
                    let _ = fs::copy(&path, kept);
                } else {
                    let _ = file::link_or_copy(&path, &kept);
                }
            }
            tracing::warn!(
                "if this node joins a cluster, it gives up the data of its log; that stays in {}",
                aside.display()
            );
        }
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
            Ok(Segment { file, len: HEAD.len() as u64, is_dirty: false })
        };
        create().inspect_err(|_| drop(fs::remove_file(&path)))
    }

    /// Opens the file of records with this `number`, which has been loaded.
    pub(super) fn open_segment(&self, number: u64) -> io::Result<Segment> {
        let file = File::options().write(true).open(self.records_path(number))?;
        Ok(Segment { len: file.metadata()?.len(), file, is_dirty: false })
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

    /// Notes in the file that it has just been synced, so that damage before this point is known to be no torn end.
    pub(super) fn mark_synced(&mut self) {
        // Nothing is lost without the mark.
        let _ = self.write(&mut format::record_of(Item::Synced(self.len)));
    }
}
