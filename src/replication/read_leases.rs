//! Renews this node's read leases (`state/replication/read_leases.rs`), with one task for each primary.
//!
//! Sockets and timers are behind [`Net`], so the simulation runs this very code.

use crate::cluster::metadata::{Metadata, NodeId};
use crate::engine::place::redirect::redirects;
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::replication::read_leases::{Grant, Renewal};
use crate::state::replication::{Replication, Role};
use crate::state::transaction::{Answer, Ask};
use crate::transaction::{Net, within};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// How often leases are renewed: usually, and while reads meet dirty keys.
const INTERVAL: Duration = Duration::from_millis(50);
const HASTY_INTERVAL: Duration = Duration::from_millis(10);
/// How long they last, besides twice the time that the last renewal took. Writes wait that long for a replica that dies.
const LENGTH_NS: u64 = 150_000_000;
/// How long they are renewed after the last read.
const LINGER_NS: u64 = 10_000_000_000;
/// How often a node without readers looks whether it needs leases all the same.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps leases while the node runs. The primaries are shared out among so many `workers`, of which this is the one with `index`.
pub async fn keep(net: Net, index: usize, workers: usize) {
    let (state, running) = (&*net.worker().state, Rc::new(RefCell::new(VecSet::new())));
    let cluster = &state.cluster;
    cluster.newer(0).await;
    loop {
        let is_asked = within(&net, IDLE_INTERVAL, cluster.read_leases.demand.next()).await.is_some();
        let map = cluster.map();
        if !is_asked && !is_always_leased(state, &map) {
            continue;
        }
        let others = map.serving_nodes().filter(|node| *node != cluster.me());
        for primary in others.filter(|node| *node % workers as u64 == index as u64) {
            if running.borrow_mut().insert(primary) {
                let (own, running) = (Rc::clone(&net), Rc::clone(&running));
                net.spawn(Box::pin(async move {
                    renew(&own, primary).await;
                    running.borrow_mut().remove(&primary);
                }));
            }
        }
        net.sleep(INTERVAL).await;
    }
}

/// Whether leases are kept without reads. With a copy for each of three zones, not even the first read is to leave its zone.
fn is_always_leased(state: &State, map: &Metadata) -> bool {
    map.copies >= 3 && !redirects(state)
}

/// Renews the leases of `primary` until they are of no more use.
async fn renew(net: &Net, primary: NodeId) {
    let state = &*net.worker().state;
    let cluster = &state.cluster;
    let (mut used_ns, mut took_ns) = (cluster.now_ns(), 0);
    loop {
        let (map, asked_ns, haste) = (cluster.map(), cluster.now_ns(), cluster.read_leases.haste.next());
        let copies = Copies::of(state, &map, primary);
        let is_wanted = asked_ns - used_ns < LINGER_NS || is_always_leased(state, &map);
        let is_possible = cluster.read_leases.databases() != 0 && !cluster.may_have_old_nodes();
        if copies.epochs.is_empty() || !is_wanted || !is_possible {
            return copies.end_leases(net).await;
        }
        let (renewal, is_used) = copies.renewal(asked_ns, took_ns);
        if is_used {
            used_ns = asked_ns;
        }
        let answer = net.send(primary, Ask::Renew(Box::new(renewal))).await;
        took_ns = cluster.now_ns() - asked_ns;
        copies.take(if let Answer::Granted(grant) = &answer { Some(grant) } else { None }, asked_ns);
        let left = |of: Duration| of.saturating_sub(Duration::from_nanos(cluster.now_ns() - asked_ns));
        if within(net, left(INTERVAL), haste).await.is_some() {
            net.sleep(left(HASTY_INTERVAL)).await;
        }
    }
}

/// This node's in-sync copies of the partitions of one primary.
struct Copies<'s> {
    state: &'s State,
    epochs: Vec<(u8, u64)>,
}

impl Copies<'_> {
    fn of<'s>(state: &'s State, map: &Metadata, primary: NodeId) -> Copies<'s> {
        let me = state.cluster.me();
        let own = map.numbered().filter(|(_, a)| a.primary() == Some(primary) && a.replicas().contains(&me));
        Copies { state, epochs: own.map(|(number, a)| (number, a.epoch)).collect() }
    }

    /// Visits those that are still copies of their epochs. False if it has left out any that a slow command holds.
    fn each(&self, mut visit: impl FnMut(u8, &mut Replication)) -> bool {
        let mut are_all = true;
        for (number, epoch) in &self.epochs {
            let mut partition = self.state.keyspace.try_enter(*number);
            are_all &= partition.is_some();
            if let Some(own) = partition.as_mut().and_then(|partition| partition.replication.as_deref_mut())
                && (own.role, own.epoch, own.is_whole) == (Role::Replica, *epoch, true)
            {
                visit(*number, own);
            }
        }
        are_all
    }

    /// The request for their leases, if the last one `took_ns`; and whether any has been used since that.
    fn renewal(&self, now_ns: u64, took_ns: u64) -> (Renewal, bool) {
        let (replica, length_ns) = (self.state.cluster.me(), LENGTH_NS + 2 * took_ns);
        let (mut renewal, mut is_used) = (Renewal { replica, length_ns, ..Renewal::default() }, false);
        self.each(|number, own| {
            let lease = own.read_lease.get_or_insert_default();
            lease.prepare(own.sequence, now_ns);
            is_used |= lease.is_used.take();
            if lease.is_unsure(now_ns + 2 * took_ns) {
                renewal.unsure.insert(number);
            }
            renewal.reads.extend(lease.reads.send().map(|reads| (number, reads)));
        });
        (renewal, is_used)
    }

    /// Takes the answer to the request of `asked_ns`.
    fn take(&self, grant: Option<&Grant>, asked_ns: u64) {
        let committed = VecMap::from_iter(grant.iter().flat_map(|grant| grant.committed.iter().copied()));
        let now_ns = self.state.cluster.now_ns();
        self.each(|number, own| {
            let (Some(lease), last) = (&mut own.read_lease, committed.get(&number)) else { return };
            lease.reads.forget_sent();
            if let Some(grant) = grant.filter(|grant| grant.partitions.contains(number))
                && last.is_none_or(|last| last.epoch == own.epoch && last.sequence <= own.sequence)
            {
                lease.renew(grant, last.map(|last| last.sequence), asked_ns, now_ns);
            }
        });
    }

    /// Drops all leases: only a read that finds none asks for them again.
    async fn end_leases(&self, net: &Net) {
        while !self.each(|_, own| own.read_lease = None) {
            net.sleep(INTERVAL).await;
        }
    }
}
