//! Which edits have to wait for the other members' files.
//!
//! A line that is gone may have been lost: a template has failed, a disk was full, a volume is missing. One node cannot tell, so a
//! removal waits until no member has the line. Meanwhile that node changes no value that another member has either, as its file
//! may end in the middle of that value, or have lost a line that overrode it. Damage adds no lines, so new ones need not wait.
//!
//! A last line without a newline may be cut, or just saved that way. Half a password looks like a new one, so a change in such a
//! line waits for the others too.
//!
//! If one edit of a cache waits, so do its others. Lines that are gone at a witness change nothing.

use super::Pending;
use crate::cluster::declared::{Item, Reason, Record, Values};
use crate::cluster::metadata::Metadata;
use crate::config::damage::{Damage, OpenLine};
use crate::config::id;
use crate::state::State;
use crate::state::acl::DEFAULT;
use std::collections::BTreeMap;

/// This node's files beside those of the other members.
pub(super) struct Comparison {
    own: BTreeMap<Item, u64>,
    damage: Damage,
    /// Whether a program declares the caches. It removes one only for another, which it is about to open.
    has_program: bool,
    others: Vec<Other>,
    /// Whether a member has yet to tell of its files.
    is_partial: bool,
}

struct Other {
    record: Record,
    is_witness: bool,
}

impl Comparison {
    pub(super) fn of(state: &State, map: &Metadata) -> Comparison {
        let declared = state.declared.get();
        let members = Vec::from_iter(map.members.values().filter(|member| member.id != state.cluster.me()));
        let others = Vec::from_iter(members.iter().filter_map(|member| {
            Some(Other { record: Record::of(map, member.id)?, is_witness: member.witness })
        }));
        let is_partial = others.len() < members.len();
        let has_program = state.config.declared_caches.is_some();
        Comparison { own: declared.fingerprints(), damage: declared.damage, has_program, others, is_partial }
    }

    /// Those of the `edits` that have to wait.
    pub(super) fn held<'a>(
        &self,
        edits: &'a [Item],
        pending: &Pending,
        wanted: &Values,
        present: &Values,
    ) -> Vec<&'a Item> {
        // Nobody can confirm a line that only this node has, so that waits only if its value has visibly lost its end.
        let is_lone_cut = |item: &Item| {
            let is_shortened = |(new, old): (&Vec<u8>, &Vec<u8>)| {
                // A user's commands usually come last in its line.
                old.starts_with(new) || new.ends_with(b" -@all") && !old.ends_with(b" -@all")
            };
            self.may_be_cut(item)
                && self.is_lone(item)
                && pending[item].former.is_some()
                && wanted.get(item).zip(present.get(item)).is_some_and(is_shortened)
        };
        let has_lone_cut = edits.iter().any(is_lone_cut);
        let of_files = edits.iter().filter(|item| !(self.has_program && matches!(item, Item::Cache { .. })));
        let unconfirmed = Vec::from_iter(
            of_files.filter(|item| self.is_unconfirmed(item) || has_lone_cut && self.is_lone(item)),
        );
        let is_suspect = unconfirmed.iter().any(|item| self.is_gone(item) || self.may_be_cut(item));
        if is_suspect { unconfirmed } else { Vec::new() }
    }

    /// Whether a file may end within the value of `item`.
    pub(super) fn may_be_cut(&self, item: &Item) -> bool {
        self.damage.open_lines.iter().any(|line| match (line, item) {
            (OpenLine::Anything, _) => true,
            (OpenLine::User(open), Item::User(name)) => open == name,
            (OpenLine::Cache(open), Item::Cache { name, .. }) => open == name,
            (OpenLine::Directive(open), Item::Directive(name)) => open.name() == name,
            (OpenLine::Directive(open), Item::Password) => *open == id::REQUIREPASS,
            _ => false,
        })
    }

    /// Whether there are other members, and none has `item` in its files.
    fn is_lone(&self, item: &Item) -> bool {
        !self.others.is_empty() && self.records().all(|theirs| !theirs.fingerprints.contains_key(item))
    }

    /// Whether this node's files lack `item`. A `user default` line takes the place of `requirepass`.
    pub(super) fn is_gone(&self, item: &Item) -> bool {
        let is_replaced = *item == Item::Password && self.own.contains_key(&Item::User(DEFAULT.to_vec()));
        !self.own.contains_key(item) && !is_replaced
    }

    /// Whether the others give reason to doubt an edit of `item`.
    pub(super) fn is_unconfirmed(&self, item: &Item) -> bool {
        // The others may never have had the line, as when they were only told whom to join.
        let is_lone_loss = self.damage.is_empty
            && !self.others.is_empty()
            && self.records().all(|theirs| !theirs.refused.contains_key(item));
        self.is_disputed(item) || self.is_gone(item) && (self.is_partial || is_lone_loss)
    }

    /// Whether another member's files have a value for `item` that this node's do not.
    pub(super) fn is_disputed(&self, item: &Item) -> bool {
        self.records().any(|theirs| theirs.disputes(item, self.own.get(item)))
    }

    /// Whether another member has `item` as this node does, and asks for no change. If the cluster has another value, that is later.
    pub(super) fn is_old_news(&self, item: &Item) -> bool {
        self.records().any(|theirs| {
            theirs.fingerprints.get(item) == self.own.get(item) && !theirs.refused.contains_key(item)
        })
    }

    /// Whether all members have joined with the same value of `item` as this node. A witness needs none.
    pub(super) fn is_brought_by_all(&self, item: &Item) -> bool {
        let has_brought = |Other { record, is_witness }: &Other| match record.fingerprints.get(item) {
            None => *is_witness,
            theirs => {
                theirs == self.own.get(item)
                    && record.refused.get(item).is_some_and(|refusal| refusal.why == Reason::Brought)
            }
        };
        !self.is_partial && self.others.iter().all(has_brought)
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.others.iter().map(|other| &other.record)
    }
}
