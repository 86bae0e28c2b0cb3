//! A worker for the simulation (`tests/sim`). It has the whole path of a request, but its clients and links are in memory.

pub mod gateways;

pub use crate::connection::pipe::ProgramEnd;
pub use crate::transport::data::{STRAYS, kind};

use crate::cluster::link;
use crate::connection::socket::Stream;
use crate::connection::{Batches, Connection, pipe};
use crate::engine::client::Client;
use crate::engine::clock;
use crate::routing::network;
use crate::state::cluster::unknown::Cause;
use crate::state::keyspace::partition::partition_of;
use crate::state::transaction::{Clash, Mode, Place, fingerprint};
use crate::state::{State, unix_ms};
use crate::transaction::Net;
use crate::transport::{self, Purpose, data};
use crate::worker::codec::Protocol;
use crate::worker::tasks::spawn_local;
use crate::worker::{Dial, Worker, tick};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The only worker of a node. Its methods need the context of a local runtime.
pub struct SimulatedWorker(Rc<Batches>);

/// Some of a node's statistics.
#[derive(Clone, Copy, Default)]
pub struct Counts {
    /// Reads that it has answered from its replicas.
    pub local_reads: u64,
    /// Requests that it has combined into transactions.
    pub combined: u64,
    /// Transactions whose outcome it could not find out.
    pub undecided: u64,
    /// The strings that it stores compressed.
    pub compressed: usize,
}

impl SimulatedWorker {
    /// Starts a worker that opens its links with `dial`.
    pub fn start(state: Arc<State>, dial: Dial) -> SimulatedWorker {
        clock::IS_SIMULATED.store(true, Ordering::Relaxed);
        let worker = Worker::new(state, 0);
        let _ = worker.dial.set(dial);
        super::start_request_path(&worker, 1);
        let (batches, serve) = Batches::new(worker);
        spawn_local(serve);
        SimulatedWorker(batches)
    }

    /// Connects a client of another machine, and selects `db` for it.
    pub fn connect(&self, db: usize) -> ProgramEnd {
        let worker = &self.0.worker;
        let shared = worker.state.clients.add("client:1".into(), "node:1".into(), unix_ms());
        let mut client = Client::new(shared, Arc::clone(worker.state.acl.default_user()));
        client.select(db);
        let (pipe, end) = pipe::pair();
        let connection = Connection::new(Rc::clone(worker), Stream::Pipe(pipe), Protocol::Resp, client);
        spawn_local(connection.serve(Rc::clone(&self.0)));
        end
    }

    /// Serves a link that another node has opened.
    pub fn accept(&self, mut connection: link::Connection) {
        let worker = Rc::clone(&self.0.worker);
        spawn_local(async move {
            match data::read_worker(&worker.state, &mut connection).await {
                Ok(Some(opener)) => data::accept_shared(worker, connection, opener).await,
                Ok(None) => worker.serve_link(transport::accept(&worker.state, connection, Purpose::Data)),
                Err(_) => {}
            }
        });
    }

    /// Does the periodic work that requests depend on, in the first so many `partitions`.
    pub fn tick(&self, partitions: u8) {
        let worker = &self.0.worker;
        worker.state.cluster.note_running();
        for partition in 0..partitions {
            tick::expire_some(worker, partition, unix_ms());
            while worker.state.compression.has_been_on() && worker.state.tend_compression(partition, true) {}
        }
        if worker.state.cluster.is_gateway() {
            worker.state.watch_users();
        }
        worker.state.settle_tracking();
        if worker.state.tracking.tick() {
            worker.state.sweep_readers();
        }
    }

    /// Its links and timers.
    pub fn net(&self) -> Net {
        network::of(&self.0.worker)
    }

    /// Its statistics so far.
    pub fn counts(&self) -> Counts {
        let cluster = &self.0.worker.state.cluster;
        Counts {
            local_reads: self.0.worker.stats().local_reads.get(),
            combined: cluster.coordinated.combined.sum(),
            undecided: cluster.unknown.of(Cause::Undecided),
            compressed: self.0.worker.state.compression.savings(None).keys,
        }
    }

    /// Whether a request for `key` of database 0 has to wait for a distributed transaction.
    pub fn is_locked(&self, key: &[u8]) -> bool {
        let partition = self.0.worker.state.keyspace.enter(partition_of(key));
        let key = Some(fingerprint(0, key));
        partition.ledger().is_some_and(|ledger| ledger.clash(key, Mode::Read, Place::LAST) != Clash::None)
    }
}
