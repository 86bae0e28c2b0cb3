//! Takes write-backs from the partitions, sends them, and brings their outcomes back.

use super::{Applied, Failed, identity, memcached, name, redis_writes, warm_pool};
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::Waits;
use crate::state::sync::ticket::LOCK_DELAY;
use crate::state::warm::write_back::{KeyAction, WriteBack};
use crate::state::warm::{ALL_SERVERS, Promise};
use crate::worker::tasks::spawn_local;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How many bytes may be in flight, so that a burst does not time out in the queue of a healthy server.
const MAX_BYTES_IN_FLIGHT: usize = 16 << 20;
/// How long write-backs wait for replicas and the log before they count as failed.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(5);

struct Writer {
    state: Arc<State>,
    bytes_in_flight: Cell<usize>,
    /// The write-backs that have ended, by partition, until the partition applies their outcomes.
    ended: RefCell<VecMap<u8, Vec<WriteBack>>>,
}

/// Sends the pending writes of all partitions as they become due.
pub(super) async fn run(state: Arc<State>) {
    let writer = Rc::new(Writer { state, bytes_in_flight: Cell::new(0), ended: RefCell::default() });
    let warm = &writer.state.warm;
    let mut left = PartitionSet::default();
    loop {
        if left.is_empty() {
            left = warm.next_due().await;
        } else {
            left.extend(&timeout(LOCK_DELAY, warm.next_due()).await.unwrap_or_default());
        }
        // Each round begins elsewhere, so that the first partitions do not take all the room.
        let first = fastrand::u8(..);
        let mut numbers = Vec::from_iter(left.iter());
        let before_first = numbers.partition_point(|number| *number < first);
        numbers.rotate_left(before_first);
        left = numbers.into_iter().filter(|number| !writer.visit(*number)).collect();
        tokio::task::yield_now().await;
    }
}

impl Writer {
    /// Finishes and begins the write-backs of a partition; false if it needs another visit.
    fn visit(self: &Rc<Self>, number: u8) -> bool {
        let room = MAX_BYTES_IN_FLIGHT.saturating_sub(self.bytes_in_flight.get());
        if room == 0 && !self.ended.borrow().contains_key(&number) {
            return false;
        }
        let Some(mut partition) = self.state.keyspace.try_enter(number) else { return false };
        let mut ended = self.ended.borrow_mut().remove(&number).unwrap_or_default();
        let (begun, waits) = partition.advance_write_backs(&self.state, number, &mut ended, room);
        let is_done = !partition.has_due();
        // Unlock first: freeing the values of the ended write-backs may take long.
        drop(partition);
        if !begun.is_empty() {
            self.bytes_in_flight
                .update(|bytes| bytes + begun.iter().map(|write_back| write_back.bytes).sum::<usize>());
            spawn_local(Rc::clone(self).send_all(number, begun, waits, self.state.cluster.lease_epoch()));
        }
        is_done
    }

    async fn send_all(
        self: Rc<Self>,
        number: u8,
        write_backs: Vec<WriteBack>,
        mut waits: Waits,
        lease_epoch: u64,
    ) {
        let is_stored = timeout(REPLICAS_TIMEOUT, poll_fn(|task| waits.poll(task))).await == Ok(true);
        // Without a lease, another node may be primary by now, and be sending later writes.
        let may_send =
            is_stored && (!self.state.cluster.is_on() || self.state.cluster.has_lease_since(lease_epoch));
        for mut write_back in write_backs {
            let writer = Rc::clone(&self);
            spawn_local(async move {
                if !may_send || send(&writer.state, &mut write_back).await.is_none() {
                    write_back.failed_at.push(ALL_SERVERS.into());
                }
                if !write_back.failed_at.is_empty() {
                    write_back.promises.iter().for_each(Promise::fail);
                }
                if matches!(write_back.order, KeyAction::Remove) {
                    writer.state.warm.note_removed(write_back.db, Some(&write_back.key));
                }
                writer.bytes_in_flight.update(|bytes| bytes - write_back.bytes);
                writer.ended.borrow_mut().entry(number).or_default().push(write_back);
                writer.state.warm.note_due(number);
            });
        }
    }
}

/// Sends a `write_back` to the servers that lack it, and notes the outcome in it; `None` if the settings have changed.
async fn send(state: &Arc<State>, write_back: &mut WriteBack) -> Option<()> {
    let plan = write_back.plan;
    let counts = &state.stats.worker(0).warm;
    let pool = warm_pool(state, write_back.db)?;
    if state.warm.plans.of(write_back.db) != plan {
        return None;
    }
    let mut targets = pool.holders(&write_back.key);
    let mut seen = write_back.confirmed.clone();
    // A server may be listed under several names.
    targets.retain(|target| {
        let server = identity(&pool, target);
        let is_new = !seen.contains(&server);
        seen.push(server);
        is_new
    });
    let key = &*write_back.key;
    let order = &write_back.order;
    let apply = async |target| {
        if plan.is_redis {
            redis_writes::apply(&pool, target, key, order).await
        } else {
            memcached::apply(&pool, target, key, order).await
        }
    };
    for (target, outcome) in targets.iter().zip(join_all(targets.iter().map(&apply)).await) {
        match outcome {
            Err(Failed) => write_back.failed_at.push(name(&pool, target)),
            Ok(Applied::Differs) if plan.copies => write_back.differs = true,
            Ok(applied) => {
                write_back.is_unstorable |= applied == Applied::Unstorable;
                write_back.confirmed.push(identity(&pool, target));
            }
        }
    }
    let count = match write_back.order {
        _ if write_back.is_unstorable => &counts.unfit,
        KeyAction::Remove => &counts.removals,
        _ => &counts.copies,
    };
    if !targets.is_empty() && write_back.failed_at.is_empty() && !write_back.differs {
        count.add(1);
    }
    Some(())
}
