//! Answers that wait for replicas or for the log.
//!
//! The answers to one batch of requests that wait for the same replicas share one task and one timer. Their entries
//! travel in the same frame, so none waits longer for that. No answer waits for a replica that its request did not need.

use crate::cluster::link::Sender;
use crate::engine::record::report::Report;
use crate::state::replication::Waits;
use crate::worker::{Worker, patience};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The short answers of the present batch that cannot leave yet.
#[derive(Default)]
pub(super) struct Held {
    groups: Vec<Group>,
    /// The bytes of the answers of earlier batches that still wait.
    bytes: Arc<AtomicUsize>,
}

/// Counts `bytes` in [`Held::bytes`] until it is dropped.
pub(super) struct Counted {
    sum: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.sum.fetch_sub(self.bytes, Relaxed);
    }
}

/// Answers that leave together.
#[derive(Default)]
struct Group {
    waits: Waits,
    /// The answers with their reports, one after the other.
    bytes: Vec<u8>,
    /// The id of each one's request, and where it ends.
    ends: Vec<(u64, usize)>,
}

impl Held {
    /// Adds the `answer` to request `id`, which `waits`.
    pub(super) fn add(&mut self, id: u64, waits: Waits, answer: &[u8], report: &Report) {
        let at =
            self.groups.iter().position(|group| group.waits.awaits_same_nodes(&waits)).unwrap_or_else(|| {
                self.groups.push(Group {
                    bytes: Vec::with_capacity(512),
                    ends: Vec::with_capacity(32),
                    ..Group::default()
                });
                self.groups.len() - 1
            });
        let group = &mut self.groups[at];
        group.waits.append(waits);
        crate::memory::aside(|| {
            group.bytes.extend_from_slice(answer);
            report.write(|bytes| group.bytes.extend_from_slice(bytes));
        });
        group.ends.push((id, group.bytes.len()));
    }

    /// Counts so many `bytes` of answers until the result is dropped.
    pub(super) fn count(&self, bytes: usize) -> Counted {
        self.bytes.fetch_add(bytes, Relaxed);
        Counted { sum: Arc::clone(&self.bytes), bytes }
    }

    /// The bytes of all answers that wait.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed) + self.groups.iter().map(|group| group.bytes.len()).sum::<usize>()
    }

    /// Has all answers sent once they may leave.
    pub(super) fn end(&mut self, worker: &Rc<Worker>, sender: &Sender) {
        while !self.groups.is_empty() {
            let group = self.groups.remove(0);
            let counted = self.count(group.bytes.len());
            worker.tasks.spawn(group.send(Rc::clone(worker), sender.clone(), counted));
        }
    }
}

impl Group {
    async fn send(mut self, worker: Rc<Worker>, sender: Sender, counted: Counted) {
        let is_confirmed = are_confirmed(&worker, &mut self.waits).await;
        drop(counted);
        let mut start = 0;
        for (id, end) in self.ends {
            let answer = &self.bytes[std::mem::replace(&mut start, end)..end];
            if is_confirmed { sender.reply_in_burst(id, answer) } else { sender.lose(id) }
        }
    }
}

/// Whether all that an answer `waits` for arrives in time.
pub(in crate::routing) async fn are_confirmed(worker: &Worker, waits: &mut Waits) -> bool {
    patience::await_in_time(&worker.state.cluster, poll_fn(|task| waits.poll(task))).await.unwrap_or(false)
}
