//! *Guests*: requests that wait in the queues of this node, but that their client's node runs (`routing/blocking.rs`).
//!
//! A guest is never served here, as its client may be gone. It is woken, and what it would take is *promised* to it
//! (`engine/run/blocking/promises.rs`). A client of this node is a guest, too, if it also waits for keys of other nodes.

use super::ClientShared;
use super::waiting::Waiter;
use crate::cluster::gateways::is_gateway;
use crate::cluster::metadata::NodeId;
use crate::state::cluster::Cluster;
use crate::state::sync::event_count::EventCount;
use crate::state::sync::ticket::{Hold, Ticket, WaitQueue};
use crate::state::transaction::{Answer, WaitId};
use crossbeam::atomic::AtomicCell;
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Where a guest stands in the queue of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The key has nothing for it.
    Asleep,
    /// It has been woken, and those behind it get only what it leaves.
    Promised,
    /// It has had its turn. It keeps its place, but is passed over until its node asks again.
    Passed,
}

/// What the [`Waiter`] of a guest has beyond others.
pub(crate) struct Guest {
    pub(crate) bell: Arc<Bell>,
    standing: AtomicCell<Standing>,
    /// When it got its latest promise.
    promised_ns: AtomicU64,
    /// Whether all other requests respect that promise. Otherwise it has only looked at the key.
    is_firm: AtomicBool,
    /// The requests that wait until its promise ends.
    behind: WaitQueue,
}

/// What the waiters of one guest share.
pub(crate) struct Bell {
    pub(crate) id: WaitId,
    pub(crate) origin: Arc<Origin>,
    /// Whether all its keys lie in one partition. It then answers a promise with one attempt, for which others can wait.
    pub(crate) is_prompt: bool,
    /// Whether it is listed at the door.
    has_rung: AtomicBool,
}

/// Where any thread tells a worker which of its guests need attention.
#[derive(Default)]
pub(crate) struct Door {
    rung: Mutex<Vec<WaitId>>,
    rings: EventCount,
}

/// A node that sends guests.
pub(crate) struct Origin {
    node: NodeId,
    /// That of the worker to which they have come.
    door: Arc<Door>,
    /// Stands for all its clients.
    pub(crate) client: Arc<ClientShared>,
    /// When it last asked anything, and the version of this node's map by then.
    heard_ns: AtomicU64,
    heard_under: AtomicU64,
    is_silent: AtomicBool,
}

/// All that one guest has at this node.
pub(crate) struct Stay {
    pub(crate) bell: Arc<Bell>,
    /// One for each key, by the key's place among those of the request.
    pub(crate) waiters: RefCell<BTreeMap<usize, Arc<Waiter>>>,
    pub(crate) has_left: Cell<bool>,
    pub(crate) question: RefCell<Option<Unanswered>>,
}

/// Sends an answer to the node of a guest.
pub(crate) type Respond = Box<dyn FnOnce(Answer)>;

/// The question for the next keys that get data.
pub(crate) struct Unanswered {
    /// The places of the keys that it is about.
    pub(crate) places: Box<[usize]>,
    pub(crate) respond: Respond,
}

/// The guests that have come to one worker.
#[derive(Default)]
pub(crate) struct Guests {
    pub(crate) origins: HashMap<NodeId, Arc<Origin>>,
    pub(crate) stays: HashMap<WaitId, Rc<Stay>>,
    /// `None` until the first guest comes.
    pub(crate) door: Option<Arc<Door>>,
}

impl Bell {
    pub(crate) fn new(id: WaitId, origin: Arc<Origin>, is_prompt: bool) -> Bell {
        Bell { id, origin, is_prompt, has_rung: AtomicBool::new(false) }
    }

    /// Says that there is something to tell the guest's node.
    pub(crate) fn ring(&self) {
        if !self.has_rung.swap(true, AcqRel) {
            self.origin.door.rung.lock().push(self.id);
            self.origin.door.rings.increase();
        }
    }

    /// Lets it ring again. Call this before looking at the guest's waiters.
    pub(crate) fn reset(&self) {
        // Unlike a store, this also shows the changes of those who have rung in vain.
        self.has_rung.swap(false, AcqRel);
    }
}

