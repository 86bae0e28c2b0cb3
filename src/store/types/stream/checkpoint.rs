//! Checkpoints of a stream: the few nodes and groups that a command may change, from which the stream is restored node
//! for node. An approximate trim depends on where nodes end, so a primary and its replicas must agree on that.

use super::group::GroupCheckpoint;
use super::node::Node;
use super::{Group, Keep, Producers, Stream, StreamId};
use crate::ordered::CollectTree;
use std::collections::{BTreeMap, BTreeSet};

/// Which groups a command may change.
#[derive(Clone, Copy)]
pub(crate) enum Groups<'a> {
    /// None.
    None,
    /// This one, by delivering new entries or acknowledging the named ones.
    Read(&'a [u8]),
    /// Any, in any way.
    All,
}

enum SavedGroups {
    None,
    Read(Box<[u8]>, GroupCheckpoint),
    All(BTreeMap<Box<[u8]>, Group>),
}

/// What is needed to undo one command.
pub(crate) struct Checkpoint {
    /// The nodes that may change or go, in order. The last node of the stream is among them.
    nodes: Vec<Node>,
    len: u64,
    last_id: StreamId,
    max_deleted_id: StreamId,
    entries_added: u64,
    groups: SavedGroups,
    producers: Option<Box<Producers>>,
}

impl Stream {
    /// A checkpoint before a command that may add an entry, trim to any of `keeps`, delete or acknowledge `ids`, and
    /// change `groups`.
    pub(crate) fn checkpoint(&self, keeps: &[Keep], ids: &[StreamId], groups: Groups) -> Checkpoint {
        let trimmed = keeps.iter().map(|keep| self.nodes_trimmed(*keep)).max().unwrap_or(0);
        let mut places: BTreeSet<usize> = (0..trimmed).chain(self.nodes.len().checked_sub(1)).collect_tree();
        if !matches!(groups, Groups::Read(_)) {
            places.extend(ids.iter().filter_map(|id| self.nodes_until(*id).checked_sub(1)));
        }
        let groups = match groups {
            Groups::Read(name) if let Some(group) = self.groups.get(name) => {
                SavedGroups::Read(name.into(), group.checkpoint(ids))
            }
            Groups::Read(_) | Groups::None => SavedGroups::None,
            Groups::All => SavedGroups::All(self.groups.clone()),
        };
        Checkpoint {
            nodes: places.into_iter().map(|at| self.nodes[at].clone()).collect(),
            len: self.len,
            last_id: self.last_id,
            max_deleted_id: self.max_deleted_id,
            entries_added: self.entries_added,
            groups,
            producers: self.producers.clone(),
        }
    }

    /// How many nodes at the front a trim may change or remove, also after another entry was added.
    fn nodes_trimmed(&self, keep: Keep) -> usize {
        match keep {
            Keep::From(id) => self.nodes_until(id),
            Keep::Newest(most) => {
                let mut excess = (self.len + 1).saturating_sub(most);
                let is_trimmed = |node: &&Node| {
                    let is_reached = excess > 0;
                    excess = excess.saturating_sub(node.len());
                    is_reached
                };
                self.nodes.iter().take_while(is_trimmed).count()
            }
        }
    }

    /// Undoes the command that followed `checkpoint`.
    pub(crate) fn restore(&mut self, checkpoint: Checkpoint) {
        let last = checkpoint.nodes.last().map(|node| node.first);
        while self.nodes.back().is_some_and(|node| Some(node.first) > last) {
            self.nodes.pop_back();
        }
        // From the back, so that trimmed nodes return to the very front.
        for node in checkpoint.nodes.into_iter().rev() {
            match self.nodes.binary_search_by_key(&node.first, |other| other.first) {
                Ok(at) => self.nodes[at] = node,
                Err(at) => self.nodes.insert(at, node),
            }
        }
        match checkpoint.groups {
            SavedGroups::None => {}
            SavedGroups::Read(name, saved) => {
                if let Some(group) = self.groups.get_mut(&name) {
                    group.restore(saved);
                }
            }
            SavedGroups::All(groups) => self.groups = groups,
        }
        (self.len, self.entries_added) = (checkpoint.len, checkpoint.entries_added);
        (self.last_id, self.max_deleted_id) = (checkpoint.last_id, checkpoint.max_deleted_id);
        self.producers = checkpoint.producers;
    }
}
