//! Who sees all requests (MONITOR): connections of this node, and *watchers*, which are those of other nodes.
//!
//! The lines for a watcher wait in a backlog until it has confirmed them (`broadcast/monitor.rs`). A node learns of a watcher from its
//! first question, or else with a lease. So one that joins or returns keeps lines before it serves.

use super::{ClientShared, Mail, client_flag};
use crate::memory;
use crate::ordered::VecMap;
use crate::state::sync::event_count::EventCount;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// The bits of [`Monitors::wanted`].
const BY_MONITORS: u8 = 1;
const BY_HOT_KEYS: u8 = 2;

/// A backlog is dropped if nothing is heard of its watcher for so long. This grows with the length of leases.
pub(crate) const PATIENCE: Duration = Duration::from_secs(4);
/// A watcher gets at most so many bytes at once.
pub(crate) const PART_BYTES: usize = 1 << 20;
/// A backlog overflows above this size, or above the second one if the process is short of memory.
const MAX_BACKLOG_BYTES: usize = 32 << 20;
const MIN_BACKLOG_BYTES: usize = 64 << 10;

/// The monitors and watchers.
#[derive(Default)]
pub(crate) struct Monitors {
    all: Mutex<All>,
    /// Who wants to see each request. HOTKEYS is among them, so that a request checks for both at once.
    wanted: AtomicU8,
}

#[derive(Default)]
struct All {
    monitors: Vec<Monitor>,
    /// By the number of their watcher.
    backlogs: VecMap<u64, Backlog>,
}

struct Monitor {
    client: Arc<ClientShared>,
    watch: Option<Arc<Watch>>,
}

/// What a monitor has that also watches the other nodes.
pub(crate) struct Watch {
    /// Its number there.
    pub(crate) watcher: u64,
    /// The name of this node, if each line is to name its node.
    pub(crate) label: Option<String>,
    /// Set to 1 when the client is no monitor any more.
    pub(crate) ended: EventCount,
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.watch.iter().for_each(|watch| watch.ended.set(1));
    }
}

/// The watchers that a node has heard from itself. It tells them to whoever it lets serve.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Watchers {
    #[prost(fixed64, repeated, tag = "1")]
    numbers: Vec<u64>,
}

/// How far a watcher has read a node's lines.
#[derive(Clone, Copy)]
pub(crate) enum Position {
    /// It has had no answer yet.
    Start,
    /// It has so many bytes.
    At(u64),
    /// It is of 0.4.0: it confirms nothing, and takes all lines at once.
    Untold,
}

/// The lines that a watcher has yet to confirm.
#[derive(Default)]
struct Backlog {
    lines: VecDeque<Arc<[u8]>>,
    bytes: usize,
    /// How many bytes have come before them.
    offset: u64,
    has_overflowed: bool,
    /// Whether the watcher itself has asked for them.
    is_asked: bool,
    /// Not a time, so that a pause of this process uses up no [`PATIENCE`].
    idle_ticks: u64,
}

impl Backlog {
    fn push(&mut self, line: &Arc<[u8]>) {
        let bytes = self.bytes + line.len();
        self.has_overflowed |= bytes > MAX_BACKLOG_BYTES || bytes > MIN_BACKLOG_BYTES && memory::is_short();
        if self.has_overflowed {
            (self.lines, self.bytes) = Default::default();
        } else {
            self.lines.push_back(Arc::clone(line));
            self.bytes = bytes;
        }
    }

    /// Drops the lines before `position`, and returns the next bytes. `None` if some are lost.
    fn read(&mut self, position: Position) -> Option<Vec<u8>> {
        let was_asked = std::mem::replace(&mut self.is_asked, true);
        self.idle_ticks = 0;
        let from = match position {
            _ if self.has_overflowed => return None,
            // The watcher has read another backlog, which was dropped.
            Position::At(_) if !was_asked => return None,
            Position::At(from) => from,
            Position::Start => 0,
            Position::Untold => {
                self.bytes = 0;
                return Some(Vec::from(std::mem::take(&mut self.lines)).concat());
            }
        };
        let mut skipped = from.checked_sub(self.offset)? as usize;
        while let Some(line) = self.lines.pop_front_if(|line| line.len() <= skipped) {
            skipped -= line.len();
            self.bytes -= line.len();
            self.offset += line.len() as u64;
        }
        let mut part = Vec::new();
        for line in &self.lines {
            let rest = &line[std::mem::take(&mut skipped)..];
            part.extend_from_slice(&rest[..rest.len().min(PART_BYTES - part.len())]);
            if part.len() == PART_BYTES {
                break;
            }
        }
        Some(part)
    }
}

