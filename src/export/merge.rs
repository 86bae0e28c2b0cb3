//! Merges the entries of all partitions into one stream, with each partition's in order and each transaction whole.
//!
//! A partition that comes to its part of a transaction is held until all the others have come to theirs. Transactions
//! reserve their partitions, so any two have the same order in all that they share, and none is held for ever.

use super::changes::Step;
use super::script::Script;
use super::stream::Stream;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet};
use std::collections::{HashMap, VecDeque};

/// How long a change of whole databases may take to reach all partitions, in ns. A request has failed by then.
const OWED_NS: u64 = 12_000_000_000;

enum Item {
    Alone(Script),
    /// A part of the transaction with this number, and all its partitions if this one knows them.
    Part(u64, Option<PartitionSet>, Script),
    /// The items before this have all that clients were told of up to this time.
    Mark(u64),
}

#[derive(Default)]
struct Lane {
    waiting: VecDeque<Item>,
    is_held: bool,
    prepared: Option<(Script, Option<PartitionSet>)>,
    /// A mark that has come since then. The client of a prepared change may have its reply.
    put_off_ns: Option<u64>,
    as_of_ns: u64,
}

#[derive(Default)]
struct Transaction {
    partitions: Option<PartitionSet>,
    arrived: PartitionSet,
    scripts: Vec<(u8, Script)>,
}

pub(super) struct Merge {
    lanes: Vec<Lane>,
    open: HashMap<u64, Transaction>,
    pub(super) stream: Stream,
    /// The size of the scripts that wait.
    pub(super) waiting_bytes: usize,
    as_of_ns: u64,
}

impl Merge {
    /// A merge that goes on from a snapshot with all writes up to `as_of_ns`.
    pub(super) fn new(as_of_ns: u64) -> Merge {
        let lanes = (0..PARTITIONS).map(|_| Lane { as_of_ns, ..Lane::default() }).collect();
        Merge { lanes, open: HashMap::new(), stream: Stream::default(), waiting_bytes: 0, as_of_ns }
    }

    /// Adds the next entry of a `partition`.
    pub(super) fn add(&mut self, partition: u8, script: Script, step: Step<Script>) -> Result<(), String> {
        if let Step::Decide(number, mut partitions) = step {
            partitions.insert(partition);
            return self.push(partition, Item::Part(number, Some(partitions), script));
        }
        self.push(partition, Item::Alone(script))?;
        let lane = &mut self.lanes[usize::from(partition)];
        match step {
            Step::Prepare(script, partitions) => lane.prepared = Some((script, partitions)),
            Step::Commit(_) | Step::Abort => {
                let (prepared, put_off_ns) = (lane.prepared.take(), lane.put_off_ns.take());
                if let Step::Commit(number) = step {
                    let (script, partitions) =
                        prepared.ok_or("a transaction has begun before the snapshot")?;
                    self.push(partition, Item::Part(number, partitions, script))?;
                }
                put_off_ns.into_iter().for_each(|at_ns| self.mark(partition, at_ns));
            }
            Step::None | Step::Decide(..) => {}
        }
        Ok(())
    }

    /// Notes that all entries have been added that `partition` had at `at_ns`.
    pub(super) fn mark(&mut self, partition: u8, at_ns: u64) {
        let lane = &mut self.lanes[usize::from(partition)];
        match lane.waiting.back_mut() {
            _ if lane.prepared.is_some() => lane.put_off_ns = Some(at_ns),
            _ if !lane.is_held => lane.as_of_ns = lane.as_of_ns.max(at_ns),
            Some(Item::Mark(earlier_ns)) => *earlier_ns = at_ns,
            _ => lane.waiting.push_back(Item::Mark(at_ns)),
        }
    }

    /// Takes the commands so far, with the time up to which they hold all writes that clients were told of.
    pub(super) fn take(&mut self) -> Result<(Vec<u8>, u64), String> {
        self.as_of_ns = self.lanes.iter().map(|lane| lane.as_of_ns).min().unwrap_or(0);
        let as_of_ns = self.stream.owed.since_ns().unwrap_or(self.as_of_ns);
        if self.as_of_ns - as_of_ns > OWED_NS {
            return Err("a database was flushed or swapped in only some partitions".into());
        }
        Ok((std::mem::take(&mut self.stream.bytes), as_of_ns))
    }

    fn push(&mut self, partition: u8, item: Item) -> Result<(), String> {
        self.waiting_bytes += item.bytes();
        self.lanes[usize::from(partition)].waiting.push_back(item);
        let mut freed = Vec::new();
        self.advance(partition, &mut freed)?;
        while let Some(partition) = freed.pop() {
            self.advance(partition, &mut freed)?;
        }
        Ok(())
    }

