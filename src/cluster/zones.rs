//! What the loss of a zone would do to a cluster.
//!
//! A zone is the members with the same `availability-zone`. A member without one is in no zone.

use super::hint_holders;
use super::metadata::{Metadata, NodeId};
use shoal_base::ordered::VecSet;

/// A zone that the cluster cannot lose without harm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Risk {
    pub(crate) zone: String,
    /// Whether the running voters outside it are no majority.
    pub(crate) stops: bool,
    /// Whether it has so many hint holders that its partitions would wait for them.
    pub(crate) stalls: bool,
    /// How many partitions have all their in-sync copies there.
    pub(crate) partitions: usize,
}

impl std::fmt::Display for Risk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let harms = [
            self.stops.then(|| "stop the cluster, as the voters elsewhere are no majority".to_string()),
            self.stalls.then(|| "stop its partitions, as it has too many hint holders".into()),
            (self.partitions > 0).then(|| format!("lose all copies of {} partitions", self.partitions)),
        ];
        let harms: Vec<String> = harms.into_iter().flatten().collect();
        write!(f, "the loss of zone {:?} would {}", self.zone, harms.join(", and "))
    }
}

/// The zone of `node`; empty if it has none.
pub(crate) fn of(map: &Metadata, node: NodeId) -> &str {
    map.members.get(&node).map_or("", |member| &member.zone)
}

/// How many of `nodes` are in the zone of `node`.
fn beside(map: &Metadata, nodes: &VecSet<NodeId>, node: NodeId) -> usize {
    let zone = of(map, node);
    nodes.iter().filter(|other| !zone.is_empty() && of(map, **other) == zone).count()
}

/// The most of `nodes` that fail together; at least 1.
pub(super) fn crowd(map: &Metadata, nodes: &VecSet<NodeId>) -> usize {
    nodes.iter().map(|node| beside(map, nodes, *node)).fold(1, usize::max)
}

/// Takes `count` of the `candidates`, each from a zone that has given the fewest so far, and otherwise in order. One that
/// `is_reserve` is taken only if there is no other.
pub(super) fn spread(
    map: &Metadata,
    candidates: &[NodeId],
    count: usize,
    is_reserve: impl Fn(NodeId) -> bool,
) -> VecSet<NodeId> {
    let mut chosen = VecSet::new();
    for _ in 0..count {
        let left = candidates.iter().copied().filter(|node| !chosen.contains(node));
        let next = left.min_by_key(|node| (is_reserve(*node), beside(map, &chosen, *node)));
        chosen.extend(next);
    }
    chosen
}

/// The zones that have running members.
pub fn all(map: &Metadata) -> VecSet<&str> {
    let running = map.members.values().filter(|member| map.is_up(member.id));
    running.map(|member| &*member.zone).filter(|zone| !zone.is_empty()).collect()
}

/// The zones whose loss would stop a cluster with these `voters`, or lose data.
pub fn risks(map: &Metadata, voters: &VecSet<NodeId>) -> Vec<Risk> {
    let risk = |zone: &str| {
        let survives = |node: &&NodeId| map.is_up(**node) && of(map, **node) != zone;
        let is_lost = |copies: &[NodeId]| {
            copies.iter().any(|node| map.is_up(*node)) && !copies.iter().any(|node| survives(&node))
        };
        let stops = !voters.is_empty() && 2 * voters.iter().filter(survives).count() <= voters.len();
        let holders: VecSet<NodeId> = map.keepers.keys().copied().collect();
        let silent = holders.iter().filter(|node| !survives(node)).copied().collect();
        Risk {
            zone: zone.into(),
            stops,
            stalls: !stops && hint_holders::may_lack(&holders, &silent),
            partitions: map.partitions.iter().filter(|assignment| is_lost(&assignment.in_sync)).count(),
        }
    };
    all(map).into_iter().map(risk).filter(|risk| risk.stops || risk.stalls || risk.partitions > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::capacity::Capacity;
    use crate::lead::choose_voters;
    use crate::metadata::samples::{admit, member};
    use crate::metadata::{Change, Member};
    use crate::plan::{completed, plan};
    use shoal_base::ordered::VecSet;

    /// A cluster that has come to rest after each of its members has joined, and its voters. A zone is a letter.
    fn grown(zones: &str, copies: usize, max_bytes: Option<u64>) -> (Metadata, VecSet<NodeId>) {
        let (mut map, mut voters) = (Metadata::default(), VecSet::from([1]));
        for (id, zone) in (1..).zip(zones.chars()) {
            let member = Member { zone: zone.to_string().replace('-', ""), ..member(id) };
            if id == 1 {
                map.apply(Change::Found { cluster: 1, member, copies });
            } else {
                admit(&mut map, member);
            }
            if let Some(bytes) = max_bytes {
                map.apply(Change::Set(vec![Capacity { bytes, is_limit: true }.setting(id)]));
            }
            map = rest(map, &mut voters);
        }
        (map, voters)
    }

    fn rest(map: Metadata, voters: &mut VecSet<NodeId>) -> Metadata {
        let all = map.members.keys().copied().collect();
        if let Some(chosen) = choose_voters(&map, voters, &all, |_| true) {
            *voters = chosen;
        }
        assert_eq!(choose_voters(&map, voters, &all, |_| true), None);
        let mut map = completed(map);
        while let Some(change) = hint_holders::step(&map, |_| true) {
            map.apply(change);
        }
        assert_eq!(plan(&map, &VecSet::new()), []);
        map
    }

    /// Voters and hint holders must be chosen by their zones, and copies that were made within one zone must move.
    #[test]
    fn any_of_three_zones_may_be_lost_in_whichever_order_the_nodes_have_joined() {
        for (zones, copies, max_bytes, voting) in [
            ("aabc", 2, None, 3),
            ("aaabc", 2, None, 3),
            ("aabbcc", 2, Some(1 << 30), 5),
            ("aaabc", 3, None, 3),
        ] {
            let (map, voters) = grown(zones, copies, max_bytes);
            assert_eq!((risks(&map, &voters), voters.len()), (Vec::new(), voting), "{zones}");
        }
    }

    #[test]
    fn copies_are_separated_again_when_a_zone_is_back() {
        let (mut map, mut voters) = grown("aab", 2, None);
        let stops = |partitions| [Risk { zone: "a".into(), stops: true, stalls: false, partitions }];
        assert_eq!(risks(&map, &voters), stops(0));
        map.apply(Change::Down(3));
        map = rest(map, &mut voters);
        assert_eq!(risks(&map, &voters), stops(256));
        admit(&mut map, Member { zone: "b".into(), ..member(3) });
        assert_eq!(risks(&rest(map, &mut voters), &voters), stops(0));
    }

    #[test]
    fn a_node_with_a_limit_gets_no_more_than_its_share_for_the_sake_of_its_zone() {
        let (map, voters) = grown("aaab", 2, Some(1 << 30));
        let held = map.partitions.iter().filter(|assignment| assignment.involves(4)).count();
        assert!((127..=130).contains(&held), "{held}");
        assert_eq!(
            risks(&map, &voters),
            [Risk { zone: "a".into(), stops: true, stalls: false, partitions: 256 - held }]
        );
    }

    #[test]
    fn members_without_a_zone_are_no_risk() {
        let (map, voters) = grown("--a", 2, None);
        assert_eq!(risks(&map, &voters), []);
    }
}
