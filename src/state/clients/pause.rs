//! Holds clients' requests for a time.
//!
//! In a cluster, the pause that clients ask for (CLIENT PAUSE) is in the metadata, and a node takes it from each map before it
//! publishes that. So it is in force wherever a lease is, once it has been confirmed (`broadcast/pause.rs`). A node may also
//! pause its own writes, which no other node hears of.

use super::ClientShared;
use crate::cluster::key::{Entry, Key};
use crate::cluster::metadata::Agreed;
use crate::cluster::numbered::Numbered;
use crate::config::features::{Features, Switches};
use crate::state::sync::event_count::EventCount;
use crate::state::sync::ticket::{Ticket, WaitQueue};
use crate::state::sync::worker::PerWorker;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// Which requests are held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Paused {
    /// Requests that may change or publish something.
    Writes,
    /// All requests.
    All,
}

/// What CLIENT PAUSE asks for. The default is no pause, which CLIENT UNPAUSE asks for.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Period {
    /// Unix time.
    #[prost(int64, tag = "1")]
    until_ms: i64,
    #[prost(bool, tag = "2")]
    holds_all: bool,
}

impl Period {
    pub(crate) fn new(mode: Paused, until_ms: i64) -> Period {
        Period { until_ms, holds_all: mode == Paused::All }
    }

    /// The period that the metadata store as `value`.
    pub(crate) fn decode(value: Option<&[u8]>) -> Period {
        value.and_then(|value| postcard::from_bytes::<Numbered<Period>>(value).ok()).unwrap_or_default().0
    }

    /// The setting that stores it.
    pub(crate) fn entry(self) -> Entry {
        Key::Pause.entry(postcard::to_vec(&Numbered(self)).ok())
    }

    /// What holds if `next` is asked for at `now_ms`. A pause in force is not shortened, and keeps holding what it holds.
    pub(crate) fn followed_by(self, next: Period, now_ms: i64) -> Period {
        if next == Period::default() || self.at(now_ms).is_none() {
            return next;
        }
        Period { until_ms: self.until_ms.max(next.until_ms), holds_all: self.holds_all || next.holds_all }
    }

    /// Which requests it holds at `now_ms`, and until when.
    pub(crate) fn at(self, now_ms: i64) -> Option<(Paused, i64)> {
        let mode = if self.holds_all { Paused::All } else { Paused::Writes };
        (self.until_ms > now_ms).then_some((mode, self.until_ms))
    }

    fn pack(self) -> u64 {
        (self.until_ms.max(0) as u64) << 1 | u64::from(self.holds_all)
    }
}

/// The pauses in force.
#[derive(Default)]
pub struct Pause {
    /// The packed [`Period`] that clients have asked for. It changes under the lock of `held`, as does `own_until_ms`.
    asked: AtomicU64,
    /// Until when this node has paused writes by itself.
    own_until_ms: AtomicI64,
    held: Mutex<BTreeMap<u64, Arc<ClientShared>>>,
    /// The held requests of other nodes.
    waiting: WaitQueue,
    switches: Switches,
    /// Counts the changes.
    changes: EventCount,
    /// The last change since which each worker has been between two requests.
    noticed: PerWorker<EventCount>,
}

impl Pause {
    pub(crate) fn new(switches: Switches, workers: usize) -> Pause {
        Pause { switches, noticed: PerWorker::new(workers), ..Pause::default() }
    }

    /// Whether the pause is over at `now_ms`, but some requests that it held have yet to continue.
    pub(crate) fn is_ending(&self, now_ms: i64) -> bool {
        self.at(now_ms).is_none() && !self.held.lock().is_empty()
    }

    /// Which requests are held at `now_ms` (Unix time), and until when at least.
    #[inline]
    pub(crate) fn at(&self, now_ms: i64) -> Option<(Paused, i64)> {
        let own = || Period::new(Paused::Writes, self.own_until_ms.load(Ordering::Relaxed)).at(now_ms);
        self.asked().at(now_ms).or_else(own)
    }

    /// The pause that clients have asked for. It may be over.
    #[inline]
    pub(crate) fn asked(&self) -> Period {
        let packed = self.asked.load(Ordering::Acquire);
        Period { until_ms: (packed >> 1) as i64, holds_all: packed & 1 == 1 }
    }

    /// Obeys a client of a node that is in no cluster.
    pub(crate) fn ask_for(&self, period: Period, now_ms: i64) {
        self.change(|| self.asked.store(self.asked().followed_by(period, now_ms).pack(), Ordering::Release));
    }

    /// Takes over the pause in the cluster's `settings`. If they have never had one, a founder has yet to share its own.
    pub(crate) fn adopt(&self, settings: &Agreed) {
        let Some(value) = Key::Pause.value_in(settings) else { return };
        let period = Period::decode(Some(value));
        if period != self.asked() {
            self.change(|| self.asked.store(period.pack(), Ordering::Release));
        }
    }

