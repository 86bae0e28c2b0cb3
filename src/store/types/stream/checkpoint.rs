//! Checkpoints of a stream. While one exists, the stream hands it whatever it changes or removes, so undoing a command
//! costs what the command has touched.
//!
//! The stream is restored node for node. An approximate trim depends on where nodes end, so a primary and its replicas must
//! agree on that.
//!
//! Invariant: only the latest checkpoint records, and checkpoints are restored from the latest to the earliest.

use super::group::GroupChange;
use super::node::Node;
use super::producers::MessagesChange;
use super::{Group, Producers, Stream, StreamId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// What is needed to undo one command.
pub struct Checkpoint {
    len: u64,
    last_id: StreamId,
    max_deleted_id: StreamId,
    entries_added: u64,
    /// Only the settings and counters.
    producers: Option<Producers>,
    saved: Arc<Mutex<Saved>>,
}

/// What has changed since a checkpoint.
#[derive(Default)]
struct Saved {
    /// The nodes by their first id, as they were before their first change. `None` for a new one.
    nodes: BTreeMap<StreamId, Option<Node>>,
    /// The groups with their names, in the order of their changes.
    groups: Vec<(Box<[u8]>, SavedGroup)>,
    messages: Vec<MessagesChange>,
}

enum SavedGroup {
    Created,
    Destroyed(Box<Group>),
    Changed { last_id: StreamId, entries_read: Option<u64>, changes: Vec<GroupChange> },
}

/// The way from a stream or group to the checkpoint that records its changes. A clone records nothing.
///
/// The lock lets a checkpoint begin without mutable access to the entry, which would count as a change of the key.
#[derive(Debug, Default)]
pub(super) struct Recording(Mutex<Weak<Mutex<Saved>>>);

impl Clone for Recording {
    fn clone(&self) -> Recording {
        Recording::default()
    }
}

impl Recording {
    #[inline]
    fn save(&mut self, save: impl FnOnce(&mut Saved)) {
        if let Some(saved) = self.0.get_mut().upgrade() {
            save(&mut saved.lock());
        }
    }

    /// Saves the `old` state of the node that begins at `first`, unless an earlier one is saved.
    #[inline]
    pub(super) fn save_node(&mut self, first: StreamId, old: impl FnOnce() -> Option<Node>) {
        self.save(|saved| _ = saved.nodes.entry(first).or_insert_with(old));
    }

    /// Has the next changes of `group` recorded, up to the next call.
    #[inline]
    pub(super) fn enter_group(&mut self, name: &[u8], group: &mut Group) {
        let Some(saved) = self.0.get_mut().upgrade() else {
            group.recording = Recording::default();
            return;
        };
        group.recording = Recording(Mutex::new(Arc::downgrade(&saved)));
        let mut saved = saved.lock();
        if !matches!(saved.groups.last(), Some((last, SavedGroup::Changed { .. })) if **last == *name) {
            let Group { last_id, entries_read, .. } = *group;
            saved
                .groups
                .push((name.into(), SavedGroup::Changed { last_id, entries_read, changes: Vec::new() }));
        }
    }

    /// Saves a change of the group that was entered last.
    #[inline]
    pub(super) fn save_in_group(&mut self, change: impl FnOnce() -> GroupChange) {
        self.save(|saved| {
            if let Some((_, SavedGroup::Changed { changes, .. })) = saved.groups.last_mut() {
                changes.push(change());
            }
        });
    }
}

impl Stream {
    /// The group `name`, for a command that changes it.
    pub fn group_mut(&mut self, name: &[u8]) -> Option<&mut Group> {
        let group = self.groups.get_mut(name)?;
        self.recording.enter_group(name, group);
        Some(group)
    }

    /// Adds a group under a `name` that is free.
    pub fn create_group(&mut self, name: &[u8], group: Group) {
        self.groups.insert(name.into(), group);
        self.recording.save(|saved| saved.groups.push((name.into(), SavedGroup::Created)));
    }

    /// Removes the group `name`; false if there is none.
    pub fn destroy_group(&mut self, name: &[u8]) -> bool {
        let Some((name, group)) = self.groups.remove_entry(name) else { return false };
        self.recording.save(|saved| saved.groups.push((name, SavedGroup::Destroyed(Box::new(group)))));
        true
    }

    /// Remembers and counts the message `name` of an idempotent producer, which has become the entry `id`.
    pub fn remember_message(&mut self, producer: &[u8], name: &[u8], id: StreamId) {
        let producers = self.producers.get_or_insert_default();
        producers.added = producers.added.wrapping_add(1);
        let change = producers.insert(producer, name, id);
        self.recording.save(|saved| saved.messages.push(change));
    }

    /// Forgets the messages of all idempotent producers.
    pub fn forget_messages(&mut self) {
        if let Some(change) = self.producers.as_mut().map(|producers| producers.clear()) {
            self.recording.save(|saved| saved.messages.push(change));
        }
    }

    /// Records all changes until the result is dropped, or the next checkpoint begins.
    pub fn checkpoint(&self) -> Checkpoint {
        let saved = Arc::default();
        *self.recording.0.lock() = Arc::downgrade(&saved);
        Checkpoint {
            len: self.len,
            last_id: self.last_id,
            max_deleted_id: self.max_deleted_id,
            entries_added: self.entries_added,
            producers: self.producers.as_deref().map(Producers::without_messages),
            saved,
        }
    }

    /// Keeps further changes out of the latest checkpoint.
    pub fn stop_recording(&self) {
        *self.recording.0.lock() = Weak::new();
    }

    /// Undoes the command that followed `checkpoint`.
    pub(crate) fn restore(&mut self, checkpoint: Checkpoint) {
        let saved = Arc::into_inner(checkpoint.saved).expect("no command is running").into_inner();
        // From the back, so that trimmed nodes return to the very front.
        for (first, old) in saved.nodes.into_iter().rev() {
            match (self.nodes.binary_search_by_key(&first, |node| node.first), old) {
                (Ok(at), Some(node)) => self.nodes[at] = node,
                (Ok(at), None) => drop(self.nodes.remove(at)),
                (Err(at), Some(node)) => self.nodes.insert(at, node),
                (Err(_), None) => {}
            }
        }
        for (name, old) in saved.groups.into_iter().rev() {
            match old {
                SavedGroup::Created => drop(self.groups.remove(&name)),
                SavedGroup::Destroyed(group) => drop(self.groups.insert(name, *group)),
                SavedGroup::Changed { last_id, entries_read, changes } => {
                    let Some(group) = self.groups.get_mut(&name) else { continue };
                    group.last_id = last_id;
                    group.entries_read = entries_read;
                    changes.into_iter().rev().for_each(|change| group.undo(change));
                }
            }
        }
        match (&mut self.producers, checkpoint.producers) {
            (Some(producers), Some(old)) => producers.restore(old, saved.messages),
            (producers, _) => *producers = None,
        }
        self.len = checkpoint.len;
        debug_assert_eq!(self.nodes.is_empty(), self.len == 0, "a change was not recorded");
        self.entries_added = checkpoint.entries_added;
        self.last_id = checkpoint.last_id;
        self.max_deleted_id = checkpoint.max_deleted_id;
    }
}
