//! Merges the entries of all partitions into one stream, with each key's changes in order and each transaction whole.
//!
//! A transaction waits until all its parts have come, and holds up only what uses its keys (`order.rs`). It cannot hold up its
//! partitions, as two transactions without a common key may commit in opposite orders in two of them.
//!
//! A *mark* is a time up to which a partition's entries have been added. Changes that are prepared or wait *pin* the mark that
//! their partition had when they came, as their client may have had its reply by the next. The stream is complete up to the
//! oldest mark, so it advances even if a partition is never without prepared changes.

use super::changes::Steps;
use super::order::{FeedOrder, Serial};
use super::script::{Script, Translated};
use super::stream::Stream;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet};
use std::collections::{BTreeMap, HashMap};

/// How long a change of whole databases may take to reach all partitions, in ns. A request has failed by then.
const OWED_NS: u64 = 12_000_000_000;
/// How many waiting requests the search for cycles visits per [`Merge::take`], on average.
const VISITS_PER_TAKE: usize = 64;

/// One partition's part of a transaction.
struct Part {
    script: Script,
    /// The transaction's partitions, if this one knows them.
    partitions: Option<PartitionSet>,
    /// The mark that it pins.
    mark_ns: u64,
}

/// A committed transaction that lacks parts.
struct Transaction {
    serial: Serial,
    partitions: Option<PartitionSet>,
    arrived: PartitionSet,
}

pub(super) struct Merge {
    /// The latest mark of each partition.
    marks_ns: Vec<u64>,
    /// How often each mark is pinned.
    pins: BTreeMap<u64, usize>,
    /// By partition and transaction.
    prepared: HashMap<(u8, u64), Part>,
    prepared_bytes: usize,
    open: HashMap<u64, Transaction>,
    order: FeedOrder,
    takes_until_search: usize,
    pub(super) stream: Stream,
    as_of_ns: u64,
}

impl Merge {
    /// A merge that goes on from a snapshot with all writes up to `as_of_ns`.
    pub(super) fn new(as_of_ns: u64) -> Merge {
        Merge {
            marks_ns: vec![as_of_ns; PARTITIONS],
            pins: BTreeMap::new(),
            prepared: HashMap::new(),
            prepared_bytes: 0,
            open: HashMap::new(),
            order: FeedOrder::new(),
            takes_until_search: 0,
            stream: Stream::default(),
            as_of_ns,
        }
    }

    /// Adds the next `entry` of a `partition`.
    pub(super) fn add(&mut self, partition: u8, entry: Translated) -> Result<(), String> {
        let Translated { script, prepared, steps: Steps { partners, finished, part_of } } = entry;
        for (number, script) in prepared {
            self.prepare(partition, number, script, partners);
        }
        let Some((number, partitions)) = part_of else {
            self.add_alone(partition, script)?;
            return finished.into_iter().try_for_each(|outcome| self.finish(partition, outcome));
        };
        for outcome in finished.iter().filter(|outcome| **outcome != (number, true)) {
            self.finish(partition, *outcome)?;
        }
        let part = if finished.contains(&(number, true)) {
            let mut part = self.take_committed(partition, number)?;
            part.script.append(script);
            part.partitions = Some(partitions);
            part
        } else {
            Part { script, partitions: Some(partitions), mark_ns: self.pin(partition) }
        };
        self.add_part(partition, number, part)
    }

    /// Notes that all entries have been added that `partition` had at `at_ns`.
    pub(super) fn mark(&mut self, partition: u8, at_ns: u64) {
        let mark_ns = &mut self.marks_ns[usize::from(partition)];
        *mark_ns = at_ns.max(*mark_ns);
    }

    /// Takes the commands so far, with the time up to which they hold all writes that clients were told of.
    pub(super) fn take(&mut self) -> Result<(Vec<u8>, u64), String> {
        self.check_cycles()?;
        self.as_of_ns = self.marks_ns.iter().chain(self.pins.keys().next()).copied().min().unwrap_or(0);
        let as_of_ns = self.stream.owed.since_ns().unwrap_or(self.as_of_ns);
        if self.as_of_ns - as_of_ns > OWED_NS {
            return Err("a database was flushed or swapped in only some partitions".into());
        }
        Ok((std::mem::take(&mut self.stream.bytes), as_of_ns))
    }

