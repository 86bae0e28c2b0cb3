//! A worker: one thread with its own runtime, its connections, and the housekeeping of its partitions.

pub(crate) mod codec;
pub(crate) mod cursors;
pub(crate) mod defrag;
pub(crate) mod indexing;
mod line;
pub(crate) mod mail;
pub(crate) mod on_stack;
pub(crate) mod patience;
pub(crate) mod prefetch;
pub(crate) mod run_memcache;
pub(crate) mod run_resp;
pub(crate) mod tasks;
pub mod tick;
mod waiting;

use crate::cluster::link::{Connection, Link, LinkError, Sender};
use crate::cluster::metadata::NodeId;
use crate::engine::client::Client;
use crate::engine::clock::Clock;
use crate::engine::context::RequestContext;
use crate::engine::run::blocking;
use crate::state::State;
use crate::state::clients::guests::Guests;
use crate::state::keyspace::Guard;
use crate::state::keyspace::partition::ReadyKeys;
use crate::state::replication::Waits;
use crate::state::stats::WorkerStats;
use corosensei::stack::DefaultStack;
use shoal_protocol::resp::Output;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the requests of a batch are held altogether while no node serves their keys.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How often in a row a worker may find partitions locked, without running anything in between, before it
/// sleeps for [`GIVE_WAY_DELAY`].
const IN_VAIN: u32 = 8;
/// How long a worker sleeps to let other threads run; the kernel makes this some 50 us.
const GIVE_WAY_DELAY: Duration = Duration::from_micros(1);

/// Begins to serve a link on a worker.
type LinkServer = fn(Rc<Worker>, Link);
/// Opens a connection to another node. A number, if there is one, stands for this process in place of its incarnation.
pub type Dial =
    Box<dyn Fn(NodeId, Option<u64>) -> Pin<Box<dyn Future<Output = Result<Connection, LinkError>>>>>;

/// State shared by the connections of one worker.
pub struct Worker {
    /// The node.
    pub(crate) state: Arc<State>,
    /// This worker's number.
    pub(crate) index: usize,
    /// Buffers lent to the connection whose turn it is, so that idle connections need none.
    pub(crate) buffers: RefCell<Buffers>,
    /// Links to other nodes, for forwarded requests and replication.
    pub(crate) links: RefCell<HashMap<NodeId, Sender>>,
    /// The latest link that each node has opened, and that may become one of those.
    pub(crate) offered_links: RefCell<HashMap<NodeId, Sender>>,
    /// What answers the requests that come over a link; it lies in a higher layer than what opens links.
    pub(crate) link_server: Cell<Option<LinkServer>>,
    /// Set in a simulation, where it takes the place of TCP.
    pub(crate) dial: OnceCell<Dial>,
    /// For each node, a lock held while a link is opened, so that only one is, and the time of the last
    /// failed attempt.
    pub(crate) connecting: RefCell<HashMap<NodeId, Rc<tokio::sync::Mutex<Option<Instant>>>>>,
    /// The blocked requests that have been put into the queues of keys through this worker, and that others run.
    pub(crate) guests: RefCell<Guests>,
    /// The stacks and buffers for the next turns that run scripts, kept from earlier ones.
    own_stacks: RefCell<Vec<OwnStack>>,
    /// How often partitions were found locked since the worker last ran anything, and its number of processed
    /// requests by then.
    in_vain: Cell<(u32, u64)>,
    pub(crate) tasks: tasks::IdleTasks,
    line: line::Line,
}

/// Size of a script's stack in bytes; only the used part takes memory. A script may return tables nested some
/// two thousand deep, which takes one megabyte and more in unoptimised builds.
const OWN_STACK: usize = 16 << 20;
/// How many stacks a worker keeps. Each script that waits for other nodes has one.
const KEPT_STACKS: usize = 64;

/// A separate stack for a turn that can pause, and its buffers.
pub(crate) struct OwnStack {
    /// The stack.
    pub(crate) stack: DefaultStack,
    /// The buffers.
    pub(crate) buffers: Box<Buffers>,
}

/// Buffers for one turn. Never borrowed across an await.
#[derive(Default)]
pub(crate) struct Buffers {
    /// Where replies are written to.
    pub(crate) output: Output,
    /// The clock.
    pub(crate) clock: Clock,
}

