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

/// How often leases are usually renewed.
const INTERVAL: Duration = Duration::from_millis(50);
/// How often leases are renewed while reads meet dirty keys.
const SHORT_INTERVAL: Duration = Duration::from_millis(10);
/// The length of a lease, to which twice the last renewal's round trip is added. Writes wait that long for a replica
/// that dies.
const LENGTH_NS: u64 = 150_000_000;
/// How long leases are still renewed after the last read.
const LINGER_NS: u64 = 10_000_000_000;
/// How often a node without reads checks [`is_always_leased`].
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps leases while the node runs. The primaries are divided among the `workers`, and `index` is this worker's.
pub(crate) async fn keep(net: Net, index: usize, workers: usize) {
    let state = &*net.worker().state;
    // The primaries for which a task is renewing leases.
    let running = Rc::new(RefCell::new(VecSet::new()));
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
                let task_net = Rc::clone(&net);
                let running = Rc::clone(&running);
                net.spawn(Box::pin(async move {
                    renew(&task_net, primary).await;
                    running.borrow_mut().remove(&primary);
                }));
            }
        }
        net.sleep(INTERVAL).await;
    }
}

/// Whether leases are kept even without reads. Three copies allow one in each zone, and then not even the first read
/// should have to cross zones.
fn is_always_leased(state: &State, map: &Metadata) -> bool {
    map.copies >= 3 && !redirects(state)
}

/// Renews the leases of `primary` until they are of no more use.
async fn renew(net: &Net, primary: NodeId) {
    let state = &*net.worker().state;
    let cluster = &state.cluster;
    let mut used_ns = cluster.now_ns();
    let mut took_ns = 0;
    loop {
        let map = cluster.map();
        let asked_ns = cluster.now_ns();
        let early_renewal = cluster.read_leases.haste.next();
        let copies = Copies::of(state, &map, primary);
        let is_wanted = asked_ns - used_ns < LINGER_NS || is_always_leased(state, &map);
        let is_possible = cluster.read_leases.databases() != 0;
        if copies.epochs.is_empty() || !is_wanted || !is_possible {
            return copies.end_leases(net).await;
        }
        let (renewal, is_used) = copies.renewal(asked_ns, took_ns);
        if is_used {
            used_ns = asked_ns;
        }
        let answer = net.send(primary, Ask::Renew(Box::new(renewal))).await;
        took_ns = cluster.now_ns() - asked_ns;
        let grant: Option<&Grant> = if let Answer::Granted(grant) = &answer { Some(grant) } else { None };
        copies.apply_grant(grant, asked_ns);
        let rest_of =
            |interval: Duration| interval.saturating_sub(Duration::from_nanos(cluster.now_ns() - asked_ns));
        if within(net, rest_of(INTERVAL), early_renewal).await.is_some() {
            net.sleep(rest_of(SHORT_INTERVAL)).await;
        }
    }
}

/// This node's in-sync copies of the partitions of one primary.
struct Copies<'s> {
    state: &'s State,
    /// The number and the epoch of each partition.
    epochs: Vec<(u8, u64)>,
}

impl Copies<'_> {
    fn of<'s>(state: &'s State, map: &Metadata, primary: NodeId) -> Copies<'s> {
        let me = state.cluster.me();
        let replicated = map.numbered().filter(|(_, assignment)| {
            assignment.primary() == Some(primary) && assignment.replicas().contains(&me)
        });
        Copies { state, epochs: replicated.map(|(number, assignment)| (number, assignment.epoch)).collect() }
    }

    /// Visits the copies that are still complete replicas in the same epoch. Returns false if it skipped a partition
    /// that a slow command holds.
    fn visit_all(&self, mut visit: impl FnMut(u8, &mut Replication)) -> bool {
        let mut has_visited_all = true;
        for (number, epoch) in &self.epochs {
            let mut partition = self.state.keyspace.try_enter(*number);
            has_visited_all &= partition.is_some();
            if let Some(replication) =
                partition.as_mut().and_then(|partition| partition.replication.as_deref_mut())
                && replication.role == Role::Replica
                && replication.epoch == *epoch
                && replication.is_whole
            {
                visit(*number, replication);
            }
        }
        has_visited_all
    }

    /// Builds the next request for leases, given that the last one `took_ns`. Also returns whether any lease has been
    /// used since then.
    fn renewal(&self, now_ns: u64, took_ns: u64) -> (Renewal, bool) {
        let mut renewal = Renewal {
            replica: self.state.cluster.me(),
            length_ns: LENGTH_NS + 2 * took_ns,
            ..Renewal::default()
        };
        let mut is_used = false;
        self.visit_all(|number, replication| {
            let lease = replication.read_lease.get_or_insert_default();
            lease.prepare(replication.sequence, now_ns);
            is_used |= lease.is_used.take();
            if lease.needs_committed_entry(now_ns + 2 * took_ns) {
                renewal.unsure.insert(number);
            }
            if let Some(reads) = lease.reads.send() {
                renewal.reads.push((number, reads));
            }
        });
        (renewal, is_used)
    }

    /// Applies the answer to the renewal that was sent at `asked_ns`. `grant` is `None` if it was refused or lost.
    fn apply_grant(&self, grant: Option<&Grant>, asked_ns: u64) {
        let committed = VecMap::from_iter(grant.iter().flat_map(|grant| grant.committed.iter().copied()));
        let now_ns = self.state.cluster.now_ns();
        if let Some(grant) = grant {
            self.state.cluster.read_leases.note_received(grant, now_ns);
        }
        self.visit_all(|number, replication| {
            let Some(lease) = &mut replication.read_lease else { return };
            let last = committed.get(&number);
            lease.reads.forget_sent();
            if let Some(grant) = grant
                && grant.partitions.contains(number)
                && last.is_none_or(|last| {
                    last.epoch == replication.epoch && last.sequence <= replication.sequence
                })
            {
                lease.renew(grant, last.map(|last| last.sequence), asked_ns, now_ns);
            }
        });
        self.state.cluster.read_leases.reported.wake();
    }

    /// Drops all leases. An expired lease must not stay, because only a read that finds none restarts the renewals.
    async fn end_leases(&self, net: &Net) {
        while !self.visit_all(|_, replication| replication.read_lease = None) {
            net.sleep(INTERVAL).await;
        }
    }
}
