//! The worker of a simulated node: the real connections, routing, transactions and messages, on a tokio runtime of their own.
//!
//! Its tasks do not see the [`World`]. They write to pipes, which `links.rs` and `sockets.rs` read once all tasks wait. So a process
//! that has ended sends nothing, whatever its destructors do.

use crate::links::{self, Links, Purpose};
use crate::sockets::{self, Sockets};
use crate::ways::Way;
use crate::world::{MS, World};
use crate::{checks, gateways, kernel, planted, streams};
use shoal::internals::node::simulated::{Counts, SimulatedWorker};
use shoal::internals::state::State;
use std::sync::Arc;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};

/// The time that passes while a task keeps yielding, in ns.
const SPIN: u64 = MS / 5;
const TICK: u64 = 100 * MS;

pub struct Process {
    pub links: Links,
    pub sockets: Sockets,
    /// Its tasks share it, so it ends with the runtime, as in a real node.
    worker: SimulatedWorker,
    runtime: LocalRuntime,
    /// When the runtime has to look at its timers.
    due: u64,
    counts: Counts,
}

impl Process {
    pub fn start(state: &Arc<State>) -> Process {
        // A turn must not end among ready tasks: they may keep state in the thread, which all nodes share.
        let runtime = Builder::new_current_thread()
            .enable_all()
            .event_interval(10_000)
            .build_local(LocalOptions::default());
        let runtime = runtime.expect("a runtime");
        let links = Links::default();
        let context = runtime.enter();
        let worker = SimulatedWorker::start(Arc::clone(state), links.dial(Purpose::Data));
        drop(context);
        Process { links, sockets: Sockets::default(), worker, runtime, due: 0, counts: Counts::default() }
    }

    /// Calls `work`, which may start tasks.
    pub fn with_worker<T>(&self, work: impl FnOnce(&SimulatedWorker) -> T) -> T {
        let _context = self.runtime.enter();
        work(&self.worker)
    }
}

/// Does the housekeeping of node `at`, for as long as its process runs.
pub fn tick(w: &mut World, at: usize) {
    w.nodes[at].process.with_worker(|worker| worker.tick(w.setting.partitions as u8));
    w.on_node(at, TICK, move |w| tick(w, at));
}

/// Continues everything that may be possible after an event on a node.
pub fn settle(w: &mut World, at: usize) {
    if !w.nodes[at].alive {
        return;
    }
    streams::apply_records(w, at);
    planted::drop_wake_ups(w, at);
    let process = &w.nodes[at].process;
    if process.due <= w.now || process.runtime.metrics().global_queue_depth() > 0 {
        run_tasks(w, at);
        note_counts(w, at);
        links::collect(w, at);
        sockets::collect(w, at);
        gateways::after_tasks(w, at);
    }
    streams::send_streams(w, at);
}

fn run_tasks(w: &mut World, at: usize) {
    let process = &mut w.nodes[at].process;
    let timeout_ms = kernel::run_until_idle(&process.runtime).expect("a worker has periodic tasks");
    let delay = SPIN.max(timeout_ms * MS);
    // Timers have a resolution of 1 ms.
    if process.due <= w.now || w.now + delay + MS <= process.due {
        process.due = w.now + delay;
        w.on_node(at, delay, |_| {});
    }
}

fn note_counts(w: &mut World, at: usize) {
    let process = &mut w.nodes[at].process;
    let counts = process.worker.counts();
    let before = std::mem::replace(&mut process.counts, counts);
    if counts.local_reads > before.local_reads {
        w.ways.insert(Way::ReadLocally);
    }
    if counts.combined > before.combined {
        w.ways.insert(Way::Combined);
    }
    if counts.compressed > before.compressed {
        w.ways.insert(Way::Compressed);
    }
    if counts.undecided > before.undecided {
        checks::after_undecided(w, at);
    }
}
