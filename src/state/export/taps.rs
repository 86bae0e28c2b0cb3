//! The feeds that pull entries from this node, and so how long its partitions keep their tails.

use crate::config::ClientClass;
use crate::memory::{self, For};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::PARTITIONS;
use crate::state::replication::recent::EntryId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// After how much silence a feed counts as gone, with its node.
const SILENCE_NS: u64 = 30_000_000_000;
/// How long a node that has been told of followers keeps its entries for the first pull.
const EXPECTED_NS: u64 = 5_000_000_000;

/// For each partition, the last entry that a feed has.
pub(crate) type Positions = Vec<EntryId>;

#[derive(Default)]
pub(crate) struct Taps {
    /// Set before any partition has a tail, and until none has.
    is_on: AtomicBool,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    /// By the number of the feed: when it has last pulled, and from where.
    by_feed: BTreeMap<u64, (u64, Positions)>,
    expected_until_ns: u64,
}

impl Open {
    /// The entries that all feeds have; `None` if there is no feed.
    fn pulled(&self) -> Option<Positions> {
        (0..PARTITIONS).map(|at| self.by_feed.values().map(|(_, positions)| positions[at]).min()).collect()
    }
}

impl Taps {
    /// Whether any partition may have a tail.
    #[inline(always)]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Begins to keep entries for `feed` while all partitions are `held` at rest; returns the last ones before that.
    pub(crate) fn open(&self, state: &State, feed: u64, held: &mut Held) -> Positions {
        let mut positions = vec![EntryId::default(); PARTITIONS];
        self.note_pull(feed, positions.clone(), state.cluster.now_ns());
        for (number, partition) in held {
            partition.begin_tail(state);
            partition.replication.iter().for_each(|own| positions[usize::from(*number)] = own.last_entry());
        }
        positions
    }

    /// Notes that `feed` needs all entries after `positions`. Returns those that no feed needs any more.
    pub(crate) fn note_pull(&self, feed: u64, positions: Positions, now_ns: u64) -> Positions {
        debug_assert_eq!(positions.len(), PARTITIONS);
        let mut open = self.open.lock();
        self.is_on.store(true, Ordering::Relaxed);
        open.by_feed.insert(feed, (now_ns, positions));
        open.pulled().unwrap_or_default()
    }

    /// Notes that there are feeds, which may not know of this node yet.
    pub(crate) fn expect(&self, now_ns: u64) {
        let mut open = self.open.lock();
        self.is_on.store(true, Ordering::Relaxed);
        open.expected_until_ns = now_ns + EXPECTED_NS;
    }

    /// Notes that `feed` has ended.
    pub(crate) fn close(&self, feed: u64) {
        self.open.lock().by_feed.remove(&feed);
    }

    /// Gives up the feeds that are silent or too far behind, and ends all tails after the last.
    pub(crate) fn tidy(&self, state: &State) {
        if !self.is_on() {
            return;
        }
        let (mut open, now_ns) = (self.open.lock(), state.cluster.now_ns());
        open.by_feed.retain(|_, (heard_ns, _)| now_ns < *heard_ns + SILENCE_NS);
        let is_needed = !open.by_feed.is_empty() || now_ns < open.expected_until_ns;
        let (mut is_left, mut bytes) = (is_needed, 0);
        each_tail(state, &mut is_left, |_, tail| match tail {
            Some(tail) if is_needed => bytes += tail.bytes() as u64,
            _ => *tail = None,
        });
        self.is_on.store(is_left, Ordering::Relaxed);
        let most = state.config.output_limit(ClientClass::Replica).hard_bytes;
        if (most > 0 && bytes > most) || bytes > memory::room(For::Request(bytes as usize)) as u64 {
            tracing::warn!(
                "{bytes} bytes of changes wait for the node of a follower, which is more than the client-output-buffer-limit \
                 of replicas or the free memory allows: they are dropped"
            );
            let progress = |positions: &Positions| positions.iter().map(|id| id.sequence).sum::<u64>();
            let slowest =
                open.by_feed.iter().min_by_key(|(_, (_, own))| progress(own)).map(|(feed, _)| *feed);
            open.by_feed.retain(|feed, _| Some(*feed) != slowest);
            let pulled = open.pulled();
            each_tail(state, &mut is_left, |at, tail| match (tail, &pulled) {
                (Some(tail), Some(pulled)) => tail.trim(pulled[at]),
                (tail, _) => *tail = None,
            });
        }
    }
}

/// Visits the tails of the partitions that are not in use, and notes if any `is_left` out.
fn each_tail(
    state: &State,
    is_left: &mut bool,
    mut visit: impl FnMut(usize, &mut Option<Box<crate::state::replication::tail::Tail>>),
) {
    for number in 0..=u8::MAX {
        match state.keyspace.try_enter(number).filter(|partition| !partition.is_paused) {
            Some(mut partition) => {
                partition.replication.iter_mut().for_each(|own| visit(number.into(), &mut own.tail))
            }
            None => *is_left = true,
        }
    }
}
