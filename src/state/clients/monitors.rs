//! The connections that see all requests (MONITOR).

use super::{ClientShared, Mail, client_flag};
use crate::state::sync::event_count::EventCount;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// The bits of [`Monitors::wanted`].
const BY_MONITORS: u8 = 1;
const BY_HOT_KEYS: u8 = 2;

/// The connections in MONITOR mode.
#[derive(Default)]
pub(crate) struct Monitors {
    list: RwLock<Vec<Monitor>>,
    /// Who wants to see each request. HOTKEYS is among them, so that a request checks for both at once.
    wanted: AtomicU8,
}

struct Monitor {
    client: Arc<ClientShared>,
    /// If it watches all nodes: its name for this one, and what is set to 1 when it ends.
    labelled: Option<(String, Arc<EventCount>)>,
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.labelled.iter().for_each(|(_, ended)| ended.set(1));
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

    /// Adds a connection, unless it is already a monitor.
    pub(crate) fn add(&self, client: &Arc<ClientShared>) {
        if !client.has_flag(client_flag::MONITOR) {
            self.insert(Monitor { client: Arc::clone(client), labelled: None });
        }
    }

    /// Adds a client whose lines name this node by `label`. The result is set to 1 once it is removed or added again.
    pub(crate) fn add_labelled(&self, client: &Arc<ClientShared>, label: String) -> Arc<EventCount> {
        let ended = Arc::new(EventCount::default());
        self.insert(Monitor { client: Arc::clone(client), labelled: Some((label, Arc::clone(&ended))) });
        ended
    }

    fn insert(&self, monitor: Monitor) {
        let mut list = self.list.write();
        list.retain(|other| other.client.id != monitor.client.id);
        monitor.client.set_flag(client_flag::MONITOR, true);
        list.push(monitor);
        self.want(BY_MONITORS, true);
    }

    /// Removes a connection, if it is a monitor.
    pub(crate) fn remove(&self, client: &ClientShared) {
        if client.has_flag(client_flag::MONITOR) {
            client.set_flag(client_flag::MONITOR, false);
            let mut list = self.list.write();
            list.retain(|other| other.client.id != client.id);
            self.want(BY_MONITORS, !list.is_empty());
        }
    }

    /// Sends a line, including its line ending, to all monitors.
    pub(crate) fn tell(&self, line: Vec<u8>) {
        let line: Arc<[u8]> = line.into();
        for Monitor { client, labelled } in self.list.read().iter() {
            client.send(Mail::Push(match labelled {
                None => Arc::clone(&line),
                Some((label, _)) => with_label(&line, label).into(),
            }));
        }
    }
}

/// Puts the name of a node before the first argument of a `line`.
pub(crate) fn with_label(line: &[u8], label: &str) -> Vec<u8> {
    let (head, args) = line.split_at(memchr::memchr(b'"', line).unwrap_or(1));
    [head, b"[", label.as_bytes(), b"] ", args].concat()
}
