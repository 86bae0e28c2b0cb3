//! What a member knows of its cluster while it loads its files: a *borrowed* map, by which it forwards its clients' requests.
//!
//! It must not take part in the cluster with half of its data, so it only asks the others (`membership/borrowing.rs`). A map
//! brings the shared settings along, and the files have some of these too. The files' settings hold until the loader knows how
//! their keys are filed. Once a map has been borrowed, they are ignored: the cluster's would replace them anyway.
//!
//! Invariant: a borrowed map gives this node nothing to do.

use super::Cluster;
use crate::cluster::metadata::{Metadata, NodeId, Standing};
use crate::ordered::VecMap;
use crate::state::keyspace::partition::{PartitionSet, Unsharded};
use crate::state::transaction::Claim;
use parking_lot::{Mutex, RwLock};

/// How long clients wait for the first word of another member, in ns. One that is loading, too, does not answer.
const FIRST_WORD_NS: u64 = 1_000_000_000;
/// How long it counts that a member has called a partition served, in ns.
const VALID_NS: u64 = 2_000_000_000;
/// A failover may take so many leases more than [`VALID_NS`].
const FAILOVER_LEASES: u64 = 3;
/// How long a borrower's list of transactions counts, and how much younger than it a transaction may be that it lacks, in ns.
const RUNNING_NS: u64 = 500_000_000;
/// For how long after its last request a borrower counts as loading, in ns. That includes the time until it is admitted.
const LOADING_NS: u64 = 5_000_000_000;

/// The state of borrowing.
#[derive(Default)]
pub(crate) struct Borrowed {
    settings: Mutex<Settings>,
    service: RwLock<Service>,
    /// The members that borrow from this one: when each has last asked, and the numbers of its transactions then.
    borrowers: Mutex<VecMap<NodeId, (u64, Vec<u64>)>>,
}

/// Whose settings hold.
#[derive(Default)]
struct Settings {
    /// How the keys in the files are filed, once the loader no longer needs the settings for that.
    filed_by: Option<Unsharded>,
    are_the_clusters: bool,
}

/// What the other members serve, as far as they have told.
#[derive(Default)]
struct Service {
    served: PartitionSet,
    valid_until_ns: u64,
    /// Until when requests wait for other partitions: a failover may be under way.
    patient_until_ns: u64,
    has_heard: bool,
}

/// What becomes of a request at a node that is loading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Forward,
    Wait,
    Refuse,
}

impl Borrowed {
    /// Lets requests wait for the members that are about to be asked.
    pub(crate) fn begin(&self, now_ns: u64) {
        self.service.write().patient_until_ns = now_ns + FIRST_WORD_NS;
    }

    /// Notes that all members have been asked once. If none of them is at work, the cluster starts as a whole.
    pub(crate) fn note_all_asked(&self) {
        let mut service = self.service.write();
        if !service.has_heard {
            service.patient_until_ns = 0;
        }
    }

    /// Notes the answer of a member: which partitions are `served`, unless it cannot tell or its map is not in use here.
    pub(crate) fn note_told(&self, served: Option<PartitionSet>, lease_ns: u64, now_ns: u64) {
        let mut service = self.service.write();
        if !service.has_heard || served == Some(PartitionSet::ALL) {
            service.patient_until_ns = now_ns + VALID_NS + FAILOVER_LEASES * lease_ns;
        }
        service.has_heard = true;
        if let Some(served) = served {
            service.served = served;
            service.valid_until_ns = now_ns + VALID_NS;
        }
    }

    /// Whether a member with a lease has lately confirmed the map.
    pub(super) fn is_valid(&self, now_ns: u64) -> bool {
        now_ns < self.service.read().valid_until_ns
    }

    /// Decides on a request that needs these partitions.
    pub(crate) fn verdict(&self, needed: &PartitionSet, now_ns: u64) -> Verdict {
        let service = self.service.read();
        if now_ns < service.valid_until_ns && service.served.includes(needed) {
            Verdict::Forward
        } else if now_ns < service.patient_until_ns {
            Verdict::Wait
        } else {
            Verdict::Refuse
        }
    }

    /// How much longer requests [wait](Verdict::Wait), unless a member says more.
    pub(crate) fn patience(&self, now_ns: u64) -> std::time::Duration {
        std::time::Duration::from_nanos(self.service.read().patient_until_ns.saturating_sub(now_ns))
    }

    /// Notes that `node` borrows from this one, and coordinates the `running` transactions.
    pub(crate) fn note_borrower(&self, node: NodeId, running: Vec<u64>, now_ns: u64) {
        self.borrowers.lock().insert(node, (now_ns, running));
    }

