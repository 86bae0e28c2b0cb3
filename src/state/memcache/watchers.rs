//! Connections of the memcached protocol that watch events (`watch`).
//!
//! Lines have memcached's format: `ts=<Unix time> gid=<number> type=<what> ...`.

use crate::state::clients::{ClientShared, Mail, client_flag};
use crate::state::time::unix_time;
use crate::store::entry::{Entry, Mark, ValueRef};
use crate::store::table::Keyed;
use crate::text::address::Address;
use parking_lot::RwLock;
use shoal_protocol::memcache::write;
use shoal_protocol::resp::Output;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

/// The number of unread bytes beyond which a connection misses lines.
const BACKLOG: usize = 256 * 1024;

/// The events that can be watched.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Topic {
    /// Requests for items.
    Fetchers = 1,
    /// Attempts to store items.
    Mutations = 2,
    /// Evictions of items.
    Evictions = 4,
    /// Opened and closed connections.
    Connections = 8,
    /// Deletions of items by clients.
    Deletions = 16,
}

/// A set of topics.
#[derive(Clone, Copy, Default)]
pub(crate) struct Topics(u8);

impl Topics {
    /// Parses the words of a request; `None` if one of them is not a topic. Without words, the only topic is
    /// [`Topic::Fetchers`].
    pub(crate) fn parse<'w>(words: impl Iterator<Item = &'w [u8]>) -> Option<Topics> {
        let mut topics = Topics(0);
        let mut is_named = false;
        for word in words {
            topics.0 |= match word {
                b"fetchers" => Topic::Fetchers as u8,
                b"mutations" => Topic::Mutations as u8,
                b"evictions" => Topic::Evictions as u8,
                b"connevents" => Topic::Connections as u8,
                b"deletions" => Topic::Deletions as u8,
                // These topics concern parts of memcached that Shoal does not have: they have no events.
                b"proxyreqs" | b"proxyevents" | b"proxyuser" | b"rawcmds" | b"sysevents" => 0,
                _ => return None,
            };
            is_named = true;
        }
        Some(if is_named { topics } else { Topics(Topic::Fetchers as u8) })
    }
}

/// A connection that watches events.
struct Watcher {
    topics: Topics,
    client: Arc<ClientShared>,
    /// The number of lines it missed since the last one it was sent.
    missed: AtomicU64,
}

/// The connections that watch events.
#[derive(Default)]
pub(crate) struct Watchers {
    list: RwLock<Vec<Watcher>>,
    /// The topics that any connection watches.
    wanted: AtomicU8,
    /// The number of lines published so far.
    lines: AtomicU64,
    /// The number of lines that connections missed because they were too slow.
    skipped: AtomicU64,
}

impl Watchers {
    /// Whether any connection watches this topic; costs one load.
    #[inline]
    pub(crate) fn want(&self, topic: Topic) -> bool {
        self.wanted.load(Ordering::Relaxed) & topic as u8 != 0
    }

    /// The number of watching connections.
    pub(crate) fn count(&self) -> usize {
        self.list.read().len()
    }

    /// The number of lines published so far.
    pub(crate) fn lines(&self) -> u64 {
        self.lines.load(Ordering::Relaxed)
    }

