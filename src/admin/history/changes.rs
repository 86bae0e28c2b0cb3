//! The events of the cluster, which are the differences between two looks at it.

use super::Tone;
use crate::admin::members::{self, Condition};
use crate::cluster::metadata::NodeId;
use crate::command::cluster::health::Health;
use crate::ordered::VecMap;
use crate::state::State;

/// What is compared. A node that is in no cluster has no members.
#[derive(Default)]
pub(super) struct Outline {
    members: VecMap<NodeId, Seen>,
    leader: Option<NodeId>,
    failovers: u64,
    begun_empty: u64,
    unserved: usize,
    degraded: usize,
}

struct Seen {
    address: String,
    condition: Condition,
    has_failing_disk: bool,
}

impl Outline {
    pub(super) fn of(state: &State) -> Outline {
        let cluster = &state.cluster;
        if !cluster.is_on() || cluster.is_learning() {
            return Outline::default();
        }
        let (health, doubted) = (Health::of(cluster), cluster.doubted());
        let members = health.map.members.values().map(|member| {
            let seen = Seen {
                address: member.address(),
                condition: Condition::of(&health, &doubted, member),
                has_failing_disk: members::storage(state, member.id)
                    .is_some_and(|disk| disk.failure.is_some()),
            };
            (member.id, seen)
        });
        Outline {
            members: members.collect(),
            leader: health.leader,
            failovers: cluster.failovers(),
            begun_empty: cluster.begun_empty(),
            unserved: health.unserved(),
            degraded: health.degraded(),
        }
    }

    pub(super) fn changes_since(&self, before: &Outline) -> Vec<(Tone, String)> {
        match (before.members.len(), self.members.len()) {
            (_, 0) => Vec::new(),
            (0, count) => vec![(Tone::Plain, format!("This node is in a cluster of {count}"))],
            _ => [self.changes_of_members(before), self.changes_of_partitions(before)].concat(),
        }
    }

    fn changes_of_members(&self, before: &Outline) -> Vec<(Tone, String)> {
        let mut all = Vec::new();
        for (id, Seen { address, condition, has_failing_disk }) in &self.members {
            let Some(old) = before.members.get(id) else {
                all.push((Tone::Good, format!("{address} has joined")));
                continue;
            };
            if old.condition != *condition {
                let tone = match condition {
                    Condition::Up | Condition::Witness => Tone::Good,
                    Condition::Draining | Condition::Drained => Tone::Warn,
                    Condition::Unreached | Condition::Down => Tone::Bad,
                };
                all.push((tone, format!("{address} is {}", condition.name())));
            }
            if *has_failing_disk && !old.has_failing_disk {
                all.push((Tone::Bad, format!("The disk of {address} fails")));
            }
            if self.leader == Some(*id) && before.leader != self.leader {
                all.push((Tone::Plain, format!("{address} leads the cluster")));
            }
        }
        let gone = before.members.iter().filter(|(id, _)| !self.members.contains_key(id));
        all.extend(gone.map(|(_, old)| (Tone::Plain, format!("{} has been forgotten", old.address))));
        all
    }

    fn changes_of_partitions(&self, before: &Outline) -> Vec<(Tone, String)> {
        let (mut all, has_failed_over) = (Vec::new(), self.failovers > before.failovers);
        if has_failed_over {
            all.push((Tone::Warn, "Failover: replicas have taken over the partitions of a node".into()));
        }
        if self.begun_empty > before.begun_empty {
            all.push((
                Tone::Bad,
                "Data is lost: some partitions have begun again, empty or from older copies".into(),
            ));
        }
        match (before.unserved, self.unserved) {
            (0, count @ 1..) => all.push((Tone::Bad, format!("Nobody serves {count} of the partitions"))),
            (1.., 0) => all.push((Tone::Good, "All partitions are served again".into())),
            _ => {}
        }
        if self.degraded > 0 && before.degraded == 0 {
            all.push((Tone::Warn, "Some partitions lack a copy".into()));
        } else if self.degraded == 0 && (before.degraded > 0 || has_failed_over) {
            all.push((Tone::Good, "Copies rebuilt: no partition lacks one".into()));
        }
        all
    }
}
