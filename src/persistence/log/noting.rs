//! Keeps the log's list of [known](super::known) snapshots up to date.
//!
//! Invariant: a snapshot is in the list before it has its name, and the one that it replaces stays there until then. So
//! after a crash at any point, the log knows the file that is there.

use super::directory::{Directory, Reach};
use super::known::{self, Known};
use crate::persistence::{file, following, start};
use crate::state::State;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a snapshot waits for the log's sync, and how often it looks.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A snapshot on its way to a path.
pub(in crate::persistence) struct Saving<'a> {
    state: &'a State,
    path: &'a Path,
    directory: Directory,
    /// How far the log had come just after the snapshot's cut: in its files, and in its queue.
    reach: Reach,
    position: u64,
    line: Option<Known>,
}

impl<'a> Saving<'a> {
    /// Begins with a snapshot that has just been cut.
    pub(in crate::persistence) fn begin(state: &'a State, path: &'a Path) -> Saving<'a> {
        let directory = Directory::of(&state.config);
        // A base may be written and not be in the manifest yet. A log that cannot be read cannot be loaded either.
        let manifest = directory.implied_manifest().ok().flatten();
        let reach = manifest.map(|manifest| directory.reach(manifest)).unwrap_or_default();
        Saving { state, path, directory, reach, position: state.log.end(), line: None }
    }

    /// Adds the snapshot, whose temporary `file` is complete, to the list.
    pub(in crate::persistence) fn announce(&mut self, file: &File) -> io::Result<()> {
        let (log, began) = (&self.state.log, Instant::now());
        let is_own = self.state.files.log.lock().as_ref() == Some(&self.directory.path);
        let is_live = || is_own && log.is_complete() && !log.is_failing();
        // The next start prefers a live log, which must not lose to a power cut what the snapshot has.
        log.order(|orders| orders.sync_to = orders.sync_to.max(self.position));
        while is_live() && !log.has_synced(self.position) && began.elapsed() < SYNC_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
        }
        let is_live = is_live();
        let passed_at = if is_live && log.has_synced(self.position) { Reach::default() } else { self.reach };
        let line = Known { name: known::name_of(self.path), contents: known::contents_of(file)?, passed_at };
        self.line = Some(line);
        match change(self.state, &self.directory, line.name, |lines| lines.push(line)) {
            // A snapshot may be the way out for a node whose log cannot be written.
            Err(error) if !is_live || error.kind() == io::ErrorKind::NotFound => {
                self.warn(&error);
                Ok(())
            }
            changed => changed,
        }
    }

    /// Removes the earlier snapshots from the list, once this one has its name: if one comes back, it is a backup.
    pub(in crate::persistence) fn finish(self) {
        let Some(line) = self.line else { return };
        let keep_last = |lines: &mut Vec<Known>| {
            let own = lines.iter().rfind(|known| known.contents == line.contents);
            *lines = vec![own.copied().unwrap_or(line)];
        };
        if let Err(error) = change(self.state, &self.directory, line.name, keep_last) {
            self.warn(&error);
        }
    }

    fn warn(&self, error: &io::Error) {
        tracing::warn!(
            "cannot note {} in {}: {error}. The next start may ask which of them to load",
            self.path.display(),
            known::path(&self.directory).display()
        );
    }
}

/// Notes that the log in `directory` is about to get a first base, which is newer than all snapshots so far.
pub(super) fn first_base(state: &State, directory: &Directory) -> io::Result<()> {
    following::before_storing(state)?;
    let reach = directory.manifest().map(|manifest| directory.reach(manifest)).unwrap_or_default();
    let present = present(state, reach)?;
    change(state, directory, present.name, |lines| {
        if !lines.iter().any(|line| line.contents == present.contents) {
            lines.push(present);
        }
        lines.iter_mut().for_each(|line| line.passed_at = line.passed_at.min(reach));
    })
}

/// Gives a log that has been loaded its first line, if it is of a version that wrote none.
pub(super) fn resumed(state: &State, directory: &Directory) -> io::Result<()> {
    let present = present(state, Reach::default())?;
    change(state, directory, present.name, |lines| {
        if lines.is_empty() {
            lines.push(present);
        }
    })
}

/// The line for the snapshot that is there.
fn present(state: &State, passed_at: Reach) -> io::Result<Known> {
    let path = start::path(&state.config);
    Ok(Known { name: known::name_of(&path), contents: known::contents_at(&path)?, passed_at })
}

/// Has `edit` change the lines of the snapshots called `name`, unless the log has nothing to do with this node.
fn change(
    state: &State,
    directory: &Directory,
    name: u64,
    edit: impl FnOnce(&mut Vec<Known>),
) -> io::Result<()> {
    // The lock also keeps the writer and a snapshot from changing the file at once.
    let own = state.files.log.lock();
    let is_own = own.as_ref() == Some(&directory.path);
    let all = match known::read(directory) {
        // A node without a log may have been started in another user's directory.
        Err(_) if !is_own && !known::path(directory).exists() => Vec::new(),
        // A damaged list is replaced.
        Err(error) if is_own && error.kind() == io::ErrorKind::InvalidData => Vec::new(),
        all => all?,
    };
    let (before, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|line| line.name == name);
    let mut lines = before.clone();
    edit(&mut lines);
    if lines == before || !is_own && before.is_empty() {
        return Ok(());
    }
    let mut text = format!("{}\n", known::HEAD);
    for Known { name, contents, passed_at: Reach { base, bytes } } in others.into_iter().chain(lines) {
        writeln!(text, "{name:016x} {contents:016x} {base:x} {bytes:x}").expect("a string takes any text");
    }
    file::replace(&known::path(directory), |file| file.write_all(text.as_bytes()))
}
