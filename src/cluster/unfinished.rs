//! The record of a change of databases that takes several steps: a new sharding, or the drop of a cache.
//!
//! The node that carries the change out writes the record first, and removes it in the same entry that sets the directive. If
//! that node is gone, another one takes the record over and runs its request (`routing/distribute/redefine.rs`).
//!
//! Invariant: the record is written only together with the table of regions, which is refused unless it follows the present
//! one. So a node that has been replaced can change neither of them, nor set the directive.

use super::gateways::is_gateway;
use super::key::Key;
use super::metadata::{Metadata, NodeId, Settings};
use super::regions::Regions;
use serde::{Deserialize, Serialize};

/// For how long after it was last seen under way a change is recent, in ms.
const RECENT_MS: i64 = 60_000;

/// A change that has begun. A cluster has at most one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfinished {
    /// Identifies the task that carries it out.
    pub task: u64,
    /// The node and the process of that task.
    pub node: NodeId,
    pub incarnation: u64,
    /// The words of the request. Empty if no other node may run it, so that the change can only be undone.
    pub request: Vec<Vec<u8>>,
    /// The databases whose keys it has had gathered in a region.
    pub gathered: Vec<usize>,
}

impl Unfinished {
    /// The record in `map`.
    pub fn of(map: &Metadata) -> Option<Unfinished> {
        map.decoded(Key::Unfinished)
    }

    /// Whether the process that carries it out is down, or has been replaced.
    pub fn has_lost_its_node(&self, map: &Metadata) -> bool {
        !map.runs(self.node, self.incarnation)
    }

    /// The settings that store the record and `table`.
    pub fn stored_with(&self, table: &Regions) -> Settings {
        vec![table.entry_by(self.task), Key::Unfinished.entry(postcard::to_vec(self).ok())]
    }

    /// The settings that remove the record, and dissolve in `table` the regions of the gathered databases.
    pub fn ended_with(&self, mut table: Regions) -> Settings {
        for db in &self.gathered {
            if let Some(region) = table.get_mut(*db, b"") {
                region.is_ending = true;
            }
        }
        vec![table.entry_by(self.task), Key::Unfinished.entry(None)]
    }
}

/// When a node has last seen a change under way. A stored record may date from when members ran 0.2.0, which ignores it. They
/// may have dropped a cache and defined it again since, and nothing in the metadata would show that.
#[derive(Default)]
pub struct Sighting {
    /// The task, and the Unix time in ms.
    last: Option<(u64, i64)>,
}

impl Sighting {
    /// Takes note of the `record` of an up-to-date `map`.
    pub fn note(&mut self, record: &Unfinished, map: &Metadata, now_ms: i64) {
        // Gateways are in no map, and no record of 0.2.0 names one.
        if !record.has_lost_its_node(map) || is_gateway(record.node) {
            self.last = Some((record.task, now_ms));
        }
    }

    /// Whether the change in `record` was under way a short time ago.
    pub fn is_recent(&self, record: &Unfinished, now_ms: i64) -> bool {
        self.last.is_some_and(|(task, seen_ms)| task == record.task && now_ms - seen_ms < RECENT_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::samples::member;
    use crate::metadata::{Change, Outcome};
    use crate::regions::Region;

    fn by(task: u64) -> Unfinished {
        Unfinished {
            task,
            node: 1,
            incarnation: member(1).incarnation,
            request: Vec::new(),
            gathered: vec![3],
        }
    }

    fn is_accepted(map: &mut Metadata, settings: Settings) -> bool {
        matches!(map.apply(Change::Set(settings)), Outcome::Set(_))
    }

    #[test]
    fn of_two_tasks_that_go_by_the_same_table_only_the_first_counts() {
        let (mut map, table) = (Metadata::default(), Regions::default());
        assert!(is_accepted(&mut map, by(1).stored_with(&table)));
        assert!(!is_accepted(&mut map, by(2).stored_with(&table)));
        let table = Regions::read(&map).expect("the table can be read");
        assert!(is_accepted(&mut map, by(2).stored_with(&table)));
        assert!(!is_accepted(&mut map, by(1).ended_with(table)));
        assert_eq!(Unfinished::of(&map), Some(by(2)));
    }

    #[test]
    fn the_sample_is_read() {
        let (mut map, sample) =
            (Metadata::default(), include_bytes!("../../tests/it/samples/unfinished-1.record"));
        assert!(is_accepted(&mut map, vec![Key::Unfinished.entry(Some(sample.to_vec()))]));
        let request = ["CACHE", "DROP", "jobs"].map(Vec::from).into();
        let record = Unfinished { task: 1000, node: 2, incarnation: 3000, request, gathered: vec![4] };
        assert_eq!(Unfinished::of(&map), Some(record));
    }

    #[test]
    fn its_end_dissolves_only_its_own_regions() {
        let (mut map, mut table) = (Metadata::default(), Regions::default());
        for (db, prefix) in [(2, ""), (3, ""), (3, "jobs:")] {
            table.add(Region::new(db, prefix.as_bytes(), 0, false));
        }
        assert!(is_accepted(&mut map, by(1).ended_with(table)));
        assert!(Regions::of(&map).iter().map(|region| region.is_ending).eq([false, true, false]));
        assert_eq!(Unfinished::of(&map), None);
    }

    #[test]
    fn a_change_is_recent_only_for_a_node_that_has_just_seen_it_under_way() {
        let (mut map, mut early, mut late) = (Metadata::default(), Sighting::default(), Sighting::default());
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        early.note(&by(1), &map, 0);
        map.apply(Change::Down(1));
        early.note(&by(1), &map, 1);
        late.note(&by(1), &map, 1);
        assert!(early.is_recent(&by(1), 1));
        assert!(!early.is_recent(&by(1), RECENT_MS));
        assert!(!early.is_recent(&by(2), 1));
        assert!(!late.is_recent(&by(1), 1));
    }

    #[test]
    fn a_restart_or_a_death_leaves_it_to_others() {
        let mut map = Metadata::default();
        assert!(by(1).has_lost_its_node(&map));
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        assert!(!by(1).has_lost_its_node(&map));
        assert!(Unfinished { incarnation: by(1).incarnation + 1, ..by(1) }.has_lost_its_node(&map));
        map.apply(Change::Down(1));
        assert!(by(1).has_lost_its_node(&map));
    }
}
