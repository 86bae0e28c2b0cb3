//! A file that is to be restored. It is read to its end and decoded first, so that damage is found before anything is written.

use crate::config::cache::Caches;
use crate::config::id;
use crate::os;
use crate::persistence::outline::Outline;
use crate::persistence::settings;
use crate::persistence::spool;
use crate::state::keyspace::partition::{PARTITIONS, Unsharded};
use crate::state::replication::restored::{self, Description};
use crate::state::search::{self, Definition};
use crate::store::db::Tombstone;
use crate::store::entry::Entry;
use crate::store::rdb::file::{FileReader, Item, indexes, tombstones};
use crate::store::table::Keyed;
use crate::store::types::Limits;
use indicatif::ProgressBar;
use shoal_protocol::resp::parse_u64;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;

const BUFFER_BYTES: usize = 256 << 10;
/// The length of the mark that `redis-cli --rdb -` leaves after the file.
const MARK_BYTES: usize = 40;
/// About what a node's tables take for an entry, on the safe side.
const TABLE_BYTES: usize = 24;

/// An open file, and what it holds besides keys.
pub(super) struct Snapshot {
    pub(super) name: String,
    /// It stays open, as a running node may put another in its place.
    file: File,
    pub(super) bytes: u64,
    /// When it was made, as Unix time in seconds; 0 if it does not say.
    pub(super) made_s: u64,
    /// Its copies, if it is the file of a member of a cluster.
    pub(super) member: Option<Description>,
    /// By which its keys belong to partitions.
    pub(super) sharding: Unsharded,
    /// The value of that directive.
    pub(super) sharded: Option<String>,
    pub(super) caches: Caches,
    /// Its `maxmemory-policy`; empty if it does not say.
    pub(super) policy: String,
    pub(super) libraries: Vec<Vec<u8>>,
    /// Its search indexes and aliases, and what is left out of them.
    pub(super) indexes: Vec<Definition>,
    pub(super) warnings: Vec<String>,
    /// How many of its indexes Shoal cannot serve.
    pub(super) unserved_indexes: usize,
    /// The names of the modules whose own data it has.
    pub(super) modules: Vec<String>,
    /// By database, about how much memory the keys of each partition take.
    pub(super) memory: BTreeMap<usize, Vec<usize>>,
    /// The length of its longest key with its value.
    pub(super) longest: usize,
}

impl Snapshot {
    /// Opens the file at `path`. What can only be read once, such as a pipe, is copied to a temporary file.
    pub(super) fn open(path: &Path) -> Result<Snapshot, String> {
        let is_input = path == Path::new("-");
        let name = if is_input { "the standard input".into() } else { path.display().to_string() };
        let unread = |error| format!("cannot read {name}: {error}");
        let mut file = if is_input { os::standard_input() } else { File::open(path) }.map_err(unread)?;
        if file.metadata().is_ok_and(|found| found.is_dir()) {
            return Err(format!("{name} is a directory: name the snapshots in it"));
        }
        if !os::is_regular(&file) {
            let dir = std::env::temp_dir();
            let copied =
                spool::unnamed(&dir).and_then(|mut copy| io::copy(&mut file, &mut copy).map(|_| copy));
            file = copied
                .map_err(|error| format!("cannot copy {name} to {} (TMPDIR): {error}", dir.display()))?;
        }
        Ok(Snapshot {
            bytes: file.metadata().map_err(unread)?.len(),
            name,
            file,
            made_s: 0,
            member: None,
            sharding: Unsharded::default(),
            sharded: None,
            caches: Caches::default(),
            policy: String::new(),
            libraries: Vec::new(),
            indexes: Vec::new(),
            warnings: Vec::new(),
            unserved_indexes: 0,
            modules: Vec::new(),
            memory: BTreeMap::new(),
            longest: 0,
        })
    }

    /// Gives each item to `visit`, and advances `bar` by the bytes of the file. The error names the file.
    pub(super) fn read(
        &self,
        skips_unknown: bool,
        bar: &ProgressBar,
        visit: impl FnMut(Item) -> Result<(), String>,
    ) -> Result<(), String> {
        read(&self.file, skips_unknown, bar, visit).map_err(|why| format!("{}: {why}", self.name))
    }

