//! Assigns work to workers: clients, links from other nodes, replication streams.

use super::links;
use super::listen::{self, Arrival};
use super::listeners::Listeners;
use crate::broadcast::survey;
use crate::cluster::link::Connection;
use crate::connection::{self, Batches, Traveller};
use crate::replication::sender;
use crate::state::cluster::gathering::{Affinity, Gathering};
use crate::state::replication::ReplicationStream;
use crate::transport::{data, relay};
use crate::worker::tasks::spawn_local;
use std::net::TcpStream;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// The number of clients a worker gets before the next worker gets any.
///
/// Programs with a few connections often rely on their order without knowing it: what they send on one
/// without waiting for the reply (mostly a SUBSCRIBE) must run before what they then send on another, as in
/// single-threaded Redis. This costs nothing: with fewer clients that wait for each answer, there is too
/// little work for more than one core.
const CLIENTS_PER_TURN: usize = 4;

/// Work for a worker.
pub(crate) enum Job {
    /// A client has connected.
    Client(Arrival, Seat),
    /// A client comes from another worker.
    Moved(Box<Traveller>, Seat),
    /// Another node has connected, directly or through a third one.
    Peer { stream: TcpStream, is_relayed: bool },
    /// The worker `opener` of another node has been admitted, and wants to share a link with this one.
    Link { connection: Connection, opener: usize },
    /// Another node asks for a link to be relayed.
    Relay(TcpStream),
    /// A member asks this gateway about its clients.
    Survey(survey::Asked),
    /// Send this lane of a replication stream.
    Replicate(Arc<ReplicationStream>),
    /// Run this task for the program that embeds the node.
    Task(Pin<Box<dyn Future<Output = ()> + Send>>),
}

/// Distributes work among the workers.
pub(crate) struct Jobs {
    workers: Vec<UnboundedSender<Job>>,
    next: AtomicUsize,
    /// How many clients have their home at each worker, and how many there have been in all.
    clients: Box<[AtomicUsize]>,
    seated: AtomicUsize,
    gathering: Arc<Gathering>,
}

impl Jobs {
    /// Creates the queues for `workers` workers. Each receiver is for one worker's [`work`].
    pub(crate) fn new(workers: usize, gathering: Arc<Gathering>) -> (Jobs, Vec<UnboundedReceiver<Job>>) {
        let (senders, receivers) = (0..workers).map(|_| unbounded_channel()).unzip();
        let clients = (0..workers).map(|_| AtomicUsize::new(0)).collect();
        (
            Jobs {
                workers: senders,
                next: AtomicUsize::new(0),
                clients,
                seated: AtomicUsize::new(0),
                gathering,
            },
            receivers,
        )
    }

    /// How many workers there are.
    pub(crate) fn workers(&self) -> usize {
        self.workers.len()
    }

    /// Assigns a client to a worker; false if the worker has stopped.
    pub(crate) fn welcome(self: &Arc<Self>, arrival: Arrival) -> bool {
        let seat = self.seat();
        let worker = self.gathering.worker_of(seat.affinity, self.gathering.hosts(), false);
        self.workers[worker].send(Job::Client(arrival, seat)).is_ok()
    }

    /// Gives `job` to the next worker.
    pub(crate) fn hand_out(&self, job: Job) {
        self.give(self.next.fetch_add(1, Ordering::Relaxed), job);
    }

    /// Gives `job` to the worker `index`, counting round and round.
    pub(crate) fn give(&self, index: usize, job: Job) {
        // This fails only if the worker has stopped.
        let _ = self.workers[index % self.workers.len()].send(job);
    }

    fn seat(self: &Arc<Self>) -> Seat {
        let groups = |worker: &usize| self.clients[*worker].load(Ordering::Relaxed) / CLIENTS_PER_TURN;
        let worker = (0..self.clients.len()).min_by_key(groups).unwrap_or_default();
        self.clients[worker].fetch_add(1, Ordering::Relaxed);
        let number = self.seated.fetch_add(1, Ordering::Relaxed) as u16;
        Seat { jobs: Arc::clone(self), affinity: Affinity { home: worker as u16, number } }
    }
}

/// A client's home at a worker, released when dropped.
pub(crate) struct Seat {
    jobs: Arc<Jobs>,
    affinity: Affinity,
}

impl Seat {
    /// Serves its client's `connection` with these `batches`, until it ends or moves.
    pub(super) fn serve(self, batches: &Rc<Batches>, connection: connection::Connection) {
        spawn_local(connection.with_affinity(self.affinity).serve_or_pass_on(
            Rc::clone(batches),
            move |traveller| {
                Arc::clone(&self.jobs).give(traveller.to, Job::Moved(traveller, self));
            },
        ));
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.jobs.clients[usize::from(self.affinity.home)].fetch_sub(1, Ordering::Relaxed);
    }
}

/// Serves the queue of the worker that has these `batches`, for ever.
pub(crate) async fn work(
    batches: Rc<Batches>,
    listeners: Arc<Listeners>,
    jobs: Arc<Jobs>,
    mut given: UnboundedReceiver<Job>,
) {
    let worker = &batches.worker;
    while let Some(job) = given.recv().await {
        match job {
            Job::Client(arrival, seat) => listen::receive(&batches, &listeners, arrival, seat),
            Job::Moved(traveller, seat) => seat.serve(&batches, traveller.arrive(&batches)),
            Job::Peer { stream, is_relayed } => {
                drop(spawn_local(links::receive(Rc::clone(worker), Arc::clone(&jobs), stream, is_relayed)))
            }
            Job::Link { connection, opener } => {
                drop(spawn_local(data::accept_shared(Rc::clone(worker), connection, opener)))
            }
            Job::Relay(stream) => drop(spawn_local(relay::serve(Arc::clone(&worker.state), stream))),
            Job::Survey(asked) => drop(spawn_local(asked.answer(Rc::clone(worker)))),
            Job::Task(task) => drop(spawn_local(task)),
            Job::Replicate(stream) => drop(spawn_local(sender::run(Rc::clone(worker), stream))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_sit_together_while_they_are_few_and_evenly_when_they_are_many() {
        let jobs = Arc::new(Jobs::new(3, Arc::default()).0);
        let mut seats: Vec<Seat> = (0..50).map(|_| jobs.seat()).collect();
        let at: Vec<u16> = seats.iter().map(|seat| seat.affinity.home).collect();
        assert_eq!(at[..13], [0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 0]);
        assert_eq!([0, 1, 2].map(|worker| at.iter().filter(|&&w| w == worker).count()), [18, 16, 16]);
        seats.retain(|seat| seat.affinity.home != 1);
        assert_eq!(jobs.seat().affinity.home, 1);
    }
}
