//! Runs the real coordinator and participant of distributed transactions on a simulated node: an executor for their
//! tasks, and an equivalent of `routing/network.rs` on virtual time.
//!
//! Tasks are polled in the order in which they were spawned. They do not see the [`World`]: they queue their messages
//! and timers, which are carried out afterwards. So a process that has ended sends nothing, whatever its destructors do.

use crate::consensus::place;
use crate::network::{self, Body, CONNECT, ConnId, Heard, Kind, Waiting};
use crate::ways::Way;
use crate::world::{self, MS, World};
use crate::{ambushes, node, planted};
use shoal::cluster::metadata::NodeId;
use shoal::state::State;
use shoal::state::keyspace::partition::PartitionSet;
use shoal::state::transaction::{Answer, Ask, Ballot, End, Status, Step};
use shoal::transaction::{Net, Network, Task, participant};
use shoal::worker::Worker;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use tokio::sync::oneshot;

/// The shortest sleep, in ns: time must pass while a task tries again and again.
const TURN: u64 = MS / 50;
/// How often a node that waits for an answer checks that one may still come, in ns.
const CHECK: u64 = 50 * MS;
/// How long it waits without a lease, in ns.
const CUT_OFF: u64 = 10_000 * MS;

/// The tasks of a process.
pub struct Executor {
    links: Rc<Links>,
    tasks: Vec<(Arc<Woken>, Task<'static, ()>)>,
}

/// Whether a task is to be polled.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// What the tasks of a process see of the world.
pub struct Links {
    at: usize,
    worker: Rc<Worker>,
    unix_ns: Cell<u64>,
    spawned: RefCell<Vec<Task<'static, ()>>>,
    queued: RefCell<Vec<world::Task>>,
}

impl Executor {
    pub fn new(at: usize, state: &Arc<State>) -> Executor {
        let links = Links {
            at,
            worker: Worker::new(Arc::clone(state), 0),
            unix_ns: Cell::default(),
            spawned: RefCell::default(),
            queued: RefCell::default(),
        };
        Executor { links: Rc::new(links), tasks: Vec::new() }
    }

    pub fn net(&self) -> Net {
        Rc::<Links>::clone(&self.links)
    }

    pub fn links(&self) -> Rc<Links> {
        Rc::clone(&self.links)
    }

    /// Runs `work`, and then passes its result on.
    pub fn spawn<T: 'static>(
        &self,
        work: impl Future<Output = T> + 'static,
        then: impl FnOnce(&mut World, T) + 'static,
    ) {
        let links = Rc::clone(&self.links);
        self.links.spawn(Box::pin(async move {
            let result = work.await;
            links.queued.borrow_mut().push(Box::new(move |w| then(w, result)));
        }));
    }

    /// Polls the tasks that were woken; returns whether there were any.
    fn poll(&mut self) -> bool {
        let new = self.links.spawned.take().into_iter();
        self.tasks.extend(new.map(|task| (Arc::new(Woken(AtomicBool::new(true))), task)));
        let mut has_polled = false;
        self.tasks.retain_mut(|(woken, task)| {
            if !woken.0.swap(false, Ordering::Relaxed) {
                return true;
            }
            has_polled = true;
            task.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(woken)))).is_pending()
        });
        has_polled
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // An attempt that is dropped spawns a task, which would keep the links alive.
        self.tasks.clear();
        drop(self.links.spawned.take());
        drop(self.links.queued.take());
    }
}

/// Runs the tasks of a node until all wait.
pub fn run(w: &mut World, at: usize) {
    w.nodes[at].executor.links.unix_ns.set(w.now + at as u64 * w.setting.skew_ms * MS);
    while w.nodes[at].executor.poll() {
        w.nodes[at].executor.links.queued.take().into_iter().for_each(|task| task(w));
    }
}

/// Starts the task that looks after overdue transactions.
pub fn begin(w: &World, at: usize) {
    let executor = &w.nodes[at].executor;
    executor.links.spawn(Box::pin(participant::keep(executor.net())));
}

impl Links {
    /// Has `start` run in the world, and waits for what that sends back.
    pub fn request<T: 'static>(
        &self,
        start: impl FnOnce(&mut World, usize, oneshot::Sender<T>) + 'static,
    ) -> Task<'_, T> {
        Box::pin(async move {
            let (at, (sender, receiver)) = (self.at, oneshot::channel());
            self.queued.borrow_mut().push(Box::new(move |w| start(w, at, sender)));
            receiver.await.expect("a living process gets a result")
        })
    }
}

impl Network for Links {
    fn worker(&self) -> &Rc<Worker> {
        &self.worker
    }

    fn connect(&self, node: NodeId) -> Task<'_, bool> {
        self.request(move |w, at, result| {
            node::link(w, at, place(node), Kind::Data, CONNECT, move |_, conn| {
                let _ = result.send(conn.is_some());
            });
        })
    }

    fn send(&self, node: NodeId, ask: Ask) -> Task<'_, Answer> {
        self.request(move |w, at, result| send(w, at, node, ask, result))
    }

    fn tell(&self, node: NodeId, ask: Ask) {
        let at = self.at;
        self.queued.borrow_mut().push(Box::new(move |w| {
            let link = w.nodes[at].links.get(&(place(node), true)).copied();
            if let Some(conn) = link.filter(|conn| w.net.is_usable(*conn)) {
                network::request(w, conn, Body::TwoPhase(ask), Waiting::new(|_, _| {}));
            }
        }));
    }

    fn sleep(&self, duration: Duration) -> Task<'_, ()> {
        // A script yields whenever enough real time has passed, which must not change the run.
        if duration.is_zero() {
            return Box::pin(async {});
        }
        self.request(move |w, at, result| {
            w.on_node(at, TURN.max(duration.as_nanos() as u64), move |_| {
                let _ = result.send(());
            });
        })
    }

    fn give_way(&self) -> Task<'_, ()> {
        self.sleep(Duration::from_nanos(TURN))
    }

    fn spawn(&self, task: Task<'static, ()>) {
        self.spawned.borrow_mut().push(task);
    }

    fn unix_ns(&self) -> u64 {
        self.unix_ns.get()
    }
}