    /// Checks all of it, and notes what it holds.
    pub(super) fn check(&mut self, skips_unknown: bool, bar: &ProgressBar) -> Result<(), String> {
        let (file, limits) = (self.file.try_clone().map_err(|error| error.to_string())?, Limits::default());
        let checked = read(&file, skips_unknown, bar, |item| {
            match item {
                Item::Aux { name, value } => self.note_field(&name, &value)?,
                Item::Library(source) => self.libraries.push(source),
                Item::Indexes(saved) => {
                    let (count, (outline, warnings)) = (saved.len(), Outline::of_saved(saved));
                    self.unserved_indexes += count
                        - outline
                            .definitions()
                            .filter(|kept| matches!(kept, Definition::Index { .. }))
                            .count();
                    self.indexes.extend(outline.definitions());
                    self.warnings.extend(warnings);
                }
                Item::ModuleData(module) if module == indexes::MODULE => {
                    self.warnings.push(indexes::UNREADABLE.into())
                }
                Item::ModuleData(module) => self.modules.push(module),
                Item::Skipped(_) => {}
                Item::Decoded(_) => unreachable!("this reader decodes nothing"),
                Item::Keys(batch) => {
                    self.longest = batch.undecoded().fold(self.longest, |most, (_, key)| most.max(key.len()));
                    for key in batch.decode(&limits) {
                        let key = key.map_err(|error| error.to_string())?;
                        self.weigh(key.db, &key.entry, key.displaced);
                    }
                }
            }
            Ok(())
        });
        checked.map_err(|why| format!("{}: {why}", self.name))
    }

    fn note_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), String> {
        match name {
            b"ctime" => self.made_s = parse_u64(value).unwrap_or(0),
            settings::POLICY_FIELD => self.policy = String::from_utf8_lossy(value).into(),
            restored::FIELD => {
                let description = Description::read(value)?;
                self.sharding = description.sharding;
                self.member = Some(description).filter(|own| own.cluster != 0);
            }
            settings::DIRECTIVE_FIELD => match settings::read(value)? {
                (id::CACHE, value) => self.caches = Caches::parse(&value)?,
                (_, value) => self.sharded = Some(value),
            },
            search::FIELD => self.indexes.push(Definition::decode(value)?),
            tombstones::FIELD => {
                for (db, key, until_ms, displaced) in tombstones::read(value)? {
                    self.weigh(db, &Tombstone { until_ms, run: 0 }.entry(key), displaced);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn weigh(&mut self, db: usize, entry: &Entry, displaced: Option<u8>) {
        let partition = usize::from(displaced.unwrap_or_else(|| self.sharding.partition_of(db, entry.key())));
        // No node has so many databases, and a damaged file must not take memory for each.
        let db = db.min(u16::MAX.into());
        self.memory.entry(db).or_insert_with(|| vec![0; PARTITIONS])[partition] +=
            entry.weight() + TABLE_BYTES;
    }
}

fn read(
    mut file: &File,
    skips_unknown: bool,
    bar: &ProgressBar,
    mut visit: impl FnMut(Item) -> Result<(), String>,
) -> Result<(), String> {
    file.rewind().map_err(|error| error.to_string())?;
    let (mut input, mut shown) = (BufReader::with_capacity(BUFFER_BYTES, file), 0);
    let mut reader =
        FileReader::open(&mut input).map_err(|error| error.to_string())?.skipping_unknown(skips_unknown);
    while let Some(item) = reader.next().map_err(|error| error.to_string())? {
        visit(item)?;
        bar.inc(reader.offset() - std::mem::replace(&mut shown, reader.offset()));
    }
    let (end, mut rest) = (reader.offset(), Vec::new());
    input.take(MARK_BYTES as u64 + 1).read_to_end(&mut rest).map_err(|error| error.to_string())?;
    if rest.is_empty() || rest.len() == MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit) {
        return Ok(());
    }
    Err(format!(
        "more follows the snapshot at offset {end}. If it is an append-only log, start a node from it"
    ))
}
