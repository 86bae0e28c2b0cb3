//! Holds clients' requests for a time (CLIENT PAUSE).

use super::ClientShared;
use crate::config::features::{Features, Switches};
use crate::state::sync::ticket::{Ticket, WaitQueue};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU8, Ordering};
use std::time::Duration;

/// Which requests are held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Paused {
    /// Requests that may change or publish something.
    Writes,
    /// All requests.
    All,
}

const NONE: u8 = 0;
const WRITES: u8 = 1;
const ALL: u8 = 2;
/// No requests are held, but some that were have yet to continue.
const ENDING: u8 = 3;

/// The pause in force.
#[derive(Default)]
pub struct Pause {
    /// Which requests are held, or that some have yet to continue. It may be out of date once the time is up.
    /// It changes under the lock of `held`, and publishes `until_ms`.
    mode: AtomicU8,
    until_ms: AtomicI64,
    held: Mutex<BTreeMap<u64, Arc<ClientShared>>>,
    /// The held requests of other nodes.
    waiting: WaitQueue,
    switches: Switches,
}

impl Pause {
    pub(crate) fn new(switches: Switches) -> Pause {
        Pause { switches, ..Pause::default() }
    }

    /// Whether a pause has begun that not all held requests have seen the end of.
    #[inline]
    pub(crate) fn begun(&self) -> bool {
        self.mode.load(Ordering::Relaxed) != NONE
    }

    /// Whether the pause is over at `now_ms`, but some requests that it held have yet to continue.
    pub(crate) fn is_ending(&self, now_ms: i64) -> bool {
        self.begun() && self.at(now_ms).is_none() && !self.held.lock().is_empty()
    }

    /// Which requests are held at `now_ms` (Unix time), and until when.
    #[inline]
    pub(crate) fn at(&self, now_ms: i64) -> Option<(Paused, i64)> {
        let paused = match self.mode.load(Ordering::Acquire) {
            WRITES => Paused::Writes,
            ALL => Paused::All,
            _ => return None,
        };
        let until_ms = self.until_ms.load(Ordering::Relaxed);
        (until_ms > now_ms).then_some((paused, until_ms))
    }

    /// Begins a pause. An existing pause is not shortened, and keeps holding what it holds.
    pub(crate) fn begin(&self, mode: Paused, until_ms: i64, now_ms: i64) {
        let current = self.at(now_ms);
        let mode = if current.is_some_and(|(mode, _)| mode == Paused::All) { Paused::All } else { mode };
        let until_ms = current.map_or(until_ms, |(_, until)| until_ms.max(until));
        self.until_ms.store(until_ms, Ordering::Relaxed);
        // Requests that are held until the earlier end must check the new one.
        self.change(&self.held.lock(), if mode == Paused::All { ALL } else { WRITES });
    }

    /// Ends the pause and lets all requests continue.
    pub(crate) fn end(&self) {
        let held = self.held.lock();
        self.change(&held, if held.is_empty() { NONE } else { ENDING });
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
        let mut held = self.held.lock();
        held.remove(&id);
        if held.is_empty() && self.mode.load(Ordering::Relaxed) == ENDING {
            self.change(&held, NONE);
        }
    }

    /// Sets the mode, and wakes the `held` connections.
    fn change(&self, held: &BTreeMap<u64, Arc<ClientShared>>, mode: u8) {
        self.mode.store(mode, Ordering::Release);
        self.switches.set(Features::PAUSE, mode != NONE);
        held.values().for_each(|client| client.wake());
        self.waiting.wake();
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
        pause.begin(Paused::All, 200, 0);
        pause.begin(Paused::Writes, 20, 1);
        assert_eq!(pause.at(50), Some((Paused::All, 200)));
        assert_eq!(pause.at(200), None);
        pause.begin(Paused::Writes, 300, 200);
        assert_eq!(pause.at(201), Some((Paused::Writes, 300)));
        pause.begin(Paused::All, 250, 202);
        assert_eq!(pause.at(203), Some((Paused::All, 300)));
        pause.end();
        assert_eq!(pause.at(203), None);
        assert!(!pause.begun());
    }

    #[test]
    fn it_ends_once_all_that_it_held_have_gone_on() {
        let (pause, clients) = (Pause::default(), Clients::default());
        let held = [0, 1].map(|_| clients.add("a:1".into(), "b:1".into(), 0));
        pause.begin(Paused::Writes, 100, 0);
        held.iter().for_each(|client| pause.hold(client));
        assert!(!pause.is_ending(50) && pause.is_ending(100));
        pause.end();
        assert!(pause.is_ending(50) && pause.at(50).is_none());
        pause.release(held[0].id);
        assert!(pause.is_ending(50));
        pause.release(held[1].id);
        assert!(!pause.is_ending(50) && !pause.begun());
    }
}