fn send(w: &mut World, at: usize, node: NodeId, ask: Ask, result: oneshot::Sender<Answer>) {
    node::link(w, at, place(node), Kind::Data, CONNECT, move |w, conn| {
        // A task that has stopped waiting for the link sends nothing.
        if result.is_closed() {
            return;
        }
        let asked = ask.clone();
        let waiting = Waiting::new(move |w, heard| {
            let answer = match heard {
                Heard::Answer(network::Answer::TwoPhase(answer)) => answer,
                Heard::NotSent => Answer::Elsewhere,
                _ => Answer::Unknown,
            };
            w.note(|| format!("n{at} asked n{}: {}", place(node), brief(&asked, &answer)));
            w.ways.extend(Way::of(at, &asked, &answer));
            let _ = result.send(planted::mishear(w, at, &asked, answer));
        });
        let Some(conn) = conn else { return waiting.tell(w, Heard::NotSent) };
        network::request(w, conn, Body::TwoPhase(ask), waiting.clone());
        watch(w, at, node, waiting, w.now);
    });
}

/// Gives up on an answer once `node` serves no more, or this node, which was last `in_touch` then, is cut off.
fn watch(w: &mut World, at: usize, node: NodeId, waiting: Waiting, in_touch: u64) {
    if waiting.is_over() {
        return;
    }
    w.on_node(at, CHECK, move |w| {
        let cluster = &w.nodes[at].state.cluster;
        let in_touch = if cluster.has_lease() { w.now } else { in_touch };
        if !cluster.map().serves(node) || w.now - in_touch > CUT_OFF {
            waiting.tell(w, Heard::Unknown);
        }
        watch(w, at, node, waiting, in_touch);
    });
}

/// Answers the message of another node.
pub fn serve(w: &mut World, at: usize, conn: ConnId, id: u64, ask: Ask) {
    let delay = ambushes::delay(w, at, &ask);
    w.on_node(at, delay, move |w| {
        ambushes::spring(w, conn, at, &ask, false);
        w.on_node(at, 0, move |w| handle(w, at, conn, id, ask));
    });
}

fn handle(w: &World, at: usize, conn: ConnId, id: u64, ask: Ask) {
    let executor = &w.nodes[at].executor;
    let (net, read) = (executor.net(), planted::misread(w, ask.clone()));
    executor.spawn(async move { participant::answer(&net, read).await }, move |w, answer| {
        planted::forget_results(w, at, &ask);
        ambushes::spring(w, conn, at, &ask, true);
        w.on_node(at, 0, move |w| network::reply(w, conn, id, Some(network::Answer::TwoPhase(answer))));
    });
}

/// A message and its answer for the trace, without the real time that steps, results and changes contain.
fn brief(ask: &Ask, answer: &Answer) -> String {
    let list = |partitions: &PartitionSet| Vec::from_iter(partitions.iter());
    let step = |step: &Step| {
        let end = match step.end {
            End::Vote(Ballot { partitions, decider, is_ordered }) => {
                let verb = if is_ordered { "Propose" } else { "Vote" };
                format!("{verb}({:?}, {decider:?})", list(&partitions))
            }
            other => format!("{other:?}"),
        };
        format!("Step({:?}, {:?}, {end})", step.id, list(&step.wanted.partitions()))
    };
    let ask = match ask {
        Ask::Step(own) => step(own),
        Ask::Poll { id, partitions, place, gives_up } => {
            format!("Poll({id:?}, {:?}, {place:?}, gives up: {gives_up})", list(partitions))
        }
        Ask::Commit { id, partitions, place, .. } => {
            format!("Commit({id:?}, {:?}, {place:?})", list(partitions))
        }
        // Which reads are reported depends on the real time.
        Ask::Renew(_) => "Renew".into(),
        Ask::Delegate(it) => format!("Delegate({:?}, {}, {:?})", it.id, it.decider, it.place),
        other => format!("{other:?}"),
    };
    let status = |(number, status): &(u8, Status)| match status {
        Status::Voted(_) => format!("{number} Voted"),
        Status::Committed(_) => format!("{number} Committed"),
        other => format!("{number} {other:?}"),
    };
    match answer {
        Answer::Stepped(stepped) | Answer::Concluded(stepped) | Answer::Voted(stepped) => {
            format!("{ask} -> changed {:?}", list(&stepped.changed))
        }
        Answer::Proposed { place, .. } => format!("{ask} -> {place:?}"),
        Answer::Statuses(all) => format!("{ask} -> [{}]", Vec::from_iter(all.iter().map(status)).join(", ")),
        // Versions are derived from the real time.
        Answer::Seen(_) => format!("{ask} -> Seen"),
        other => format!("{ask} -> {other:?}"),
    }
}
