//! Paces the attempts to connect to other nodes, which many tasks and threads make for their own links.
//!
//! Unless a route has just worked, one attempt at a time probes it, at growing intervals. The other tasks wait until that succeeds,
//! or share its error.

use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::state::sync::event_count::EventCount;
use parking_lot::Mutex;
use std::io;
use std::time::Duration;

/// The bounds of the time between two probes, in ns. In between, it is a third of the outage so far.
const MIN_INTERVAL_NS: u64 = 50_000_000;
const MAX_INTERVAL_NS: u64 = 500_000_000;
/// For how long after a success all tasks may connect, in ns.
const OPEN_NS: u64 = 100_000_000;
/// A route that nobody has tried for this long is forgotten, in ns.
const IDLE_NS: u64 = 5_000_000_000;

/// A way to another node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Route {
    /// To an address, at which this node is expected.
    Direct(Option<NodeId>, String),
    /// Through other members.
    Relayed(NodeId),
}

/// What a task that wants to connect has to do.
pub(crate) enum Turn {
    Try,
    /// Ask again after this time, or when [`Dialing::outcomes`] has grown.
    Wait(Duration),
    Fail(io::Error),
}

#[derive(Default)]
pub(crate) struct Dialing {
    routes: Mutex<VecMap<Route, Status>>,
    /// Grows when tasks that wait should ask again.
    pub(crate) outcomes: EventCount,
}

struct Status {
    /// When the next probe is due.
    until_ns: u64,
    /// When the first attempt after the last success began. `None` while the route works.
    failing_since_ns: Option<u64>,
    /// The error of the latest probe, if that has ended.
    error: Option<(io::ErrorKind, String)>,
}

impl Dialing {
    /// Asks for an attempt on `route`. Its outcome should be [noted](Dialing::note).
    pub(crate) fn turn(&self, route: &Route, now_ns: u64) -> Turn {
        let mut routes = self.routes.lock();
        routes.retain(|_, status| now_ns < status.until_ns + IDLE_NS);
        let known = routes.get(route);
        if let Some(status) = known.filter(|status| now_ns < status.until_ns) {
            return match (status.failing_since_ns, &status.error) {
                (None, _) => Turn::Try,
                (_, Some((kind, why))) => Turn::Fail(io::Error::new(*kind, why.clone())),
                (_, None) => Turn::Wait(Duration::from_nanos(status.until_ns - now_ns)),
            };
        }
        let since_ns = known.and_then(|status| status.failing_since_ns).unwrap_or(now_ns);
        // A refusal comes at once and costs little, and a process that starts there listens only briefly: see `membership/wiped.rs`.
        let last_error =
            known.and_then(|status| status.error.as_ref()).filter(|_| matches!(route, Route::Direct(..)));
        let is_refused = last_error.is_some_and(|(kind, _)| *kind == io::ErrorKind::ConnectionRefused);
        let longest_ns = if is_refused { MIN_INTERVAL_NS } else { MAX_INTERVAL_NS };
        let until_ns = now_ns + (now_ns.saturating_sub(since_ns) / 3).clamp(MIN_INTERVAL_NS, longest_ns);
        routes.insert(route.clone(), Status { until_ns, failing_since_ns: Some(since_ns), error: None });
        Turn::Try
    }

    /// Records that an attempt has succeeded, or its `error`.
    pub(crate) fn note(&self, route: &Route, error: Option<&io::Error>, now_ns: u64) {
        if let Some(status) = self.routes.lock().get_mut(route) {
            // Nothing would end the error of an unknown node when that starts. Only joining asks for one, at a pace of its own.
            match error.filter(|_| !matches!(route, Route::Direct(None, _))) {
                Some(error) => {
                    status.failing_since_ns.get_or_insert(now_ns);
                    status.error = Some((error.kind(), error.to_string()));
                }
                None => *status = Status { until_ns: now_ns + OPEN_NS, failing_since_ns: None, error: None },
            }
        }
        self.outcomes.increase();
    }

    /// Has `node` tried again at once, as it has given a sign of life.
    pub(crate) fn note_alive(&self, node: NodeId) {
        self.routes.lock().retain(|route, status| {
            status.failing_since_ns.is_none()
                || !matches!(route, Route::Direct(Some(to), _) | Route::Relayed(to) if *to == node)
        });
        self.outcomes.increase();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn a_silent_route_is_probed_ever_less_often_until_it_answers() {
        let (dialing, route) = (Dialing::default(), Route::Direct(Some(2), "there".into()));
        let attempts = |ms: std::ops::Range<u64>| {
            ms.filter(|ms| matches!(dialing.turn(&route, ms * MS), Turn::Try)).count()
        };
        assert_eq!([attempts(0..200), attempts(200..2100), attempts(2100..12_100)], [4, 9, 20]);
        dialing.note(&route, None, 12_100 * MS);
        assert_eq!(attempts(12_100..12_200), 100);
    }

    #[test]
    fn a_refusal_is_shared_until_the_node_is_heard_of() {
        let (dialing, route) = (Dialing::default(), Route::Direct(Some(2), "there".into()));
        assert!(matches!(dialing.turn(&route, 0), Turn::Try));
        dialing.note(&route, Some(&io::ErrorKind::ConnectionRefused.into()), MS);
        dialing.note_alive(3);
        assert!(
            matches!(dialing.turn(&route, 2 * MS), Turn::Fail(error) if error.kind() == io::ErrorKind::ConnectionRefused)
        );
        dialing.note_alive(2);
        assert!(matches!(dialing.turn(&route, 3 * MS), Turn::Try));
    }
}
