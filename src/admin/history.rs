//! The last hour of the whole cluster, for an operator who opens the dashboard after something has happened.
//!
//! Every node whose `admin-port` is open records all members, from what they tell each other anyway (`broadcast/load.rs`). So
//! the history of a dead node outlives it, and recording runs no command and sends no message. It is kept in memory.

mod changes;
mod figures;

pub(super) use figures::Point;

use crate::process::until_due;
use crate::state::cluster::activity::Cause;
use crate::state::{State, unix_ms};
use changes::Outline;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

/// The time between two points.
const INTERVAL: Duration = Duration::from_secs(2);
/// For how long points are kept.
const KEPT_MS: i64 = 3_600_000;
/// How many events of each topic are kept, whatever their age.
const MAX_EVENTS: usize = 300;
/// Writes count as refused until so many points in a row have had no refusal.
const CALM_POINTS: u32 = 5;

pub(super) type History = Mutex<Past>;

/// What has been recorded, the oldest first.
#[derive(Default)]
pub(super) struct Past {
    /// Invariant: their times ascend.
    pub points: VecDeque<Point>,
    pub events: VecDeque<Event>,
    /// Why writes are being refused, each with the number of points since the last one was.
    pub refusals: BTreeMap<Cause, u32>,
}

#[derive(Serialize)]
pub(super) struct Event {
    time_ms: i64,
    tone: Tone,
    text: String,
    #[serde(skip)]
    pub topic: Topic,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Tone {
    Plain,
    Good,
    Warn,
    Bad,
}

/// Which right an event needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Topic {
    /// That to CLUSTER STATUS.
    Cluster,
    /// That to the INFO of all nodes.
    Figures,
}

/// Records for ever, or as long as it is polled.
pub(super) async fn record(state: &State, history: &History) -> Infallible {
    let (mut readings, mut outline) = (figures::read(state), Outline::of(state));
    history.lock().note(unix_ms(), Topic::Cluster, Tone::Plain, "This node has begun to record".into());
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        let (mut past, now_ms) = (history.lock(), unix_ms());
        let before = std::mem::replace(&mut outline, Outline::of(state));
        for (tone, text) in outline.changes_since(&before) {
            past.note(now_ms, Topic::Cluster, tone, text);
        }
        let step = figures::advance(&mut readings, figures::read(state), now_ms);
        for address in step.restarted {
            past.note(now_ms, Topic::Figures, Tone::Warn, format!("{address} has restarted"));
        }
        past.note_refusals(now_ms, step.refusals);
        past.add(step.point);
    }
}

impl Past {
    fn add(&mut self, point: Point) {
        // The clock may have been set back.
        self.points.truncate(self.points.partition_point(|old| old.time_ms < point.time_ms));
        self.points.drain(..self.points.partition_point(|old| old.time_ms < point.time_ms - KEPT_MS));
        self.points.push_back(point);
    }

    fn note(&mut self, time_ms: i64, topic: Topic, tone: Tone, text: String) {
        // By topic, so that a cache which fills up again and again does not push out a failover.
        let alike = self.events.iter().enumerate().filter(|(_, event)| event.topic == topic);
        if let Some((oldest, _)) = alike.rev().nth(MAX_EVENTS - 1) {
            self.events.remove(oldest);
        }
        self.events.push_back(Event { time_ms, tone, text, topic });
    }

    /// Makes events of the beginning and the end of each cause. `present` are those of the latest point.
    fn note_refusals(&mut self, now_ms: i64, present: Vec<Cause>) {
        self.refusals.values_mut().for_each(|calm| *calm += 1);
        for cause in present {
            if self.refusals.insert(cause.clone(), 0).is_none() {
                self.note(now_ms, Topic::Figures, Tone::Bad, format!("Writes are refused {cause}"));
            }
        }
        for (cause, calm) in std::mem::take(&mut self.refusals) {
            if calm < CALM_POINTS {
                self.refusals.insert(cause, calm);
            } else {
                self.note(
                    now_ms,
                    Topic::Figures,
                    Tone::Plain,
                    format!("No more writes were refused {cause}"),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_in_order_whatever_the_clock_does() {
        let mut past = Past::default();
        let mut add = |time_ms| {
            past.add(Point { time_ms, ..Point::default() });
            (past.points[0].time_ms, past.points.len())
        };
        (0..120).for_each(|minute| _ = add(minute * 60_000));
        assert_eq!(add(2 * KEPT_MS), (KEPT_MS, 61));
        assert_eq!(add(KEPT_MS + 60_000), (KEPT_MS, 2));
        assert_eq!(add(9 * KEPT_MS), (9 * KEPT_MS, 1));
    }

    #[test]
    fn a_run_of_refusals_is_two_events_which_push_out_no_others() {
        let mut past = Past::default();
        past.note(0, Topic::Cluster, Tone::Warn, "Failover".into());
        for run in 1..=MAX_EVENTS {
            (0..3).for_each(|_| past.note_refusals(0, vec![Cause::Cache("sessions".into())]));
            (1..CALM_POINTS).for_each(|_| past.note_refusals(0, vec![]));
            assert_eq!(past.refusals.len(), 1);
            past.note_refusals(0, vec![]);
            assert_eq!((past.refusals.len(), past.events.len()), (0, 1 + MAX_EVENTS.min(2 * run)));
        }
        assert_eq!(past.events[0].text, "Failover");
    }
}
