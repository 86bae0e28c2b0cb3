//! Whose files disagree with those of other members, or with the cluster: for CLUSTER STATUS and INFO.

use super::verdict::Warnings;
use crate::cluster::declared::{Item, Origin, Reason, Record, Values, fingerprint};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::command::server::declared;
use crate::config::table::Id;
use crate::ordered::{CollectTree, VecMap, VecSet};
use crate::state::State;
use crate::state::acl::DEFAULT;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum items that one line names.
const MAX_NAMED: usize = 10;

/// The records of all members that have one.
struct Records(VecMap<NodeId, Record>);

/// The items in which files differ from what is in effect.
#[derive(Default)]
struct Differences<'a> {
    /// By member, those on which the members' files disagree.
    disputed: VecMap<NodeId, Vec<&'a Item>>,
    /// Those that all files have alike, as after a CONFIG SET.
    overridden: Vec<&'a Item>,
}

impl Records {
    fn of(map: &Metadata) -> Records {
        Records(map.members.keys().filter_map(|node| Some((*node, Record::of(map, *node)?))).collect())
    }

    fn differences<'a>(&'a self, map: &Metadata, in_effect: &'a Values) -> Differences<'a> {
        let mut found = Differences::default();
        let mut items: BTreeSet<_> =
            self.0.values().flat_map(|record| record.fingerprints.keys()).collect_tree();
        // Who keeps users in files wants to know of any others.
        let is_from_file =
            |item: &Item| matches!(item, Item::User(name) if Origin::of(map, name) == Some(Origin::File));
        if items.iter().any(|item| matches!(item, Item::User(_))) || in_effect.keys().any(is_from_file) {
            items.extend(in_effect.keys().filter(|item| matches!(item, Item::User(name) if name != DEFAULT)));
        }
        let is_inert = |item: &Item| matches!(item, Item::Directive(name) if Id::find(name).is_some_and(|id| id.row().inert));
        for item in items.into_iter().filter(|item| !declared::is_per_node(map, item) && !is_inert(item)) {
            let declared =
                self.0.iter().map(|(node, record)| (*node, record.fingerprints.get(item).copied()));
            // A witness serves no keys, so its files need not repeat the others'.
            let declared =
                Vec::from_iter(declared.filter(|(node, own)| own.is_some() || !map.members[node].witness));
            let present = in_effect.get(item).map(|value| fingerprint(value));
            let first = declared.first().and_then(|(_, own)| *own);
            if declared.iter().all(|(_, own)| *own == first) {
                let is_refused = self.0.values().any(|record| record.refused.contains_key(item));
                found.overridden.extend((first != present && !is_refused).then_some(item));
                continue;
            }
            // If no file has the present value, those that say nothing are nearest to it.
            let expected = present.filter(|_| declared.iter().any(|(_, own)| *own == present));
            for (node, _) in declared.iter().filter(|(_, own)| *own != expected) {
                found.disputed.entry(*node).or_default().push(item);
            }
        }
        found
    }

    /// What to do about the `held` edits of the member with this `record`.
    fn advice(&self, map: &Metadata, record: &Record, held: &[&Item]) -> String {
        let disputes =
            |theirs: &Record| held.iter().any(|item| theirs.disputes(item, record.fingerprints.get(item)));
        let awaited = self.0.iter().filter(|(_, theirs)| disputes(theirs));
        let names = Vec::from_iter(awaited.map(|(node, _)| map.name(*node))).join(", ");
        let others = if names.is_empty() { names } else { format!("edit and restart {names}, ") };
        format!(". Repair the file, {others}or make the change by a command")
    }

    /// The highest `databases` of any member, and the members that keep the cluster from having so many.
    fn lacking_databases(&self, state: &State, map: &Metadata) -> (usize, Vec<NodeId>) {
        let own = |node: &NodeId| self.0.get(node).map_or(state.keyspace.databases(), |own| own.databases);
        let most = map.members.keys().map(own).max().unwrap_or(0);
        (most, map.members.keys().copied().filter(|node| own(node) < most).collect())
    }
}

/// The number of members whose files disagree with others', or have an edit that was refused.
pub(crate) fn disagreeing(state: &State, map: &Metadata) -> usize {
    let records = Records::of(map);
    let mut nodes = VecSet::from_iter(records.lacking_databases(state, map).1);
    nodes.extend(records.0.iter().filter(|(_, own)| own.waiting().next().is_some()).map(|(node, _)| node));
    // This runs for each new map, and the files are usually equal.
    if records.0.values().zip(records.0.values().skip(1)).any(|(one, next)| one != next) {
        nodes.extend(records.differences(map, &declared::in_effect(state, map)).disputed.keys());
    }
    nodes.len()
}

/// Writes the lines of CLUSTER STATUS.
pub(super) fn describe(state: &State, map: &Metadata, warnings: &mut Warnings, text: &mut String) {
    let (records, in_effect) = (Records::of(map), declared::in_effect(state, map));
    let Differences { disputed, overridden } = records.differences(map, &in_effect);
    for (node, items) in disputed {
        warnings.write(
            text,
            &format!(
                "the files of node {} disagree with those of other nodes: {}",
                map.name(node),
                listed(&items)
            ),
        );
    }
    for (node, record) in &records.0 {
        let mut by_reason: BTreeMap<&str, Vec<&Item>> = BTreeMap::new();
        record.waiting().for_each(|(item, why)| by_reason.entry(why.text()).or_default().push(item));
        for (why, items) in by_reason {
            let advice =
                if why == Reason::Held.text() { records.advice(map, record, &items) } else { String::new() };
            let (node, items) = (map.name(*node), listed(&items));
            warnings.write(
                text,
                &format!(
                    "WARNING: an edit in the files of node {node} is not in effect: {items}: {why}{advice}"
                ),
            );
        }
    }
    let (most, lacking) = records.lacking_databases(state, map);
    for node in lacking {
        warnings.write(text, &format!(
            "the files of node {} disagree with those of other nodes: databases becomes {most} once it has started with that",
            map.name(node)
        ));
    }
    if !overridden.is_empty() {
        *text +=
            &format!("the cluster has other values than the files of all nodes: {}\n", listed(&overridden));
    }
}

/// The first few of the `items`, for a message.
pub(crate) fn listed(items: &[&Item]) -> String {
    let named = Vec::from_iter(items.iter().take(MAX_NAMED).map(ToString::to_string)).join(", ");
    match items.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
