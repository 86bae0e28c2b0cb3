//! The keys that cost most CPU time or traffic during a session of HOTKEYS.
//!
//! A node counts the requests of its own clients, each thread in a shard of its own, so that a hot key is no hot lock.
//! A [`Summary`] adds up shards and nodes. Requests learn that there is a session from the check for monitors.

mod sketch;

use crate::process::{self, CpuOf};
use crate::state::keyspace::partition::slot;
use crate::state::{State, unix_ms, unix_ns};
use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sketch::{Ranking, Sketch, heaviest};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// How many keys of each ranking a node reports: more than can be asked for, as a key may be hot only in sum.
const REPORTED_KEYS: usize = 512;

/// What a session tracks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Options {
    /// When it began, as Unix time in ms, and a random number. This tells sessions apart, and orders them.
    pub(crate) id: (i64, u64),
    pub(crate) tracks_cpu: bool,
    pub(crate) tracks_net: bool,
    /// The length of the rankings.
    pub(crate) count: usize,
    /// When it ends by itself.
    pub(crate) duration_ms: Option<i64>,
    /// One in so many requests counts for the rankings.
    pub(crate) sample_ratio: u32,
    /// The slots whose keys are ranked, in ascending order; empty for all.
    pub(crate) slots: Vec<u16>,
}

/// What a node is asked to do with its session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum HotKeysAction {
    /// Begin one.
    Start(Options),
    /// End it, and keep its results.
    Stop,
    /// Forget it.
    Reset,
    /// Report its results.
    Get,
    /// Only tell whether it is active.
    Check,
}

/// What a node answers to a [`HotKeysAction`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Answer {
    /// Whether a session was active when the order came.
    pub(crate) was_active: bool,
    /// For [`HotKeysAction::Get`]: the results, if there is a session.
    pub(crate) summary: Option<Summary>,
}

impl Answer {
    /// The identifier of the session whose results it has.
    pub(crate) fn session(&self) -> Option<(i64, u64)> {
        self.summary.as_ref().map(|summary| summary.options.id)
    }

    /// The answer of all nodes. Results of earlier sessions, whose end a node has missed, are left out.
    pub(crate) fn merge(all: &[Answer]) -> Answer {
        let was_active = all.iter().any(|answer| answer.was_active);
        let latest = all.iter().map(Answer::session).max().flatten();
        let current = all.iter().filter(|answer| answer.session() == latest);
        let summaries: Vec<&Summary> = current.filter_map(|answer| answer.summary.as_ref()).collect();
        let ranking = |of: fn(&Summary) -> &Ranking| {
            heaviest(
                summaries.iter().copied().flat_map(of).map(|(key, weight)| (&**key, *weight)),
                REPORTED_KEYS,
            )
        };
        let sum = |of: fn(&Summary) -> u64| summaries.iter().copied().map(of).sum();
        let summary = summaries.first().map(|first| Summary {
            options: first.options.clone(),
            duration_ms: summaries.iter().map(|summary| summary.duration_ms).max().unwrap_or(0),
            user_ms: sum(|summary| summary.user_ms),
            system_ms: sum(|summary| summary.system_ms),
            totals: Totals::sum(summaries.iter().map(|summary| &summary.totals)),
            by_cpu: ranking(|summary| &summary.by_cpu),
            by_net: ranking(|summary| &summary.by_net),
        });
        Answer { was_active, summary }
    }
}

/// The results of a session.
#[derive(Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) options: Options,
    pub(crate) duration_ms: i64,
    /// The CPU time of the process meanwhile, in user space and in the kernel.
    pub(crate) user_ms: u64,
    pub(crate) system_ms: u64,
    pub(crate) totals: Totals,
    /// The keys by ns.
    pub(crate) by_cpu: Ranking,
    /// The keys by bytes.
    pub(crate) by_net: Ranking,
}

/// What requests cost.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Spent {
    pub(crate) nanos: u64,
    /// The bytes of requests and replies.
    pub(crate) bytes: u64,
}

impl Spent {
    fn add(&mut self, more: Spent) {
        self.nanos += more.nanos;
        self.bytes += more.bytes;
    }
}

/// What the requests with keys cost.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) all: Spent,
    /// The share of the keys in the selected slots.
    pub(crate) selected: Spent,
    /// Of that, the share of the sampled requests.
    pub(crate) sampled: Spent,
}

impl Totals {
    fn sum<'t>(all: impl Iterator<Item = &'t Totals>) -> Totals {
        let mut sum = Totals::default();
        for totals in all {
            sum.all.add(totals.all);
            sum.selected.add(totals.selected);
            sum.sampled.add(totals.sampled);
        }
        sum
    }
}

/// This node's session.
pub(crate) struct HotKeys {
    /// Locked before any shard.
    session: Mutex<Option<Session>>,
    shards: Box<[CachePadded<Mutex<Shard>>]>,
}

struct Session {
    options: Arc<Options>,
    began: Moment,
    ended: Option<Moment>,
}

/// The clocks of this process.
#[derive(Clone, Copy)]
struct Moment {
    unix_ms: i64,
    user_ms: u64,
    system_ms: u64,
}