    /// About how much memory the changes take that are prepared or wait.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.prepared_bytes + self.order.bytes
    }

    fn prepare(&mut self, partition: u8, number: u64, script: Script, partitions: Option<PartitionSet>) {
        let mark_ns = match self.take_prepared(partition, number) {
            Some(replaced) => replaced.mark_ns,
            None => self.pin(partition),
        };
        self.prepared_bytes += script.memory();
        self.prepared.insert((partition, number), Part { script, partitions, mark_ns });
    }

    fn finish(&mut self, partition: u8, (number, is_committed): (u64, bool)) -> Result<(), String> {
        if is_committed {
            let part = self.take_committed(partition, number)?;
            return self.add_part(partition, number, part);
        }
        if let Some(part) = self.take_prepared(partition, number) {
            self.unpin(part.mark_ns);
        }
        Ok(())
    }

    fn take_committed(&mut self, partition: u8, number: u64) -> Result<Part, &'static str> {
        self.take_prepared(partition, number).ok_or("a transaction has begun before the snapshot")
    }

    fn take_prepared(&mut self, partition: u8, number: u64) -> Option<Part> {
        let part = self.prepared.remove(&(partition, number))?;
        self.prepared_bytes -= part.script.memory();
        Some(part)
    }

    fn add_alone(&mut self, partition: u8, script: Script) -> Result<(), String> {
        if self.order.is_idle(partition) || script.is_empty() {
            return self.stream.write(&[(partition, script)], self.as_of_ns);
        }
        let serial = self.order.begin();
        let mark_ns = self.pin(partition);
        self.order.add(serial, partition, script, mark_ns);
        self.complete(serial)
    }

    fn add_part(&mut self, partition: u8, number: u64, part: Part) -> Result<(), String> {
        let open = self.open.entry(number).or_insert_with(|| Transaction {
            serial: self.order.begin(),
            partitions: None,
            arrived: PartitionSet::default(),
        });
        open.partitions = open.partitions.or(part.partitions);
        open.arrived.insert(partition);
        let serial = open.serial;
        self.order.add(serial, partition, part.script, part.mark_ns);
        if open.partitions.is_some_and(|all| open.arrived.includes(&all)) {
            self.open.remove(&number);
            self.complete(serial)?;
        }
        Ok(())
    }

    /// Notes that a request has all its scripts, and writes all requests that need wait no longer.
    fn complete(&mut self, serial: Serial) -> Result<(), String> {
        self.order.complete(serial);
        while let Some(request) = self.order.pop() {
            self.stream.write(&request.scripts, self.as_of_ns)?;
            for mark_ns in request.marks_ns {
                self.unpin(mark_ns);
            }
        }
        Ok(())
    }

    /// Pins the latest mark of `partition`, and returns it.
    fn pin(&mut self, partition: u8) -> u64 {
        let mark_ns = self.marks_ns[usize::from(partition)];
        *self.pins.entry(mark_ns).or_default() += 1;
        mark_ns
    }

    fn unpin(&mut self, mark_ns: u64) {
        let count = self.pins.get_mut(&mark_ns).expect("the mark was pinned");
        *count -= 1;
        if *count == 0 {
            self.pins.remove(&mark_ns);
        }
    }

    /// The locks of transactions allow no cycle. If there is one all the same, a full sync mends the follower.
    fn check_cycles(&mut self) -> Result<(), &'static str> {
        if self.takes_until_search > 0 {
            self.takes_until_search -= 1;
            return Ok(());
        }
        self.takes_until_search = self.order.waiting() / VISITS_PER_TAKE;
        if self.order.has_cycle() {
            return Err("partitions have committed transactions on the same keys in different orders");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