    /// The members that are loading their files, as they have borrowed the map lately.
    pub(crate) fn borrowers(&self, now_ns: u64) -> crate::ordered::VecSet<NodeId> {
        self.borrowers
            .lock()
            .iter()
            .filter(|(_, (asked_ns, _))| now_ns < asked_ns + LOADING_NS)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Whether a borrower needs this claim. It is down, so it cannot be asked, and its claims would end at once.
    pub(crate) fn is_needed(&self, holder: &Claim, now_ns: u64) -> bool {
        self.borrowers.lock().get(&holder.id.node).is_some_and(|(asked_ns, running)| {
            let may_run = running.contains(&holder.id.number) || *asked_ns < holder.since_ns + RUNNING_NS;
            may_run && now_ns < asked_ns + RUNNING_NS
        })
    }

    /// Notes how the keys in the files are filed. From now on, the cluster's settings may replace those of the files.
    pub(crate) fn note_filing(&self, unsharded: Unsharded) {
        self.settings.lock().filed_by = Some(unsharded);
    }

    /// What [`Borrowed::note_filing`] has noted.
    pub(crate) fn filed_by(&self) -> Option<Unsharded> {
        self.settings.lock().filed_by
    }

    /// Lets the cluster's settings replace those of the files; false if the loader still needs these.
    pub(crate) fn take_settings(&self) -> bool {
        let mut settings = self.settings.lock();
        settings.are_the_clusters = settings.filed_by.is_some();
        settings.are_the_clusters
    }

    /// Whether [`Borrowed::take_settings`] has succeeded.
    pub(crate) fn has_settings(&self) -> bool {
        self.settings.lock().are_the_clusters
    }

    /// Has `apply` apply settings from a file, unless the cluster's hold.
    pub(crate) fn unless_replaced(&self, apply: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        let settings = self.settings.lock();
        if settings.are_the_clusters { Ok(()) } else { apply() }
    }
}

/// `map` without what it says of the last process of node `me`, which the others may not have missed yet.
pub(crate) fn without(mut map: Metadata, me: NodeId) -> Metadata {
    if let Some(member) = map.members.get_mut(&me) {
        member.standing = Standing::Down;
    }
    map.keepers.remove(&me);
    for assignment in &mut map.partitions {
        // Its replicas do not serve before they are promoted.
        if assignment.primary() == Some(me) {
            assignment.in_sync.clear();
        }
        assignment.in_sync.retain(|node| *node != me);
        assignment.joining.retain(|node| *node != me);
        assignment.hand_over = None;
    }
    map
}

impl Cluster {
    /// Whether `map` is borrowed: it names an earlier process of this node.
    pub(crate) fn is_borrowed(&self, map: &Metadata) -> bool {
        map.members.get(&self.me()).zip(self.incarnation()).is_some_and(|(me, own)| me.incarnation != own)
    }

    /// [`Cluster::note_settled`] for a borrowed map. The node [is learning](Cluster::is_learning) still, and changes no setting.
    pub(crate) fn note_borrowed_settings(&self, version: u64) {
        self.settled.raise(version);
    }

    /// Whether this node may go by its settings, such as its users, if only by those of a borrowed map.
    pub(crate) fn knows_settings(&self) -> bool {
        !self.is_learning() || self.is_settled()
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Forward, Refuse, Wait};
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// The verdicts on partitions 1 and 2 after so many seconds.
    fn at(borrowed: &Borrowed, now_s: u64) -> [Verdict; 2] {
        [1, 2].map(|number| borrowed.verdict(&PartitionSet::from_iter([number]), now_s * SECOND))
    }

    #[test]
    fn a_node_that_finds_no_member_at_work_refuses() {
        let borrowed = Borrowed::default();
        assert_eq!(at(&borrowed, 0), [Refuse; 2]);
        borrowed.begin(0);
        assert_eq!([at(&borrowed, 0), at(&borrowed, 1)], [[Wait; 2], [Refuse; 2]]);
        borrowed.note_all_asked();
        assert_eq!(at(&borrowed, 0), [Refuse; 2]);
    }

    #[test]
    fn requests_wait_for_a_failover_but_not_for_the_files() {
        let (borrowed, first) = (Borrowed::default(), Some(PartitionSet::from_iter([1])));
        borrowed.begin(0);
        borrowed.note_told(first, SECOND, 0);
        borrowed.note_all_asked();
        assert_eq!(at(&borrowed, 1), [Forward, Wait]);
        borrowed.note_told(first, SECOND, 5 * SECOND);
        assert_eq!(at(&borrowed, 5), [Forward, Refuse]);
        borrowed.note_told(Some(PartitionSet::ALL), SECOND, 6 * SECOND);
        // Then the others fall silent.
        assert_eq!([7, 8, 11].map(|now_s| at(&borrowed, now_s)), [[Forward; 2], [Wait; 2], [Refuse; 2]]);
    }

    #[test]
    fn a_claim_ends_with_its_borrower_or_its_transaction() {
        use crate::state::transaction::{KeyLocks, Ledger, TransactionId};
        let borrowed = Borrowed::default();
        let mut ledger = Ledger::default();
        ledger.lock(TransactionId { node: 2, number: 7 }, 1, KeyLocks::WHOLE, 0);
        let is_needed = |now_s| borrowed.is_needed(&ledger.claims[0], now_s * SECOND);
        assert!(!is_needed(0));
        borrowed.note_borrower(2, vec![], 0);
        assert!(is_needed(0));
        borrowed.note_borrower(2, vec![7], SECOND);
        assert!(is_needed(1) && !is_needed(2));
        // The node's last process has left it.
        borrowed.note_borrower(2, vec![8], 2 * SECOND);
        assert!(!is_needed(2));
    }

    #[test]
    fn the_files_settings_hold_until_their_keys_are_filed() {
        let borrowed = Borrowed::default();
        let is_applied = || borrowed.unless_replaced(|| Err(String::new())).is_err();
        assert!(!borrowed.take_settings() && is_applied());
        borrowed.note_filing(Unsharded(0));
        assert!(is_applied() && borrowed.take_settings() && !is_applied());
    }
}
