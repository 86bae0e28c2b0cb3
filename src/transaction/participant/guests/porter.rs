//! One task per worker that serves all its guests, so that a sleeping guest needs no task of its own. It answers the
//! nodes of guests that were woken, and passes a promised element on if its guest does not fetch it in time.

use super::{answer_if_awake, key_of};
use crate::state::clients::guests::{Door, Guest, Stay};
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::partition::ReadyKeys;
use crate::state::transaction::WaitId;
use crate::transaction::{Net, within};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long an element stays promised to a woken guest, in ns. Then the next guest is woken. If the first was only
/// slow, one of them finds nothing, and waits again.
const PROMISE_NS: u64 = 500_000_000;

struct Porter {
    net: Net,
    /// The time of each guest's oldest promise, the earliest first. Entries stay after their promises have ended.
    promises: BTreeSet<(u64, WaitId)>,
}

/// Runs for as long as the worker.
pub(super) async fn run(net: Net, door: Arc<Door>) {
    let mut porter = Porter { net, promises: BTreeSet::new() };
    loop {
        let rung = match porter.end_overdue_promises() {
            Some(timeout) => within(&porter.net, timeout, door.rung()).await.unwrap_or_default(),
            None => door.rung().await,
        };
        for id in rung {
            let Some(stay) = porter.stay(id) else { continue };
            stay.bell.reset();
            porter.note_promise(&stay);
            answer_if_awake(&porter.net, &stay);
        }
    }
}

impl Porter {
    fn stay(&self, id: WaitId) -> Option<Rc<Stay>> {
        self.net.worker().guests.borrow().stays.get(&id).cloned()
    }

    fn note_promise(&mut self, stay: &Stay) {
        if let Some(since_ns) = stay.waiters.borrow().values().filter_map(promised_ns).min() {
            self.promises.insert((since_ns, stay.bell.id));
        }
    }

    /// Passes on the promises that have timed out. Returns the time until the next one does.
    fn end_overdue_promises(&mut self) -> Option<Duration> {
        loop {
            let (since_ns, id) = *self.promises.first()?;
            let stay = self.stay(id);
            let cluster = &self.net.worker().state.cluster;
            let left_ns = (since_ns + cluster.stretched_ns(PROMISE_NS)).saturating_sub(cluster.now_ns());
            if stay.is_some() && left_ns > 0 {
                return Some(Duration::from_nanos(left_ns));
            }
            self.promises.pop_first();
            if let Some(stay) = stay {
                self.pass_on(&stay, since_ns);
                self.note_promise(&stay);
            }
        }
    }

    /// Offers the elements that were promised to a guest at `since_ns` to the next waiters, unless it has fetched them.
    fn pass_on(&self, stay: &Stay, since_ns: u64) {
        let mut lapsed = ReadyKeys::default();
        for waiter in stay.waiters.borrow().values().filter(|waiter| promised_ns(waiter) == Some(since_ns)) {
            if let Some(behind) = waiter.guest.as_ref().and_then(Guest::pass) {
                lapsed.keys.push(key_of(waiter));
                lapsed.behind.push(behind);
            }
        }
        if !lapsed.keys.is_empty() {
            stay.bell.origin.note_lapse(since_ns);
            // A panic in one of their commands must not end the porter.
            let worker = Rc::clone(self.net.worker());
            self.net.spawn(Box::pin(async move { drop(worker.serve(lapsed)) }));
        }
    }
}

fn promised_ns(waiter: &Arc<Waiter>) -> Option<u64> {
    waiter.guest.as_ref()?.promised_ns()
}
