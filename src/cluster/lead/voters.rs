//! Which members vote.
//!
//! An odd number of living members do. Members that are being drained are about to be stopped, in any order and by any
//! means, so the others must have a majority without them. Voters are spread over zones, so that no zone has a
//! majority of them if that can be avoided.

use crate::metadata::{Metadata, NodeId};
use crate::zones;
use shoal_base::ordered::{ColdSort, VecSet};

/// The maximum number of voters in a cluster.
const VOTERS: usize = 5;

/// Returns the voters that should replace the current ones, if a change is needed: an odd number of living
/// members. `voters` vote now; `learners` have the log. Only those that are reachable at this moment are chosen: the new
/// voters must agree to the change, and if most of them have just died, nothing can be agreed on any more.
///
/// Dead voters are replaced even if fewer voters remain: each unreplaced death brings the cluster closer to
/// losing its quorum. But failures never reduce three or more voters to one, whose death would lose everything
/// that was agreed on; only draining and forgetting members does.
pub fn choose_voters(
    map: &Metadata,
    voters: &VecSet<NodeId>,
    learners: &VecSet<NodeId>,
    is_there: impl Fn(NodeId) -> bool,
) -> Option<VecSet<NodeId>> {
    choose_voters_as(None, map, voters, learners, is_there)
}

/// Like [`choose_voters`], but of equally good voters `leader` is kept.
pub(crate) fn choose_voters_as(
    leader: Option<NodeId>,
    map: &Metadata,
    voters: &VecSet<NodeId>,
    learners: &VecSet<NodeId>,
    is_there: impl Fn(NodeId) -> bool,
) -> Option<VecSet<NodeId>> {
    let mut wanted = wanted(map, voters)?;
    let all = voters.iter().chain(learners.difference(voters));
    let mut order: Vec<NodeId> = all.copied().filter(|node| map.is_up(*node)).collect();
    order.cold_sort_by_key(|node| {
        (map.is_draining(*node), !voters.contains(node), Some(*node) != leader, *node)
    });
    let draining = |nodes: &VecSet<NodeId>| nodes.iter().filter(|node| map.is_draining(**node)).count();
    let spread = |order: &[NodeId], count| zones::spread(map, order, count, |node| map.is_draining(node));
    let (mut best, fewer) = (spread(&order, wanted), spread(&order, 3));
    // Three voters in three zones outlast the loss of a zone; five do not if three share one.
    if wanted > 3 && zones::crowd(map, &best) > wanted / 2 && zones::crowd(map, &fewer) == 1 {
        (best, wanted) = (fewer, 3);
    }
    order.retain(|node| is_there(*node));
    let chosen = spread(&order, wanted);
    let is_as_good = chosen.len() == wanted
        && draining(&chosen) == draining(&best)
        && zones::crowd(map, &chosen) <= zones::crowd(map, &best);
    (best != *voters && is_as_good && chosen != *voters).then_some(chosen)
}

/// How many members should vote; `None` if the voters must stay as they are.
fn wanted(map: &Metadata, voters: &VecSet<NodeId>) -> Option<usize> {
    let living = || map.members.keys().filter(|node| map.is_up(**node));
    let staying = living().filter(|node| !map.is_draining(**node)).count();
    // Two members that stay are a majority of three, so a third may vote until it is stopped.
    let most = match staying {
        0 => living().count(),
        2 => living().count().min(3),
        _ => staying,
    };
    let wanted = most.min(VOTERS).checked_sub(1)? / 2 * 2 + 1;
    let known = voters.iter().filter(|node| map.members.contains_key(node)).count();
    let is_left_alone = staying == 1 && voters.iter().any(|node| map.is_draining(*node));
    (wanted >= 3 || known < 3 || is_left_alone).then_some(wanted)
}