impl Monitors {
    /// Whether there are any monitors; costs one load.
    #[inline]
    pub(crate) fn any(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) & BY_MONITORS != 0
    }

    /// Whether there are any monitors, or HOTKEYS tracks keys; costs one load.
    #[inline]
    pub(crate) fn is_watched(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) != 0
    }

    /// Whether HOTKEYS tracks keys.
    #[inline]
    pub(crate) fn tracks_keys(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) & BY_HOT_KEYS != 0
    }

    /// Sets whether HOTKEYS tracks keys.
    pub(crate) fn track_keys(&self, is_on: bool) {
        self.want(BY_HOT_KEYS, is_on);
    }

    fn want(&self, bit: u8, is_on: bool) {
        if is_on {
            self.wanted.fetch_or(bit, Ordering::Relaxed);
        } else {
            self.wanted.fetch_and(!bit, Ordering::Relaxed);
        }
    }

    fn change<R>(&self, change: impl FnOnce(&mut All) -> R) -> R {
        let mut all = self.all.lock();
        let result = change(&mut all);
        self.want(BY_MONITORS, !all.monitors.is_empty() || !all.backlogs.is_empty());
        result
    }

    /// Makes a connection a monitor, in place of the one that it may be.
    pub(crate) fn add(&self, client: &Arc<ClientShared>, watch: Option<Arc<Watch>>) {
        self.change(|all| {
            all.monitors.retain(|other| other.client.id != client.id);
            client.set_flag(client_flag::MONITOR, true);
            if let Some(watch) = &watch {
                // A lease may have told this node of its own watcher.
                all.backlogs.remove(&watch.watcher);
            }
            all.monitors.push(Monitor { client: Arc::clone(client), watch });
        });
    }

    /// Removes a connection, if it is a monitor.
    pub(crate) fn remove(&self, client: &ClientShared) {
        if client.has_flag(client_flag::MONITOR) {
            client.set_flag(client_flag::MONITOR, false);
            self.change(|all| all.monitors.retain(|other| other.client.id != client.id));
        }
    }

    /// Sends a line, including its line ending, to all monitors, and keeps it for all watchers.
    pub(crate) fn tell(&self, line: Vec<u8>) {
        let line: Arc<[u8]> = line.into();
        let mut all = self.all.lock();
        for Monitor { client, watch } in &all.monitors {
            client.send(Mail::Push(match watch.as_ref().and_then(|watch| watch.label.as_ref()) {
                None => Arc::clone(&line),
                Some(label) => with_label(&line, label).into(),
            }));
        }
        all.backlogs.values_mut().for_each(|backlog| backlog.push(&line));
    }

    /// The bytes after `position` of the lines for a `watcher`. Further ones are kept while it goes on asking. `None` if some are
    /// lost: it has to begin again.
    pub(crate) fn lines_for(&self, watcher: u64, position: Position) -> Option<Vec<u8>> {
        self.change(|all| {
            let part = all.backlogs.entry(watcher).or_default().read(position);
            if part.is_none() {
                all.backlogs.remove(&watcher);
            }
            part
        })
    }

    /// Keeps no more lines for a `watcher`.
    pub(crate) fn forget(&self, watcher: u64) {
        self.change(|all| all.backlogs.remove(&watcher));
    }

    /// Leaves out the watchers that it knows only from other nodes, or nodes could remind each other of one for ever.
    pub(crate) fn watchers(&self) -> Watchers {
        let all = self.all.lock();
        let asking = all.backlogs.iter().filter(|(_, backlog)| backlog.is_asked).map(|(watcher, _)| *watcher);
        Watchers { numbers: all.own_watchers().chain(asking).collect() }
    }

    /// Keeps lines for the `watchers` that another node has told of, until they ask for them.
    pub(crate) fn expect(&self, watchers: &Watchers) {
        for watcher in &watchers.numbers {
            self.change(|all| {
                if all.own_watchers().all(|own| own != *watcher) {
                    let backlog = all.backlogs.entry(*watcher).or_default();
                    if !backlog.is_asked {
                        backlog.idle_ticks = 0;
                    }
                }
            });
        }
    }

    /// Drops the backlogs of whose watchers nothing was heard for `patience_ticks` calls of this.
    pub(crate) fn tick(&self, patience_ticks: u64) {
        if self.any() {
            self.change(|all| {
                all.backlogs.values_mut().for_each(|backlog| backlog.idle_ticks += 1);
                all.backlogs.retain(|_, backlog| backlog.idle_ticks <= patience_ticks);
            });
        }
    }
}

impl All {
    fn own_watchers(&self) -> impl Iterator<Item = u64> {
        self.monitors.iter().filter_map(|monitor| Some(monitor.watch.as_ref()?.watcher))
    }
}

/// Puts the name of a node before the first argument of a `line`.
pub(crate) fn with_label(line: &[u8], label: &str) -> Vec<u8> {
    let (head, args) = line.split_at(memchr::memchr(b'"', line).unwrap_or(1));
    [head, b"[", label.as_bytes(), b"] ", args].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_kept_until_they_are_confirmed() {
        let monitors = Monitors::default();
        let read = |position| monitors.lines_for(7, position).map(|part| String::from_utf8(part).unwrap());
        monitors.expect(&Watchers { numbers: vec![7] });
        ["one\n", "two\n"].into_iter().for_each(|line| monitors.tell(line.into()));
        assert_eq!(read(Position::Start).unwrap(), "one\ntwo\n");
        assert_eq!(read(Position::Start).unwrap(), "one\ntwo\n", "the first answer may be lost");
        assert_eq!(read(Position::At(5)).unwrap(), "wo\n");
        monitors.tell(vec![b'x'; PART_BYTES + 1]);
        assert_eq!(read(Position::At(8)).unwrap().len(), PART_BYTES);
        assert_eq!(read(Position::At(8 + PART_BYTES as u64)).unwrap(), "x");
        monitors.forget(7);
        assert!(!monitors.any());
    }

    #[test]
    fn a_watcher_that_falls_behind_is_told_of_its_gap() {
        let monitors = Monitors::default();
        assert!(monitors.lines_for(7, Position::Start).is_some());
        (0..33).for_each(|_| monitors.tell(vec![b'x'; 1 << 20]));
        assert_eq!(monitors.all.lock().backlogs[&7].lines.len(), 0);
        assert_eq!(monitors.lines_for(7, Position::At(0)), None);

        assert!(monitors.lines_for(7, Position::Start).is_some());
        let watchers = monitors.watchers();
        (0..3).for_each(|_| monitors.tick(2));
        assert!(!monitors.any());
        monitors.expect(&watchers);
        assert!(monitors.any() && monitors.watchers().numbers.is_empty());
        assert_eq!(monitors.lines_for(7, Position::At(0)), None);
    }
}
