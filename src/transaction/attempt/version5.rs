//! Steps on a node that speaks version 5 of the protocol, during a rolling upgrade.
//!
//! Such a node can reserve partitions and send copies of keys, but makes changes only at the commit. So all commands on
//! its keys run on copies, and their changes are kept here meanwhile and added to later copies.

use crate::cluster::metadata::NodeId;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{
    Answer, Ask, CopiedKeys, End, Output, PartitionChange, Reserve, Step, Stepped, Values, Wanted, Work,
};
use crate::transaction::Net;
use std::collections::{BTreeMap, BTreeSet};

/// How long a reservation lasts after the last step that needed it, in ns.
const LASTS_NS: u64 = 10_000_000_000;
/// How long the node may wait for other transactions at most, in ns: it knows no ages.
const MAX_PATIENCE_NS: u64 = 1_500_000_000;

/// What a transaction has done to the partitions of one node.
#[derive(Default)]
pub(super) struct Mirror {
    changes: BTreeMap<u8, PartitionChange>,
    /// The keys that were copied of each partition. Its changes may build on any of them.
    copied: BTreeMap<u8, BTreeSet<Vec<u8>>>,
}

impl Mirror {
    /// Takes the change of `partition`.
    pub(super) fn take_change(&mut self, partition: u8) -> PartitionChange {
        self.changes.remove(&partition).unwrap_or_default()
    }

    /// Does what a newer node would do for `step`, which has no calls.
    pub(super) async fn step(&mut self, net: &Net, node: NodeId, step: Step) -> Answer {
        let (mut copies, mut unchanged) = (Vec::new(), true);
        if let Some(reserve) = self.reserve(&step) {
            match net.send(node, Ask::Reserve(reserve)).await {
                Answer::Reserved { copies: found, unchanged: same, .. } => {
                    (copies, unchanged) = (found, same)
                }
                other => return other,
            }
        }
        let mut outputs = Vec::new();
        for work in step.work {
            match work {
                Work::Check(..) => outputs.push(Output::Unchanged(unchanged)),
                Work::Copy { wanted: Wanted { partition, .. }, .. } => {
                    let found =
                        copies.iter().find(|copy| copy.partition == partition).map(|copy| &*copy.effects);
                    let since = self.changes.get(&partition).map(|change| &*change.effects);
                    let effects = [found.unwrap_or_default(), since.unwrap_or_default()].concat();
                    outputs.push(Output::Copies(CopiedKeys { partition, effects, gaps: Vec::new() }));
                }
                Work::Apply(partition, more) => {
                    let change = self.changes.entry(partition).or_default();
                    change.effects.extend(more.effects);
                    change.keys.extend(more.keys);
                    change.events.extend(more.events);
                    change.client = more.client;
                }
                Work::Call(_) => return Answer::Refused,
            }
        }
        let changed: PartitionSet = self.changes.keys().copied().collect();
        if let End::Prepare { decider } = step.end {
            let mut held = step.held;
            held.extend(&step.wanted);
            let (id, kept) = (step.id, PartitionSet::from_iter(decider));
            let hold = Ask::Hold { id, partitions: held.iter().collect(), lasts_ns: LASTS_NS };
            if !matches!(net.send(node, hold).await, Answer::Held(_)) {
                return Answer::Refused;
            }
            let changes: Vec<_> =
                changed.without(&kept).iter().map(|own| (own, self.take_change(own))).collect();
            if let Some(decider) = decider.filter(|_| !changes.is_empty())
                && !net.send(node, Ask::Prepare { id, decider, changes }).await.is_done()
            {
                return Answer::Refused;
            }
            let partitions = held.without(&changed).without(&kept).iter().collect();
            net.send(node, Ask::Release { id, partitions }).await;
        }
        Answer::Stepped(Stepped { outputs, changed, ..Stepped::default() })
    }

    /// The request for all reservations and copies of a step; `None` if it needs none.
    fn reserve(&mut self, step: &Step) -> Option<Reserve> {
        let mut all: BTreeMap<u8, Wanted> = step.wanted.iter().map(|own| (own, Wanted::default())).collect();
        let mut values = Values::Nothing;
        let is_changed =
            !self.changes.is_empty() || step.work.iter().any(|work| matches!(work, Work::Apply(..)));
        for work in &step.work {
            match work {
                Work::Check(partition, watched) => {
                    all.entry(*partition).or_default().watched = watched.clone()
                }
                Work::Copy { wanted, values: asked, .. } => {
                    let copied = self.copied.entry(wanted.partition).or_default();
                    copied.extend(wanted.keys.iter().cloned());
                    let keys =
                        if is_changed { copied.iter().cloned().collect() } else { wanted.keys.clone() };
                    all.insert(wanted.partition, Wanted { keys, ..wanted.clone() });
                    values = if is_changed { Values::Whole } else { asked.clone() };
                }
                Work::Apply(partition, _) if step.needs_memory => drop(all.entry(*partition).or_default()),
                Work::Apply(..) | Work::Call(_) => {}
            }
        }
        let complete =
            |(partition, wanted)| Wanted { partition, is_held: step.held.contains(partition), ..wanted };
        (!all.is_empty()).then(|| Reserve {
            id: step.id,
            wanted: all.into_iter().map(complete).collect(),
            values,
            needs_memory: step.needs_memory,
            tracks: step.caller.tracks,
            timeout_ns: step.patience_ns.min(MAX_PATIENCE_NS),
            lasts_ns: LASTS_NS,
        })
    }
}