impl Worker {
    /// Creates the worker with number `index`.
    pub(crate) fn new(state: Arc<State>, index: usize) -> Rc<Worker> {
        Rc::new(Worker {
            state,
            index,
            buffers: RefCell::default(),
            links: RefCell::default(),
            offered_links: RefCell::default(),
            link_server: Cell::default(),
            dial: OnceCell::new(),
            connecting: RefCell::default(),
            guests: RefCell::default(),
            own_stacks: RefCell::default(),
            in_vain: Cell::default(),
            tasks: tasks::IdleTasks::default(),
            line: line::Line::default(),
        })
    }

    /// Runs `link` until it ends.
    pub(crate) fn serve_link(self: &Rc<Self>, link: Link) {
        self.link_server.get().expect("a worker that has links serves them")(Rc::clone(self), link);
    }

    /// Lets others run before the caller tries again to lock a partition.
    ///
    /// Partitions are normally locked for less than a microsecond. One that stays locked mostly belongs to a
    /// thread that has lost its core, and which waits the longer for another core the more busily others try
    /// to lock the partition.
    pub(crate) async fn give_way(&self) {
        let (times, before) = self.in_vain.get();
        let stats = self.stats();
        let processed = stats.processed() + stats.reported.get() + stats.changes.get() + stats.steps.get();
        let times = if processed == before { times + 1 } else { 1 };
        self.in_vain.set((times, processed));
        if times > IN_VAIN {
            std::thread::sleep(GIVE_WAY_DELAY);
        }
        tokio::task::yield_now().await;
    }

    /// Locks a partition, and lets others run until it is free. A script that is paused may have changed it in part.
    pub(crate) async fn enter(&self, number: u8) -> Guard<'_> {
        loop {
            match self.state.keyspace.try_enter(number) {
                Some(partition) => return partition,
                None => self.give_way().await,
            }
        }
    }

    /// Returns a stack for a turn that can pause.
    pub(crate) fn take_stack(&self) -> OwnStack {
        self.own_stacks
            .borrow_mut()
            .pop()
            .unwrap_or_else(|| OwnStack { stack: on_stack::new_stack(OWN_STACK), buffers: Box::default() })
    }

    /// Keeps a stack for the next turn that can pause.
    pub(crate) fn give_back(&self, stack: OwnStack) {
        let mut kept = self.own_stacks.borrow_mut();
        if kept.len() < KEPT_STACKS {
            kept.push(stack);
        }
    }

    /// Reads the clock and runs `work` on behalf of `client`, whose replies go to `out`.
    pub fn with_site<'w, R>(
        &'w self,
        client: &mut Client,
        out: &mut Output,
        work: impl FnOnce(&mut RequestContext<'w, '_>) -> R,
    ) -> R {
        self.buffers.borrow_mut().clock.sync();
        self.with_site_in_batch(client, out, work)
    }

    /// Like [`Worker::with_site`], but with the clock as it was last read, for the further requests of a
    /// batch.
    pub(crate) fn with_site_in_batch<'w, R>(
        &'w self,
        client: &mut Client,
        out: &mut Output,
        work: impl FnOnce(&mut RequestContext<'w, '_>) -> R,
    ) -> R {
        let clock = &mut self.buffers.borrow_mut().clock;
        work(&mut RequestContext { state: &self.state, stats: self.stats(), client, out, clock, pause: None })
    }

    /// Serves clients that are blocked on keys which have changed otherwise than by a command of this worker.
    /// Returns what a push of these keys has to wait for.
    pub(crate) fn serve(&self, ready: ReadyKeys) -> Waits {
        let mut waits = Waits::default();
        if !ready.keys.is_empty() {
            let (mut client, mut out) = (Client::detached(&self.state), Output::default());
            self.with_site(&mut client, &mut out, |context| blocking::serve(context, ready));
            waits = std::mem::take(&mut client.conditions.waits);
        }
        self.state.settle_tracking();
        waits
    }

    /// This worker's counters.
    pub(crate) fn stats(&self) -> &WorkerStats {
        self.state.stats.worker(self.index)
    }
}