    /// Holds the writes of this node's clients, and those to its keys, until `until_ms`. That replaces an earlier such time.
    pub(crate) fn hold_own_writes(&self, until_ms: i64) {
        self.change(|| self.own_until_ms.store(until_ms, Ordering::Relaxed));
    }

    /// Records a connection whose request is held, to wake it when the pause changes.
    pub(crate) fn hold(&self, client: &Arc<ClientShared>) {
        self.held.lock().insert(client.id, Arc::clone(client));
    }

    /// A ticket for the next change of the pause that is in force at `now_ms`, or for its end.
    pub(crate) fn ticket(&self, now_ms: i64) -> Ticket {
        let ticket = self.waiting.ticket();
        let left_ms = self.at(now_ms).map_or(0, |(_, until_ms)| until_ms - now_ms);
        ticket.within(Duration::from_millis(left_ms as u64))
    }

    /// Removes a connection that has continued or closed.
    pub(crate) fn release(&self, id: u64) {
        self.held.lock().remove(&id);
    }

    /// Spares requests the check once a pause is over at `now_ms`, and all that it held have gone on.
    pub(crate) fn tidy(&self, now_ms: i64) {
        if self.switches.on().any(Features::PAUSE) {
            let held = self.held.lock();
            self.switches.set(Features::PAUSE, !held.is_empty() || self.at(now_ms).is_some());
        }
    }

    /// Notes for ever that the present worker has seen each change. Its thread runs no request while it runs this.
    pub(crate) async fn keep_noticing(&self) {
        let noticed = self.noticed.own();
        loop {
            self.changes.wait_for(|changes| changes != noticed.get()).await;
            noticed.set(self.changes.get());
        }
    }

    /// Ready once no worker is amid a request that it has admitted before the last change.
    pub(crate) async fn is_noticed(&self) {
        let changes = self.changes.get();
        for noticed in self.noticed.iter() {
            noticed.wait_for(|noticed| noticed >= changes).await;
        }
    }

    /// Makes a `change`, and has the held requests look again.
    fn change(&self, change: impl FnOnce()) {
        let held = self.held.lock();
        change();
        self.switches.set(Features::PAUSE, true);
        held.values().for_each(|client| client.wake());
        self.waiting.wake();
        self.changes.increase();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::clients::Clients;

    #[test]
    fn the_longer_and_stricter_pause_stands() {
        let pause = Pause::default();
        assert_eq!(pause.at(0), None);
        pause.ask_for(Period::new(Paused::All, 200), 0);
        pause.ask_for(Period::new(Paused::Writes, 20), 1);
        assert_eq!(pause.at(50), Some((Paused::All, 200)));
        assert_eq!(pause.at(200), None);
        pause.ask_for(Period::new(Paused::Writes, 300), 200);
        assert_eq!(pause.at(201), Some((Paused::Writes, 300)));
        pause.ask_for(Period::new(Paused::All, 250), 202);
        assert_eq!(pause.at(203), Some((Paused::All, 300)));
        pause.ask_for(Period::default(), 203);
        assert_eq!(pause.at(203), None);
    }

    #[test]
    fn a_nodes_own_pause_and_the_clusters_do_not_end_each_other() {
        let (pause, longest) = (Pause::default(), Period::new(Paused::All, i64::MAX));
        pause.adopt(&Agreed::from_iter([longest.entry()]));
        pause.hold_own_writes(20);
        assert_eq!(pause.at(10), Some((Paused::All, i64::MAX)));
        pause.adopt(&Agreed::from_iter([Period::default().entry()]));
        assert_eq!([pause.at(10), pause.at(20)], [Some((Paused::Writes, 20)), None]);
    }

    #[test]
    fn it_ends_once_all_that_it_held_have_gone_on() {
        let (pause, clients) = (Pause::default(), Clients::default());
        let is_checked = |now_ms| {
            pause.tidy(now_ms);
            pause.switches.on().any(Features::PAUSE)
        };
        let held = [0, 1].map(|_| clients.add("a:1".into(), "b:1".into(), 0));
        pause.ask_for(Period::new(Paused::Writes, 100), 0);
        assert!(is_checked(50));
        held.iter().for_each(|client| pause.hold(client));
        assert!(!pause.is_ending(50) && pause.is_ending(100));
        pause.ask_for(Period::default(), 50);
        assert!(pause.is_ending(50) && pause.at(50).is_none());
        pause.release(held[0].id);
        assert!(pause.is_ending(50) && is_checked(50));
        pause.release(held[1].id);
        assert!(!pause.is_ending(50) && !is_checked(50));
    }
}