impl Door {
    /// Waits until bells have rung, and takes their guests, in that order.
    pub(crate) async fn rung(&self) -> Vec<WaitId> {
        self.rings.wait_for(|_| !self.rung.lock().is_empty()).await;
        std::mem::take(&mut *self.rung.lock())
    }
}

impl Guest {
    /// A guest that has yet to look at its key.
    pub(crate) fn new(bell: &Arc<Bell>) -> Guest {
        let standing = AtomicCell::new(Standing::Passed);
        Guest {
            bell: Arc::clone(bell),
            standing,
            promised_ns: AtomicU64::new(0),
            is_firm: AtomicBool::new(false),
            behind: WaitQueue::new(),
        }
    }

    pub(crate) fn standing(&self) -> Standing {
        self.standing.load()
    }

    /// Since when it has a promise, if it has one.
    pub(crate) fn promised_ns(&self) -> Option<u64> {
        (self.standing() == Standing::Promised).then(|| self.promised_ns.load(Relaxed))
    }

    /// Wakes it. Nothing is kept for the guest of a node that may hang: that has to ask again first.
    pub(crate) fn wake(&self, cluster: &Cluster) {
        self.promised_ns.store(cluster.now_ns(), Relaxed);
        self.is_firm.store(self.has_firm_promise(), Relaxed);
        self.stand(if self.bell.origin.may_hang(cluster) { Standing::Passed } else { Standing::Promised });
        self.bell.ring();
    }

    /// Wakes it with a firm promise. Returns a hold that lasts as long as that, if it is new. The caller holds the partition.
    pub(crate) fn promise(&self, cluster: &Cluster) -> Option<Hold> {
        // The hold comes first, as another thread may end the promise at once.
        let hold = self.behind.hold();
        self.wake(cluster);
        let was_firm = self.is_firm.swap(true, Relaxed);
        (self.standing() == Standing::Promised && !was_firm).then_some(hold)
    }

    pub(crate) fn has_firm_promise(&self) -> bool {
        self.standing() == Standing::Promised && self.is_firm.load(Relaxed)
    }

    /// Has the next change of the key wake it. The caller holds the partition.
    pub(crate) fn sleep(&self) {
        self.stand(Standing::Asleep);
    }

    /// Ends its promise, if it has one. Those that wait for that go on when the result is dropped.
    pub(crate) fn pass(&self) -> Option<WaitQueue> {
        self.standing
            .compare_exchange(Standing::Promised, Standing::Passed)
            .is_ok()
            .then(|| self.behind.take())
    }

    fn stand(&self, standing: Standing) {
        if self.standing.swap(standing) == Standing::Promised && standing != Standing::Promised {
            self.behind.wake();
        }
    }

    /// A ticket for the end of its promise.
    pub(crate) fn await_promise(&self) -> Ticket {
        let ticket = self.behind.ticket();
        if self.standing() == Standing::Promised { ticket } else { Ticket::new(async {}) }
    }
}

impl Origin {
    pub(crate) fn new(node: NodeId, door: Arc<Door>, client: Arc<ClientShared>) -> Origin {
        let (heard_ns, heard_under, is_silent) = Default::default();
        Origin { node, door, client, heard_ns, heard_under, is_silent }
    }

    pub(crate) fn note_heard(&self, cluster: &Cluster) {
        self.heard_ns.store(cluster.now_ns(), Relaxed);
        self.heard_under.store(cluster.version(), Relaxed);
        self.is_silent.store(false, Relaxed);
    }

    /// Notes that it has not followed up a promise of this time. Its other guests must not hold up the queue one after the other.
    pub(crate) fn note_lapse(&self, promised_ns: u64) {
        self.is_silent.fetch_or(self.heard_ns.load(Relaxed) <= promised_ns, Relaxed);
    }

    fn may_hang(&self, cluster: &Cluster) -> bool {
        // A member that loads its files counts as down, but has clients.
        let is_down = || {
            self.heard_under.load(Relaxed) < cluster.version()
                && !cluster.local_map().is_up(self.node)
                && !is_gateway(self.node)
        };
        self.node != cluster.me() && (self.is_silent.load(Relaxed) || is_down())
    }
}