    /// The number of lines that connections missed.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.load(Ordering::Relaxed)
    }

    /// Adds a connection.
    pub(crate) fn add(&self, client: &Arc<ClientShared>, topics: Topics) {
        client.set_flag(client_flag::WATCHER, true);
        let watcher = Watcher { topics, client: Arc::clone(client), missed: AtomicU64::new(0) };
        self.change(|list| list.push(watcher));
    }

    /// Removes a connection, if it is watching.
    pub(crate) fn remove(&self, client: &ClientShared) {
        if client.has_flag(client_flag::WATCHER) {
            self.change(|list| list.retain(|watcher| watcher.client.id != client.id));
        }
    }

    fn change(&self, change: impl FnOnce(&mut Vec<Watcher>)) {
        let mut list = self.list.write();
        change(&mut list);
        self.wanted.store(list.iter().fold(0, |all, watcher| all | watcher.topics.0), Ordering::Relaxed);
    }

    fn tell(&self, topic: Topic, what: impl Display, key: Option<&[u8]>, more: impl Display) {
        let at = unix_time();
        let mut line = Output::default();
        let gid = self.lines.fetch_add(1, Ordering::Relaxed) + 1;
        // Memcached does not pad the fraction with leading zeros either.
        let head = format!("ts={}.{} gid={gid} type={what}", at.as_secs(), at.subsec_micros());
        line.raw(head.as_bytes());
        if let Some(key) = key {
            line.raw(b" key=");
            write::uri_encoded(&mut line, key);
        }
        line.raw(format!(" {more}\n").as_bytes());
        let line: Arc<[u8]> = line.take_bytes().into();
        let list = self.list.read();
        for Watcher { client, missed, .. } in list.iter().filter(|it| it.topics.0 & topic as u8 != 0) {
            // A connection that reads too slowly misses lines, and is told how many.
            if client.inbox_bytes() + client.figures.output.load(Ordering::Relaxed) > BACKLOG {
                self.skipped.fetch_add(1, Ordering::Relaxed);
                missed.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            let missed = missed.swap(0, Ordering::Relaxed);
            if missed > 0 {
                client.send(Mail::Push(format!("skipped={missed}\n").into_bytes().into()));
            }
            client.send(Mail::Push(Arc::clone(&line)));
        }
    }

    /// Reports that `client` requested an item, and the result.
    #[cold]
    pub(crate) fn fetched(&self, client: &ClientShared, key: &[u8], found: Option<&Entry>) {
        let (status, class) = if found.is_some() { ("found", 1) } else { ("not_found", 0) };
        let (cfd, size) = (client.fd(), found.map_or(0, size));
        let more = format!("status={status} clsid={class} cfd={cfd} size={size}");
        self.tell(Topic::Fetchers, "item_get", Some(key), more);
    }

    /// Reports the result when `client` tried to store `size` bytes with the command `verb`.
    #[cold]
    pub(crate) fn stored(
        &self,
        client: &ClientShared,
        key: &[u8],
        verb: &str,
        status: &str,
        ttl_s: i64,
        size: usize,
    ) {
        let cfd = client.fd();
        let more = format!("status={status} cmd={verb} ttl={ttl_s} clsid=1 cfd={cfd} size={size}");
        self.tell(Topic::Mutations, "item_store", Some(key), more);
    }

    /// Reports that a client deleted an item with the command `verb`.
    #[cold]
    pub(crate) fn deleted(&self, entry: &Entry, verb: &str) {
        self.tell(
            Topic::Deletions,
            "deleted",
            Some(entry.key()),
            format!("cmd={verb} clsid=1 size={}", size(entry)),
        );
    }

    /// Reports the eviction of an item; `idle_s` is the time since its last access, in seconds.
    #[cold]
    pub(crate) fn evicted(&self, entry: &Entry, idle_s: u32, now_ms: i64) {
        let fetched = if entry.is_marked(Mark::Fetched) { "yes" } else { "no" };
        let ttl_s = entry.expires_at().map_or(-1, |at_ms| (at_ms - now_ms).max(0) / 1000);
        let more = format!("fetch={fetched} ttl={ttl_s} la={idle_s} clsid=1 size={}", size(entry));
        self.tell(Topic::Evictions, "eviction", Some(entry.key()), more);
    }

    /// Reports a new connection or, with a `reason`, a closed one.
    #[cold]
    pub(crate) fn connection(&self, client: &ClientShared, reason: Option<&str>) {
        let (host, port, transport) = match Address::split(&client.addr) {
            Some((host, port)) if !client.has_flag(client_flag::UNIX) => (host, port, "tcp"),
            _ => ("unix", 0, "local"),
        };
        let reason = reason.map(|reason| format!("reason={reason} ")).unwrap_or_default();
        let what = if reason.is_empty() { "conn_new" } else { "conn_close" };
        let more = format!("rip={host} rport={port} transport={transport} {reason}cfd={}", client.fd());
        self.tell(Topic::Connections, what, None, more);
    }
}

/// The size of a value in bytes; for a value that is not a string, the memory it uses.
fn size(entry: &Entry) -> usize {
    match entry.value() {
        ValueRef::Inline(text) => text.len(),
        ValueRef::Shared(text) => text.len(),
        ValueRef::Compressed(text) => text.plain_len(),
        ValueRef::Int(number) => itoa::Buffer::new().format(number).len(),
        ValueRef::Object(_) => entry.memory_bytes(),
    }
}