impl Moment {
    fn now() -> Moment {
        let (system, user) = process::cpu_times(CpuOf::Process);
        Moment { unix_ms: unix_ms(), user_ms: user.as_millis() as u64, system_ms: system.as_millis() as u64 }
    }
}

#[derive(Default)]
struct Shard {
    /// Those of the session, while it is active.
    options: Option<Arc<Options>>,
    totals: Totals,
    by_cpu: Sketch,
    by_net: Sketch,
    /// The time spent on the sketches, in ns.
    overhead_ns: u64,
}

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Numbers the threads that count requests.
    static THREAD: usize = THREADS.fetch_add(1, Ordering::Relaxed);
}

impl HotKeys {
    pub(crate) fn new(workers: usize) -> HotKeys {
        HotKeys {
            session: Mutex::default(),
            shards: (0..workers.max(1)).map(|_| Default::default()).collect(),
        }
    }

    /// Counts a request, whose cost its `keys` share evenly.
    pub(crate) fn count(&self, keys: &[&[u8]], spent: Spent) {
        let shard = &mut *self.shards[THREAD.with(|number| *number) % self.shards.len()].lock();
        let Some(options) = shard.options.as_ref().filter(|_| !keys.is_empty()) else { return };
        let share = Spent { nanos: spent.nanos / keys.len() as u64, bytes: spent.bytes / keys.len() as u64 };
        let sampled_at_ns = (fastrand::u32(..options.sample_ratio) == 0).then(unix_ns);
        let is_selected =
            |key: &[u8]| options.slots.is_empty() || options.slots.binary_search(&slot(key)).is_ok();
        shard.totals.all.add(spent);
        for key in keys.iter().filter(|key| is_selected(key)) {
            shard.totals.selected.add(share);
            if sampled_at_ns.is_none() {
                continue;
            }
            shard.totals.sampled.add(share);
            if options.tracks_cpu {
                shard.by_cpu.add(key, share.nanos);
            }
            if options.tracks_net {
                shard.by_net.add(key, share.bytes);
            }
        }
        shard.overhead_ns += sampled_at_ns.map_or(0, |at_ns| (unix_ns() - at_ns).max(0) as u64);
    }

    /// If there is a session: whether it is active, and the time that this node has spent on its rankings, in ms.
    pub(crate) fn status(&self) -> Option<(bool, u64)> {
        let is_active = self.session.lock().as_ref()?.ended.is_none();
        Some((is_active, self.shards.iter().map(|shard| shard.lock().overhead_ns).sum::<u64>() / 1_000_000))
    }

    fn summary(&self, session: &Session) -> Summary {
        let (began, ended) = (session.began, session.ended.unwrap_or_else(Moment::now));
        let shards: Vec<_> = self.shards.iter().map(|shard| shard.lock()).collect();
        Summary {
            options: Options::clone(&session.options),
            duration_ms: (ended.unix_ms - began.unix_ms).max(0),
            user_ms: ended.user_ms.saturating_sub(began.user_ms),
            system_ms: ended.system_ms.saturating_sub(began.system_ms),
            totals: Totals::sum(shards.iter().map(|shard| &shard.totals)),
            by_cpu: heaviest(shards.iter().flat_map(|shard| shard.by_cpu.weights()), REPORTED_KEYS),
            by_net: heaviest(shards.iter().flat_map(|shard| shard.by_net.weights()), REPORTED_KEYS),
        }
    }
}

impl State {
    /// Carries out an `order` for this node's session of HOTKEYS. Any order ends a session whose time is up.
    pub(crate) fn order_hot_keys(&self, order: &HotKeysAction) -> Answer {
        let (own, mut session) = (&self.hot_keys, self.hot_keys.session.lock());
        let stop = |active: &mut Session| {
            self.monitors.track_keys(false);
            own.shards.iter().for_each(|shard| shard.lock().options = None);
            active.ended = Some(Moment::now());
        };
        let mut answer = Answer::default();
        if let Some(active) = session.as_mut().filter(|session| session.ended.is_none()) {
            let duration_ms = active.options.duration_ms;
            answer.was_active = duration_ms.is_none_or(|ms| unix_ms() - active.began.unix_ms < ms);
            if !answer.was_active || matches!(order, HotKeysAction::Stop | HotKeysAction::Reset) {
                stop(active);
            }
        }
        match order {
            // Of sessions that are started at several nodes at once, all nodes keep the same.
            HotKeysAction::Start(new)
                if answer.was_active && session.iter().any(|old| old.options.id > new.id) => {}
            HotKeysAction::Start(options) => {
                let options = Arc::new(options.clone());
                for shard in &own.shards {
                    *shard.lock() = Shard { options: Some(Arc::clone(&options)), ..Shard::default() };
                }
                *session = Some(Session { options, began: Moment::now(), ended: None });
                self.monitors.track_keys(true);
            }
            HotKeysAction::Reset => {
                own.shards.iter().for_each(|shard| *shard.lock() = Shard::default());
                *session = None;
            }
            HotKeysAction::Get => answer.summary = session.as_ref().map(|session| own.summary(session)),
            HotKeysAction::Stop | HotKeysAction::Check => {}
        }
        answer
    }
}
