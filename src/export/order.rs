//! Decides which requests wait for which: the later of two waits if one changes a key that the other uses.
//!
//! A request is linked only to the last writer of each key, and to the readers since then. So the work is linear in the number
//! of keys, however many requests wait. The partition counts as one more key, which all scripts read, and which those on the
//! whole partition write. That keeps the order of a key that moves between partitions, and the order that `whole.rs` relies on.

use super::keys::{self, Access};
use super::script::Script;
use crate::state::keyspace::partition::PARTITIONS;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasher;

/// The capacity that an empty table keeps.
const KEPT_CAPACITY: usize = 8;
/// About how much memory the bookkeeping for one key takes.
const KEY_BYTES: usize = 128;

/// Names a request until it is written.
pub(super) type Serial = u64;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Resource {
    Partition,
    /// The hash of a database and a key. A collision only makes a request wait needlessly.
    Key(u64),
}

/// The last waiting writer of a resource, and the waiting readers that came after it.
#[derive(Default)]
struct Users {
    writer: Option<Serial>,
    readers: HashSet<Serial>,
}

/// An ordinary entry, or the parts of a transaction.
#[derive(Default)]
pub(super) struct Request {
    pub(super) scripts: Vec<(u8, Script)>,
    /// For each script, the mark that the feed cannot pass without it.
    pub(super) marks_ns: Vec<u64>,
    resources: Vec<(u8, Resource)>,
    is_complete: bool,
    /// Invariant: this is how often it stands among the `successors` of others.
    predecessors: usize,
    successors: Vec<Serial>,
    bytes: usize,
}

pub(super) struct FeedOrder {
    requests: HashMap<Serial, Request>,
    /// By partition.
    users: Vec<HashMap<Resource, Users>>,
    ready: VecDeque<Serial>,
    last: Serial,
    /// About how much memory the requests take.
    pub(super) bytes: usize,
}

impl FeedOrder {
    pub(super) fn new() -> FeedOrder {
        let users = (0..PARTITIONS).map(|_| HashMap::new()).collect();
        FeedOrder { requests: HashMap::new(), users, ready: VecDeque::new(), last: 0, bytes: 0 }
    }

    /// How many requests wait.
    pub(super) fn waiting(&self) -> usize {
        self.requests.len()
    }

    /// Whether no change of `partition` waits.
    pub(super) fn is_idle(&self, partition: u8) -> bool {
        self.users[usize::from(partition)].is_empty()
    }

    /// Begins a request.
    pub(super) fn begin(&mut self) -> Serial {
        self.last += 1;
        self.requests.insert(self.last, Request::default());
        self.last
    }

    /// Adds the next `script` of `partition` to a request.
    pub(super) fn add(&mut self, serial: Serial, partition: u8, script: Script, mark_ns: u64) {
        let mut uses = Vec::new();
        // An empty part may have locked nothing, so its place among the entries means nothing.
        if !script.is_empty() {
            let hasher = self.requests.hasher();
            let names_all = keys::visit(&script, &mut |db, key, access| {
                uses.push((Resource::Key(hasher.hash_one((db, key))), access));
            });
            uses.push((Resource::Partition, if names_all { Access::Read } else { Access::Write }));
        }
        for &(resource, access) in &uses {
            self.enqueue(serial, partition, resource, access);
        }
        let bytes = size_of::<Request>() + script.memory() + uses.len() * KEY_BYTES;
        self.bytes += bytes;
        let request = self.request(serial);
        request.bytes += bytes;
        request.resources.extend(uses.iter().map(|(resource, _)| (partition, *resource)));
        request.scripts.push((partition, script));
        request.marks_ns.push(mark_ns);
    }

    /// Notes that a request has all its scripts.
    pub(super) fn complete(&mut self, serial: Serial) {
        let request = self.request(serial);
        request.is_complete = true;
        if request.predecessors == 0 {
            self.ready.push_back(serial);
        }
    }

    /// Takes a complete request that waits for no other.
    pub(super) fn pop(&mut self) -> Option<Request> {
        let serial = self.ready.pop_front()?;
        let request = self.requests.remove(&serial).expect("a request is ready once");
        debug_assert_eq!(request.predecessors, 0, "it would overtake a request that it waits for");
        self.bytes -= request.bytes;
        for &(partition, resource) in &request.resources {
            self.dequeue(serial, partition, resource);
        }
        for &later in &request.successors {
            let successor = self.request(later);
            successor.predecessors -= 1;
            if successor.predecessors == 0 && successor.is_complete {
                self.ready.push_back(later);
            }
        }
        // `has_cycle` walks the whole table, so it must not stay large after a backlog.
        self.requests.shrink_to(KEPT_CAPACITY.max(4 * self.requests.len()));
        Some(request)
    }

    /// Whether some requests would still wait if all were complete. It visits all of them.
    pub(super) fn has_cycle(&self) -> bool {
        let first = self.requests.iter().filter(|(_, request)| request.predecessors == 0);
        let mut free: Vec<Serial> = first.map(|(serial, _)| *serial).collect();
        let mut passed: HashMap<Serial, usize> = HashMap::new();
        let mut left = self.requests.len();
        while let Some(serial) = free.pop() {
            left -= 1;
            for later in &self.requests[&serial].successors {
                let count = passed.entry(*later).or_default();
                *count += 1;
                if *count == self.requests[later].predecessors {
                    free.push(*later);
                }
            }
        }
        left > 0
    }

    fn enqueue(&mut self, serial: Serial, partition: u8, resource: Resource, access: Access) {
        let users = self.users[usize::from(partition)].entry(resource).or_default();
        let writer = users.writer;
        let readers = match access {
            Access::Read => {
                users.readers.insert(serial);
                HashSet::new()
            }
            Access::Write => {
                users.writer = Some(serial);
                std::mem::take(&mut users.readers)
            }
        };
        for earlier in readers.into_iter().chain(writer).filter(|earlier| *earlier != serial) {
            self.request(earlier).successors.push(serial);
            self.request(serial).predecessors += 1;
        }
    }

    fn dequeue(&mut self, serial: Serial, partition: u8, resource: Resource) {
        let table = &mut self.users[usize::from(partition)];
        // A request may name a key twice.
        let Entry::Occupied(mut entry) = table.entry(resource) else { return };
        let users = entry.get_mut();
        users.writer = users.writer.filter(|writer| *writer != serial);
        users.readers.remove(&serial);
        if users.writer.is_none() && users.readers.is_empty() {
            entry.remove();
        }
        if table.is_empty() {
            table.shrink_to(KEPT_CAPACITY);
        }
    }

    fn request(&mut self, serial: Serial) -> &mut Request {
        self.requests.get_mut(&serial).expect("no serial outlives its request")
    }
}