    /// Writes what `partition` has until it is held. Adds the partitions that this lets go to `freed`.
    fn advance(&mut self, partition: u8, freed: &mut Vec<u8>) -> Result<(), String> {
        loop {
            let lane = &mut self.lanes[usize::from(partition)];
            let Some(item) = lane.waiting.pop_front_if(|_| !lane.is_held) else { return Ok(()) };
            self.waiting_bytes -= item.bytes();
            match item {
                Item::Mark(at_ns) => lane.as_of_ns = lane.as_of_ns.max(at_ns),
                Item::Alone(script) => self.stream.write(&[(partition, script)], self.as_of_ns)?,
                Item::Part(number, partitions, script) => {
                    lane.is_held = true;
                    let open = self.open.entry(number).or_default();
                    open.partitions = open.partitions.or(partitions);
                    open.arrived.insert(partition);
                    open.scripts.push((partition, script));
                    if open.partitions.is_some_and(|all| open.arrived.includes(&all)) {
                        self.stream.write(&open.scripts, self.as_of_ns)?;
                        open.arrived.iter().for_each(|each| self.lanes[usize::from(each)].is_held = false);
                        freed.extend(open.arrived.iter());
                        self.open.remove(&number);
                    }
                }
            }
        }
    }
}

impl Item {
    fn bytes(&self) -> usize {
        match self {
            Item::Alone(script) | Item::Part(.., script) => size_of::<Item>() + script.bytes.len(),
            Item::Mark(_) => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::script::Line;
    use super::*;
    use crate::state::replication::exported::Whole;

    fn script(db: usize, word: &str) -> Script {
        let mut script = Script::default();
        script.add(db, &[word.as_bytes()]);
        script
    }

    fn whole(change: Whole) -> Script {
        Script { lines: [Line::Whole(change, PartitionSet::ALL)].into_iter().collect(), ..Script::default() }
    }

    /// The words and the time of what the merge has after a mark at `at_ns`.
    fn taken(merge: &mut Merge, at_ns: u64) -> (String, u64) {
        (0..=u8::MAX).for_each(|partition| merge.mark(partition, at_ns));
        let (bytes, as_of_ns) = merge.take().unwrap();
        let text = String::from_utf8(bytes).unwrap();
        (text.lines().filter(|line| !line.starts_with(['*', '$'])).collect::<Vec<_>>().join(" "), as_of_ns)
    }

    #[test]
    fn a_transaction_holds_only_its_partitions_until_it_is_whole() {
        let mut merge = Merge::new(1);
        merge.add(2, Script::default(), Step::Prepare(script(0, "aborted"), None)).unwrap();
        merge.add(2, Script::default(), Step::Abort).unwrap();
        merge.add(2, Script::default(), Step::Prepare(script(0, "b"), None)).unwrap();
        merge.add(1, script(0, "a"), Step::Decide(7, PartitionSet::from_iter([2]))).unwrap();
        merge.add(1, script(0, "later"), Step::None).unwrap();
        merge.add(3, script(0, "other"), Step::None).unwrap();
        assert_eq!(taken(&mut merge, 5), ("SELECT 0 other".into(), 1));
        merge.add(2, Script::default(), Step::Commit(7)).unwrap();
        assert_eq!(taken(&mut merge, 2), ("MULTI a b EXEC later".into(), 5));
        assert_eq!(merge.waiting_bytes, 0);
    }

    #[test]
    fn writes_pass_through_the_swaps_and_flushes_that_their_partition_owes() {
        let mut merge = Merge::new(1);
        let change_both = |merge: &mut Merge, partition| {
            for change in [Whole::Swap(0, 1), Whole::Clear(0)] {
                merge.add(partition, whole(change), Step::None).unwrap();
            }
        };
        change_both(&mut merge, 0);
        merge.add(1, script(0, "swapped"), Step::None).unwrap();
        merge.add(1, script(1, "flushed"), Step::None).unwrap();
        assert_eq!(taken(&mut merge, 5), ("SWAPDB 0 1 SELECT 0 FLUSHDB ASYNC SELECT 1 swapped".into(), 1));
        (1..=u8::MAX).for_each(|partition| change_both(&mut merge, partition));
        merge.add(1, script(1, "kept"), Step::None).unwrap();
        assert_eq!(taken(&mut merge, 6), ("kept".into(), 6));
    }

    #[test]
    fn a_flush_that_other_partitions_never_make_ends_the_feed() {
        let mut merge = Merge::new(1);
        merge.add(0, whole(Whole::Clear(0)), Step::None).unwrap();
        assert!(merge.add(1, whole(Whole::Swap(0, 1)), Step::None).is_err());
        (0..=u8::MAX).for_each(|partition| merge.mark(partition, 2 + OWED_NS));
        assert!(merge.take().is_err());
    }
}
