//! The passes over a table, a filter, or the pending entries of a group.

use super::write_begin;
use crate::state::replication::effect::bytes;
use crate::state::replication::effect::staged::write_members_head;
use crate::state::replication::staging::{Named, Shape};
use crate::store::journal::{Changes, Journal, Name, unique_number};

/// The transfer of a collection whose members have names.
pub(crate) struct Members {
    pub(super) staged: u64,
    pub(super) changes: Changes,
    /// Where the listing of all names goes on; `None` once it is complete.
    cursor: Option<u128>,
    /// The members to send next.
    names: Vec<Name>,
}

impl Members {
    pub(super) fn begin(shape: Shape, journal: &mut Journal, out: &mut Vec<u8>) -> Members {
        Members {
            staged: write_begin(shape, out),
            changes: journal.follow(),
            cursor: Some(0),
            names: Vec::new(),
        }
    }

    /// The transfer to a replica that has all members but those with these `names`, and those that have changed.
    pub(super) fn patching((changes, names): (Changes, Vec<Name>)) -> Members {
        Members { staged: unique_number(), changes, cursor: None, names }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.names.is_empty() && self.cursor.is_none()
    }

    pub(super) fn begin_pass(&mut self) {
        self.names.append(&mut self.changes.take());
    }

    pub(super) fn send(&mut self, collection: &impl Named, size: usize, out: &mut Vec<u8>) -> bool {
        let mut count = 0;
        let mut members = Vec::new();
        while out.len() + members.len() < size {
            if let Some(name) = self.names.pop() {
                bytes(&mut members, &name);
                collection.write(&name, &mut members);
                count += 1;
            } else if let Some(cursor) = self.cursor {
                self.cursor = collection.list(cursor, &mut self.names);
            } else {
                break;
            }
        }
        if count > 0 {
            write_members_head(out, self.staged, count);
            out.append(&mut members);
        }
        self.is_complete()
    }
}
