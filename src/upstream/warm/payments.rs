//! Takes payments from the partitions, sends them, and brings their outcomes back.

use super::{Failed, Paid, identity, memcached, name, redis_writes, warm_pool};
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::Waits;
use crate::state::warm::ALL_SERVERS;
use crate::state::warm::payment::{Order, Payment};
use crate::transaction::join_all;
use crate::worker::tasks::spawn_local;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How many bytes may be in flight, so that a burst does not time out in the queue of a healthy server.
const MAX_FLYING_BYTES: usize = 16 << 20;
/// The delay before another try at a locked partition.
pub(super) const LOCK_DELAY: Duration = Duration::from_millis(1);
/// How long payments wait for replicas and the log before they count as failed.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(5);

struct Payer {
    state: Arc<State>,
    flying_bytes: Cell<usize>,
    /// The payments whose outcomes their partitions have yet to take in.
    ended: RefCell<VecMap<u8, Vec<Payment>>>,
}

/// Pays the debts of all partitions as they become due.
pub(super) async fn run(state: Arc<State>) {
    let payer = Rc::new(Payer { state, flying_bytes: Cell::new(0), ended: RefCell::default() });
    let (warm, mut left) = (&payer.state.warm, PartitionSet::default());
    loop {
        if left.is_empty() {
            left = warm.next_due().await;
        } else {
            left.extend(&timeout(LOCK_DELAY, warm.next_due()).await.unwrap_or_default());
        }
        // Each round begins elsewhere, so that the first partitions do not take all the room.
        let (first, mut numbers) = (fastrand::u8(..), Vec::from_iter(left.iter()));
        let before_first = numbers.partition_point(|number| *number < first);
        numbers.rotate_left(before_first);
        left = numbers.into_iter().filter(|number| !payer.visit(*number)).collect();
        tokio::task::yield_now().await;
    }
}

impl Payer {
    /// Settles and begins the payments of a partition; false if it needs another visit.
    fn visit(self: &Rc<Self>, number: u8) -> bool {
        let room = MAX_FLYING_BYTES.saturating_sub(self.flying_bytes.get());
        if room == 0 && !self.ended.borrow().contains_key(&number) {
            return false;
        }
        let Some(mut partition) = self.state.keyspace.try_enter(number) else { return false };
        let mut ended = self.ended.borrow_mut().remove(&number).unwrap_or_default();
        let (begun, waits) = partition.pay(&self.state, number, &mut ended, room);
        let is_done = !partition.has_due();
        // The values of the ended payments may be large, and are dropped after this.
        drop(partition);
        if !begun.is_empty() {
            self.flying_bytes.update(|bytes| bytes + begun.iter().map(|it| it.bytes).sum::<usize>());
            spawn_local(Rc::clone(self).send_all(number, begun, waits, self.state.cluster.lease_epoch()));
        }
        is_done
    }

    async fn send_all(
        self: Rc<Self>,
        number: u8,
        payments: Vec<Payment>,
        mut waits: Waits,
        lease_epoch: u64,
    ) {
        let is_stored = timeout(REPLICAS_TIMEOUT, poll_fn(|task| waits.poll(task))).await == Ok(true);
        // Without a lease, another node may be paying for later writes.
        let may_send =
            is_stored && (!self.state.cluster.is_on() || self.state.cluster.has_lease_since(lease_epoch));
        for mut payment in payments {
            let payer = Rc::clone(&self);
            spawn_local(async move {
                if !may_send || send(&payer.state, &mut payment).await.is_none() {
                    payment.failed_at.push(ALL_SERVERS.into());
                }
                payer.flying_bytes.update(|bytes| bytes - payment.bytes);
                payer.ended.borrow_mut().entry(number).or_default().push(payment);
                payer.state.warm.note_due(number);
            });
        }
    }
}

/// Sends a `payment` to the servers that lack it, and notes the outcome in it; `None` if the settings have changed.
async fn send(state: &Arc<State>, payment: &mut Payment) -> Option<()> {
    let (plan, counts) = (payment.plan, &state.stats.worker(0).warm);
    let pool = warm_pool(state, payment.db).filter(|_| state.warm.plans.of(payment.db) == plan)?;
    let (mut targets, mut seen) = (pool.holders(&payment.key), payment.confirmed.clone());
    // A server may be listed under several names.
    targets.retain(|target| {
        let server = identity(&pool, target);
        let is_new = !seen.contains(&server);
        seen.push(server);
        is_new
    });
    let (key, order) = (&*payment.key, &payment.order);
    let pay = async |target| {
        if plan.is_redis {
            redis_writes::pay(&pool, target, key, order).await
        } else {
            memcached::pay(&pool, target, key, order).await
        }
    };
    for (target, outcome) in targets.iter().zip(join_all(targets.iter().map(&pay)).await) {
        match outcome {
            Err(Failed) => payment.failed_at.push(name(&pool, target)),
            Ok(Paid::Differs) if plan.copies => payment.differs = true,
            Ok(paid) => {
                payment.is_unfit |= paid == Paid::Unfit;
                payment.confirmed.push(identity(&pool, target));
            }
        }
    }
    let count = match payment.order {
        _ if payment.is_unfit => &counts.unfit,
        Order::Remove => &counts.removals,
        _ => &counts.copies,
    };
    count.add((!targets.is_empty() && payment.failed_at.is_empty() && !payment.differs).into());
    Some(())
}
